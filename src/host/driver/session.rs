//! One session of the driver: it turns jobs into tasks, and knows when it is no longer needed.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select;
use tokio::sync::{Notify, oneshot};

use crate::clock::Instant;
use crate::engine::release::{Subject, release};
use crate::engine::renew::keep;
use crate::engine::repair;
use crate::engine::shared_lease::SharedLease;
use crate::engine::{Masters, Session};
use crate::host::driver::job::{Job, JobKind, SessionSource};
use crate::quorum::Ownership;
use crate::runtime::HostWaker;
use crate::sync::TaskCounter;

/// How long the thread stays for an open pool with nothing to do, so that the next lease need not start another.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// One session, and the leases that are renewed or released in it.
pub(super) struct DriverSession {
    pub(super) pool: Arc<dyn SessionSource>,
    pub(super) session: Session,
    leases: Vec<Weak<SharedLease>>,
    /// The tasks that have to end before the process does.
    foreground: TaskCounter,
    /// All other tasks.
    background: TaskCounter,
    /// Cancels the operations for which callers wait.
    cancel_all: Arc<Notify>,
    /// Whether the session belongs to the manager's pool, and must go back there.
    pub(super) is_lent: bool,
    /// How long the session is kept when it has nothing to do. After a lease, another one often follows. After a repair
    /// the thread does not stay, since a process that forks would be warned of it.
    idle_timeout: Duration,
    pub(super) idle_since: Option<Instant>,
    has_notified: bool,
}

impl DriverSession {
    pub(super) fn new(pool: Arc<dyn SessionSource>, session: Session, is_lent: bool, host_waker: &HostWaker) -> Self {
        // A session keeps its waker. If it is lent, other threads drive it later, so it gets one of its own.
        session.handle().enable_remote_wake((!is_lent).then(|| Arc::clone(host_waker)));
        let (leases, foreground, background, cancel_all) = Default::default();
        let idle_timeout = Duration::ZERO;
        let idle_since = None;
        Self {
            pool,
            session,
            leases,
            foreground,
            background,
            cancel_all,
            is_lent,
            idle_timeout,
            idle_since,
            has_notified: false,
        }
    }

    /// Whether further jobs of this pool run here. A session that is lent serves only one job.
    pub(super) fn serves(&self, pool: &Arc<dyn SessionSource>) -> bool {
        !self.is_lent && Arc::ptr_eq(&self.pool, pool)
    }

    /// Spawns a task. It counts as foreground or as background until it drops that guard.
    pub(super) fn begin(&mut self, kind: JobKind) {
        let foreground = self.foreground.enter();
        let background = self.background.enter();
        match kind {
            JobKind::Run(operation, cancelled) => {
                let cancel_all = Arc::clone(&self.cancel_all);
                let (cancel, cancel_of_operation) = oneshot::channel::<()>();
                self.idle_timeout = IDLE_TIMEOUT;
                self.session.spawn(|_| async move {
                    select(cancelled, pin!(cancel_all.notified())).await;
                    drop(cancel);
                });
                self.session.spawn(|context| operation(context, cancel_of_operation.fuse()).map(|()| drop(foreground)));
            }
            JobKind::EnsureRelease(lease, due) => {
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
                    keep(&context, &renewal.lease).await;
                    renewal.is_renewed = false;
                    drop((renewal, foreground));
                });
            }
            JobKind::Release(lease) => self.session.spawn(|context| async move {
                release_at_exit(&context, &lease).await;
                drop(foreground);
            }),
            JobKind::Later(due, cancelled, work) => self.session.spawn(|context| async move {
                select(context.handle().sleep_until(due), pin!(cancelled.wait())).await;
                if !cancelled.initialized() {
                    work();
                }
                drop(background);
            }),
            JobKind::Flush(_) => {}
            JobKind::Repair => self.session.spawn(|context| async move {
                repair::run_repairs(&context).await;
                drop(background);
            }),
        }
    }

    /// Cancels all waits, and returns the jobs that release all leases.
    pub(super) fn finish(&mut self) -> Vec<Job> {
        self.cancel_all.notify_waiters();
        let leases = std::mem::take(&mut self.leases).into_iter().filter_map(|lease| lease.upgrade());
        let release = |lease| Job { pool: Arc::clone(&self.pool), kind: JobKind::Release(lease) };
        leases.filter(|lease| !lease.with(|state| state.has_release_ended())).map(release).collect()
    }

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

    /// How many tasks have to end before the process does.
    pub(super) fn foreground(&self) -> usize {
        let is_flushing = self.pool.is_closed() && self.session.awaits(None);
        self.foreground.count() + usize::from(is_flushing)
    }

    /// Whether there is something to do in this session, or may be soon.
    pub(super) fn try_continue(&mut self, now: Instant, is_finishing: bool) -> bool {
        let foreground = self.foreground();
        if self.leases.len() > 2 * foreground {
            self.leases.retain(|lease| lease.strong_count() > 0);
        }
        let has_background_work = self.background.count() > 0;
        let is_needed = if is_finishing { self.session.pending() > 0 } else { has_background_work };
        if foreground > 0 || is_needed {
            self.idle_since = None;
            return true;
        }
        self.idle_since.get_or_insert(now);
        !self.is_lent && !is_finishing && now < self.closes_at()
    }

    /// When to look at the session again if nothing happens.
    pub(super) fn closes_at(&self) -> Instant {
        let idle_timeout = if self.pool.is_closed() { Duration::ZERO } else { self.idle_timeout };
        self.idle_since.map_or(Instant::NEVER, |since| since.after(idle_timeout))
    }
}

/// Releases a lease at the end of the process, when no holder is left to be told of a loss.
async fn release_at_exit(masters: &Masters, lease: &SharedLease) {
    lease.begin_release(masters.handle().now());
    release(masters, lease.lock_state(), Subject::Lock).await;
    lease.with(|state| state.end_release(masters.handle().now(), Ownership::Unknown));
}
