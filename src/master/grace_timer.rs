//! Times the grace period: the time after a restart or a failover in which a process takes no new lease from a master.
//!
//! Holders cannot restore their keys while the server rejects all writes, as it does until its replicas have
//! reconnected. The [`GRACE_PERIOD`] therefore counts from the first write that the server accepts.

use crate::clock::Instant;
use crate::error::Error;
use crate::timing::{GRACE_PERIOD, MIN_GRACE_INTERVAL, RECENT_RESTART};
use crate::wire::script::{BadReply, Reply};

/// How a server replied to a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Write {
    /// The server rejects all writes at the moment, for example with `NOREPLICAS`.
    Rejected,
    /// Any other reply.
    Accepted,
}

impl Write {
    pub(super) fn of<T>(reply: &Reply<T>) -> Self {
        match reply {
            Err(BadReply::Rejected(error)) if Error::from(error.clone()).rejects_all_writes() => Self::Rejected,
            _ => Self::Accepted,
        }
    }
}

/// One grace period, in progress or over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GracePeriod {
    began_at: Instant,
    phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The server has not accepted a write yet. Each rejection postpones `lapses_at`.
    Pending { lapses_at: Instant },
    /// The server has accepted a write. Later rejections don't count, or a server that is full now and then would
    /// never grant a lease.
    Running { ends_at: Instant },
}

impl GracePeriod {
    pub(super) const fn begin(now: Instant) -> Self {
        Self { began_at: now, phase: Phase::Pending { lapses_at: now.after(RECENT_RESTART) } }
    }

    /// Begins a period with a write that the server has just accepted.
    pub(super) const fn running(now: Instant) -> Self {
        Self { began_at: now, phase: Phase::Running { ends_at: now.after(GRACE_PERIOD) } }
    }

    pub(super) const fn began_at(&self) -> Instant {
        self.began_at
    }

    pub(super) fn is_in_progress(&self, now: Instant) -> bool {
        let (Phase::Pending { lapses_at: end } | Phase::Running { ends_at: end }) = self.phase;
        now < end
    }

    /// Returns when the period ends or has ended, or `None` until the server has accepted a write.
    pub(super) const fn ends_at(&self) -> Option<Instant> {
        if let Phase::Running { ends_at } = self.phase { Some(ends_at) } else { None }
    }

    /// Returns whether a mere outage may start another period.
    pub(super) fn may_be_followed(&self, now: Instant) -> bool {
        self.ends_at().is_none_or(|end| now.since(end) >= MIN_GRACE_INTERVAL)
    }

    /// Records the reply to a write.
    pub(super) fn record_write(&mut self, write: Write, now: Instant) {
        match (self.phase, write) {
            (Phase::Pending { lapses_at }, _) if now >= lapses_at => {}
            (Phase::Pending { .. }, Write::Rejected) => self.phase = Self::begin(now).phase,
            (Phase::Pending { .. }, Write::Accepted) => self.phase = Self::running(now).phase,
            (Phase::Running { .. }, _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_zero(Duration::from_secs(seconds))
    }

    /// Returns the last second of a period that begins at 100 s and sees these `writes`.
    fn last_second(writes: &[(u64, Write)]) -> Option<u64> {
        let mut period = GracePeriod::begin(at(100));
        for &(seconds, write) in writes {
            period.record_write(write, at(seconds));
        }
        (100..1000).take_while(|&seconds| period.is_in_progress(at(seconds))).last()
    }

    #[test]
    fn counts_from_first_accepted_write() {
        assert_eq!(last_second(&[(130, Write::Accepted)]), Some(131));
        assert_eq!(last_second(&[(100, Write::Rejected), (150, Write::Rejected), (200, Write::Accepted)]), Some(201));
    }

    #[test]
    fn later_writes_do_not_prolong_it() {
        assert_eq!(last_second(&[(100, Write::Accepted), (101, Write::Rejected), (101, Write::Accepted)]), Some(101));
    }

    #[test]
    fn ends_after_a_minute_without_writes() {
        assert_eq!(last_second(&[]), Some(159));
        assert_eq!(last_second(&[(101, Write::Rejected), (161, Write::Accepted)]), Some(160));
    }
}
