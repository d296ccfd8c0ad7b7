//! Tracks who else wants a lock, as far as this process knows. A new caller cannot learn that from the masters.
//!
//! - If a client has met others at a name in the last ten seconds, it joins the queue before it asks for this name
//!   again. Otherwise it would always win after its own release. If the timeout ends before it has learned anything,
//!   it makes one try all the same. So a free lock that nobody waits for is granted, however short the timeout, and
//!   silent masters are not taken for contention.
//! - A call also joins the queue without a first try if as many calls of its process are making theirs as can be
//!   granted. Otherwise the refusals of a burst would delay all answers.
//! - A client that takes a name again and again without waiting asks whether there is a queue: after a grant, at most
//!   ten times a second, and without waiting for the answer. If there is one, its next call joins it. Calls that may
//!   not wait, and the first two calls of a new process, can still pass the queue.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::clock::Instant;
use crate::engine::request::queue_name;
use crate::lock_state::PoolId;
use crate::runtime::lock;
use crate::timing::{CONTENTION_MEMORY, POLL_INTERVAL, SPLIT_MEMORY};

/// For how many resources probes are remembered. Then all are forgotten, which delays the next probe of each by a call.
const MAX_PROBES: usize = 4096;

/// The calls that wait, by resource. The sessions of one manager share it.
#[derive(Debug, Default)]
pub struct ContentionTracker {
    /// The pool of those sessions.
    pub pool: PoolId,
    waiters: Mutex<HashMap<Vec<u8>, Arc<Contention>>>,
    probes: Mutex<HashMap<Vec<u8>, Probe>>,
    /// How many calls have their first try on its way.
    first_tries: Mutex<HashMap<Vec<u8>, usize>>,
    /// When a round last had some votes but too few.
    splits: Mutex<HashMap<Vec<u8>, Instant>>,
}

/// What is known about the queue of a resource that this process has got without waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    /// Nothing. The master is asked from this instant on.
    DueAt(Instant),
    /// Others wait. This holds until a call joins them, however long the lock is held.
    Waiters,
    /// The master does not say, and is not asked again.
    Refused,
}

/// What is known about one resource. The map and each waiting call hold a reference.
#[derive(Debug, Default)]
struct Contention {
    remembered_until: Mutex<Option<Instant>>,
    /// Set when a waiting call finds the lock held or other sessions ahead. Cleared when a call is the first to wait.
    has_met_others: AtomicBool,
    /// Says that this process has sent a release.
    released: Arc<Notify>,
}

impl ContentionTracker {
    /// Counts the caller among those who wait for `resource`, until the returned guard is dropped.
    #[must_use]
    pub fn join(&self, resource: &[u8], now: Instant) -> WaiterGuard {
        if let Some(probe @ Probe::Waiters) = lock(&self.probes).get_mut(resource) {
            *probe = Probe::DueAt(now);
        }
        let mut tracker = lock(&self.waiters);
        if tracker.len() == tracker.capacity() {
            tracker.retain(|_, contention| Arc::strong_count(contention) > 1 || contention.is_remembered(now));
        }
        let contention = tracker.entry(resource.to_vec()).or_default();
        if Arc::strong_count(contention) == 1 {
            contention.has_met_others.store(false, Ordering::Relaxed);
        }
        WaiterGuard(Arc::clone(contention))
    }

    /// Counts the caller among those whose first try for `resource` is on its way, until the result is dropped.
    pub(super) fn begin_first_try<'a>(&'a self, resource: &'a [u8]) -> FirstTry<'a> {
        let mut first_tries = lock(&self.first_tries);
        let count = first_tries.entry(resource.to_vec()).or_default();
        *count += 1;
        FirstTry { tracker: self, resource, others: *count - 1 }
    }

    /// Records that a round has split the votes for `resource` with another client.
    pub(super) fn record_split(&self, resource: &[u8], now: Instant) {
        let mut splits = lock(&self.splits);
        if splits.len() == splits.capacity() {
            splits.retain(|_, at| now.since(*at) < SPLIT_MEMORY);
        }
        splits.insert(resource.to_vec(), now);
    }

    /// Lets the next round ask all masters at once again.
    pub(super) fn forget_split(&self, resource: &[u8]) {
        lock(&self.splits).remove(resource);
    }

    /// Whether the votes were split lately. That may have happened to another call: under overload, no call has the
    /// time for a second round.
    pub(super) fn is_split(&self, resource: &[u8], now: Instant) -> bool {
        lock(&self.splits).get(resource).is_some_and(|&at| now.since(at) < SPLIT_MEMORY)
    }

    /// How many calls wait for a lock, over all resources.
    #[must_use]
    pub fn count(&self) -> usize {
        lock(&self.waiters).values().map(|contention| Arc::strong_count(contention) - 1).sum()
    }

    /// Whether others wait for `resource`, or did so recently.
    #[must_use]
    pub fn is_contended(&self, resource: &[u8], now: Instant) -> bool {
        let has_queue = lock(&self.probes).get(resource) == Some(&Probe::Waiters);
        has_queue
            || lock(&self.waiters)
                .get(resource)
                .is_some_and(|contention| Arc::strong_count(contention) > 1 || contention.is_remembered(now))
    }

    /// Whether calls of this process wait for the lock of these resources.
    #[must_use]
    pub fn has_waiters(&self, resources: &[Vec<u8>]) -> bool {
        self.released(&queue_name(resources)).is_some()
    }

    /// What tells the calls that wait for `resource` of its release. `None` if no call waits.
    pub(super) fn released(&self, resource: &[u8]) -> Option<Arc<Notify>> {
        let waiters = lock(&self.waiters);
        let contention = waiters.get(resource).filter(|contention| Arc::strong_count(contention) > 1)?;
        Some(Arc::clone(&contention.released))
    }

    /// Whether to ask for the queue of a resource that was just granted. A name that is used once costs no probe.
    pub(super) fn claim_queue_probe(&self, resource: &[u8], now: Instant) -> bool {
        let mut probes = lock(&self.probes);
        let next = Probe::DueAt(now.after(POLL_INTERVAL));
        let Some(probe) = probes.get_mut(resource) else {
            drop(probes);
            self.record_probe(resource.to_vec(), next);
            return false;
        };
        let is_due = matches!(*probe, Probe::DueAt(at) if at <= now);
        if is_due {
            *probe = next;
        }
        is_due
    }

    pub(super) fn record_probe(&self, resource: Vec<u8>, probe: Probe) {
        let mut probes = lock(&self.probes);
        if probes.len() >= MAX_PROBES {
            probes.clear();
        }
        probes.insert(resource, probe);
    }
}

impl Contention {
    fn is_remembered(&self, now: Instant) -> bool {
        lock(&self.remembered_until).is_some_and(|until| now < until)
    }
}

/// Marks one call as making its first try.
pub(super) struct FirstTry<'a> {
    tracker: &'a ContentionTracker,
    resource: &'a [u8],
    /// How many other calls were making theirs when it began.
    pub(super) others: usize,
}

impl Drop for FirstTry<'_> {
    fn drop(&mut self) {
        let mut first_tries = lock(&self.tracker.first_tries);
        match first_tries.get_mut(self.resource) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = first_tries.remove(self.resource),
        }
    }
}

/// Marks one call as waiting for a resource.
#[derive(Debug)]
pub struct WaiterGuard(Arc<Contention>);

impl WaiterGuard {
    /// Records whether others competed for the resource. If they did, the next call joins the queue before it asks.
    pub(super) fn remember(&self, is_contended: bool, now: Instant) {
        *lock(&self.0.remembered_until) = is_contended.then(|| now.after(CONTENTION_MEMORY));
    }

    /// Records that the lock is held, or that other sessions are ahead.
    pub(super) fn record_others(&self) {
        self.0.has_met_others.store(true, Ordering::Relaxed);
    }

    /// Whether any of the calls that wait now has recorded that.
    pub(super) fn has_met_others(&self) -> bool {
        self.0.has_met_others.load(Ordering::Relaxed)
    }

    /// Says that this process has sent a release of the resource.
    pub(super) fn released(&self) -> Arc<Notify> {
        Arc::clone(&self.0.released)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const START: Instant = Instant::from_zero(Duration::from_secs(100));

    #[test]
    fn the_next_call_knows_of_recent_contention() {
        let tracker = ContentionTracker::default();
        tracker.join(b"r", START).remember(true, START);
        assert!(tracker.is_contended(b"r", START.after(CONTENTION_MEMORY * 99 / 100)));
        assert!(!tracker.is_contended(b"r", START.after(CONTENTION_MEMORY)));
    }

    #[test]
    fn probes_are_rare_and_their_waiters_are_remembered_until_a_call_joins() {
        let (tracker, much_later) = (ContentionTracker::default(), START.after(CONTENTION_MEMORY * 9));
        let is_due = |ms| tracker.claim_queue_probe(b"r", START.after(Duration::from_millis(ms)));
        assert_eq!([0, 99, 100, 199, 200].map(is_due), [false, false, true, false, true]);
        tracker.record_probe(b"r".to_vec(), Probe::Waiters);
        assert!(tracker.is_contended(b"r", much_later));
        drop(tracker.join(b"r", much_later));
        assert!(!tracker.is_contended(b"r", much_later));
        tracker.record_probe(b"r".to_vec(), Probe::Refused);
        assert!(!is_due(1_000_000));
        assert!(!(0..10_000_u32).any(|name| tracker.claim_queue_probe(&name.to_le_bytes(), START)));
        assert!(lock(&tracker.probes).len() <= MAX_PROBES);
    }

    #[test]
    fn resources_without_waiters_are_removed() {
        let tracker = ContentionTracker::default();
        let _waiter = tracker.join(b"waited for", START);
        tracker.join(b"contended", START).remember(true, START);
        for number in 0..10_000_u32 {
            drop(tracker.join(&number.to_le_bytes(), START));
        }
        assert!(lock(&tracker.waiters).capacity() < 100);
        assert!(tracker.is_contended(b"waited for", START) && tracker.is_contended(b"contended", START));
    }

    #[test]
    fn the_tracker_knows_who_waits_and_who_did_lately() {
        let tracker = ContentionTracker::default();
        assert!(!tracker.is_contended(b"r", START));
        let waiters = [b"r", b"r", b"s"].map(|resource| tracker.join(resource, START));
        assert_eq!(tracker.count(), 3);
        assert!(tracker.is_contended(b"r", START) && tracker.is_contended(b"s", START));
        waiters[0].remember(true, START);
        drop(waiters);
        assert_eq!(tracker.count(), 0);
        assert!(tracker.is_contended(b"r", START) && !tracker.is_contended(b"s", START));
        tracker.join(b"r", START).remember(false, START);
        assert!(!tracker.is_contended(b"r", START));
    }
}
