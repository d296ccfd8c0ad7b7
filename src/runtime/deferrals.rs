//! Deferrals let an operation that needs a reply postpone its session's default timeouts.
//!
//! A timeout waits only for the operations that were undecided when it became due. Otherwise a busy session would never
//! replace a dead connection. As a result, an operation that started later can lose an attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;

/// One session's deferrals.
///
/// A deferral also applies to other operations' commands, because all operations in a session share connections, and a
/// timeout on any command closes the connection.
#[derive(Debug, Default)]
pub struct Deferrals(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    active: BTreeSet<u64>,
    /// The postponed timeouts, keyed by the ID of the last deferral that each waits for. A burst can create thousands
    /// of both, so ending one deferral must not wake every timeout.
    waiting: BTreeMap<u64, Arc<Notify>>,
}

/// A guard that postpones timeouts until dropped.
#[derive(Debug)]
pub struct Deferral<'a>(&'a Deferrals, u64);

impl Deferrals {
    /// Starts a deferral. The caller must enforce its own deadline.
    pub fn begin(&self) -> Deferral<'_> {
        self.with(|state| {
            state.last_id += 1;
            state.active.insert(state.last_id);
            Deferral(self, state.last_id)
        })
    }

    /// Ends all active deferrals, so that postponed timeouts fire.
    pub fn clear(&self) {
        self.end(BTreeSet::clear);
    }

    /// Waits until all currently active deferrals have ended. Later ones are ignored, because a busy session always has
    /// some.
    pub async fn ended(&self) {
        let ended = self.with(|state| {
            state.active.first()?;
            Some(Arc::clone(state.waiting.entry(state.last_id).or_default()).notified_owned())
        });
        if let Some(ended) = ended {
            ended.await;
        }
    }

    /// Calls `remove` on the set of active deferrals, then wakes the timeouts that are no longer postponed.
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
    fn timeout_ignores_later_deferrals() {
        let deferrals = Deferrals::default();
        let earlier = deferrals.begin();
        let mut ended = deferrals.ended().boxed();
        assert_eq!((&mut ended).now_or_never(), None);
        let _later = deferrals.begin();
        drop(earlier);
        assert_eq!(ended.now_or_never(), Some(()));
    }
}
