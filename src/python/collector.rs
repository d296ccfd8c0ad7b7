//! Tracks whether the caller is a finalizer that Python's garbage collector is running.
//!
//! The collector closes abandoned generators and calls `__del__`, either of which can release a lock. Before Python
//! 3.12 it does so at any allocation, even inside `ContextVar.set`, and the interpreter then crashes if that context is
//! written again. So **a finalizer never writes a context variable**, on any version.

use std::cell::Cell;

use pyo3::prelude::*;

thread_local! {
    static IS_COLLECTING: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the garbage collector is running in the current thread.
#[pyfunction]
pub(super) fn is_collecting() -> bool {
    IS_COLLECTING.get()
}

/// The entry in `gc.callbacks`. It is native, because a Python function there could swallow a `KeyboardInterrupt`.
#[pyfunction]
fn record_phase(phase: &str, _info: &Bound<'_, PyAny>) {
    IS_COLLECTING.set(phase == "start");
}

/// Subscribes to the start and the end of each collection.
pub(super) fn install(module: &Bound<'_, PyModule>) -> PyResult<()> {
    let callbacks = module.py().import("gc")?.getattr("callbacks")?;
    callbacks.call_method1("append", (wrap_pyfunction!(record_phase, module)?,))?;
    Ok(())
}
