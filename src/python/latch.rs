//! `_redlock.Latch`: a one-shot event for threads and greenlets.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::sync::SetOnce;

use crate::host::pool::Pool;
use crate::python::waiting;

/// A pool with no masters, whose sessions are used only for waiting.
static POOL: LazyLock<Pool> = LazyLock::new(Pool::default);

/// A one-shot event. Unlike `threading.Event`, a latch is safe to open from a signal handler, and a waiting greenlet
/// yields even if `threading` is not monkey-patched.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Latch(Arc<SetOnce<()>>);

#[pymethods]
impl Latch {
    #[new]
    fn new() -> Self {
        Self(Arc::default())
    }

    fn open(&self) {
        _ = self.0.set(());
    }

    fn wait(&self, py: Python<'_>, seconds: f64) -> PyResult<()> {
        let latch = Arc::clone(&self.0);
        let timeout = Duration::try_from_secs_f64(seconds).unwrap_or_default();
        let pool = POOL.current();
        let opened = async move {
            latch.wait().await;
        };
        match waiting::wait_for(py, pool, timeout, opened) {
            // Another greenlet forked. Unlike an operation, this wait can simply return early in the child.
            Err(error) if !pool.is_current() && error.is_instance_of::<PyRuntimeError>(py) => Ok(()),
            result => result,
        }
    }
}
