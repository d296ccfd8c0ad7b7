//! Tells a lock on thousands of names, whose batches each take a round trip, from one whose masters hang.

use std::sync::Mutex;

use crate::clock::Instant;
use crate::engine::fanout::PerMaster;
use crate::runtime::lock;

/// When each master last replied to a batch of one operation, or [`Instant::NEVER`] once it has replied to all. Empty for
/// an operation that does not record its batches.
#[derive(Debug, Default)]
pub(super) struct BatchProgress(Mutex<PerMaster<Instant>>);

impl BatchProgress {
    pub(super) fn new(masters: usize) -> Self {
        Self(Mutex::new(PerMaster::from_elem(Instant::default(), masters)))
    }

    pub(super) fn record(&self, master: usize, replied_at: Instant) {
        lock(&self.0)[master] = replied_at;
    }

    /// Returns the latest instant since which `quorum` masters have all replied to a batch.
    pub(super) fn of_quorum(&self, quorum: usize) -> Instant {
        let mut replied_at = lock(&self.0).clone();
        replied_at.sort_unstable();
        replied_at.into_iter().nth_back(quorum.saturating_sub(1)).unwrap_or_default()
    }

    /// Returns whether `master` has replied to a batch more recently than a `quorum` has.
    pub(super) fn is_ahead(&self, master: usize, quorum: usize) -> bool {
        let of_quorum = self.of_quorum(quorum);
        lock(&self.0).get(master).is_some_and(|&replied_at| replied_at > of_quorum)
    }
}
