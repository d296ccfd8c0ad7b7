//! Queries a server's identity and uptime when a connection is opened.
//! The restart guard rechecks the identity with every acquisition.

use std::collections::HashMap;
use std::future::{poll_fn, ready};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use redis::{Value, cmd};

use crate::error::{Error, ReplyError};
use crate::master::connection::{Connection, ServerIds};
use crate::master::restart_detection::{Identity, Promotion, ServerIdentity};
use crate::master::shared::SharedMaster;
use crate::runtime::{Handle, lock};
use crate::wire::script::{Reply, with_bulk_strings};

/// The `name:value` fields of one or more `INFO` replies.
type Info = HashMap<String, String>;

/// The key from which new processes learn how long ago a failover occurred. The value is the promoted server's
/// replication ID, and the age is [`MARKER_TTL_MS`] minus the remaining TTL.
const MARKER: &str = "redlock::failover";
const MARKER_TTL_MS: u64 = 10 * 365 * 24 * 3600 * 1000;

/// The error message for using the restart guard with a cluster.
const GUARD_ON_CLUSTER: &str = "restart_guard cannot protect a cluster: a node can lose its locks and then hand their \
    slot to a node that did not restart; use min_replicas, which stops locking while a replica is down, and fencing \
    tokens instead";

/// The error for a denied `INFO`. Without access to [`MARKER`], each new process would quarantine a promoted server.
const GUARD_WITHOUT_INFO: &str = "restart_guard requires INFO; allow +info +pttl ~redlock::failover* in the user's ACL";

/// Queries and records the server's identity. Returns `None` for a cluster node, and for a server that hides it.
///
/// Without the restart guard, an identity that has only ever been hidden is not queried again, because a user without
/// permission for `INFO` would fill the ACL log, and a proxy may close the connection. With the guard, a hidden
/// identity is an error.
pub(super) async fn identify(
    connection: &Connection,
    shared: &SharedMaster,
    handle: &Handle,
) -> Result<Option<ServerIdentity>, Error> {
    let restarts = &shared.restarts;
    if shared.guards.restart {
        return Box::pin(identify_in_full(query_ids(connection), connection, shared, handle)).await.map(Some);
    }
    if restarts.identity() == Identity::Hidden {
        return Ok(None);
    }
    let info = match query_ids(connection).await {
        Err(error @ (Error::Timeout | Error::Closed)) => return Err(error),
        // The handshake is repeated, and then falls back as for a proxy that closes the connection on `INFO`.
        Err(Error::Reply(ReplyError::Unusable(_))) => return Err(Error::Closed),
        info => info,
    };
    let server = info.as_ref().ok().and_then(parse_identity);
    shared.record_identity(server.as_ref(), handle.now());

    let server = server.filter(|_| !info.as_ref().is_ok_and(is_cluster));
    if server.is_none() && matches!(info, Ok(_) | Err(Error::Denied(_))) {
        restarts.record_hidden_identity();
    }
    Ok(server)
}

/// Runs an acquiring `exchange` and checks which server replied. An open connection is no proof of identity: a proxy
/// can keep a connection open across a failover, and a server keeps connections open when its role changes.
///
/// The identity query follows each command in the same round trip. If the query fails, the reply does not count.
pub(super) async fn identify_after<T>(
    exchange: impl Future<Output = Result<Reply<T>, Error>>,
    connection: &Connection,
    shared: &SharedMaster,
    handle: &Handle,
) -> Result<Reply<T>, Error> {
    let mut exchange = pin!(exchange);
    let mut checks = FuturesUnordered::new();
    let mut check_results = Vec::new();
    let result = poll_fn(|cx| {
        let before = connection.commands_sent();
        let poll = exchange.as_mut().poll(cx);
        if connection.commands_sent() != before {
            checks.push(check_identity(connection, shared, handle));
        }
        // Polling a new check immediately queues its commands right behind those of the exchange.
        while let Poll::Ready(Some(check)) = checks.poll_next_unpin(cx) {
            check_results.push(check);
        }
        poll
    })
    .await;
    while let Some(check) = checks.next().await {
        check_results.push(check);
    }

    // The exchange's own error takes precedence over that of a check.
    let reply = result?;
    if reply.is_ok()
        && let Some(error) = check_results.into_iter().find_map(Result::err)
    {
        return Err(error);
    }
    Ok(reply)
}

/// Compares the server's IDs with those last seen on this connection, and runs [`identify_in_full`] if they differ.
async fn check_identity(connection: &Connection, shared: &SharedMaster, handle: &Handle) -> Result<(), Error> {
    let info = query_ids(connection).await?;
    if *lock(connection.server_ids()) == parse_ids(&info) {
        return Ok(());
    }
    Box::pin(identify_in_full(ready(Ok(info)), connection, shared, handle)).await.map(drop)
}

/// Queries the `INFO` sections that contain the [`ServerIds`].
async fn query_ids(connection: &Connection) -> Result<Info, Error> {
    let (server, replication) = join(query_info(connection, "server"), query_info(connection, "replication")).await;
    Ok(server?.into_iter().chain(replication?).collect())
}

fn parse_ids(info: &Info) -> ServerIds {
    ServerIds { run_id: info.get("run_id").cloned(), replication_id: info.get("master_replid").cloned() }
}

fn parse_identity(info: &Info) -> Option<ServerIdentity> {
    // The server subtracts two whole-second timestamps, so the uptime can be a second too high, or negative.
    let uptime = info
        .get("uptime_in_seconds")
        .and_then(|seconds| seconds.parse().ok())
        .map_or(Duration::MAX, |seconds: i64| Duration::from_secs(seconds.max(1).unsigned_abs() - 1));
    Some(ServerIdentity { run_id: info.get("run_id")?.clone(), uptime, promotion: parse_promotion(info) })
}

/// Returns the server's promotion, if the server is a former replica. A promoted master has a second replication ID,
/// but does not report when it was promoted. Source: "Replication ID explained" in the Redis documentation.
fn parse_promotion(info: &Info) -> Option<Promotion> {
    let is_master = info.get("role")? == "master";
    let has_second_id = info.get("master_replid2")?.bytes().any(|digit| digit != b'0');
    let id = info.get("master_replid")?.clone();
    (is_master && has_second_id).then_some(Promotion { id, age: Duration::ZERO })
}

fn is_cluster(info: &Info) -> bool {
    info.get("redis_mode").or_else(|| info.get("server_mode")).is_some_and(|mode| mode == "cluster")
}

/// Queries everything the restart guard needs in addition to the `info` from [`query_ids`], and starts a quarantine if
/// necessary.
async fn identify_in_full(
    info: impl Future<Output = Result<Info, Error>>,
    connection: &Connection,
    shared: &SharedMaster,
    handle: &Handle,
) -> Result<ServerIdentity, Error> {
    let unidentified = || Error::Denied("restart_guard cannot identify the server: INFO has no run_id".into());
    let info = match info.await {
        Err(Error::Reply(ReplyError::Unusable(_))) => return Err(unidentified()),
        info => info?,
    };
    if is_cluster(&info) {
        return Err(Error::Denied(GUARD_ON_CLUSTER.into()));
    }
    let mut server = parse_identity(&info).ok_or_else(unidentified)?;

    if let Some(promotion) = &mut server.promotion {
        promotion.age = query_promotion_age(connection, &promotion.id).await;
    }
    shared.record_identity(Some(&server), handle.now());
    *lock(connection.server_ids()) = parse_ids(&info);
    Ok(server)
}

/// Returns how long ago the promotion with this `id` was first noticed, by the client that wrote [`MARKER`]. If clients
/// race or cannot access the key, the promotion merely appears more recent than it was.
async fn query_promotion_age(connection: &Connection, id: &str) -> Duration {
    let get = cmd("GET").arg(MARKER).take();
    let pttl = cmd("PTTL").arg(MARKER).take();
    let (marker, ttl) = join(connection.call(&get, None), connection.call(&pttl, None)).await;
    let age_ms = match (marker.map(with_bulk_strings), ttl) {
        // A client has already marked this promotion.
        (Ok(Value::BulkString(value)), Ok(Value::Int(left @ 0..))) if value == id.as_bytes() => {
            MARKER_TTL_MS.saturating_sub(left.unsigned_abs())
        }
        // The marker is missing, or belongs to an earlier promotion.
        (Ok(Value::BulkString(_) | Value::Nil), Ok(Value::Int(_))) => {
            _ = connection.call(cmd("SET").arg(MARKER).arg(id).arg("PX").arg(MARKER_TTL_MS), None).await;
            0
        }
        _ => 0,
    };
    Duration::from_millis(age_ms)
}

/// Queries one section of `INFO` and parses the `name:value` lines.
async fn query_info(connection: &Connection, section: &str) -> Result<Info, Error> {
    let reply = connection.call(cmd("INFO").arg(section), None).await?;
    let text = match reply.extract_error().map_err(Error::from) {
        Ok(text @ (Value::BulkString(_) | Value::VerbatimString { .. })) => {
            redis::from_redis_value::<String>(text).unwrap_or_default()
        }
        Ok(other) => return Err(connection.abort_for_stray_reply("INFO", &other)),
        Err(error) if error.is_transient() => return Err(error),
        Err(_) => return Err(Error::Denied(GUARD_WITHOUT_INFO.into())),
    };
    let field = |line: &str| line.split_once(':').map(|(name, value)| (name.to_owned(), value.trim().to_owned()));
    Ok(text.lines().filter_map(field).collect())
}
