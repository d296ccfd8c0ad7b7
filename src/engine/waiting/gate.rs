//! The gate of a writer that waits for a read-write lock: it stops the readers that come later, so that the writer does
//! not starve. Readers need no gate, since their ticket in the queue makes later writers wait.
//!
//! The gate only advises, so its errors are ignored. If a master misses its removal, it expires there.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::select;
use redis::Value;
use tokio::sync::Notify;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::exchange::tolerate_error;
use crate::key::Key;
use crate::master::connection::Connection;
use crate::master::{Master, Purpose};
use crate::runtime::{Handle, lock};
use crate::timing::{GATE_REFRESH_INTERVAL, GATE_TTL_MS};
use crate::wire::script;
use crate::wire::shared::Action;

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
    /// The writer stops readers that came after this instant.
    Closed(Instant),
    /// The same, but a writer ahead of it may have set the gate. When that one has left, the state changes to `Closed`,
    /// which sets the gate at once.
    Pending(Instant),
    /// The same, for a writer that may stand behind readers in the queue. If it stopped those, both would wait for ever.
    /// So the writer understates its wait by more than the clocks drift, and the readers soon count as older.
    Behind(Instant),
    /// The writer waits no longer.
    Ended,
}

impl Gate {
    /// Starts a task for each master that keeps the gate of `name` in this `state`.
    pub(super) fn new(masters: &Masters, name: &[u8], state: State) -> Self {
        let key = masters.fresh_key();
        let state = Mutex::new(state);
        let shared = Arc::new(Shared { name: name.to_vec(), key, state, changed: Notify::new() });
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
    for round in 0_u64.. {
        let changed = pin!(gate.changed.notified());
        let state = *lock(&gate.state);
        let exchange = |connection: Connection| {
            let (action, waited) = match state {
                State::Closed(since) | State::Pending(since) => (Action::Close, handle.now().since(since)),
                State::Behind(since) => (Action::Close, handle.now().since(since) * 97 / 100),
                State::Ended => (Action::Open, Duration::ZERO),
            };
            let command = action.command(&gate.name, &gate.key, GATE_TTL_MS, Some(waited));
            async move { Ok(tolerate_error(script::read(connection.call(&command, None).await?, Ok))) }
        };
        let response = master.call(Purpose::Ask, &gate.name, exchange, || true).await;
        if state == State::Ended {
            return;
        }
        // The first refusal may come from the last gate of this session, whose removal has been sent by now.
        let is_refused = response.is_ok_and(|response| matches!(response.reply, Ok(Ok(Value::Nil))));
        if round > 0 || !is_refused {
            select(changed, handle.sleep(GATE_REFRESH_INTERVAL)).await;
        }
    }
}
