//! `_redlock.Engine`: the operations, for blocking callers.

use std::sync::Arc;
use std::time::Duration;

use pyo3::exceptions::{PyException, PyValueError};
use pyo3::prelude::*;

use crate::clock::{BootClock, Clock};
use crate::host::blocking::{self, Completion};
use crate::host::driver::{self, SessionSource};
use crate::host::shared::{self, SharedPool};
use crate::lease::Ttl;
use crate::master::health::{EventLog, Summary};
use crate::master::quarantine::Guards;
use crate::os::{Pid, getpid};
use crate::python::endpoint::Endpoint;
use crate::python::lease::{LeaseState, Renewals};
use crate::python::operation::{Kind, Operation};
use crate::python::outcome::{Held, Outcome};
use crate::python::waiting::{self, Caller};
use crate::quorum::DEFAULT_TIMEOUT;

/// Sessions to N masters, and the operations over them.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Engine {
    pub(super) pool: SharedPool,
    /// The process in which this was made, and how often the masters had failed by then: other managers may have used
    /// them.
    before: (Pid, Vec<Summary>),
    renewals: Arc<Renewals>,
    pub(super) log: Py<PyAny>,
}

#[pymethods]
impl Engine {
    #[new]
    #[pyo3(signature = (endpoints, log, restart_guard_ms = None, clock_guard = false, min_replicas = 0, *, shares = true))]
    #[expect(clippy::needless_pass_by_value, reason = "PyO3 extracts a Vec")]
    fn new(
        py: Python<'_>,
        endpoints: Vec<PyRef<'_, Endpoint>>,
        log: Py<PyAny>,
        restart_guard_ms: Option<u64>,
        clock_guard: bool,
        min_replicas: u32,
        shares: bool,
    ) -> PyResult<Self> {
        if endpoints.is_empty() {
            return Err(PyValueError::new_err("endpoints: expected at least one"));
        }
        let mut guards = Guards::new(restart_guard_ms.is_some(), clock_guard, restart_guard_ms.unwrap_or_default());
        guards.min_replicas = min_replicas;
        waiting::patched_select(py)?; // notes for event loops whether there are greenlets
        let endpoints = endpoints.iter().map(|endpoint| Arc::clone(&endpoint.0)).collect();
        let pool = if shares { SharedPool::of(endpoints, guards) } else { SharedPool::alone(endpoints, guards) };
        let before = (getpid(), pool.here().summaries());
        Ok(Self { pool, before, renewals: Arc::default(), log })
    }

    /// Runs an operation in this thread, and logs what was noticed about the masters. If an exception is raised, or if
    /// the validity is already over, a lock that was taken is released.
    fn run<'py>(&self, py: Python<'py>, operation: &Operation) -> PyResult<Bound<'py, PyAny>> {
        let caller = Caller::here(py, self.pool.here())?;
        let start = BootClock.now();
        let (outcome, reason) = self.perform(py, operation, caller)?;
        // This is the last moment at which an exception finds the lock in our hands. If it were raised later, the lock
        // would be lost with the result.
        let reason = reason.or_else(|| caller.check(py).err());
        // Everything that may take long is over: the log, and the wait for the interpreter.
        if reason.is_none() && !outcome.is_over(BootClock.now()) {
            return outcome.into_python(py);
        }
        let mut again = None;
        if let Some(claim) = outcome.taken()
            && caller.home.is_here()
        {
            // Run this to its end, even if another signal handler raises meanwhile. That exception is raised
            // afterwards.
            again = self.perform(py, &Operation::release_of(claim), caller)?.1;
        }
        match (waiting::last(py, reason, again), operation.rest(BootClock.now().since(start).as_secs_f64())) {
            (Some(error), _) => Err(error),
            (None, Some(rest)) => self.run(py, &rest),
            (None, None) => outcome.refused().into_python(py),
        }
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
        self.pool.here().summaries().into_iter().enumerate().map(facts).collect()
    }

    /// How many leases were extended, and how long
    /// the masters took to answer: the count of each bucket, and the sum in seconds.
    fn renewals(&self) -> (u64, Vec<u64>, f64) {
        self.renewals.read()
    }

    #[getter]
    fn waiting(&self) -> usize {
        self.pool.here().waiting()
    }

    /// Keeps no idle connections from now on, unless another engine shares them. Operations still work.
    fn close(&self) {
        self.pool.close();
    }

    /// Identifies the masters. Engines of the same process that share sessions have the same number.
    #[getter]
    fn home(&self) -> usize {
        Arc::as_ptr(self.pool.here()).addr()
    }

    /// Makes a lease of a lock that this engine has acquired.
    fn lease(&self, held: &Held, quorum: usize, ttl_ms: u64, drift_ms: u64) -> LeaseState {
        let (pool, renewals) = (Arc::clone(&self.pool), Arc::clone(&self.renewals));
        // The claim that was acquired, and no copy: other sessions may still work on it.
        LeaseState::of(held.claim(), quorum, Ttl { ms: ttl_ms, drift_ms }, held.expires_at(), pool, renewals)
    }

    /// Logs what was noticed about the masters since the last call. An error in a log handler must not cost a caller
    /// its lock, so it is not raised. An exception that is to end the program is raised after everything is logged.
    fn write_log(&self, py: Python<'_>) -> PyResult<()> {
        Self::write(self.log.bind(py), self.pool.here().event_log())
    }
}

impl Engine {
    pub(super) fn write(log: &Bound<'_, PyAny>, event_log: &EventLog) -> PyResult<()> {
        let py = log.py();
        let mut result = Ok(());
        for (level, message) in event_log.take() {
            match log.call1((level as i32, message)) {
                Err(error) if error.is_instance_of::<PyException>(py) => {
                    error.write_unraisable(py, Some(log));
                }
                Err(error) => result = result.and(Err(error)),
                Ok(_) => {}
            }
        }
        result
    }

    /// Runs an operation to its end. Returns its outcome, and the exception to raise, if there is one.
    fn perform(&self, py: Python<'_>, operation: &Operation, caller: Caller<'_>) -> PyResult<(Outcome, Option<PyErr>)> {
        let (home, key) = (caller.home, operation.key());
        let ended = match (waiting::patched_select(py)?, operation.kind()) {
            (None, Kind::Acquire(request)) => {
                py.detach(|| home.acquire(&request, blocking::alarm, caller.detached())).map(Outcome::Acquired)
            }
            // Wait for another thread's session no longer than a master may take to answer.
            (None, kind) => py.detach(|| {
                let work = |masters, cancel| kind.perform(masters, cancel);
                home.perform(key, DEFAULT_TIMEOUT, blocking::alarm, work, caller.detached())
            }),
            // Do not wait for another thread's session: other greenlets, and threads that want the interpreter, would
            // wait, too.
            (Some(select), kind) => {
                let wait = waiting::chained(|sources, timeout| caller.through(&select, sources, timeout));
                match kind {
                    Kind::Acquire(request) => home.acquire(&request, || None, wait).map(Outcome::Acquired),
                    kind => home.perform(
                        key,
                        Duration::ZERO,
                        || None,
                        |masters, cancel| kind.perform(masters, cancel),
                        wait,
                    ),
                }
            }
        };
        let (outcome, reason) = match ended {
            Completion::Finished(outcome) => (outcome, None),
            Completion::Interrupted(outcome, reason) => (outcome, Some(reason)),
            Completion::Forked(reason) => return Err(reason),
        };
        let logged = Self::write(self.log.bind(py), caller.home.event_log());
        Ok((outcome, waiting::last(py, reason, logged.err())))
    }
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
