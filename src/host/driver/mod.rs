//! The driver: one background thread per process that renews the leases of all managers without the GIL.
//!
//! The thread is started on demand to renew or release a lease, run a repair, or wait for a lock on a caller's behalf,
//! and exits when idle. The driver runs the same engine as the calling threads, but with separate sessions, and never
//! waits for a calling thread.
//!
//! - **GIL.** The driver never attaches to the interpreter, because leases could expire while it waited for the GIL.
//!   Events are queued for a Python thread instead (`python/redlock/_core/registry.py`), which reports lost leases,
//!   writes log messages and calls delegates.
//! - **Signals.** The thread blocks all signals. A signal delivered to the driver would not interrupt the thread that
//!   is waiting for that signal.
//! - **Forks.** The thread stops for `os.fork` only if the process has no other threads, to avoid Python's warning
//!   about forking a multithreaded process. Any other fork may happen while the driver holds a mutex, so a child never
//!   uses its parent's driver and creates a new one (`src/host/per_process.rs`). The child closes the inherited
//!   connections without sending anything, and sees the parent's leases as `"forked"`.
//! - **Failures.** If the thread panics, or cannot be restarted after a fork, all holders are notified that their
//!   leases are lost. The next lease starts the driver again.
//! - **Exit.** At process exit, the driver first cancels all waits, then releases all leases and any acquired locks
//!   whose callers will never resume.

mod job;
mod session;
mod thread;

pub use job::SessionSource;
pub(super) use thread::Driver;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{SetOnce, oneshot};

use crate::clock::{BootClock, Clock, Instant};
use crate::engine::release::{Subject, release};
use crate::engine::shared_lease::SharedLease;
use crate::engine::{Session, SessionContext};
use crate::host::driver::job::{IMMEDIATELY, Job, JobKind, Renewal};
use crate::host::per_process::PerProcess;
use crate::lease::Step;
use crate::lock_state::LockState;

/// How long a holder has to send a release before the driver sends one too.
const RELEASE_GRACE: Duration = Duration::from_millis(200);

/// Starts renewing `lease` in the background, until the lease is released or lost.
///
/// # Errors
///
/// Returns an error if the driver thread cannot be started.
pub fn renew(pool: Arc<dyn SessionSource>, lease: Arc<SharedLease>) -> io::Result<()> {
    let now = BootClock.now();
    let (step, refresh_at) = lease.with(|state| (state.next_step(now), state.refresh_at()));
    let due = match step {
        Step::Wait(at) => at.min(refresh_at),
        Step::Renew(_) | Step::Lose(_) => now,
        Step::Over => return Ok(()),
    };
    current().submit(Job { pool, kind: JobKind::Renew(Renewal::new(lease)) }, due)
}

/// Schedules the repairs that calls in this process have queued for `pool`.
///
/// # Errors
///
/// Returns an error if the driver thread cannot be started.
pub(super) fn run_repairs(pool: Arc<dyn SessionSource>) -> io::Result<()> {
    current().submit(Job { pool, kind: JobKind::Repair }, IMMEDIATELY)
}

/// Closes a session of a closed pool once the outstanding replies have arrived, or immediately if the driver thread
/// cannot be started.
pub(super) fn flush(pool: Arc<dyn SessionSource>, session: Session) {
    _ = current().submit(Job { pool, kind: JobKind::Flush(Some(session)) }, IMMEDIATELY);
}

/// Releases a lease that the holder has given up, unless the holder sends the release within `RELEASE_GRACE`.
///
/// This covers a holder that is interrupted by a signal, or whose event loop stops. Does nothing if the driver thread
/// cannot be started.
pub fn ensure_release(pool: Arc<dyn SessionSource>, lease: Arc<SharedLease>) {
    let due = BootClock.now().after(RELEASE_GRACE);
    _ = current().submit(Job { pool, kind: JobKind::EnsureRelease { lease, due } }, due);
}

/// Calls `work` on the driver thread at `due`, unless `cancelled` is set or the process exits first.
pub(super) fn run_later(
    pool: Arc<dyn SessionSource>,
    due: Instant,
    cancelled: Arc<SetOnce<()>>,
    work: impl FnOnce() + Send + 'static,
) {
    _ = current().submit(Job { pool, kind: JobKind::RunLater { due, cancelled, work: Box::new(work) } }, due);
}

/// Releases an acquired lock that will never be returned to the caller. If the driver thread cannot be started, the
/// lock is left to expire.
pub fn release_grant(pool: Arc<dyn SessionSource>, lock_state: Arc<LockState>) {
    spawn(pool, |context| async move {
        release(&context, &lock_state, Subject::Lock).await;
    });
}

/// Runs `task` to completion in the driver's session for `pool`. Does nothing if the driver thread cannot be started.
pub(super) fn spawn<F>(pool: Arc<dyn SessionSource>, task: impl FnOnce(SessionContext) -> F + Send + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    // The task ignores cancellation, so the sender need not outlive this call.
    let (_cancel, cancelled) = oneshot::channel();
    let operation = |context, _| task(context).boxed();
    _ = current().run(pool, Box::new(operation), cancelled);
}

/// Shuts the driver down at process exit.
///
/// Cancels all waits for locks, releases the leases that are being renewed or were given up, and sends pending
/// backfills and releases. Blocks for at most `reply_timeout` per reply, and at most five times that in total.
pub fn shut_down(reply_timeout: Duration) {
    current().shut_down(reply_timeout);
}

/// Stops the driver thread before a fork. Unfinished work is kept until [`resume`].
///
/// With the thread stopped, the child inherits no locked mutex, and Python does not warn about forking a multithreaded
/// process.
pub fn pause() {
    current().pause();
}

/// Restarts the driver thread after a fork, if [`pause`] left unfinished work.
///
/// # Errors
///
/// Returns an error if the thread cannot be started. All of the driver's leases are then lost, and waiting callers
/// continue on their own threads.
pub fn resume() -> io::Result<()> {
    current().resume()
}

/// Closes the connections inherited from the parent's driver. Call this in the child, right after a fork.
pub fn close_inherited() {
    for driver in DRIVERS.ancestors() {
        driver.close_inherited();
    }
}

static DRIVERS: PerProcess<Arc<Driver>> = PerProcess::new();

/// Returns the current process's driver.
pub(super) fn current() -> &'static Arc<Driver> {
    DRIVERS.current()
}
