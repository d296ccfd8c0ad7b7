//! Takes a command to the [cluster](super::cluster) node that serves its key.
//! It follows `MOVED`, `ASK`, `TRYAGAIN` and `CLUSTERDOWN`. Any other master has one node, and sends no redirections.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::FutureExt;
use redis::{RedisError, ServerError};

use crate::address::Address;
use crate::clock::Instant;
use crate::error::Error;
use crate::master::cluster::Nodes;
use crate::master::connection::Connection;
use crate::master::node::Node;
use crate::master::shared::SharedMaster;
use crate::master::slot_outages::is_slot_outage;
use crate::master::slots::refresh_topology;
use crate::master::topology::address_of;
use crate::runtime::{Handle, lock, on_heap};
use crate::timing::{REPLY_TIMEOUT, TRYAGAIN_DELAY};
use crate::wire::script::{BadReply, Reply};

/// The maximum number of redirections to follow for one command. One is typical, or two during a slot migration.
const MAX_REDIRECTIONS: usize = 4;

/// Routes one session's commands to the nodes of one master.
#[derive(Debug)]
pub(super) struct Router {
    /// The node that the caller configured.
    pub(super) seed: Arc<Node>,
    nodes: Mutex<Nodes>,
    shared: Arc<SharedMaster>,
    handle: Handle,
}

/// Where to send a command.
#[derive(Clone)]
pub(super) struct Hop {
    pub(super) node: Arc<Node>,
    /// Whether an `ASK` redirection led to `node`.
    pub(super) is_asking: bool,
}

/// The routing state of one command within a cluster.
struct Routing {
    /// The node to try next.
    hop: Hop,
    /// The nodes tried so far.
    visited: Vec<Address>,
    /// The nodes in `visited` that do not serve any keys.
    failed: Vec<Address>,
    /// The number of redirection replies since the start, or since the last `TRYAGAIN`.
    redirections: usize,
}

impl Router {
    pub(super) fn new(seed: Node, shared: Arc<SharedMaster>, handle: Handle) -> Self {
        let seed = Arc::new(seed);
        Self { nodes: Mutex::new(Nodes::new(Arc::clone(&seed))), seed, shared, handle }
    }

    /// Locks and returns the nodes that the session has used.
    pub(super) fn nodes(&self) -> MutexGuard<'_, Nodes> {
        lock(&self.nodes)
    }

    /// Returns the first node to send a command for `resource` to.
    pub(super) fn first_node(&self, resource: &[u8], is_release: bool) -> Arc<Node> {
        let mut nodes = self.nodes();
        let topology = self.shared.topology();
        if self.seed.is_delegated() {
            Arc::clone(&self.seed)
        } else if is_release {
            nodes.for_release(resource, &topology)
        } else {
            nodes.for_key(resource, &topology)
        }
    }

    /// Calls `send` for `node`, then for other nodes until one runs the command for `resource`.
    pub(super) async fn send_to_owner<T, F>(
        &self,
        node: Arc<Node>,
        resource: &[u8],
        start: Instant,
        send: impl Fn(Hop) -> F,
    ) -> Result<Reply<T>, Error>
    where
        F: Future<Output = Result<Reply<T>, Error>> + Send,
    {
        let hop = Hop { node, is_asking: false };
        let mut routing = Routing { hop, visited: Vec::new(), failed: Vec::new(), redirections: 0 };
        // If no node serves the key, report the error of the first node that failed, which is the most useful.
        let mut first_failure = None;
        loop {
            let result = on_heap(|| send(routing.hop.clone())).await;
            self.record_result(&routing.hop.node, &result);
            if matches!(result, Err(Error::NoScript)) {
                continue; // the connection now sends the script in full
            }
            if self.seed.is_delegated() {
                // A delegate has no other nodes.
                return result.map_err(|error| self.end_fallback_if_redirected(&routing.hop.node, error));
            }
            let Some(redirection) = Redirection::from_result(&result, &routing.hop.node.endpoint().address) else {
                return result;
            };

            if is_slot_outage(&result) && self.shared.topology().is_cluster() {
                self.shared.restarts.record_slot_interruption(resource, self.handle.now());
            }
            if result.is_ok() {
                routing.redirections += 1; // unreachable nodes do not count toward the limit
            }
            let is_failure = matches!(redirection, Redirection::ClusterDown | Redirection::Gone);
            let should_resend = self.follow_redirection(&mut routing, redirection, resource, start).await;
            if !should_resend {
                return first_failure.unwrap_or(result);
            }
            if is_failure && first_failure.is_none() {
                first_failure = Some(result);
            }
        }
    }

    /// Records a timeout in the topology. The command may have run on `node`, so only the next one tries another node.
    pub(super) fn record_result<T>(&self, node: &Node, result: &Result<T, Error>) {
        if matches!(result, Err(Error::Timeout)) {
            self.shared.topology().record_failure(&node.endpoint().address);
        }
    }

    /// Refreshes the cluster's slot map in the background, if a refresh is due.
    pub(super) fn refresh_topology_if_due(&self, connection: &Connection) {
        let now = self.handle.now();
        if self.shared.topology().begin_refresh(now) {
            let connection = connection.clone();
            let shared = Arc::clone(&self.shared);
            self.handle.spawn(async move { _ = refresh_topology(&connection, &shared, now).await });
        }
    }

    /// Ends the redis-py fallback if a delegate's `error` is a cluster redirection, which the fallback client cannot
    /// follow. In that case, returns an error that makes the caller retry the operation. Otherwise returns `error`.
    fn end_fallback_if_redirected(&self, node: &Node, error: Error) -> Error {
        let is_fallback = node.endpoint().tls.is_some(); // a custom client's endpoint has no TLS settings
        if !is_fallback || !error.is_moved() {
            return error;
        }
        self.shared.topology().record_redirection();
        self.shared.tls_fallback.end();
        Error::UnsupportedTls("a cluster requires a RedisCluster client".into())
    }

    /// Prepares `routing` for resending a command that was first sent at `start`. Returns `false` to give up instead.
    async fn follow_redirection(
        &self,
        routing: &mut Routing,
        redirection: Redirection,
        resource: &[u8],
        start: Instant,
    ) -> bool {
        if redirection == Redirection::TryAgain {
            self.handle.sleep(TRYAGAIN_DELAY).await;
        }

        // A slow node that redirects to the owner has not failed. The time limit applies only to the search for a node
        // that serves the key.
        let is_searching = !matches!(redirection, Redirection::Moved(_) | Redirection::Ask(_));
        let time_limit = self.seed.endpoint().reply_timeout().max(REPLY_TIMEOUT);
        let is_out_of_time = is_searching && self.handle.now().since(start) >= time_limit;
        let is_cluster_down = redirection == Redirection::ClusterDown;

        // Advance even when out of time, because the next command benefits from the updated topology.
        let has_next_node = self.advance_to_next_node(routing, redirection, resource);
        if !has_next_node || is_out_of_time {
            return false;
        }

        if is_cluster_down {
            // Some node has failed, and a command sent to that node would wait out its timeout.
            return !self.ping_times_out(&routing.hop.node).boxed().await;
        }
        true
    }

    /// Returns whether `node` fails to respond to a `PING` in time. If so, the next command tries the other nodes
    /// first.
    async fn ping_times_out(&self, node: &Arc<Node>) -> bool {
        let ping = pin!(async {
            let connection = node.connection(None).await?;
            connection.call(&redis::cmd("PING"), None).await
        });
        let result = self.handle.timeout_while_driven(REPLY_TIMEOUT, ping).await;
        let is_unresponsive = matches!(result, None | Some(Err(Error::Timeout)));
        if is_unresponsive {
            self.shared.topology().record_failure(&node.endpoint().address);
        }
        is_unresponsive
    }

    /// Updates the topology from a redirection and advances `routing` to the next node. Returns `false` if there is no
    /// node left to try.
    fn advance_to_next_node(&self, routing: &mut Routing, redirection: Redirection, resource: &[u8]) -> bool {
        let mut nodes = lock(&self.nodes);
        let mut topology = self.shared.topology();
        let current = routing.hop.node.endpoint().address.clone();
        routing.visited.push(current.clone());
        routing.hop.is_asking = matches!(redirection, Redirection::Ask(_));

        let next = match redirection {
            Redirection::Moved(owner) if routing.failed.contains(&owner) => None,
            Redirection::Moved(owner) => {
                topology.record_move(resource, &owner);
                Some(owner)
            }
            Redirection::Ask(target) => Some(target),
            // Every attempt starts at the slot's owner, the only node that knows whether the key has migrated.
            Redirection::TryAgain => {
                routing.redirections = 0;
                topology.route(resource).cloned()
            }
            Redirection::ClusterDown | Redirection::Gone => {
                if redirection == Redirection::Gone {
                    topology.record_failure(&current);
                }
                routing.failed.push(current);
                topology.any_except(&routing.visited).cloned()
            }
        };

        let Some(address) = next else { return false };
        if routing.redirections > MAX_REDIRECTIONS {
            return false;
        }
        routing.hop.node = nodes.at(&address);
        true
    }
}

/// The reason a node declined a command that another node, or a later attempt, may run.
#[derive(Debug, PartialEq, Eq)]
enum Redirection {
    /// The slot belongs to the node at this address.
    Moved(Address),
    /// The slot is migrating to this address, and the current owner does not have the key. Applies to one command only.
    Ask(Address),
    /// The slot is migrating, and the command's keys are not all on one node.
    TryAgain,
    /// The node cannot reach all shards and temporarily does not serve any keys. The node may well keep its slots.
    ClusterDown,
    /// The node has failed or left the cluster.
    Gone,
}

impl Redirection {
    /// Classifies the `result` of an exchange with the node at `sender`. Returns `None` if the result is final.
    fn from_result<T>(result: &Result<Reply<T>, Error>, sender: &Address) -> Option<Self> {
        match result {
            Ok(Reply::Err(BadReply::Rejected(error))) => Self::parse(error, sender),
            // The node is unusable, and no reply is outstanding.
            Err(Error::Connect(_) | Error::Setup(_) | Error::Denied(_) | Error::Reply(_)) => Some(Self::Gone),
            _ => None,
        }
    }

    /// Parses an `error` from the server at `sender`. Returns `None` if the error is not a redirection.
    fn parse(error: &ServerError, sender: &Address) -> Option<Self> {
        let target = || {
            let error = RedisError::from(error.clone());
            let (address, _slot) = error.redirect_node()?;
            let (host, port) = address.rsplit_once(':')?;
            address_of(host, port.parse().ok()?, sender)
        };
        match error.code() {
            "MOVED" => target().map(Self::Moved),
            "ASK" => target().map(Self::Ask),
            "TRYAGAIN" => Some(Self::TryAgain),
            "CLUSTERDOWN" if error.details().is_some_and(|details| details.contains("slot")) => Some(Self::Gone),
            "CLUSTERDOWN" => Some(Self::ClusterDown),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::server_error;

    #[test]
    fn parses_redirections() {
        let at = |host: &str| Address::Tcp { host: host.into(), port: 6381 };
        for (text, redirection) in [
            ("MOVED 3999 10.0.0.1:6381", Some(Redirection::Moved(at("10.0.0.1")))),
            ("MOVED 3999 2001:db8::1:6381", Some(Redirection::Moved(at("2001:db8::1")))),
            ("ASK 3999 :6381", Some(Redirection::Ask(at("sender")))),
            ("TRYAGAIN Multiple keys request during rehashing of slot", Some(Redirection::TryAgain)),
            ("CLUSTERDOWN Hash slot not served", Some(Redirection::Gone)),
            ("CLUSTERDOWN The cluster is down", Some(Redirection::ClusterDown)),
            ("MOVED", None),
            ("MOVED 3999", None),
            ("MOVED 3999 10.0.0.1", None),
            ("MOVED 3999 ?:6381", None),
            ("ASK 3999 10.0.0.1:65536", None),
        ] {
            assert_eq!(Redirection::parse(&server_error(text), &at("sender")), redirection, "{text}");
        }
    }
}
