//! Takes a lock: one round, or several until one succeeds.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture, select};
use tokio::sync::oneshot;

use crate::clock::Instant;
use crate::engine::fanout::Fanout;
use crate::engine::owed::{Debt, What};
use crate::engine::release::{ReleaseMode, is_unconfirmed, owe_releases, release_where};
use crate::engine::waiting::Waiting;
use crate::engine::{Masters, ask_holder, fencing, for_all_resources, take};
use crate::error::Error;
use crate::master::connection::{Connection, SentClaim};
use crate::master::{Master, Purpose};
use crate::quorum::{self, Verdict};
use crate::runtime::Sleep;
use crate::wire::claim::Claim;
use crate::wire::fence::{self, Ballot, Reply};
use crate::wire::script::{Grant, UnlockScript};

/// A request to take a lock.
#[derive(Debug, Clone)]
pub struct Request {
    /// The names of the locks, which are the Redis keys. Several are taken together.
    pub resources: Vec<Vec<u8>>,
    /// How long the masters keep the lock, in milliseconds.
    pub ttl_ms: u64,
    /// How much of the TTL to leave for the drift between the masters' clocks, in milliseconds.
    pub drift_ms: u64,
    /// How many masters must grant the lock.
    pub quorum: usize,
    /// How many rounds to try.
    pub tries: u64,
    /// The longest pause between two rounds. If there are many tries, a pause takes a few round trips at least.
    pub retry_delay: Duration,
    /// How long all rounds and pauses may take together. `None` means no limit.
    pub timeout: Option<Duration>,
    /// The script that releases the lock.
    pub script: Arc<UnlockScript>,
    /// The caller's own key. If it is `None`, each round draws a fresh one.
    pub key: Option<Vec<u8>>,
    /// What stands before the random part of each fresh key, so that everyone can see who holds the lock.
    pub owner: Vec<u8>,
    /// Whether to get a fencing token with the lock.
    pub fencing: bool,
    /// How far the call has got.
    pub progress: Arc<Progress>,
}

/// How far a call that takes a lock has got.
#[derive(Debug, Default)]
pub struct Progress {
    /// How often the masters were asked for the lock.
    pub rounds: AtomicU64,
    /// The call's place in the queue when it joined: 1 is the first. 0 if it did not join the queue.
    pub place: AtomicU64,
}

impl Request {
    /// When a call that began at `start` must have its result.
    #[must_use]
    pub fn timeout_at(&self, start: Instant) -> Instant {
        start.after(self.timeout.unwrap_or(Duration::MAX))
    }

    /// Whether the caller may wait for a lock that another client holds.
    #[must_use]
    pub fn may_wait(&self) -> bool {
        self.tries > 1 && !self.retry_delay.is_zero() && self.timeout != Some(Duration::ZERO)
    }
}

/// What one master answered in a round.
pub type Vote = Result<Grant, Error>;

/// A lock that was taken.
#[derive(Debug, Clone)]
pub struct Held {
    /// How long the lock is safe to use, in milliseconds.
    pub validity_ms: u64,
    /// When the validity ends.
    pub expires_at: Instant,
    /// What is needed to release the lock.
    pub claim: Arc<Claim>,
    /// What each master had answered when a quorum had granted the lock.
    pub votes: Vec<Vote>,
    /// The fencing token, if one was asked for.
    pub token: Option<Token>,
}

/// A fencing token. It is greater than the token of every earlier holder of any of the resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    /// The number that the protected resource compares.
    pub number: u64,
    /// Whether the masters accepted the first proposal, so that the token needed no second round.
    pub at_once: bool,
}

/// Resolves when the caller gives up.
pub type Cancel = Fuse<oneshot::Receiver<()>>;

/// Tries up to `request.tries` rounds with jittered pauses between them, until `request.timeout` has passed. `Err` has
/// the answers of each master in the last round that was not cut short.
///
/// If the caller cancels, this returns after everything taken so far is released.
pub async fn acquire(masters: &Masters, request: &Request, mut cancel: Cancel) -> Result<Held, Vec<Vote>> {
    let mut call = Call::new(masters, request);
    match call.begin(masters, request, &mut cancel).await {
        Some(result) => result,
        None => call.wait(masters, request, cancel).await,
    }
}

/// The state of a call that takes a lock. After its first round, the call may continue in another session.
#[derive(Debug, Clone)]
pub struct Call {
    start: Instant,
    /// What each master answered in the last round, if there was one.
    votes: Option<Vec<Vote>>,
    /// The greatest fencing token that any master has reported.
    highest_seen: u64,
    /// Whether connections that a NAT or firewall had dropped were replaced.
    is_reconnected: bool,
}

impl Call {
    /// Starts a call now.
    #[must_use]
    pub fn new(masters: &Masters, request: &Request) -> Self {
        masters.iter().for_each(|master| master.note_ttl(request.ttl_ms));
        Self { start: masters.handle().now(), votes: None, highest_seen: 0, is_reconnected: false }
    }

    /// Asks once, without waiting. Returns `None` if the caller has to wait.
    ///
    /// If others are known to wait, this does not ask at all. Otherwise a newcomer could take a lock that is free for a
    /// moment, ahead of those who wait. But if no quorum is known to be well, only an answer can show that it is again.
    pub async fn begin(
        &mut self,
        masters: &Masters,
        request: &Request,
        cancel: &mut Cancel,
    ) -> Option<Result<Held, Vec<Vote>>> {
        let is_behind = request.may_wait() && masters.is_contended(&request.resources);
        if is_behind && !masters.needs_suspects(request.quorum) {
            return None;
        }
        self.ask(masters, request, None, cancel).await
    }

    /// Waits and asks until the call holds the lock, or its time or its tries are used up.
    pub async fn wait(mut self, masters: &Masters, request: &Request, mut cancel: Cancel) -> Result<Held, Vec<Vote>> {
        let mut waiting = Waiting::new(masters, request, self.start);
        while waiting.for_next_round(self.votes.as_deref(), &mut cancel).await {
            // The timeout may cut the first round short. That tells less than the fact that others are ahead.
            self.votes.get_or_insert_with(|| masters.presumed());
            if let Some(result) = self.ask(masters, request, waiting.asked_first(), &mut cancel).await {
                return result;
            }
        }
        // Leave the queue before the caller continues.
        drop(waiting);
        masters.handle().sleep(Duration::ZERO).await;
        Err(self.votes.unwrap_or_else(|| masters.presumed()))
    }

    /// Runs one round, or two if it turns out that idle connections had been dropped. Returns `None` if another round
    /// may follow after a pause.
    async fn ask(
        &mut self,
        masters: &Masters,
        request: &Request,
        first_master: Option<usize>,
        cancel: &mut Cancel,
    ) -> Option<Result<Held, Vec<Vote>>> {
        let timeout_at = request.timeout_at(self.start);
        loop {
            let votes = match round(masters, request, first_master, timeout_at, &mut self.highest_seen, cancel).await {
                Ok(held) => return Some(Ok(held)),
                // The timeout may have cut this round short. Then the round before it tells more.
                Err(votes) if masters.handle().now() >= timeout_at => {
                    return Some(Err(self.votes.take().unwrap_or(votes)));
                }
                Err(votes) => votes,
            };
            // A dropped connection is no answer of the master. There are new connections now, so ask again.
            if !self.is_reconnected && !cancel.is_terminated() && was_forgotten(&votes, request) {
                self.is_reconnected = true;
                continue;
            }
            if cancel.is_terminated() || request.tries <= 1 || is_hopeless(&votes, request.quorum) {
                return Some(Err(votes));
            }
            self.votes = Some(votes);
            return None;
        }
    }
}

/// Whether dropped connections may be the reason that no quorum granted the lock. This is `false` for a caller's own
/// key: what was sent on those connections, and its release, may still arrive.
fn was_forgotten(votes: &[Vote], request: &Request) -> bool {
    let may_grant = votes.iter().filter(|vote| matches!(vote, Ok(Grant::Granted) | Err(Error::Forgotten))).count();
    request.key.is_none() && votes.contains(&Err(Error::Forgotten)) && may_grant >= request.quorum
}

/// Whether too few masters run scripts for a fencing token. Another try would not change that.
fn is_hopeless(votes: &[Vote], quorum: usize) -> bool {
    votes.iter().filter(|vote| !matches!(vote, Err(Error::Unfenced(_)))).count() < quorum
}

/// Why a lock was not granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// Other clients hold the lock.
    Contended,
    /// A quorum answered and no master refused, but the grants came after the validity had ended.
    Expired,
    /// No quorum of masters gave a vote.
    Unavailable,
    /// No quorum of masters runs fencing scripts.
    Unfenced,
}

/// Why the masters did not grant the lock, given their answers. An outage takes precedence over contention: with too
/// few masters the lock cannot be taken, whether another client holds it or not.
#[must_use]
pub fn why_not(votes: &[Vote], quorum: usize) -> Refusal {
    let failed = votes.iter().filter(|vote| vote.as_ref().is_err_and(Error::is_failure)).count();
    if is_hopeless(votes, quorum) {
        Refusal::Unfenced
    } else if failed + quorum > votes.len() {
        Refusal::Unavailable
    } else if votes.contains(&Ok(Grant::Refused)) {
        Refusal::Contended
    } else {
        Refusal::Expired
    }
}

/// Runs one round. It asks every master at once, and the lock is held as soon as a quorum has granted it in time.
///
/// Under contention, it asks one master first. If that master refuses, it does not ask the others.
async fn round(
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
    *highest_seen = round.attempt.ballot(&round.fanout).map_or(0, |ballot| ballot.highest_seen());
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
            masters.owed.forget(&claim);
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
        let mut ballot = Ballot::new(self.proposal?, fanout.quorum, fanout.open());
        fanout.answers.iter().flatten().for_each(|(_, reply)| ballot.take(*reply, false));
        Some(ballot)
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
        let what = What::Lock(token.map(|token| token.number));
        let debt = |(master, _)| Debt { claim: Arc::clone(&self.claim), master, what, is_sent: false, until, drift };
        votes.iter().enumerate().filter(is_missing).map(debt).collect()
    }

    /// Releases the key on every master that was asked, also on those that refused or have not answered. An answer may
    /// be wrong or late, but a release does no harm.
    async fn undo(&self, masters: &Masters, votes: &[Vote]) {
        self.claim.give_back();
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
        let is_open = |ballot: Ballot| ballot.verdict() == Verdict::Open;
        select(pin!(self.fanout.take_until(|fanout| !attempt.ballot(fanout).is_some_and(is_open))), timeout).await;
        let Some(ballot) = attempt.ballot(&self.fanout) else { return };
        let at_once = ballot.verdict() == Verdict::Granted;
        let number = if at_once { ballot.token() } else { ballot.next() };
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
                masters[index].give_back();
            }
        }
        let (claim, drift) = (Arc::clone(&attempt.claim), Duration::from_millis(drift_ms));
        let what = What::Lock(token.map(|token| token.number));
        masters.hear_out(&attempt.claim, fanout.rest, move |master, answer| {
            let is_missing = !matches!(answer, Ok((Grant::Granted, _)) | Err(Error::Unfenced(_)));
            let until = claim.until().filter(|_| is_missing)?;
            Some(Debt { claim: Arc::clone(&claim), master, what, is_sent: false, until, drift })
        });
        let votes = fanout.answers.into_iter().map(|answer| answer.map(|(grant, _)| grant)).collect();
        (verdict, attempt, votes, token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::{request, session};
    use Grant::{Granted, Refused};

    fn unfenced() -> Vote {
        Err(Error::Unfenced("no scripts".into()))
    }

    #[test]
    fn a_call_may_wait_if_it_has_tries_pauses_and_time() {
        let second = Some(Duration::from_secs(1));
        assert!(request().may_wait());
        assert!(Request { timeout: second, tries: 2, ..request() }.may_wait());
        assert!(!Request { tries: 1, ..request() }.may_wait());
        assert!(!Request { retry_delay: Duration::ZERO, ..request() }.may_wait());
        assert!(!Request { timeout: Some(Duration::ZERO), ..request() }.may_wait());
    }

    #[test]
    fn a_refusal_has_one_reason() {
        let silent = || Err(Error::Timeout);
        for (votes, reason) in [
            (vec![Ok(Refused), Ok(Refused), Ok(Granted)], Refusal::Contended),
            (vec![Ok(Refused), Ok(Granted), silent()], Refusal::Contended),
            (vec![Ok(Refused), silent(), silent()], Refusal::Unavailable),
            (vec![silent(), silent(), silent()], Refusal::Unavailable),
            (vec![Ok(Granted), Ok(Granted), silent()], Refusal::Expired),
            (vec![unfenced(), Ok(Refused), Ok(Granted)], Refusal::Contended),
            (vec![unfenced(), unfenced(), Ok(Refused)], Refusal::Unfenced),
        ] {
            assert_eq!(why_not(&votes, 2), reason, "{votes:?}");
        }
        assert_eq!(why_not(&[Ok(Refused), Ok(Refused), Ok(Refused), silent(), silent()], 3), Refusal::Contended);
        assert_eq!(why_not(&[Ok(Refused), Ok(Refused), silent(), silent(), silent()], 3), Refusal::Unavailable);
    }

    #[test]
    fn dropped_connections_count_if_they_could_have_made_a_quorum() {
        let dropped = || Err(Error::Forgotten);
        assert!(was_forgotten(&[dropped(), Ok(Granted), Ok(Refused)], &request()));
        assert!(was_forgotten(&[dropped(), dropped(), dropped()], &request()));
        assert!(!was_forgotten(&[dropped(), Ok(Refused), Ok(Refused)], &request()));
        assert!(!was_forgotten(&[Ok(Granted), Ok(Granted), Ok(Refused)], &request()));
        let own_key = Request { key: Some(b"own".to_vec()), ..request() };
        assert!(!was_forgotten(&[dropped(), dropped(), dropped()], &own_key));
    }

    #[test]
    fn a_master_without_the_lock_is_owed_it() {
        let (session, _) = session();
        let attempt = Attempt::new(&session.masters, &request(), 0);
        let votes = [Ok(Granted), Ok(Refused), Err(Error::NotAwaited), Err(Error::NotAwaited), unfenced()];
        assert!([0, 1, 2, 4].iter().all(|&master| attempt.claim.sent_to(master)) && attempt.claim.granted_at(0));
        let until = session.masters.handle().now();
        let owed: Vec<_> = attempt.missing(&votes, until, 12, None).iter().map(|debt| debt.master).collect();
        assert_eq!(owed, [1, 3], "master 2 still has to answer");
    }
}
