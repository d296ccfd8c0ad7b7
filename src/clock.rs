//! A monotonic clock that keeps running while the machine is suspended.

use std::time::{Duration, SystemTime};

use crate::os;

/// A point in time on a [`Clock`]. Only the difference between two instants is meaningful.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(Duration);

impl Instant {
    /// The latest representable instant, used as a deadline that is never reached.
    pub const NEVER: Self = Self::from_zero(Duration::MAX);

    /// Returns the instant `since` after the clock's zero.
    #[must_use]
    pub const fn from_zero(since: Duration) -> Self {
        Self(since)
    }

    /// Returns the time from the clock's zero to this instant.
    #[must_use]
    pub const fn since_zero(self) -> Duration {
        self.0
    }

    /// Returns the time from `earlier` to this instant, or zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns this instant minus `lead`, saturating at the clock's zero.
    #[must_use]
    pub const fn before(self, lead: Duration) -> Self {
        Self(self.0.saturating_sub(lead))
    }

    /// Returns this instant plus `delay`, saturating at [`Self::NEVER`].
    #[must_use]
    pub const fn after(self, delay: Duration) -> Self {
        Self(self.0.saturating_add(delay))
    }
}

/// The engine's time source. The simulation substitutes a virtual clock.
pub trait Clock {
    /// Returns the current time, which never decreases.
    fn now(&self) -> Instant;
}

/// A clock that measures the time since boot, including time spent suspended.
///
/// Suspended time must count, because Redis keys keep expiring while a laptop or virtual machine is suspended.
#[derive(Debug, Clone, Copy, Default)]
pub struct BootClock;

impl Clock for BootClock {
    fn now(&self) -> Instant {
        Instant(os::since_boot())
    }
}

/// Returns the wall-clock time since the Unix epoch. The wall clock can jump, so use this value only as a hint.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "used only as a hint")]
pub fn since_epoch() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_saturate() {
        let early = Instant::from_zero(Duration::from_millis(5));
        let late = Instant::from_zero(Duration::from_millis(8));
        assert_eq!(late.since(early), Duration::from_millis(3));
        assert_eq!(early.since(late), Duration::ZERO);
        assert_eq!(late.after(Duration::MAX).since_zero(), Duration::MAX);
    }

    #[test]
    fn boot_clock_is_monotonic() {
        let first = BootClock.now();
        assert!(BootClock.now() >= first);
        assert!(first.since_zero() > Duration::ZERO);
    }
}
