//! Checks that a renewed lease keeps others out after an empty restart, and that its restored key goes away.
//!
//! `RivalAfterRestart` applies to [`Scenario::EmptyRestarts`], under these preconditions. Each is a limit in failover.md.
//!
//! - The restart is the only fault. The holder is running, and can reach the masters before its lease expires.
//! - The lease is renewed. Outside a `with` block, or with `max_hold`, it keeps others out only until its deadline.
//!   Once the holder was told of the loss, it keeps them out for one more TTL.
//! - No caller that ignores the grace period got a key during that period. Such a caller uses `lock()`, or its process
//!   had not used the master before the restart. If the master hides its identity, it is any caller whose process did
//!   not fail to connect during the outage.

use std::collections::{BTreeMap, BTreeSet};

use redlock::engine::request::Retry;
use redlock::lease::Cause;
use redlock::timing::GRACE_PERIOD;

use crate::simulation::checks::Violation;
use crate::simulation::checks::bounds::{ROUNDING, with_clock_drift};
use crate::simulation::checks::history::Facts;
use crate::simulation::client::driver::is_in_block;
use crate::simulation::faults::Fault;
use crate::simulation::plan::resource_names;
use crate::simulation::scenarios::Scenario;
use crate::simulation::time::{MS, Nanos, as_nanos};
use crate::simulation::world::{Event, World};

/// The state of the checks of empty restarts.
#[derive(Default)]
pub struct Restarts {
    /// The operations with a renewed lease that has not been released, and that meets the preconditions.
    protected: BTreeSet<usize>,
    /// By master, the clients that cannot tell that its latest restart was one.
    strangers: BTreeMap<usize, BTreeSet<usize>>,
    /// When each holder that stays in its block was told of its loss.
    told_at: BTreeMap<usize, Nanos>,
    /// Set by the first fault that is not an empty restart.
    has_other_fault: bool,
}

/// Rivals.
impl World {
    /// Records a fault of [`Scenario::EmptyRestarts`].
    pub fn record_restart_fault(&mut self, fault: &Fault) {
        let Fault::Kill { master, .. } = *fault else {
            self.history.restarts.has_other_fault |= !matches!(fault, Fault::NoReplicas { .. });
            return;
        };
        let conns = self.conns.iter().zip(&self.history.conns);
        let used = conns.filter(|(conn, sent)| conn.master == master && !sent.answered_sets.is_empty());
        let users: BTreeSet<_> = used.map(|(conn, _)| conn.client).collect();
        let is_stranger = |client: &usize| self.plan.hides_identities || !users.contains(client);
        let strangers = (0..self.clients.len()).filter(is_stranger).collect();
        self.history.restarts.strangers.insert(master, strangers);

        // Limit (guarantees.md): the other rules about holders assume that no master loses a key.
        for resource in resource_names(self.plan.resources) {
            self.record_deleted(resource);
        }
    }

    /// Records that `client` has learned that `master` refuses connections.
    pub fn record_refused_connection(&mut self, client: usize, master: usize) {
        if let Some(strangers) = self.history.restarts.strangers.get_mut(&master) {
            strangers.remove(&client);
        }
    }

    /// Records that the lease of `op` must keep others out from now on, even if a master restarts.
    pub fn protect(&mut self, op: usize) {
        if self.plan.scenario == Scenario::EmptyRestarts {
            self.history.restarts.protected.insert(op);
        }
    }

    pub fn is_protected(&self, op: usize) -> bool {
        self.history.restarts.protected.contains(&op)
    }

    pub fn end_protection(&mut self, op: usize) {
        self.history.restarts.protected.remove(&op);
    }

    /// Records that `master` granted `resource` to `op`, which may take the place of a key that is not restored yet.
    pub fn record_grant_after_restart(&mut self, op: usize, master: usize, resource: &[u8]) {
        let Some(strangers) = self.history.restarts.strangers.get(&master) else { return };
        let call = &self.history.ops[op];
        let ignores_grace_period = matches!(call.retry, Retry::Count(_)) || strangers.contains(&call.client);
        let writable_at = self.nodes[master].loading_until.max(self.nodes[master].rejects_writes_until);
        let is_early = self.now() < writable_at + as_nanos(GRACE_PERIOD);
        if ignores_grace_period && is_early && call.is_waiting() {
            let ops = &self.history.ops;
            self.history.restarts.protected.retain(|&holder| !ops[holder].resources.iter().any(|own| own == resource));
        }
    }

    /// Checks that `op` has not acquired a lock while the holder of a renewed lease is still working.
    pub fn check_no_rival(&mut self, op: usize) {
        let Restarts { protected, told_at, has_other_fault, .. } = &self.history.restarts;
        let call = &self.history.ops[op];
        let excludes_call = |&holder: &usize| {
            let (other, record) = (&self.history.ops[holder], &self.history.leases[&holder]);
            let is_shared = other.resources.iter().any(|resource| call.resources.contains(resource));
            // Limit (guarantees.md): clocks may drift, which shortens the last TTL.
            let has_time = told_at.get(&holder).is_none_or(|at| self.now() < at + other.ttl_ms * MS * 97 / 100);
            let is_kept_by_block = is_in_block(holder) && record.max_hold_at.is_none() && has_time;
            let is_working = is_kept_by_block || self.local_time(record.client) < record.expires_at();
            is_shared && is_working && !(other.is_reader() && call.is_reader())
        };
        if !has_other_fault && let Some(holder) = protected.iter().copied().find(excludes_call) {
            let what = format!("op {op} acquired a lock while op {holder} works: {}", self.describe_lease(holder));
            self.violation(Violation::RivalAfterRestart, &[holder, op], &what);
        }
    }
}

/// Restored keys.
impl World {
    /// Records that the lock of `op` is being restored. Outside a block, its key must expire with the lease.
    pub fn record_restoring(&mut self, op: usize) {
        self.stats.restorations += 1;
        if !is_in_block(op) {
            self.schedule_expiry_of_restored_key(op);
        }
    }

    /// Records that the holder of `op` has learned of its loss. Returns by when a restored key must have expired,
    /// despite the open block.
    ///
    /// Limit (guarantee 4): as with `max_hold`, the TTL of a delayed extension starts when its master executes it.
    pub fn record_holder_told(&mut self, op: usize) -> Nanos {
        let due = self.now() + self.plan.extension_bound(self.plan.longest_ttl_ms()) + self.longest_key_lifetime();
        if self.history.leases[&op].lease.with(|state| state.is_restoring()) {
            self.history.restarts.told_at.insert(op, self.now());
            self.schedule(due, Event::CheckRestoredKeyExpired { op });
        }
        due
    }

    /// Schedules the checks that a restored key is removed after its release, or else expires.
    pub fn schedule_removal_of_restored_key(&mut self, op: usize) {
        let cause = self.history.leases[&op].lease.with(|state| state.cause());
        if matches!(cause, Some(Cause::Restart | Cause::PossibleRestart)) {
            self.schedule_in(self.plan.time_to_repair(), Event::CheckRestoredKeyRemoved { op });
            self.schedule_expiry_of_restored_key(op);
        }
    }

    /// Schedules a check for when the key of `op` has expired, unless the lease is extended any further.
    fn schedule_expiry_of_restored_key(&mut self, op: usize) {
        self.schedule_in(self.longest_key_lifetime(), Event::CheckRestoredKeyExpired { op });
    }

    /// How long a key can outlast the last command that was sent for it to a healthy master.
    ///
    /// Checker limit: this is a whole TTL, because an extension may be in flight. `BackfillTtlTooLong` checks that a
    /// restoring `SET` asks for no more than the rest of its lease.
    fn longest_key_lifetime(&self) -> Nanos {
        self.plan.time_to_deliver() + with_clock_drift(self.plan.longest_ttl_ms() * MS + ROUNDING)
    }

    /// Checks that no master has the restored key of a released lease, except as guarantee 4 allows.
    pub fn check_restored_key_removed(&mut self, op: usize) {
        let call = &self.history.ops[op];
        let lock_value = &self.history.leases[&op].lease.lock_state().lock_value;
        // Limit (guarantee 4): the key expires on a master that was unreachable during the release. `leftovers` also
        // allows for `min_hold`, and for a `SET` that arrived after the release.
        let has_leftovers = |&master: &usize| {
            self.faulty_until[call.client][master] < call.start.at && !self.leftovers(lock_value, master).is_empty()
        };
        if let Some(master) = self.masters().find(has_leftovers) {
            self.violation(Violation::RestoredKeyStays, &[op], &format!("op {op} was released, but not on {master}"));
        }
    }

    /// Checks that no master has a restored key once its TTL has elapsed, not even from a late `SET`.
    pub fn check_restored_key_expired(&mut self, op: usize) {
        // Limit (guarantee 4): the TTL of a delayed `SET` starts when its master executes it.
        let thawed_at = self.nodes.iter().map(|node| node.frozen_until).max().unwrap_or(0);
        let due = thawed_at + self.longest_key_lifetime();
        if due > self.now() {
            return self.schedule(due, Event::CheckRestoredKeyExpired { op });
        }
        let lock_value = &self.history.leases[&op].lease.lock_state().lock_value;
        let resources = &self.history.ops[op].resources;
        let has_key = |&master: &usize| resources.iter().any(|name| self.nodes[master].master.has(name, lock_value));
        let facts: Vec<_> = self.masters().flat_map(|master| self.facts_of(op, lock_value, master)).collect();
        let was_late = |facts: &Facts| facts.last_granted_at > self.history.ops[op].start.at;
        self.stats.late_restorations += u64::from(self.was_released_earlier(op) && facts.iter().any(was_late));
        self.stats.overtaken_restorations += u64::from(facts.iter().any(|facts| facts.granted_after_release));
        if let Some(master) = self.masters().find(has_key) {
            self.violation(Violation::RestoredKeyStays, &[op], &format!("op {op} has expired, but not on {master}"));
        }
    }
}
