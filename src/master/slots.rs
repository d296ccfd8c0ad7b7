//! Queries for a cluster's slot map.

use redis::{Value, cmd};

use crate::address::Address;
use crate::clock::Instant;
use crate::error::Error;
use crate::master::connection::Connection;
use crate::master::shared::SharedMaster;
use crate::master::topology::{SlotRange, parse_slots};
use crate::wire::script::{self, BadReply, Reply};

/// The size limit for a `CLUSTER SLOTS` reply, in KiB. This is enough even if every slot is a separate range.
const SLOT_MAP_KIB: usize = 8192;

/// A node's reply to `CLUSTER SLOTS`.
pub(super) enum SlotsReply {
    Ranges(Vec<SlotRange>),
    /// An error reply. The node can still serve locks, so this does not count against the master's health.
    Rejected(Error),
}

/// Queries a cluster node for the owners of all slots.
pub(super) async fn query_slots(connection: &Connection) -> Result<SlotsReply, Error> {
    let _expected = connection.expect_values(SLOT_MAP_KIB);
    let reply = connection.call(cmd("CLUSTER").arg("SLOTS"), None).await?;
    match reply.extract_error() {
        Ok(reply @ Value::Array(_)) => Ok(SlotsReply::Ranges(parse_slots(reply, connection.address()))),
        Ok(other) => Err(connection.abort_for_stray_reply("CLUSTER SLOTS", &other)),
        Err(error) => Ok(SlotsReply::Rejected(error.into())),
    }
}

/// Refreshes the slot map. Fails if another master belongs to the same cluster.
pub(super) async fn refresh_topology(
    connection: &Connection,
    shared: &SharedMaster,
    now: Instant,
) -> Result<(), Error> {
    match query_slots(connection).await? {
        SlotsReply::Ranges(ranges) => {
            let ids = ranges.iter().filter_map(|range| range.owner_id.as_deref());
            shared.duplicates.claim_nodes(ids, &shared.log.name)?;
            shared.topology().record_map(ranges, now);
        }
        SlotsReply::Rejected(error) if error.is_transient() => {}
        SlotsReply::Rejected(_) => shared.topology().record_rejection(),
    }
    Ok(())
}

/// Queries the address of each node that owns slots. Returns none unless the server is a cluster node. The innermost
/// error is that of [`SlotsReply::Rejected`].
pub(super) async fn query_owners(connection: Connection) -> Result<Reply<Result<Vec<Address>, Error>>, Error> {
    if !connection.capabilities().is_cluster {
        return Ok(Ok(Ok(Vec::new())));
    }
    // Read a key first, and follow any redirection. With a single shard, that leads to the slots' owner.
    if let Value::ServerError(error) = connection.call(&script::pttl(b""), None).await?
        && error.code() == "MOVED"
    {
        return Ok(Err(BadReply::Rejected(error)));
    }
    let ranges = match query_slots(&connection).await? {
        SlotsReply::Ranges(ranges) => ranges,
        SlotsReply::Rejected(error) => return Ok(Ok(Err(error))),
    };
    let mut owners = Vec::new();
    for owner in ranges.iter().map(SlotRange::owner) {
        if !owners.contains(owner) {
            owners.push(owner.clone());
        }
    }
    Ok(Ok(Ok(owners)))
}
