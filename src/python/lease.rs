//! `_redlock.LeaseState`, a lease for Python, and `_redlock.Events`, the events of the leases that are renewed.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::select;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::sync::Notify;

use crate::clock::{BootClock, Clock};
use crate::engine::Masters;
use crate::engine::renew::{Listener, SharedLease};
use crate::engine::request::Cancel;
use crate::host::blocking::Completion;
use crate::host::driver;
use crate::host::pool::Pool;
use crate::lease::{Lease, Reason, Ttl};
use crate::os::{Pid, getpid};
use crate::python::counters::Counts;
use crate::python::outcome::word;
use crate::python::waiting::{self, Caller};
use crate::runtime::lock;
use crate::wire::lock_state::LockState;

/// What a Python thread has to do for a lease that is renewed: "lost", "renew" or "log".
type Event = &'static str;

/// The events that the Python thread has not handled yet.
#[derive(Default)]
struct Inbox {
    events: Mutex<Vec<(u64, Event)>>,
    next_event: Notify,
}

/// Notifies the Python thread about one lease, from the thread of the driver.
struct Notifier {
    counts: Arc<Counts>,
    inbox: Mutex<Option<(Arc<Inbox>, u64)>>,
}

impl Notifier {
    fn notify(&self, event: Event) {
        if let Some((inbox, number)) = &*lock(&self.inbox) {
            lock(&inbox.events).push((*number, event));
            inbox.next_event.notify_one();
        }
    }
}

impl Listener for Notifier {
    fn asked(&self, was_extended: bool, took: Duration) {
        self.counts.extended.add(was_extended);
        self.counts.round_trip.record(took);
    }

    fn lost(&self, _: Reason) {
        self.notify("lost");
    }

    fn renew(&self, _: Ttl) {
        self.notify("renew");
    }

    fn on_log_event(&self) {
        self.notify("log");
    }
}

/// The events of the leases of this process that are renewed. One Python thread waits for them.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Events {
    inbox: Arc<Inbox>,
    /// A pool without masters. Its sessions only wait.
    pool: Pool,
}

#[pymethods]
impl Events {
    #[new]
    fn new() -> Self {
        Self { inbox: Arc::default(), pool: Pool::default() }
    }

    fn wait(&self, py: Python<'_>, seconds: f64) -> PyResult<Vec<(u64, Event)>> {
        let caller = Caller::current(py, self.pool.current())?;
        let longest = Duration::try_from_secs_f64(seconds).unwrap_or_default();
        let inbox = Arc::clone(&self.inbox);
        let next_event = |masters: Arc<Masters>, cancel: Cancel| async move {
            masters.handle().enable_remote_wake(None);
            let pause = masters.handle().sleep(longest);
            let next_event = pin!(inbox.next_event.notified());
            select(select(next_event, cancel), pause).await;
        };
        let ended = match waiting::patched_select(py)? {
            None => py.detach(|| caller.pool.run(None, Duration::ZERO, next_event, caller.detached())),
            Some(select) => {
                let wait = |sources: &[_], timeout| caller.through(&select, sources, timeout);
                caller.pool.run(None, Duration::ZERO, next_event, wait)
            }
        };
        if let Completion::Interrupted((), reason) | Completion::Forked(reason) = ended {
            return Err(reason);
        }
        Ok(std::mem::take(&mut *lock(&self.inbox.events)))
    }
}

/// A lease: how long it is valid, and how it ended. It belongs to the process that made it.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct LeaseState {
    lease: Arc<SharedLease>,
    notifier: Arc<Notifier>,
    pool: Arc<Pool>,
    pid: Pid,
    /// Whether it is renewed.
    is_renewed: AtomicBool,
}

#[pymethods]
impl LeaseState {
    /// How many milliseconds of the validity are left. 0 if the lease has ended, and in a forked child.
    #[getter]
    fn remaining_ms(&self) -> u64 {
        if self.is_inherited() {
            return 0;
        }
        let left = self.lease.with(|state| state.remaining(BootClock.now()));
        u64::try_from(left.as_millis()).unwrap_or(u64::MAX)
    }

    #[getter]
    fn end_reason(&self) -> Option<&'static str> {
        if self.is_inherited() {
            return Some("forked");
        }
        self.lease.with(|state| state.check(BootClock.now())).map(word)
    }

    #[getter]
    fn ttl_ms(&self) -> u64 {
        self.read(|state| state.ttl().ms).unwrap_or_default()
    }

    #[getter]
    fn validity_ms(&self) -> u64 {
        let validity = self.read(|state| state.validity()).unwrap_or_default();
        u64::try_from(validity.as_millis()).unwrap_or(u64::MAX)
    }

    #[getter]
    fn expires_at(&self) -> f64 {
        self.read(|state| state.expires_at().since_zero().as_secs_f64()).unwrap_or_default()
    }

    fn is_at(&self, master: usize) -> bool {
        !self.is_inherited() && self.lease.lock_state().at(master).has_lock()
    }

    #[getter]
    fn is_renewed(&self) -> bool {
        self.is_renewed.load(Ordering::Relaxed)
    }

    #[getter]
    fn released_in_time(&self) -> Option<bool> {
        self.read(|state| state.released_in_time()).flatten()
    }

    /// Renews the lease from now on. Its events go to `events`, with this number.
    fn renew(&self, events: &Events, number: u64, max_hold: Option<f64>) -> PyResult<()> {
        let longest = max_hold.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        *lock(&self.notifier.inbox) = Some((Arc::clone(&events.inbox), number));
        self.lease.renew(BootClock.now(), longest);
        self.is_renewed.store(true, Ordering::Relaxed);
        driver::renew(self.pool.current().clone(), Arc::clone(&self.lease)).map_err(|error| {
            self.is_renewed.store(false, Ordering::Relaxed);
            cannot_renew(&error)
        })
    }

    /// Takes this many seconds off `min_hold`.
    fn reduce_min_hold(&self, seconds: f64) {
        let (now, time) = (BootClock.now(), Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX));
        if let Some(rest) = self.read(|state| state.rest_of_min_hold(now)) {
            self.lease.set_min_hold(now, rest.saturating_sub(time));
        }
    }

    /// Has its validity end earlier, since the clock of masters in memory was advanced.
    fn advance(&self, seconds: f64) {
        self.lease.advance(BootClock.now(), Duration::try_from_secs_f64(seconds).unwrap_or_default());
    }

    /// Has the driver release it, unless it was released before.
    fn release_later(&self) {
        if self.read(|state| state.begin_release(BootClock.now())) == Some(true) {
            // If no thread can be started, the lock expires by itself.
            _ = driver::release_later(self.pool.current().clone(), Arc::clone(&self.lease));
        }
    }
}

impl LeaseState {
    pub(super) fn of(
        lock_state: Arc<LockState>,
        quorum: usize,
        state: Lease,
        pool: Arc<Pool>,
        counts: Arc<Counts>,
    ) -> Self {
        let notifier = Arc::new(Notifier { counts, inbox: Mutex::default() });
        let listener = Arc::<Notifier>::clone(&notifier);
        let lease = Arc::new(SharedLease::new(lock_state, quorum, state, listener));
        Self { lease, notifier, pool, pid: getpid(), is_renewed: AtomicBool::new(false) }
    }

    /// Whether this is a forked child. Another thread of its parent may have held any mutex at the fork.
    fn is_inherited(&self) -> bool {
        getpid() != self.pid
    }

    fn read<T>(&self, read: impl FnOnce(&mut Lease) -> T) -> Option<T> {
        (!self.is_inherited()).then(|| self.lease.with(read))
    }

    pub(super) const fn lease(&self) -> &Arc<SharedLease> {
        &self.lease
    }
}

/// A lease that is garbage expires. It is not released: its holder may still rely on it.
impl Drop for LeaseState {
    fn drop(&mut self) {
        self.read(Lease::stop_renewal);
    }
}

/// Calls [`finish`] when it is freed, without any Python code.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct ExitGuard;

#[pymethods]
impl ExitGuard {
    #[new]
    const fn new() -> Self {
        Self
    }
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        // Enough for a new connection and a command to another continent, or on a busy machine.
        driver::finish(Duration::from_secs(1));
    }
}

/// Releases the leases that are still renewed, since the process ends, and waits for that. It waits no longer than
/// `seconds` for the next answer.
#[pyfunction]
pub(super) fn finish(py: Python<'_>, seconds: f64) {
    py.detach(|| driver::finish(Duration::try_from_secs_f64(seconds).unwrap_or_default()));
}

/// Records that the process is about to fork. With `pause`, the thread of the driver ends until [`resume_driver`].
#[pyfunction]
pub(super) fn prepare_fork(py: Python<'_>, pause: bool) {
    crate::os::on_fork();
    if pause {
        py.detach(driver::pause);
    }
}

/// Starts the thread of the driver again after a fork.
#[pyfunction]
pub(super) fn resume_driver(py: Python<'_>) -> PyResult<()> {
    py.detach(driver::resume).map_err(|error| cannot_renew(&error))
}

fn cannot_renew(error: &io::Error) -> PyErr {
    PyRuntimeError::new_err(format!("can't start the thread that renews leases: {error}"))
}
