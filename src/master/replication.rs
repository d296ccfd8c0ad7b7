//! `min_replicas`: a vote counts only when enough replicas have the write behind it.
//!
//! Source: `WAIT` in the Redis documentation. Since Redis 7 it covers only what its own connection has written. So each
//! command that gives a vote must write, even if the master already has what it asks for.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Mutex;

use redis::Value;

use crate::error::Error;
use crate::master::connection::{Connection, WaitReply};
use crate::master::health::Health;
use crate::runtime::lock;
use crate::wire::script::unexpected;

/// The replication of one vote. Without `min_replicas`, it sends nothing and is always confirmed.
#[derive(Debug)]
pub struct Replication<'a> {
    health: &'a Health,
    /// The `WAIT` behind the last command.
    wait: Mutex<Option<WaitReply>>,
}

impl<'a> Replication<'a> {
    pub(super) const fn new(health: &'a Health) -> Self {
        Self { health, wait: Mutex::new(None) }
    }

    /// Whether votes need replicas.
    #[must_use]
    pub fn is_required(&self) -> bool {
        self.health.guards().min_replicas > 0
    }

    /// Runs `exchange`. A `WAIT` follows each command that it sends, in the same round trip: it may send several, and
    /// only a reply shows which is the last.
    pub async fn track<F: Future>(&self, connection: Connection, exchange: impl FnOnce(Connection) -> F) -> F::Output {
        let mut exchange = pin!(exchange(connection.clone()));
        poll_fn(|cx| {
            let before = connection.commands_sent();
            let poll = exchange.as_mut().poll(cx);
            if self.is_required() && connection.commands_sent() != before {
                *lock(&self.wait) = Some(connection.wait_for_replicas(self.health.guards().min_replicas));
            }
            poll
        })
        .await
    }

    /// Waits until enough replicas have what was tracked. `Err` if they do not confirm it in time, or if the server
    /// refuses `WAIT`.
    pub async fn confirmed(&self) -> Result<(), Error> {
        let Some(wait) = lock(&self.wait).take() else { return Ok(()) };
        let required = self.health.guards().min_replicas;
        let error = match wait.await.unwrap_or(Err(Error::Closed))? {
            Value::Int(count) if count >= required.into() => return Ok(()),
            Value::Int(count) => Error::unusable_reply(&format_args!(
                "too few replicas: {count} acknowledged the lock, but min_replicas is {required}"
            )),
            Value::ServerError(error) => {
                Error::unusable_reply(&format_args!("min_replicas requires WAIT: {}", Error::from(error)))
            }
            other => unexpected("WAIT", &other),
        };
        self.health.answered_with(&error);
        Err(error)
    }
}
