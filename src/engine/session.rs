//! The session, which runs the operations. A host drives it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::contention::ContentionTracker;
use crate::engine::repair_queue::{RepairKind, RepairQueue};
use crate::engine::waiting::Waiters;
use crate::master::Master;
use crate::master::delegate::Delegate;
use crate::master::endpoint::Endpoint;
use crate::master::health::Health;
use crate::runtime::{Effects, Executor, Handle, Wait};

/// The connections to N masters, and the operations in progress on them. A session belongs to one caller, or one event
/// loop, at a time.
#[derive(Debug)]
pub struct Session {
    executor: Executor,
    pub(super) masters: Arc<Masters>,
    waiters: Arc<Waiters>,
    /// Its share of `max_connections` at each master.
    reservations: Vec<OwnedSemaphorePermit>,
}

/// What an operation gets from its session. Only a call that waits for a lock needs more than the [`Masters`].
#[derive(Debug)]
pub struct SessionContext {
    masters: Arc<Masters>,
    pub(super) waiters: Arc<Waiters>,
}

impl Deref for SessionContext {
    type Target = Masters;

    fn deref(&self) -> &Masters {
        &self.masters
    }
}

impl SessionContext {
    /// The same connections for one operation in which `delegate` takes part. It shares no queue with other calls.
    #[must_use]
    pub fn with_delegate(&self, delegate: Arc<dyn Delegate>) -> Self {
        Self { masters: self.masters.with_delegate(delegate), waiters: Arc::default() }
    }
}

impl Session {
    /// Makes a session without connections. `masters` are the endpoints and their health. Other sessions may share the
    /// health, `contention` and `repair_queue`.
    #[must_use]
    pub fn new(
        masters: &[(Arc<Endpoint>, Arc<Health>)],
        contention: Arc<ContentionTracker>,
        repair_queue: Arc<RepairQueue>,
        effects: Arc<dyn Effects>,
    ) -> Self {
        let executor = Executor::new(effects);
        let handle = executor.handle().clone();
        let list = masters
            .iter()
            .map(|(endpoint, health)| Master::new(Arc::clone(endpoint), Arc::clone(health), handle.clone()))
            .collect();
        Self {
            executor,
            masters: Masters::new(list, handle, contention, repair_queue),
            waiters: Arc::default(),
            reservations: Vec::new(),
        }
    }

    /// The same session, which keeps these reservations for its connections until it is closed.
    #[must_use]
    pub fn with_reservations(mut self, reservations: Vec<OwnedSemaphorePermit>) -> Self {
        self.reservations = reservations;
        self
    }

    /// Whether it has masters. Otherwise it only waits for another session.
    #[must_use]
    pub fn has_masters(&self) -> bool {
        !self.masters.is_empty()
    }

    /// The timers, the tasks and the outside world of this session.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        self.masters.handle()
    }

    /// How many locks and releases must still be sent before the process ends. A master that is down, or that gives no
    /// votes, is not waited for.
    #[must_use]
    pub fn pending(&self) -> usize {
        let is_up = |master: &Master| master.quarantine().or_else(|| master.failure()).is_none_or(|why| why.is_slow());
        self.masters.repair_queue.pending().iter().filter(|repair| is_up(&self.masters[repair.master])).count()
    }

    /// Closes the session, and leaves the locks that masters still have to get to `heir`.
    pub fn hand_over(self, heir: &Self) {
        let mut repairs = self.masters.repair_queue.pending();
        // Releases are not handed over. The caller may take the lock again with the same key, and the heir would then
        // delete the new lock.
        repairs.retain(|repair| repair.kind != RepairKind::Release);
        drop(self);
        heir.masters.enqueue_repairs(repairs);
    }

    /// Starts `operation`. It makes progress in each [`Session::turn`], whether a caller waits for it or not.
    pub fn spawn<F>(&self, operation: impl FnOnce(SessionContext) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let context = SessionContext { masters: Arc::clone(&self.masters), waiters: Arc::clone(&self.waiters) };
        self.handle().spawn(operation(context));
    }

    /// Starts `operation`, and returns a channel for its result.
    pub fn start<T, F>(&self, operation: impl FnOnce(SessionContext) -> F) -> oneshot::Receiver<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (done, result) = oneshot::channel();
        self.spawn(|context| operation(context).map(|value| _ = done.send(value)));
        result
    }

    /// Runs all tasks until each of them waits for something.
    pub fn turn(&mut self) {
        self.executor.run_until_stalled();
    }

    /// Whether a master has not yet answered a lock: the one with this key, or any if `key` is `None`.
    #[must_use]
    pub fn awaits(&self, key: Option<&[u8]>) -> bool {
        self.masters.iter().any(|master| master.awaits(key))
    }

    /// Whether a task of this session runs repairs, or a master has not yet answered a lock.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.masters.repair_queue.has_worker() || self.awaits(None)
    }

    /// Records that the caller is back and calls [`Session::turn`] again.
    pub fn unpark(&self) {
        self.executor.unpark();
    }

    /// Records that the caller leaves. Until it is back, no task can continue.
    pub fn park(&self) {
        self.executor.park();
    }

    /// Since when the caller has been away. `None` if it is not away.
    #[must_use]
    pub fn parked_at(&self) -> Option<Instant> {
        self.executor.parked_at()
    }

    /// Records that the caller was away for the time `absent` without having called [`Session::park`].
    pub fn record_stall(&self, absent: Duration) {
        self.executor.record_stall(absent);
    }

    /// What the tasks of this session wait for.
    #[must_use]
    pub fn wait(&self) -> Wait {
        self.executor.wait()
    }
}
