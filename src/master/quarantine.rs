//! Quarantine for masters that may have lost data, and could therefore grant a lock that is still held.
//!
//! Source: "Performance, crash recovery and fsync" in the Redis documentation. After a restart, a master must abstain
//! from voting for longer than the longest TTL in use. That includes a server with `appendfsync always`, which may have
//! come back without its volume.
//!
//! The restart guard rejects clusters, because the guard inspects only the server that grants a lock. In a cluster, the
//! node that lost a lock can hand the slot to another node and leave, after which no node shows any sign of the loss.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Instant;
use crate::error::QuarantineReason;

/// The allowed drift between two clocks, as a fraction of the elapsed time: redlock-py's `clock_drift_factor`.
const DRIFT: f64 = 0.01;

/// The allowance for the limited precision of server and client clocks.
const PRECISION: Duration = Duration::from_millis(2);

/// A pool's `restart_guard` and `min_replicas` settings.
#[derive(Debug, Default)]
pub struct Guards {
    /// Whether to ignore the votes of a master that may have lost data, for as long as a lost lock may still be held.
    pub restart: bool,
    /// The number of replicas that must acknowledge a grant or an extension for the vote to count.
    pub min_replicas: u32,
    /// The longest TTL that other programs use, in milliseconds, as configured by the caller.
    others_ttl_ms: u64,
    /// The longest known TTL in milliseconds: `others_ttl_ms` at first, then raised by [`Self::record_ttl`].
    longest_ttl_ms: AtomicU64,
}

/// The lower bound for [`Guards::longest_ttl`]. A process that only releases locks does not know their TTLs.
const MIN_ASSUMED_TTL: Duration = Duration::from_secs(10);

impl Guards {
    /// Creates guards with `min_replicas` off. `ttl_ms` is the longest TTL that other programs use.
    #[must_use]
    pub const fn new(restart: bool, ttl_ms: u64) -> Self {
        Self { restart, min_replicas: 0, others_ttl_ms: ttl_ms, longest_ttl_ms: AtomicU64::new(ttl_ms) }
    }

    /// Returns whether any guard is enabled.
    #[must_use]
    pub const fn are_on(&self) -> bool {
        self.restart || self.min_replicas > 0
    }

    /// Returns whether `other` was configured with the same settings.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        self.restart == other.restart
            && self.others_ttl_ms == other.others_ttl_ms
            && self.min_replicas == other.min_replicas
    }

    /// Records the TTL of a lock that is about to be acquired.
    pub fn record_ttl(&self, ttl_ms: u64) {
        if ttl_ms > self.longest_ttl_ms.load(Ordering::Relaxed) {
            self.longest_ttl_ms.fetch_max(ttl_ms, Ordering::Relaxed);
        }
    }

    /// Returns the longest known TTL of any lock, but at least 10 seconds.
    #[must_use]
    pub fn longest_ttl(&self) -> Duration {
        Duration::from_millis(self.longest_ttl_ms.load(Ordering::Relaxed)).max(MIN_ASSUMED_TTL)
    }

    /// Returns how long a lock may still be held after a master loses the key.
    fn quarantine_period(&self) -> Duration {
        let ttl = Duration::from_millis(self.longest_ttl_ms.load(Ordering::Relaxed));
        ttl.saturating_add(ttl.mul_f64(DRIFT)).saturating_add(PRECISION)
    }
}

/// An event in which a master may have lost locks, and when the event occurred. The master has all locks granted since
/// then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quarantine {
    /// The kind of event.
    pub reason: QuarantineReason,
    /// When the event was detected.
    found_at: Instant,
    /// The age of the event at `found_at`. Stored separately because the event may predate the clock's zero if this
    /// machine booted recently.
    age: Duration,
}

impl Quarantine {
    /// Creates a quarantine for an event that occurred `age` before `found_at`.
    pub(super) const fn new(reason: QuarantineReason, age: Duration, found_at: Instant) -> Self {
        Self { reason, found_at, age }
    }

    pub(super) fn age(&self, now: Instant) -> Duration {
        self.age.saturating_add(now.since(self.found_at))
    }

    /// Returns whether the master's vote must be ignored: the restart guard is on, and a lock from before the event may
    /// still be held.
    #[must_use]
    pub fn is_active(&self, guards: &Guards, now: Instant) -> bool {
        guards.restart && self.age(now) < guards.quarantine_period()
    }
}
