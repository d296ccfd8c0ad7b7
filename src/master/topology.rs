//! A cluster's nodes and slot owners, shared by all sessions of a pool.
//! A new session therefore starts with the cluster's current layout instead of the layout when the pool was created.
//!
//! Source: "Client connections and redirection handling" in the Redis cluster specification.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use redis::cluster_routing::Slot;
use redis::{FromRedisValue, Value};

use crate::address::Address;
use crate::clock::Instant;

/// The maximum number of nodes to remember, since a server could send any number of bogus redirections. The cluster
/// specification recommends at most this many nodes.
const MAX_NODES: usize = 1000;

/// How long a slot map is used before a refresh. Even a process whose slots never move must discover new nodes before
/// all the known ones are replaced.
const MAX_AGE: Duration = Duration::from_secs(5);
/// Replaces [`MAX_AGE`] after a sign that the slot map is stale.
const MAX_STALE_AGE: Duration = Duration::from_millis(250);

/// The known layout of the cluster behind one master. Any other master is treated as a cluster with a single seed.
#[derive(Debug, Default)]
pub struct Topology {
    /// The addresses that the caller configured. Never pruned, because a hostname may resolve to new nodes.
    seeds: Vec<Address>,
    /// The nodes that the cluster reported: slot owners first, then their replicas.
    nodes: Vec<Address>,
    owners: HashMap<Slot, Arc<Address>>,
    /// The addresses that failed, most recent last.
    failed: Vec<Address>,
    /// Set by the first redirection, and never cleared. Until then, all commands go to the seed, because a single-shard
    /// cluster may announce an address that this client cannot reach.
    has_redirected: bool,
    refresh: Refresh,
    /// The most recent slot map. Cleared when a redirection or a failure shows that the map is stale.
    ranges: Vec<SlotRange>,
    /// Incremented whenever commands may be routed differently.
    version: u64,
}

/// The state of the most recent request for the slot map.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Refresh {
    #[default]
    Never,
    /// The map was last requested at `sent_at`, and is valid for `max_age`.
    Requested { sent_at: Instant, max_age: Duration },
    /// The server rejected `CLUSTER SLOTS`, so routes are learned only from redirections.
    Rejected,
}

/// One entry in the reply to `CLUSTER SLOTS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SlotRange {
    first: u16,
    last: u16,
    /// The owner, followed by the replicas.
    nodes: Vec<Address>,
    /// The owner's node ID.
    pub(super) owner_id: Option<String>,
}

impl SlotRange {
    pub(super) fn owner(&self) -> &Address {
        &self.nodes[0]
    }
}

impl Topology {
    /// Returns whether the master has several seeds, or has ever reported a cluster node.
    pub(super) const fn is_cluster(&self) -> bool {
        self.seeds.len() > 1 || !self.nodes.is_empty()
    }

    pub(super) const fn version(&self) -> u64 {
        self.version
    }

    pub(super) const fn has_seeds(&self) -> bool {
        !self.seeds.is_empty()
    }

    /// Replaces the seeds, for example because the caller's cluster client has discovered new nodes.
    pub fn set_seeds(&mut self, seeds: Vec<Address>) {
        self.seeds = seeds;
    }

    /// Returns the address to which commands for `key` are sent.
    pub(super) fn route(&self, key: &[u8]) -> Option<&Address> {
        self.owner(key).or_else(|| self.any_except(&[]))
    }

    /// Returns the node that owns `key`, if that is known and commands are routed by slot.
    pub(super) fn owner(&self, key: &[u8]) -> Option<&Address> {
        self.has_redirected.then(|| self.owners.get(&Slot::for_key(key)))?.map(Arc::as_ref)
    }

    /// Returns the node to try when a slot's owner is unknown: one outside `except` that has not failed, or else the
    /// one that failed longest ago.
    pub(super) fn any_except(&self, except: &[Address]) -> Option<&Address> {
        let known = if self.has_redirected {
            self.nodes.iter().chain(&self.seeds)
        } else {
            self.seeds.iter().chain(&self.nodes)
        };
        let candidates = known.filter(|address| !except.contains(address));
        // A node that has not failed has the position `None`, which sorts first.
        candidates.min_by_key(|&address| self.failed.iter().position(|failed| failed == address))
    }

    /// Returns whether the server at `address` must be a cluster node, because the address may lead to an unrelated
    /// server.
    pub(super) fn expects_cluster_node(&self, address: &Address) -> bool {
        // Until the cluster redirects this client, an address from a slot map may be private to the cluster's network.
        let is_only_announced = !self.has_redirected && self.nodes.contains(address) && !self.seeds.contains(address);
        // Once a node leaves, any server can get its IP address. A DNS name is only repointed on purpose.
        let may_be_reassigned = !self.is_unknown() && address.is_ip();
        is_only_announced || may_be_reassigned
    }

    /// Returns whether commands are routed to `address`. If not, connections to that address are no longer needed.
    pub(super) fn is_in_use(&self, address: &Address) -> bool {
        let is_routed_by_slot = self.has_redirected && self.nodes.contains(address);
        is_routed_by_slot || self.any_except(&[]) == Some(address)
    }

    /// Records that the slot of `key` has moved to `owner`.
    pub(super) fn record_move(&mut self, key: &[u8], owner: &Address) {
        if !self.nodes.contains(owner) {
            self.nodes.truncate(MAX_NODES - 1);
            self.nodes.push(owner.clone());
        }
        let previous_owner = self.owners.insert(Slot::for_key(key), Arc::new(owner.clone()));
        self.record_redirection();
        if previous_owner.as_deref() != Some(owner) {
            self.mark_stale();
        }
    }

    /// Records that a node sent a redirection, which enables routing by slot.
    pub(super) fn record_redirection(&mut self) {
        if !self.has_redirected {
            self.has_redirected = true;
            self.version += 1;
        }
    }

    /// Returns whether any node has shown signs of belonging to a cluster.
    pub(super) fn may_redirect(&self) -> bool {
        self.has_redirected || !self.is_unknown()
    }

    /// Records that a node failed or left the cluster, so that commands for its slots go to another node.
    pub(super) fn record_failure(&mut self, address: &Address) {
        if !self.is_cluster() {
            return;
        }
        self.owners.retain(|_, owner| **owner != *address);
        self.failed.retain(|failed| self.nodes.contains(failed) || self.seeds.contains(failed));
        // Move the address to the end, as the most recent failure.
        self.failed.retain(|failed| failed != address);
        self.failed.push(address.clone());
        self.mark_stale();
    }

    fn mark_stale(&mut self) {
        self.ranges.clear();
        if let Refresh::Requested { max_age, .. } = &mut self.refresh {
            *max_age = MAX_STALE_AGE;
        }
    }

    /// Returns whether no slot map has been received, rejected or scheduled for refresh yet.
    pub(super) fn is_unknown(&self) -> bool {
        self.refresh == Refresh::Never
    }

    /// Returns whether the slot map is due for a refresh. Only one caller gets `true` for each refresh.
    pub(super) fn begin_refresh(&mut self, now: Instant) -> bool {
        let is_due = match self.refresh {
            Refresh::Never => true,
            Refresh::Requested { sent_at, max_age } => now.since(sent_at) >= max_age,
            Refresh::Rejected => false,
        };
        if is_due {
            self.refresh = Refresh::Requested { sent_at: now, max_age: MAX_AGE };
        }
        is_due
    }

    /// Records that the server rejected `CLUSTER SLOTS`, which disables refreshes.
    pub(super) const fn record_rejection(&mut self) {
        self.refresh = Refresh::Rejected;
    }

    /// Adopts a slot map that was requested at `sent_at`, and drops the nodes that have left. Ignores an empty map,
    /// which comes from a node that has itself left, and an outdated one, which may have sat unread in a thread's
    /// session.
    pub(super) fn record_map(&mut self, ranges: Vec<SlotRange>, sent_at: Instant) {
        if ranges.is_empty() || ranges == self.ranges {
            return;
        }
        match self.refresh {
            Refresh::Requested { sent_at: latest, .. } if sent_at < latest => return,
            Refresh::Requested { .. } => {}
            Refresh::Never | Refresh::Rejected => self.refresh = Refresh::Requested { sent_at, max_age: MAX_AGE },
        }

        self.nodes.clear();
        let owners = ranges.iter().map(SlotRange::owner);
        let replicas = ranges.iter().flat_map(|range| &range.nodes[1..]);
        for node in owners.chain(replicas) {
            if self.nodes.len() < MAX_NODES && !self.nodes.contains(node) {
                self.nodes.push(node.clone());
            }
        }

        self.owners.clear();
        for range in &ranges {
            let owner = Arc::new(range.owner().clone());
            let slots = (range.first..=range.last).map_while(Slot::new);
            self.owners.extend(slots.map(|slot| (slot, Arc::clone(&owner))));
        }

        self.ranges = ranges;
        self.version += 1;
    }
}

/// Returns the address of a node reported by the server at `sender`. An empty `host` means that server's own host.
pub(super) fn address_of(host: &str, port: u16, sender: &Address) -> Option<Address> {
    let host = match (host, sender) {
        ("", Address::Tcp { host: sender_host, .. }) => sender_host,
        // "?" means that the cluster announces hostnames, but this node has none.
        ("" | "?", _) => return None,
        _ => host,
    };
    Some(Address::Tcp { host: host.to_owned(), port })
}

/// Parses the `CLUSTER SLOTS` reply from the server at `sender`. The parser in redis-rs is private.
pub(super) fn parse_slots(reply: Value, sender: &Address) -> Vec<SlotRange> {
    let entries = reply.into_sequence().unwrap_or_default();
    let mut ranges: Vec<_> = entries.into_iter().filter_map(|entry| parse_range(entry, sender)).collect();
    // Drop overlapping ranges, which could make even a short reply very slow to process.
    ranges.sort_by_key(|range| range.first);
    ranges.dedup_by(|range, before| range.first <= before.last);
    ranges
}

/// Parses `[first slot, last slot, owner, replica...]`.
fn parse_range(entry: Value, sender: &Address) -> Option<SlotRange> {
    let mut fields = entry.into_sequence().ok()?.into_iter();
    let first = parse_next(&mut fields)?;
    let last = parse_next(&mut fields)?;
    let owner = parse_node(fields.next()?, sender)?;
    let replicas = fields.filter_map(|field| parse_node(field, sender));

    let mut nodes = vec![owner.address];
    nodes.extend(replicas.map(|replica| replica.address));
    Some(SlotRange { first, last, nodes, owner_id: owner.id })
}

/// One node in the reply to `CLUSTER SLOTS`.
struct NodeEntry {
    address: Address,
    id: Option<String>,
}

/// Parses `[host, port, node ID]`. The host may be nil, and the ID may be missing.
fn parse_node(entry: Value, sender: &Address) -> Option<NodeEntry> {
    let mut fields = entry.into_sequence().ok()?.into_iter();
    let host: Option<String> = parse_next(&mut fields)?;
    let port = parse_next(&mut fields)?;
    let id = parse_next(&mut fields);
    let address = address_of(&host.unwrap_or_default(), port, sender)?;
    Some(NodeEntry { address, id })
}

fn parse_next<T: FromRedisValue>(fields: &mut impl Iterator<Item = Value>) -> Option<T> {
    redis::from_redis_value(fields.next()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant::from_zero(Duration::from_secs(100));

    fn node(port: u16) -> Address {
        Address::Tcp { host: "h".into(), port }
    }

    /// Returns the slot map of a single shard whose nodes have these ports.
    fn shard(ports: &[u16]) -> Vec<SlotRange> {
        vec![SlotRange { first: 0, last: 16_383, nodes: ports.iter().copied().map(node).collect(), owner_id: None }]
    }

    fn seeded() -> Topology {
        let mut topology = Topology::default();
        topology.set_seeds(vec![node(1)]);
        topology
    }

    #[test]
    fn routes_to_seed_until_redirected() {
        let mut topology = seeded();
        topology.record_map(shard(&[2, 3]), NOW);
        assert_eq!(topology.route(b"r"), Some(&node(1)));
        topology.record_move(b"other", &node(2));
        assert_eq!(topology.route(b"r"), Some(&node(2)));
        assert!(!topology.is_in_use(&node(1)));
    }

    #[test]
    fn failures_rotate_through_known_nodes() {
        let mut topology = seeded();
        topology.record_map(shard(&[2, 3]), NOW);
        topology.record_move(b"r", &node(2));
        for port in [2, 3, 1, 2] {
            assert_eq!(topology.route(b"r"), Some(&node(port)));
            topology.record_failure(&node(port));
        }
    }

    #[test]
    fn map_replaces_nodes_unless_empty_or_stale() {
        let mut topology = seeded();
        topology.record_move(b"r", &node(2));
        topology.record_map(shard(&[4]), NOW);
        topology.record_map(Vec::new(), NOW);
        topology.record_map(shard(&[5]), NOW.before(MAX_AGE));
        assert_eq!(topology.nodes, [node(4)]);
        assert!(!topology.is_in_use(&node(2)));
    }

    #[test]
    fn redirection_triggers_early_refresh() {
        let mut topology = seeded();
        assert!(topology.begin_refresh(NOW) && !topology.begin_refresh(NOW.after(MAX_STALE_AGE)));
        topology.record_move(b"r", &node(2));
        assert!(!topology.begin_refresh(NOW) && topology.begin_refresh(NOW.after(MAX_STALE_AGE)));
        topology.record_rejection();
        assert!(!topology.begin_refresh(NOW.after(MAX_AGE * 2)));
    }

    #[test]
    fn missing_host_defaults_to_queried_host() {
        let reply = b"*3\r\n*4\r\n:0\r\n:9\r\n*3\r\n$0\r\n\r\n:2\r\n$2\r\nid\r\n*2\r\n$-1\r\n:3\r\n\
            *3\r\n:5\r\n:20\r\n*2\r\n$1\r\nh\r\n:4\r\n*3\r\n:30\r\n:40\r\n*2\r\n$1\r\n?\r\n:5\r\n";
        let ranges = parse_slots(redis::parse_redis_value(reply).unwrap(), &node(1));
        assert_eq!(
            ranges,
            [SlotRange { first: 0, last: 9, nodes: vec![node(2), node(3)], owner_id: Some("id".into()) }]
        );
    }
}
