//! The optional `restart_guard`: ignores the votes of a master that may have lost locks, until those have expired.
//!
//! Source: "Performance, crash recovery and fsync" in the Redis documentation. After a restart, a master must abstain
//! from voting for longer than the longest TTL in use. That includes a server with `appendfsync always`, which may have
//! come back without its volume.
//!
//! The restart guard rejects clusters, because the guard inspects only the server that grants a lock. In a cluster, the
//! node that lost a lock can hand the slot to another node and leave, after which no node shows any sign of the loss.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::clock::Instant;
use crate::error::{Error, QuarantineReason};
use crate::master::event_log::{Level, MasterLog};
use crate::master::restart_detection::ServerIdentity;
use crate::runtime::lock;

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
struct Quarantine {
    /// The kind of event.
    reason: QuarantineReason,
    /// When the event was detected.
    found_at: Instant,
    /// The age of the event at `found_at`. Stored separately because the event may predate the clock's zero if this
    /// machine booted recently.
    age: Duration,
}

impl Quarantine {
    /// Creates a quarantine for an event that occurred `age` before `found_at`.
    const fn new(reason: QuarantineReason, age: Duration, found_at: Instant) -> Self {
        Self { reason, found_at, age }
    }

    fn age(&self, now: Instant) -> Duration {
        self.age.saturating_add(now.since(self.found_at))
    }

    /// Returns whether the master's vote must be ignored: the restart guard is on, and a lock from before the event may
    /// still be held.
    fn is_active(&self, guards: &Guards, now: Instant) -> bool {
        guards.restart && self.age(now) < guards.quarantine_period()
    }
}

/// The quarantines of one master, shared by all sessions of a pool.
#[derive(Debug)]
pub(super) struct Quarantines {
    log: MasterLog,
    guards: Arc<Guards>,
    /// Under one mutex, so that no session finds a new server already known, but not yet quarantined.
    history: Mutex<MasterHistory>,
}

impl Quarantines {
    pub(super) fn new(log: MasterLog, guards: Arc<Guards>) -> Self {
        Self { log, guards, history: Mutex::default() }
    }

    /// Starts a quarantine if `server` may have lost locks.
    pub(super) fn check_server(&self, server: &ServerIdentity, now: Instant) {
        let quarantine = lock(&self.history).check_server(server, now);
        if let Some(quarantine) = quarantine {
            self.log(quarantine, now);
        }
    }

    /// Starts a quarantine because the server has become a replica.
    pub(super) fn start_for_demotion(&self, now: Instant) {
        let quarantine = lock(&self.history).start_quarantine(QuarantineReason::Demoted, Duration::ZERO, now);
        self.log(quarantine, now);
    }

    /// Returns the reason this master's vote currently does not count, or `None` if the vote counts.
    pub(super) fn active(&self, now: impl FnOnce() -> Instant) -> Option<Error> {
        if !self.guards.are_on() {
            return None;
        }
        let quarantine = lock(&self.history).active_quarantine(&self.guards, now())?;
        Some(Error::Quarantined(quarantine.reason))
    }

    fn log(&self, quarantine: Quarantine, now: Instant) {
        if quarantine.is_active(&self.guards, now) {
            let reason = quarantine.reason;
            let message = format!("Redis at {} is quarantined until its old locks expire: {reason}", self.log.name);
            self.log.push(Level::Warning, message);
        }
    }
}

/// The server that a check found, and the time of that check.
#[derive(Debug)]
struct IdentityCheck {
    server: ServerIdentity,
    at: Instant,
}

/// The last server that was seen, and the quarantines that followed from comparing servers.
#[derive(Debug, Default)]
struct MasterHistory {
    last_check: Option<IdentityCheck>,
    /// The quarantine that ends last. Not cleared on expiry.
    latest: Option<Quarantine>,
}

impl MasterHistory {
    /// Returns the currently active quarantine, if any.
    fn active_quarantine(&self, guards: &Guards, now: Instant) -> Option<Quarantine> {
        self.latest.filter(|quarantine| quarantine.is_active(guards, now))
    }

    /// Starts a quarantine for an event that occurred `age` ago, unless an existing quarantine ends later. Returns
    /// whichever applies.
    fn start_quarantine(&mut self, reason: QuarantineReason, age: Duration, now: Instant) -> Quarantine {
        if let Some(latest) = self.latest
            && latest.age(now) < age
        {
            return latest;
        }
        let quarantine = Quarantine::new(reason, age, now);
        self.latest = Some(quarantine);
        quarantine
    }

    /// Compares `server` with the previously seen one. Returns a quarantine if the master may have lost data.
    fn check_server(&mut self, server: &ServerIdentity, now: Instant) -> Option<Quarantine> {
        let previous = self.last_check.replace(IdentityCheck { server: server.clone(), at: now });
        let run_id_quarantine = self.check_run_id(server, previous.as_ref(), now);

        let known_promotion = previous.and_then(|check| check.server.promotion);
        if let Some(promotion) = &server.promotion
            && known_promotion.is_none_or(|known| known.id != promotion.id)
        {
            return Some(self.start_quarantine(QuarantineReason::Replaced, promotion.age, now));
        }
        run_id_quarantine
    }

    /// Starts a quarantine if `server` is a process that has not been seen before and may lack earlier locks.
    fn check_run_id(
        &mut self,
        server: &ServerIdentity,
        previous: Option<&IdentityCheck>,
        now: Instant,
    ) -> Option<Quarantine> {
        if let Some(previous) = previous {
            if previous.server.run_id == server.run_id {
                return None;
            }
            // A process that was already running at the previous check is another server, not a restarted one.
            if server.uptime > now.since(previous.at) {
                return Some(self.start_quarantine(QuarantineReason::Replaced, Duration::ZERO, now));
            }
        }
        Some(self.start_quarantine(QuarantineReason::Restarted, server.uptime, now))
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

    fn guards(ttl_ms: u64) -> Guards {
        Guards::new(true, ttl_ms)
    }

    #[test]
    fn long_running_master_is_not_quarantined() {
        let quarantine = MasterHistory::default().check_server(&server("a", 500), at(1000)).unwrap();
        assert!(!quarantine.is_active(&guards(10_000), at(1000)));
    }

    #[test]
    fn server_uptime_may_exceed_client_uptime() {
        let quarantine = MasterHistory::default().check_server(&server("a", 500), at(5)).unwrap();
        assert!(!quarantine.is_active(&guards(60_000), at(5)));
    }

    #[test]
    fn restart_quarantines_for_longest_ttl() {
        let mut history = MasterHistory::default();
        history.check_server(&server("a", 500), at(1000));
        let quarantine = history.check_server(&server("b", 2), at(1010)).unwrap();
        assert_eq!(quarantine.reason, QuarantineReason::Restarted);
        assert!(quarantine.is_active(&guards(10_000), at(1010)));
        assert!(quarantine.is_active(&guards(10_000), at(1018)), "quarantined for 10 s plus drift from 1008");
        assert!(!quarantine.is_active(&guards(10_000), at(1019)));
        assert!(!quarantine.is_active(&Guards::default(), at(1010)), "the guard is off");
    }

    #[test]
    fn quarantine_of_most_recent_event_applies() {
        let mut history = MasterHistory::default();
        history.check_server(&server("a", 0), at(1000));
        history.check_server(&server("b", 5), at(2000));
        assert!(history.active_quarantine(&guards(10_000), at(2005)).is_some(), "the second restart was at 1995");
        history.start_quarantine(QuarantineReason::Replaced, Duration::from_secs(100), at(2001));
        assert!(
            history.active_quarantine(&guards(10_000), at(2005)).is_some(),
            "an older event must not end the quarantine"
        );
    }

    #[test]
    fn longer_ttl_extends_quarantine() {
        let guards = guards(1000);
        let mut history = MasterHistory::default();
        let quarantine = history.check_server(&server("a", 2), at(1000)).unwrap();
        assert!(!quarantine.is_active(&guards, at(1000)));
        guards.record_ttl(60_000);
        assert!(quarantine.is_active(&guards, at(1058)));
    }

    #[test]
    fn replacement_is_quarantined() {
        let mut history = MasterHistory::default();
        history.check_server(&server("a", 500), at(1000));
        let quarantine = history.check_server(&server("b", 900), at(1010)).unwrap();
        assert_eq!(quarantine.reason, QuarantineReason::Replaced);
        assert!(quarantine.is_active(&guards(10_000), at(1020)));
    }

    #[test]
    fn replaced_master_is_quarantined_for_ttl() {
        let quarantines = Quarantines::new(MasterLog::default(), Arc::new(guards(10_000)));
        quarantines.check_server(&server("first", 1000), at(100));
        assert_eq!(quarantines.active(|| at(100)), None);
        quarantines.check_server(&server("second", 1000), at(101));
        let replaced = Some(Error::Quarantined(QuarantineReason::Replaced));
        assert_eq!(quarantines.active(|| at(101).after(Duration::from_millis(1))), replaced);
        assert_eq!(quarantines.active(|| at(112)), None);
    }

    #[test]
    fn unchanged_server_is_not_quarantined() {
        let mut history = MasterHistory::default();
        history.check_server(&server("a", 500), at(1000));
        assert_eq!(history.check_server(&server("a", 510), at(1010)), None);
    }
}
