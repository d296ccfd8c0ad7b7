//! Takes a lock: one round, or several until one succeeds.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, FusedFuture, select};

use crate::clock::Instant;
use crate::engine::permits;
use crate::engine::request::{Cancel, Held, Request, Vote};
use crate::engine::round::round;
use crate::engine::waiting::Waiting;
use crate::engine::{Masters, queue};
use crate::error::Error;
use crate::master::Master;
use crate::quorum;
use crate::wire::script::Grant;

/// How often a conclusive try is repeated at most, besides once for each permit.
const MAX_REPEATS: usize = 3;

/// Tries up to `request.tries` rounds with pauses between them, until `request.timeout` has passed. `Err` has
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
    /// moment, ahead of those who wait. But if no quorum is known to be healthy, only an answer can show that it is
    /// again.
    pub async fn begin(
        &mut self,
        masters: &Masters,
        request: &Request,
        cancel: &mut Cancel,
    ) -> Option<Result<Held, Vec<Vote>>> {
        let is_behind = masters.may_queue(request) && masters.is_contended(&request.resources);
        if is_behind && !masters.needs_suspects(request.quorum) {
            return None;
        }
        let result = self.ask(masters, request, None, cancel).await;
        if masters.may_queue(request) && matches!(result, Some(Ok(_))) {
            queue::probe(masters, request);
        }
        result
    }

    /// Waits and asks until the call holds the lock, or its time or its tries are used up.
    pub async fn wait(mut self, masters: &Masters, request: &Request, mut cancel: Cancel) -> Result<Held, Vec<Vote>> {
        let mut waiting = Waiting::new(masters, request, self.start);
        while waiting.for_next_round(self.votes.as_deref(), &mut cancel).await {
            // The timeout may cut the first round short. That tells less than the fact that others are ahead.
            self.votes.get_or_insert_with(|| masters.presumed());
            let permit = waiting.free_permit.take().map(|index| request.for_permit(&request.permits[index]));
            let request = permit.as_ref().unwrap_or(request);
            if let Some(result) = self.ask(masters, request, waiting.asked_first(), &mut cancel).await {
                return result;
            }
        }
        let (start, skipped) = (self.start, waiting.skipped);
        let after_pauses = |pauses| request.after_pauses(start, pauses).before(skipped);
        // Leave the queue before the caller continues.
        drop(waiting);
        masters.handle().sleep(Duration::ZERO).await;
        if request.full_pauses && !cancel.is_terminated() {
            // The last try is made even if others are ahead in the queue: they may be dead.
            if self.asked_at < Some(after_pauses(request.tries.saturating_sub(1)))
                && let Some(result) = self.ask(masters, request, None, &mut cancel).await
            {
                return result;
            }
            masters.pause(after_pauses(request.tries), after_pauses(request.tries), &mut cancel).await;
        }
        Err(self.votes.unwrap_or_else(|| masters.presumed()))
    }

    /// Makes one try. Returns `None` if another may follow after a pause.
    async fn ask(
        &mut self,
        masters: &Masters,
        request: &Request,
        mut first_master: Option<usize>,
        cancel: &mut Cancel,
    ) -> Option<Result<Held, Vec<Vote>>> {
        let (mut timeout_at, mut repeats) = (request.timeout_at(self.start), 0);
        if request.is_conclusive && self.votes.is_none() {
            timeout_at = timeout_at.max(self.start.after(quorum::DEFAULT_TIMEOUT));
            repeats = request.permits.len() + if request.may_wait() { 0 } else { MAX_REPEATS };
        }
        let mut tried = Vec::new();
        for _ in 0..=repeats {
            let chosen = if request.permits.is_empty() {
                request
            } else {
                let end = select(masters.handle().sleep_until(timeout_at), &mut *cancel);
                let permit = match select(pin!(permits::choose(masters, request, &tried)), end).await {
                    Either::Left((permit, _)) => permit,
                    Either::Right(_) => {
                        let silence = vec![Err(Error::Timeout); masters.len()];
                        return Some(Err(self.votes.take().unwrap_or(silence)));
                    }
                };
                let Some(permit) = permit else {
                    self.votes = Some(masters.presumed());
                    break;
                };
                first_master = first_master.filter(|_| tried.contains(&permit));
                tried.push(permit);
                &request.for_permit(permit)
            };
            if let Some(result) = self.run_round(masters, chosen, first_master, timeout_at, cancel).await {
                return Some(result);
            }
            // Whoever may have had a vote asks again after giving it back. So the last of them finds the lock free.
            let votes = self.votes.as_deref().unwrap_or_default();
            let may_be_split = votes.iter().any(|vote| matches!(vote, Ok(Grant::Granted) | Err(Error::NotAwaited)));
            if failure_reason(votes, request.quorum) != AcquireFailure::Contended || !may_be_split && tried.is_empty() {
                break;
            }
            first_master = masters.first_master(&request.resources, request.quorum, 0);
        }
        if request.tries > 1 || request.full_pauses { None } else { self.votes.take().map(Err) }
    }

    /// Runs one round, or two if it turns out that idle connections had been dropped. Returns `None` if another round
    /// may follow.
    async fn run_round(
        &mut self,
        masters: &Masters,
        request: &Request,
        first_master: Option<usize>,
        timeout_at: Instant,
        cancel: &mut Cancel,
    ) -> Option<Result<Held, Vec<Vote>>> {
        let request = match &masters.delegate {
            Some(delegate) => match delegate.key().await {
                Ok(key) => &Request { key, ..request.clone() },
                Err(error) => return Some(Err(vec![Err(error); masters.len()])),
            },
            None => request,
        };
        loop {
            let asked_at = *self.asked_at.insert(masters.handle().now());
            let budget = quorum::STALL_TIMEOUT.saturating_sub(self.stalled);
            request.progress.rounds.fetch_add(1, Ordering::Relaxed);
            let round = round(masters, request, first_master, timeout_at, budget, &mut self.highest_seen, cancel);
            let votes = match round.await {
                Ok(held) => return Some(Ok(held)),
                // The timeout may have cut this round short. Then the round before it tells more.
                Err(votes) if masters.handle().now() >= timeout_at => {
                    return Some(Err(self.votes.take().unwrap_or(votes)));
                }
                Err(votes) => votes,
            };
            let took = masters.handle().now().since(asked_at);
            self.stalled = if votes.contains(&Ok(Grant::Refused)) { Duration::ZERO } else { self.stalled + took };
            // A dropped connection is no answer of the master. There are new connections now, so ask again.
            if !self.is_reconnected && !cancel.is_terminated() && was_stale(&votes, request) {
                self.is_reconnected = true;
                continue;
            }
            // `lock()` keeps redlock-py's timing even then, since programs call it in loops without a pause.
            let is_hopeless = is_denied(&votes, request.quorum) && !request.full_pauses;
            if cancel.is_terminated() || is_hopeless || lacks_fencing_quorum(&votes, request.quorum) {
                return Some(Err(votes));
            }
            if request.tries > 1 {
                // A round may also run out of time because its TTL is short, or because the caller was busy.
                let blame = |(master, vote): (&Arc<Master>, &Vote)| match vote {
                    Err(Error::Timeout) => Err(master.failure().unwrap_or(Error::NotAwaited)),
                    vote => vote.clone(),
                };
                masters.warn_of_outage(request, &masters.iter().zip(&votes).map(blame).collect::<Vec<_>>());
            }
            self.votes = Some(votes);
            return None;
        }
    }
}

/// Whether dropped connections may be the reason that no quorum granted the lock. This is `false` for a caller's own
/// key: what was sent on those connections, and its release, may still arrive.
fn was_stale(votes: &[Vote], request: &Request) -> bool {
    let may_grant =
        votes.iter().filter(|vote| matches!(vote, Ok(Grant::Granted) | Err(Error::StaleConnection))).count();
    request.key.is_none() && votes.contains(&Err(Error::StaleConnection)) && may_grant >= request.quorum
}

/// Whether so many masters deny this client access that no quorum is left. Another try would not change that.
fn is_denied(votes: &[Vote], quorum: usize) -> bool {
    let denied = votes.iter().filter(|vote| vote.as_ref().is_err_and(Error::is_denial)).count();
    !quorum::is_possible(votes.len(), denied, quorum)
}

/// Whether too few masters run scripts for a fencing token. Another try would not change that.
fn lacks_fencing_quorum(votes: &[Vote], quorum: usize) -> bool {
    let unfenced = votes.iter().filter(|vote| matches!(vote, Err(Error::Unfenced(_)))).count();
    !quorum::is_possible(votes.len(), unfenced, quorum)
}

/// Why a lock was not granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcquireFailure {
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
pub fn failure_reason(votes: &[Vote], quorum: usize) -> AcquireFailure {
    let failed = votes.iter().filter(|vote| vote.as_ref().is_err_and(Error::is_failure)).count();
    if lacks_fencing_quorum(votes, quorum) {
        AcquireFailure::Unfenced
    } else if !quorum::is_possible(votes.len(), failed, quorum) {
        AcquireFailure::Unavailable
    } else if votes.contains(&Ok(Grant::Refused)) {
        AcquireFailure::Contended
    } else {
        AcquireFailure::Expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::request;
    use Grant::{Granted, Refused};

    fn unfenced() -> Vote {
        Err(Error::Unfenced("no scripts".into()))
    }

    #[test]
    fn a_refusal_has_one_reason() {
        let silent = || Err(Error::Timeout);
        for (votes, reason) in [
            (vec![Ok(Refused), Ok(Refused), Ok(Granted)], AcquireFailure::Contended),
            (vec![Ok(Refused), Ok(Granted), silent()], AcquireFailure::Contended),
            (vec![Ok(Refused), silent(), silent()], AcquireFailure::Unavailable),
            (vec![Ok(Refused), Err(Error::NotSent), Err(Error::NotAwaited)], AcquireFailure::Contended),
            (vec![silent(), silent(), silent()], AcquireFailure::Unavailable),
            (vec![Ok(Granted), Ok(Granted), silent()], AcquireFailure::Expired),
            (vec![unfenced(), Ok(Refused), Ok(Granted)], AcquireFailure::Contended),
            (vec![unfenced(), unfenced(), Ok(Refused)], AcquireFailure::Unfenced),
        ] {
            assert_eq!(failure_reason(&votes, 2), reason, "{votes:?}");
        }
        assert_eq!(
            failure_reason(&[Ok(Refused), Ok(Refused), Ok(Refused), silent(), silent()], 3),
            AcquireFailure::Contended
        );
        assert_eq!(
            failure_reason(&[Ok(Refused), Ok(Refused), silent(), silent(), silent()], 3),
            AcquireFailure::Unavailable
        );
    }

    #[test]
    fn dropped_connections_count_if_they_could_have_made_a_quorum() {
        let dropped = || Err(Error::StaleConnection);
        assert!(was_stale(&[dropped(), Ok(Granted), Ok(Refused)], &request()));
        assert!(was_stale(&[dropped(), dropped(), dropped()], &request()));
        assert!(!was_stale(&[dropped(), Ok(Refused), Ok(Refused)], &request()));
        assert!(!was_stale(&[Ok(Granted), Ok(Granted), Ok(Refused)], &request()));
        let own_key = Request { key: Some(b"own".to_vec()), ..request() };
        assert!(!was_stale(&[dropped(), dropped(), dropped()], &own_key));
    }
}
