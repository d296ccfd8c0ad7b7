//! `_redlock.Counters`: per-manager statistics. Uses atomics, because a fork could leave a mutex locked.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pyo3::prelude::*;

use crate::host::per_process::PerProcess;

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of one manager. See `redlock.Stats` for the meaning of each field.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) acquired: Counter,
    pub(super) contended: Counter,
    pub(super) unavailable: Counter,
    pub(super) extended: Counter,
    pub(super) lost: Counter,
    pub(super) released: Counter,
    pub(super) unanswered_releases: Counter,
}

/// The statistics of one manager. A forked child counts from zero.
#[pyclass(frozen, weakref, module = "redlock._redlock")]
pub(super) struct Counters(pub(super) Arc<PerProcess<Arc<Counts>>>);

#[pymethods]
impl Counters {
    #[new]
    fn new() -> Self {
        Self(Arc::new(PerProcess::new()))
    }

    fn totals(&self) -> HashMap<&'static str, u64> {
        let counts = self.0.current();
        HashMap::from([
            ("acquired", counts.acquired.get()),
            ("contended", counts.contended.get()),
            ("unavailable", counts.unavailable.get()),
            ("extended", counts.extended.get()),
            ("lost", counts.lost.get()),
            ("released", counts.released.get()),
            ("unanswered_releases", counts.unanswered_releases.get()),
        ])
    }
}
