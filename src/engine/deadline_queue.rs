//! A fixed number of slots, which waiting tasks get in the order of their deadlines (earliest deadline first).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use crate::clock::Instant;
use crate::runtime::lock;

/// The slots, and the tasks that wait for one.
#[derive(Debug)]
pub(super) struct DeadlineQueue(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    free: usize,
    /// By deadline, and then in arrival order.
    waiting: BTreeMap<(Instant, u64), oneshot::Sender<Slot>>,
    arrivals: u64,
}

/// A slot that is in use until it is dropped.
#[derive(Debug)]
pub(super) struct Slot(Arc<Mutex<State>>);

impl DeadlineQueue {
    pub(super) fn new(slots: usize) -> Self {
        Self(Arc::new(Mutex::new(State { free: slots, waiting: BTreeMap::new(), arrivals: 0 })))
    }

    /// Waits for a slot, behind the tasks whose deadlines are not later than `deadline`.
    pub(super) async fn reserve(&self, deadline: Instant) -> Option<Slot> {
        let handed_over = {
            let mut state = lock(&self.0);
            if state.free > 0 {
                state.free -= 1;
                return Some(Slot(Arc::clone(&self.0)));
            }
            let (sender, receiver) = oneshot::channel();
            state.arrivals += 1;
            let position = (deadline, state.arrivals);
            state.waiting.insert(position, sender);
            receiver
        };
        handed_over.await.ok()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        while let Some((_, next)) = state.waiting.pop_first() {
            if !next.is_closed() {
                drop(state);
                _ = next.send(Self(Arc::clone(&self.0)));
                return;
            }
        }
        state.free += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn slot_goes_to_earliest_deadline_that_still_waits() {
        let queue = DeadlineQueue::new(1);
        let reserve = |seconds| Box::pin(queue.reserve(Instant::from_zero(Duration::from_secs(seconds))));
        let slot = reserve(9).now_or_never().unwrap();
        let [mut late, mut early, mut gone] = [3, 2, 1].map(reserve);
        assert!([&mut late, &mut early, &mut gone].into_iter().all(|waiting| waiting.now_or_never().is_none()));

        drop((gone, slot));
        assert!((&mut late).now_or_never().is_none());
        assert!(early.now_or_never().unwrap().is_some());
        drop(late); // it has the slot by now, and must pass it on
        assert!(reserve(9).now_or_never().unwrap().is_some());
    }
}
