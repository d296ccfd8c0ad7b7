//! Lists the locks on each master by scanning the keyspace in batches. Source: `SCAN` in the Redis documentation.

use futures_util::TryFutureExt;
use redis::{Value, cmd};

use crate::address::Address;
use crate::engine::Masters;
use crate::engine::exchange::tolerate_error;
use crate::engine::inspect::{is_key_denied, peek, read_each};
use crate::engine::request::Stored;
use crate::error::{Error, is_redirection};
use crate::lock_value;
use crate::master::Master;
use crate::master::connection::Connection;
use crate::wire::script::{self, BadReply, Reply};

/// The `COUNT` argument of `SCAN`: roughly how many keys a server examines per batch.
const BATCH_SIZE: usize = 1000;

/// The reply size allowed for one batch of names, in KiB.
const BATCH_KIB: usize = 4096;

/// The progress of one master's scan, and the result of the latest batch.
#[derive(Debug, Clone, Default)]
pub struct Scan {
    /// The nodes left to scan, with the current one last. `None` before the first batch.
    nodes: Option<Vec<Option<Address>>>,
    cursor: u64,
    /// The approximate number of keys examined so far.
    pub scanned: usize,
    /// The names in the latest batch that may be locks.
    pub names: Vec<Vec<u8>>,
}

impl Scan {
    /// Returns whether every node has been scanned completely.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.nodes.as_ref().is_some_and(Vec::is_empty)
    }
}

/// The result of one `SCAN` command.
struct Batch {
    /// The cursor of the next batch, or 0 if the node has been scanned completely.
    cursor: u64,
    names: Vec<Vec<u8>>,
}

/// Scans the next batch of names that match the glob `pattern` on each master. `scans` is the previous result, or empty
/// for the first batch. A master whose scan has failed is not queried again.
pub async fn next_batch(masters: &Masters, pattern: &[u8], scans: &[Result<Scan, Error>]) -> Vec<Result<Scan, Error>> {
    let scan_master = |index: usize| async move {
        let scan = match scans.get(index) {
            Some(previous) => previous.clone()?,
            None => Scan::default(),
        };
        advance(&masters[index], pattern, scan).await
    };
    masters.query_all(scan_master).await
}

/// Scans the next batch on one master, and moves on to its next node if the current one is complete.
async fn advance(master: &Master, pattern: &[u8], scan: Scan) -> Result<Scan, Error> {
    let mut nodes = match scan.nodes {
        Some(nodes) => nodes,
        None => master.shards().await?,
    };
    let Some(node) = nodes.last() else { return Ok(Scan { nodes: Some(nodes), names: Vec::new(), ..scan }) };

    let exchange = |connection| scan_batch(master, connection, pattern, scan.cursor).map_ok(tolerate_error);
    let tolerated = master.call_shard(node.as_ref(), exchange).await?;
    let reply = tolerated?;
    let Batch { cursor, names } = reply?;
    if cursor == 0 {
        nodes.pop();
    }
    Ok(Scan { nodes: Some(nodes), cursor, scanned: scan.scanned + BATCH_SIZE, names })
}

/// Runs one `SCAN`, and returns the next cursor and the names whose values look like lock values.
async fn scan_batch(
    master: &Master,
    connection: Connection,
    pattern: &[u8],
    cursor: u64,
) -> Result<Reply<Batch>, Error> {
    let mut scan = cmd("SCAN");
    scan.arg(cursor).arg("MATCH").arg(pattern).arg("COUNT").arg(BATCH_SIZE).arg("TYPE").arg("string");
    let reply = {
        let _size_allowance = connection.expect_values(BATCH_KIB);
        connection.call(&scan, None).await?
    };
    let Batch { cursor, names } = match script::parse(reply, parse_batch) {
        Ok(batch) => batch,
        error => return Ok(error),
    };

    let values = read_each(master, &names, |name| peek(&connection, name)).await;
    let mut found = Vec::new();
    for (name, value) in names.into_iter().zip(values) {
        match value? {
            Ok(Some(Stored::String(value))) if lock_value::may_be_lock_value(&value) => found.push(name),
            Ok(_) => {}
            Err(BadReply::Rejected(error)) if is_redirection(&error) => found.push(name), // slot is migrating
            Err(BadReply::Rejected(error)) if is_key_denied(&error) => {}
            Err(error) => return Ok(Reply::Err(error)),
        }
    }
    Ok(Reply::Ok(Batch { cursor, names: found }))
}

fn parse_batch(reply: Value) -> Result<Batch, Error> {
    let (cursor, names) =
        redis::from_redis_value(reply).map_err(|_| Error::unusable_reply(&"unexpected reply to SCAN"))?;
    Ok(Batch { cursor, names })
}
