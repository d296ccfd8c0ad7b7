//! The quarantine of a master. One that has lost its data may grant a lock that is still held.
//!
//! Source: "Performance, crash recovery and fsync" in the Redis documentation. A master that has restarted must give no
//! votes for longer than the longest TTL in use.
//!
//! The restart guard refuses a cluster. It judges the server that grants a lock. In a cluster, the node that has lost
//! the lock can give its slot to another node and leave, and then no node shows what has happened.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Instant;
use crate::error::QuarantineReason;

/// How far two clocks may drift apart, as a share of the time: redlock-py's `clock_drift_factor`.
const DRIFT: f64 = 0.01;

/// The precision of the times of servers and our own.
const PRECISION: Duration = Duration::from_millis(2);

/// Which guards a manager has for its masters.
#[derive(Debug, Default)]
pub struct Guards {
    /// The vote of a master that may have lost its data does not count for as long as a lock may be held.
    pub restart: bool,
    /// A grant or an extension counts only when this many replicas have it.
    pub min_replicas: u32,
    /// The longest TTL that other programs use, in milliseconds, as the caller says.
    others_ttl_ms: u64,
    /// The longest TTL known, in milliseconds: that of other programs, or one that was used here.
    longest_ttl_ms: AtomicU64,
}

/// The least that is assumed for the longest TTL. A process that only releases locks does not know their TTL.
const MIN_ASSUMED_TTL: Duration = Duration::from_secs(10);

impl Guards {
    /// Guards as the caller chose them. `ttl_ms` is the longest TTL that other programs use.
    #[must_use]
    pub const fn new(restart: bool, ttl_ms: u64) -> Self {
        Self { restart, min_replicas: 0, others_ttl_ms: ttl_ms, longest_ttl_ms: AtomicU64::new(ttl_ms) }
    }

    /// Whether there is any guard.
    #[must_use]
    pub const fn are_on(&self) -> bool {
        self.restart || self.min_replicas > 0
    }

    /// Whether the caller chose the same guards.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        (self.restart, self.others_ttl_ms, self.min_replicas)
            == (other.restart, other.others_ttl_ms, other.min_replicas)
    }

    /// Records the TTL of a lock that is about to be taken.
    pub fn record_ttl(&self, ttl_ms: u64) {
        if ttl_ms > self.longest_ttl_ms.load(Ordering::Relaxed) {
            self.longest_ttl_ms.fetch_max(ttl_ms, Ordering::Relaxed);
        }
    }

    /// The longest TTL of any lock, as far as known.
    #[must_use]
    pub fn longest_ttl(&self) -> Duration {
        Duration::from_millis(self.longest_ttl_ms.load(Ordering::Relaxed)).max(MIN_ASSUMED_TTL)
    }

    /// How long a lock that a master has lost may still be held.
    fn memory(&self) -> Duration {
        let ttl = Duration::from_millis(self.longest_ttl_ms.load(Ordering::Relaxed));
        ttl.saturating_add(ttl.mul_f64(DRIFT)).saturating_add(PRECISION)
    }
}

/// What a server says about itself when a connection to it is made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerIdentity {
    /// The server has a new one after each start.
    pub run_id: String,
    /// The server was started at least this long ago.
    pub uptime: Duration,
    /// Whether each lock is on disk before it is granted: AOF with `appendfsync always`.
    pub is_durable: bool,
    /// How it became a master, if it was a replica before.
    pub promotion: Option<Promotion>,
}

/// The change of a replica into a master.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promotion {
    /// The replication ID. The server has a new one after each promotion.
    pub id: String,
    /// It was at least this long ago.
    pub age: Duration,
}

/// A reason not to count the vote of a master, and its time. All locks that were granted after that time are known to
/// the master.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quarantine {
    /// The reason.
    pub reason: QuarantineReason,
    /// When it was found, and how long ago it had happened then. That may be before the zero of the clock, if this
    /// machine has just been started.
    found_at: Instant,
    age: Duration,
}

impl Quarantine {
    fn age(&self, now: Instant) -> Duration {
        self.age.saturating_add(now.since(self.found_at))
    }

    /// Whether the vote does not count now: the guard is on, and a lock from before that time may still be held.
    #[must_use]
    pub fn is_active(&self, guards: &Guards, now: Instant) -> bool {
        guards.restart && self.age(now) < guards.memory()
    }
}

/// What is known about the history of one master.
#[derive(Debug, Default)]
pub struct MasterHistory {
    /// The last server that was seen, and when.
    seen: Option<(ServerIdentity, Instant)>,
    /// The quarantine that ends last. It stays here after its end.
    latest: Option<Quarantine>,
}

impl MasterHistory {
    /// The quarantine that is active now, if there is one.
    #[must_use]
    pub fn quarantine(&self, guards: &Guards, now: Instant) -> Option<Quarantine> {
        self.latest.filter(|quarantine| quarantine.is_active(guards, now))
    }

    /// Starts a quarantine for what has happened `age` ago, unless there is one that ends later. Returns the one that
    /// holds.
    pub fn start_quarantine(&mut self, reason: QuarantineReason, age: Duration, now: Instant) -> Quarantine {
        let quarantine = Quarantine { reason, found_at: now, age };
        *self.latest.insert(self.latest.filter(|latest| latest.age(now) < age).unwrap_or(quarantine))
    }

    /// Compares a server with the one that was there before. Returns a quarantine if the master may have lost its data.
    pub fn check_server(&mut self, server: &ServerIdentity, now: Instant) -> Option<Quarantine> {
        let before = self.seen.replace((server.clone(), now));
        let restarted = self.check_run_id(server, before.as_ref(), now);
        let known = before.and_then(|(server, _)| server.promotion);
        match &server.promotion {
            Some(Promotion { id, age }) if known.is_none_or(|known| known.id != *id) => {
                Some(self.start_quarantine(QuarantineReason::Replaced, *age, now))
            }
            _ => restarted,
        }
    }

    fn check_run_id(
        &mut self,
        server: &ServerIdentity,
        before: Option<&(ServerIdentity, Instant)>,
        now: Instant,
    ) -> Option<Quarantine> {
        let is_new = before.is_none_or(|(seen, _)| seen.run_id != server.run_id);
        let was_running = before.is_some_and(|(_, seen_at)| server.uptime > now.since(*seen_at));
        match (is_new, was_running) {
            (false, _) => None,
            (true, true) => Some(self.start_quarantine(QuarantineReason::Replaced, Duration::ZERO, now)),
            (true, false) if server.is_durable => None,
            (true, false) => Some(self.start_quarantine(QuarantineReason::Restarted, server.uptime, now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_zero(Duration::from_secs(seconds))
    }

    fn server(run_id: &str, uptime: u64, is_durable: bool) -> ServerIdentity {
        ServerIdentity { run_id: run_id.into(), uptime: Duration::from_secs(uptime), is_durable, promotion: None }
    }

    fn guards(ttl_ms: u64) -> Guards {
        Guards::new(true, ttl_ms)
    }

    #[test]
    fn a_master_that_started_a_while_ago_is_not_quarantined() {
        let quarantine = MasterHistory::default().check_server(&server("a", 500, false), at(1000)).unwrap();
        assert!(!quarantine.is_active(&guards(10_000), at(1000)));
    }

    #[test]
    fn a_master_may_have_started_before_the_machine_of_the_client() {
        let quarantine = MasterHistory::default().check_server(&server("a", 500, false), at(5)).unwrap();
        assert!(!quarantine.is_active(&guards(60_000), at(5)));
    }

    #[test]
    fn a_master_that_restarted_stays_out_for_the_longest_ttl() {
        let mut history = MasterHistory::default();
        history.check_server(&server("a", 500, false), at(1000));
        let quarantine = history.check_server(&server("b", 2, false), at(1010)).unwrap();
        assert_eq!(quarantine.reason, QuarantineReason::Restarted);
        assert!(quarantine.is_active(&guards(10_000), at(1010)));
        assert!(quarantine.is_active(&guards(10_000), at(1018)), "10 s and the drift after 1008");
        assert!(!quarantine.is_active(&guards(10_000), at(1019)));
        assert!(!quarantine.is_active(&Guards::default(), at(1010)), "the guard is off");
    }

    #[test]
    fn a_longer_ttl_keeps_it_out_for_longer() {
        let (guards, mut history) = (guards(1000), MasterHistory::default());
        let quarantine = history.check_server(&server("a", 2, false), at(1000)).unwrap();
        assert!(!quarantine.is_active(&guards, at(1000)));
        guards.record_ttl(60_000);
        assert!(quarantine.is_active(&guards, at(1058)));
    }

    #[test]
    fn a_durable_server_that_restarts_is_not_quarantined() {
        let mut history = MasterHistory::default();
        history.check_server(&server("a", 500, true), at(1000));
        assert_eq!(history.check_server(&server("b", 2, true), at(1010)), None);
    }

    #[test]
    fn another_server_is_quarantined_even_if_it_is_durable() {
        let mut history = MasterHistory::default();
        history.check_server(&server("a", 500, true), at(1000));
        let quarantine = history.check_server(&server("b", 900, true), at(1010)).unwrap();
        assert_eq!(quarantine.reason, QuarantineReason::Replaced);
        assert!(quarantine.is_active(&guards(10_000), at(1020)));
    }

    #[test]
    fn the_same_server_is_not_quarantined() {
        let mut history = MasterHistory::default();
        history.check_server(&server("a", 500, false), at(1000));
        assert_eq!(history.check_server(&server("a", 510, false), at(1010)), None);
    }
}
