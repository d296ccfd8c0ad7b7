//! Checks that a restart costs a lone call on a free lock one grace period, and nothing more.
//!
//! Both rules apply to [`Scenario::IdleRestarts`]. Which masters are healthy follows from the injected faults alone.

use crate::simulation::checks::Violation;
use crate::simulation::checks::history::Op;
use crate::simulation::scenarios::Scenario;
use crate::simulation::time::{MS, Nanos, SECOND};
use crate::simulation::world::World;

/// The length of a grace period, according to failover.md.
const GRACE_PERIOD: Nanos = 2 * SECOND;
/// Limit (failover-details.md): a single attempt repeats its dry run at this interval.
const DRY_RUN_INTERVAL: Nanos = 100 * MS;
/// Limit (timeouts.md): a hung master can delay a round by the default reply timeout.
const HUNG_MASTER_DELAY: Nanos = 500 * MS;

impl World {
    /// Checks the result and the duration of an acquisition that has just ended.
    pub fn check_call_after_restart(&mut self, op: usize, is_acquired: bool) {
        let call = &self.history.ops[op];
        let healthy = self.masters().filter(|&master| self.was_healthy_throughout(call, master)).count();
        if self.plan.scenario != Scenario::IdleRestarts || call.is_contended || healthy < self.quorum() {
            return;
        }

        let took = self.now() - call.start.at;
        let minority_delay = if healthy < self.nodes.len() { HUNG_MASTER_DELAY } else { 0 };
        let first_and_last_attempt = 2 * self.plan.time_to_attempt();
        let what = format!("op {op}: acquired {is_acquired} after {} ms, with {healthy} healthy masters", took / MS);
        if !is_acquired {
            self.violation(Violation::CallFailedAfterRestart, &[op], &what);
        } else if took > GRACE_PERIOD + DRY_RUN_INTERVAL + first_and_last_attempt + minority_delay {
            self.violation(Violation::SlowCallAfterRestart, &[op], &what);
        }
    }

    /// Whether no fault has affected `master` since `call` began.
    fn was_healthy_throughout(&self, call: &Op, master: usize) -> bool {
        self.faulty_until[call.client][master] <= call.start.at
    }
}
