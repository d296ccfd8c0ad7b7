//! Detects that a master restarted or failed over, by comparing each identity that a server reports with the
//! previous one.
//!
//! Either event begins a new *incarnation* of the master, whose holders then check their leases. A recent one also
//! starts the [`GRACE_PERIOD`] and, with the restart guard, any one starts a [quarantine](super::quarantine).

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::clock::Instant;
use crate::master::event_log::{Level, MasterLog};
use crate::runtime::lock;
use crate::timing::GRACE_PERIOD;

/// An older restart or failover needs no grace period, because its holders have had time to restore their keys.
const RECENT: Duration = Duration::from_secs(60);

/// The number of servers to remember. A proxy may have several behind one address.
const MAX_KNOWN_SERVERS: usize = 1000;

/// What a server reports about itself during the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServerIdentity {
    /// A random ID that changes every time the server starts.
    pub(super) run_id: String,
    /// A lower bound on the server's uptime.
    pub(super) uptime: Duration,
    /// The server's promotion to master, if the server is a former replica.
    pub(super) promotion: Option<Promotion>,
}

/// The promotion of a replica to master.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Promotion {
    /// The replication ID, which changes on every promotion.
    pub(super) id: String,
    /// A lower bound on the time since the promotion.
    pub(super) age: Duration,
}

/// The restarts and failovers of one master, shared by all sessions of a pool.
#[derive(Debug)]
pub struct Restarts {
    log: MasterLog,
    /// Set when `INFO` shows no identity, or makes a proxy close the connection. Later connections don't send it.
    pub(super) is_identity_hidden: AtomicBool,
    incarnations: Mutex<Incarnations>,
}

/// The servers that have accepted connections as one master.
#[derive(Debug, Default)]
struct Incarnations {
    /// The run ID and promotion ID of each server, oldest first.
    known: Vec<(String, Option<String>)>,
    /// The number of restarts and failovers so far.
    current: u32,
    /// The start of the latest request that got a reply.
    heard_at: Option<Instant>,
    /// When connecting last failed.
    failed_at: Option<Instant>,
    grace_ends_at: Option<Instant>,
    /// Set when a grace period starts, and cleared when a call logs that it waits.
    is_grace_unlogged: bool,
}

impl Incarnations {
    /// Records the server that completed a handshake.
    fn record(&mut self, server: &ServerIdentity, now: Instant) {
        let promotion = server.promotion.as_ref().map(|promotion| promotion.id.clone());
        // A server forgets its promotion after an hour without replicas.
        let is_known =
            self.known.iter().any(|(id, known)| *id == server.run_id && (promotion.is_none() || *known == promotion));
        if !is_known {
            self.current += u32::from(!self.known.is_empty());
            self.known.truncate(MAX_KNOWN_SERVERS - 1);
            self.known.push((server.run_id.clone(), promotion));
            if self.has_just_taken_over(server, now) {
                self.grace_ends_at = Some(now.after(GRACE_PERIOD));
                self.is_grace_unlogged = true;
            }
        }
        self.heard_at = Some(now);
        self.failed_at = None;
    }

    /// Returns whether a server that this process has not seen before recently took the place of another.
    fn has_just_taken_over(&self, server: &ServerIdentity, now: Instant) -> bool {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now.since(at) < RECENT);
        let (is_young, was_down) = (server.uptime < RECENT, is_recent(self.failed_at));
        let has_restarted = match self.heard_at {
            // A server that was already running at that time is another one behind the same proxy.
            Some(heard_at) => server.uptime <= now.since(heard_at) && (is_young || was_down),
            None => is_young && was_down,
        };
        // A server does not report when it was promoted.
        has_restarted || server.promotion.is_some() && (is_recent(self.heard_at) || was_down)
    }
}

impl Restarts {
    pub(super) fn new(log: MasterLog) -> Self {
        Self { log, is_identity_hidden: AtomicBool::default(), incarnations: Mutex::default() }
    }

    /// Records the server that completed a handshake, and so can grant locks.
    pub(super) fn record_master(&self, server: &ServerIdentity, now: Instant) {
        lock(&self.incarnations).record(server, now);
    }

    /// Records that the master replied to a request that began at `start`.
    pub(super) fn record_reply(&self, start: Instant) {
        let mut incarnations = lock(&self.incarnations);
        incarnations.heard_at = incarnations.heard_at.map(|at| at.max(start));
    }

    /// Records that a connection attempt failed.
    pub(super) fn record_outage(&self, now: Instant) {
        lock(&self.incarnations).failed_at = Some(now);
    }

    /// Returns whether a restart would be noticed, because a server has reported its identity.
    pub(super) fn are_visible(&self) -> bool {
        !self.is_identity_hidden.load(Ordering::Relaxed) && !lock(&self.incarnations).known.is_empty()
    }

    /// Returns whether the next server to accept a connection may have replaced one, or has been down.
    pub(super) fn are_possible(&self) -> bool {
        self.are_visible()
            || lock(&self.incarnations).failed_at.is_some() && !self.is_identity_hidden.load(Ordering::Relaxed)
    }

    /// Returns the number of restarts and failovers that this process has noticed.
    #[must_use]
    pub fn incarnation(&self) -> u32 {
        lock(&self.incarnations).current
    }

    /// Returns when the grace period ends, if one is in progress.
    pub fn grace_ends_at(&self, now: impl FnOnce() -> Instant) -> Option<Instant> {
        lock(&self.incarnations).grace_ends_at.filter(|&end| now() < end)
    }

    /// Logs that a call waits for the grace period to end, once for each.
    pub fn log_grace_period(&self) {
        if std::mem::take(&mut lock(&self.incarnations).is_grace_unlogged) {
            let why = format!("new leases wait up to {GRACE_PERIOD:?}, so that holders can restore their locks");
            self.log.push(Level::Warning, format!("Redis at {} restarted or failed over; {why}", self.log.name));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_zero(Duration::from_secs(seconds))
    }

    fn server(run_id: &str, uptime: u64) -> ServerIdentity {
        ServerIdentity { run_id: run_id.into(), uptime: Duration::from_secs(uptime), promotion: None }
    }

    /// Returns whether `successor` starts a grace period at `now`, if its predecessor last replied at 1000.
    fn starts_grace_period(successor: &ServerIdentity, now: u64) -> bool {
        let mut incarnations = Incarnations::default();
        incarnations.record(&server("predecessor", 500), at(1000));
        incarnations.record(successor, at(now));
        assert_eq!(incarnations.current, 1, "holders check their leases in either case");
        incarnations.grace_ends_at.is_some()
    }

    #[test]
    fn only_recent_restart_starts_grace_period() {
        assert!(starts_grace_period(&server("restarted", 59), 2000));
        assert!(!starts_grace_period(&server("restarted", 61), 2000));
    }

    #[test]
    fn only_recent_failover_starts_grace_period() {
        let promotion = Some(Promotion { id: "id".into(), age: Duration::ZERO });
        let promoted = ServerIdentity { promotion, ..server("promoted", 500) };
        assert!(starts_grace_period(&promoted, 1059));
        assert!(!starts_grace_period(&promoted, 1061));
    }

    fn promoted(run_id: &str, promotion_id: &str) -> ServerIdentity {
        let promotion = Some(Promotion { id: promotion_id.into(), age: Duration::ZERO });
        ServerIdentity { promotion, ..server(run_id, 9000) }
    }

    /// Returns what a process knows after it connected to a long-running server "a" at 1000 s.
    fn connected() -> Incarnations {
        let mut incarnations = Incarnations::default();
        assert_eq!(connect(&mut incarnations, &server("a", 500), 1000), (0, false));
        incarnations
    }

    /// Records a handshake. Returns the incarnation, and whether a grace period starts.
    fn connect(incarnations: &mut Incarnations, server: &ServerIdentity, seconds: u64) -> (u32, bool) {
        incarnations.record(server, at(seconds));
        (incarnations.current, incarnations.grace_ends_at == Some(at(seconds).after(GRACE_PERIOD)))
    }

    #[test]
    fn first_contact_needs_grace_period_only_after_outage() {
        let after_outage = |seconds| Incarnations { failed_at: Some(at(seconds)), ..Incarnations::default() };
        for new in [server("a", 0), promoted("a", "1")] {
            assert_eq!(connect(&mut Incarnations::default(), &new, 1000), (0, false));
            assert_eq!(connect(&mut after_outage(999), &new, 1000), (0, true));
            assert_eq!(connect(&mut after_outage(900), &new, 1000), (0, false));
        }
        assert_eq!(connect(&mut after_outage(999), &server("a", 500), 1000), (0, false), "only the network was down");
    }

    #[test]
    fn dropped_connection_is_no_restart() {
        let mut incarnations = Incarnations { failed_at: Some(at(1001)), ..connected() };
        assert_eq!(connect(&mut incarnations, &server("a", 502), 1002), (0, false));
    }

    #[test]
    fn slow_load_does_not_use_up_grace_period() {
        let mut incarnations = Incarnations { failed_at: Some(at(1099)), ..connected() };
        assert_eq!(connect(&mut incarnations, &server("b", 90), 1100), (1, true));
    }

    #[test]
    fn servers_behind_proxy_need_no_grace_period() {
        let mut incarnations = connected();
        assert_eq!(connect(&mut incarnations, &server("b", 30), 1001), (1, false));
        assert_eq!(connect(&mut incarnations, &server("a", 502), 1002), (1, false));
        assert_eq!(connect(&mut incarnations, &server("b", 32), 1003), (1, false));
    }

    #[test]
    fn failing_over_and_back_counts_twice() {
        let mut incarnations = connected();
        assert_eq!(connect(&mut incarnations, &promoted("b", "1"), 1010), (1, true));
        assert_eq!(connect(&mut incarnations, &promoted("a", "2"), 1020), (2, true));
        assert_eq!(connect(&mut incarnations, &promoted("a", "2"), 1030), (2, false));
        assert_eq!(connect(&mut incarnations, &server("a", 9000), 5000), (2, false), "it has forgotten its promotion");
    }
}
