//! Simulated monitors: other threads or tasks of a holder's process, which periodically call `owned()` on its lease.

use std::sync::Arc;

use rand::RngExt;
use redlock::quorum::Ownership;
use tokio::sync::oneshot;

use crate::simulation::time::{MS, Nanos};
use crate::simulation::world::{Event, World};

/// A call of `owned()` in progress. A lease can have several.
pub struct OwnershipCheck {
    op: usize,
    session: usize,
    began: Nanos,
    result: oneshot::Receiver<Ownership>,
}

impl World {
    /// Schedules the next `owned()` call for a lease, within a third of the TTL.
    pub fn schedule_ownership_check(&mut self, worker: usize, op: usize) {
        let delay = self.random.random_range(0..=self.plan.ttl_ms * MS / 3);
        self.schedule_in(delay, Event::CallOwned { worker, op });
    }

    /// Calls `owned()` and schedules the next call, unless the lease has ended.
    pub fn begin_ownership_check(&mut self, worker: usize, op: usize) {
        if self.safety.held_lock_value(op).is_none() && !self.is_protected(op) {
            return;
        }
        let session = self.check_out_spare_session(self.workers[worker].client);
        self.log(|| format!("op {op}: owned() begins in session {session}"));

        let lease = Arc::clone(&self.history.leases[&op].lease);
        let result = self.slots[session].session.start(|context| async move { lease.check(&context).await.0 });
        self.runnable.insert(session);
        self.ownership_checks.push(OwnershipCheck { op, session, began: self.now(), result });
        self.schedule_ownership_check(worker, op);
    }

    /// Collects the `owned()` calls that completed in a turn of `session`. The lease itself reports any loss.
    pub fn collect_ownership_checks(&mut self, session: usize) {
        let is_complete = |check: &OwnershipCheck| check.session == session && !check.result.is_empty();
        while let Some(index) = self.ownership_checks.iter().position(is_complete) {
            let OwnershipCheck { op, began, mut result, .. } = self.ownership_checks.remove(index);
            let ownership = result.try_recv().unwrap();
            self.log(|| format!("op {op}: owned() found {ownership:?}"));
            self.stats.ownership_checks += 1;
            if ownership == Ownership::Unknown {
                self.check_owned_succeeds(op, began);
            }
            self.check_in_spare_session(session);
        }
    }
}
