//! The `min_replicas` guard: a vote counts only after enough replicas acknowledge the corresponding write.
//!
//! Source: `WAIT` in the Redis documentation. Since Redis 7, `WAIT` covers only writes made on the same connection.
//! Every command that produces a vote must therefore write, even if the master already has the requested state.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Mutex;

use redis::Value;

use crate::error::Error;
use crate::master::Master;
use crate::master::connection::{Connection, WaitReply};
use crate::runtime::lock;
use crate::wire::script::unexpected;

/// Tracks the replication of one vote. Without `min_replicas`, nothing is sent and every vote is confirmed.
#[derive(Debug)]
pub struct Replication<'a> {
    master: &'a Master,
    /// The `WAIT` that follows the most recent command. Set by [`Self::track`] and taken by [`Self::confirm`].
    wait: Mutex<Option<WaitReply>>,
}

impl<'a> Replication<'a> {
    pub(super) const fn new(master: &'a Master) -> Self {
        Self { master, wait: Mutex::new(None) }
    }

    /// Returns whether votes must be acknowledged by replicas.
    #[must_use]
    pub fn is_required(&self) -> bool {
        self.master.shared.guards.min_replicas > 0
    }

    /// Runs `exchange`, following each of its commands with a `WAIT` in the same round trip. An exchange can send
    /// several commands, and only a reply reveals which one is the last.
    pub async fn track<F: Future>(&self, connection: Connection, exchange: impl FnOnce(Connection) -> F) -> F::Output {
        let mut exchange = pin!(exchange(connection.clone()));
        poll_fn(|cx| {
            let before = connection.commands_sent();
            let poll = exchange.as_mut().poll(cx);
            if self.is_required() && connection.commands_sent() != before {
                *lock(&self.wait) = Some(connection.wait_for_replicas(self.master.shared.guards.min_replicas));
            }
            poll
        })
        .await
    }

    /// Waits until enough replicas acknowledge the tracked writes. Returns an error if they do not do so in time, or if
    /// the server rejects `WAIT`.
    pub async fn confirm(&self) -> Result<(), Error> {
        let Some(wait) = lock(&self.wait).take() else { return Ok(()) };
        let required = self.master.shared.guards.min_replicas;
        let reply = wait.await.unwrap_or(Err(Error::Closed))?;
        let error = match reply {
            Value::Int(count) if count >= required.into() => return Ok(()),
            Value::Int(count) => Error::unusable_reply(&format_args!(
                "too few replicas: {count} acknowledged the lock, but min_replicas is {required}"
            )),
            Value::ServerError(error) => {
                Error::unusable_reply(&format_args!("min_replicas requires WAIT: {}", Error::from(error)))
            }
            other => unexpected("WAIT", &other),
        };
        self.master.health().record_error_reply(&error, self.master.now());
        Err(error)
    }
}
