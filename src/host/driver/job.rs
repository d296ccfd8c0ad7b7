//! Jobs that other threads submit to the driver.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{SetOnce, oneshot};

use crate::clock::Instant;
use crate::engine::request::Cancel;
use crate::engine::shared_lease::SharedLease;
use crate::engine::{Session, SessionContext};
use crate::lease::Reason;
use crate::master::event_log::EventLog;

/// The due time of a job that must start right away. It is always in the past.
pub(super) const IMMEDIATELY: Instant = Instant::from_zero(Duration::ZERO);

/// Supplies the driver with sessions to one pool's masters.
pub trait SessionSource: Send + Sync {
    /// Creates a session that the caller may keep indefinitely.
    fn new_session(&self) -> Session;

    /// Checks out the idle session that is still waiting for a reply about `lock_value`, if there is one. A
    /// release sent through another session could overtake the `SET` that acquires the lock.
    fn check_out_awaiting(&self, lock_value: &[u8]) -> Option<Session>;

    /// Returns an idle session to the pool.
    fn check_in(self: Arc<Self>, session: Session);

    /// Returns whether the pool is closed, in which case idle sessions must be closed too.
    fn is_closed(&self) -> bool;

    /// Returns the queue of events waiting to be logged.
    fn event_log(&self) -> &EventLog;
}

/// A unit of work for the driver, and the pool whose masters the work runs against.
pub(super) struct Job {
    pub(super) pool: Arc<dyn SessionSource>,
    pub(super) kind: JobKind,
}

/// An operation that the driver runs while the caller waits on another thread.
pub(in crate::host) type BoxedOperation = Box<dyn FnOnce(SessionContext, Cancel) -> BoxFuture<'static, ()> + Send>;

pub(super) enum JobKind {
    /// Runs an operation to completion. `cancelled` delivers a cancellation request.
    Run { operation: BoxedOperation, cancelled: oneshot::Receiver<()> },
    /// Renews a lease until it is released or lost.
    Renew(Renewal),
    /// Releases a lease at process exit.
    Release(Arc<SharedLease>),
    /// Releases a lease unless the holder has done so by `due`.
    EnsureRelease { lease: Arc<SharedLease>, due: Instant },
    /// Calls `work` at `due`, unless `cancelled` is set first.
    RunLater { due: Instant, cancelled: Arc<SetOnce<()>>, work: Box<dyn FnOnce() + Send> },
    /// Runs the queued repairs.
    Repair,
    /// Reads the outstanding replies of a session whose pool is closed. The session is taken when the job starts.
    Flush(Option<Session>),
}

/// A guard for a lease under renewal.
///
/// Dropping the guard while `is_active` is set marks the lease as lost. That happens when the driver thread panics or
/// cannot be restarted after a fork.
pub(super) struct Renewal {
    pub(super) lease: Arc<SharedLease>,
    /// Set when the driver starts renewing the lease, and cleared when the renewal task finishes.
    pub(super) is_active: bool,
}

impl Renewal {
    pub(super) const fn new(lease: Arc<SharedLease>) -> Self {
        Self { lease, is_active: false }
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        if self.is_active {
            self.lease.expire(Reason::Unavailable);
        }
    }
}
