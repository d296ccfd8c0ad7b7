//! `_redlock.Hold` and `_redlock.Slot`: who holds a lease, and which lease a mutex has.
//!
//! Each `with` block and each call of `acquire` has one hold on a lease. A lease has several holds only if a reentrant
//! mutex is entered again, and it is released with its last hold. Each method changes the state in one step, so no
//! signal handler and no other thread sees half of a change.
//!
//! - Callers that share a mutex wait in the engine like any others. If one acquires the lock while the mutex still has
//!   a lease, that lease is lost. If only `with` blocks hold the lost lease, the caller becomes their *successor*,
//!   because each block ends its own hold. `release()` and a manual `__exit__` cannot name a hold, so after `acquire()`
//!   or a manual `__enter__`, the caller releases its lock again and waits until the lost hold ends.
//! - Code that runs for a lost block never sees a successor's lease: see [`Slot::lease`].
//! - Letting go is one step in Rust. For a block, it happens before any Python code in which a signal handler could
//!   raise. If the holder has not sent the release 200 ms later, the driver does. A block also ends if its event loop
//!   is closed.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit, intern};

use crate::python::lease::{HoldId, LeaseState};
use crate::python::operation::Operation;
use crate::python::owner::{ContextToken, Record, Runner};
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

/// The leases of a mutex that have a hold. All but the newest are lost, and only blocks hold them.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Slot {
    is_reentrant: bool,
    /// The oldest first. Those without a hold are removed when one is added.
    occupants: Mutex<Vec<Py<Occupant>>>,
    /// Identifies this mutex in the [`Record`] of a context.
    id: Arc<()>,
}

#[pyclass(frozen, module = "redlock._redlock")]
struct Occupant {
    /// The `Lease` or `AsyncLease`.
    lease: Py<PyAny>,
    state: Py<LeaseState>,
    /// Whether a manual call to `__enter__` acquired the lease.
    is_manual: bool,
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

    /// Whether the lease has ended, and only `with` blocks hold it.
    fn makes_way(&self) -> bool {
        let state = self.state.get();
        let has_only_blocks = || state.with_holds(|holds| holds.iter().all(|id| id.is_block)) != Some(false);
        !self.is_manual && state.end_reason().is_some() && has_only_blocks()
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
        Self { is_reentrant, occupants: Mutex::default(), id: Arc::default() }
    }

    /// The lease that the caller entered or inherited; `None` if that was a lost block that has exited. Any other
    /// caller sees the oldest lease that has a hold, because a plain thread may be working for an open lost block.
    #[getter]
    fn lease(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let occupants = self.held(py);
        for owner in Record::get(py)?.iter().rev() {
            if let Some(own) = occupants.iter().find(|occupant| Arc::ptr_eq(&occupant.get().state.get().owner, owner)) {
                return Ok(Some(own.get().lease.clone_ref(py)));
            }
            if owner.may_be_lost() && owner.slot.get().is_some_and(|slot| slot.as_ptr() == Arc::as_ptr(&self.id)) {
                return Ok(None);
            }
        }
        Ok(occupants.first().map(|occupant| occupant.get().lease.clone_ref(py)))
    }

    /// The lease that keeps the caller out. The caller's own lost block does, since both would have the same context.
    #[getter]
    fn occupant(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let found =
            self.find(py, |occupant| Ok(!occupant.makes_way() || occupant.state.get().owner.is_current(py)?))?;
        Ok(found.map(|occupant| occupant.get().lease.clone_ref(py)))
    }

    /// Puts a lease that was just granted here. Returns `false` if another one does not make way.
    fn claim(&self, py: Python<'_>, lease: Py<PyAny>, state: Py<LeaseState>, hold: &Hold) -> PyResult<bool> {
        _ = state.get().owner.slot.set(Arc::downgrade(&self.id));
        let context = self.is_reentrant.then(|| ContextToken::current(py)).transpose()?;
        let occupant = Py::new(py, Occupant { lease, state, is_manual: hold.is_unpaired_block(), context })?;
        let mut occupants = lock(&self.occupants);
        let ended: Vec<_> = occupants.extract_if(.., |other| !other.get().is_held()).collect();
        let is_free = occupants.iter().all(|other| other.get().makes_way());
        occupants.extend(is_free.then(|| occupant.clone_ref(py)));
        drop(occupants); // first, since the end of a lease may run Python code
        drop(ended);
        Ok(is_free)
    }

    /// Adds a hold to the lease and returns that, if the caller may enter again.
    fn reenter(&self, py: Python<'_>, hold: &Hold) -> PyResult<Option<Py<PyAny>>> {
        let Some(occupant) = self.find(py, |occupant| occupant.is_owned_by_caller(py))? else { return Ok(None) };
        let occupant = occupant.get();
        let add = |holds: &mut Vec<HoldId>| (!holds.is_empty()).then(|| holds.push(hold.id));
        if occupant.state.get().with_holds(add).flatten().is_none() {
            return Ok(None);
        }
        hold.attach(occupant.state.clone_ref(py));
        Ok(Some(occupant.lease.clone_ref(py)))
    }

    /// Ends the hold of the last call of `acquire`. Returns its lease, and the result of [`Hold::end`].
    fn prepare_release(&self, py: Python<'_>) -> PyResult<(Py<PyAny>, Option<Operation>)> {
        let refusal = |why| PyRuntimeError::new_err(format!("cannot release the mutex: {why}"));
        let occupant = self.own_or_newest(py)?.ok_or_else(|| refusal("it is not held"))?;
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
        self.occupants.try_lock().map_or(Ok(()), |occupants| occupants.iter().try_for_each(|each| visit.call(each)))
    }
}

impl Slot {
    /// The lease that a manual call to `__exit__` releases.
    pub(super) fn lease_to_exit(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        Ok(self.own_or_newest(py)?.map(|occupant| occupant.get().lease.clone_ref(py)))
    }

    /// The occupant that the caller acquired, or else the only one that another caller can release.
    fn own_or_newest(&self, py: Python<'_>) -> PyResult<Option<Py<Occupant>>> {
        let own = self.find(py, |occupant| occupant.state.get().owner.is_current(py))?;
        Ok(own.or_else(|| self.held(py).pop()))
    }

    /// The occupants that have a hold, the oldest first.
    fn held(&self, py: Python<'_>) -> Vec<Py<Occupant>> {
        lock(&self.occupants).iter().filter(|each| each.get().is_held()).map(|each| each.clone_ref(py)).collect()
    }

    /// The oldest occupant that has a hold, and that `is_wanted`.
    fn find(&self, py: Python<'_>, is_wanted: impl Fn(&Occupant) -> PyResult<bool>) -> PyResult<Option<Py<Occupant>>> {
        for occupant in self.held(py) {
            if is_wanted(occupant.get())? {
                return Ok(Some(occupant));
            }
        }
        Ok(None)
    }
}
