//! Checks that a flush lets no queued waiter in before the holder has been told, and that flushes starve nobody.
//!
//! `WaiterBeforeLossReport` applies to the first flush after a quiet time. Each exemption is a limit in failover-details.md.

use redlock::engine::request::{Retry, Role};

use crate::simulation::checks::Violation;
use crate::simulation::checks::history::Op;
use crate::simulation::time::{MS, Nanos, SECOND};
use crate::simulation::world::World;

/// Limit (failover.md): a flush in the first moments of a lease can go unnoticed.
const SHORTEST_NOTICED_HOLD: Nanos = 200 * MS;
/// Limit (failover-details.md): further flushes don't prolong a wait, and don't hold back the attempt that follows it.
const QUIET_TIME: Nanos = 3 * SECOND;
/// The longest that one turn takes in [`Scenario::ConstantFlushes`]: the wait after a flush, and a short block.
///
/// [`Scenario::ConstantFlushes`]: crate::simulation::scenarios::Scenario::ConstantFlushes
const LONGEST_TURN: Nanos = 3 * SECOND;

/// The last flush of the locks' database.
#[derive(Default)]
pub struct Flush {
    at: Nanos,
    /// The operations that had a renewed lease.
    holders: Vec<usize>,
    /// The operations that had a ticket.
    waiters: Vec<usize>,
}

impl Flush {
    pub const fn has_occurred(&self) -> bool {
        self.at > 0
    }
}

impl World {
    /// Records that the database of the locks is about to be flushed on all masters.
    pub fn record_flush(&mut self) {
        let now = self.now();
        let is_isolated = now > self.history.flush.at + QUIET_TIME;
        let is_settled = |&op: &usize| self.history.ops[op].wait.end + SHORTEST_NOTICED_HOLD < now;
        let leases = self.history.leases.keys().copied();
        let holders = leases.filter(|&op| self.is_renewed(op) && self.seems_held(op)).filter(is_settled).collect();
        let waiters = self.ops_where(|call| is_isolated && call.is_waiting() && call.has_queued());
        self.safety.forget_tokens();
        self.history.flush = Flush { at: now, holders, waiters };
    }

    /// Whether the holder of `op` has neither been told of a loss nor begun the release.
    fn seems_held(&self, op: usize) -> bool {
        self.history.leases[&op].lease.with(|state| state.loss().is_none() && !state.has_release_begun())
    }

    /// Checks that `op` has not acquired a lock whose previous holder knows nothing of the last flush.
    pub fn check_waiter_was_held_back(&mut self, op: usize) {
        let Flush { at, holders, waiters } = &self.history.flush;
        let call = &self.history.ops[op];
        // Limit (failover-details.md): an attempt that began before the announcement arrived is not held back.
        if !waiters.contains(&op) || call.last_active_at <= at + self.plan.longest_delay() {
            return;
        }
        let conflicts = |other: &Op| {
            other.resources.iter().any(|name| call.resources.contains(name)) && !(other.is_reader() && call.is_reader())
        };
        let is_unaware = |&holder: &usize| conflicts(&self.history.ops[holder]) && self.seems_held(holder);
        if let Some(holder) = holders.iter().copied().find(is_unaware) {
            let what =
                format!("op {op} acquired a lock {} ms after a flush, unknown to op {holder}", (self.now() - at) / MS);
            self.violation(Violation::WaiterBeforeLossReport, &[holder, op], &what);
        }
    }

    /// Checks that no queued call waited for longer than a turn of every other caller, and one of its own.
    pub fn check_flushes_starve_nobody(&mut self) {
        let longest_wait = LONGEST_TURN * self.workers.len() as u64;
        let is_starved = |call: &Op| {
            let may_queue = matches!(call.retry, Retry::Until(_)) && call.role != Some(Role::NestedReader);
            may_queue && call.wait.end.saturating_sub(call.wait.start) > longest_wait
        };
        let starved = self.ops_where(is_starved);
        if !starved.is_empty() {
            let what = format!("a call waited for more than {} ms", longest_wait / MS);
            self.violation(Violation::FlushesStarveWaiter, &starved, &what);
        }
    }
}
