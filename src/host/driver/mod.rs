//! The driver: one thread per process. It renews the leases of all managers without the interpreter.
//!
//! The thread exists only while there is a lease to renew or to release, a repair to run, or a caller that waits for a
//! lock. It has sessions of its own. It drives the same engine as the callers' threads, and never waits for one of
//! them.
//!
//! - It never attaches to the interpreter. If it waited for the GIL, it could lose the leases that it must extend. So
//!   it puts events into a list, and a Python thread handles them (`python/redlock/_core/registry.py`): it reports
//!   losses, writes the log, and calls the methods of clients that the engine cannot replace.
//! - It blocks all signals. A signal that it received would not interrupt the thread that waits for it.
//! - It stops for `os.fork` only if the process has no other threads, since Python would warn of it. Any other fork
//!   may happen while the driver holds a mutex. So a child never uses the driver of its parent, but makes its own
//!   (`src/host/per_process.rs`). It closes its copies of the parent's connections without sending anything, and the
//!   parent's leases are `"forked"` there.
//! - If it panics, or if the system cannot start its thread again after a fork, all holders are told that their
//!   leases are lost. The next lease starts it again.
//! - At the end of the process, the driver cancels all waits first. It then releases the leases, and the grants whose
//!   callers will never run again.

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
use crate::host::driver::job::{Job, JobKind, Renewal};
use crate::host::per_process::PerProcess;
use crate::lease::Step;
use crate::lock_state::LockState;

/// How long a holder has for its own release, before the driver sends it as well.
const RELEASE_GRACE: Duration = Duration::from_millis(200);

/// Renews a lease from now on, until it ends.
///
/// # Errors
///
/// The thread cannot be started.
pub fn renew(pool: Arc<dyn SessionSource>, lease: Arc<SharedLease>) -> io::Result<()> {
    let now = BootClock.now();
    let due = match lease.with(|state| state.next(now)) {
        Step::Wait(at) => at,
        Step::Renew(_) | Step::Lose(_) => now,
        Step::Over => return Ok(()),
    };
    current().post(Job { pool, kind: JobKind::Renew(Renewal::new(lease)) }, due)
}

/// Runs the repairs that calls in this process have queued.
///
/// # Errors
///
/// The thread cannot be started.
pub(super) fn run_repairs(pool: Arc<dyn SessionSource>) -> io::Result<()> {
    current().post(Job { pool, kind: JobKind::Repair }, Instant::default())
}

/// Closes a session of a closed pool when its masters have answered, or at once if the thread cannot be started.
pub(super) fn flush(pool: Arc<dyn SessionSource>, session: Session) {
    _ = current().post(Job { pool, kind: JobKind::Flush(Some(session)) }, Instant::default());
}

/// Releases a lease that its holder has let go, unless the holder has sent the release within `RELEASE_GRACE`. A signal
/// may interrupt the holder, or its event loop may stop. If the thread cannot be started, the holder is on its own.
pub fn ensure_release(pool: Arc<dyn SessionSource>, lease: Arc<SharedLease>) {
    let due = BootClock.now().after(RELEASE_GRACE);
    _ = current().post(Job { pool, kind: JobKind::EnsureRelease(lease, due) }, due);
}

/// Calls `work` at the instant `due`, unless `cancelled` is set or the process ends before.
pub(super) fn run_later(
    pool: Arc<dyn SessionSource>,
    due: Instant,
    cancelled: Arc<SetOnce<()>>,
    work: impl FnOnce() + Send + 'static,
) {
    _ = current().post(Job { pool, kind: JobKind::Later(due, cancelled, Box::new(work)) }, due);
}

/// Releases a grant that its caller will never get. If the thread cannot be started, the lock expires.
pub fn release_grant(pool: Arc<dyn SessionSource>, lock_state: Arc<LockState>) {
    let operation =
        |context: SessionContext| async move { drop(release(&context, &lock_state, Subject::Lock).await) }.boxed();
    _ = current().run(pool, Box::new(|context, _| operation(context)), oneshot::channel().1);
}

/// Ends all waits for locks, releases the leases that are renewed or let go, and sends pending locks and releases, since
/// the process is about to end. This waits for each next answer for `answer_timeout` at most, and for five times that in all.
pub fn finish(answer_timeout: Duration) {
    current().finish(answer_timeout);
}

/// Ends the thread, since the process is about to fork. Then the child finds no mutex locked, and the interpreter has
/// no other thread to warn of. The work of the thread is kept until [`resume`].
pub fn pause() {
    current().pause();
}

/// Starts the thread again after the process has forked.
///
/// # Errors
///
/// The thread cannot be started. All its leases are lost, and the callers that wait go on in their own threads.
pub fn resume() -> io::Result<()> {
    current().resume()
}

/// Closes the connections that the driver of the parent process has left, in a child that was just forked.
pub fn forget_parents() {
    DRIVERS.before().for_each(|driver| driver.close_inherited());
}

static DRIVERS: PerProcess<Arc<Driver>> = PerProcess::new();

/// The driver of this process.
pub(super) fn current() -> &'static Arc<Driver> {
    DRIVERS.current()
}
