//! Makes the renewal tasks of a session check their leases before a renewal is due.

use std::sync::Mutex;

use tokio::sync::Notify;

use crate::clock::Instant;
use crate::runtime::lock;
use crate::timing::MIN_CHECK_INTERVAL;

/// The signal from the [lookouts](super::lookout) of the masters to the renewal tasks.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    /// Notified after a restart, and whenever a suspicion is announced.
    pub(super) signal: Notify,
    /// The last connection to a server has closed, and no identity shows whether it restarted.
    pub(super) interruption: Suspicion,
    /// Some database of a master was flushed.
    pub(super) flush: Suspicion,
}

/// A kind of event after which a master may lack locks. Leases hear of it at most once per [`MIN_CHECK_INTERVAL`].
#[derive(Debug, Default)]
pub(super) struct Suspicion(Mutex<Option<Announcement>>);

#[derive(Debug, Clone, Copy)]
struct Announcement {
    occurred_at: Instant,
    announced_at: Instant,
}

impl Suspicion {
    /// Announces an event, unless the previous announcement covers it or is too recent. The caller must therefore keep
    /// reporting its latest event. Returns whether the event was announced.
    pub(super) fn report(&self, occurred_at: Instant, now: Instant) -> bool {
        let mut latest = lock(&self.0);
        let is_due = latest.is_none_or(|previous| {
            occurred_at > previous.occurred_at && now.since(previous.announced_at) >= MIN_CHECK_INTERVAL
        });
        if is_due {
            *latest = Some(Announcement { occurred_at, announced_at: now });
        }
        is_due
    }

    /// Returns whether an announced event occurred after `checked_until`, and if so, advances that time.
    pub(super) fn take_news(&self, checked_until: &mut Instant) -> bool {
        let news = lock(&self.0).map(|latest| latest.occurred_at).filter(|at| at > checked_until);
        *checked_until = news.unwrap_or(*checked_until);
        news.is_some()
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
        let (suspicion, mut checked_until) = (Suspicion::default(), at(50));
        let checks = [(90, 100), (200, 300), (200, 1100), (200, 5000), (5001, 5002)].map(|(occurred_at, now)| {
            suspicion.report(at(occurred_at), at(now));
            suspicion.take_news(&mut checked_until)
        });
        assert_eq!(checks, [true, false, true, false, true]);
        assert!(!suspicion.take_news(&mut at(5001)), "a later lease needs no check");
    }
}
