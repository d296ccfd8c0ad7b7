//! What a cluster's shard replies differently from a standalone server. Its slots never move.

use std::collections::HashMap;
use std::sync::LazyLock;

use redis::cluster_routing::Slot;

use crate::simulation::server::resp::{Command, Protocol, bulk, integer};

const SLOTS: usize = 16_384;

fn slot_of(key: &[u8]) -> usize {
    /// A [`Slot`] does not reveal its number.
    static NUMBERS: LazyLock<HashMap<Slot, usize>> = LazyLock::new(|| (0..).map_while(Slot::new).zip(0..).collect());
    NUMBERS[&Slot::for_key(key)]
}

/// Returns which of this many `shards` owns `key`.
pub fn owner(key: &[u8], shards: usize) -> usize {
    slot_of(key) / SLOTS.div_ceil(shards)
}

/// Returns the reply of the `shard` with this index, or `None` if it runs `request` like a standalone server.
pub fn reply(request: &Command, shard: usize, shards: usize) -> Option<Vec<u8>> {
    let words: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
    match *words {
        [b"HELLO", ..] => {
            let fields = [("server", "redis"), ("version", "7.2.4"), ("mode", "cluster"), ("role", "master")];
            Some(Protocol::Resp3.map(&fields))
        }
        [b"INFO", b"server"] => {
            Some(bulk(format!("redis_mode:cluster\r\nrun_id:{shard}\r\nuptime_in_seconds:1000\r\n").as_bytes()))
        }
        [b"CLUSTER", b"SLOTS"] => Some(array(&(0..shards).map(|shard| slot_range(shard, shards)).collect::<Vec<_>>())),
        [b"SET" | b"GET" | b"PTTL", key, ..] | [b"EVAL" | b"EVALSHA", _, _, key, ..] => {
            let owner = owner(key, shards);
            (owner != shard).then(|| format!("-MOVED {} master:{owner}\r\n", slot_of(key)).into_bytes())
        }
        _ => None,
    }
}

/// Returns one item of the reply to `CLUSTER SLOTS`. A shard's index is also its port and its ID.
fn slot_range(shard: usize, shards: usize) -> Vec<u8> {
    let number = |number: usize| integer(number.try_into().unwrap());
    let size = SLOTS.div_ceil(shards);
    let (first, last) = (shard * size, SLOTS.min((shard + 1) * size) - 1);
    let node = array(&[bulk(b"master"), number(shard), bulk(shard.to_string().as_bytes())]);
    array(&[number(first), number(last), node])
}

fn array(items: &[Vec<u8>]) -> Vec<u8> {
    [format!("*{}\r\n", items.len()).into_bytes(), items.concat()].concat()
}
