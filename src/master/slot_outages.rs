//! The slots that a cluster has failed to serve.
//!
//! The identity of a node says nothing about a slot, whose keys are lost if its node restarts, or if a replica that
//! missed them is promoted. Both cause an outage first, so a slot's outage counts as a restart of that slot.

use std::collections::HashMap;

use redis::cluster_routing::Slot;

use crate::clock::Instant;
use crate::error::Error;
use crate::master::grace_timer::GracePeriod;
use crate::timing::RECENT_RESTART;
use crate::wire::script::{BadReply, Reply};

/// The slots of one cluster that have ever failed. There are at most 16,384.
#[derive(Debug, Default)]
pub(super) struct SlotOutages(HashMap<Slot, SlotOutage>);

#[derive(Debug, Default)]
struct SlotOutage {
    /// When a request last found the slot's node unreachable, even if another node then served it.
    interrupted_at: Instant,
    /// When a request last found no node that serves the slot. Cleared when the slot accepts a write.
    down_at: Option<Instant>,
    /// The slot's latest grace period. Slots recover up to two seconds apart, so one for all would end too early.
    grace_period: Option<GracePeriod>,
}

impl SlotOutage {
    /// Returns whether the slot has been down recently, and since the last grace period for all slots began.
    fn is_down(&self, for_all: Option<GracePeriod>, now: Instant) -> bool {
        let is_news = |at| for_all.is_none_or(|period| period.began_at() < at);
        self.down_at.is_some_and(|at| is_news(at) && now.since(at) < RECENT_RESTART)
    }
}

impl SlotOutages {
    /// Records that the node for `key` is unreachable. Returns when the slot was last interrupted before.
    pub(super) fn record_interruption(&mut self, key: &[u8], now: Instant) -> Instant {
        std::mem::replace(&mut self.0.entry(Slot::for_key(key)).or_default().interrupted_at, now)
    }

    /// Records that no node served `key`.
    pub(super) fn record_outage(&mut self, key: &[u8], now: Instant) {
        self.0.entry(Slot::for_key(key)).or_default().down_at = Some(now);
    }

    /// Records that the slot of `key` accepted a write. Returns its new grace period, if that ends an outage.
    pub(super) fn record_write(
        &mut self,
        key: &[u8],
        for_all: Option<GracePeriod>,
        now: Instant,
    ) -> Option<GracePeriod> {
        let slot = self.0.get_mut(&Slot::for_key(key)).filter(|slot| slot.is_down(for_all, now))?;
        slot.down_at = None;
        if slot.grace_period.is_some_and(|last| !last.may_be_followed(now)) {
            return None;
        }
        Some(*slot.grace_period.insert(GracePeriod::running(now)))
    }

    /// Returns whether the slot of `key` was interrupted after `time`.
    pub(super) fn was_interrupted_after(&self, key: &[u8], time: Instant) -> bool {
        self.get(key).is_some_and(|slot| slot.interrupted_at > time)
    }

    /// Returns whether the slot of `key` is down or in its own grace period.
    pub(super) fn withholds(&self, key: &[u8], for_all: Option<GracePeriod>, now: impl Fn() -> Instant) -> bool {
        self.get(key).is_some_and(|slot| {
            slot.is_down(for_all, now()) || slot.grace_period.is_some_and(|period| period.is_in_progress(now()))
        })
    }

    fn get(&self, key: &[u8]) -> Option<&SlotOutage> {
        if self.0.is_empty() { None } else { self.0.get(&Slot::for_key(key)) }
    }
}

/// Returns whether `result` shows that the key is not served. A timeout does not: a slow node still has its keys.
pub(super) fn is_slot_outage<T>(result: &Result<Reply<T>, Error>) -> bool {
    match result {
        Ok(Err(BadReply::Rejected(error))) => matches!(error.code(), "CLUSTERDOWN" | "LOADING"),
        Ok(_) => false,
        // A node that is loading its data fails the handshake with an error reply.
        Err(error) => matches!(error, Error::Connect(_) | Error::Reply(_)),
    }
}
