//! Takes a lock: one round, or several until one succeeds.
//!
//! No wait is silent. A call logs a warning when a round has found no quorum, or when a quorum has been silent for
//! 700 ms. It does so once for each outage. If a quorum refuses the login or the certificate, a mutex raises at once.
//! `lock()` then keeps redlock-py's `False` and its timing, since programs call it in loops without a pause.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, FusedFuture, pending, select};

use crate::clock::Instant;
use crate::engine::attempt::RoundPlan;
use crate::engine::request::{Cancel, Held, Request, Retry, Target, Vote, is_contended, lacks_fencing_quorum};
use crate::engine::round::round;
use crate::engine::waiting::{self, AttemptPlan, Waiting};
use crate::engine::{Masters, SessionContext, inspect, permits};
use crate::error::Error;
use crate::master::Master;
use crate::quorum;
use crate::runtime::lock;
use crate::timing::{LONG_WAIT, STALL_TIMEOUT};
use crate::wire::script::Grant;

/// How often a conclusive try is repeated at most, besides once for each permit.
const MAX_REPEATS: usize = 3;

/// Asks for the lock, and waits and asks again for as long as `request.retry` allows. `Err` has the answers of each
/// master in the last round that was not cut short.
///
/// If the caller cancels, this returns after everything taken so far is released.
pub async fn acquire(context: &SessionContext, request: &Request, mut cancel: Cancel) -> Result<Held, Vec<Vote>> {
    let mut call = Call::new(context, request);
    match call.begin(context, request, &mut cancel).await {
        Some(result) => result,
        None => call.wait(context, request, cancel).await,
    }
}

/// The state of a call that takes a lock. After its first round, the call may continue in another session.
#[derive(Debug, Clone)]
pub struct Call {
    start: Instant,
    /// When the last round began.
    asked_at: Option<Instant>,
    /// What each master answered in the last round, if there was one.
    votes: Option<Vec<Vote>>,
    /// The greatest fencing token that any master has reported.
    highest_seen: u64,
    /// Whether connections that a NAT or firewall had dropped were replaced.
    is_reconnected: bool,
    /// How long its rounds have taken since a master last refused the lock.
    stalled: Duration,
}

impl Call {
    /// Starts a call now.
    #[must_use]
    pub fn new(masters: &Masters, request: &Request) -> Self {
        masters.iter().for_each(|master| master.record_ttl(request.ttl_ms));
        Self {
            start: masters.handle().now(),
            asked_at: None,
            votes: None,
            highest_seen: 0,
            is_reconnected: false,
            stalled: Duration::ZERO,
        }
    }

    /// Asks once, without waiting. Returns `None` if the caller has to wait.
    ///
    /// If others are known to wait, this does not ask at all. Otherwise a newcomer could take a lock that is free for a
    /// moment, ahead of those who wait. Nor does it ask if as many calls are asking as can be granted: the refusals of
    /// a burst would delay the grants. But if no quorum is known to be healthy, it asks anyway, because only an answer
    /// shows that the masters are back.
    pub async fn begin(
        &mut self,
        masters: &Masters,
        request: &Request,
        cancel: &mut Cancel,
    ) -> Option<Result<Held, Vec<Vote>>> {
        let name = request.target.queue_name();
        let first_try = masters.contention.begin_first_try(&name);
        // Readers always ask, since the gate stops them if a writer waits.
        let gives_way = masters.may_queue(request) && !request.target.is_shared();
        if gives_way && is_behind(masters, request, first_try.others) && !masters.needs_suspects(request.quorum) {
            return None;
        }
        let result = self.ask_outside_queue(masters, request, None, cancel).await;
        if gives_way && matches!(result, Some(Ok(_))) {
            waiting::probe(masters, request);
        }
        match request.retry {
            Retry::Never => result.or_else(|| self.votes.take().map(Err)),
            Retry::Until(_) | Retry::Count(_) => result,
        }
    }

    /// Waits and asks until the call holds the lock, or its time or its tries are used up.
    /// If others still hold it then, this asks who they are.
    pub async fn wait(
        mut self,
        context: &SessionContext,
        request: &Request,
        mut cancel: Cancel,
    ) -> Result<Held, Vec<Vote>> {
        let warn = async {
            context.handle().sleep(LONG_WAIT).await;
            if !request.holder.is_empty() {
                inspect::warn_of_permanent_keys(context, request);
            }
            pending().await
        };
        let result = select(pin!(self.retry(context, request, &mut cancel)), pin!(warn)).await.factor_first().0;
        if result.as_ref().is_err_and(|votes| is_contended(votes, request.quorum))
            && !request.holder.is_empty()
            && !cancel.is_terminated()
        {
            let holders = Box::pin(inspect::holders(context, request)).await;
            *lock(&request.progress.holders) = holders;
        }
        result
    }

    /// Makes each try that [`Waiting`] allows, and a last one if that is needed.
    async fn retry(
        &mut self,
        context: &SessionContext,
        request: &Request,
        cancel: &mut Cancel,
    ) -> Result<Held, Vec<Vote>> {
        let mut waiting = Waiting::new(context, &context.waiters, request, self.start);
        while let Some(next) = waiting.next_attempt(self.votes.as_deref(), cancel).await {
            if let Some(result) = self.ask(context, request, next, 0, cancel).await {
                if result.is_ok() {
                    waiting.record_grant();
                }
                return result;
            }
        }
        let skipped = waiting.schedule.skipped;
        let needs_last_try = self.needs_last_try(request, &waiting);
        // Leave the queue before the caller continues.
        drop(waiting);
        context.handle().sleep(Duration::ZERO).await;
        // The last try asks one master first. Otherwise many calls with short timeouts would keep splitting the votes.
        let first_master = context.first_master(request.target.resources(), request.quorum, 0);
        let first_master = first_master.filter(|_| matches!(request.retry, Retry::Until(_)));
        if needs_last_try
            && !cancel.is_terminated()
            && let Some(result) = self.ask_outside_queue(context, request, first_master, cancel).await
        {
            return result;
        }
        if let (Retry::Count(tries), false) = (request.retry, cancel.is_terminated()) {
            let end = self.after_pauses(request, tries, skipped);
            context.pause(end, end, cancel).await;
        }
        Err(self.votes.take().unwrap_or_else(|| context.presumed()))
    }

    /// Whether a call whose time is over must ask once more before it gives up.
    fn needs_last_try(&self, request: &Request, waiting: &Waiting<'_>) -> bool {
        match request.retry {
            // The call may have skipped its last try because others were ahead in the queue. Those may have died.
            Retry::Count(tries) => {
                self.asked_at < Some(self.after_pauses(request, tries.saturating_sub(1), waiting.schedule.skipped))
            }
            // The timeout may have been too short to learn that the lock is free, or that the masters are silent.
            Retry::Until(_) | Retry::Never => self.votes.is_none() && !waiting.is_behind_others(),
        }
    }

    /// When redlock-py would have made so many `pauses`, less the time that a delegate has `skipped`.
    fn after_pauses(&self, request: &Request, pauses: u64, skipped: Duration) -> Instant {
        request.after_pauses(self.start, pauses).before(skipped)
    }

    /// Makes a try without a turn in the queue. Except for `lock()`, it is conclusive, as that of a local mutex is: it
    /// is repeated if callers may have split the votes or chosen the same permit.
    async fn ask_outside_queue(
        &mut self,
        masters: &Masters,
        request: &Request,
        first_master: Option<usize>,
        cancel: &mut Cancel,
    ) -> Option<Result<Held, Vec<Vote>>> {
        let repeats = match request.retry {
            Retry::Count(_) => 0,
            Retry::Until(_) => request.target.permits().len(),
            Retry::Never => request.target.permits().len() + MAX_REPEATS,
        };
        // A single try waits out a stall that has just begun. If each did so during an outage, they would pile up.
        let fails_fast = request.retry == Retry::Never && masters.needs_silent(request.quorum);
        let timeout_at = if fails_fast { self.start } else { request.timeout_at(self.start) };
        let unhurried = AttemptPlan::unhurried(masters.handle().now(), timeout_at);
        self.ask(masters, request, AttemptPlan { first_master, ..unhurried }, repeats, cancel).await
    }

    /// Makes one try, and up to `repeats` more rounds after collisions. Returns `None` if another try may follow.
    async fn ask(
        &mut self,
        masters: &Masters,
        request: &Request,
        mut next: AttemptPlan,
        repeats: usize,
        cancel: &mut Cancel,
    ) -> Option<Result<Held, Vec<Vote>>> {
        let mut tried = Vec::new();
        for _ in 0..=repeats {
            let resources = match (&request.target, next.permit) {
                (Target::All(_) | Target::Side(..), _) => request.target.names(),
                (Target::Any(names), Some(permit)) => &names[permit..=permit],
                (Target::Any(names), None) => {
                    let end = select(masters.handle().sleep_until(next.limit), &mut *cancel);
                    let Either::Left((permit, _)) = select(pin!(permits::choose(masters, request, &tried)), end).await
                    else {
                        let silence = vec![Err(Error::Timeout); masters.len()];
                        return Some(Err(self.votes.take().unwrap_or(silence)));
                    };
                    let Some(permit) = permit else {
                        self.votes = Some(masters.presumed());
                        break;
                    };
                    next.first_master = next.first_master.filter(|_| tried.contains(&permit));
                    tried.push(permit);
                    &names[permit..=permit]
                }
            };
            if let Some(result) = self.run_round(masters, request, resources, next, cancel).await {
                return Some(result);
            }
            // Two callers can split the votes, and then both release. Retry, so that one of them wins.
            let votes = self.votes.as_deref().unwrap_or_default();
            let may_be_split = votes.contains(&Ok(Grant::Granted));
            if !is_contended(votes, request.quorum) || !may_be_split && tried.is_empty() {
                break;
            }
            next.first_master = masters.first_master(request.target.resources(), request.quorum, 0);
        }
        None
    }

    /// Runs one round, or two if it turns out that idle connections had been dropped. Returns `None` if another round
    /// may follow.
    async fn run_round(
        &mut self,
        masters: &Masters,
        request: &Request,
        resources: &[Vec<u8>],
        AttemptPlan { first_master, waiting_since, limit, .. }: AttemptPlan,
        cancel: &mut Cancel,
    ) -> Option<Result<Held, Vec<Vote>>> {
        let key = match &masters.delegate {
            Some(delegate) => match delegate.key().await {
                Ok(key) => key,
                Err(error) => return Some(Err(vec![Err(error); masters.len()])),
            },
            None => None,
        };
        let first_master = first_master.or_else(|| masters.arbiter(request));
        loop {
            let asked_at = *self.asked_at.insert(masters.handle().now());
            let stall_budget = STALL_TIMEOUT.saturating_sub(self.stalled);
            request.progress.rounds.fetch_add(1, Ordering::Relaxed);
            let plan = RoundPlan { resources, key: key.as_deref(), first_master, waiting_since, limit, stall_budget };
            let votes = match round(masters, request, plan, &mut self.highest_seen, cancel).await {
                Ok(held) => {
                    masters.record_votes(request, &[]);
                    return Some(Ok(held));
                }
                // If the timeout has cut this round short, the votes of the previous round say more about the lock.
                Err(votes) if masters.handle().now() >= limit => {
                    return Some(Err(self.votes.take().unwrap_or(votes)));
                }
                Err(votes) => votes,
            };
            masters.record_votes(request, &votes);
            let took = masters.handle().now().since(asked_at);
            self.stalled = if votes.contains(&Ok(Grant::Refused)) { Duration::ZERO } else { self.stalled + took };
            // A dropped connection is no answer of the master. There are new connections now, so ask again.
            // A custom key is made for one round only.
            if !self.is_reconnected && !cancel.is_terminated() && key.is_none() && was_stale(&votes, request.quorum) {
                self.is_reconnected = true;
                continue;
            }
            if cancel.is_terminated() || is_final(&votes, request) {
                return Some(Err(votes));
            }
            // A denied `lock()` only keeps redlock-py's timing. The denial is already logged as an error.
            if request.retry.has_second_try() && !is_denied(&votes, request.quorum) {
                let votes: Vec<_> = masters.iter().zip(&votes).map(|(master, vote)| blame(master, vote)).collect();
                masters.warn_of_outage(request, &votes);
            }
            self.votes = Some(votes);
            return None;
        }
    }
}

/// Whether others are ahead of a new call: they wait, or as many are `asking` as can be granted.
fn is_behind(masters: &Masters, request: &Request, asking: usize) -> bool {
    asking >= request.target.capacity() || waiting::has_waiters(masters, request)
}

/// Whether a failed round ends the call, because another one would fail in the same way. After a denial, `lock()` still
/// keeps redlock-py's timing, since programs call it in loops without a pause.
fn is_final(votes: &[Vote], request: &Request) -> bool {
    let is_hopeless = is_denied(votes, request.quorum) && !request.retry.is_counted();
    let needs_delegate = votes.iter().any(|vote| vote.as_ref().is_err_and(Error::needs_delegate));
    is_hopeless || needs_delegate || lacks_fencing_quorum(votes, request.quorum)
}

/// The vote as a warning reports it. A timeout counts only if the master is known to fail, since a round also runs out
/// of time if its TTL is short or its caller is busy.
fn blame(master: &Master, vote: &Vote) -> Vote {
    match vote {
        Err(Error::Timeout) => Err(master.failure().unwrap_or(Error::NotAwaited)),
        vote => vote.clone(),
    }
}

/// Whether dropped connections may be the reason that no quorum granted the lock.
fn was_stale(votes: &[Vote], quorum: usize) -> bool {
    let may_grant =
        votes.iter().filter(|vote| matches!(vote, Ok(Grant::Granted) | Err(Error::StaleConnection))).count();
    votes.contains(&Err(Error::StaleConnection)) && may_grant >= quorum
}

/// Whether so many masters deny this client access that no quorum is left. Another try would not change that.
fn is_denied(votes: &[Vote], quorum: usize) -> bool {
    let denied = votes.iter().filter(|vote| vote.as_ref().is_err_and(Error::is_denial)).count();
    !quorum::is_possible(votes.len(), denied, quorum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Grant::{Granted, Refused};

    #[test]
    fn dropped_connections_count_if_they_could_have_made_a_quorum() {
        let dropped = || Err(Error::StaleConnection);
        assert!(was_stale(&[dropped(), Ok(Granted), Ok(Refused)], 2));
        assert!(was_stale(&[dropped(), dropped(), dropped()], 2));
        assert!(!was_stale(&[dropped(), Ok(Refused), Ok(Refused)], 2));
        assert!(!was_stale(&[Ok(Granted), Ok(Granted), Ok(Refused)], 2));
    }
}
