//! Detects that a master restarted or failed over, by comparing each identity that a server reports with the last.
//! Where the identity is hidden, and on a cluster, an outage counts as a restart.
//!
//! Either event begins a new *incarnation* of the master, whose holders then check their leases. A recent one also
//! starts a grace period.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use crate::address::Address;
use crate::clock::Instant;
use crate::master::event_log::{Level, MasterLog};
use crate::master::grace_timer::{GracePeriod, Write};
use crate::master::slot_outages::SlotOutages;
use crate::runtime::lock;
use crate::timing::{GRACE_PERIOD, RECENT_RESTART};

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

/// Whether a master shows its [`ServerIdentity`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Identity {
    /// No handshake has shown that yet.
    #[default]
    Unknown,
    /// A server has shown its identity, so every later handshake asks again.
    Visible,
    /// `INFO` was denied, had no identity, or made a proxy close the connection. Later handshakes don't send it.
    Hidden,
}

/// How a process learned of an incarnation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Evidence {
    /// Another server, or a promoted one, completed a handshake.
    #[default]
    NewIdentity,
    /// The master was unreachable, which need not have been a restart.
    Outage,
}

/// The restarts and failovers of one master, shared by all sessions of a pool.
#[derive(Debug)]
pub struct Restarts {
    log: MasterLog,
    incarnations: Mutex<Incarnations>,
}

/// The servers that have accepted connections as one master.
#[derive(Debug, Default)]
struct Incarnations {
    identity: Identity,
    /// The run ID and promotion ID of each server, oldest first.
    known: VecDeque<(String, Option<String>)>,
    /// The address of the latest handshake. Only a sentinel changes it.
    address: Option<Address>,
    /// The number of restarts and failovers so far. On a cluster, each counts for only one slot.
    current: u32,
    /// How the latest of them was noticed.
    evidence: Evidence,
    /// The end of the latest handshake, or the sending of the latest request that got a reply.
    heard_at: Option<Instant>,
    /// The start of the latest failed connection attempt. Cleared once the master is heard from.
    failed_at: Option<Instant>,
    slot_outages: SlotOutages,
    /// The latest grace period. Not cleared when it ends.
    grace_period: Option<GracePeriod>,
    /// When a call last had reason to log a grace period.
    logged_at: Option<Instant>,
}

impl Incarnations {
    /// Records a handshake with the server at `address`. `server` is `None` if it showed no identity.
    fn record_handshake(&mut self, address: &Address, server: Option<&ServerIdentity>, now: Instant) {
        // A sentinel can replace a master that has never been unreachable.
        if self.address.replace(address.clone()).is_some_and(|previous| previous != *address) {
            self.failed_at = self.failed_at.or(self.heard_at);
        }
        match server {
            Some(server) => self.compare_identity(server, now),
            None if self.failed_at.is_some() => self.assume_restart(now),
            None => {}
        }
        self.heard_at = Some(now);
        self.failed_at = None;
    }

    /// Begins an incarnation if `server` is not a known one.
    fn compare_identity(&mut self, server: &ServerIdentity, now: Instant) {
        self.identity = Identity::Visible;
        let promotion = server.promotion.as_ref().map(|promotion| promotion.id.clone());
        // A server forgets its promotion after an hour without replicas.
        if self.known.iter().any(|(id, known)| *id == server.run_id && (promotion.is_none() || *known == promotion)) {
            return;
        }
        if self.known.len() == MAX_KNOWN_SERVERS {
            self.known.pop_front();
        }
        self.known.push_back((server.run_id.clone(), promotion));

        if self.heard_at.is_some() {
            self.begin_incarnation(Evidence::NewIdentity);
        }
        if self.has_just_taken_over(server, now) {
            self.grace_period = Some(GracePeriod::begin(now));
        }
    }

    /// Returns whether a server that this process has not seen before recently took the place of another.
    fn has_just_taken_over(&self, server: &ServerIdentity, now: Instant) -> bool {
        let is_young = server.uptime < RECENT_RESTART;
        let was_down = is_recent(self.failed_at, now);
        let has_restarted = match self.heard_at {
            // Without an outage, a server that was already running at that time is another one behind the same proxy.
            Some(heard_at) => was_down || is_young && server.uptime <= now.since(heard_at),
            None => was_down && is_young,
        };
        // A server does not report when it was promoted.
        has_restarted || server.promotion.is_some() && (was_down || is_recent(self.heard_at, now))
    }

    /// Begins an incarnation at the end of an outage, because no identity shows whether the server is the same.
    fn assume_restart(&mut self, now: Instant) {
        self.begin_incarnation(Evidence::Outage);
        if is_recent(self.failed_at, now) && self.grace_period.is_none_or(|last| last.may_be_followed(now)) {
            self.grace_period = Some(GracePeriod::begin(now));
        }
    }

    const fn begin_incarnation(&mut self, evidence: Evidence) {
        self.current += 1;
        self.evidence = evidence;
    }
}

fn is_recent(time: Option<Instant>, now: Instant) -> bool {
    time.is_some_and(|time| now.since(time) < RECENT_RESTART)
}

impl Restarts {
    pub(super) fn new(log: MasterLog) -> Self {
        Self { log, incarnations: Mutex::default() }
    }

    pub(super) fn identity(&self) -> Identity {
        lock(&self.incarnations).identity
    }

    /// Records that a server has hidden its identity, unless the master has shown one before.
    pub(super) fn record_hidden_identity(&self) {
        let mut incarnations = lock(&self.incarnations);
        if incarnations.identity == Identity::Unknown {
            incarnations.identity = Identity::Hidden;
        }
    }

    /// Records a handshake with a server that is not a cluster node. `server` is `None` if it showed no identity.
    pub(super) fn record_handshake(&self, address: &Address, server: Option<&ServerIdentity>, now: Instant) {
        lock(&self.incarnations).record_handshake(address, server, now);
    }

    /// Returns whether [`Self::record_handshake`] has been called.
    pub(super) fn has_connected(&self) -> bool {
        lock(&self.incarnations).heard_at.is_some()
    }

    /// Returns whether the latest handshake was with `address`.
    pub(super) fn is_at(&self, address: &Address) -> bool {
        lock(&self.incarnations).address.as_ref() == Some(address)
    }

    /// Records that the master replied to a request. `write` is set if the reply shows whether it accepts writes.
    pub(super) fn record_reply(&self, sent_at: Instant, write: Option<Write>, now: impl FnOnce() -> Instant) {
        let mut incarnations = lock(&self.incarnations);
        incarnations.heard_at = incarnations.heard_at.map(|at| at.max(sent_at));
        incarnations.failed_at.take_if(|failed_at| *failed_at < sent_at);
        // An idle session can read a reply long after its server was replaced.
        if let Some(period) = incarnations.grace_period.as_mut().filter(|period| period.began_at() <= sent_at)
            && let Some(write) = write
        {
            period.record_write(write, now());
        }
    }

    /// Records that a connection attempt failed, unless the master was heard from after the attempt's `start`.
    pub(super) fn record_outage(&self, start: Instant) {
        let mut incarnations = lock(&self.incarnations);
        if incarnations.heard_at.is_none_or(|heard_at| heard_at <= start) {
            incarnations.failed_at = incarnations.failed_at.max(Some(start));
        }
    }

    /// Records that a cluster node failed a request for `key`, so that the holders in that slot check their leases.
    pub(super) fn record_slot_interruption(&self, key: &[u8], now: Instant) {
        let mut incarnations = lock(&self.incarnations);
        // Holders retry every second, so a shorter gap belongs to the same outage.
        if now.since(incarnations.slot_outages.record_interruption(key, now)) >= GRACE_PERIOD {
            incarnations.begin_incarnation(Evidence::Outage);
        }
    }

    /// Records that no cluster node served `key`.
    pub(super) fn record_slot_outage(&self, key: &[u8], now: Instant) {
        lock(&self.incarnations).slot_outages.record_outage(key, now);
    }

    /// Records that a cluster accepted a write to `key`. A slot's recovery also starts one grace period for all slots,
    /// because others have probably been down too.
    pub(super) fn record_slot_write(&self, key: &[u8], now: Instant) {
        let Incarnations { slot_outages, grace_period, .. } = &mut *lock(&self.incarnations);
        if let Some(period) = slot_outages.record_write(key, *grace_period, now)
            && grace_period.is_none_or(|last| last.may_be_followed(now))
        {
            *grace_period = Some(period);
        }
    }

    /// Returns whether a cluster node has failed a request in the slot of `key` after `time`.
    #[must_use]
    pub fn was_slot_interrupted_after(&self, key: &[u8], time: Instant) -> bool {
        lock(&self.incarnations).slot_outages.was_interrupted_after(key, time)
    }

    /// Returns whether the next handshake could show a restart: by a new identity, or by a young server after an outage.
    pub(super) fn needs_identity(&self) -> bool {
        let incarnations = lock(&self.incarnations);
        match incarnations.identity {
            Identity::Unknown => incarnations.failed_at.is_some(),
            Identity::Visible => true,
            Identity::Hidden => false,
        }
    }

    /// Returns the number of restarts and failovers that this process has noticed.
    #[must_use]
    pub fn incarnation(&self) -> u32 {
        lock(&self.incarnations).current
    }

    /// Returns whether the latest restart is only assumed, because of an outage.
    #[must_use]
    pub fn is_assumed(&self) -> bool {
        lock(&self.incarnations).evidence == Evidence::Outage
    }

    /// Returns when the grace period ends, if one is in progress and the server has accepted a write.
    pub(super) fn grace_ends_at(&self, now: impl FnOnce() -> Instant) -> Option<Instant> {
        lock(&self.incarnations).grace_period?.ends_at().filter(|&end| now() < end)
    }

    /// Returns whether the master must not grant a new lease on `key`: in a grace period, or before one can start.
    pub fn withholds(&self, key: &[u8], now: impl Fn() -> Instant) -> bool {
        let Incarnations { grace_period, slot_outages, .. } = &*lock(&self.incarnations);
        grace_period.is_some_and(|period| period.is_in_progress(now()))
            || slot_outages.withholds(key, *grace_period, now)
    }

    /// Returns whether a grace period for all keys is in progress.
    #[must_use]
    pub fn is_in_grace_period(&self, now: Instant) -> bool {
        lock(&self.incarnations).grace_period.is_some_and(|period| period.is_in_progress(now))
    }

    /// Records that a call waits for a grace period. Returns when the latest period for all keys ends, or has ended.
    pub fn record_delayed_call(&self, now: Instant) -> Option<Instant> {
        self.log_grace_period(now);
        let mut incarnations = lock(&self.incarnations);
        let period = incarnations.grace_period.as_mut()?;
        period.record_write(Write::Accepted, now); // the call's dry run may have been sent just before the period began
        period.ends_at()
    }

    /// Logs the latest grace period and its cause, unless that has been done.
    pub fn log_grace_period(&self, now: Instant) {
        let Incarnations { grace_period: Some(period), evidence, logged_at, .. } = &mut *lock(&self.incarnations)
        else {
            return;
        };
        if logged_at.replace(now).is_none_or(|previous| previous < period.began_at()) {
            let event = match evidence {
                Evidence::NewIdentity => "restarted or failed over",
                Evidence::Outage => "may have restarted or failed over",
            };
            let effect = format!("new leases wait up to {GRACE_PERIOD:?}, so that holders can restore their locks");
            self.log.push(Level::Warning, format!("Redis at {} {event}; {effect}", self.log.name));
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

    fn promoted(run_id: &str, promotion_id: &str) -> ServerIdentity {
        let promotion = Some(Promotion { id: promotion_id.into(), age: Duration::ZERO });
        ServerIdentity { promotion, ..server(run_id, 9000) }
    }

    fn address(port: u16) -> Address {
        Address::Tcp { host: "host".into(), port }
    }

    fn fresh() -> Restarts {
        Restarts::new(MasterLog::default())
    }

    /// Returns what a process knows after it connected to a long-running server "a" at 1000 s.
    fn connected() -> Restarts {
        let restarts = fresh();
        assert_eq!(connect(&restarts, &server("a", 500), 1000), (0, false));
        restarts
    }

    /// Like [`connected`], for a server that hides its identity.
    fn connected_blindly() -> Restarts {
        let restarts = fresh();
        assert_eq!(handshake(&restarts, 1, None, 1000), (0, false));
        restarts
    }

    fn after_outage(restarts: Restarts, seconds: u64) -> Restarts {
        restarts.record_outage(at(seconds));
        restarts
    }

    fn connect(restarts: &Restarts, server: &ServerIdentity, seconds: u64) -> (u32, bool) {
        handshake(restarts, 1, Some(server), seconds)
    }

    /// Records a handshake. Returns the incarnation, and whether a grace period starts.
    fn handshake(restarts: &Restarts, port: u16, server: Option<&ServerIdentity>, seconds: u64) -> (u32, bool) {
        restarts.record_handshake(&address(port), server, at(seconds));
        (restarts.incarnation(), has_just_started(restarts, seconds))
    }

    fn has_just_started(restarts: &Restarts, seconds: u64) -> bool {
        restarts.record_reply(at(seconds), Some(Write::Accepted), || at(seconds));
        restarts.grace_ends_at(|| at(seconds)) == Some(at(seconds).after(GRACE_PERIOD))
    }

    #[test]
    fn only_recent_restart_starts_grace_period() {
        assert_eq!(connect(&connected(), &server("restarted", 59), 2000), (1, true));
        assert_eq!(connect(&connected(), &server("restarted", 61), 2000), (1, false));
    }

    #[test]
    fn only_recent_failover_starts_grace_period() {
        assert_eq!(connect(&connected(), &promoted("b", "1"), 1059), (1, true));
        assert_eq!(connect(&connected(), &promoted("b", "1"), 1061), (1, false));
    }

    #[test]
    fn first_contact_needs_grace_period_only_after_outage() {
        for new in [server("a", 0), promoted("a", "1")] {
            assert_eq!(connect(&fresh(), &new, 1000), (0, false));
            assert_eq!(connect(&after_outage(fresh(), 999), &new, 1000), (0, true));
            assert_eq!(connect(&after_outage(fresh(), 900), &new, 1000), (0, false));
        }
        let old = server("a", 500);
        assert_eq!(connect(&after_outage(fresh(), 999), &old, 1000), (0, false), "only the network was down");
    }

    #[test]
    fn dropped_connection_is_no_restart() {
        assert_eq!(connect(&after_outage(connected(), 1001), &server("a", 502), 1002), (0, false));
    }

    #[test]
    fn any_other_server_after_outage_starts_grace_period() {
        let slow_to_load = server("b", 90);
        assert_eq!(connect(&after_outage(connected(), 1099), &slow_to_load, 1100), (1, true));
        let standby = server("b", 9000);
        assert_eq!(connect(&after_outage(connected(), 1001), &standby, 1002), (1, true));
    }

    #[test]
    fn servers_behind_proxy_need_no_grace_period() {
        let restarts = connected();
        assert_eq!(connect(&restarts, &server("b", 30), 1001), (1, false));
        assert_eq!(connect(&restarts, &server("a", 502), 1002), (1, false));
        assert_eq!(connect(&restarts, &server("b", 32), 1003), (1, false));
    }

    #[test]
    fn failing_over_and_back_counts_twice() {
        let restarts = connected();
        assert_eq!(connect(&restarts, &promoted("b", "1"), 1010), (1, true));
        assert_eq!(connect(&restarts, &promoted("a", "2"), 1020), (2, true));
        assert_eq!(connect(&restarts, &promoted("a", "2"), 1030), (2, false));
        assert_eq!(connect(&restarts, &server("a", 9000), 5000), (2, false), "it has forgotten its promotion");
    }

    #[test]
    fn oldest_server_is_forgotten_first() {
        let restarts = connected();
        for number in (1..=MAX_KNOWN_SERVERS).chain([MAX_KNOWN_SERVERS - 1, 1]) {
            connect(&restarts, &server(&number.to_string(), 500), 1001);
        }
        assert_eq!(restarts.incarnation(), 1000);
        assert_eq!(connect(&restarts, &server("a", 500), 1002), (1001, false));
    }

    #[test]
    fn visible_identity_is_always_asked_for() {
        let restarts = connected();
        restarts.record_hidden_identity();
        assert_eq!(restarts.identity(), Identity::Visible);
    }

    #[test]
    fn without_identity_only_outage_counts_as_restart() {
        assert_eq!(handshake(&connected_blindly(), 1, None, 1010), (0, false));
        assert_eq!(handshake(&after_outage(connected_blindly(), 1009), 1, None, 1010), (1, true));
        assert_eq!(handshake(&after_outage(connected_blindly(), 1009), 1, None, 1070), (1, false));
    }

    #[test]
    fn reply_disproves_only_earlier_outage() {
        for (sent_at, expected) in [(1004, (1, true)), (1006, (0, false))] {
            let restarts = after_outage(connected_blindly(), 1005);
            restarts.record_reply(at(sent_at), None, || at(1007));
            assert_eq!(handshake(&restarts, 1, None, 1010), expected);
        }
        assert_eq!(handshake(&after_outage(connected_blindly(), 999), 1, None, 1010), (0, false));
    }

    #[test]
    fn new_address_counts_as_outage() {
        assert_eq!(handshake(&connected_blindly(), 2, None, 1059), (1, true));
        assert_eq!(handshake(&connected_blindly(), 2, None, 1061), (1, false));
    }

    #[test]
    fn frequent_outages_leave_time_for_leases() {
        let restarts = connected_blindly();
        let starts_period = |&seconds: &u64| {
            restarts.record_outage(at(seconds));
            handshake(&restarts, 1, None, seconds).1
        };
        assert_eq!((1001..1030).filter(starts_period).collect::<Vec<_>>(), [1001, 1013, 1025]);
    }

    #[test]
    fn old_reply_does_not_start_the_clock() {
        let restarts = connected();
        restarts.record_handshake(&address(1), Some(&server("b", 0)), at(1010));
        restarts.record_reply(at(1001), Some(Write::Accepted), || at(1011));
        assert!(restarts.withholds(b"r", || at(1020)));
    }

    /// Records that a request for `key` found no node that serves it.
    fn fail_slot(restarts: &Restarts, key: &[u8], seconds: u64) {
        restarts.record_slot_interruption(key, at(seconds));
        restarts.record_slot_outage(key, at(seconds));
    }

    #[test]
    fn slot_outage_affects_other_slots_only_when_it_ends() {
        let restarts = fresh();
        for seconds in 1000..1005 {
            fail_slot(&restarts, b"down", seconds);
            fail_slot(&restarts, b"also down", seconds);
            restarts.record_slot_write(b"up", at(seconds));
            assert!(restarts.withholds(b"down", || at(seconds)) && !restarts.withholds(b"up", || at(seconds)));
        }
        assert_eq!(restarts.incarnation(), 2);
        assert!(
            restarts.was_slot_interrupted_after(b"down", at(1003))
                && !restarts.was_slot_interrupted_after(b"up", at(0))
        );
        assert!(!restarts.withholds(b"down", || at(1064)), "the outage is no longer recent");

        restarts.record_slot_write(b"down", at(1005));
        assert!(restarts.withholds(b"up", || at(1006)));
        assert!(!restarts.withholds(b"also down", || at(1007)));
    }

    #[test]
    fn slot_that_recovers_late_has_its_own_grace_period() {
        let restarts = fresh();
        for (key, seconds) in [(b"early", 1000), (b"later", 1002)] {
            fail_slot(&restarts, key, seconds - 1);
            fail_slot(&restarts, key, seconds);
            restarts.record_slot_write(key, at(seconds));
        }
        assert!(restarts.withholds(b"later", || at(1003)) && !restarts.withholds(b"early", || at(1003)));
    }

    #[test]
    fn frequent_slot_outages_leave_time_for_leases() {
        let restarts = fresh();
        let is_withheld = |&seconds: &u64| {
            fail_slot(&restarts, b"r", seconds);
            restarts.record_slot_write(b"r", at(seconds));
            restarts.withholds(b"r", || at(seconds))
        };
        assert_eq!((1000..1015).filter(is_withheld).collect::<Vec<_>>(), [1000, 1001, 1012, 1013]);
    }
}
