//! Learns that a master was flushed.
//! A server announces each `FLUSHDB` and `FLUSHALL`, without naming the database, on every connection with client tracking.
//!
//! A flush is deliberate, so unlike a [restart](super::restart_detection), it restores no key and starts no grace period.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use crate::clock::Instant;
use crate::master::connection::{Connection, TrackingSupport};
use crate::runtime::{Handle, lock};
use crate::timing::{DRAIN_INTERVAL, RECONNECT_DELAY};

/// The flushes of one master, shared by all sessions of a pool.
#[derive(Debug, Default)]
pub struct Flushes {
    /// Set when any connection receives an announcement. Cleared by [`Self::announced_at`].
    is_announced: Arc<AtomicBool>,
    announced_at: Mutex<Option<Instant>>,
    support: Mutex<Support>,
    /// The connection that was last asked for tracking, until its result is in `support`.
    asked: Mutex<Weak<Connection>>,
}

/// What the requests for tracking have shown about a master.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Support {
    #[default]
    Unknown,
    /// The reply was a transient error.
    Postponed { until: Instant },
    /// The server rejected the command or closed the connection. It may just have crashed, so its successor is asked.
    Rejected { incarnation: u32 },
    /// A request has succeeded. From now on, a failure concerns only its connection.
    Confirmed,
}

impl Flushes {
    /// Collects the announcements that `connection` receives from now on.
    pub(super) fn add(&self, connection: &Connection) {
        connection.flag_broadcasts(&self.is_announced);
    }

    /// Dates a new announcement. Called after each reply too, so that an old one does not seem to follow that reply.
    pub(super) fn update(&self, now: impl FnOnce() -> Instant) {
        if self.is_announced.load(Ordering::Relaxed) && self.is_announced.swap(false, Ordering::Relaxed) {
            *lock(&self.announced_at) = Some(now());
        }
    }

    /// Returns when this process last learned of a flush.
    pub(super) fn announced_at(&self, now: Instant) -> Option<Instant> {
        self.update(|| now);
        *lock(&self.announced_at)
    }

    /// Turns tracking on for the first suitable of these open `connections`, unless one of them has it. `incarnation`
    /// is the master's current one.
    pub(super) fn subscribe(self: &Arc<Self>, connections: Vec<Connection>, incarnation: u32, handle: &Handle) {
        if !self.may_ask(incarnation, handle.now()) || connections.iter().any(Connection::expects_pushes) {
            return;
        }
        let Some(connection) = connections.into_iter().find(|each| each.may_track() && !each.has_hung_up()) else {
            return;
        };
        let connection = Arc::new(connection);
        *lock(&self.asked) = Arc::downgrade(&connection);
        let (flushes, task_handle) = (Arc::clone(self), handle.clone());
        handle.spawn(async move {
            let result = ask(&connection, incarnation, &task_handle).await;
            let mut support = lock(&flushes.support);
            if *support != Support::Confirmed {
                *support = result;
            }
        });
    }

    /// Returns `false` if the last request failed, or if the server has closed the connection that awaits its reply.
    fn may_ask(&self, incarnation: u32, now: Instant) -> bool {
        if lock(&self.asked).upgrade().is_some_and(|asked| !asked.is_open() || asked.has_hung_up()) {
            return false;
        }
        match *lock(&self.support) {
            Support::Unknown | Support::Confirmed => true,
            Support::Postponed { until } => now >= until,
            Support::Rejected { incarnation: rejected_in } => incarnation != rejected_in,
        }
    }
}

/// Requests tracking on `connection`, and returns what the result shows about the master.
async fn ask(connection: &Connection, incarnation: u32, handle: &Handle) -> Support {
    match connection.request_tracking().await {
        TrackingSupport::On => Support::Confirmed,
        TrackingSupport::Rejected => Support::Rejected { incarnation },
        TrackingSupport::Unknown => Support::Postponed { until: handle.now().after(RECONNECT_DELAY) },
        TrackingSupport::Requested => {
            // A proxy may close the connection instead of replying. Another thread records that a moment later.
            handle.sleep(DRAIN_INTERVAL).await;
            if connection.was_closed_by_server() { Support::Rejected { incarnation } } else { Support::Unknown }
        }
    }
}

/// How many flushes one connection had announced at some moment.
#[derive(Debug, Clone)]
pub struct FlushCount {
    connection: Connection,
    count: usize,
}

impl FlushCount {
    /// Counts the flushes that `connection` has announced so far.
    #[must_use]
    pub fn of(connection: &Connection) -> Self {
        Self { connection: connection.clone(), count: connection.broadcasts() }
    }

    /// Returns whether the connection has announced another flush since.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.connection.broadcasts() > self.count
    }

    /// Counts the flushes of the same connection again.
    #[must_use]
    pub fn updated(&self) -> Self {
        Self::of(&self.connection)
    }
}
