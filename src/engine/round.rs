//! One round of the Redlock algorithm: one attempt to set one key on a quorum of masters.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{FusedFuture, select};

use crate::clock::Instant;
use crate::engine::exchange::{ask_holder, for_all_resources, take};
use crate::engine::fanout::Fanout;
use crate::engine::owed::{Debt, DebtKind};
use crate::engine::release::{ReleaseMode, is_unconfirmed, owe_releases, release_where};
use crate::engine::request::{Cancel, Held, Request, Token, Vote};
use crate::engine::{Masters, fencing};
use crate::error::Error;
use crate::master::connection::{Connection, SentClaim};
use crate::master::{Master, Purpose};
use crate::quorum::{self, Verdict};
use crate::runtime::Sleep;
use crate::wire::claim::Claim;
use crate::wire::fence::{self, Ballot, Reply};
use crate::wire::script::Grant;

/// Runs one round. It asks every master at once, and the lock is held as soon as a quorum has granted it in time.
///
/// Under contention, it asks one master first. If that master refuses, it does not ask the others.
pub(super) async fn round(
    masters: &Masters,
    request: &Request,
    first_master: Option<usize>,
    timeout_at: Instant,
    highest_seen: &mut u64,
    cancel: &mut Cancel,
) -> Result<Held, Vec<Vote>> {
    request.progress.rounds.fetch_add(1, Ordering::Relaxed);
    let start = masters.handle().now();
    let mut round = Round::new(masters, request, *highest_seen);
    // The masters that are asked second get the full time for an answer, too. Over a long distance, one round trip may
    // fit into that time where two do not.
    let limit = start.after(Duration::from_millis(request.ttl_ms / 2)).min(timeout_at);
    let deadline = || masters.handle().now().after(masters.round_timeout(request.ttl_ms)).min(limit);
    if let Some(first) = first_master {
        // If the first master does not answer, there must be time left to ask the others.
        let until = deadline().min(start.after(Duration::from_millis(request.ttl_ms / 4)));
        round.ask(first);
        in_time(round.fanout.take_all(), masters.handle().sleep_until(until), cancel).await;
    }
    if !round.is_refused() && !cancel.is_terminated() {
        (0..masters.len()).filter(|&index| Some(index) != first_master).for_each(|index| round.ask(index));
        in_time(round.decide(), masters.handle().sleep_until(deadline()), cancel).await;
        if round.fanout.verdict() == Verdict::Granted {
            masters.finish(start, round.fanout.take_all()).await;
        }
    }
    *highest_seen = round.attempt.ballot(&round.fanout).map_or(0, |ballot| ballot.highest_seen);
    let (verdict, attempt, votes, token) = round.close(request.drift_ms);
    let now = masters.handle().now();
    let validity = quorum::validity_ms(request.ttl_ms, now.since(start), request.drift_ms);
    let expires_at = quorum::expires_at(start, request.ttl_ms, request.drift_ms);
    if let (Verdict::Granted, Some(validity_ms)) = (verdict, validity) {
        attempt.claim.confirm(now, expires_at);
        masters.owe(attempt.missing(&votes, expires_at, request.drift_ms, token));
        let votes = masters.explained(verdict, votes);
        return Ok(Held { validity_ms, expires_at, claim: Arc::clone(&attempt.claim), votes, token });
    }
    attempt.undo(masters, &votes).await;
    Err(masters.explained(verdict, votes))
}

/// Waits for the answers until the deadline passes or the caller cancels.
async fn in_time(answers: impl Future<Output = ()>, deadline: Sleep, cancel: &mut Cancel) {
    select(pin!(answers), select(deadline, cancel)).await;
}

/// What one master answers: its vote, and its reply to the proposed token.
type Answer = (Grant, Option<Reply>);

/// One attempt, and the answers to it as they arrive.
struct Round<'a> {
    masters: &'a Masters,
    attempt: Arc<Attempt>,
    fanout: Fanout<Answer>,
    token: Option<Token>,
}

impl<'a> Round<'a> {
    fn new(masters: &'a Masters, request: &Request, highest_seen: u64) -> Self {
        let awaited = masters.awaited(request.quorum);
        let is_granted = |(grant, _): &Answer| *grant == Grant::Granted;
        Self {
            masters,
            attempt: Arc::new(Attempt::new(masters, request, highest_seen)),
            fanout: Fanout::new(request.quorum, awaited, is_granted),
            token: None,
        }
    }

    /// Asks one master. If the round does not wait for it, it is asked only if there is a connection.
    fn ask(&mut self, index: usize) {
        let master = &self.masters[index];
        let is_connected = || self.attempt.claim.resources.iter().all(|resource| master.is_connected(resource));
        if self.fanout.awaits(index) || is_connected() {
            self.fanout.ask(index, Arc::clone(&self.attempt).ask(Arc::clone(master), index));
        }
    }

    /// Whether a master has refused.
    fn is_refused(&self) -> bool {
        self.fanout.answers.iter().flatten().any(|(grant, _)| *grant == Grant::Refused)
    }

    /// Takes answers until the round is decided. If the lock is granted, it then gets a fencing token, if one was asked
    /// for.
    async fn decide(&mut self) {
        let start = self.masters.handle().now();
        self.fanout.decide().await;
        // Take the answers that are already here: a master that has answered is owed nothing.
        self.fanout.take_all().now_or_never();
        if self.fanout.verdict() == Verdict::Granted && self.attempt.proposal.is_some() {
            // Wait for as long as the grants took, since a second round would take at least that long.
            let took = self.masters.handle().now().since(start);
            self.elect(self.masters.handle().sleep(took)).await;
        }
    }

    /// Gets a fencing token for a lock that was granted. If the masters do not accept the first proposal until the
    /// `timeout`, it proposes a token that is greater than all that they know.
    async fn elect(&mut self, timeout: Sleep) {
        let attempt = &self.attempt;
        let is_open = |ballot: Ballot| ballot.verdict == Verdict::Open;
        select(pin!(self.fanout.take_until(|fanout| !attempt.ballot(fanout).is_some_and(is_open))), timeout).await;
        let Some(ballot) = attempt.ballot(&self.fanout) else { return };
        let at_once = ballot.verdict == Verdict::Granted;
        let number = ballot.token;
        if at_once || self.bump(number).await {
            self.token = Some(Token { number, at_once });
        }
    }

    /// Runs the second round, with the masters that may have granted the lock.
    async fn bump(&mut self, token: u64) -> bool {
        let Self { masters, attempt, fanout, .. } = self;
        attempt.decided.store(true, Ordering::Relaxed);
        let answered = masters.iter().zip(&fanout.answers).enumerate();
        let may_be_ours = answered.filter(|(index, (_, answer))| {
            !attempt.claim.cannot_be_at(*index) && matches!(answer, Ok((Grant::Granted, _)) | Err(Error::NotAwaited))
        });
        let masters = may_be_ours.map(|(_, (master, _))| Arc::clone(master)).collect();
        fencing::bump(masters, &attempt.claim, attempt.ttl_ms, token, fanout.quorum).await
    }

    /// Ends the round. Nothing more is sent for it except its release, and no caller waits for the remaining answers.
    fn close(self, drift_ms: u64) -> (Verdict, Arc<Attempt>, Vec<Vote>, Option<Token>) {
        let Self { masters, attempt, fanout, token } = self;
        attempt.decided.store(true, Ordering::Relaxed);
        let is_complete = attempt.proposal.is_none() || token.is_some();
        let verdict = if is_complete { fanout.verdict() } else { Verdict::Denied };
        for (index, answer) in fanout.answers.iter().enumerate() {
            if fanout.awaits(index) && matches!(answer, Err(Error::NotSent)) {
                masters[index].yield_probe();
            }
        }
        let (claim, drift) = (Arc::clone(&attempt.claim), Duration::from_millis(drift_ms));
        let kind = DebtKind::Lock(token.map(|token| token.number));
        masters.read_remaining(&attempt.claim, fanout.rest, move |master, answer| {
            let is_missing = !matches!(answer, Ok((Grant::Granted, _)) | Err(Error::Unfenced(_)));
            let until = claim.until().filter(|_| is_missing)?;
            Some(Debt { claim: Arc::clone(&claim), master, kind, is_sent: false, until, drift })
        });
        let votes = fanout.answers.into_iter().map(|answer| answer.map(|(grant, _)| grant)).collect();
        (verdict, attempt, votes, token)
    }
}

/// One attempt to set one key on all masters.
struct Attempt {
    claim: Arc<Claim>,
    ttl_ms: u64,
    /// The token to propose, if one was asked for.
    proposal: Option<u64>,
    decided: AtomicBool,
    /// Which masters have answered for at least one of the resources.
    answered: Vec<AtomicBool>,
}

impl Attempt {
    fn new(masters: &Masters, request: &Request, highest_seen: u64) -> Self {
        let key = request.key.clone().unwrap_or_else(|| [&request.owner[..], &masters.fresh_key()].concat());
        let claim = Claim::new(request.resources.clone(), key, Arc::clone(&request.script)).in_pool(masters.pool());
        if request.key.is_some() {
            masters.owed.supersede(&claim);
        }
        let not_yet = || AtomicBool::new(false);
        Self {
            claim: Arc::new(claim),
            ttl_ms: request.ttl_ms,
            proposal: request.fencing.then(|| fence::propose(highest_seen, masters.handle().effects().since_epoch())),
            decided: not_yet(),
            answered: masters.iter().map(|_| not_yet()).collect(),
        }
    }

    /// Asks one master, unless the round is decided before there is a connection to it. The vote is a grant if the
    /// master grants all resources.
    async fn ask(self: Arc<Self>, master: Arc<Master>, index: usize) -> Result<Answer, Error> {
        let answer = match self.proposal {
            None => {
                let votes =
                    for_all_resources(&self.claim.resources, |resource| self.ask_for(resource, &master, index)).await?;
                (Grant::from(votes.iter().all(|vote| *vote == Grant::Granted)), None)
            }
            Some(token) => {
                let propose = |resource| self.propose_for(token, resource, &master, index);
                let reply = fencing::together(for_all_resources(&self.claim.resources, propose).await?);
                (Grant::from(reply.is_some_and(|reply| reply.granted)), reply)
            }
        };
        master.voted();
        if answer.0 == Grant::Granted && !self.claim.granted_at(index) {
            return Err(Error::Withdrawn);
        }
        Ok(answer)
    }

    async fn ask_for(&self, resource: &[u8], master: &Master, index: usize) -> Vote {
        let exchange = |connection: Connection| {
            master.watch_clock(&connection);
            take(connection, resource, self.sent_claim(index), self.ttl_ms)
        };
        let still_needed = || self.is_still_needed_by(master);
        let answer = master
            .call(Purpose::Take, resource, exchange, still_needed)
            .await
            .map_err(|error| master.quarantine().unwrap_or(error))?;
        self.answered[index].store(true, Ordering::Relaxed);
        match answer.reply? {
            Grant::Refused if answer.repeated => self.is_ours(resource, master).await,
            grant => Ok(grant),
        }
    }

    async fn propose_for(&self, token: u64, resource: &[u8], master: &Master, index: usize) -> Result<Reply, Error> {
        let call = fence::Call::acquire(resource, &self.claim.key, self.ttl_ms, token);
        let still_needed = || self.is_still_needed_by(master);
        let exchange = |connection: Connection| {
            master.watch_clock(&connection);
            fencing::run(connection, &call, Some(self.sent_claim(index)), still_needed)
        };
        let answer = master
            .call(Purpose::Take, resource, exchange, still_needed)
            .await
            .map_err(|error| master.quarantine().unwrap_or(error))?;
        self.answered[index].store(true, Ordering::Relaxed);
        answer.reply.map_err(fence::why_not)
    }

    /// What the masters have answered so far to the proposed token, if one was asked for.
    fn ballot(&self, fanout: &Fanout<Answer>) -> Option<Ballot> {
        let replies = fanout.answers.iter().flatten().filter_map(|(_, reply)| *reply);
        Some(Ballot::count(self.proposal?, replies, fanout.open(), fanout.quorum))
    }

    fn sent_claim(&self, master: usize) -> SentClaim {
        SentClaim { claim: Arc::clone(&self.claim), master }
    }

    /// Whether the vote of `master` still counts. Whether the master is in quarantine may be known only after a
    /// connection is made.
    fn is_still_needed_by(&self, master: &Master) -> bool {
        !self.decided.load(Ordering::Relaxed) && master.quarantine().is_none()
    }

    /// Whether the lock that refused a repeated `SET` is our own. The first `SET` may have been executed before its
    /// connection died.
    async fn is_ours(&self, resource: &[u8], master: &Master) -> Vote {
        let exchange = |connection| ask_holder(connection, resource);
        let holder = master.call(Purpose::Ask, resource, exchange, || true).await?.reply;
        Ok(holder.is_ok_and(|holder| holder.as_ref() == Some(&self.claim.key)).into())
    }

    /// Returns the debts to the masters that do not have the lock and to which no `SET` is on its way.
    fn missing(&self, votes: &[Vote], until: Instant, drift_ms: u64, token: Option<Token>) -> Vec<Debt> {
        let drift = Duration::from_millis(drift_ms);
        let is_missing = |&(index, vote): &(usize, &Vote)| {
            let is_sent = *vote == Err(Error::NotAwaited) && !self.claim.cannot_be_at(index);
            !is_sent && !self.claim.is_at(index) && !matches!(vote, Err(Error::Unfenced(_)))
        };
        let kind = DebtKind::Lock(token.map(|token| token.number));
        let debt = |(master, _)| Debt { claim: Arc::clone(&self.claim), master, kind, is_sent: false, until, drift };
        votes.iter().enumerate().filter(is_missing).map(debt).collect()
    }

    /// Releases the key on every master that was asked, also on those that refused or have not answered. An answer may
    /// be wrong or late, but a release does no harm.
    async fn undo(&self, masters: &Masters, votes: &[Vote]) {
        self.claim.begin_release();
        let answers = release_where(masters, &self.claim, |index, _| match &votes[index] {
            _ if self.claim.cannot_be_at(index) => ReleaseMode::Skip,
            // A master that has answered for some of many resources is working, not hung.
            Err(Error::Timeout | Error::NotAwaited) if !self.answered[index].load(Ordering::Relaxed) => {
                ReleaseMode::FireAndForget
            }
            _ => ReleaseMode::Wait,
        })
        .await;
        // A `SET` that is on its way still arrives.
        owe_releases(masters, &self.claim, |index| is_unconfirmed(&answers[index]).then_some(true));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::{request, session};
    use Grant::{Granted, Refused};

    #[test]
    fn a_master_without_the_lock_is_owed_it() {
        let (session, _) = session();
        let attempt = Attempt::new(&session.masters, &request(), 0);
        let votes = [
            Ok(Granted),
            Ok(Refused),
            Err(Error::NotAwaited),
            Err(Error::NotAwaited),
            Err(Error::Unfenced("no scripts".into())),
        ];
        assert!([0, 1, 2, 4].iter().all(|&master| attempt.claim.sent_to(master)) && attempt.claim.granted_at(0));
        let until = session.masters.handle().now();
        let owed: Vec<_> = attempt.missing(&votes, until, 12, None).iter().map(|debt| debt.master).collect();
        assert_eq!(owed, [1, 3], "master 2 still has to answer");
    }
}
