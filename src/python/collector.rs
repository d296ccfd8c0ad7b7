//! Tracks whether the caller is a finalizer that Python's garbage collector is running.
//!
//! The collector closes abandoned generators and calls `__del__`, either of which can release a lock. Before Python
//! 3.12 it does so at any allocation, even inside `ContextVar.set`, and the interpreter then crashes if that context is
//! written again. So **a finalizer never writes a context variable**, on any version.

use std::cell::Cell;

use pyo3::prelude::*;

/// Whether the current thread is running a collection.
#[derive(Clone, Copy)]
enum Collection {
    Idle,
    /// No finalizer has called this library yet.
    Started,
    /// Finalizers run in the greenlet with this address, if any. Other greenlets run while one of them waits for Redis.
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
            COLLECTION.set(Collection::InGreenlet(current_greenlet(py).ok()));
            true
        }
        Collection::InGreenlet(collector) => collector == current_greenlet(py).ok(),
    }
}

/// Returns the address of the current greenlet. Fails unless the program has imported `greenlet`.
fn current_greenlet(py: Python<'_>) -> PyResult<usize> {
    let module = py.import("sys")?.getattr("modules")?.get_item("greenlet")?;
    Ok(module.call_method0("getcurrent")?.as_ptr().addr())
}

/// The entry in `gc.callbacks`. It is native, because a Python function there could swallow a `KeyboardInterrupt`.
#[pyfunction]
fn record_phase(phase: &str, _info: &Bound<'_, PyAny>) {
    COLLECTION.set(if phase == "start" { Collection::Started } else { Collection::Idle });
}

/// Subscribes to the start and the end of each collection.
pub(super) fn install(module: &Bound<'_, PyModule>) -> PyResult<()> {
    let callbacks = module.py().import("gc")?.getattr("callbacks")?;
    callbacks.call_method1("append", (wrap_pyfunction!(record_phase, module)?,))?;
    Ok(())
}
