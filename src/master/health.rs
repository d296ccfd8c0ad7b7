//! What all sessions know about a master: whether it answers, and what there is to log about it.
//!
//! A master that did not answer is suspect. Calls do not wait for it if the other masters are a quorum. Only one call
//! from time to time does, to find out whether it answers again. If the others are not a quorum, each call waits for
//! all masters until its deadline. If many calls wait for the same missing answer, this counts as one failure.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rand::Rng;
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore};

use crate::backoff::jittered;
use crate::clock::Instant;
use crate::error::{Error, QuarantineReason};
use crate::master::connection::{Connection, WeakConnection};
use crate::master::endpoint::Endpoint;
use crate::master::quarantine::{Guards, MasterHistory, Quarantine, ServerIdentity};
use crate::master::topology::Topology;
use crate::runtime::{Handle, lock};

/// How long calls do not wait for a master after it has failed. The time doubles with each further failure.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// How long after a refusal a [`Feature`] is tried again.
const FEATURE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Something that waiters use if the server and its ACL allow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// The script of the wait queue.
    Queue,
    /// Client tracking, which notifies waiters so that they need not poll.
    Tracking,
}

/// The log level of an event. The values are those of Python's `logging`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// A master answers again.
    Info = 20,
    /// A master gives no votes now.
    Warning = 30,
    /// A master will give no votes until its configuration changes.
    Error = 40,
}

/// What an event is about. Log handlers find this in the attribute `redlock_event` of a record.
pub type Topic = &'static str;

/// The events about the masters of one manager that are not logged yet, and which servers the masters are.
#[derive(Debug, Default)]
pub struct EventLog {
    any: AtomicBool,
    events: Mutex<Vec<(Level, Topic, String)>>,
    servers: Mutex<HashMap<String, Vec<String>>>,
    /// For the ID of each node of a cluster, the master that has found it first.
    nodes: Mutex<HashMap<String, String>>,
}

impl EventLog {
    fn push(&self, level: Level, message: String) {
        self.push_about("server", level, message);
    }

    fn push_about(&self, topic: Topic, level: Level, message: String) {
        lock(&self.events).push((level, topic, message));
        self.any.store(true, Ordering::Release);
    }

    /// Records which server a master is. Two masters that are one server do not make a lock safer, so that is logged.
    fn register(&self, run_id: String, name: &str) {
        let mut servers = lock(&self.servers);
        let names = servers.entry(run_id).or_default();
        if names.iter().any(|known| known == name) {
            return; // another connection has already recorded it
        }
        names.push(name.to_owned());
        if let [first, _, ..] = names.as_slice() {
            let message =
                format!("{first} and {name} are the same server; list only one, or a single failure costs two votes");
            self.push_about("duplicate_server", Level::Warning, message);
        }
    }

    /// Whether there are events to log.
    #[must_use]
    pub fn has_events(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// Takes the events since the last call. If there are none, it costs one atomic operation.
    #[must_use]
    pub fn take(&self) -> Vec<(Level, Topic, String)> {
        if !self.any.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        std::mem::take(&mut *lock(&self.events))
    }
}

/// The health of one master. All sessions of a manager share it.
#[derive(Debug)]
pub struct Health {
    name: String,
    event_log: Arc<EventLog>,
    guards: Arc<Guards>,
    record: Mutex<Record>,
    is_new: AtomicBool,
    needs_delegate: AtomicBool,
    /// Held by the task that tries the engine's own handshake again while `needs_delegate` is set.
    pub(crate) handshake_retries: AsyncMutex<()>,
    history: Mutex<MasterHistory>,
    topology: Mutex<Topology>,
    /// The connections of all sessions, the newest last. Those that have ended are removed when one is added.
    open: Mutex<Vec<WeakConnection>>,
    /// The connections that `max_connections` allows.
    connections: Arc<Semaphore>,
    _driver_reservation: Option<OwnedSemaphorePermit>,
}

#[derive(Debug, Default)]
struct Record {
    failures: u32,
    failed_at: Instant,
    retry_at: Instant,
    slow: bool,
    reported: Option<Error>,
    identified: bool,
    is_overdue: bool,
    /// For each [`Feature`], when to try it again. Set by its first refusal, and never cleared.
    unsupported_until: [Option<Instant>; 2],
    errors: u64,
    timeouts: u64,
}

/// How often a master has failed since its manager was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The last error, or `None` if the master has answered since.
    pub failure: Option<Error>,
    /// How often it answered with an error or could not be reached.
    pub errors: u64,
    /// How often it did not answer in time.
    pub timeouts: u64,
}

impl Health {
    /// A master that was not asked yet. It is assumed to be healthy.
    #[must_use]
    pub fn new(name: String, event_log: Arc<EventLog>, guards: Arc<Guards>) -> Self {
        Self {
            name,
            event_log,
            guards,
            is_new: AtomicBool::new(true),
            needs_delegate: AtomicBool::new(false),
            handshake_retries: AsyncMutex::default(),
            record: Mutex::default(),
            history: Mutex::default(),
            topology: Mutex::default(),
            open: Mutex::default(),
            connections: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            _driver_reservation: None,
        }
    }

    /// The same with a limit on its connections, which other pools may share. One of them is kept for the driver.
    #[must_use]
    pub fn with_limit(self, connections: Arc<Semaphore>) -> Self {
        Self { _driver_reservation: Arc::clone(&connections).try_acquire_owned().ok(), connections, ..self }
    }

    /// Reserves one connection until the result is dropped, if that leaves room for `spare` more.
    #[must_use]
    pub fn reserve_connection(&self, spare: u32) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.connections).try_acquire_many_owned(1 + spare).ok()?.split(1)
    }

    /// Lets other sessions share a new connection.
    pub(super) fn record_connection(&self, connection: &Connection, handle: &Handle) {
        let mut open = lock(&self.open);
        open.retain(|other| other.upgrade(handle).is_some());
        open.push(connection.downgrade());
    }

    /// The open connections of all sessions, for the session of `handle`. The one that has answered last comes first.
    pub(super) fn open_connections(&self, handle: &Handle) -> Vec<Connection> {
        let mut open: Vec<_> = lock(&self.open).iter().filter_map(|connection| connection.upgrade(handle)).collect();
        // Other threads change these times meanwhile, and a sort panics if its keys change.
        open.sort_by_cached_key(|connection| std::cmp::Reverse(connection.last_reply_at()));
        open
    }

    /// What is known about its cluster.
    pub fn topology(&self) -> MutexGuard<'_, Topology> {
        lock(&self.topology)
    }

    /// Records that the nodes with these IDs are its cluster. `Err` if they are that of another master: each key is on
    /// one node, so only one of the two could grant a lock.
    pub(super) fn claim_nodes<'a>(&self, ids: impl Iterator<Item = &'a str> + Clone) -> Result<(), Error> {
        let mut nodes = lock(&self.event_log.nodes);
        if let Some(other) = ids.clone().find_map(|id| nodes.get(id).filter(|&other| *other != self.name)) {
            let why = format!("in the same cluster as {other}; a cluster counts as one server, so list only one node");
            return Err(Error::Denied(why.into()));
        }
        nodes.retain(|_, master| *master != self.name);
        nodes.extend(ids.map(|id| (id.to_owned(), self.name.clone())));
        Ok(())
    }

    /// Whether this process has not yet taken or extended a lock, with or without this master.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Relaxed)
    }

    /// Records that it has.
    pub fn mark_used(&self) {
        self.is_new.store(false, Ordering::Relaxed);
    }

    /// Whether the engine has left it to a delegate, because of [`Error::UnsupportedTls`].
    #[must_use]
    pub fn needs_delegate(&self) -> bool {
        self.needs_delegate.load(Ordering::Relaxed)
    }

    /// Leaves it to a delegate if the `error` of a connection asks for that, and if the delegate can serve. Returns the
    /// error for the caller.
    pub(super) fn delegate_after(&self, error: Error, endpoint: &Endpoint) -> Error {
        if !error.needs_delegate() {
            return error;
        }
        if let Some(obstacle) = self.obstacle_to_fallback(endpoint) {
            let why = format!("{error}; cannot fall back to redis-py: {obstacle}").into();
            // A handshake that has worked before will probably work again, so callers go on waiting.
            return if self.is_identified() { Error::Setup(why) } else { Error::Denied(why) };
        }
        if !self.needs_delegate.swap(true, Ordering::Relaxed) {
            let cost = "calls are slower, waiters poll, and renewals need the GIL or the event loop";
            let message = format!("falling back to redis-py for {}, so {cost}: {error}", self.name);
            self.event_log.push(Level::Warning, message);
        }
        error
    }

    fn obstacle_to_fallback(&self, endpoint: &Endpoint) -> Option<&'static str> {
        if self.guards.are_on() {
            Some("restart_guard and min_replicas require native connections")
        } else if endpoint.seeds.is_empty() && self.topology().may_redirect() {
            Some("a cluster requires a RedisCluster client")
        } else if endpoint.tls.as_ref().is_some_and(|tls| !tls.has_fallback) {
            Some("AsyncRedlock requires an asyncio client")
        } else {
            None
        }
    }

    /// Takes it back from the delegate.
    pub(super) fn end_fallback(&self) {
        if self.needs_delegate.swap(false, Ordering::Relaxed) {
            self.event_log.push(Level::Info, format!("switched back to native connections for {}", self.name));
        }
    }

    /// The guards of the manager.
    #[must_use]
    pub fn guards(&self) -> &Guards {
        &self.guards
    }

    /// Whether it answered the last time, as far as known. A master that did not is suspect.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        lock(&self.record).failures == 0
    }

    /// Whether to wait for it although there is a quorum without it: it is healthy, or it is time to try it again. Only
    /// one caller tries a suspect master again, and the others wait for their turn, unless that caller [gives its turn
    /// back](Self::yield_probe).
    pub fn claim_probe(&self, now: Instant, random: &mut impl Rng) -> bool {
        let mut record = lock(&self.record);
        let has_turn = record.failures > 0 && now >= record.retry_at;
        if has_turn {
            record.retry_at = now.after(backoff(record.failures, random));
        }
        has_turn || record.failures == 0
    }

    /// Gives the turn to the next caller, since nothing was sent to the master.
    pub fn yield_probe(&self, now: Instant) {
        let mut record = lock(&self.record);
        record.retry_at = record.retry_at.min(now);
    }

    /// Whether it did not answer in time when it was last asked.
    #[must_use]
    pub fn is_hung(&self) -> bool {
        let record = lock(&self.record);
        record.failures > 0 && record.slow
    }

    /// Whether it is hung, or a caller has waited for it long enough to warn of that.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.is_hung() || lock(&self.record).is_overdue
    }

    /// Records that a caller has warned of its silence.
    pub fn record_silence(&self) {
        lock(&self.record).is_overdue = true;
    }

    /// Records that it has answered. If it answered a `SET` with an error before, that error stays until it votes
    /// again.
    pub fn answered(&self) {
        let mut record = lock(&self.record);
        record.failures = 0;
        record.is_overdue = false;
        if record.reported.take_if(|reported| !reported.is_reply()).is_some() {
            self.event_log.push(Level::Info, format!("Redis at {} recovered", self.name));
        }
    }

    /// Records that it has granted or refused a lock, so that no error is left.
    pub fn record_vote(&self) {
        let mut record = lock(&self.record);
        if record.reported.take().is_some() {
            self.event_log.push(Level::Info, format!("Redis at {} recovered", self.name));
        }
    }

    /// Records that it has answered with an error. That is no vote, but no caller has to wait for this master.
    pub fn answered_with(&self, error: &Error) {
        let mut record = lock(&self.record);
        record.failures = 0;
        record.errors += 1;
        self.report(&mut record, error);
    }

    /// Records that it did not answer a question from `since`, or that there was no connection. This is logged once,
    /// and not for each call.
    ///
    /// Calls that have waited for the same answer count as one failure: a question that was sent before the last
    /// failure was known says nothing new.
    pub fn failed(&self, error: &Error, since: Instant, now: Instant, random: &mut impl Rng) {
        let mut record = lock(&self.record);
        record.slow = error.is_slow();
        *(if record.slow { &mut record.timeouts } else { &mut record.errors }) += 1;
        if record.failures == 0 || since >= record.failed_at {
            record.failures = record.failures.saturating_add(1);
            record.failed_at = now;
            record.retry_at = now.after(backoff(record.failures, random));
        }
        self.report(&mut record, error);
    }

    fn report(&self, record: &mut Record, error: &Error) {
        let same = |reported: &Error| {
            std::mem::discriminant(reported) == std::mem::discriminant(error) || reported.is_reply() && error.is_reply()
        };
        if !record.reported.as_ref().is_some_and(same) {
            let level = if matches!(error, Error::Setup(_) | Error::Denied(_)) { Level::Error } else { Level::Warning };
            self.event_log.push(level, format!("{}; it cannot grant locks until it recovers", self.describe(error)));
            record.reported = Some(error.clone());
        }
    }

    /// Says in a sentence that this master has failed, and why.
    #[must_use]
    pub fn describe(&self, error: &Error) -> String {
        match error {
            Error::Connect(why) => format!("cannot connect to Redis at {}: {why}", self.name),
            Error::Timeout => format!("Redis at {} timed out", self.name),
            _ => format!("cannot use Redis at {}: {}", self.name, error.to_string().trim_end_matches('.')),
        }
    }

    /// Logs that a call goes on waiting.
    pub fn warn_of_wait(&self, message: String) {
        self.event_log.push_about("waiting", Level::Warning, message);
    }

    /// Logs that a caller still waits for it, and for what. This is logged once until it answers, since thousands of
    /// leases may wait for it.
    pub fn warn_of_silence(&self, error: &Error, purpose: std::fmt::Arguments<'_>) {
        if !std::mem::replace(&mut lock(&self.record).is_overdue, true) {
            self.warn_of_wait(format!("{}; still waiting {purpose}", self.describe(error)));
        }
    }

    /// Records that the master refused `feature`. Only the first refusal is logged.
    pub fn record_refusal(&self, feature: Feature, why: &Error, now: Instant) {
        // A key of the wrong type affects only one lock.
        let until = if why.is_wrong_type() { now } else { now.after(FEATURE_RETRY_DELAY) };
        if lock(&self.record).unsupported_until[feature as usize].replace(until).is_none() {
            let (what, effect) = match feature {
                Feature::Queue => ("the wait queue", "waiters poll and may starve"),
                Feature::Tracking => ("client tracking", "waiters poll and lock() does not queue"),
            };
            self.event_log
                .push(Level::Info, format!("{what} is unavailable on Redis at {}, so {effect}: {why}", self.name));
        }
    }

    /// Whether `feature` is available, as far as is known.
    #[must_use]
    pub fn supports(&self, feature: Feature, now: Instant) -> bool {
        lock(&self.record).unsupported_until[feature as usize].is_none_or(|until| now >= until)
    }

    /// How often it has failed so far.
    #[must_use]
    pub fn summary(&self) -> Summary {
        let record = lock(&self.record);
        Summary { failure: record.reported.clone(), errors: record.errors, timeouts: record.timeouts }
    }

    /// Whether it is known which server this is, so that it need not be asked again.
    #[must_use]
    pub fn is_identified(&self) -> bool {
        lock(&self.record).identified
    }

    /// Records which server this is; `None` if the user may not ask. If another master is the same server, that is
    /// logged.
    pub fn identify(&self, server: Option<&ServerIdentity>, now: Instant) {
        lock(&self.record).identified = true;
        let Some(server) = server else { return };
        self.event_log.register(server.run_id.clone(), &self.name);
        let quarantine = lock(&self.history).check_server(server, now);
        self.publish(quarantine, now);
    }

    /// Records a reason not to count its vote.
    pub fn start_quarantine(&self, reason: QuarantineReason, now: Instant) {
        let quarantine = lock(&self.history).start_quarantine(reason, Duration::ZERO, now);
        self.publish(Some(quarantine), now);
    }

    /// Why its vote does not count now. `None` if it counts.
    #[must_use]
    pub fn quarantine(&self, now: impl FnOnce() -> Instant) -> Option<Error> {
        if !self.guards.are_on() {
            return None;
        }
        let quarantine = lock(&self.history).quarantine(&self.guards, now())?;
        Some(Error::Quarantined(quarantine.reason))
    }

    fn publish(&self, quarantine: Option<Quarantine>, now: Instant) {
        if let Some(Quarantine { reason, .. }) = quarantine.filter(|found| found.is_active(&self.guards, now)) {
            let message = format!("Redis at {} is quarantined until its old locks expire: {reason}", self.name);
            self.event_log.push(Level::Warning, message);
        }
    }
}

fn backoff(failures: u32, random: &mut impl Rng) -> Duration {
    let doubled = FIRST_BACKOFF.saturating_mul(1 << failures.saturating_sub(1).min(10));
    jittered(doubled.min(MAX_BACKOFF), random)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{SeedableRng, rngs::StdRng};

    const LONG: Duration = Duration::from_secs(1000);

    fn at(millis: u64) -> Instant {
        Instant::from_zero(Duration::from_millis(millis))
    }

    fn health() -> (Health, Arc<EventLog>, StdRng) {
        let event_log = Arc::new(EventLog::default());
        (Health::new("a:1/0".into(), Arc::clone(&event_log), Arc::default()), event_log, StdRng::seed_from_u64(3))
    }

    #[test]
    fn a_change_of_state_is_logged_once() {
        let (health, event_log, mut random) = health();
        for _ in 0..3 {
            health.failed(&Error::Timeout, at(0), at(0), &mut random);
        }
        let warning = "Redis at a:1/0 timed out; it cannot grant locks until it recovers";
        assert_eq!(event_log.take(), [(Level::Warning, "server", warning.to_owned())]);
        assert_eq!(event_log.take(), []);
        health.answered();
        health.answered();
        assert_eq!(event_log.take(), [(Level::Info, "server", "Redis at a:1/0 recovered".to_owned())]);
    }

    #[test]
    fn failures_are_counted() {
        let (health, _, mut random) = health();
        health.failed(&Error::Timeout, at(0), at(0), &mut random);
        health.failed(&Error::Closed, at(0), at(1), &mut random);
        health.answered_with(&Error::Reply("OOM".into()));
        let failure = Some(Error::Reply("OOM".into()));
        assert_eq!(health.summary(), Summary { failure, errors: 2, timeouts: 1 });
        health.record_vote();
        assert_eq!(health.summary(), Summary { failure: None, errors: 2, timeouts: 1 });
    }

    #[test]
    fn another_kind_of_failure_is_a_change() {
        let (health, event_log, mut random) = health();
        health.failed(&Error::Timeout, at(0), at(0), &mut random);
        health.answered_with(&Error::Reply("OOM".into()));
        assert_eq!(event_log.take().len(), 2);
    }

    #[test]
    fn only_a_vote_ends_an_error_that_was_answered() {
        let (health, event_log, _) = health();
        health.answered_with(&Error::Reply("OOM".into()));
        health.answered();
        health.answered_with(&Error::Reply("OOM".into()));
        assert_eq!(event_log.take().len(), 1);
        health.record_vote();
        assert_eq!(event_log.take(), [(Level::Info, "server", "Redis at a:1/0 recovered".to_owned())]);
    }

    #[test]
    fn one_server_under_two_names_is_logged_once() {
        let (health, event_log, _) = health();
        let server =
            ServerIdentity { run_id: "run".into(), uptime: Duration::from_secs(9), is_durable: false, promotion: None };
        health.identify(Some(&server), at(0));
        health.identify(Some(&server), at(1));
        assert_eq!(event_log.take(), []);
        let twin = Health::new("a:1/1".into(), Arc::clone(&event_log), Arc::default());
        twin.identify(Some(&server), at(2));
        twin.identify(None, at(3));
        assert_eq!(event_log.take().len(), 1);
        assert!(twin.is_identified());
    }

    #[test]
    fn a_master_that_was_replaced_has_no_vote_for_a_ttl() {
        let guards = Arc::new(Guards::new(true, 10_000));
        let health = Health::new("a:1/0".into(), Arc::default(), guards);
        let server =
            |run_id: &str| ServerIdentity { run_id: run_id.into(), uptime: LONG, is_durable: false, promotion: None };
        health.identify(Some(&server("first")), at(100_000));
        assert_eq!(health.quarantine(|| at(100_000)), None);
        health.identify(Some(&server("second")), at(101_000));
        let replaced = Some(Error::Quarantined(QuarantineReason::Replaced));
        assert_eq!(health.quarantine(|| at(101_001)), replaced);
        assert_eq!(health.quarantine(|| at(112_000)), None);
    }

    #[test]
    fn one_caller_at_a_time_tries_a_suspect_again() {
        let (health, _, mut random) = health();
        assert!(health.is_healthy() && health.claim_probe(at(0), &mut random));
        health.failed(&Error::Timeout, at(0), at(0), &mut random);
        assert!(!health.is_healthy() && health.is_hung() && !health.claim_probe(at(1), &mut random));
        assert_eq!([101, 102].map(|millis| health.claim_probe(at(millis), &mut random)), [true, false]);
        health.failed(&Error::Closed, at(101), at(103), &mut random);
        assert!(!health.is_hung() && !health.claim_probe(at(104), &mut random));
        health.answered();
        assert!(health.is_healthy() && health.claim_probe(at(105), &mut random));
    }

    #[test]
    fn an_unused_turn_goes_to_the_next_caller() {
        let (health, _, mut random) = health();
        health.failed(&Error::Timeout, at(0), at(0), &mut random);
        assert!(health.claim_probe(at(101), &mut random));
        health.yield_probe(at(102));
        assert!(health.claim_probe(at(102), &mut random));
        assert!(!health.claim_probe(at(103), &mut random));
    }

    #[test]
    fn calls_that_wait_for_one_answer_are_one_failure() {
        let (health, _, mut random) = health();
        for _ in 0..20 {
            health.failed(&Error::Timeout, at(0), at(500), &mut random);
        }
        assert!(health.claim_probe(at(601), &mut random));
        health.failed(&Error::Timeout, at(500), at(1000), &mut random);
        assert!(!health.claim_probe(at(1099), &mut random));
        assert_eq!(health.summary().timeouts, 21);
    }

    #[test]
    fn backoff_doubles_up_to_its_bound() {
        let mut random = StdRng::seed_from_u64(3);
        for (failures, bound) in [(1, 100), (2, 200), (3, 400), (7, 5000), (u32::MAX, 5000)] {
            let pause = backoff(failures, &mut random).as_millis();
            assert!((bound / 2..=bound).contains(&pause), "{failures}: {pause}");
        }
    }
}
