//! The work that other threads give to the driver.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::{SetOnce, oneshot};

use crate::clock::Instant;
use crate::engine::request::Cancel;
use crate::engine::shared_lease::SharedLease;
use crate::engine::{Session, SessionContext};
use crate::lease::Reason;
use crate::master::health::EventLog;

/// Where the driver gets its sessions to the masters of one manager.
pub trait SessionSource: Send + Sync {
    /// Makes a session for one caller, which may keep it for as long as it likes.
    fn new_session(&self) -> Session;

    /// Lends the session that still waits for an answer about `key`, if there is one and no caller works on it. A
    /// release in another session could overtake the `SET` that it undoes.
    fn lend_awaiting(&self, key: &[u8]) -> Option<Session>;

    /// Takes back a session that is not used for now.
    fn take_back(self: Arc<Self>, session: Session);

    /// Whether sessions that have nothing to do must be closed.
    fn is_closed(&self) -> bool;

    /// The events that are to be logged.
    fn event_log(&self) -> &EventLog;
}

/// What to do, and the pool on whose masters it runs.
pub(super) struct Job {
    pub(super) pool: Arc<dyn SessionSource>,
    pub(super) kind: JobKind,
}

/// An operation for which a caller waits in its own thread.
pub(in crate::host) type Operation = Box<dyn FnOnce(SessionContext, Cancel) -> BoxFuture<'static, ()> + Send>;

pub(super) enum JobKind {
    /// Runs an operation until it ends, or until the receiver cancels it.
    Run(Operation, oneshot::Receiver<()>),
    /// Renews a lease until it ends.
    Renew(Renewal),
    /// Releases a lease, since the process ends.
    Release(Arc<SharedLease>),
    /// Releases a lease whose holder has not done so by this instant.
    EnsureRelease(Arc<SharedLease>, Instant),
    /// Calls a function at this instant, unless the flag is set before.
    Later(Instant, Arc<SetOnce<()>>, Box<dyn FnOnce() + Send>),
    /// Runs the queued repairs.
    Repair,
    /// Reads the last answers of a session whose pool is closed.
    Flush(Option<Session>),
}

/// A lease that is to be renewed. If this is dropped while it is renewed, the lease is lost: the thread has panicked,
/// or cannot be started again after a fork.
pub(super) struct Renewal {
    pub(super) lease: Arc<SharedLease>,
    pub(super) is_renewed: bool,
}

impl Renewal {
    pub(super) const fn new(lease: Arc<SharedLease>) -> Self {
        Self { lease, is_renewed: false }
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        if self.is_renewed {
            self.lease.lose(Reason::Unavailable);
        }
    }
}
