//! `_redlock.Counters`: what one manager has done. They have no mutex, since a fork could leave it locked.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pyo3::prelude::*;

/// The upper bounds of the buckets in seconds, from a round trip within a rack to a wait that a user notices.
const BOUNDS: [f64; 15] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0];

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, amount: impl Into<u64>) {
        self.0.fetch_add(amount.into(), Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub(super) struct Histogram {
    counts: [Counter; BOUNDS.len() + 1],
    micros: Counter,
}

impl Histogram {
    pub(super) fn record(&self, took: Duration) {
        self.counts[BOUNDS.partition_point(|&bound| bound < took.as_secs_f64())].add(true);
        self.micros.add(u64::try_from(took.as_micros()).unwrap_or_default());
    }
}

/// `redlock.Stats` documents the fields.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) acquired: Counter,
    pub(super) contended: Counter,
    pub(super) unavailable: Counter,
    pub(super) extended: Counter,
    pub(super) lost: Counter,
    pub(super) released: Counter,
    pub(super) unanswered_releases: Counter,
    pub(super) fenced: Counter,
    pub(super) fenced_at_once: Counter,
    pub(super) wait: Histogram,
    pub(super) round_trip: Histogram,
}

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
            ("fenced", self.0.fenced.get()),
            ("fenced_at_once", self.0.fenced_at_once.get()),
        ])
    }

    fn histograms(&self) -> [([f64; BOUNDS.len()], Vec<u64>, f64); 2] {
        [&self.0.wait, &self.0.round_trip].map(|Histogram { counts, micros }| {
            (BOUNDS, counts.iter().map(Counter::get).collect(), Duration::from_micros(micros.get()).as_secs_f64())
        })
    }
}
