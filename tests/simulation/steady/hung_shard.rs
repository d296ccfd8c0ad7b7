//! The retries for a cluster's hung shard must not cost the leases on its healthy shards.

use crate::simulation::steady::cluster;
use crate::simulation::steady::holder::Holder;
use crate::simulation::steady::network::Network;
use crate::simulation::time::{MS, SECOND};

const SHARDS: usize = 3;
const HUNG_SHARD: usize = 1;

fn holder_on_cluster() -> Holder {
    let mut network = Network::new(1, SHARDS, MS, true);
    network.is_cluster = true;
    Holder::on(network)
}

fn is_on_hung_shard(name: &[u8]) -> bool {
    cluster::owner(name, SHARDS) == HUNG_SHARD
}

fn names() -> impl Iterator<Item = Vec<u8>> {
    (0..).map(|number| format!("r{number}").into_bytes())
}

/// Freezes the shard until its leases have expired. Returns how many leases on the other shards are lost by then.
fn healthy_leases_lost(mut holder: Holder, seconds: u64) -> usize {
    holder.network.run_until(SECOND);
    holder.network.servers[HUNG_SHARD].frozen_until = 2 * seconds * SECOND;
    holder.network.run_until(seconds * SECOND);
    let (on_hung_shard, others): (Vec<_>, Vec<_>) =
        holder.lost_names().into_iter().partition(|name| is_on_hung_shard(name));
    assert!(!on_hung_shard.is_empty());
    others.len()
}

/// The deadlines are a microsecond apart. Equal ones would be served in arrival order, and with distant ones, the later
/// leases would outlive the retries.
#[test]
fn hung_shard_spares_default_leases_on_other_shards() {
    let mut holder = holder_on_cluster();
    for (name, microseconds) in names().zip(1..=6000) {
        holder.hold_names(vec![name], 30);
        holder.network.run_until(microseconds * MS / 1000);
    }
    assert_eq!(healthy_leases_lost(holder, 32), 0);
}

#[test]
fn long_leases_on_hung_shard_do_not_overtake_short_ones() {
    let mut holder = holder_on_cluster();
    names().filter(|name| is_on_hung_shard(name)).take(3000).for_each(|name| holder.hold_names(vec![name], 90));
    names().filter(|name| !is_on_hung_shard(name)).take(100).for_each(|name| holder.hold_names(vec![name], 30));
    assert_eq!(healthy_leases_lost(holder, 92), 0);
}
