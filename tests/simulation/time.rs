//! The true time, which is visible only to the simulator, and the local clocks of masters and clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// The true time since the run started, in nanoseconds.
pub type Nanos = u64;

/// A millisecond.
pub const MS: Nanos = 1_000_000;
/// A second.
pub const SECOND: Nanos = 1000 * MS;

/// Later than the end of any run.
pub const FOREVER: Nanos = u64::MAX / 4;

/// The maximum clock rate error. Any two clocks differ by less than the engine's 1% drift allowance.
pub const RATE_BOUND_PPM: i64 = 5000;

const MILLION: i128 = 1_000_000;

/// A clock with its own rate and epoch.
#[derive(Debug)]
pub struct Clock {
    true_time: Arc<AtomicU64>,
    ppm: i64,
    zero: Nanos,
    stepped: AtomicI64,
}

impl Clock {
    pub fn new(true_time: &Arc<AtomicU64>, ppm: i64, zero: Nanos) -> Self {
        Self { true_time: Arc::clone(true_time), ppm, zero, stepped: AtomicI64::new(0) }
    }

    /// The current reading, ignoring steps.
    pub fn monotonic(&self) -> Nanos {
        let true_time = self.true_time.load(Ordering::Relaxed);
        self.zero + true_time.checked_add_signed((true_time.cast_signed() * self.ppm).div_euclid(1_000_000)).unwrap()
    }

    /// The current reading, including steps.
    pub fn read(&self) -> Nanos {
        self.monotonic().saturating_add_signed(self.stepped.load(Ordering::Relaxed))
    }

    /// Steps the clock forward or back.
    pub fn step(&self, by: i64) {
        self.stepped.fetch_add(by, Ordering::Relaxed);
    }

    /// The first true time at which the clock reads `steady`, ignoring steps.
    pub fn when_monotonic(&self, steady: Nanos) -> Nanos {
        let rate = MILLION + i128::from(self.ppm);
        nanos((i128::from(steady.saturating_sub(self.zero)) * MILLION + rate - 1) / rate)
    }

    /// The first true time at which the clock shows `reading`, unless it is stepped again.
    pub fn when_reads(&self, reading: Nanos) -> Nanos {
        self.when_monotonic(reading.saturating_add_signed(self.stepped.load(Ordering::Relaxed).saturating_neg()))
    }
}

fn nanos(value: i128) -> Nanos {
    Nanos::try_from(value).unwrap_or(Nanos::MAX)
}

/// Converts a duration to the simulator's unit.
pub fn as_nanos(duration: std::time::Duration) -> Nanos {
    duration.as_nanos().try_into().unwrap_or(Nanos::MAX)
}
