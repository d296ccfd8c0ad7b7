//! Reads whether keys exist on one master, and has the master notify of their next change.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, join3, pending, select};
use futures_util::stream::{self, FuturesUnordered};

use crate::clock::Instant;
use crate::engine::exchange::{MAX_AT_ONCE, for_all_resources, for_each_index, tolerate_error};
use crate::error::Error;
use crate::master::connection::Connection;
use crate::master::invalidations::KeyInvalidated;
use crate::master::{Master, Purpose};
use crate::runtime::Handle;
use crate::timing::POLL_INTERVAL;
use crate::wire::script;
use crate::wire::shared::{Action, gate_of};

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
    /// When this status is out of date at the latest, which is usually when the key expires.
    pub(super) expires_at: Option<Instant>,
    changes: Vec<KeyInvalidated>,
}

impl KeyStatus {
    /// Whether the master notifies of the next change.
    pub(super) const fn is_tracked(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Waits until the key has changed or expired. `Err` if the connection is lost, so that no notification can come.
    pub(super) async fn changed(&mut self, handle: &Handle) -> Result<(), Error> {
        let expired = self.expires_at.map_or(Either::Right(pending()), |at| Either::Left(handle.sleep_until(at)));
        let notified: FuturesUnordered<_> = self.changes.iter_mut().map(KeyInvalidated::notified).collect();
        match select(expired, notified.chain(stream::pending()).next()).await {
            Either::Right((Some(Err(_)), _)) => Err(Error::Closed),
            _ => Ok(()),
        }
    }
}

/// Reads one key with `PTTL`.
pub(super) async fn one(master: &Master, key: &[u8], tracking: Tracking, handle: &Handle) -> Result<KeyStatus, Error> {
    status(master, key, || script::pttl(key), tracking, handle).await
}

/// Reads whether anything refuses a reader that has `waited` for so long: a writer that holds the lock, or its gate.
pub(super) async fn for_reader(
    master: &Master,
    name: &[u8],
    waited: impl Fn() -> Option<Duration> + Sync,
    tracking: Tracking,
    handle: &Handle,
) -> Result<KeyStatus, Error> {
    let poll = || Action::Poll.command(name, b"", 0, waited());
    let obstacle = status(master, name, poll, Tracking::Off, handle);
    if tracking == Tracking::Off {
        return obstacle.await;
    }
    let gate_name = gate_of(name);
    let (lock, obstacle, gate) =
        Box::pin(join3(one(master, name, tracking, handle), obstacle, one(master, &gate_name, Tracking::Off, handle)))
            .await;
    let mut obstacle = KeyStatus { changes: lock?.changes, ..obstacle? };
    // The server would track a gate that nobody sets for ever.
    if !(obstacle.exists && gate?.exists) {
        return Ok(obstacle);
    }
    let gate = one(master, &gate_name, Tracking::On, handle).await?;
    obstacle.changes.extend(gate.changes);
    if !gate.exists {
        obstacle.expires_at = Some(handle.now());
    }
    Ok(obstacle)
}

/// Sends a `command` that reads `key`, and replies as `PTTL` does.
async fn status(
    master: &Master,
    key: &[u8],
    command: impl Fn() -> redis::Cmd + Sync,
    tracking: Tracking,
    handle: &Handle,
) -> Result<KeyStatus, Error> {
    let command = &command;
    let exchange = |connection: Connection| async move {
        let (reply, changes) = call(&connection, &command(), &[key], tracking).await?;
        // `ASKING` and `CLIENT CACHING` each apply only to the very next command, so such a read cannot be tracked.
        let interval = connection.is_asking().then_some(POLL_INTERVAL);
        Ok(tolerate_error(script::read(reply, script::expiry)).map(|expiry| (expiry, changes, interval)))
    };
    let (expiry, changes, interval) = master.call(Purpose::Ask, key, exchange, || true).await?.reply?;
    let expiry = expiry?;
    let exists = expiry.is_none_or(|left| !left.is_zero());
    let expires_at = expiry.filter(|_| exists).into_iter().chain(interval).min().map(|left| handle.now().after(left));
    Ok(KeyStatus { exists, expires_at, changes })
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
        let status = |exists| KeyStatus { exists, expires_at: None, changes: changes.next().into_iter().collect() };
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
    let (reply, is_tracked) = connection.call_tracked(command).await?;
    Ok((reply, if is_tracked { changes } else { Vec::new() }))
}

/// Has a master forget those of the tracked `keys` that do not exist. Errors are ignored, since nothing depends on it.
pub(super) async fn untrack(master: &Master, keys: &[Vec<u8>]) {
    let untrack = async |keys: &[Vec<u8>]| {
        let command = &redis::cmd("EVAL").arg(script::UNTRACK).arg(keys.len()).arg(keys).take();
        let exchange = |connection: Connection| async move {
            Ok(tolerate_error(script::read(connection.call(command, None).await?, Ok)))
        };
        _ = master.call(Purpose::Ask, &keys[0], exchange, || true).await;
    };
    let at_once = if master.is_cluster() { 1 } else { keys.len() };
    for_each_index(keys.len() / at_once, MAX_AT_ONCE, |index| untrack(&keys[index..index + at_once])).await;
}
