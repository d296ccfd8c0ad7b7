//! Lists the locks on each master by scanning the keyspace in batches. Source: `SCAN` in the Redis documentation.

use futures_util::TryFutureExt;
use redis::{Value, cmd};

use crate::address::Address;
use crate::engine::Masters;
use crate::engine::exchange::{query, tolerate_error};
use crate::engine::inspect::{peek, read_each};
use crate::engine::read::allow_replies;
use crate::engine::request::Stored;
use crate::error::{Error, is_key_denied};
use crate::lock_value;
use crate::master::Master;
use crate::master::connection::Connection;
use crate::wire::script::{self, BadReply, Reply};

/// The `COUNT` argument of `SCAN`: roughly how many keys a server examines per batch.
const BATCH_SIZE: usize = 1000;

/// The reply size allowed for one batch of names, in KiB.
const BATCH_KIB: u64 = 256 * 1024;

/// The progress of one master's scan, and the result of the latest batch.
#[derive(Debug, Clone, Default)]
pub struct Scan {
    /// The nodes left to scan, with the current one last. `None` before the first batch.
    nodes: Option<Vec<Option<Address>>>,
    cursor: u64,
    /// An earlier cursor of the current node, or 0. A scan that returns to it would never end.
    checkpoint: u64,
    /// The approximate number of keys examined so far.
    pub scanned: usize,
    /// The keys in the latest batch. The caller removes those that it does not want the next batch to read.
    pub unread: Vec<Vec<u8>>,
    /// The keys of the previous batch that may be locks.
    pub names: Vec<Vec<u8>>,
}

impl Scan {
    /// Returns whether every node has been scanned completely.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.nodes.as_ref().is_some_and(Vec::is_empty)
    }
}

/// The reply to `SCAN`: the next cursor, or 0 if the node has been scanned completely, and the keys.
type Batch = (u64, Vec<Vec<u8>>);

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

/// Reads the previous batch and scans the next on one master. Moves on to its next node if this one is complete.
async fn advance(master: &Master, pattern: &[u8], scan: Scan) -> Result<Scan, Error> {
    let names = select_locks(master, &scan.unread).await?;
    let mut nodes = match scan.nodes {
        Some(nodes) => nodes,
        None => master.shards().await?,
    };
    let Some(node) = nodes.last() else { return Ok(Scan { nodes: Some(nodes), unread: Vec::new(), names, ..scan }) };

    let exchange = |connection| scan_batch(connection, pattern, scan.cursor).map_ok(tolerate_error);
    let tolerated = master.call_shard(node.as_ref(), exchange).await?;
    let reply = tolerated?;
    let (cursor, unread) = reply?;
    if cursor == 0 {
        nodes.pop();
    } else if cursor == scan.checkpoint {
        return Err(Error::unusable_reply(&"SCAN returned the same cursor twice"));
    }
    // The checkpoint moves at doubling intervals, which finds a cycle of any length (Brent's algorithm).
    let scanned = scan.scanned + BATCH_SIZE;
    let checkpoint = if cursor == 0 || (scanned / BATCH_SIZE).is_power_of_two() { cursor } else { scan.checkpoint };
    Ok(Scan { nodes: Some(nodes), cursor, checkpoint, scanned, unread, names })
}

/// Runs one `SCAN`.
async fn scan_batch(connection: Connection, pattern: &[u8], cursor: u64) -> Result<Reply<Batch>, Error> {
    let mut scan = cmd("SCAN");
    scan.arg(cursor).arg("MATCH").arg(pattern).arg("COUNT").arg(BATCH_SIZE).arg("TYPE").arg("string");
    allow_replies(&connection, BATCH_KIB);
    let _expected = connection.expect_values(BATCH_SIZE);
    Ok(script::parse(connection.call(&scan, None).await?, parse_batch))
}

/// Returns the `names` whose values look like lock values.
async fn select_locks(master: &Master, names: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, Error> {
    let select = |connection, name| async move {
        Ok(match peek(&connection, name).await? {
            Ok(Some(Stored::String(value))) if lock_value::may_be_lock_value(&value) => Ok(Some(name.to_vec())),
            Err(BadReply::Rejected(error)) if is_key_denied(&error) => Ok(None),
            other => other.map(|_| None),
        })
    };
    let read = |name| query(master, name, move |connection| select(connection, name));
    read_each(master, names, read).await.into_iter().filter_map(Result::transpose).collect()
}

fn parse_batch(reply: Value) -> Result<Batch, Error> {
    redis::from_redis_value(reply).map_err(|_| Error::unusable_reply(&"unexpected reply to SCAN"))
}
