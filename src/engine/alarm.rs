//! Makes the renewal tasks of a session check their leases before a renewal is due.

use std::sync::Mutex;

use tokio::sync::Notify;

use crate::clock::Instant;
use crate::runtime::lock;
use crate::timing::MIN_CHECK_INTERVAL;

/// The signal from the [watches](super::restore) of the masters to the renewal tasks.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    /// Notified after a restart, and whenever [`Self::suspected_at`] changes.
    pub(super) signal: Notify,
    latest: Mutex<Option<Suspicion>>,
}

/// An event after which a master may lack locks, although no restart is known.
#[derive(Debug, Clone, Copy)]
struct Suspicion {
    occurred_at: Instant,
    announced_at: Instant,
}

impl Alarm {
    /// Announces an event, unless it is covered by the previous announcement or that one is too recent. The caller
    /// must therefore keep reporting its latest event.
    pub(super) fn report(&self, occurred_at: Instant, now: Instant) {
        let mut latest = lock(&self.latest);
        let is_due = |previous: Suspicion| {
            occurred_at > previous.occurred_at && now.since(previous.announced_at) >= MIN_CHECK_INTERVAL
        };
        if latest.is_none_or(is_due) {
            *latest = Some(Suspicion { occurred_at, announced_at: now });
            self.signal.notify_waiters();
        }
    }

    /// Returns when the latest announced event occurred. A lease that was confirmed before then needs a check.
    pub(super) fn suspected_at(&self) -> Instant {
        lock(&self.latest).map(|latest| latest.occurred_at).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_zero(Duration::from_millis(millis))
    }

    #[test]
    fn announces_at_most_once_a_second() {
        let alarm = Alarm::default();
        let announced = [(90, 100), (200, 300), (200, 1100), (200, 5000), (5001, 5002)].map(|(occurred_at, now)| {
            alarm.report(at(occurred_at), at(now));
            alarm.suspected_at()
        });
        assert_eq!(announced, [90, 90, 200, 200, 5001].map(at));
    }
}
