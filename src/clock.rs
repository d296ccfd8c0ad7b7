//! Time that cannot be set, and that goes on while the machine is suspended.

use std::time::{Duration, SystemTime};

use crate::os;

/// A point in time on a [`Clock`]. Only the difference of two instants has a meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(Duration);

impl Instant {
    /// An instant that never comes.
    pub const NEVER: Self = Self::from_zero(Duration::MAX);

    /// The instant that is `since` after the clock's zero.
    #[must_use]
    pub const fn from_zero(since: Duration) -> Self {
        Self(since)
    }

    /// The time from the clock's zero to this instant.
    #[must_use]
    pub const fn since_zero(self) -> Duration {
        self.0
    }

    /// The time from `earlier` to this instant, or zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// The instant that is `lead` earlier, but not before the clock's zero.
    #[must_use]
    pub const fn before(self, lead: Duration) -> Self {
        Self(self.0.saturating_sub(lead))
    }

    /// The instant that is `delay` later, but not after the last one that can be represented.
    #[must_use]
    pub const fn after(self, delay: Duration) -> Self {
        Self(self.0.saturating_add(delay))
    }
}

/// What the engine reads the time from. The simulation has its own.
pub trait Clock {
    /// The time now. It never goes back.
    fn now(&self) -> Instant;
}

/// The time since the machine was started, with the time in which it was suspended: the keys in Redis expire while a
/// laptop or a virtual machine is suspended.
#[derive(Debug, Clone, Copy, Default)]
pub struct BootClock;

impl Clock for BootClock {
    fn now(&self) -> Instant {
        Instant(os::since_boot())
    }
}

/// The wall clock: the time since 1970. It may be set at any time, so it is no more than a hint.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "no more than a hint")]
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
    fn the_boot_clock_goes_forward() {
        let first = BootClock.now();
        assert!(BootClock.now() >= first);
        assert!(first.since_zero() > Duration::ZERO);
    }
}
