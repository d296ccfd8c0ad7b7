//! Checks that a holder is told of a flush promptly, that no queued waiter gets in before, and that flushes starve nobody.
//!
//! `LateFlushReport` and `WaiterBeforeLossReport` apply to the first flush after a quiet time. Each exemption is a limit in
//! failover-details.md.

use redlock::engine::request::{Retry, Role};

use crate::simulation::checks::Violation;
use crate::simulation::checks::history::Op;
use crate::simulation::plan::Sharing;
use crate::simulation::time::{MS, Nanos, SECOND};
use crate::simulation::world::{Event, World};

/// Limit (failover.md): a flush in the first moments of a lease can go unnoticed.
const SHORTEST_NOTICED_HOLD: Nanos = 200 * MS;
/// How soon a holder's process notices a flush, according to failover.md. Reading the lease takes a few round trips more.
const NOTICE_TIME: Nanos = 100 * MS;
/// Limit (failover-details.md): for a second after the check for one flush of any database, the next is noticed late.
const CHECK_INTERVAL: Nanos = SECOND;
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
        let holders = self.settled_holders();
        let waiters = self.ops_where(|call| is_isolated && call.is_waiting() && call.has_queued());
        self.safety.forget_tokens();
        self.history.flush = Flush { at: now, holders, waiters };
    }

    /// Records a flush of any database. If it `has_locks` and is isolated, each holder must soon have been told.
    pub fn record_any_flush(&mut self, has_locks: bool) {
        let now = self.now();
        // Checker limit: the simulated pool drains its idle sessions after the turn that asks for it, and so one look late.
        let has_pool = self.clients.iter().any(|client| client.plan.sharing != Sharing::Loop);
        let time_to_report = NOTICE_TIME * (1 + u64::from(has_pool)) + self.plan.time_to_attempt();
        let previous = self.history.any_flush_at.replace(now);
        if has_locks && previous.is_none_or(|at| now > at + time_to_report + CHECK_INTERVAL) {
            for op in self.settled_holders() {
                self.stats.isolated_flushes += 1;
                self.schedule_in(time_to_report, Event::CheckFlushReported { op });
            }
        }
    }

    /// Checks that the holder of `op` no longer relies on its lease.
    pub fn check_flush_reported(&mut self, op: usize) {
        if self.seems_held(op) {
            let what = format!("op {op} was not told of a flush: {}", self.describe_lease(op));
            self.violation(Violation::LateFlushReport, &[op], &what);
        }
    }

    /// The operations that have had a renewed lease for long enough to notice a flush.
    fn settled_holders(&self) -> Vec<usize> {
        let is_settled = |&op: &usize| self.history.ops[op].wait.end + SHORTEST_NOTICED_HOLD < self.now();
        let leases = self.history.leases.keys().copied();
        leases.filter(|&op| self.is_renewed(op) && self.seems_held(op)).filter(is_settled).collect()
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
