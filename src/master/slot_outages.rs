//! The slots that a cluster has failed to serve.
//!
//! The identity of a node says nothing about a slot, whose keys are lost if its node restarts, or if a replica that
//! missed them is promoted. Both cause an outage first, so an outage counts as a restart. Other slots are not affected
//! until it ends.

use std::collections::HashMap;

use redis::cluster_routing::Slot;

use crate::clock::Instant;
use crate::error::Error;
use crate::timing::{GRACE_PERIOD, RECENT_RESTART};
use crate::wire::script::{BadReply, Reply};

/// The failures of one cluster since it last recovered.
#[derive(Debug, Default)]
pub(super) struct SlotOutages {
    /// When each slot last failed.
    slots: HashMap<Slot, Instant>,
    /// When any slot or node last failed.
    failed_at: Option<Instant>,
}

impl SlotOutages {
    /// Records that a node is unreachable, or that no node served `key`. Returns whether that is a new outage. Holders
    /// retry every second, so an outage that affects one leaves no longer gap.
    pub(super) fn record(&mut self, key: Option<&[u8]>, now: Instant) -> bool {
        if let Some(key) = key {
            self.slots.insert(Slot::for_key(key), now);
        }
        self.failed_at.replace(now).is_none_or(|previous| now.since(previous) >= GRACE_PERIOD)
    }

    /// Returns whether the slot of `key` has failed recently.
    pub(super) fn includes(&self, key: &[u8], now: impl FnOnce() -> Instant) -> bool {
        !self.slots.is_empty()
            && self.slots.get(&Slot::for_key(key)).is_some_and(|&at| now().since(at) < RECENT_RESTART)
    }
}

/// Returns whether `result` shows that no node serves the key. A timeout does not: a slow node still has its keys.
pub(super) fn is_slot_outage<T>(result: &Result<Reply<T>, Error>) -> bool {
    match result {
        Ok(Err(BadReply::Rejected(error))) => matches!(error.code(), "CLUSTERDOWN" | "LOADING"),
        Ok(_) => false,
        // A node that is loading its data fails the handshake with an error reply.
        Err(error) => matches!(error, Error::Connect(_) | Error::Reply(_)),
    }
}
