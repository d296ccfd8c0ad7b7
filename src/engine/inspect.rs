//! Finds out who holds a lock, and for how long.

use std::sync::Arc;

use futures_util::future::{join, join_all};

use crate::engine::exchange::ask_holder;
use crate::engine::{Masters, queue};
use crate::error::Error;
use crate::master::connection::Connection;
use crate::master::{Master, Purpose};
use crate::wire::script;

/// The holder of a lock, as one master knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The key that proves the ownership.
    pub key: Vec<u8>,
    /// How long the master will keep the lock, in milliseconds. `None` if the lock never expires.
    pub ttl_ms: Option<u64>,
}

/// What one master knows about a lock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Known {
    /// The holder, if the lock is held.
    pub holder: Option<Holder>,
    /// How many processes wait in the queue on this master. Only one of the masters keeps the queue.
    pub waiting: u64,
}

/// What one master knows, or why it did not answer.
pub type MasterView = Result<Known, Error>;

/// Asks every master who holds `resource`.
pub async fn inspect(masters: &Masters, resource: &[u8]) -> Vec<MasterView> {
    let look = |master| async move {
        let (holder, waiting) = join(holder(master, resource), queue::length(master, resource, masters.handle())).await;
        Ok(Known { holder: holder?, waiting })
    };
    join_all(masters.iter().map(look)).await
}

async fn holder(master: &Arc<Master>, resource: &[u8]) -> Result<Option<Holder>, Error> {
    let pttl = &script::pttl(resource);
    let exchange = |connection: Connection| async move {
        let (key, ttl) = join(ask_holder(connection.clone(), resource), connection.call(pttl, None)).await;
        let ttl = script::read(ttl?, script::ttl);
        Ok(key?.map(|key| (key, ttl)))
    };
    let (key, ttl) = master.call(Purpose::Ask, resource, exchange, || true).await?.reply?;
    let ttl = ttl?;
    // The key may be gone before the second command.
    Ok(key.filter(|_| ttl != -2).map(|key| Holder { key, ttl_ms: u64::try_from(ttl).ok() }))
}
