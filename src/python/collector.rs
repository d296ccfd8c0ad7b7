//! Tracks whether the caller is a finalizer that Python's garbage collector is running.
//!
//! The collector closes abandoned generators and calls `__del__`, either of which can release a lock. Before Python
//! 3.12 it does so at any allocation, even inside `ContextVar.set`, and the interpreter then crashes if that context is
//! written again. So **a finalizer never writes a context variable**, on any version.

use std::cell::Cell;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;

/// `sys.modules`. Set by [`install`], because an import during a collection could run Python code.
static MODULES: PyOnceLock<Py<PyDict>> = PyOnceLock::new();

/// Whether the current thread is running a collection.
#[derive(Clone, Copy)]
enum Collection {
    Idle,
    /// The collector's greenlet is not known yet. The first caller of this library is taken for a finalizer.
    Started,
    /// Finalizers run in the greenlet with this address, if any. Other greenlets run whenever a finalizer yields.
    InGreenlet(Option<usize>),
}

thread_local! {
    static COLLECTION: Cell<Collection> = const { Cell::new(Collection::Idle) };
}

/// Returns whether the garbage collector is running the caller.
#[pyfunction]
pub(super) fn is_collecting(py: Python<'_>) -> bool {
    match COLLECTION.get() {
        Collection::Idle => false,
        Collection::Started => {
            COLLECTION.set(Collection::InGreenlet(current_greenlet(py)));
            true
        }
        Collection::InGreenlet(None) => true,
        Collection::InGreenlet(collector) => collector == current_greenlet(py),
    }
}

/// Returns the address of the current greenlet, or `None` unless the program has imported `greenlet`.
fn current_greenlet(py: Python<'_>) -> Option<usize> {
    let module = MODULES.get(py)?.bind(py).get_item(intern!(py, "greenlet")).ok()??;
    let greenlet = module.call_method0(intern!(py, "getcurrent")).ok()?;
    Some(greenlet.as_ptr().addr())
}

/// The entry in `gc.callbacks`. It is native, because a Python function there could swallow a `KeyboardInterrupt`.
#[pyfunction]
fn record_phase(py: Python<'_>, phase: &str, _info: &Bound<'_, PyAny>) {
    if phase != "start" {
        return COLLECTION.set(Collection::Idle);
    }
    COLLECTION.set(Collection::Started);
    if should_look_up_greenlet(py) {
        COLLECTION.set(Collection::InGreenlet(current_greenlet(py)));
    }
}

/// Returns whether to identify the collector's greenlet before any finalizer can yield.
///
/// `greenlet.getcurrent()` also finalizes the greenlets that other threads have dropped. Before Python 3.12, that can
/// cause the crash described above if greenlets share a context, which those of gevent and eventlet don't.
fn should_look_up_greenlet(py: Python<'_>) -> bool {
    let is_imported = |name| MODULES.get(py).is_some_and(|modules| modules.bind(py).contains(name).unwrap_or(false));
    py.version_info() >= (3, 12) || is_imported(intern!(py, "gevent")) || is_imported(intern!(py, "eventlet"))
}

/// Subscribes to the start and the end of each collection.
pub(super) fn install(module: &Bound<'_, PyModule>) -> PyResult<()> {
    MODULES.import(module.py(), "sys", "modules")?;
    let callbacks = module.py().import("gc")?.getattr("callbacks")?;
    callbacks.call_method1("append", (wrap_pyfunction!(record_phase, module)?,))?;
    Ok(())
}
