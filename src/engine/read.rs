//! Reads whether keys exist on one master, and has the master notify of their next change.

use std::pin::pin;

use futures_util::future::{Either, join, pending, select};

use crate::clock::Instant;
use crate::engine::exchange::{for_all_resources, tolerate_error};
use crate::error::Error;
use crate::master::connection::Connection;
use crate::master::invalidations::KeyInvalidated;
use crate::master::{Master, Purpose};
use crate::runtime::Handle;
use crate::wire::script;

/// Whether a read asks the master for a notification of the next change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tracking {
    On,
    Off,
}

/// What one master has said about one key.
#[derive(Debug)]
pub(super) struct KeyStatus {
    pub(super) exists: bool,
    /// When the key expires, if it exists and that is known.
    pub(super) expires_at: Option<Instant>,
    change: Option<KeyInvalidated>,
}

impl KeyStatus {
    /// Whether the master notifies of the next change.
    pub(super) const fn is_tracked(&self) -> bool {
        self.change.is_some()
    }

    /// Waits until the key has changed or expired. `Err` if the connection is lost, so that no notification can come.
    pub(super) async fn changed(&mut self, handle: &Handle) -> Result<(), Error> {
        let expired = self.expires_at.map_or(Either::Right(pending()), |at| Either::Left(handle.sleep_until(at)));
        let notified = self.change.as_mut().map_or(Either::Right(pending()), |change| Either::Left(change.notified()));
        match select(expired, pin!(notified)).await {
            Either::Right((Err(_), _)) => Err(Error::Closed),
            _ => Ok(()),
        }
    }
}

/// Reads one key with `PTTL`.
pub(super) async fn one(master: &Master, key: &[u8], tracking: Tracking, handle: &Handle) -> Result<KeyStatus, Error> {
    let exchange = |connection: Connection| async move {
        let (reply, mut changes) = call(&connection, &script::pttl(key), &[key], tracking).await?;
        Ok(tolerate_error(script::read(reply, script::expiry)).map(|expiry| (expiry, changes.pop())))
    };
    let (expiry, change) = master.call(Purpose::Ask, key, exchange, || true).await?.reply?;
    let expiry = expiry?;
    let exists = expiry.is_none_or(|left| !left.is_zero());
    Ok(KeyStatus { exists, expires_at: expiry.filter(|_| exists).map(|left| handle.now().after(left)), change })
}

/// Reads each key with a command of its own.
pub(super) async fn each(
    master: &Master,
    keys: &[&[u8]],
    tracking: Tracking,
    handle: &Handle,
) -> Result<Vec<KeyStatus>, Error> {
    for_all_resources(keys, |key| one(master, key, tracking, handle)).await
}

/// Reads several keys with one `MGET`, which says nothing about their expiry. Returns `None` if the master refuses
/// that. A cluster may do so even for the keys of one slot, while that moves.
pub(super) async fn together(
    master: &Master,
    keys: &[&[u8]],
    tracking: Tracking,
) -> Result<Option<Vec<KeyStatus>>, Error> {
    if keys.len() < 2 || master.is_cluster() {
        return Ok(None);
    }
    let exchange = |connection: Connection| async move {
        if connection.capabilities().refuses_mget || connection.capabilities().is_cluster {
            return Ok(Ok(None));
        }
        let _room = connection.expect_values(keys.len());
        let (reply, changes) = call(&connection, &script::mget(keys), keys, tracking).await?;
        if master.is_delegated() && reply == redis::Value::Nil {
            return Ok(Ok(None));
        }
        let existence = tolerate_error(script::read(reply, |reply| script::existence(reply, keys.len())));
        if matches!(&existence, Ok(Err(refusal)) if !Error::from(refusal.clone()).is_transient()) {
            connection.learn(|server| server.refuses_mget = true);
        }
        let mut changes = changes.into_iter();
        let status = |exists| KeyStatus { exists, expires_at: None, change: changes.next() };
        Ok(existence.map(|existence| Some(existence.ok()?.into_iter().map(status).collect())))
    };
    Ok(master.call(Purpose::Ask, keys[0], exchange, || true).await?.reply?)
}

/// Sends a `command` that reads `keys`. Returns its reply, and a notification for each key or for none.
async fn call(
    connection: &Connection,
    command: &redis::Cmd,
    keys: &[&[u8]],
    tracking: Tracking,
) -> Result<(redis::Value, Vec<KeyInvalidated>), Error> {
    if tracking == Tracking::Off {
        return Ok((connection.call(command, None).await?, Vec::new()));
    }
    let changes = keys.iter().filter_map(|key| connection.watch_key(key)).collect();
    let (tracked, reply) = join(connection.track(), connection.call(command, None)).await;
    Ok((reply?, tracked.map(|()| changes).unwrap_or_default()))
}
