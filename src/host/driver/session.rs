//! A session run by the driver. Turns jobs into tasks and tracks when the session can be closed.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select;
use tokio::sync::{Notify, oneshot};

use crate::clock::Instant;
use crate::engine::release::{Subject, release};
use crate::engine::renew::run_renewals;
use crate::engine::repair;
use crate::engine::shared_lease::SharedLease;
use crate::engine::{Masters, Session};
use crate::host::driver::job::{Job, JobKind, SessionSource};
use crate::lease::Cause;
use crate::quorum::Ownership;
use crate::runtime::HostWaker;
use crate::sync::TaskCounter;

/// How long the driver keeps an idle session of an open pool, so that the next lease need not start a new thread.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A session, and the leases that the driver renews or releases through that session.
pub(super) struct DriverSession {
    pub(super) pool: Arc<dyn SessionSource>,
    pub(super) session: Session,
    leases: Vec<Weak<SharedLease>>,
    /// Counts the tasks that must finish before the process exits.
    foreground: TaskCounter,
    /// Counts the tasks that do not delay process exit.
    background: TaskCounter,
    /// Notified at process exit to cancel the operations that callers are waiting for.
    cancel_all: Arc<Notify>,
    /// Whether the session was borrowed from the pool and must be returned.
    pub(super) is_borrowed: bool,
    /// How long to keep the session once idle. Starts at zero, and becomes [`IDLE_TIMEOUT`] with the first lease or
    /// operation, because another often follows. Repairs leave the timeout unchanged: a lingering thread would make
    /// Python warn when the process forks.
    idle_timeout: Duration,
    /// Set when the session runs out of work, and cleared when there is work again.
    pub(super) idle_since: Option<Instant>,
    /// Set while the event log is not empty, so that each batch of events causes at most one notification.
    has_notified: bool,
}

impl DriverSession {
    /// Creates a session that belongs to the driver, and wakes it through `host_waker`.
    pub(super) fn owned(pool: Arc<dyn SessionSource>, host_waker: &HostWaker) -> Self {
        let session = pool.new_session();
        session.handle().enable_remote_wake(Some(Arc::clone(host_waker)));
        Self::new(pool, session)
    }

    /// Wraps a session that was checked out of `pool` for one job.
    pub(super) fn borrowed(pool: Arc<dyn SessionSource>, session: Session) -> Self {
        // A session's waker cannot be replaced, and other threads will drive this session later. It therefore gets a
        // separate waker instead of the driver's.
        session.handle().enable_remote_wake(None);
        Self { is_borrowed: true, ..Self::new(pool, session) }
    }

    fn new(pool: Arc<dyn SessionSource>, session: Session) -> Self {
        Self {
            pool,
            session,
            leases: Vec::new(),
            foreground: TaskCounter::default(),
            background: TaskCounter::default(),
            cancel_all: Arc::default(),
            is_borrowed: false,
            idle_timeout: Duration::ZERO,
            idle_since: None,
            has_notified: false,
        }
    }

    /// Returns whether new jobs for `pool` run in this session. A borrowed session serves only one job.
    pub(super) fn serves(&self, pool: &Arc<dyn SessionSource>) -> bool {
        !self.is_borrowed && Arc::ptr_eq(&self.pool, pool)
    }

    /// Spawns the task for a job.
    ///
    /// Each task captures either the `foreground` or the `background` guard, and counts as that kind of work until it
    /// drops the guard. The other guard is dropped when this function returns.
    pub(super) fn start_job(&mut self, kind: JobKind) {
        let foreground = self.foreground.enter();
        let background = self.background.enter();
        match kind {
            JobKind::Run { operation, cancelled } => {
                let cancel_all = Arc::clone(&self.cancel_all);
                let (cancel, cancel_of_operation) = oneshot::channel::<()>();
                self.idle_timeout = IDLE_TIMEOUT;
                // Cancel the operation when its caller does, or at process exit.
                self.session.spawn(|_| async move {
                    select(cancelled, pin!(cancel_all.notified())).await;
                    drop(cancel);
                });
                self.session.spawn(|context| operation(context, cancel_of_operation.fuse()).map(|()| drop(foreground)));
            }
            JobKind::EnsureRelease { lease, due } => {
                self.leases.push(Arc::downgrade(&lease));
                self.idle_timeout = IDLE_TIMEOUT;
                self.session.spawn(|context| async move {
                    lease.ensure_release(&context, due).await;
                    drop(background);
                });
            }
            JobKind::Renew(mut renewal) => {
                self.leases.push(Arc::downgrade(&renewal.lease));
                self.idle_timeout = IDLE_TIMEOUT;
                self.session.spawn(|context| async move {
                    run_renewals(&context, &renewal.lease).await;
                    renewal.is_active = false;
                    drop(renewal);
                    drop(foreground);
                });
            }
            JobKind::Release(lease) => self.session.spawn(|context| async move {
                release_at_exit(&context, &lease).await;
                drop(foreground);
            }),
            JobKind::RunLater { due, cancelled, work } => self.session.spawn(|context| async move {
                // The timer is polled first, so check the flag afterward: cancellation wins if both are ready.
                select(context.handle().sleep_until(due), pin!(cancelled.wait())).await;
                if !cancelled.initialized() {
                    work();
                }
                drop(background);
            }),
            // No task is needed: `foreground_tasks` keeps the session running until the replies have arrived.
            JobKind::Flush(_) => {}
            JobKind::Repair => self.session.spawn(|context| async move {
                repair::run_repairs(&context).await;
                drop(background);
            }),
        }
    }

    /// Cancels all waits, and returns a release job for each lease whose release has not finished.
    pub(super) fn shut_down(&mut self) -> Vec<Job> {
        self.cancel_all.notify_waiters();
        let mut jobs = Vec::new();
        for lease in std::mem::take(&mut self.leases) {
            if let Some(lease) = lease.upgrade()
                && !lease.with(|state| state.has_release_ended())
            {
                jobs.push(Job { pool: Arc::clone(&self.pool), kind: JobKind::Release(lease) });
            }
        }
        jobs
    }

    /// Runs the session's tasks. If there are new events to log, notifies Python through any lease's listener.
    pub(super) fn turn(&mut self) {
        self.session.turn();
        let has_events = self.pool.event_log().has_events();
        if has_events
            && !self.has_notified
            && let Some(lease) = self.leases.iter().find_map(Weak::upgrade)
        {
            lease.notify_of_log();
        }
        self.has_notified = has_events;
    }

    /// Returns the number of tasks that must finish before the process exits.
    pub(super) fn foreground_tasks(&self) -> usize {
        let is_flushing = self.pool.is_closed() && self.session.awaits(None);
        self.foreground.count() + usize::from(is_flushing)
    }

    /// Updates `idle_since`, and prunes the references to leases that were dropped.
    pub(super) fn update_idle_state(&mut self, now: Instant, is_shutting_down: bool) {
        let foreground = self.foreground_tasks();
        // Each lease under renewal has a foreground task, so scan the list only if most of it may be stale.
        if self.leases.len() > 2 * foreground {
            self.leases.retain(|lease| lease.strong_count() > 0);
        }

        // At process exit, the only background work that counts is the pending repairs.
        let background = if is_shutting_down { self.session.pending_repairs() } else { self.background.count() };
        if foreground > 0 || background > 0 {
            self.idle_since = None;
        } else if self.idle_since.is_none() {
            self.idle_since = Some(now);
        }
    }

    /// Returns whether the session has work, or may get more soon. Call [`Self::update_idle_state`] first.
    pub(super) fn is_needed(&self, now: Instant, is_shutting_down: bool) -> bool {
        if self.idle_since.is_none() {
            return true;
        }
        !self.is_borrowed && !is_shutting_down && now < self.closes_at()
    }

    /// Returns when the idle timeout elapses, or [`Instant::NEVER`] if the session is busy.
    pub(super) fn closes_at(&self) -> Instant {
        let idle_timeout = if self.pool.is_closed() { Duration::ZERO } else { self.idle_timeout };
        self.idle_since.map_or(Instant::NEVER, |since| since.after(idle_timeout))
    }
}

/// Releases a lease at process exit. The result is ignored, because no holder is left to notify of a loss.
async fn release_at_exit(masters: &Masters, lease: &SharedLease) {
    lease.begin_release(masters.handle().now());
    release(masters, lease.lock_state(), Subject::Lock).await;
    lease.with(|state| state.end_release(masters.handle().now(), Ownership::Unknown, Cause::MissingKey));
}
