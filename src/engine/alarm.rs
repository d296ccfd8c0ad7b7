//! Makes the renewal tasks of a session check their leases before a renewal is due.

use std::sync::Mutex;

use tokio::sync::Notify;

use crate::clock::Instant;
use crate::runtime::lock;
use crate::timing::{MIN_CHECK_INTERVAL, RESTART_WATCH_INTERVAL};

/// The signal from the [lookouts](super::lookout) of the masters to the renewal tasks.
#[derive(Debug)]
pub(super) struct Alarm {
    /// Notified after a restart, and whenever a suspicion is announced.
    pub(super) signal: Notify,
    /// The last connection to a server has closed, and no identity shows whether it restarted.
    pub(super) interruption: Suspicion,
    /// Some database of a master was flushed.
    pub(super) flush: Suspicion,
}

impl Alarm {
    /// Creates the alarm of lookouts that start `now`.
    pub(super) fn new(now: Instant) -> Self {
        Self { signal: Notify::new(), interruption: Suspicion::new(now), flush: Suspicion::new(now) }
    }
}

/// A kind of event after which a master may lack locks. Once an event has made leases check, they hear of no other for
/// [`MIN_CHECK_INTERVAL`].
#[derive(Debug)]
pub(super) struct Suspicion(Mutex<SuspicionState>);

#[derive(Debug)]
struct SuspicionState {
    /// The latest event that was announced.
    occurred_at: Instant,
    /// A check for an event up to this time starts no interval, or no further one.
    counted_until: Instant,
    /// The end of the latest interval.
    quiet_until: Instant,
}

impl Suspicion {
    /// Events are dated when they are read, so those that the lookouts find first may be of any age. They cause a check,
    /// but must not delay the next.
    fn new(now: Instant) -> Self {
        let counted_until = now.after(2 * RESTART_WATCH_INTERVAL);
        Self(Mutex::new(SuspicionState { occurred_at: Instant::default(), counted_until, quiet_until: now }))
    }

    /// Announces an event, unless the previous announcement covers it or a check is too recent. The caller must
    /// therefore keep reporting its latest event. Returns whether the event was announced.
    pub(super) fn report(&self, occurred_at: Instant, now: Instant) -> bool {
        let mut state = lock(&self.0);
        let is_due = occurred_at > state.occurred_at && now >= state.quiet_until;
        if is_due {
            state.occurred_at = occurred_at;
        }
        is_due
    }

    /// Returns whether an announced event occurred after `checked_until`, and if so, advances that time.
    pub(super) fn take_news(&self, checked_until: &mut Instant, now: Instant) -> bool {
        let mut state = lock(&self.0);
        if state.occurred_at <= *checked_until {
            return false;
        }
        *checked_until = state.occurred_at;
        if state.occurred_at > state.counted_until {
            state.counted_until = state.occurred_at;
            state.quiet_until = now.after(MIN_CHECK_INTERVAL);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_zero(Duration::from_millis(millis))
    }

    /// Returns which `reports`, each with the time of its event and its own, make a lease from `acquired_at` check.
    fn checks<const N: usize>(acquired_at: u64, reports: [(u64, u64); N]) -> [bool; N] {
        let (suspicion, mut checked_until) = (Suspicion::new(at(1000)), at(acquired_at));
        reports.map(|(occurred_at, now)| {
            suspicion.report(at(occurred_at), at(now));
            suspicion.take_news(&mut checked_until, at(now))
        })
    }

    #[test]
    fn leases_check_at_most_once_a_second() {
        let reports = [(2090, 2100), (2200, 2300), (2200, 3100), (2200, 7000), (7001, 7002)];
        assert_eq!(checks(1000, reports), [true, false, true, false, true]);
    }

    #[test]
    fn event_that_concerns_no_lease_does_not_count() {
        assert_eq!(checks(2050, [(2000, 2100), (2300, 2300)]), [false, true]);
    }

    #[test]
    fn event_of_unknown_age_does_not_count() {
        assert_eq!(checks(990, [(1000, 1000), (1300, 1300), (1400, 1400)]), [true, true, false]);
    }
}
