//! Tells the callers of a process apart: by their thread, task or greenlet, and by their `contextvars` context.

use std::sync::Mutex;
use std::thread::{self, ThreadId};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;
use pyo3::{PyTraverseError, PyVisit, intern};

use crate::runtime::lock;

/// `sys.modules`, and a context variable with the number of the last hold that has acquired a lease in a context.
static TOOLS: PyOnceLock<(Py<PyDict>, Py<PyAny>)> = PyOnceLock::new();

/// Looks these up. The first call must come while the interpreter can still import.
pub(super) fn tools(py: Python<'_>) -> PyResult<&(Py<PyDict>, Py<PyAny>)> {
    TOOLS.get_or_try_init(py, || {
        let last_hold = py.import("contextvars")?.call_method1("ContextVar", ("redlock.last_hold",))?;
        Ok((py.import("sys")?.getattr("modules")?.extract()?, last_hold.unbind()))
    })
}

/// The number of the last hold that has acquired a lease in the caller's context, or 0.
pub(super) fn last_hold(py: Python<'_>) -> PyResult<u64> {
    tools(py)?.1.call_method1(py, intern!(py, "get"), (0,))?.extract(py)
}

fn set_last_hold(py: Python<'_>, number: u64) -> PyResult<Py<PyAny>> {
    tools(py)?.1.call_method1(py, intern!(py, "set"), (number,))
}

/// What runs the caller's code.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Runner {
    Thread(ThreadId),
    /// An asyncio task, by its address.
    Task(usize),
    /// A greenlet, by its address.
    Greenlet(usize),
}

impl Runner {
    pub(super) fn current(py: Python<'_>) -> PyResult<Self> {
        let modules = tools(py)?.0.bind(py);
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

/// The caller that has acquired a lease.
pub(super) struct Owner {
    pub(super) runner: Runner,
    thread: ThreadId,
    pub(super) hold: u64,
}

impl Owner {
    /// The current caller, which acquires a lease for the hold with this number.
    pub(super) fn current(py: Python<'_>, hold: u64) -> PyResult<Self> {
        set_last_hold(py, hold)?;
        Ok(Self { runner: Runner::current(py)?, thread: thread::current().id(), hold })
    }

    /// Whether the current caller may have inherited the context of this one, as a task that it has started does. A
    /// caller that has acquired any later lease looks the same.
    pub(super) fn may_be_ancestor(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(last_hold(py)? >= self.hold)
    }

    /// Whether this is the current caller. The requests of a web server share threads, but not contexts.
    pub(super) fn is_current(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.runner == Runner::current(py)? && self.may_be_ancestor(py)?)
    }

    /// Whether this caller seems unable to go on while the current one waits. `blocks` says whether that wait blocks
    /// the thread. This only decides about a warning.
    pub(super) fn is_held_up(&self, py: Python<'_>, blocks: bool) -> PyResult<bool> {
        let is_same_thread = self.thread == thread::current().id();
        Ok(match (self.runner, Runner::current(py)?) {
            // It is the current caller, or has called it in a copy of its context.
            (own, current) if own == current => self.may_be_ancestor(py)?,
            (Runner::Thread(_), Runner::Task(_)) => is_same_thread, // it runs the event loop
            (Runner::Task(_), _) => is_same_thread && blocks,
            _ => false,
        })
    }
}

/// Identifies a context, and not its copies. Python accepts a `contextvars.Token` only in the context that made it.
pub(super) struct ContextToken(Mutex<Py<PyAny>>);

impl ContextToken {
    pub(super) fn current(py: Python<'_>) -> PyResult<Self> {
        Ok(Self(Mutex::new(set_last_hold(py, last_hold(py)?)?)))
    }

    /// Only the runner that has made this token may ask, since each question replaces it.
    pub(super) fn is_current(&self, py: Python<'_>) -> PyResult<bool> {
        let number = last_hold(py)?;
        let token = lock(&self.0).clone_ref(py);
        match tools(py)?.1.call_method1(py, intern!(py, "reset"), (&token,)) {
            Ok(_) => set_last_hold(py, number).map(|fresh| *lock(&self.0) = fresh).map(|()| true),
            Err(error) if error.is_instance_of::<PyValueError>(py) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(super) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.0.try_lock().map_or(Ok(()), |token| visit.call(&*token))
    }
}
