//! Lets one waiter per session at a time watch a name that several multi-name locks are waiting for.
//!
//! Each set has its own queue, so every release of a shared name would wake every set, and all but one would fail.
//! Passing the watch on costs a round trip per waiter. So if the name is free and its follower cannot use it, all the
//! others are woken together, and a set whose names are free does not wait behind those that are blocked.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::{Either, select};
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard};

use crate::runtime::lock;

/// A master's index, and a name that is held there.
type HeldName = (usize, Vec<u8>);

/// The names that the waiters of one session follow.
#[derive(Debug, Default)]
pub(super) struct Turnstiles(Mutex<HashMap<HeldName, Weak<Turnstile>>>);

impl Turnstiles {
    /// Returns the turnstile for `name` on the master with this index.
    pub(super) fn get(&self, master: usize, name: &[u8]) -> Arc<Turnstile> {
        let mut turnstiles = lock(&self.0);
        // Prune only when the map would have to grow, so that the cost per entry is constant.
        if turnstiles.len() == turnstiles.capacity() {
            turnstiles.retain(|_, turnstile| turnstile.strong_count() > 0);
        }
        let entry = turnstiles.entry((master, name.to_vec())).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let turnstile = Arc::default();
            *entry = Arc::downgrade(&turnstile);
            turnstile
        })
    }
}

/// The waiters that one name blocks on one master, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct Turnstile {
    follower: Arc<AsyncMutex<()>>,
    opened: Notify,
}

impl Turnstile {
    /// Waits for the right to follow the name, which has `name_index` in the caller's set. Returns `None` if the
    /// turnstile is [opened](Pass::open) first.
    pub(super) async fn enter(self: Arc<Self>, name_index: usize) -> Option<Pass> {
        let guard = match select(pin!(Arc::clone(&self.follower).lock_owned()), pin!(self.opened.notified())).await {
            Either::Left((guard, _)) => guard,
            Either::Right(_) => return None,
        };
        Some(Pass { name_index, turnstile: self, _guard: guard })
    }
}

/// The right to follow one name on one master. Dropping it lets the next waiter follow that name.
pub(super) struct Pass {
    pub(super) name_index: usize,
    turnstile: Arc<Turnstile>,
    _guard: OwnedMutexGuard<()>,
}

impl Pass {
    /// Wakes all waiters, because the name is free and another one blocks its follower.
    pub(super) fn open(self) {
        self.turnstile.opened.notify_waiters();
    }
}
