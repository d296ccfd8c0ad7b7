//! Makes a call wait out the grace period after a restart or a failover, with attempts that only test the lock.
//!
//! Such a master gets a *dry run* instead of the `SET`. It refuses a held lock as usual, and otherwise replies with
//! [`Error::GracePeriod`]. `src/master/grace_timer.rs` times the period, which starts with the first dry run.
//!
//! **One restart never makes a call fail on a free lock, and prolongs it by at most [`GRACE_PERIOD`]**, plus the rounds
//! at either end. That takes two things:
//!
//! - A round collects dry runs as patiently as grants, so that the periods of a quorum start together. Once those show
//!   a free lock, other masters get only [`REPLY_TIMEOUT`], or until a period ends.
//! - An attempt that only grace periods kept from a quorum is repeated when one ends, whatever the call's timeout.

use std::time::Duration;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::exchange::FencedGrant;
use crate::engine::fanout::Fanout;
use crate::engine::request::{Request, Retry, Vote};
use crate::error::Error;
use crate::quorum::{self, Verdict};
use crate::timing::{GRACE_PERIOD, POLL_INTERVAL, REPLY_TIMEOUT};
use crate::wire::script::Grant;

// ---- Within a round ----

/// Returns the verdict if the dry runs that found the lock free had been grants. After a refusal, they no longer count.
pub(super) fn verdict_with_dry_runs(fanout: &Fanout<FencedGrant>) -> Verdict {
    if fanout.has_refusal() {
        return fanout.verdict();
    }
    quorum::verdict(count_replies(&fanout.replies), fanout.awaited_count(), fanout.quorum)
}

/// Collects votes until the round is decided, or until only grace periods keep it from a quorum.
pub(super) async fn collect_votes(masters: &Masters, fanout: &mut Fanout<FencedGrant>) {
    fanout.collect_until(|fanout| verdict_with_dry_runs(fanout) != Verdict::Open).await;
    if fanout.verdict() == Verdict::Open {
        // A slower master can still spare the call its grace period, but a hung one must not prolong it.
        let handle = masters.handle();
        let deadline = first_end(masters, fanout).min(handle.now().after(REPLY_TIMEOUT));
        handle.timeout_at(deadline, fanout.decide()).await;
    }
}

/// Returns when the first of the masters that replied to a dry run can grant the lock. That may be in the past.
fn first_end(masters: &Masters, fanout: &Fanout<FencedGrant>) -> Instant {
    let replies = masters.iter().zip(&fanout.replies);
    let withholding = replies.filter(|(_, reply)| matches!(reply, Err(Error::GracePeriod)));
    withholding.map(|(master, _)| master.grace_ends_at()).min().flatten().unwrap_or_default()
}

/// Returns how many masters have voted or completed a dry run.
fn count_replies<T>(replies: &[Result<T, Error>]) -> usize {
    replies.iter().filter(|reply| matches!(reply, Ok(_) | Err(Error::GracePeriod))).count()
}

// ---- After a failed round ----

/// Returns whether too few masters voted for a quorum, but enough may once their grace periods end. A master that was
/// only unresponsive has until then to recover.
pub(super) fn delays_quorum(votes: &[Vote], quorum: usize) -> bool {
    let errors = votes.iter().filter_map(|vote| vote.as_ref().err());
    // After a refusal, the masters that were not awaited have probably refused too.
    let is_refused = votes.contains(&Ok(Grant::Refused));
    let missing = errors.clone().filter(|error| error.is_failure() || !is_refused);
    let is_temporary = |error: &Error| matches!(error, Error::GracePeriod | Error::Timeout | Error::StaleConnection);
    let lasting = errors.filter(|error| error.is_failure() && !is_temporary(error));
    votes.contains(&Err(Error::GracePeriod))
        && !quorum::is_possible(votes.len(), missing.count(), quorum)
        && quorum::is_possible(votes.len(), lasting.count(), quorum)
}

/// Returns whether fewer than a quorum of masters have voted or completed a dry run.
pub(super) fn lacks_replies(votes: &[Vote], quorum: usize) -> bool {
    count_replies(votes) < quorum
}

/// Returns for how long grace periods have held up the calls for this lock since `start`. That time does not count
/// against a timeout.
pub(super) fn delay_since(masters: &Masters, request: &Request, start: Instant) -> Duration {
    masters.contention.grace_delay_since(&request.target.queue_name(), start)
}

/// One call's wait for grace periods.
#[derive(Debug, Clone, Default)]
pub(super) struct GraceWait {
    /// When the call stops waiting. Set when a grace period first holds it up.
    limit: Option<Instant>,
}

impl GraceWait {
    /// Returns when to repeat a failed attempt that only a grace period kept from a quorum. Returns `None` for any other
    /// attempt, and for one that began when grace periods had prolonged the call by [`GRACE_PERIOD`]. The start counts,
    /// because a dry run that was sent within a period can return after its end.
    pub(super) fn plan_repetition(
        &mut self,
        masters: &Masters,
        request: &Request,
        votes: &[Vote],
        call_began_at: Instant,
        attempt_began_at: Instant,
    ) -> Option<Instant> {
        if !delays_quorum(votes, request.quorum) {
            return None;
        }
        let now = masters.handle().now();
        let ordinary_end = match request.retry {
            Retry::Until(timeout) => {
                call_began_at.after(timeout).max(now.before(delay_since(masters, request, call_began_at)))
            }
            Retry::Never | Retry::Count(_) => now,
        };
        let limit = *self.limit.get_or_insert(ordinary_end.after(GRACE_PERIOD));
        if attempt_began_at >= limit {
            return None;
        }

        // A single attempt must notice a holder that comes and goes in the meantime, or it would repeat that one's job.
        // A master that has not replied may have restarted too, and its period only starts with a dry run.
        let must_poll = request.retry == Retry::Never || lacks_replies(votes, request.quorum);
        let longest_wait = if must_poll { POLL_INTERVAL } else { GRACE_PERIOD };
        let held_up_by = masters.iter().zip(votes).filter(|(_, vote)| **vote == Err(Error::GracePeriod));
        let ends = held_up_by.map(|(master, _)| master.restarts().record_delayed_call(now));
        // If the period had ended before the attempt, only the key's slot is affected, and its end is unknown.
        let ends = ends.map(|end| end.filter(|&end| attempt_began_at < end).unwrap_or(now.after(POLL_INTERVAL)));
        let repeat_at = ends.fold(limit.min(now.after(longest_wait)), Instant::min);
        masters.contention.record_grace_delay(&request.target.queue_name(), repeat_at);
        Some(repeat_at)
    }
}

#[cfg(test)]
mod tests {
    use crate::engine::fanout::PerMaster;
    use futures_util::FutureExt;

    use super::*;

    const GRANTED: Vote = Ok(Grant::Granted);
    const REFUSED: Vote = Ok(Grant::Refused);
    const DRY_RUN: Vote = Err(Error::GracePeriod);
    const HUNG: Vote = Err(Error::Timeout);
    const DOWN: Vote = Err(Error::Closed);
    const NOT_AWAITED: Vote = Err(Error::NotAwaited);

    /// Returns the verdict of a round on three masters, of which the first have sent `votes`.
    fn verdict_after(votes: &[Vote]) -> Verdict {
        let mut fanout =
            Fanout::new(2, PerMaster::from_elem(true, 3), |vote: &FencedGrant| vote.grant == Grant::Granted);
        for (index, vote) in votes.iter().cloned().enumerate() {
            fanout.push(index, || async { vote.map(|grant| FencedGrant { grant, fence: None }) });
        }
        fanout.collect_all().now_or_never().unwrap();
        verdict_with_dry_runs(&fanout)
    }

    #[test]
    fn dry_runs_count_like_grants_until_a_refusal() {
        assert_eq!(verdict_after(&[DRY_RUN]), Verdict::Open);
        assert_eq!(verdict_after(&[DRY_RUN, DOWN]), Verdict::Open);
        assert_eq!(verdict_after(&[DRY_RUN, DRY_RUN]), Verdict::Granted);
        assert_eq!(verdict_after(&[DRY_RUN, GRANTED]), Verdict::Granted);
        assert_eq!(verdict_after(&[DRY_RUN, REFUSED]), Verdict::NoQuorum);
    }

    #[test]
    fn call_waits_if_the_end_of_a_period_can_complete_its_quorum() {
        assert!(delays_quorum(&[DRY_RUN], 1));
        assert!(delays_quorum(&[DRY_RUN, GRANTED, DOWN], 2));
        assert!(delays_quorum(&[DRY_RUN, DRY_RUN, NOT_AWAITED], 2));
        assert!(delays_quorum(&[DRY_RUN, HUNG, DOWN], 2));
    }

    #[test]
    fn call_does_not_wait_for_held_lock_or_lasting_outage() {
        assert!(!delays_quorum(&[DRY_RUN, REFUSED, REFUSED], 2));
        assert!(!delays_quorum(&[DRY_RUN, REFUSED, NOT_AWAITED], 2));
        assert!(!delays_quorum(&[DRY_RUN, DOWN, DOWN], 2));
        assert!(!delays_quorum(&[GRANTED, HUNG, HUNG], 2));
    }

    #[test]
    fn dry_run_is_a_reply() {
        assert!(!lacks_replies(&[DRY_RUN, REFUSED, HUNG], 2));
        assert!(lacks_replies(&[DRY_RUN, HUNG, NOT_AWAITED], 2));
    }
}
