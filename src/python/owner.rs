//! Records which caller acquired a lease: a thread, task or greenlet, and a `contextvars` context.
//!
//! Each context has a [`Record`] of the leases acquired there. A copy of the context, such as a child task's, inherits
//! the record. The acquiring context drops a lease from the record when the last hold ends. If a `with` block loses its
//! lease, a copy keeps that entry for as long as the mutex exists, so code that outlives the block never sees a later
//! lease.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::{self, ThreadId};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;
use pyo3::{PyTraverseError, PyVisit, intern};

use crate::runtime::lock;

/// Python objects that must stay available while the interpreter shuts down.
pub(super) struct Globals {
    /// `sys.modules`.
    pub(super) modules: Py<PyDict>,
    /// The context variable that holds the [`Record`].
    record: Py<PyAny>,
    /// The context variable that issues each [`ContextToken`].
    context: Py<PyAny>,
}

/// Returns the [`Globals`]. The first call must come before the interpreter shuts down.
pub(super) fn globals(py: Python<'_>) -> PyResult<&Globals> {
    static GLOBALS: PyOnceLock<Globals> = PyOnceLock::new();
    GLOBALS.get_or_try_init(py, || {
        let variable = |name| py.import("contextvars")?.call_method1("ContextVar", (name,)).map(Bound::unbind);
        let modules = py.import("sys")?.getattr("modules")?.extract()?;
        Ok(Globals { modules, record: variable("redlock.holds")?, context: variable("redlock.context")? })
    })
}

/// The leases that a context acquired or inherited, oldest first.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Record(Arc<[Arc<Owner>]>);

#[pymethods]
impl Record {
    fn __len__(&self) -> usize {
        self.0.len()
    }
}

impl Record {
    /// Returns the entries of the current context.
    pub(super) fn get(py: Python<'_>) -> PyResult<Arc<[Arc<Owner>]>> {
        let record = globals(py)?.record.bind(py).call_method1(intern!(py, "get"), (py.None(),))?;
        Ok(record.cast::<Self>().map(|record| Arc::clone(&record.get().0)).unwrap_or_default())
    }

    /// Replaces the record of the current context. Keeps only the held leases, and one lost block per live mutex.
    fn set(py: Python<'_>, mut owners: Vec<Arc<Owner>>) -> PyResult<()> {
        let mut lost_in = Vec::new();
        owners.retain(|owner| match owner.slot.get() {
            _ if owner.is_held.load(Relaxed) => true,
            Some(slot) if owner.may_be_lost() && slot.strong_count() > 0 && !lost_in.contains(&slot.as_ptr()) => {
                lost_in.push(slot.as_ptr());
                true
            }
            _ => false,
        });
        globals(py)?.record.call_method1(py, intern!(py, "set"), (Self(owners.into()),)).map(drop)
    }
}

/// The thread, task or greenlet that runs the caller's code.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Runner {
    Thread(ThreadId),
    /// An asyncio task, identified by address.
    Task(usize),
    /// A greenlet, identified by address.
    Greenlet(usize),
}

impl Runner {
    pub(super) fn current(py: Python<'_>) -> PyResult<Self> {
        let modules = globals(py)?.modules.bind(py);
        let call = |module, function| -> PyResult<Option<Bound<'_, PyAny>>> {
            let function = modules.get_item(module)?.map(|module| module.getattr_opt(function)).transpose()?.flatten();
            Ok(function.map(|function| function.call0()).transpose()?.filter(|result| !result.is_none()))
        };
        if call(intern!(py, "asyncio"), intern!(py, "_get_running_loop"))?.is_some()
            && let Some(task) = call(intern!(py, "asyncio"), intern!(py, "current_task"))?
        {
            return Ok(Self::Task(task.as_ptr().addr()));
        }
        Ok(match call(intern!(py, "greenlet"), intern!(py, "getcurrent"))? {
            Some(greenlet) if !greenlet.getattr(intern!(py, "parent"))?.is_none() => {
                Self::Greenlet(greenlet.as_ptr().addr())
            }
            _ => Self::Thread(thread::current().id()),
        })
    }
}

/// The caller that acquired a lease. Does not keep the lease or the mutex alive.
pub(super) struct Owner {
    pub(super) runner: Runner,
    thread: ThreadId,
    /// Identifies the mutex. Set when the lease enters the mutex's slot.
    pub(super) slot: OnceLock<Weak<()>>,
    /// Cleared when the last hold ends, or the lease is garbage-collected.
    pub(super) is_held: AtomicBool,
    /// Set when a block exits, and cleared when the release finishes without showing a loss.
    pub(super) may_be_lost: AtomicBool,
}

impl Owner {
    /// Creates an owner for the current caller, and adds it to the record of the current context.
    pub(super) fn record(py: Python<'_>) -> PyResult<Arc<Self>> {
        let (slot, may_be_lost) = Default::default();
        let (runner, thread) = (Runner::current(py)?, thread::current().id());
        let owner = Arc::new(Self { runner, thread, slot, is_held: true.into(), may_be_lost });
        let mut owners = Record::get(py)?.to_vec();
        owners.push(Arc::clone(&owner));
        Record::set(py, owners).map(|()| owner)
    }

    /// Records that the last hold ended, and removes this owner from the record of the current context.
    pub(super) fn forget(&self, py: Python<'_>) -> PyResult<()> {
        self.is_held.store(false, Relaxed);
        let mut owners = Record::get(py)?.to_vec();
        let Some(index) = owners.iter().rposition(|owner| std::ptr::eq(&raw const **owner, self)) else {
            return Ok(());
        };
        owners.remove(index);
        Record::set(py, owners)
    }

    pub(super) fn may_be_lost(&self) -> bool {
        self.may_be_lost.load(Relaxed)
    }

    /// Returns whether this owner is the current caller. Checks the context too, because web requests share threads but
    /// not contexts.
    pub(super) fn is_current(&self, py: Python<'_>) -> PyResult<bool> {
        let is_recorded = Record::get(py)?.iter().any(|owner| std::ptr::eq(&raw const **owner, self));
        Ok(is_recorded && self.runner == Runner::current(py)?)
    }

    /// Returns whether this owner appears unable to make progress while the current caller waits. `blocks` is whether
    /// that wait blocks the thread. Used only to decide whether to warn.
    pub(super) fn is_held_up(&self, py: Python<'_>, blocks: bool) -> PyResult<bool> {
        let is_same_thread = self.thread == thread::current().id();
        Ok(match (self.runner, Runner::current(py)?) {
            // The owner is the current caller, or invoked the current caller in a copied context.
            (own, current) if own == current => self.is_current(py)?,
            (Runner::Thread(_), Runner::Task(_)) => is_same_thread, // the owner runs the event loop
            (Runner::Task(_), _) => is_same_thread && blocks,
            _ => false,
        })
    }
}

/// Identifies one context, as distinct from any copies. Relies on Python accepting a `contextvars.Token` only in the
/// context that created the token.
pub(super) struct ContextToken(Mutex<Py<PyAny>>);

impl ContextToken {
    pub(super) fn current(py: Python<'_>) -> PyResult<Self> {
        Ok(Self(Mutex::new(globals(py)?.context.call_method1(py, intern!(py, "set"), (true,))?)))
    }

    /// Returns whether the token belongs to the current context. Only the runner that created the token may call this
    /// method, because each call replaces the token.
    pub(super) fn is_current(&self, py: Python<'_>) -> PyResult<bool> {
        let (variable, token) = (&globals(py)?.context, lock(&self.0).clone_ref(py));
        match variable.call_method1(py, intern!(py, "reset"), (&token,)) {
            Ok(_) => {
                *lock(&self.0) = variable.call_method1(py, intern!(py, "set"), (true,))?;
                Ok(true)
            }
            Err(error) if error.is_instance_of::<PyValueError>(py) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(super) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.0.try_lock().map_or(Ok(()), |token| visit.call(&*token))
    }
}
