//! Quorum arithmetic: how many masters must agree, how long a lock is valid, and when a round is decided.
//!
//! Source: "The Redlock algorithm" in the Redis documentation, with redlock-py's constants.

use std::time::Duration;

use crate::clock::Instant;
use crate::timing::{REPLY_TIMEOUT, STALL_TIMEOUT};

/// Returns the size of a strict majority of `masters`. Any two majorities share at least one master.
#[must_use]
pub const fn majority(masters: usize) -> usize {
    masters / 2 + 1
}

/// Returns how long a newly acquired lock is valid, in whole milliseconds, or `None` if no validity remains.
///
/// `validity = int(ttl − elapsed − drift)`, as in redlock-py. `elapsed` must be measured from before the first byte was
/// sent, because no master can have started the TTL earlier. `drift_ms` bounds how far the masters' clocks may drift
/// apart within one TTL, plus 2 ms for the precision of Redis expiry.
#[must_use]
pub fn validity_ms(ttl_ms: u64, elapsed: Duration, drift_ms: u64) -> Option<u64> {
    let spent = elapsed.saturating_add(Duration::from_millis(drift_ms));
    let left = Duration::from_millis(ttl_ms).saturating_sub(spent);
    u64::try_from(left.as_millis()).ok().filter(|&left| left > 0)
}

/// Returns when a lock's validity ends. No part of the lock's commands may have been sent before `start`.
#[must_use]
pub const fn expires_at(start: Instant, ttl_ms: u64, drift_ms: u64) -> Instant {
    start.after(Duration::from_millis(ttl_ms.saturating_sub(drift_ms)))
}

/// The deadlines of one round. None is later than half the TTL after the start, or than the call's limit.
#[derive(Debug, Clone, Copy)]
pub struct Deadlines {
    start: Instant,
    ttl_ms: u64,
    reply_timeout: Duration,
    stall_timeout: Duration,
    end: Instant,
}

impl Deadlines {
    /// Computes the deadlines of a round that begins at `start` and must finish by `limit`.
    ///
    /// `reply_timeout` is the longest reply timeout of any master. `stall_budget` is how much longer the call may wait
    /// for unresponsive masters.
    #[must_use]
    pub fn new(start: Instant, ttl_ms: u64, reply_timeout: Duration, stall_budget: Duration, limit: Instant) -> Self {
        Self {
            start,
            ttl_ms,
            reply_timeout: reply_timeout.max(REPLY_TIMEOUT),
            stall_timeout: stall_budget.min(STALL_TIMEOUT),
            end: start.after(Duration::from_millis(ttl_ms / 2)).min(limit),
        }
    }

    /// Returns the deadline for the master that is contacted first. This is at most a quarter of the TTL after the
    /// start, which leaves time to contact the others if that master does not respond.
    #[must_use]
    pub fn first_master(&self) -> Instant {
        self.replies(self.start).min(self.start.after(Duration::from_millis(self.ttl_ms / 4)))
    }

    /// Returns the deadline for replies to commands sent at `sent_at`.
    ///
    /// Masters contacted after the first one also get the full timeout, because on a high-latency link the timeout may
    /// cover one round trip but not two.
    #[must_use]
    pub fn replies(&self, sent_at: Instant) -> Instant {
        sent_at.after(self.reply_timeout).min(self.end)
    }

    /// Returns how many batches of commands the round has time for, if each takes the full reply timeout and half of the
    /// time is left for a retry.
    #[must_use]
    pub fn max_batches(&self) -> usize {
        let count = self.end.since(self.start).as_millis() / 2 / self.reply_timeout.as_millis();
        usize::try_from(count).unwrap_or(usize::MAX).max(1)
    }

    /// Returns the deadline for the replies to `count` batches of commands. Each is sent after the previous one's replies,
    /// and gets the full timeout.
    #[must_use]
    pub fn batches(&self, count: usize) -> Instant {
        let timeout = self.reply_timeout.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        self.start.after(timeout).min(self.end)
    }

    /// Returns the deadline for unresponsive masters, which applies as long as no other master has voted against.
    #[must_use]
    pub fn stall(&self) -> Instant {
        self.start.after(self.stall_timeout).min(self.end)
    }
}

/// Whether a lock was still held at the time of release, on one master or on a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ownership {
    /// The replies show that the lock was still held.
    Held,
    /// The replies show that the lock was no longer held.
    Lost,
    /// The replies are inconclusive. This does not count as a loss, because a lease is valid until its deadline.
    Unknown,
}

/// Combines the ownership on each master into the ownership on a `quorum`.
#[must_use]
pub fn ownership(masters: &[Ownership], quorum: usize) -> Ownership {
    let count = |kind| masters.iter().filter(|&&ownership| ownership == kind).count();
    match verdict(count(Ownership::Held), count(Ownership::Unknown), quorum) {
        Verdict::Granted => Ownership::Held,
        Verdict::NoQuorum => Ownership::Lost,
        Verdict::Open => Ownership::Unknown,
    }
}

/// The result of a round, given the votes received so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The result depends on the outstanding votes.
    Open,
    /// A quorum voted in favor.
    Granted,
    /// A quorum can no longer be reached.
    NoQuorum,
}

/// Returns the verdict when `granted` masters have voted in favor and `open` more still may.
#[must_use]
pub const fn verdict(granted: usize, open: usize, quorum: usize) -> Verdict {
    if granted >= quorum {
        Verdict::Granted
    } else if granted + open < quorum {
        Verdict::NoQuorum
    } else {
        Verdict::Open
    }
}

/// Returns whether a quorum is still possible without `lost` of the `masters`.
#[must_use]
pub const fn is_possible(masters: usize, lost: usize, quorum: usize) -> bool {
    lost + quorum <= masters
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn lost_only_if_quorum_is_impossible() {
        use Ownership::{Held, Lost, Unknown};
        for (masters, expected) in [
            (&[Held][..], Held),
            (&[Lost], Lost),
            (&[Unknown], Unknown),
            (&[Held, Lost], Lost),
            (&[Held, Held, Lost], Held),
            (&[Held, Held, Unknown], Held),
            (&[Held, Lost, Unknown], Unknown),
            (&[Lost, Unknown, Unknown], Unknown),
            (&[Held, Lost, Lost], Lost),
            (&[Lost, Lost, Unknown], Lost),
        ] {
            assert_eq!(ownership(masters, majority(masters.len())), expected, "{masters:?}");
        }
    }

    #[test]
    fn majority_of_small_groups() {
        assert_eq!([1, 2, 3, 4, 5, 6, 7].map(majority), [1, 2, 2, 3, 3, 4, 4]);
    }

    #[test]
    fn validity_matches_redlock_py() {
        assert_eq!(validity_ms(1000, ms(0), 12), Some(988));
        assert_eq!(validity_ms(1000, Duration::from_micros(1), 12), Some(987));
        assert_eq!(validity_ms(1000, ms(987), 12), Some(1));
        assert_eq!(validity_ms(1000, ms(988), 12), None);
    }

    #[test]
    fn ttl_below_4_ms_is_never_valid() {
        for ttl in 0..=3 {
            assert_eq!(validity_ms(ttl, Duration::from_nanos(1), 2), None, "ttl {ttl}");
        }
        assert_eq!(validity_ms(4, Duration::from_nanos(1), 2), Some(1));
    }

    #[test]
    fn deadlines_are_capped_by_half_ttl_and_limit() {
        let start = Instant::default();
        let deadlines = |ttl_ms, reply_timeout, stall_budget, limit| {
            let all = Deadlines::new(start, ttl_ms, ms(reply_timeout), ms(stall_budget), start.after(ms(limit)));
            let each = [all.first_master(), all.replies(start), all.replies(start.after(ms(100))), all.stall()];
            each.map(|at| at.since(start).as_millis())
        };
        assert_eq!(deadlines(30_000, 100, 9000, 60_000), [500, 500, 600, 5000]);
        assert_eq!(deadlines(30_000, 2000, 0, 60_000), [2000, 2000, 2100, 0]);
        assert_eq!(deadlines(100, 2000, 5000, 60_000), [25, 50, 50, 50]);
        assert_eq!(deadlines(30_000, 500, 5000, 550), [500, 500, 550, 550]);
    }

    #[test]
    fn verdict_is_reached_early() {
        assert_eq!(verdict(0, 3, 2), Verdict::Open);
        assert_eq!(verdict(0, 2, 2), Verdict::Open);
        assert_eq!(verdict(0, 1, 2), Verdict::NoQuorum);
        assert_eq!(verdict(2, 1, 2), Verdict::Granted);
    }

    #[test]
    fn quorum_survives_minority_loss() {
        assert_eq!([0, 1, 2, 3].map(|lost| is_possible(3, lost, 2)), [true, true, false, false]);
        assert_eq!([2, 3].map(|lost| is_possible(5, lost, 3)), [true, false]);
    }

    proptest! {
        #[test]
        fn majorities_intersect(masters in 1usize..10_000) {
            prop_assert!(2 * majority(masters) > masters);
            prop_assert!(2 * (majority(masters) - 1) <= masters);
        }

        #[test]
        fn validity_never_exceeds_ttl(
            ttl in any::<u64>(),
            elapsed in any::<Duration>(),
            drift in any::<u64>(),
        ) {
            if let Some(validity) = validity_ms(ttl, elapsed, drift) {
                prop_assert!(validity > 0);
                let total = u128::from(validity) + u128::from(drift) + elapsed.as_millis();
                prop_assert!(total <= u128::from(ttl));
            }
        }

        #[test]
        fn later_reply_never_lengthens_validity(
            ttl in 1u64..1 << 40,
            a in any::<Duration>(),
            b in any::<Duration>(),
            drift in 0u64..1 << 40,
        ) {
            let early = a.min(b);
            let late = a.max(b);
            prop_assert!(validity_ms(ttl, late, drift) <= validity_ms(ttl, early, drift));
        }

        #[test]
        fn verdict_is_final_and_correct(votes in prop::collection::vec(any::<bool>(), 1..12)) {
            let quorum = majority(votes.len());
            let mut decided = Verdict::Open;
            for seen in 1..=votes.len() {
                let granted = votes[..seen].iter().filter(|&&vote| vote).count();
                let now = verdict(granted, votes.len() - seen, quorum);
                prop_assert_eq!(now == Verdict::Granted, 2 * granted > votes.len());
                prop_assert_eq!(now == Verdict::NoQuorum, 2 * (seen - granted) >= votes.len());
                prop_assert!(decided == Verdict::Open || decided == now);
                decided = now;
            }
            prop_assert_ne!(decided, Verdict::Open);
        }
    }
}
