//! Checks that leases survive and calls succeed with a majority, within the limits in `docs/internals/runtime.md`.
//!
//! Whether a master is available follows from the injected faults alone, and never from what the engine knows or does.

use std::ops::Range;

use redlock::engine::request::{Retry, Vote};
use redlock::wire::script::Grant;

use crate::simulation::checks::Violation;
use crate::simulation::checks::leases::ExtensionRecord;
use crate::simulation::time::{FOREVER, MS, Nanos, SECOND};
use crate::simulation::world::World;

/// How long after the end of a fault a master is available again, according to the guide. The guide adds any
/// timeouts that the caller has set, but those of the simulation are short enough to do without.
pub const RECOVERY_TIME: Nanos = 10 * SECOND;
/// The recovery time for a single attempt or a contended call, over connections that may have been idle.
///
/// Limit (runtime.md): a failure or a recovery can go unnoticed until a call needs that master.
const UNNOTICED: Nanos = FOREVER;
/// A session is busy if a call starts there at least this often.
const BUSY_INTERVAL: Nanos = 2 * SECOND;
/// The shortest TTL for which the guide guarantees that a lease survives.
pub const MIN_SURVIVING_TTL_MS: u64 = 1000;

/// A time during which a fault separated a client from a master.
pub struct Outage {
    pub client: usize,
    pub master: usize,
    pub time: Range<Nanos>,
}

impl World {
    /// Checks that a renewed lease was not lost although a majority was available throughout its last TTL.
    pub fn check_lease_survives(&mut self, op: usize) {
        let record = &self.history.leases[&op];
        let ttl_ms = self.history.ops[op].ttl_ms;
        // Limits (guarantees.md): a lease needs automatic renewal, a TTL of a second, and a key that nobody deletes.
        if !self.is_renewed(op) || ttl_ms < MIN_SURVIVING_TTL_MS || self.may_have_lost_key(op) {
            return;
        }
        // Limit (timeouts.md): `max_hold` ends a lease on purpose. The holder is notified within its last TTL.
        if record.max_hold_at.is_some_and(|at| at < self.now() + ttl_ms * MS) {
            return;
        }

        let since = self.now().saturating_sub(ttl_ms * MS);
        // A master that only refused the acquisition itself must be backfilled.
        let acquired_by = self.history.ops[op].wait.end + self.plan.time_to_deliver();
        let masters = self.masters_without_rival_key(op, since.max(acquired_by));
        if self.was_majority_available(record.client, &masters, since, RECOVERY_TIME) {
            let what = format!("a majority was available, but op {op} lost its lease: {}", self.describe_lease(op));
            self.violation(Violation::LeaseLostDespiteMajority, &[op], &what);
        }
    }

    /// Checks that an acquisition failed only because of other clients, if a majority was available.
    pub fn check_acquisition_succeeds(&mut self, op: usize, votes: &[Vote]) {
        let call = &self.history.ops[op];
        // Limit (runtime.md): a hung master can make a contended call time out.
        let has_timeout = matches!(call.retry, Retry::Until(_));
        // The call need not have waited for a refusal.
        let has_refused = |lock_value, master| self.facts_of(op, lock_value, master).iter().any(|facts| facts.refused);
        let was_refused = votes.contains(&Ok(Grant::Refused))
            || call
                .lock_values
                .last()
                .is_some_and(|lock_value| self.masters().any(|master| has_refused(lock_value, master)));
        let is_contended = call.is_contended && (was_refused || has_timeout);
        // Limit (timeouts.md): no attempt waits for more than half the TTL.
        let had_time = self.plan.ttl_covers_latency(call.ttl_ms);
        // Limit (guarantees.md): `DEL` is not a tolerated fault.
        let was_deleted =
            call.lock_values.last().is_some_and(|lock_value| self.was_deleted(&call.resources, lock_value));
        if !is_contended && !call.is_cancelled && had_time && !was_deleted {
            // Limit (runtime.md): a refused attempt does not wait for a failed master, so a recovery can go
            // unnoticed. The same is true of a last attempt that the timeout cuts short.
            let full_attempts = call.attempts().saturating_sub(has_timeout.into());
            let has_retried = full_attempts > 1 && !call.is_contended;
            let recovery_time = if has_retried || self.is_session_busy(op) { RECOVERY_TIME } else { UNNOTICED };
            let failure = format!("its acquisition failed: {votes:?}");
            let masters: Vec<_> = self.masters().collect();
            self.check_call_lacked_majority(op, &masters, call.start.at, recovery_time, &failure);
        }
    }

    /// Checks that the explicit extension of a lease did not report an outage although a majority was available. Its
    /// caller was blocked for `blocked`.
    pub fn check_extension_succeeds(&mut self, extension: &ExtensionRecord, blocked: Nanos) {
        let ExtensionRecord { op, ttl, start, local_start, .. } = *extension;
        let lease = &self.history.leases[&op].lease;
        // Limit (runtime.md): a master must respond much faster than the TTL, both the old one and the new one.
        let requested = lease.with(|state| state.capped(local_start, ttl));
        let has_timed_out = self.local_time(extension.client) >= extension.lost_at;
        let had_time = self.plan.ttl_covers_latency(requested.ms) && !has_timed_out && blocked == 0;
        if had_time && !self.may_have_lost_key(op) {
            let masters = self.masters_without_rival_key(op, start.at);
            self.check_call_lacked_majority(op, &masters, start.at, UNNOTICED, "its extension reported an outage");
        }
    }

    /// Checks that `owned()` did not report an outage although a majority was available since the call `began`.
    pub fn check_owned_succeeds(&mut self, op: usize, began: Nanos) {
        // Limit (runtime.md): `owned()` needs a majority that has the key.
        let Some(lock_value) = self.safety.held_lock_value(op) else { return };
        let lock_state = self.history.leases[&op].lease.lock_state();
        let had_lock = |&master: &usize| {
            self.has_lock(master, lock_state)
                && self.facts_of(op, lock_value, master).iter().all(|facts| facts.last_granted_at < began)
        };
        let masters: Vec<_> = self.masters().filter(had_lock).collect();
        self.check_call_lacked_majority(op, &masters, began, UNNOTICED, "owned() reported an outage");
    }

    /// Checks that `masters` were too few for a majority at some point during a failed call that began at `since`.
    fn check_call_lacked_majority(
        &mut self,
        op: usize,
        masters: &[usize],
        since: Nanos,
        recovery_time: Nanos,
        failure: &str,
    ) {
        if self.was_majority_available(self.history.ops[op].client, masters, since, recovery_time) {
            let what = format!("a majority was available to op {op}, but {failure}");
            self.violation(Violation::CallFailedDespiteMajority, &[op], &what);
        }
    }

    /// Whether the connections of `op` have been in use throughout the recovery time.
    fn is_session_busy(&self, op: usize) -> bool {
        let call = &self.history.ops[op];
        let earlier = self.history.ops[..op].iter().rev().filter(|other| other.session == call.session);
        let mut busy_since = call.wait.start;
        for other in earlier {
            if other.wait.start + BUSY_INTERVAL >= busy_since {
                busy_since = other.wait.start;
            }
        }
        busy_since + RECOVERY_TIME <= call.wait.start
    }

    /// Whether enough of `masters` for a majority were available to `client` at every moment since `since`. They need
    /// not have been the same ones throughout.
    fn was_majority_available(&self, client: usize, masters: &[usize], since: Nanos, recovery_time: Nanos) -> bool {
        // Limit (runtime.md): a master must respond much faster than the timeouts, and the process must be running.
        if !self.plan.timeouts_cover_latency() || self.driver_catches_up_at(client) > since {
            return false;
        }
        let outages = self.history.outages.iter().filter(|outage| outage.client == client);
        let is_available = |master: usize, at: Nanos| {
            let covers = |time: &Range<Nanos>| time.start <= at && at < time.end + recovery_time;
            !outages.clone().any(|outage| outage.master == master && covers(&outage.time))
        };
        // Availability only drops when an outage begins.
        let mut moments = outages.clone().map(|outage| outage.time.start).filter(|&at| at > since).chain([since]);
        moments.all(|at| masters.iter().filter(|&&master| is_available(master, at)).count() >= self.quorum())
    }

    /// The masters on which no other key has kept the lock of `op` out since `since`.
    ///
    /// Limit (runtime.md): a master does not count for a lock while it has another client's key.
    fn masters_without_rival_key(&self, op: usize, since: Nanos) -> Vec<usize> {
        let lock_value = &self.history.leases[&op].lease.lock_state().lock_value;
        let is_free =
            |&master: &usize| self.facts_of(op, lock_value, master).iter().all(|facts| facts.last_blocked_at < since);
        self.masters().filter(is_free).collect()
    }
}
