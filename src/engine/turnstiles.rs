//! Lets one waiter of a session at a time follow a name that blocks several different sets of names.
//!
//! Each set has its own queue, so every release of a shared name would wake every set, and all but one would fail. A
//! waiter keeps its turn only while that name is what blocks it, so the next one is never delayed for another reason.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::runtime::lock;

/// A master's index, and a name that is held there.
type HeldName = (usize, Vec<u8>);

/// The turn to follow one name on one master. Dropping it passes the turn on.
pub(super) type Turn = OwnedMutexGuard<()>;

/// The names that the waiters of one session follow.
#[derive(Debug, Default)]
pub(super) struct Turnstiles(Mutex<HashMap<HeldName, Weak<AsyncMutex<()>>>>);

impl Turnstiles {
    /// Returns the mutex that gives waiters their [`Turn`] for `name`, in order of arrival.
    pub(super) fn get(&self, master: usize, name: &[u8]) -> Arc<AsyncMutex<()>> {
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
