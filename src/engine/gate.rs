//! The gate of a writer that waits: it stops the readers that come later, so that the writer does not starve.
//!
//! The gate only advises, so its errors are ignored. If a master misses its removal, it expires there.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::Notify;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::exchange::tolerate_error;
use crate::key::Key;
use crate::master::connection::Connection;
use crate::master::{Master, Purpose};
use crate::runtime::{Handle, lock};
use crate::wire::script;
use crate::wire::shared::Action;

/// How long a writer that has died stops readers. A writer that is alive can miss one refresh.
const GATE_TTL_MS: u64 = 1500;

/// How often a writer refreshes the gate, or tries to set it while it belongs to another writer.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// The gate of one lock on all masters. It opens when this is dropped.
#[derive(Debug)]
pub(super) struct Gate(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    name: Vec<u8>,
    key: Key,
    state: Mutex<State>,
    changed: Notify,
}

/// What the writer wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// It stops readers that came after this instant.
    Closed(Instant),
    /// The same, but a writer ahead of it may have set the gate. When that one has left, the state changes to `Closed`,
    /// which sets the gate at once.
    Pending(Instant),
    /// The same, for a writer that does not ask yet. If it stopped the readers ahead of it in the queue, all would wait
    /// for ever. So it understates its wait by more than the clocks drift, and those readers soon count as older.
    Behind(Instant),
    /// It waits no longer.
    Ended,
}

impl Gate {
    /// Starts a task for each master that keeps the gate of `name` in this `state`.
    pub(super) fn new(masters: &Masters, name: &[u8], state: State) -> Self {
        let state = Mutex::new(state);
        let shared = Arc::new(Shared { name: name.to_vec(), key: masters.fresh_key(), state, changed: Notify::new() });
        for master in masters.iter() {
            masters.handle().spawn(keep(Arc::clone(&shared), Arc::clone(master), masters.handle().clone()));
        }
        Self(shared)
    }

    pub(super) fn state(&self) -> State {
        *lock(&self.0.state)
    }

    pub(super) fn set(&self, state: State) {
        if std::mem::replace(&mut *lock(&self.0.state), state) != state {
            self.0.changed.notify_waiters();
        }
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.set(State::Ended);
    }
}

/// Sends one command at a time, so the master always ends up in the last state.
async fn keep(gate: Arc<Shared>, master: Arc<Master>, handle: Handle) {
    loop {
        let (changed, state) = (pin!(gate.changed.notified()), *lock(&gate.state));
        let exchange = |connection: Connection| {
            let (action, waited) = match state {
                State::Closed(since) | State::Pending(since) => (Action::Close, handle.now().since(since)),
                State::Behind(since) => (Action::Close, handle.now().since(since) * 97 / 100),
                State::Ended => (Action::Open, Duration::ZERO),
            };
            let command = action.command(&gate.name, &gate.key, GATE_TTL_MS, Some(waited));
            async move { Ok(tolerate_error(script::read(connection.call(&command, None).await?, Ok))) }
        };
        _ = master.call(Purpose::Ask, &gate.name, exchange, || true).await;
        if state == State::Ended {
            return;
        }
        select(changed, handle.sleep(REFRESH_INTERVAL)).await;
    }
}
