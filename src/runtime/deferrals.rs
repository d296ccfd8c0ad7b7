//! Lets an operation that cannot do without an answer put off the default timeouts of its session.
//!
//! A timeout waits only for the operations that were undecided when it became due, or a busy session would never
//! replace a dead connection. One that began later can lose a try by this.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;

/// The deferrals of one session. All its operations share the connections, and the timeout of any command closes one.
/// So a deferral applies to the commands of other operations, too.
#[derive(Debug, Default)]
pub struct Deferrals(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    active: BTreeSet<u64>,
    /// The timeouts that are put off, by the last deferral that they wait for. In a burst there are thousands of both,
    /// so the end of one deferral must not wake all of them.
    waiting: BTreeMap<u64, Arc<Notify>>,
}

/// Puts off timeouts until it is dropped.
#[derive(Debug)]
pub struct Deferral<'a>(&'a Deferrals, u64);

impl Deferrals {
    /// Begins a deferral. The caller must have a deadline of its own.
    pub fn begin(&self) -> Deferral<'_> {
        self.with(|state| {
            state.last_id += 1;
            state.active.insert(state.last_id);
            Deferral(self, state.last_id)
        })
    }

    /// Ends all deferrals.
    pub fn clear(&self) {
        self.end(BTreeSet::clear);
    }

    /// Waits until the present deferrals have ended. Later ones do not count: a busy session always has some.
    pub async fn ended(&self) {
        let ended = self.with(|state| {
            state.active.first()?;
            Some(Arc::clone(state.waiting.entry(state.last_id).or_default()).notified_owned())
        });
        if let Some(ended) = ended {
            ended.await;
        }
    }

    /// Has `remove` end some deferrals, and wakes the timeouts that no other one puts off.
    fn end(&self, remove: impl FnOnce(&mut BTreeSet<u64>)) {
        let due = self.with(|state| {
            remove(&mut state.active);
            let still_waiting = state.waiting.split_off(state.active.first().unwrap_or(&u64::MAX));
            std::mem::replace(&mut state.waiting, still_waiting)
        });
        for ended in due.values() {
            ended.notify_waiters();
        }
    }

    fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Drop for Deferral<'_> {
    fn drop(&mut self) {
        self.0.end(|active| _ = active.remove(&self.1));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_timeout_waits_only_for_the_deferrals_that_it_found() {
        let deferrals = Deferrals::default();
        let earlier = deferrals.begin();
        let mut ended = deferrals.ended().boxed();
        assert_eq!((&mut ended).now_or_never(), None);
        let _later = deferrals.begin();
        drop(earlier);
        assert_eq!(ended.now_or_never(), Some(()));
    }
}
