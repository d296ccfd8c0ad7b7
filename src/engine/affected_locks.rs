//! Finds the locks that a restart or a failover may have lost, and logs the grace periods that hold up a call.
//! A lock is affected if a master has [restarted](crate::master::restart_detection) since its last reply that showed the lock.

use std::sync::Arc;

use crate::engine::Masters;
use crate::lease::Cause;
use crate::lock_state::LockState;
use crate::master::Master;

impl Masters {
    /// Returns the number of restarts and failovers that this process has noticed on all masters.
    pub(super) fn restart_count(&self) -> u32 {
        self.iter().map(|master| master.restarts().incarnation()).sum()
    }

    /// Returns whether the master at `index` restarted or failed over after its last reply that showed the lock.
    pub(super) fn has_restarted(&self, lock_state: &LockState, index: usize) -> bool {
        let (restarts, state) = (self[index].restarts(), lock_state.at(index));
        if !self[index].is_cluster() {
            return state.predates(restarts.incarnation());
        }
        let confirmed_at = lock_state.status().confirmed_at;
        let was_interrupted = |key: &Vec<u8>| restarts.was_slot_interrupted_after(key, confirmed_at);
        state.has_had_lock() && lock_state.resources.iter().any(was_interrupted)
    }

    /// Returns the indexes of the masters that [have restarted](Self::has_restarted).
    pub(super) fn restarted(&self, lock_state: &LockState) -> Vec<usize> {
        (0..self.len()).filter(|&index| self.has_restarted(lock_state, index)).collect()
    }

    /// Returns whether some server with the lock may have restarted unnoticed since the lock was confirmed.
    pub(super) fn may_have_restarted(&self, lock_state: &LockState) -> bool {
        let confirmed_at = lock_state.status().confirmed_at;
        let keys = &lock_state.resources;
        !self.iter().all(|master| keys.iter().all(|key| master.is_undisturbed_since(key, confirmed_at)))
    }

    /// Logs the grace periods that no `quorum` can avoid, for a lease call that finds its lock held. The failover may
    /// have brought back a released lock, which nothing else would explain.
    pub(super) fn log_grace_periods(&self, quorum: usize) {
        let now = self.handle().now();
        let is_affected = |master: &&Arc<Master>| master.restarts().is_in_grace_period(now);
        let unaffected_voters = self.iter().filter(|master| !is_affected(master) && master.can_vote());
        if unaffected_voters.count() < quorum {
            self.iter().filter(is_affected).for_each(|master| master.restarts().log_grace_period(now));
        }
    }

    /// Returns the cause of a loss on the `restarted` masters.
    pub(super) fn restart_cause(&self, restarted: &[usize]) -> Cause {
        let is_assumed = restarted.iter().any(|&index| self[index].restarts().is_assumed());
        if is_assumed { Cause::PossibleRestart } else { Cause::Restart }
    }
}
