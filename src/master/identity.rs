//! The questions to a server when a connection is made: which server it is, when it started, what it writes to disk,
//! and what its clock shows.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::{join, join4};
use redis::{Value, cmd};

use crate::error::Error;
use crate::master::connection::Connection;
use crate::master::health::Health;
use crate::master::quarantine::{Promotion, Reading, ServerIdentity};
use crate::runtime::Handle;

/// The key that tells new processes how long ago a failover was. Its value is the replication ID of the promoted
/// server, and its age is what is missing from its TTL.
const MARKER: &str = "redlock::failover";
const MARKER_TTL_MS: u64 = 10 * 365 * 24 * 3600 * 1000;

/// Asks which server this is. Two masters with the same `run_id` are one server.
///
/// Without the restart guard this is asked only once: a user without the right to `INFO` would fill the ACL log. With
/// the guard, it is an error if the server may not be asked.
pub(super) async fn identify(connection: &Connection, health: &Health, handle: &Handle) -> Result<(), Error> {
    join(ask_identity(connection, health, handle), ask_time_if_due(connection, health, handle)).await.0
}

async fn ask_identity(connection: &Connection, health: &Health, handle: &Handle) -> Result<(), Error> {
    if health.is_identified() {
        return Ok(());
    }
    let server = if health.guards().restart { ask_in_full(connection).await } else { ask_server(connection).await };
    health.identify(server.as_ref(), handle.now());
    if health.guards().restart && server.is_none() {
        return Err(Error::Setup("restart_guard needs the right to INFO: allow +info".into()));
    }
    Ok(())
}

async fn ask_server(connection: &Connection) -> Option<ServerIdentity> {
    let info = fields(connection.call(cmd("INFO").arg("server"), None).await.ok()?)?;
    // The server subtracts two times in whole seconds, so it reports up to a second too much.
    let uptime = info
        .get("uptime_in_seconds")
        .and_then(|seconds| seconds.parse().ok())
        .map_or(Duration::MAX, |seconds: u64| Duration::from_secs(seconds.saturating_sub(1)));
    Some(ServerIdentity { run_id: info.get("run_id")?.clone(), uptime, is_durable: false, promotion: None })
}

async fn ask_in_full(connection: &Connection) -> Option<ServerIdentity> {
    let (mut info, mut config) = (cmd("INFO"), cmd("CONFIG"));
    let persistence = connection.call(info.arg("persistence"), None);
    let (server, persistence, fsync, replication) = join4(
        ask_server(connection),
        persistence,
        connection.call(config.arg("GET").arg("appendfsync"), None),
        connection.call(cmd("INFO").arg("replication"), None),
    )
    .await;
    let has_aof = fields(persistence.ok()?)?.get("aof_enabled").is_some_and(|enabled| enabled == "1");
    // If the user may not ask, the server is assumed not to write everything to disk.
    let fsync = fsync.ok().and_then(|reply| redis::from_redis_value::<HashMap<String, String>>(reply).ok());
    let always = fsync.is_some_and(|config| config.get("appendfsync").is_some_and(|when| when == "always"));
    let promotion = ask_promotion(connection, &fields(replication.ok()?)?).await;
    Some(ServerIdentity { is_durable: has_aof && always, promotion, ..server? })
}

/// A master that was a replica has a second replication ID, but does not say since when. So the first client that sees
/// it writes the marker. If clients race, or may not use the key, the promotion only seems more recent than it is.
///
/// Source: "Replication ID explained" in the Redis documentation.
async fn ask_promotion(connection: &Connection, replication: &HashMap<String, String>) -> Option<Promotion> {
    if replication.get("role")? != "master" || replication.get("master_replid2")?.bytes().all(|digit| digit == b'0') {
        return None;
    }
    let id = replication.get("master_replid")?.clone();
    let marker =
        join(connection.call(cmd("GET").arg(MARKER), None), connection.call(cmd("PTTL").arg(MARKER), None)).await;
    let age_ms = match marker {
        (Ok(Value::BulkString(value)), Ok(Value::Int(left @ 0..))) if value == id.as_bytes() => {
            MARKER_TTL_MS.saturating_sub(left.unsigned_abs())
        }
        (Ok(Value::BulkString(_) | Value::Nil), Ok(Value::Int(_))) => {
            _ = connection.call(cmd("SET").arg(MARKER).arg(&id).arg("PX").arg(MARKER_TTL_MS), None).await;
            0
        }
        _ => 0,
    };
    Some(Promotion { id, age: Duration::from_millis(age_ms) })
}

/// The `name:value` lines in a reply to `INFO`.
fn fields(reply: Value) -> Option<HashMap<String, String>> {
    let text = redis::from_redis_value::<String>(reply).ok()?;
    let field = |line: &str| line.split_once(':').map(|(name, value)| (name.to_owned(), value.trim().to_owned()));
    Some(text.lines().filter_map(field).collect())
}

async fn ask_time_if_due(connection: &Connection, health: &Health, handle: &Handle) {
    if health.clock_is_due(handle.now()) {
        ask_time(connection, health, handle).await;
    }
}

/// Compares the master's clock with ours.
pub(super) async fn ask_time(connection: &Connection, health: &Health, handle: &Handle) {
    let sent = handle.now();
    let Ok(reply) = connection.call(&cmd("TIME"), None).await else { return };
    let shown = redis::from_redis_value::<(u64, u32)>(reply).ok();
    let shown = shown.map(|(seconds, micros)| Duration::new(seconds, micros.min(999_999) * 1000));
    health.read_clock(shown.map(|shown| Reading { shown, sent, received: handle.now() }));
}
