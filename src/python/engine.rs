//! `_redlock.Engine`: the operations, for blocking callers.

use std::sync::Arc;
use std::time::Duration;

use pyo3::exceptions::{PyException, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::address::Address;
use crate::clock::{BootClock, Clock};
use crate::error::Error;
use crate::host::blocking::{self, Completion};
use crate::host::driver::{self, SessionSource};
use crate::host::pool::ProcessPool;
use crate::host::shared::{self, SharedPool};
use crate::lease::{Lease, Ttl};
use crate::master::health::{EventLog, Summary};
use crate::master::quarantine::Guards;
use crate::os::{Pid, getpid};
use crate::python::arguments::Object;
use crate::python::counters::{Counters, Counts};
use crate::python::debug_log;
use crate::python::endpoint::Endpoint;
use crate::python::lease::LeaseState;
use crate::python::operation::{Job, Operation};
use crate::python::outcome::Outcome;
use crate::python::waiting::{self, Caller};
use crate::quorum::DEFAULT_TIMEOUT;
use crate::runtime::{HostWaker, Source};

/// Sessions to N masters, and the operations over them.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Engine {
    pub(super) pool: SharedPool,
    /// The process in which this was made, and how often the masters had failed by then: other managers may have used
    /// them.
    before: (Pid, Vec<Summary>),
    names: Arc<[String]>,
    counts: Arc<Counts>,
    pub(super) log: Py<PyAny>,
}

#[pymethods]
impl Engine {
    #[new]
    #[expect(clippy::needless_pass_by_value, reason = "PyO3 extracts a Vec")]
    fn new(
        py: Python<'_>,
        endpoints: Vec<PyRef<'_, Endpoint>>,
        log: Py<PyAny>,
        counters: &Counters,
        guards: (Option<u64>, bool, u32),
    ) -> PyResult<Self> {
        let (restart_guard_ms, clock_guard, min_replicas) = guards;
        let names = endpoints.iter().map(|endpoint| endpoint.0.to_string()).collect();
        let shares = !endpoints.iter().any(|endpoint| matches!(endpoint.0.address, Address::Client(_)));
        let mut guards = Guards::new(restart_guard_ms.is_some(), clock_guard, restart_guard_ms.unwrap_or_default());
        guards.min_replicas = min_replicas;
        waiting::patched_select(py)?; // notes for event loops whether there are greenlets
        let endpoints = endpoints.iter().map(|endpoint| Arc::clone(&endpoint.0)).collect();
        let pool = if shares { SharedPool::of(endpoints, guards) } else { SharedPool::alone(endpoints, guards) };
        let before = (getpid(), pool.current().summaries());
        Ok(Self { pool, before, names, counts: Arc::clone(&counters.0), log })
    }

    /// `Redlock.lock` in one call. Returns the fields of the `Lock`.
    fn lock<'py>(
        &self,
        manager: Object<'_, 'py>,
        resource: Object<'_, 'py>,
        ttl: Object<'_, 'py>,
    ) -> PyResult<Option<Bound<'py, PyTuple>>> {
        let outcome = self.run(manager.py(), &Operation::lock(manager, resource.clone().unbind(), ttl)?)?;
        let grant = outcome.lock_state.as_ref().filter(|_| outcome.reason.is_none());
        grant.map(|lock| (outcome.validity(), resource, &lock.key).into_pyobject(manager.py())).transpose()
    }

    /// `Redlock.unlock` in one call. Returns what to log if a master has failed.
    fn unlock(
        &self,
        manager: Object<'_, '_>,
        resource: Py<PyAny>,
        key: Bound<'_, PyAny>,
    ) -> PyResult<Option<(Operation, Outcome)>> {
        let operation = Operation::release(manager, resource, key)?;
        let outcome = self.run(manager.py(), &operation)?;
        let has_errors = outcome.answers.iter().any(|answer| answer.as_ref().is_err_and(Error::is_failure));
        Ok(has_errors.then_some((operation, outcome)))
    }

    /// Runs an operation in this thread, and logs what was noticed about the masters. If an exception is raised, or if
    /// the validity is already over, a lock that was taken is released.
    fn run(&self, py: Python<'_>, operation: &Operation) -> PyResult<Outcome> {
        let caller = Caller::current(py, self.pool.current())?;
        // A signal handler may raise in the logger. That must not prevent a release.
        let mut error = debug_log::sync(py).err();
        if let Some(error) = error.take_if(|_| operation.job.request().is_some()) {
            return Err(error);
        }
        loop {
            error = waiting::last(py, error, self.perform(py, operation, caller)?);
            // Look for signals at the last moment at which an exception finds the lock in our hands.
            if operation.job.request().is_some() {
                error = error.or_else(|| caller.check(py).err());
            }
            if error.is_none() && !operation.is_late() {
                return self.outcome(operation);
            }
            if caller.pool.is_current()
                && let Some(release) = operation.undo(py)
            {
                error = waiting::last(py, error, self.perform(py, &release, caller)?);
            }
            if error.is_some() || !operation.retry() {
                return error.map_or_else(|| self.outcome(operation), Err);
            }
        }
    }

    fn outcome(&self, operation: &Operation) -> PyResult<Outcome> {
        operation.job.outcome(&self.names, &self.counts)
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
    fn waiting(&self) -> usize {
        self.pool.current().waiting()
    }

    /// Keeps no idle connections from now on, unless another engine shares them. Operations still work.
    fn close(&self) {
        self.pool.close();
    }

    /// Identifies the masters. Engines of the same process that share sessions have the same number.
    #[getter]
    fn pool_id(&self) -> usize {
        Arc::as_ptr(self.pool.current()).addr()
    }

    /// Makes a lease of a lock that this engine has acquired.
    fn lease(&self, operation: &Operation, outcome: &Outcome) -> PyResult<LeaseState> {
        let (Some(request), Some(lock_state), Some(end)) =
            (operation.job.request(), &outcome.lock_state, outcome.expires_at)
        else {
            return Err(PyValueError::new_err("expected the outcome of a grant"));
        };
        self.counts.wait.record(operation.job.elapsed());
        let ttl = Ttl { ms: request.ttl_ms, drift_ms: request.drift_ms };
        let (now, (later_ttl, min_hold)) = (BootClock.now(), operation.min_hold.unwrap_or((ttl, Duration::ZERO)));
        let state = Lease::new(now, ttl, end).with_ttl(later_ttl);
        let lease = LeaseState::of(
            Arc::clone(lock_state),
            request.quorum,
            state,
            Arc::clone(&self.pool),
            Arc::clone(&self.counts),
        );
        lease.lease().set_min_hold(now, min_hold);
        Ok(lease)
    }

    /// Logs what was noticed about the masters since the last call. An error in a log handler must not cost a caller
    /// its lock, so it is not raised. An exception that is to end the program is raised after everything is logged.
    fn write_log(&self, py: Python<'_>) -> PyResult<()> {
        Self::write(self.log.bind(py), self.pool.current().event_log())
    }
}

impl Engine {
    pub(super) fn write(log: &Bound<'_, PyAny>, event_log: &EventLog) -> PyResult<()> {
        let py = log.py();
        let mut result = debug_log::flush(py);
        for (level, message) in event_log.take() {
            match debug_log::run_handlers(|| log.call1((level as i32, message)).map(drop)) {
                Err(error) if error.is_instance_of::<PyException>(py) => {
                    error.write_unraisable(py, Some(log));
                }
                Err(error) => result = result.and(Err(error)),
                Ok(()) => {}
            }
        }
        result
    }

    /// Runs an operation to its end. Returns the exception to raise, if there is one. `Err` in a forked child.
    fn perform(&self, py: Python<'_>, operation: &Operation, caller: Caller<'_>) -> PyResult<Option<PyErr>> {
        let (pool, job) = (caller.pool, &operation.job);
        let ended = match waiting::patched_select(py)? {
            None => py.detach(|| run(pool, job, DEFAULT_TIMEOUT, blocking::host_waker, caller.detached())),
            // Do not wait for another thread's session: other greenlets, and threads that want the interpreter, would
            // wait, too.
            Some(select) => {
                let wait = waiting::chained(|sources, timeout| caller.through(&select, sources, timeout));
                run(pool, job, Duration::ZERO, || None, wait)
            }
        };
        let error = match ended {
            Completion::Finished(()) => None,
            Completion::Interrupted((), error) => Some(error),
            Completion::Forked(error) => return Err(error),
        };
        Ok(waiting::last(py, error, Self::write(self.log.bind(py), pool.event_log()).err()))
    }
}

/// Runs a job in this thread, or in the driver while it waits for a lock. See [`ProcessPool::perform`].
fn run(
    pool: &Arc<ProcessPool>,
    job: &Arc<Job>,
    answer_timeout: Duration,
    host_waker: fn() -> Option<HostWaker>,
    wait: impl FnMut(&[Arc<Source>], Duration) -> PyResult<()>,
) -> Completion<(), PyErr> {
    if let Some(request) = job.rest() {
        return pool
            .acquire(&request, host_waker, wait)
            .map(|result| job.finish(Outcome::acquired(result, job.quorum)));
    }
    let (key, job) = (job.lock_state().map(|lock_state| &lock_state.key[..]), Arc::clone(job));
    pool.perform(key, answer_timeout, host_waker, |masters, cancel| job.perform(masters, cancel), wait)
}

/// Drops what belongs to the parent process, in a child that was just forked.
#[pyfunction]
pub(super) fn forget_parents() {
    shared::forget_parents();
    driver::forget_parents();
}

/// Closes the connections to masters that no engine uses any more. With `used_too`, later engines share nothing with
/// the present ones.
#[pyfunction]
#[pyo3(signature = (*, used_too = false))]
pub(super) fn close_unused(py: Python<'_>, used_too: bool) {
    py.detach(|| if used_too { shared::forget_all() } else { shared::close_all_unused() });
}
