//! `_redlock.ExitMethod` and `_redlock.Exit`: the end of a `with` block.
//!
//! A signal handler may raise before the first line of any Python function. So, as with `threading.Lock`, native code
//! ends the hold. The release that follows may run hooks and the caller's clients, and those must not run below a Rust
//! frame: at exit, Python ends a daemon thread by unwinding its stack. So `__exit__` calls a class, whose native
//! `__new__` ends the hold, and whose `__init__` in Python then sends the release.

use std::cell::Cell;
use std::sync::atomic::Ordering;

use pyo3::exceptions::PyRuntimeError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyTuple, PyWeakrefReference};

use crate::python::hold::{Hold, Slot};
use crate::python::operation::Operation;

thread_local! {
    /// The hold of this thread's last lookup of an `__exit__`, and the address of the object or class that it was on.
    static LOOKED_UP: Cell<Option<(Py<PyWeakrefReference>, usize)>> = const { Cell::new(None) };
}

/// An `__exit__` that knows its own hold.
///
/// A `with` statement looks `__exit__` up before it calls `__enter__`, and `ExitStack` does the same on the class. Each
/// lookup makes a hold, which [`entering`] passes to that call. So a block ends its own permit of a shared semaphore,
/// even in another thread, as in `FastAPI`'s dependencies.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct ExitMethod {
    exit_class: Py<PyAny>,
    partial: Py<PyAny>,
}

#[pymethods]
impl ExitMethod {
    #[new]
    fn new(py: Python<'_>, exit_class: Py<PyAny>) -> PyResult<Self> {
        Ok(Self { exit_class, partial: py.import("functools")?.getattr("partial")?.unbind() })
    }

    fn __get__(&self, py: Python<'_>, owner: &Bound<'_, PyAny>, class: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let hold = Bound::new(py, Hold::new(true))?;
        let (looked_up_on, exit) = if owner.is_none() {
            (class, self.partial.call1(py, (&self.exit_class, &hold)))
        } else {
            (owner, self.partial.call1(py, (&self.exit_class, &hold, owner)))
        };
        LOOKED_UP.set(Some((PyWeakrefReference::new(&hold)?.unbind(), looked_up_on.as_ptr().addr())));
        exit
    }
}

/// Returns the hold for which `owner.__enter__` is called now. If that is called directly, no exit knows the hold.
#[pyfunction]
pub(super) fn entering<'py>(owner: &Bound<'py, PyAny>) -> PyResult<Bound<'py, Hold>> {
    let addresses = [owner.as_ptr().addr(), owner.get_type().as_ptr().addr()];
    if let Some((hold, _)) = LOOKED_UP.take().filter(|(_, address)| addresses.contains(address))
        && let Some(hold) = hold.bind(owner.py()).upgrade_as::<Hold>()?
    {
        hold.get().pair_with(owner);
        return Ok(hold);
    }
    Bound::new(owner.py(), Hold::new(true))
}

/// A block whose hold has ended. `_redlock.pyi` documents the attributes.
#[pyclass(frozen, subclass, get_all, module = "redlock._redlock")]
pub(super) struct Exit {
    lease: Py<PyAny>,
    release: Option<Py<Operation>>,
    reason: Option<&'static str>,
    duration: f64,
}

#[pymethods]
impl Exit {
    #[new]
    #[pyo3(signature = (hold, owner, *error))]
    #[expect(unused_variables, reason = "`__init__` gets the same arguments")]
    fn new(py: Python<'_>, hold: &Hold, owner: &Bound<'_, PyAny>, error: &Bound<'_, PyTuple>) -> PyResult<Self> {
        let newest;
        let hold = if hold.unpair_from(owner) {
            Some(hold)
        } else {
            newest = newest_hold(owner)?;
            newest.as_ref()
        };
        let Some((hold, (lease, state))) = hold.and_then(|hold| Some((hold, hold.held(py)?))) else {
            return Err(PyRuntimeError::new_err("cannot leave the block of a lock that was not entered"));
        };
        let reason = state.get().end_reason();
        state.get().owner.may_be_lost.store(true, Ordering::Relaxed);
        let release = hold.end(py).map(|release| Py::new(py, release)).transpose()?;
        Ok(Self { lease, release, reason, duration: state.get().age() })
    }

    /// As the result of `__exit__`, it suppresses no exception.
    #[expect(clippy::unused_self, reason = "Python calls it on the instance")]
    const fn __bool__(&self) -> bool {
        false
    }
}

/// The hold that an exit ends if it is called directly: the newest one of a lease, or of the lease in the slot of a lock.
fn newest_hold(owner: &Bound<'_, PyAny>) -> PyResult<Option<Hold>> {
    LOOKED_UP.take(); // another greenlet must not take this lookup for its own
    let lease = match owner.getattr_opt(intern!(owner.py(), "_slot"))? {
        Some(slot) => slot.cast::<Slot>()?.get().lease_to_exit(owner.py())?,
        None => Some(owner.clone().unbind()),
    };
    lease.map_or(Ok(None), |lease| Hold::last_of(lease.bind(owner.py())))
}
