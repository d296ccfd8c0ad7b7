//! The state of one acquisition, and a single attempt: usually one round, and a few more after collisions.
//!
//! A call never waits out an outage silently. A warning is logged, once per outage, when a round fails for lack of a
//! quorum or a quorum has been unresponsive for `STALL_WARNING_DELAY`.
//!
//! If authentication or certificate verification fails on so many masters that no quorum remains, a mutex raises
//! immediately. `lock()` instead returns `False` with redlock-py's timing, because programs call it in loops with no
//! delay of their own.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, FusedFuture, select};

use crate::clock::Instant;
use crate::engine::pending_lock::RoundPlan;
use crate::engine::request::{Cancel, Held, Request, Retry, Target, Vote, is_contended, lacks_fencing_quorum};
use crate::engine::round::round;
use crate::engine::{Masters, give_up, permits};
use crate::error::{Error, needs_delegate};
use crate::master::Master;
use crate::quorum;
use crate::timing::{REPLY_TIMEOUT, STALL_TIMEOUT};
use crate::wire::script::Grant;

/// The maximum number of extra rounds after collisions in a non-blocking attempt, in addition to one per permit.
const MAX_SPLIT_RETRIES: usize = 3;

/// How an attempt ended.
#[derive(Debug)]
pub enum AttemptResult {
    /// A quorum granted the lock.
    Acquired(Held),
    /// The call ends with these votes: it was canceled or cut short, or a retry would fail the same way.
    Failed(Vec<Vote>),
    /// The attempt failed or was skipped, and a later one may succeed.
    MayRetry,
}

impl AttemptResult {
    pub(super) const fn is_final(&self) -> bool {
        !matches!(self, Self::MayRetry)
    }
}

/// The parameters of one attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct AttemptPlan {
    /// The permit to request, if one is known to be free.
    pub(super) permit: Option<usize>,
    /// The master to contact before the others. Contenders that all start with the same master cannot split the vote.
    pub(super) first_master: Option<usize>,
    /// When the call began to wait. `None` if the call got its turn through the queue.
    pub(super) waiting_since: Option<Instant>,
    /// The deadline at which the attempt is cut short.
    pub(super) limit: Instant,
}

impl AttemptPlan {
    /// Plans an attempt that starts `now` and gets the full reply timeout, even if the call is about to time out.
    ///
    /// Under overload, every call gets a turn just before timing out. If those attempts were cut short, none would
    /// succeed.
    pub(super) fn with_full_timeout(now: Instant, timeout_at: Instant) -> Self {
        Self {
            permit: None,
            first_master: None,
            waiting_since: Some(now),
            limit: timeout_at.max(now.after(REPLY_TIMEOUT)),
        }
    }
}

/// The state of one acquisition across all rounds. After the first round, the call may move to another session.
#[derive(Debug, Clone)]
pub struct Call {
    pub(super) start: Instant,
    /// How long the most recent failed round took.
    pub(super) round_duration: Duration,
    /// Each master's vote in the most recent failed round. `None` until a round has failed.
    pub(super) votes: Option<Vec<Vote>>,
    /// The highest fencing token that any master has reported.
    highest_token: u64,
    /// Set once the call has rerun a round because a NAT or firewall had dropped idle connections. This happens at most
    /// once per call.
    has_reconnected: bool,
    /// The total duration of failed rounds, which counts against [`STALL_TIMEOUT`]. Reset whenever a master refuses the
    /// lock.
    stalled_for: Duration,
}

impl Call {
    /// Creates the state of a call that starts now, and records the request's TTL with each master.
    #[must_use]
    pub fn new(masters: &Masters, request: &Request) -> Self {
        masters.iter().for_each(|master| master.record_ttl(request.ttl_ms));
        Self {
            start: masters.handle().now(),
            round_duration: Duration::ZERO,
            votes: None,
            highest_token: 0,
            has_reconnected: false,
            stalled_for: Duration::ZERO,
        }
    }

    /// Returns whether the last attempt was refused or skipped because of other clients, rather than failing masters.
    #[must_use]
    pub fn is_contended(&self, request: &Request) -> bool {
        self.votes.as_ref().is_none_or(|votes| is_contended(votes, request.quorum))
    }

    /// Returns whether some masters granted the most recent failed round, while others refused.
    pub(super) fn was_split(&self) -> bool {
        let votes = self.votes.as_deref().unwrap_or_default();
        votes.contains(&Ok(Grant::Granted)) && votes.contains(&Ok(Grant::Refused))
    }

    /// Makes an attempt without waiting for a turn in the queue.
    ///
    /// Except for `lock()`, the result is conclusive, as with a local mutex: the round is retried if callers may have
    /// split the votes or chosen the same permit.
    pub(super) async fn attempt_outside_queue(
        &mut self,
        masters: &Masters,
        request: &Request,
        cancel: &mut Cancel,
    ) -> AttemptResult {
        if !request.has_usable_ttl() {
            give_up::warn_of_unusable_ttl(masters, request);
            return AttemptResult::MayRetry;
        }
        let extra_rounds = match request.retry {
            Retry::Count(_) => 0,
            Retry::Until(_) => request.target.permits().len(),
            Retry::Never => request.target.permits().len() + MAX_SPLIT_RETRIES,
        };
        // A non-blocking attempt waits out a new stall, but fails fast in a known outage so that calls don't pile up.
        let fails_fast = request.retry == Retry::Never && masters.needs_unresponsive(request.quorum);
        let timeout_at = if fails_fast { self.start } else { request.timeout_at(self.start) };
        self.attempt(
            masters,
            request,
            AttemptPlan::with_full_timeout(masters.handle().now(), timeout_at),
            extra_rounds,
            cancel,
        )
        .await
    }

    /// Makes one attempt, with up to `extra_rounds` extra rounds after collisions.
    pub(super) async fn attempt(
        &mut self,
        masters: &Masters,
        request: &Request,
        mut next: AttemptPlan,
        extra_rounds: usize,
        cancel: &mut Cancel,
    ) -> AttemptResult {
        let mut tried = Vec::new();
        for _ in 0..=extra_rounds {
            let resources = match (&request.target, next.permit) {
                (Target::All(_) | Target::Side(..), _) => request.target.names(),
                (Target::Any(names), Some(permit)) => &names[permit..=permit],
                (Target::Any(names), None) => {
                    let end = select(masters.handle().sleep_until(next.limit), &mut *cancel);
                    let Either::Left((permit, _)) = select(pin!(permits::choose(masters, request, &tried)), end).await
                    else {
                        let silence = vec![Err(Error::Timeout); masters.len()];
                        return AttemptResult::Failed(self.votes.take().unwrap_or(silence));
                    };
                    let permit = match permit {
                        Some(permit) => permit,
                        // All permits are held, but only a vote shows whether failing masters have recovered.
                        None if !is_contended(&masters.votes_from_health(), request.quorum) => 0,
                        None => {
                            self.votes = Some(masters.votes_from_health());
                            break;
                        }
                    };
                    next.first_master = next.first_master.filter(|_| tried.contains(&permit));
                    tried.push(permit);
                    &names[permit..=permit]
                }
            };
            let result = self.run_round(masters, request, resources, next, cancel).await;
            if result.is_final() {
                return result;
            }
            // Two callers can split the votes and then both release. Retry so that one of them wins.
            if !self.is_contended(request) || !self.was_split() && tried.is_empty() {
                break;
            }
            next.first_master = masters.first_master(request.target.resources(), request.quorum, 0);
        }
        AttemptResult::MayRetry
    }

    /// Runs one round, and a second if idle connections turn out to have been dropped.
    async fn run_round(
        &mut self,
        masters: &Masters,
        request: &Request,
        resources: &[Vec<u8>],
        AttemptPlan { first_master, waiting_since, limit, .. }: AttemptPlan,
        cancel: &mut Cancel,
    ) -> AttemptResult {
        let key = match &masters.delegate {
            Some(delegate) => match delegate.key().await {
                Ok(key) => key,
                Err(error) => return AttemptResult::Failed(vec![Err(error); masters.len()]),
            },
            None => None,
        };
        let first_master = first_master.or_else(|| masters.first_master_if_all_needed(request));
        loop {
            let asked_at = masters.handle().now();
            let stall_budget = STALL_TIMEOUT.saturating_sub(self.stalled_for);
            request.progress.rounds.fetch_add(1, Ordering::Relaxed);
            let plan =
                RoundPlan { resources, custom_key: key.as_deref(), first_master, waiting_since, limit, stall_budget };
            let votes = match round(masters, request, plan, &mut self.highest_token, cancel).await {
                Ok(held) => {
                    masters.record_votes(request, &[]);
                    return AttemptResult::Acquired(held);
                }
                // If the timeout cut this round short, the previous round's votes are more informative.
                Err(votes) if masters.handle().now() >= limit => {
                    return AttemptResult::Failed(self.votes.take().unwrap_or(votes));
                }
                Err(votes) => votes,
            };
            masters.record_votes(request, &votes);
            self.round_duration = masters.handle().now().since(asked_at);
            self.stalled_for = if votes.contains(&Ok(Grant::Refused)) {
                Duration::ZERO
            } else {
                self.stalled_for + self.round_duration
            };
            // A dropped connection is not a vote, so retry on the new connections. A custom lock value rules this out,
            // because each one is generated for a single round.
            if !self.has_reconnected
                && !cancel.is_terminated()
                && key.is_none()
                && failed_on_stale_connections(&votes, request.quorum)
            {
                self.has_reconnected = true;
                continue;
            }
            if cancel.is_terminated() || is_retry_futile(&votes, request) {
                return AttemptResult::Failed(votes);
            }
            // A denied `lock()` continues only to keep redlock-py's timing. The denial was already logged as an error.
            if request.retry.allows_retries() && !is_denied(&votes, request.quorum) {
                let votes: Vec<_> =
                    masters.iter().zip(&votes).map(|(master, vote)| vote_for_warning(master, vote)).collect();
                masters.warn_of_outage(request, &votes);
            }
            self.votes = Some(votes);
            return AttemptResult::MayRetry;
        }
    }
}

/// Returns whether a failed round is final because a retry would fail the same way.
fn is_retry_futile(votes: &[Vote], request: &Request) -> bool {
    let is_hopeless = is_denied(votes, request.quorum) && !request.retries_if_denied;
    is_hopeless || needs_delegate(votes) || lacks_fencing_quorum(votes, request.quorum)
}

/// Returns the vote to report in a warning. A timeout counts only if the master has a known failure, because a short
/// TTL or a busy caller can also make a round time out.
fn vote_for_warning(master: &Master, vote: &Vote) -> Vote {
    match vote {
        Err(Error::Timeout) => Err(master.failure().unwrap_or(Error::NotAwaited)),
        vote => vote.clone(),
    }
}

/// Returns whether dropped connections may have cost the round its quorum.
fn failed_on_stale_connections(votes: &[Vote], quorum: usize) -> bool {
    let may_grant =
        votes.iter().filter(|vote| matches!(vote, Ok(Grant::Granted) | Err(Error::StaleConnection))).count();
    votes.contains(&Err(Error::StaleConnection)) && may_grant >= quorum
}

/// Returns whether so many masters deny access that no quorum remains. Retrying would not help.
fn is_denied(votes: &[Vote], quorum: usize) -> bool {
    let denied = votes.iter().filter(|vote| vote.as_ref().is_err_and(Error::is_denial)).count();
    !quorum::is_possible(votes.len(), denied, quorum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Grant::{Granted, Refused};

    #[test]
    fn stale_connections_count_only_if_decisive() {
        let dropped = || Err(Error::StaleConnection);
        assert!(failed_on_stale_connections(&[dropped(), Ok(Granted), Ok(Refused)], 2));
        assert!(failed_on_stale_connections(&[dropped(), dropped(), dropped()], 2));
        assert!(!failed_on_stale_connections(&[dropped(), Ok(Refused), Ok(Refused)], 2));
        assert!(!failed_on_stale_connections(&[Ok(Granted), Ok(Granted), Ok(Refused)], 2));
    }
}
