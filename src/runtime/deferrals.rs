//! Deferrals let an operation that needs a reply postpone its session's default timeouts.
//!
//! By default, a command times out after `REPLY_TIMEOUT` (500 ms), which closes its connection. That is right when the
//! other masters can decide without the reply. But if the only master stalls for a second, the caller would rather wait
//! than fail. The connection cannot tell these cases apart, so the operation tells it:
//!
//! - An operation holds a [`Deferral`], from [`Deferrals::begin`], for as long as it cannot do without the replies. It
//!   enforces its own, longer deadline in the meantime.
//! - A default timeout that becomes due awaits [`Deferrals::ended`] before it fires. A `socket_timeout` that the caller
//!   set for a native connection is never postponed.
//!
//! A timeout waits only for the deferrals that were active when it became due. Otherwise a busy session, which always
//! has some, would never replace a dead connection. As a result, an operation that started later can lose an attempt:
//!
//! ```text
//! deferral 1   |------------------|
//! deferral 2                 |--------------|
//! timeout              due ...... fires
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

/// One session's deferrals.
///
/// A deferral also applies to other operations' commands, because all operations in a session share connections, and a
/// timeout on any command closes the connection.
#[derive(Debug, Default)]
pub struct Deferrals {
    state: Mutex<State>,
}

/// Deferrals are numbered in the order in which they begin.
type DeferralId = u64;

#[derive(Debug, Default)]
struct State {
    newest_id: DeferralId,
    /// The deferrals that have begun and not ended.
    active: BTreeSet<DeferralId>,
    /// The postponed timeouts, grouped by the value of `newest_id` when they became due. A group fires once every
    /// deferral up to that ID has ended.
    ///
    /// Each group has its own `Notify`. A burst can create thousands of deferrals and timeouts, so ending one deferral
    /// must not wake every timeout.
    postponed: BTreeMap<DeferralId, Arc<Notify>>,
}

/// A guard that postpones timeouts until dropped.
#[derive(Debug)]
pub struct Deferral<'a> {
    deferrals: &'a Deferrals,
    id: DeferralId,
}

impl Deferrals {
    /// Starts a deferral. The caller must enforce its own deadline.
    pub fn begin(&self) -> Deferral<'_> {
        let mut state = self.lock();
        state.newest_id += 1;
        let id = state.newest_id;
        state.active.insert(id);
        Deferral { deferrals: self, id }
    }

    /// Ends all active deferrals, so that postponed timeouts fire. A host calls this when its caller stops waiting.
    pub fn clear(&self) {
        let mut state = self.lock();
        state.active.clear();
        wake_due_timeouts(state);
    }

    /// Waits until the deferrals that are active at the first poll have ended. Later ones are ignored.
    pub async fn ended(&self) {
        let notified = {
            let mut state = self.lock();
            if state.active.is_empty() {
                return;
            }
            let newest_id = state.newest_id;
            let group = state.postponed.entry(newest_id).or_default();
            // Subscribe before unlocking, so that the notification cannot be missed.
            Arc::clone(group).notified_owned()
        };
        notified.await;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Deferral<'_> {
    fn drop(&mut self) {
        let mut state = self.deferrals.lock();
        state.active.remove(&self.id);
        wake_due_timeouts(state);
    }
}

/// Unlocks `state`, and wakes the timeouts that no active deferral postpones any longer.
fn wake_due_timeouts(mut state: MutexGuard<'_, State>) {
    if state.postponed.is_empty() {
        return;
    }
    let oldest_active = state.active.first().copied().unwrap_or(DeferralId::MAX);
    let still_postponed = state.postponed.split_off(&oldest_active);
    let due = std::mem::replace(&mut state.postponed, still_postponed);
    drop(state);

    for group in due.values() {
        group.notify_waiters();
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
