//! Detects a server or a cluster that is listed twice, which does not make locks safer.

use std::collections::HashMap;
use std::sync::Mutex;

use crate::error::Error;
use crate::master::event_log::{Level, MasterLog};
use crate::runtime::lock;

/// The servers and cluster nodes that the masters of one pool lead to.
#[derive(Debug, Default)]
pub(super) struct Duplicates {
    /// Maps each `run_id` to the names of the masters that reported it.
    servers: Mutex<HashMap<String, Vec<String>>>,
    /// Maps each cluster node ID to the name of the master that discovered the node first.
    nodes: Mutex<HashMap<String, String>>,
}

impl Duplicates {
    /// Records the `run_id` of the master that `log` names. Warns if another master is the same server.
    pub(super) fn register_server(&self, run_id: &str, log: &MasterLog) {
        fn without_database(name: &str) -> &str {
            name.rsplit_once('/').map_or(name, |(address, _)| address)
        }
        let name = &log.name;
        let mut servers = lock(&self.servers);
        let names = servers.entry(run_id.to_owned()).or_default();
        if names.iter().any(|known| without_database(known) == without_database(name)) {
            return; // recorded by another connection, or another database, about which the constructor warns
        }
        names.push(name.clone());
        if let [first, _, ..] = names.as_slice() {
            let message =
                format!("{first} and {name} are the same server; list only one, or a single failure costs two votes");
            log.events.push("duplicate_server", Level::Warning, message);
        }
    }

    /// Records that the nodes with these IDs form the cluster of the master called `name`. Fails if they already belong
    /// to another master: each key lives on one node, so only one of the two masters could grant a lock.
    pub(super) fn claim_nodes<'a>(&self, ids: impl Iterator<Item = &'a str> + Clone, name: &str) -> Result<(), Error> {
        let mut nodes = lock(&self.nodes);
        if let Some(other) = ids.clone().find_map(|id| nodes.get(id).filter(|&other| other != name)) {
            let why = format!("in the same cluster as {other}; a cluster counts as one server, so list only one node");
            return Err(Error::Denied(why.into()));
        }
        nodes.retain(|_, master| master != name);
        nodes.extend(ids.map(|id| (id.to_owned(), name.to_owned())));
        Ok(())
    }
}
