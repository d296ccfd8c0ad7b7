//! `_redlock.Engine`: the operations, for blocking callers.

use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;

use crate::host::blocking::{self, Completion};
use crate::host::driver::{self, SessionSource};
use crate::host::pool::ProcessPool;
use crate::host::pool_cache::{self, SharedPool};
use crate::master::health::Summary;
use crate::master::quarantine::Guards;
use crate::os::{Pid, getpid};
use crate::python::counters::{Counters, Counts};
use crate::python::debug_log;
use crate::python::endpoint::Endpoint;
use crate::python::greenlets;
use crate::python::hold::Hold;
use crate::python::lease::LeaseState;
use crate::python::operation::{NativeOperation, Operation};
use crate::python::outcome::Outcome;
use crate::python::waiting::{self, Caller};
use crate::runtime::{HostWaker, Source};
use crate::timing::DEFAULT_TIMEOUT;

/// Sessions to N masters, and the operations over them.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Engine {
    pub(super) pool: SharedPool,
    /// The process in which this was made, and how often the masters had failed by then: other managers may have used
    /// them.
    before: (Pid, Vec<Summary>),
    names: Arc<[String]>,
    counts: Arc<Counts>,
}

#[pymethods]
impl Engine {
    #[new]
    #[expect(clippy::needless_pass_by_value, reason = "PyO3 extracts a Vec")]
    fn new(
        py: Python<'_>,
        endpoints: Vec<PyRef<'_, Endpoint>>,
        counters: &Counters,
        guards: (Option<u64>, u32),
    ) -> PyResult<Self> {
        let (restart_guard_ms, min_replicas) = guards;
        let names = endpoints.iter().map(|endpoint| endpoint.0.to_string()).collect();
        let shares = !endpoints.iter().any(|endpoint| endpoint.0.is_client());
        let mut guards = Guards::new(restart_guard_ms.is_some(), restart_guard_ms.unwrap_or_default());
        guards.min_replicas = min_replicas;
        greenlets::cooperative_select(py)?; // records for event loops whether threads are patched
        let endpoints = endpoints.iter().map(|endpoint| Arc::clone(&endpoint.0)).collect();
        let pool = if shares { SharedPool::of(endpoints, guards) } else { SharedPool::alone(endpoints, guards) };
        let before = (getpid(), pool.current().summaries());
        Ok(Self { pool, before, names, counts: Arc::clone(&counters.0) })
    }

    /// Performs an operation in this thread, and logs what was noticed about the masters.
    fn perform(&self, py: Python<'_>, operation: &Operation) -> PyResult<()> {
        let pool = self.pool.current();
        let native = &operation.native;
        let caller = Caller::current(py, pool)?;
        // A signal handler may raise in the logger. That must not prevent a release.
        let mut error = debug_log::sync(py).err();
        if let Some(error) = error.take_if(|_| native.request().is_some()) {
            return Err(error);
        }
        native.begin(pool);
        let ended = match greenlets::cooperative_select(py)? {
            None => py.detach(|| run(pool, native, DEFAULT_TIMEOUT, blocking::host_waker, caller.detached())),
            // Do not wait for another thread's session: other greenlets, and threads that want the interpreter, would
            // wait, too.
            Some(select) => {
                let wait = waiting::chained(|sources, timeout| caller.through(&select, sources, timeout));
                run(pool, native, Duration::ZERO, || None, wait)
            }
        };
        match ended {
            Completion::Finished(()) => {}
            Completion::Interrupted((), why) => error = waiting::last(py, error, Some(why)),
            Completion::Abandoned(why) => return Err(why),
        }
        waiting::last(py, error, self.write_log(py).err()).map_or(Ok(()), Err)
    }

    fn outcome(&self, operation: &Operation) -> Outcome {
        operation.native.outcome(&self.names, &self.counts)
    }

    /// For each master: the last failure, unless it has answered since, and the numbers of errors and of timeouts.
    fn health(&self) -> Vec<(Option<String>, u64, u64)> {
        let (pid, before) = &self.before;
        let before = if *pid == getpid() { before.as_slice() } else { &[] };
        let counts = |index: usize| before.get(index).map_or((0, 0), |summary| (summary.errors, summary.timeouts));
        let facts = |(index, summary): (usize, Summary)| {
            let (errors, timeouts) = counts(index);
            (summary.failure.map(|error| error.to_string()), summary.errors - errors, summary.timeouts - timeouts)
        };
        self.pool.current().summaries().into_iter().enumerate().map(facts).collect()
    }

    #[getter]
    fn has_delegates(&self) -> bool {
        self.pool.current().has_delegates()
    }

    #[getter]
    fn waiting(&self) -> usize {
        self.pool.current().waiting()
    }

    #[expect(clippy::needless_pass_by_value, reason = "PyO3 extracts a Vec")]
    fn set_seeds(&self, server: usize, nodes: Vec<(String, u16)>) {
        self.pool.current().set_seeds(server, &nodes);
    }

    /// Keeps no idle connections from now on, unless another engine shares them. Operations still work.
    fn close(&self) {
        self.pool.close();
    }

    /// Identifies the masters. Engines of the same process that share sessions have the same number.
    #[getter]
    fn pool_id(&self) -> u64 {
        self.pool.current().id().0
    }

    /// Makes a lease of the grant of an operation, and gives it its first hold.
    fn lease(&self, py: Python<'_>, operation: &Operation, hold: &Hold) -> PyResult<Py<LeaseState>> {
        let lease = LeaseState::of(py, operation, hold.id, Arc::clone(self.pool.current()), Arc::clone(&self.counts))?;
        let lease = Py::new(py, lease)?;
        hold.attach(lease.clone_ref(py));
        Ok(lease)
    }

    /// Logs what was noticed about the masters since the last call.
    fn write_log(&self, py: Python<'_>) -> PyResult<()> {
        debug_log::write_all(py, self.pool.current().event_log())
    }
}

/// Runs an operation in this thread, or in the driver while it waits for a lock. See [`ProcessPool::perform`].
fn run(
    pool: &Arc<ProcessPool>,
    native: &Arc<NativeOperation>,
    answer_timeout: Duration,
    host_waker: fn() -> Option<HostWaker>,
    wait: impl FnMut(&[Arc<Source>], Duration) -> PyResult<()>,
) -> Completion<(), PyErr> {
    let own = Arc::clone(native);
    let perform = |context, cancel| own.perform(context, cancel);
    match native.lock_state() {
        _ if native.is_waiting() => pool.wait_for_lock(host_waker, perform, wait),
        Some(lock_state) if native.is_release() => pool.release(lock_state, answer_timeout, host_waker, perform, wait),
        other => pool.perform(other.map(|lock_state| &lock_state.key[..]), answer_timeout, host_waker, perform, wait),
    }
}

/// Drops what belongs to the parent process, in a child that was just forked.
#[pyfunction]
pub(super) fn forget_parents() {
    pool_cache::forget_parents();
    driver::forget_parents();
}

/// Closes the connections to masters that no engine uses any more. With `used_too`, later engines share nothing with
/// the present ones.
#[pyfunction]
#[pyo3(signature = (*, used_too = false))]
pub(super) fn close_unused(py: Python<'_>, used_too: bool) {
    py.detach(|| if used_too { pool_cache::forget_all() } else { pool_cache::close_all_unused() });
}
