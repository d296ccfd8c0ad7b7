//! `_redlock.Counters`: per-manager statistics. Uses atomics, because a fork could leave a mutex locked.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pyo3::prelude::*;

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

/// The statistics of one manager. A forked child starts from the parent's counts.
#[pyclass(frozen, weakref, module = "redlock._redlock")]
#[derive(Default)]
pub(super) struct Counters(pub(super) Arc<Counts>);

#[pymethods]
impl Counters {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    fn totals(&self) -> HashMap<&'static str, u64> {
        HashMap::from([
            ("acquired", self.0.acquired.get()),
            ("contended", self.0.contended.get()),
            ("unavailable", self.0.unavailable.get()),
            ("extended", self.0.extended.get()),
            ("lost", self.0.lost.get()),
            ("released", self.0.released.get()),
            ("unanswered_releases", self.0.unanswered_releases.get()),
        ])
    }
}
