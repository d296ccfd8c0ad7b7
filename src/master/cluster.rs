//! A cluster counts as one master. Each key belongs to one node, and any other node names that node when it is asked.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use redis::ServerError;

use crate::master::node::Node;
use crate::wire::lock_state::LockState;

/// How many nodes are remembered: a server could invent any number of redirections. The cluster specification
/// recommends no more nodes.
const MAX_NODES: usize = 1000;

/// The nodes that redirections have named so far. They are never dropped, so that a release follows its `SET` on the
/// same connection.
#[derive(Debug)]
pub(super) struct Routes {
    nodes: Vec<Arc<Node>>,
    slots: HashMap<u16, Arc<Node>>,
}

impl Routes {
    /// No routes: all commands go to `seed`, the node that the caller named. Most masters have no other.
    pub(super) fn new(seed: Arc<Node>) -> Self {
        let endpoint = seed.endpoint();
        let others =
            endpoint.seeds.iter().map(|(host, port)| Arc::new(seed.elsewhere(endpoint.at(host.clone(), *port))));
        let mut nodes: Vec<_> = others.collect();
        nodes.insert(0, seed);
        Self { nodes, slots: HashMap::new() }
    }

    /// The node to ask for `key`.
    pub(super) fn node_for(&self, key: &[u8]) -> Arc<Node> {
        let seed = &self.nodes[0];
        let node = if self.slots.is_empty() { seed } else { self.slots.get(&slot(key)).unwrap_or(seed) };
        Arc::clone(node)
    }

    /// Whether a node has not answered a lock yet: the one with this key, or any.
    pub(super) fn awaits(&self, key: Option<&[u8]>) -> bool {
        self.nodes.iter().any(|node| node.awaits(key))
    }

    /// How many commands that take this lock have no answer yet, in all nodes.
    pub(super) fn unanswered(&self, lock_state: &LockState) -> usize {
        self.nodes.iter().map(|node| node.unanswered(lock_state)).sum()
    }

    /// How long the quickest node usually takes to answer.
    pub(super) fn round_trip_time(&self) -> Duration {
        self.nodes.iter().map(|node| node.round_trip_time()).min().unwrap_or_default()
    }

    /// Whether a connection to any node is being made.
    pub(super) fn is_connecting(&self) -> bool {
        self.nodes.iter().any(|node| node.is_connecting())
    }

    /// Remembers the node to which an `error` of the node `asked` redirects `key`, and returns it. `None` if `error` is
    /// no redirection.
    pub(super) fn learn(&mut self, key: &[u8], error: &ServerError, asked: &Node) -> Option<Arc<Node>> {
        let (host, port) = moved_to(error)?;
        let endpoint = asked.sibling(host, port)?;
        let known = self.nodes.iter().find(|node| node.endpoint().address == endpoint.address);
        let node = match known {
            Some(node) => Arc::clone(node),
            None if self.nodes.len() >= MAX_NODES => return None,
            None => {
                self.nodes.push(Arc::new(asked.elsewhere(endpoint)));
                Arc::clone(self.nodes.last()?)
            }
        };
        self.slots.insert(slot(key), Arc::clone(&node));
        Some(node)
    }

    /// Sends the commands that `node` got to the seed again. If it is the seed, the next node becomes the seed.
    pub(super) fn forget(&mut self, node: &Arc<Node>) {
        self.slots.retain(|_, known| !Arc::ptr_eq(known, node));
        if Arc::ptr_eq(&self.nodes[0], node) {
            self.nodes.rotate_left(1);
        }
    }
}

/// The host and the port in `MOVED slot host:port`. An empty host is that of the node that sent it.
///
/// `ASK` is not followed. It is valid for one command while a slot moves, and does not say where a release would find
/// the key.
fn moved_to(error: &ServerError) -> Option<(&str, u16)> {
    let details = error.details().filter(|_| error.code() == "MOVED")?;
    let (_, address) = details.split_once(' ')?;
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// The slot of a key: CRC-16/XMODEM of it, or of its hash tag, modulo 16384.
///
/// Source: "Key distribution model" and "Hash tags" in the Redis cluster specification.
fn slot(key: &[u8]) -> u16 {
    let crc = hashed_part(key).iter().fold(0_u16, |crc, &byte| {
        (0..8).fold(crc ^ u16::from(byte) << 8, |crc, _| crc << 1 ^ if crc & 0x8000 == 0 { 0 } else { 0x1021 })
    });
    crc % 16_384
}

/// The part between the first `{` and the next `}`, or all of `key` if there is no such part or it is empty.
fn hashed_part(key: &[u8]) -> &[u8] {
    let tag = key.iter().position(|&byte| byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        rest.iter().position(|&byte| byte == b'}').map(|close| &rest[..close])
    });
    tag.filter(|tag| !tag.is_empty()).unwrap_or(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::server_error;

    #[test]
    fn slots_are_those_of_the_specification() {
        assert_eq!(slot(b"123456789"), 0x31C3);
        assert_eq!(slot(b"foo"), 12_182);
        assert_eq!(slot(b""), 0);
    }

    #[test]
    fn a_hash_tag_is_hashed_alone() {
        for (key, part) in [
            ("{user1000}.following", "user1000"),
            ("foo{bar}{zap}", "bar"),
            ("foo{{bar}}zap", "{bar"),
            ("foo{}{bar}", "foo{}{bar}"),
            ("foo{bar", "foo{bar"),
            ("foo}{bar}", "bar"),
        ] {
            assert_eq!(hashed_part(key.as_bytes()), part.as_bytes(), "{key}");
        }
    }

    #[test]
    fn only_moved_is_a_redirection() {
        assert_eq!(moved_to(&server_error("MOVED 3999 10.0.0.1:6381")), Some(("10.0.0.1", 6381)));
        assert_eq!(moved_to(&server_error("MOVED 3999 2001:db8::1:6381")), Some(("2001:db8::1", 6381)));
        assert_eq!(moved_to(&server_error("MOVED 3999 :6381")), Some(("", 6381)));
        for other in [
            "ASK 3999 10.0.0.1:6381",
            "TRYAGAIN Multiple keys request during rehashing of slot",
            "CLUSTERDOWN The cluster is down",
            "MOVED",
            "MOVED 3999",
            "MOVED 3999 10.0.0.1",
            "MOVED 3999 10.0.0.1:65536",
        ] {
            assert_eq!(moved_to(&server_error(other)), None, "{other}");
        }
    }
}
