//! Lets an operation that cannot do without an answer put off the default timeouts of its session.

use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;

/// The deferrals of one session. All its operations share the connections, and the timeout of any command closes one.
/// So a deferral applies to the commands of other operations, too.
#[derive(Debug, Default)]
pub struct Deferrals {
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    /// In ascending order.
    active: Vec<u64>,
}

/// Puts off timeouts until it is dropped.
#[derive(Debug)]
pub struct Deferral<'a>(&'a Deferrals, u64);

impl Deferrals {
    /// Begins a deferral. The caller must have a deadline of its own.
    pub fn begin(&self) -> Deferral<'_> {
        self.with(|state| {
            state.last_id += 1;
            state.active.push(state.last_id);
            Deferral(self, state.last_id)
        })
    }

    /// Ends all deferrals.
    pub fn clear(&self) {
        self.with(|state| state.active.clear());
        self.ended.notify_waiters();
    }

    /// Waits until the present deferrals have ended. Later ones do not count: a busy session always has some.
    pub async fn ended(&self) {
        let last_id = self.with(|state| state.last_id);
        while self.with(|state| state.active.first().is_some_and(|&id| id <= last_id)) {
            self.ended.notified().await;
        }
    }

    fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Drop for Deferral<'_> {
    fn drop(&mut self) {
        _ = self.0.with(|state| state.active.binary_search(&self.1).map(|index| state.active.remove(index)));
        self.0.ended.notify_waiters();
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
