//! `_redlock.Hold` and `_redlock.Slot`: who holds a lease, and which lease a mutex has.
//!
//! Each `with` block and each call of `acquire` has one hold on a lease. A lease has several holds only if a reentrant
//! mutex is entered again, and it is released with its last hold. Each method changes the state in one step, so no
//! signal handler and no other thread sees half of a change.
//!
//! - A mutex has at most one lease, also after a loss. Callers that share it wait in the engine as all others do. If
//!   one of them gets a grant while the mutex still has a lease, that lease is lost. The caller gives its grant back,
//!   and waits until the holder has let go.
//! - Letting go is one step in Rust. For a block, it happens before any Python code in which a signal handler could
//!   raise. If the holder has not sent the release 200 ms later, the driver does. A block also ends if its event loop
//!   is closed.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit, intern};

use crate::python::lease::{HoldId, LeaseState};
use crate::python::operation::Operation;
use crate::python::owner::{ContextToken, Runner};
use crate::runtime::lock;

/// The hold of one block or of one call of `acquire`. It exists before its lease, so an exception can always undo it.
#[pyclass(frozen, weakref, module = "redlock._redlock")]
pub(super) struct Hold {
    pub(super) id: HoldId,
    state: Mutex<Option<Py<LeaseState>>>,
    /// The `Lease` or `AsyncLease` of that state. It lives as long as the block.
    lease: Mutex<Option<Py<PyAny>>>,
    /// The address of the lock or lease whose `__exit__` knows this hold, or 0.
    paired_with: AtomicUsize,
}

#[pymethods]
impl Hold {
    #[new]
    pub(super) fn new(is_block: bool) -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let id = HoldId { number: LAST.fetch_add(1, Ordering::Relaxed) + 1, is_block };
        Self { id, state: Mutex::default(), lease: Mutex::default(), paired_with: AtomicUsize::new(0) }
    }

    /// The newest hold of a lease.
    #[staticmethod]
    pub(super) fn last_of(lease: &Bound<'_, PyAny>) -> PyResult<Option<Self>> {
        let state: Py<LeaseState> = lease.getattr(intern!(lease.py(), "_state"))?.extract()?;
        let id = state.get().with_holds(|holds| holds.last().copied()).flatten();
        let (state, lease) = (Some(state).into(), Some(lease.clone().unbind()).into());
        Ok(id.map(|id| Self { id, state, lease, paired_with: AtomicUsize::new(0) }))
    }

    #[getter]
    const fn is_block(&self) -> bool {
        self.id.is_block
    }

    #[getter]
    fn is_unpaired_block(&self) -> bool {
        self.id.is_block && self.paired_with.load(Ordering::Relaxed) == 0
    }

    fn keep(&self, lease: Py<PyAny>) {
        let _old = lock(&self.lease).replace(lease);
    }

    /// Takes the place of the last hold of a call of `acquire`. Returns `false` if there is none.
    fn take_over(&self, state: Py<LeaseState>) -> bool {
        let replace = |holds: &mut Vec<HoldId>| holds.iter_mut().rfind(|id| !id.is_block).map(|id| *id = self.id);
        let is_taken = state.get().with_holds(replace).flatten().is_some();
        *lock(&self.state) = is_taken.then_some(state);
        is_taken
    }

    /// Ends this hold. Returns the release of its lease, if no hold is left and no release has ended.
    pub(super) fn end(&self, py: Python<'_>) -> Option<Operation> {
        let state = lock(&self.state).take()?;
        state.get().end_holds(py, |id| *id == self.id)
    }

    /// Ends a hold that its caller did not get, so `min_hold` does not apply. It can then be used again.
    fn undo(&self, py: Python<'_>) -> Option<Operation> {
        let state = lock(&self.state).as_ref()?.clone_ref(py);
        if state.get().with_holds(|holds| *holds == [self.id])? {
            state.get().reduce_min_hold(f64::INFINITY);
        }
        self.end(py)
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.lease.try_lock().map_or(Ok(()), |lease| visit.call(&*lease))
    }
}

impl Hold {
    pub(super) fn attach(&self, state: Py<LeaseState>) {
        *lock(&self.state) = Some(state);
    }

    /// Its lease and the state of that, while its block runs.
    pub(super) fn held(&self, py: Python<'_>) -> Option<(Py<PyAny>, Py<LeaseState>)> {
        Some((lock(&self.lease).as_ref()?.clone_ref(py), lock(&self.state).as_ref()?.clone_ref(py)))
    }

    pub(super) fn pair_with(&self, owner: &Bound<'_, PyAny>) {
        self.paired_with.store(owner.as_ptr().addr(), Ordering::Relaxed);
    }

    /// Returns whether `owner` was entered for this hold, once.
    pub(super) fn unpair_from(&self, owner: &Bound<'_, PyAny>) -> bool {
        self.paired_with.swap(0, Ordering::Relaxed) == owner.as_ptr().addr()
    }
}

/// The place for the one lease of a mutex. It is taken for as long as that lease has a hold, also after a loss.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Slot {
    is_reentrant: bool,
    last: Mutex<Option<Py<Occupant>>>,
}

#[pyclass(frozen, module = "redlock._redlock")]
struct Occupant {
    /// The `Lease` or `AsyncLease`.
    lease: Py<PyAny>,
    state: Py<LeaseState>,
    /// The context that has acquired the lease, if the mutex is reentrant.
    context: Option<ContextToken>,
}

#[pymethods]
impl Occupant {
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.lease)?;
        self.context.as_ref().map_or(Ok(()), |context| context.traverse(&visit))
    }
}

impl Occupant {
    fn is_held(&self) -> bool {
        self.state.get().with_holds(|holds| !holds.is_empty()) == Some(true)
    }

    /// Whether the caller may enter again. Several callers can share a thread, as the requests of a web server do in a
    /// pool of threads, and tasks can share a context. So both must be the same.
    fn is_owned_by_caller(&self, py: Python<'_>) -> PyResult<bool> {
        let Some(context) = &self.context else { return Ok(false) };
        Ok(self.state.get().owner.runner == Runner::current(py)? && context.is_current(py)?)
    }
}

#[pymethods]
impl Slot {
    #[new]
    fn new(is_reentrant: bool) -> Self {
        Self { is_reentrant, last: Mutex::default() }
    }

    #[getter]
    pub(super) fn lease(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        self.occupant(py).map(|occupant| occupant.get().lease.clone_ref(py))
    }

    /// Puts a lease that was just granted here. Returns `false` if another one is here.
    fn claim(&self, py: Python<'_>, lease: Py<PyAny>, state: Py<LeaseState>) -> PyResult<bool> {
        let context = self.is_reentrant.then(|| ContextToken::current(py)).transpose()?;
        let mut occupant = Some(Py::new(py, Occupant { lease, state, context })?);
        let mut last = lock(&self.last);
        let is_free = !last.as_ref().is_some_and(|last| last.get().is_held());
        if is_free {
            std::mem::swap(&mut *last, &mut occupant);
        }
        drop(last); // first, since the end of a lease may run Python code
        Ok(is_free)
    }

    /// Adds a hold to the lease and returns that, if the caller may enter again.
    fn reenter(&self, py: Python<'_>, hold: &Hold) -> PyResult<Option<Py<PyAny>>> {
        let Some(occupant) = self.occupant(py) else { return Ok(None) };
        let occupant = occupant.get();
        let add = |holds: &mut Vec<HoldId>| (!holds.is_empty()).then(|| holds.push(hold.id));
        if !occupant.is_owned_by_caller(py)? || occupant.state.get().with_holds(add).flatten().is_none() {
            return Ok(None);
        }
        hold.attach(occupant.state.clone_ref(py));
        Ok(Some(occupant.lease.clone_ref(py)))
    }

    /// Ends the hold of the last call of `acquire`. Returns its lease, and the result of [`Hold::end`].
    fn let_go(&self, py: Python<'_>) -> PyResult<(Py<PyAny>, Option<Operation>)> {
        let refusal = |why| PyRuntimeError::new_err(format!("cannot release the mutex: {why}"));
        let occupant = self.occupant(py).ok_or_else(|| refusal("it is not held"))?;
        let occupant = occupant.get();
        let state = occupant.state.get();
        if self.is_reentrant && !occupant.is_owned_by_caller(py)? {
            return Err(refusal(
                "it is reentrant, and another thread, task or context holds it; a with block may end anywhere",
            ));
        }
        let remove = |holds: &mut Vec<HoldId>| holds.iter().rposition(|id| !id.is_block).map(|last| holds.remove(last));
        state
            .with_holds(remove)
            .flatten()
            .ok_or_else(|| refusal("a with block holds it, and releases it at its end"))?;
        Ok((occupant.lease.clone_ref(py), state.end_holds(py, |_| false)))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.last.try_lock().map_or(Ok(()), |last| visit.call(&*last))
    }
}

impl Slot {
    fn occupant(&self, py: Python<'_>) -> Option<Py<Occupant>> {
        lock(&self.last).as_ref().filter(|last| last.get().is_held()).map(|last| last.clone_ref(py))
    }
}
