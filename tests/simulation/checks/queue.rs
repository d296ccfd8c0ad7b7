//! Checks of waiting: what waiters can rely on, and what they must not do.

use std::collections::BTreeSet;

use redlock::engine::request::{Retry, Role};
use redlock::timing::{MAX_POLL_DELAY, TICKET_REFRESH_INTERVAL};

use crate::simulation::checks::Violation;
use crate::simulation::checks::bounds::{MAX_ROUNDS_PER_ATTEMPT, with_clock_drift};
use crate::simulation::checks::history::Op;
use crate::simulation::plan::MAX_PUSH_DELAY;
use crate::simulation::scenarios::Scenario;
use crate::simulation::server::queue_script::{Queue, QueueCall};
use crate::simulation::time::{MS, Nanos, SECOND, as_nanos};
use crate::simulation::world::{Event, World};

/// Two notifications may be lost: that a waiter is at the head, and that the lock is free. Each costs a second.
const LOST_NOTIFICATIONS_DELAY: Nanos = 2 * SECOND;
/// The time to get past waiters that have stopped. A ticket expires within a second, and the rest was tuned.
const STOPPED_WAITERS_DELAY: Nanos = 3 * SECOND;
/// How many rounds one change of a lock may cause, because waiters that collide wake each other again. Tuned.
const ROUNDS_PER_CHANGE: u64 = 8;
/// How many refreshes a ticket may make before it has backed off to its regular interval. Tuned. A ticket that polls
/// needs more, because it starts at a millisecond.
const BACKOFF_STEPS: u64 = 8;
const POLLING_BACKOFF_STEPS: u64 = 24;
/// The time for a writer to take over another writer's gate, which it tries every 300 ms, with a tuned margin.
const GATE_TAKEOVER_DELAY: Nanos = 500 * MS;
/// The additional time that a writer needs without notifications: about two ticket refreshes. Tuned.
const POLLING_WRITER_DELAY: Nanos = 1600 * MS;

/// The refreshes of one ticket.
pub struct Refreshes {
    first_at: Nanos,
    count: u64,
}

impl World {
    /// Checks a waiter when it retries or gives up.
    pub fn check_waiter(&mut self, op: usize) {
        let call = &self.history.ops[op];
        if self.has_seen_no_fault(call) {
            self.check_wakeup(op);
            self.check_retry_rate(op);
        }
    }

    /// Checks that a session does not leave a free lock alone for long.
    fn check_wakeup(&mut self, op: usize) {
        let call = &self.history.ops[op];
        let free_times = call.wanted.iter().map(|resource| {
            self.masters().filter_map(|master| self.history.occupied_until.get(&(master, resource.clone()))).max()
        });
        let free_at = if self.plan.is_semaphore { free_times.min() } else { free_times.max() };
        let in_session =
            self.history.ops.iter().filter(|other| other.session == call.session && other.overlaps(&call.wanted));
        let last_active_at = in_session.map(|other| other.last_active_at).max();
        let idle_since = free_at.flatten().copied().max(last_active_at).unwrap_or(0);

        // Limit (design.md): it takes about a second to skip each crashed or frozen waiter.
        let mut sleep = self.plan.retry_delay + LOST_NOTIFICATIONS_DELAY;
        if !self.plan.is_fault_free() || !self.are_drivers_prompt() {
            sleep += STOPPED_WAITERS_DELAY;
        }
        let due = idle_since + with_clock_drift(sleep) + self.plan.time_to_attempt() + self.driver_delay_during(call);
        if self.now() > due {
            self.violation(Violation::MissedWakeup, &[op], &format!("op {op} is {} ms late", (self.now() - due) / MS));
        }
    }

    /// Checks that a call runs no more rounds than its retry delays and the changes of its lock explain.
    fn check_retry_rate(&mut self, op: usize) {
        let call = &self.history.ops[op];
        let waited = self.now() - call.start.at;
        let allowed = if let Retry::Count(_) = call.retry {
            let attempts = 1 + with_clock_drift(waited) / self.plan.retry_delay;
            let permits = if self.plan.is_semaphore { call.wanted.len() as u64 } else { 0 };
            attempts * (MAX_ROUNDS_PER_ATTEMPT + permits)
        } else {
            let delays = 2 * waited / self.plan.retry_delay; // jitter may halve each delay
            delays + ROUNDS_PER_CHANGE * (call.changes + 1)
        };
        if call.lock_values.len() as u64 > allowed {
            let what = format!("op {op}: {} rounds, {} changes of the lock", call.lock_values.len(), call.changes);
            self.violation(Violation::RetryStorm, &[op], &what);
        }
    }

    /// Checks, at the end of a wait, that the lock was not free for long while one call or another waited for it.
    pub fn check_lock_was_not_idle(&mut self, op: usize) {
        let call = &self.history.ops[op];
        // Limits (how-it-works.md): `lock()` does not queue, and waiters poll without client tracking.
        // Checker limit: a call for several names may be waiting for a lock other than the free one.
        let all_share_queues = self.plan.timeout.is_some() && self.plan.multi_resource == 0.0;
        if !self.is_everyone_prompt(call) || !all_share_queues || !self.plan.always_notifies() {
            return;
        }
        // Checker limit: a nested reader polls. A real one never has to wait, because it already holds a read lock.
        let is_in_queue = |other: &&Op| other.wanted == call.wanted && other.role != Some(Role::NestedReader);
        if !is_in_queue(&call) {
            return;
        }
        let mut wanted_since = call.wait.start;
        for earlier in self.history.ops[..op].iter().rev().filter(is_in_queue) {
            if earlier.wait.end >= wanted_since {
                wanted_since = earlier.wait.start;
            }
        }
        let free_since = call.wanted.iter().map(|resource| self.acquired_until(resource)).min().unwrap_or(0);
        let idle = self.now().saturating_sub(wanted_since.max(free_since));

        let mut allowed = self.plan.time_to_queue();
        if self.plan.late_pushes > 0.0 {
            // Checker limit: three notifications may each be late, for second place, for the head and for the release.
            allowed += 3 * MAX_PUSH_DELAY;
        }
        if self.plan.is_semaphore {
            // Limit (design.md): a semaphore is polled while a permit is free. `MGET` also does not report when a
            // permit expires, which none does under overload.
            allowed += if self.plan.scenario == Scenario::Overload { as_nanos(MAX_POLL_DELAY) } else { SECOND };
        }
        if idle > allowed {
            self.violation(
                Violation::FreeLockIdle,
                &[op],
                &format!("op {op}: calls have waited for a free lock for {} ms", idle / MS),
            );
        }
    }

    /// Until when any master has `resource` from a successful round.
    fn acquired_until(&self, resource: &Vec<u8>) -> Nanos {
        let acquired = self.history.rounds.values().filter(|round| round.is_acquired);
        let of_resource = acquired.filter(|round| self.history.ops[round.op].resources.contains(resource));
        of_resource.flat_map(|round| round.stored_until.values().copied()).max().unwrap_or(0)
    }

    /// Schedules a check that a call has left the queue. Its last refresh may have to be delivered first.
    pub fn schedule_queue_check(&mut self, op: usize) {
        if self.plan.is_ideal(self.history.ops[op].ttl_ms) && self.are_drivers_prompt() {
            self.schedule_in(2 * self.plan.time_to_deliver(), Event::CheckQueueEmpty { op });
        }
    }

    /// Checks that the queue is empty, unless another call waits for the same lock or did so just now.
    pub fn check_queue_empty(&mut self, op: usize) {
        let resources = &self.history.ops[op].wanted;
        // Checker limit: a ticket does not show which call it belongs to.
        let recently = self.now() - self.plan.time_to_deliver();
        let mut rivals = self.history.ops.iter().filter(|other| other.overlaps(resources));
        if rivals.any(|other| other.is_waiting() || other.last_active_at > recently) {
            return;
        }
        // Each set of names has its own queue, named after the first in sort order.
        let prefix = [resources.iter().min().unwrap(), &b"::"[..]].concat();
        let tickets: usize = self.nodes.iter().map(|node| node.master.queued(&prefix)).sum();
        if tickets > 0 {
            self.violation(Violation::StillQueued, &[op], &format!("op {op}: {tickets} tickets are still queued"));
        }
    }

    pub fn count_tickets(&self, master: usize, queue: &[u8]) -> usize {
        self.nodes[master].master.queue(queue).map_or(0, Queue::len)
    }

    /// Records that a master ran the queue script. The queue also advances without a `leave`, when the script removes
    /// the expired ticket of a crashed waiter.
    pub fn record_queue_call(&mut self, master: usize, queue: &[u8], tickets_before: usize) {
        if self.count_tickets(master, queue) < tickets_before {
            self.history.refreshes.remove(queue);
        }
    }

    /// Checks that a ticket backs off to its regular refresh interval while no waiter leaves the queue.
    pub fn check_refresh_rate(&mut self, call: &QueueCall<'_>) {
        if call.action == b"leave" {
            self.history.refreshes.remove(call.queue);
            return;
        }
        // Between two regular refreshes, there may be one more for the expiry of the head's ticket.
        let (backoff_steps, interval) = if call.can_be_woken() {
            (BACKOFF_STEPS, TICKET_REFRESH_INTERVAL / 2)
        } else {
            (POLLING_BACKOFF_STEPS, MAX_POLL_DELAY)
        };
        let shortest_interval = as_nanos(interval) * 4 / 5; // a tuned margin for drift and latency

        let now = self.now();
        let tickets = self.history.refreshes.entry(call.queue.to_vec()).or_default();
        let refreshes = tickets.entry(call.ticket.to_vec()).or_insert(Refreshes { first_at: now, count: 0 });
        refreshes.count += 1;
        let elapsed = now - refreshes.first_at;
        if refreshes.count > backoff_steps + elapsed / shortest_interval {
            let what =
                format!("{} refreshes of {} in {} ms", refreshes.count, call.ticket.escape_ascii(), elapsed / MS);
            let waiters =
                self.ops_where(|op| op.is_waiting() && op.wanted.iter().any(|name| call.queue.starts_with(name)));
            self.violation(Violation::RefreshWithoutBackoff, &waiters, &what);
        }
    }

    /// Checks that a waiter does not acquire a lock while an earlier call of the same session waits for it.
    pub fn check_arrival_order(&mut self, op: usize) {
        let call = &self.history.ops[op];
        // Limit (how-it-works.md): the order is not guaranteed. Readers and semaphore callers make their attempts
        // concurrently, and a fault or a missed wake-up lets the next waiter go first.
        let is_exclusive = !self.plan.is_semaphore && !call.is_reader();
        let are_all_woken = !self.plan.untracked.contains(&true) && self.are_drivers_prompt();
        let was_in_queue = !self.may_be_outside_queue(call);
        let is_undisturbed = self.has_seen_no_fault(call) || self.plan.scenario == Scenario::BusyMachine;
        if !(is_exclusive && are_all_woken && was_in_queue && is_undisturbed) {
            return;
        }

        let names = |op: &Op| op.resources.iter().cloned().collect::<BTreeSet<_>>();
        let bypassed = self.history.ops.iter().position(|other| {
            // A caller that needs several locks may be bypassed by one that needs only the free ones.
            let shares_place = other.session == call.session && other.role == call.role && names(other) == names(call);
            // Checker limit: a canceled call leaves the queue before the history sees it return.
            let is_in_queue = other.is_waiting()
                && !other.is_cancelled
                && !self.may_be_outside_queue(other)
                && !self.backs_off_after_refused_token(other);
            shares_place && is_in_queue && other.start.at + self.plan.time_to_queue() < call.start.at
        });
        if let Some(bypassed) = bypassed {
            self.violation(Violation::OutOfTurn, &[op, bypassed], &format!("op {op} was served before op {bypassed}"));
        }
    }

    /// Checks that a reader whose first round succeeded did not bypass a waiting writer.
    pub fn check_no_writer_bypassed(&mut self, op: usize) {
        let reader = &self.history.ops[op];
        // Checker limit: a reader with several rounds may have been waiting before the writer.
        if reader.role != Some(Role::Reader) || reader.lock_values.len() > 1 || !self.is_everyone_prompt(reader) {
            return;
        }
        let mut time_to_close_gate = self.plan.time_to_queue() + MAX_PUSH_DELAY;
        if !self.plan.always_notifies() {
            // Limit (how-it-works.md): waiters poll without client tracking.
            time_to_close_gate += POLLING_WRITER_DELAY;
        }
        let cutoff = reader.start.at.saturating_sub(time_to_close_gate + GATE_TAKEOVER_DELAY);

        // A call that returned quickly did not really wait.
        // Checker limit: with several waiters, the gate may have been another's.
        let shortest_wait = time_to_close_gate / 10; // tuned
        let has_waited = |other: &Op| other.wait.end > cutoff.max(other.wait.start + shortest_wait);
        let may_be_ahead = |other: &Op| other.role != Some(Role::Reader) || other.start.at < cutoff;
        let waiters =
            self.ops_where(|other| other.overlaps(&reader.wanted) && has_waited(other) && may_be_ahead(other));
        let [writer] = waiters[..] else { return };
        let only = &self.history.ops[writer];

        let is_in_queue = only.is_waiting() && only.start.at < cutoff && !self.may_be_outside_queue(only);
        if only.role == Some(Role::Writer) && is_in_queue {
            self.violation(
                Violation::WriterStarves,
                &[op, writer],
                &format!("op {op} bypassed the waiting writer, op {writer}"),
            );
        }
    }

    /// Whether no fault has affected the client of `op` so far, and its timeouts are long enough.
    ///
    /// Checker limit: the history does not show which delays and rounds a fault has caused.
    fn has_seen_no_fault(&self, op: &Op) -> bool {
        let is_network_healthy =
            self.faulty_until[op.client].iter().all(|&until| until == 0) && self.plan.late_per_mille == 0;
        let has_time = self.plan.ttl_covers_latency(op.ttl_ms) && self.plan.timeouts_cover_latency();
        is_network_healthy && has_time && !self.was_ever_paused(op.client)
    }

    /// Whether the run is fault-free, and no driver is ever delayed.
    fn is_everyone_prompt(&self, op: &Op) -> bool {
        self.plan.is_ideal(op.ttl_ms) && self.are_drivers_prompt()
    }

    /// Whether the last round of a call lost its fencing token, because an operator deleted the lock in mid-round.
    ///
    /// Limit (design.md): a call whose attempt fails although the lock is free leaves the queue for a retry delay.
    fn backs_off_after_refused_token(&self, op: &Op) -> bool {
        op.lock_values.last().is_some_and(|lock_value| {
            self.history.rounds[lock_value].has_refused_token && self.was_deleted(&op.resources, lock_value)
        })
    }

    /// Whether a call never queues, or is so close to its timeout that it may have left the queue.
    ///
    /// Limit (how-it-works.md): callers outside the queue can starve.
    fn may_be_outside_queue(&self, op: &Op) -> bool {
        const MARGIN: Nanos = 10 * MS; // tuned
        let Retry::Until(timeout) = op.retry else { return true };
        let waited = self.clients[op.client].clock.monotonic() - op.start.monotonic;
        waited + self.plan.time_to_queue() + MARGIN > as_nanos(timeout)
    }
}
