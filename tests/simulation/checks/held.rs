//! Checks that the engine never gives up a lock that is held, either by releasing it or by concluding that it is lost.
//!
//! Both rules compare the callers' view with what the masters hold, and need no rival. They share the definition of a
//! holder with `safety.rs`, and so do not apply to a lock that an operator deleted.

use crate::simulation::checks::Violation;
use crate::simulation::world::World;

impl World {
    /// Checks that a release which `master` has just executed does not concern a held lock.
    pub fn check_release_spares_holder(&mut self, master: usize, lock_value: &[u8]) {
        let Some(round) = self.history.rounds.get(lock_value) else { return };
        let op = round.op;
        if self.safety.held_lock_value(op).is_some_and(|held| held == lock_value) {
            let what = format!("master {master} got a release of a held lock: {}", self.describe_lease(op));
            self.violation(Violation::ReleasedWhileHeld, &[op], &what);
        }
    }

    /// Checks that no master got a release of a lock before that lock was acquired.
    pub fn check_was_never_released(&mut self, op: usize, lock_value: &[u8]) {
        let got_release = |&master: &usize| {
            self.facts_of(op, lock_value, master).iter().any(|facts| facts.released || facts.absent_on_release)
        };
        if let Some(master) = self.masters().find(got_release) {
            let what = format!("op {op} acquired a lock that was already released on master {master}");
            self.violation(Violation::ReleasedWhileHeld, &[op], &what);
        }
    }

    /// Checks a loss that a repair has concluded. The holder is not notified of that, but the repair releases its key.
    pub fn check_concluded_loss(&mut self, op: usize) {
        let status = self.history.leases[&op].lease.lock_state().status();
        if status.is_over() && !status.is_releasing() {
            self.check_loss_is_proven(op, "a repair concluded that it is lost");
        }
    }

    /// Checks that a lease which the engine considers lost is missing on too many masters, unless its time is up.
    /// `EarlyLoss` checks when that is.
    pub fn check_loss_is_proven(&mut self, op: usize, conclusion: &str) {
        let record = &self.history.leases[&op];
        let is_time_up = self.local_time(record.client) >= record.lease.with(|state| state.lost_at());
        let is_on_quorum = self.count_masters_with(record.lease.lock_state()) >= self.quorum();
        if is_on_quorum && !is_time_up && !self.may_have_lost_key(op) {
            let what = format!("a quorum has the lock of op {op}, but {conclusion}: {}", self.describe_lease(op));
            self.violation(Violation::UnprovenLoss, &[op], &what);
        }
    }
}
