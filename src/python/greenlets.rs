//! Decides whether a wait must yield to other greenlets, based on the monkey patches applied by gevent or eventlet.
//!
//! Any patch counts: a program that patches only `socket` still has greenlets that hold locks while others wait. The
//! wait uses the library's own `select` module, which is cooperative whether or not the standard one is patched.
//!
//! Once that module is imported, nothing here runs Python bytecode, so no signal handler can raise before a release.

use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::python::owner;

/// Whether Python threads were greenlets at the last call to [`cooperative_select`].
static ARE_THREADS_PATCHED: AtomicBool = AtomicBool::new(false);

/// Returns whether a new Python thread would be a greenlet, and so could run only in the starting native thread.
pub(super) fn are_threads_patched() -> bool {
    ARE_THREADS_PATCHED.load(Ordering::Relaxed)
}

/// Returns the `select` module to wait with, or `None` if the wait may block the current native thread.
///
/// A native thread without a hub has no other greenlets and may block, unless threads are patched. Starting a hub in
/// such a thread would be unsafe: at exit, Python unwinds any daemon thread that wakes up, Rust frames included.
pub(super) fn cooperative_select(py: Python<'_>) -> PyResult<Option<Bound<'_, PyAny>>> {
    select_if(py, |has_hub| has_hub || are_threads_patched())
}

/// Like [`cooperative_select`], but never starts a hub. For waits that cannot depend on a greenlet started later.
pub(super) fn select_of_existing_hub(py: Python<'_>) -> PyResult<Option<Bound<'_, PyAny>>> {
    select_if(py, |has_hub| has_hub)
}

/// Returns the `select` module of the library that applied patches, if there is one and the caller `must_yield`.
fn select_if<'py>(py: Python<'py>, must_yield: fn(bool) -> bool) -> PyResult<Option<Bound<'py, PyAny>>> {
    let modules = owner::globals(py)?.modules.bind(py);
    let attribute = |module: &Bound<'py, PyString>, name| match modules.get_item(module)? {
        Some(module) => module.getattr_opt(name),
        None => Ok(None),
    };
    let patches = |module, name| PyResult::Ok(attribute(module, name)?.filter(|all| all.len().is_ok_and(|n| n > 0)));

    // Hub detection relies on private names. If a library no longer has the name, assume that there is a hub.
    let (select, are_threads_patched, has_hub) =
        if let Some(patches) = patches(intern!(py, "gevent.monkey"), intern!(py, "saved"))? {
            let get_hub = attribute(intern!(py, "gevent.hub"), intern!(py, "_get_hub"))?;
            let has_hub = get_hub.map_or(Ok(true), |get_hub| get_hub.call0().map(|hub| !hub.is_none()))?;
            (intern!(py, "gevent.select"), patches.contains(intern!(py, "_thread"))?, has_hub)
        } else if let Some(patches) = patches(intern!(py, "eventlet.patcher"), intern!(py, "already_patched"))? {
            let local = attribute(intern!(py, "eventlet.hubs"), intern!(py, "_threadlocal"))?;
            let has_hub = local.map_or(Ok(true), |local| local.hasattr(intern!(py, "hub")))?;
            (intern!(py, "eventlet.green.select"), patches.contains(intern!(py, "thread"))?, has_hub)
        } else {
            return Ok(None);
        };
    ARE_THREADS_PATCHED.store(are_threads_patched, Ordering::Relaxed);
    if !must_yield(has_hub) {
        return Ok(None);
    }
    modules.get_item(select)?.map_or_else(|| py.import(select).map(Bound::into_any), Ok).map(Some)
}
