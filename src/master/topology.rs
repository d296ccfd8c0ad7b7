//! The nodes of a cluster, and the owner of each slot. All sessions of a pool share this, so that a new one knows the
//! cluster as it is now, and not as it was when the manager was made.
//!
//! Source: "Client connections and redirection handling" in the Redis cluster specification.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use redis::cluster_routing::Slot;
use redis::{FromRedisValue, Value};

use crate::address::Address;
use crate::clock::Instant;

/// How many nodes are remembered: a server could invent any number of redirections. The cluster specification
/// recommends no more nodes.
const MAX_NODES: usize = 1000;

/// How long a map is used, and how long after a sign that it is wrong. A process whose slots stay where they are must
/// still learn of new nodes, before all that it knows are replaced.
const MAX_AGE: Duration = Duration::from_secs(5);
const MAX_STALE_AGE: Duration = Duration::from_millis(250);

/// What is known about the cluster behind one master. Any other master is a cluster of its one seed.
#[derive(Debug, Default)]
pub struct Topology {
    /// The addresses that the caller has named. They are never forgotten, since a name may lead to new nodes.
    seeds: Vec<Address>,
    /// The nodes that the cluster has named: first the owners of slots, and then their replicas.
    nodes: Vec<Address>,
    owners: HashMap<Slot, Arc<Address>>,
    /// The addresses that have failed, the most recent one last.
    failed: Vec<Address>,
    /// Until a node redirects, all commands go to the seed. The cluster may have one shard, and announce an address
    /// that this client cannot reach.
    has_redirected: bool,
    refresh: Refresh,
    /// The last map, unless something else was learned since.
    ranges: Vec<SlotRange>,
    /// Changes whenever a command may take another route.
    version: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Refresh {
    #[default]
    Never,
    /// The map was last asked for at this instant, and may be used for this long.
    At(Instant, Duration),
    /// The user may not ask for it, so only redirections show the routes.
    Refused,
}

/// One entry in the reply to `CLUSTER SLOTS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SlotRange {
    first: u16,
    last: u16,
    /// The owner, and then its replicas.
    nodes: Vec<Address>,
    /// The ID of the owner.
    pub(super) owner_id: Option<String>,
}

impl SlotRange {
    pub(super) fn owner(&self) -> &Address {
        &self.nodes[0]
    }
}

impl Topology {
    /// Whether it is known to have, or to have had, more than one address.
    pub(super) const fn is_cluster(&self) -> bool {
        self.seeds.len() > 1 || !self.nodes.is_empty()
    }

    pub(super) const fn version(&self) -> u64 {
        self.version
    }

    pub(super) const fn has_seeds(&self) -> bool {
        !self.seeds.is_empty()
    }

    /// Replaces the seeds. The caller's own cluster client may know of nodes that are new.
    pub fn set_seeds(&mut self, seeds: Vec<Address>) {
        self.seeds = seeds;
    }

    /// Where a command about `key` goes.
    pub(super) fn route(&self, key: &[u8]) -> Option<&Address> {
        let owner = self.owners.get(&Slot::for_key(key)).filter(|_| self.has_redirected);
        owner.map(|owner| &**owner).or_else(|| self.any_except(&[]))
    }

    /// The node to ask if the owner of a slot is not known: one that has not failed, or has failed longest ago.
    pub(super) fn any_except(&self, except: &[Address]) -> Option<&Address> {
        let (first, second) = if self.has_redirected { (&self.nodes, &self.seeds) } else { (&self.seeds, &self.nodes) };
        let all = first.iter().chain(second).filter(|address| !except.contains(address));
        all.min_by_key(|&address| self.failed.iter().position(|failed| failed == address))
    }

    /// Whether commands are sent to this address. Otherwise a connection to it is no longer needed.
    pub(super) fn is_in_use(&self, address: &Address) -> bool {
        self.has_redirected && self.nodes.contains(address) || self.any_except(&[]) == Some(address)
    }

    /// Records that the slot of `key` has moved to `owner`.
    pub(super) fn record_move(&mut self, key: &[u8], owner: &Address) {
        if !self.nodes.contains(owner) {
            self.nodes.truncate(MAX_NODES - 1);
            self.nodes.push(owner.clone());
        }
        let before = self.owners.insert(Slot::for_key(key), Arc::new(owner.clone()));
        self.record_redirection();
        if before.as_deref() != Some(owner) {
            self.mark_stale();
        }
    }

    /// Records that a node has named another one.
    pub(super) fn record_redirection(&mut self) {
        self.version += u64::from(!std::mem::replace(&mut self.has_redirected, true));
    }

    /// Whether a node has shown that it belongs to a cluster.
    pub(super) fn may_redirect(&self) -> bool {
        self.has_redirected || !self.is_unknown()
    }

    /// Records that a node has failed, or has left the cluster. Another node is asked for its slots.
    pub(super) fn record_failure(&mut self, address: &Address) {
        if !self.is_cluster() {
            return;
        }
        self.owners.retain(|_, owner| **owner != *address);
        let Self { failed, nodes, seeds, .. } = self;
        failed.retain(|known| known != address && (nodes.contains(known) || seeds.contains(known)));
        failed.push(address.clone());
        self.mark_stale();
    }

    fn mark_stale(&mut self) {
        self.ranges.clear();
        if let Refresh::At(_, max_age) = &mut self.refresh {
            *max_age = MAX_STALE_AGE;
        }
    }

    /// Whether the cluster has not yet answered a question for its map.
    pub(super) fn is_unknown(&self) -> bool {
        self.refresh == Refresh::Never
    }

    /// Whether it is time to ask for the map again. Only one caller gets `true` each time.
    pub(super) fn begin_refresh(&mut self, now: Instant) -> bool {
        let is_due = match self.refresh {
            Refresh::Never => true,
            Refresh::At(asked_at, max_age) => now.since(asked_at) >= max_age,
            Refresh::Refused => false,
        };
        if is_due {
            self.refresh = Refresh::At(now, MAX_AGE);
        }
        is_due
    }

    /// Records that the user may not ask for the map.
    pub(super) const fn record_refusal(&mut self) {
        self.refresh = Refresh::Refused;
    }

    /// Takes over a map that was asked for at `asked_at`, and forgets the nodes that have left. An empty one comes from
    /// a node that has left itself. An old one may have waited in the session of a thread.
    pub(super) fn record_map(&mut self, ranges: Vec<SlotRange>, asked_at: Instant) {
        match self.refresh {
            _ if ranges.is_empty() || ranges == self.ranges => return,
            Refresh::At(latest, _) if asked_at < latest => return,
            Refresh::At(..) => {}
            Refresh::Never | Refresh::Refused => self.refresh = Refresh::At(asked_at, MAX_AGE),
        }
        self.nodes.clear();
        let owners = ranges.iter().map(SlotRange::owner);
        for node in owners.chain(ranges.iter().flat_map(|range| &range.nodes[1..])) {
            if self.nodes.len() < MAX_NODES && !self.nodes.contains(node) {
                self.nodes.push(node.clone());
            }
        }
        self.owners.clear();
        for range in &ranges {
            let owner = Arc::new(range.owner().clone());
            self.owners.extend((range.first..=range.last).map_while(Slot::new).map(|slot| (slot, Arc::clone(&owner))));
        }
        self.ranges = ranges;
        self.version += 1;
    }
}

/// The address of a node that the server at `asked` has named. A node without a host is on the host of that server.
pub(super) fn address_of(host: &str, port: u16, asked: &Address) -> Option<Address> {
    let host = match asked {
        _ if host == "?" => return None, // the node has no host name, although the cluster is set to announce those
        Address::Tcp { host: own, .. } if host.is_empty() => own,
        _ if host.is_empty() => return None,
        _ => host,
    };
    Some(Address::Tcp { host: host.to_owned(), port })
}

/// Reads the reply to `CLUSTER SLOTS` of the server at `asked`. redis-rs does not export its own parser.
pub(super) fn parse_slots(reply: Value, asked: &Address) -> Vec<SlotRange> {
    fn next<T: FromRedisValue>(values: &mut impl Iterator<Item = Value>) -> Option<T> {
        redis::from_redis_value(values.next()?).ok()
    }
    let node = |node: Value| {
        let fields = &mut node.into_sequence().ok()?.into_iter();
        let host = next::<Option<String>>(fields)?.unwrap_or_default();
        Some((address_of(&host, next(fields)?, asked)?, next::<String>(fields)))
    };
    let range = |range: Value| {
        let fields = &mut range.into_sequence().ok()?.into_iter();
        let first = next(fields)?;
        let last = next(fields)?;
        let (owner, owner_id) = node(fields.next()?)?;
        let replicas = fields.filter_map(node).map(|(replica, _)| replica);
        Some(SlotRange { first, last, nodes: std::iter::once(owner).chain(replicas).collect(), owner_id })
    };
    let mut ranges: Vec<_> = reply.into_sequence().unwrap_or_default().into_iter().filter_map(range).collect();
    // Ranges that overlap could make the work on a short reply take very long.
    ranges.sort_by_key(|range| range.first);
    ranges.dedup_by(|range, before| range.first <= before.last);
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant::from_zero(Duration::from_secs(100));

    fn node(port: u16) -> Address {
        Address::Tcp { host: "h".into(), port }
    }

    /// One shard with these nodes.
    fn shard(ports: &[u16]) -> Vec<SlotRange> {
        vec![SlotRange { first: 0, last: 16_383, nodes: ports.iter().copied().map(node).collect(), owner_id: None }]
    }

    fn seeded() -> Topology {
        let mut topology = Topology::default();
        topology.set_seeds(vec![node(1)]);
        topology
    }

    #[test]
    fn the_map_is_used_only_after_a_redirection_or_a_failure() {
        let mut topology = seeded();
        topology.record_map(shard(&[2, 3]), NOW);
        assert_eq!(topology.route(b"r"), Some(&node(1)));
        topology.record_move(b"other", &node(2));
        assert_eq!(topology.route(b"r"), Some(&node(2)));
        assert!(!topology.is_in_use(&node(1)));
    }

    #[test]
    fn after_failures_each_known_address_has_its_turn() {
        let mut topology = seeded();
        topology.record_map(shard(&[2, 3]), NOW);
        topology.record_move(b"r", &node(2));
        for port in [2, 3, 1, 2] {
            assert_eq!(topology.route(b"r"), Some(&node(port)));
            topology.record_failure(&node(port));
        }
    }

    #[test]
    fn a_map_replaces_all_nodes_unless_it_is_empty_or_old() {
        let mut topology = seeded();
        topology.record_move(b"r", &node(2));
        topology.record_map(shard(&[4]), NOW);
        topology.record_map(Vec::new(), NOW);
        topology.record_map(shard(&[5]), NOW.before(MAX_AGE));
        assert_eq!(topology.nodes, [node(4)]);
        assert!(!topology.is_in_use(&node(2)));
    }

    #[test]
    fn a_map_is_asked_for_sooner_after_a_redirection() {
        let mut topology = seeded();
        assert!(topology.begin_refresh(NOW) && !topology.begin_refresh(NOW.after(MAX_STALE_AGE)));
        topology.record_move(b"r", &node(2));
        assert!(!topology.begin_refresh(NOW) && topology.begin_refresh(NOW.after(MAX_STALE_AGE)));
        topology.record_refusal();
        assert!(!topology.begin_refresh(NOW.after(MAX_AGE * 2)));
    }

    #[test]
    fn a_node_without_a_host_is_on_the_host_that_was_asked() {
        let reply = b"*3\r\n*4\r\n:0\r\n:9\r\n*3\r\n$0\r\n\r\n:2\r\n$2\r\nid\r\n*2\r\n$-1\r\n:3\r\n\
            *3\r\n:5\r\n:20\r\n*2\r\n$1\r\nh\r\n:4\r\n*3\r\n:30\r\n:40\r\n*2\r\n$1\r\n?\r\n:5\r\n";
        let ranges = parse_slots(redis::parse_redis_value(reply).unwrap(), &node(1));
        assert_eq!(
            ranges,
            [SlotRange { first: 0, last: 9, nodes: vec![node(2), node(3)], owner_id: Some("id".into()) }]
        );
    }
}
