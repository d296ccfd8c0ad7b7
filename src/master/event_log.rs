//! The log events of one pool. The engine queues them, and a host passes them to Python's `logging`.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::runtime::lock;

/// The log level of an event. The values match Python's `logging` levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// A master recovered, or an optional feature is unavailable.
    Info = 20,
    /// A master temporarily cannot vote, or something else needs attention.
    Warning = 30,
    /// A master cannot vote until the configuration is fixed, or `lock()` has failed for lack of a quorum.
    Error = 40,
}

/// The category of an event, exposed to log handlers as the record's `redlock_event` attribute.
pub type Topic = &'static str;

/// A log record that is waiting to be passed to Python's `logging`.
#[derive(Debug, PartialEq, Eq)]
pub struct LogEvent {
    /// The log level.
    pub level: Level,
    /// The category.
    pub topic: Topic,
    /// The formatted message.
    pub message: String,
}

/// One pool's pending log events.
#[derive(Debug, Default)]
pub struct EventLog {
    /// Lets callers check for events without locking `events`.
    has_events: AtomicBool,
    events: Mutex<Vec<LogEvent>>,
    /// The topics for which [`Self::warn_once`] has logged its warning.
    warned: Mutex<HashSet<Topic>>,
}

impl EventLog {
    /// Queues an event.
    pub fn push(&self, topic: Topic, level: Level, message: String) {
        lock(&self.events).push(LogEvent { level, topic, message });
        self.has_events.store(true, Ordering::Release);
    }

    /// Queues a warning, unless this method has already queued one about `topic`.
    pub fn warn_once(&self, topic: Topic, message: String) {
        let is_first = lock(&self.warned).insert(topic);
        if is_first {
            self.push(topic, Level::Warning, message);
        }
    }

    /// Returns whether any events are waiting to be logged.
    #[must_use]
    pub fn has_events(&self) -> bool {
        self.has_events.load(Ordering::Acquire)
    }

    /// Removes and returns the pending events. Costs one atomic operation if there are none.
    #[must_use]
    pub fn drain(&self) -> Vec<LogEvent> {
        if !self.has_events.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        std::mem::take(&mut *lock(&self.events))
    }
}

/// A pool's event log, and the name by which messages refer to one master.
#[derive(Debug, Clone, Default)]
pub(super) struct MasterLog {
    pub(super) name: String,
    pub(super) events: Arc<EventLog>,
}

impl MasterLog {
    /// Queues an event about the master's state.
    pub(super) fn push(&self, level: Level, message: String) {
        self.events.push("server", level, message);
    }
}
