//! The safety checks.

use std::sync::Arc;
use std::time::Duration;

use redlock::clock::Instant;
use redlock::engine::request::Token;
use redlock::engine::shared_lease::SharedLease;
use redlock::quorum;

use crate::simulation::checks::Violation;
use crate::simulation::checks::history::Op;
use crate::simulation::client::holder::PendingExtension;
use crate::simulation::faults::ViolatedAssumption;
use crate::simulation::time::Nanos;
use crate::simulation::world::{Node, World};

/// A client believes that it holds a lock.
pub struct Holder {
    pub client: usize,
    pub op: usize,
    pub resources: Vec<Vec<u8>>,
    pub key: Vec<u8>,
    /// The belief lasts until this lease expires or is released.
    pub lease: Arc<SharedLease>,
    /// Unless a master changes, a quorum has the lock until then. `changes` is the number of changes at the time of
    /// this check.
    pub safe_until: Nanos,
    pub changes: u64,
}

impl World {
    /// The client of `op` believes that it holds the lock until its lease ends.
    pub fn add_holder(&mut self, op: usize, lease: &Arc<SharedLease>) {
        let (lease, key) = (Arc::clone(lease), lease.lock_state().key.clone());
        let Op { client, ref resources, .. } = self.history.ops[op];
        let resources = resources.clone();
        if self.was_deleted(&resources, &key) {
            return;
        }
        let may_share = |other: &Holder| [op, other.op].iter().all(|&op| self.history.ops[op].is_reader());
        let rivals =
            |other: &&Holder| !may_share(other) && other.resources.iter().any(|resource| resources.contains(resource));
        let rival = self.history.holders.iter().filter(rivals).find(|other| self.is_valid(other));
        if let Some(rival) = rival {
            let what = format!("clients {} and {client} hold what op {op} wanted", rival.client);
            self.violation(Violation::TwoHolders, &what);
        }
        self.history.holders.push(Holder { client, op, resources, key, lease, safe_until: 0, changes: 0 });
    }

    pub fn remove_holder(&mut self, key: &[u8]) {
        self.history.holders.retain(|holder| holder.key != key);
    }

    fn is_valid(&self, holder: &Holder) -> bool {
        // A client that is paused between checking and acting uses the stale result.
        let blind =
            self.plan.violated_assumption == Some(ViolatedAssumption::PauseAfterCheck) && self.is_paused(holder.client);
        holder.lease.with(|state| state.remaining(self.local_time(holder.client))) > Duration::ZERO || blind
    }

    /// Checks after every event that each valid lock is on a quorum.
    pub fn check_holders(&mut self) {
        if self.history.holders.is_empty() {
            return;
        }
        let mut holders = std::mem::take(&mut self.history.holders);
        for holder in holders.extract_if(.., |holder| !self.is_valid(holder)).collect::<Vec<_>>() {
            if !self.was_notified(holder.op) {
                self.check_notified(holder.op);
            }
        }
        let (now, changes, quorum) = (self.now(), self.history.changes, quorum::majority(self.nodes.len()));
        for holder in holders.iter_mut().filter(|holder| holder.changes != changes || now >= holder.safe_until) {
            let mut ends = self.ends_at_masters(&holder.resources, &holder.key);
            let count = ends.len();
            ends.sort_unstable();
            (holder.changes, holder.safe_until) = (changes, if count < quorum { 0 } else { ends[count - quorum] });
            if count < quorum && self.plan.violated_assumption.is_none() {
                let what = format!("client {} has {} on {count} masters", holder.client, holder.key.escape_ascii());
                self.violation(Violation::NoQuorum, &what);
            }
        }
        self.history.holders = holders;
    }

    /// The expiry on each master that has all resources with this lock value.
    fn ends_at_masters(&self, resources: &[Vec<u8>], key: &[u8]) -> Vec<Nanos> {
        let end = |node: &Node, resource: &Vec<u8>| node.master.held_until_for(resource, key);
        let first_end = |node| resources.iter().map(|resource| end(node, resource).unwrap_or(0)).min().unwrap_or(0);
        self.nodes.iter().map(first_end).filter(|&end| end > 0).collect()
    }

    pub fn check_token(&mut self, op: usize, key: &[u8], token: Option<Token>) {
        let number = token.map(|token| token.number);
        self.hash_result(&number);
        self.history.tokens += u64::from(token.is_some());
        self.history.first_proposal_tokens += u64::from(token.is_some_and(|token| token.is_first_proposal));
        let resources = self.history.ops[op].resources.clone();
        let last = resources.iter().filter_map(|resource| self.history.greatest.get(resource)).max();
        let last = last.copied().unwrap_or(0);
        // If the lock was deleted before the call returned, another client may have held it in the meantime.
        let is_behind = number.is_some_and(|number| number <= last) && !self.was_deleted(&resources, key);
        if token.is_some() != self.history.ops[op].fenced || is_behind {
            self.violation(Violation::TokenOrder, &format!("op {op}: {token:?} after {last}"));
        }
        for resource in resources {
            let greatest = self.history.greatest.entry(resource).or_default();
            *greatest = (*greatest).max(number.unwrap_or(0));
        }
    }

    pub fn check_validity(&mut self, op: usize, validity_ms: u64, expires_at: Instant) {
        let clock = &self.clients[self.history.ops[op].client].clock;
        let left = expires_at.since_zero().saturating_sub(Duration::from_nanos(clock.read()));
        // On a busy machine, every read advances the clock, even after the engine has computed the validity.
        let since_computed = Duration::from_nanos(100 * self.plan.tick.unsigned_abs());
        if Duration::from_millis(validity_ms) > left + since_computed {
            self.violation(Violation::ValidityOverstated, &format!("op {op}: {validity_ms} ms, with {left:?} left"));
        }
    }

    /// Whether an operator has deleted one of these resources since this lock value was first sent.
    pub fn was_deleted(&self, resources: &[Vec<u8>], key: &[u8]) -> bool {
        let deleted = resources.iter().filter_map(|resource| self.history.deleted.get(resource)).max();
        let began = self.history.rounds.get(key).map(|round| round.began);
        deleted.is_some_and(|&deleted| began.is_none_or(|began| began <= deleted))
    }

    /// Checks that a quorum had the lock before it was extended.
    pub fn check_held(&mut self, extension: &PendingExtension) {
        let PendingExtension { op, held_at_start, .. } = *extension;
        let is_set = self.masters_set(op, &extension.lock_state.key);
        let arrived = extension.set_at_start.iter().zip(is_set).filter(|&(&before, now)| now && !before).count();
        let is_revived = held_at_start + arrived < quorum::majority(self.nodes.len());
        if is_revived && !extension.is_renewed && self.plan.violated_assumption.is_none() {
            self.violation(Violation::Revived, &format!("op {op} was on {held_at_start} masters and is extended"));
        }
    }
}
