//! Wait queue invariants: what waiters can rely on, and what they must not do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use redlock::engine::request::{Retry, Role};
use redlock::timing::{MAX_POLL_DELAY, TICKET_REFRESH_INTERVAL};

use crate::simulation::checks::Violation;
use crate::simulation::checks::history::Op;
use crate::simulation::plan::MAX_PUSH_DELAY;
use crate::simulation::server::queue_script::QueueCall;
use crate::simulation::time::{MS, Nanos, SECOND, as_nanos};
use crate::simulation::world::{Event, World};

/// When each ticket was first refreshed, and how often since.
pub type Refreshes = BTreeMap<Vec<u8>, (Nanos, u64)>;

impl World {
    /// The holder of a lock did something that may wake the clients that wait for it.
    pub fn record_change(&mut self, op: usize) {
        let resources = self.history.ops[op].wanted.clone();
        let waiting = |other: &&mut Op| other.is_waiting && other.overlaps(&resources);
        self.history.ops.iter_mut().filter(waiting).for_each(|other| other.changes += 1);
    }

    /// Whether no fault has affected the client so far, in which case its waits are minimal.
    fn is_untroubled(&self, op: &Op) -> bool {
        let client = &self.clients[op.client];
        let quiet =
            self.faulty_until[op.client].iter().all(|&faulty_until| faulty_until == 0) && self.plan.late_per_mille == 0;
        let longest = self.plan.longest_delay();
        let time_enough = op.ttl_ms * MS / 2 > 16 * longest
            && self.plan.timeouts_cover_latency()
            && !self.plan.has_small_send_buffer();
        quiet && time_enough && client.total_paused == 0 && client.paused_at == 0
    }

    /// Checks a waiter when it retries or gives up.
    pub fn check_wait(&mut self, op: usize) {
        let entry = &self.history.ops[op];
        if entry.keys.is_empty() || entry.is_cancelled || !self.is_untroubled(entry) {
            return;
        }
        let (overslept, storm) = (self.overslept(entry), self.is_storm(entry));
        if overslept > 0 {
            self.violation(Violation::MissedWakeup, &format!("op {op} is {} ms late", overslept / MS));
        }
        if storm {
            let entry = &self.history.ops[op];
            let what = format!("op {op}: {} attempts, {} changes of the lock", entry.keys.len(), entry.changes);
            self.violation(Violation::RetryStorm, &what);
        }
    }

    /// A call gets its lock or gives up. Checks that the lock was not free for long while calls waited for it.
    pub fn end_wait(&mut self, op: usize) {
        let now = self.now();
        let entry = &mut self.history.ops[op];
        (entry.is_waiting, entry.wait.end) = (false, now);
        let entry = &self.history.ops[op];
        let is_undisturbed =
            self.is_ideal(entry.ttl_ms) && self.max_driver_delay() == 0 && self.plan.blocked_extensions == 0.0;
        let is_simple = self.plan.timeout.is_some() && self.plan.multi_resource == 0.0;
        if !is_undisturbed || !is_simple || !self.plan.always_notifies() {
            return;
        }
        let mut waited_since = entry.wait.start;
        for other in self.history.ops[..op].iter().rev().filter(|other| other.wanted == entry.wanted) {
            if other.wait.end >= waited_since {
                waited_since = other.wait.start;
            }
        }
        let free_since = entry.wanted.iter().map(|resource| self.history.granted_until(resource)).min().unwrap_or(0);
        let idle = now.saturating_sub(waited_since.max(free_since));
        // Both ticket and lock notifications may be delayed. `MGET` does not report when a permit expires.
        let for_pushes = if self.plan.late_pushes > 0.0 { 3 * MAX_PUSH_DELAY } else { 0 };
        let for_expiry = if self.plan.is_semaphore && !self.plan.is_overloaded { SECOND } else { 0 };
        if idle > 24 * self.plan.longest_delay() + for_pushes + for_expiry {
            self.violation(
                Violation::FreeLockIdle,
                &format!("op {op}: calls have waited for a free lock for {} ms", idle / MS),
            );
        }
    }

    /// Returns how overdue a session is in acquiring a free lock. It is allowed one retry delay plus two seconds,
    /// because two notifications may be lost: that the waiter is at the head, and that the lock is free. If other
    /// clients have stopped, it may also wait for their tickets to expire.
    fn overslept(&self, op: &Op) -> Nanos {
        let busy_until = |wanted: &Vec<u8>| {
            self.history.busy.iter().filter(|((_, resource), _)| resource == wanted).map(|(_, &until)| until).max()
        };
        let each = op.wanted.iter().map(busy_until);
        let free = if self.plan.is_semaphore { each.min() } else { each.max() }.flatten();
        let ours = |other: &&Op| other.session == op.session && other.overlaps(&op.wanted);
        let tried = self.history.ops.iter().filter(ours).map(|other| other.last_tried).max();
        let since = free.max(tried).unwrap_or(0);
        let all_go_on = self.plan.is_fault_free() && self.max_driver_delay() == 0;
        let places = if all_go_on { 0 } else { 3 * SECOND };
        let allowed = (2 * SECOND + places + self.plan.retry_delay) / 100 * 101 + 16 * self.plan.longest_delay();
        let allowed = allowed + self.driver_delay_during(op);
        self.now().saturating_sub(since + allowed)
    }

    /// Schedules a check that a finished call has left the queue. Without faults, it must leave immediately.
    pub fn schedule_queue_check(&mut self, op: usize) {
        if self.is_ideal(self.history.ops[op].ttl_ms) && self.max_driver_delay() == 0 {
            let at = self.now() + 2 * self.time_to_leave();
            self.schedule(at, Event::CheckQueueEmpty { op });
        }
    }

    fn time_to_leave(&self) -> Nanos {
        12 * self.plan.longest_delay()
    }

    /// Checks that the queue is empty, unless another call waits for the same lock or did so just now.
    pub fn check_queue_empty(&mut self, op: usize) {
        let resources = &self.history.ops[op].wanted;
        let since = self.now() - self.time_to_leave();
        let may_stand = |other: &Op| other.overlaps(resources) && (other.is_waiting || other.last_tried > since);
        if self.history.ops.iter().any(may_stand) {
            return;
        }
        // Each set of names has its own queue, named after the first in sort order.
        let queues = [resources.iter().min().unwrap(), &b"::"[..]].concat();
        let places: usize = self.nodes.iter().map(|node| node.master.queued(&queues)).sum();
        if places > 0 {
            self.violation(Violation::StillQueued, &format!("op {op}: {places} tickets are still queued"));
        }
    }

    /// Whether a call makes more attempts than its retry delays and its contenders' actions explain.
    fn is_storm(&self, op: &Op) -> bool {
        let waited = self.now() - op.began;
        if let Retry::Count(_) = op.retry {
            // `lock()` ignores changes of the lock, but each attempt may take four rounds to settle a split vote.
            let permits = if self.plan.is_semaphore { op.wanted.len() as u64 } else { 0 };
            return op.keys.len() as u64 > (4 + permits) * (1 + waited / 100 * 101 / self.plan.retry_delay);
        }
        let pauses = 2 * waited / self.plan.retry_delay;
        op.keys.len() as u64 > 8 * (op.changes + 1) + pauses
    }

    /// A client runs the queue script. While no waiter leaves, the delay between a ticket's refreshes must grow until
    /// it reaches the refresh interval or, for a waiter that cannot be woken, the longest poll delay.
    pub fn check_refresh(&mut self, call: &QueueCall<'_>) {
        if call.action == b"leave" {
            self.history.refreshed.remove(call.queue);
            return;
        }
        // Between two regular refreshes, there may be one more for the expiry of the head's ticket.
        let (backoff_steps, interval) =
            if call.can_be_woken() { (8, TICKET_REFRESH_INTERVAL / 2) } else { (24, MAX_POLL_DELAY) };
        let (now, interval) = (self.now(), as_nanos(interval) * 4 / 5);
        let tickets = self.history.refreshed.entry(call.queue.to_vec()).or_default();
        let (since, count) = tickets.entry(call.ticket.to_vec()).or_insert((now, 0));
        *count += 1;
        if *count > backoff_steps + (now - *since) / interval {
            let what = format!("{count} refreshes of {} in {} ms", call.ticket.escape_ascii(), (now - *since) / MS);
            self.violation(Violation::RefreshWithoutBackoff, &what);
        }
    }

    /// Checks that a lock is not granted to a call while an earlier one of the same session waits for it.
    pub fn check_turn(&mut self, op: usize) {
        let entry = &self.history.ops[op];
        // A waiter that misses its wake-up is bypassed by the next one.
        let are_notified =
            self.plan.lost_pushes == 0.0 && !self.plan.untracked.contains(&true) && self.max_driver_delay() == 0;
        let has_waited = entry.keys.len() > 1 || entry.progress.queue_position.load(Ordering::Relaxed) > 0;
        let is_untroubled = self.is_untroubled(entry) || self.plan.is_machine_busy();
        // Readers and semaphore callers make their attempts concurrently.
        if self.plan.is_semaphore
            || entry.is_reader()
            || !are_notified
            || !has_waited
            || self.may_be_outside_queue(entry)
            || !is_untroubled
        {
            return;
        }
        let sorted = |op: &Op| op.resources.iter().cloned().collect::<BTreeSet<_>>();
        let time_to_join = 24 * self.plan.longest_delay();
        let is_before = |other: &&Op| {
            // A caller that needs several locks may be bypassed by one that needs only the free ones.
            let same = other.session == entry.session && other.role == entry.role && sorted(other) == sorted(entry);
            let waits = other.is_waiting && !other.is_cancelled && !self.may_be_outside_queue(other);
            same && waits && other.began + time_to_join < entry.began
        };
        if let Some(other) = self.history.ops.iter().find(is_before) {
            let what = format!("op {op} before that of worker {}", other.worker);
            self.violation(Violation::OutOfTurn, &what);
        }
    }

    /// Whether the call never queues, or may have left the queue at its timeout.
    fn may_be_outside_queue(&self, op: &Op) -> bool {
        let waited = self.clients[op.client].clock.monotonic() - op.began_local;
        let allowed = match op.retry {
            Retry::Never | Retry::Count(_) => 0,
            Retry::Until(timeout) => as_nanos(timeout),
        };
        waited + 24 * self.plan.longest_delay() + SECOND / 100 > allowed
    }
}

impl World {
    /// Checks that a reader whose first attempt succeeded did not bypass a waiting writer.
    pub fn check_gate(&mut self, op: usize) {
        let reader = &self.history.ops[op];
        let is_undisturbed =
            self.is_ideal(reader.ttl_ms) && self.max_driver_delay() == 0 && self.plan.blocked_extensions == 0.0;
        if reader.role != Some(Role::Reader) || reader.keys.len() > 1 || !is_undisturbed {
            return;
        }
        // A writer needs some time to close the gate. While others wait, the gate may be theirs.
        let to_close =
            24 * self.plan.longest_delay() + MAX_PUSH_DELAY + 1600 * MS * u64::from(!self.plan.always_notifies());
        let since = reader.began.saturating_sub(to_close + 500 * MS);
        let rivals = || self.history.ops.iter().filter(|other| other.overlaps(&reader.wanted));
        let is_alone = |writer: &Op| {
            let has_waited = |other: &&Op| other.wait.end > since && other.wait.end > other.wait.start + to_close / 10;
            let may_be_ahead = |other: &&Op| other.role != Some(Role::Reader) || other.began < since;
            rivals().filter(has_waited).filter(may_be_ahead).all(|other| std::ptr::eq(other, writer))
        };
        let waits = |writer: &&Op| writer.is_waiting && writer.began < since && !self.may_be_outside_queue(writer);
        if rivals().filter(waits).any(|writer| writer.role == Some(Role::Writer) && is_alone(writer)) {
            self.violation(Violation::WriterStarves, &format!("op {op} bypassed a waiting writer"));
        }
    }
}
