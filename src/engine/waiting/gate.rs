//! The gate of a writer that waits for a read-write lock. It stops new readers, so that the writer does not starve.
//!
//! The queue cannot do that, because a reader's first attempt does not consult it. A reader whose turn has come in the
//! queue ignores the gate. The gate only advises, so errors are ignored: if a master misses its removal, it expires.

use std::sync::Arc;

use futures_util::future::select;
use redis::Value;
use tokio::sync::watch;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::exchange::ask;
use crate::timing::{GATE_REFRESH_INTERVAL, GATE_TTL_MS};
use crate::wire::shared::Action;

/// The gate of one lock on all masters. It opens on drop.
///
/// Each master's task has its own channel. A shared channel would wake the tasks in a random order, and a simulation
/// run could not be replayed.
pub(super) struct Gate(Vec<watch::Sender<()>>);

impl Gate {
    /// Stops the readers of `name` that began to wait after `since`.
    pub(super) fn close(masters: &Masters, name: &[u8], since: Instant) -> Self {
        let (key, mut senders) = (masters.fresh_key(), Vec::new());
        for master in masters.iter().map(Arc::clone) {
            let (handle, name, (sender, mut refreshes)) = (masters.handle().clone(), name.to_vec(), watch::channel(()));
            senders.push(sender);
            // One command at a time, so that the removal is the last one that the master executes.
            masters.handle().spawn(async move {
                let command =
                    |action: Action| action.command(&name, &key, GATE_TTL_MS, Some(handle.now().since(since)));
                let mut is_first = true;
                while refreshes.has_changed().is_ok() {
                    let is_refused = ask(&master, &name, &command(Action::Close)).await == Ok(Value::Nil);
                    // The first refusal may come from the previous writer's gate, whose removal has been sent by now.
                    if !(std::mem::take(&mut is_first) && is_refused) {
                        select(std::pin::pin!(refreshes.changed()), handle.sleep(GATE_REFRESH_INTERVAL)).await;
                    }
                }
                _ = ask(&master, &name, &command(Action::Open)).await;
            });
        }
        Self(senders)
    }

    /// Closes the gate again immediately, because the writer that had closed it has left the queue.
    pub(super) fn refresh(&self) {
        for sender in &self.0 {
            sender.send_replace(());
        }
    }
}
