//! Checks that calls finish in time.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlock::engine::request::{Retry, Vote};
use redlock::quorum;
use redlock::timing::REPLY_TIMEOUT;
use redlock::wire::script::Grant;

use crate::simulation::checks::Violation;
use crate::simulation::checks::history::Op;
use crate::simulation::time::{MS, Nanos, SECOND, as_nanos};
use crate::simulation::world::World;

impl World {
    /// Checks how long a holder has waited for the release of its lease, while its process was running.
    pub fn check_release_time(&mut self, op: usize) {
        let Op { client, began_local, paused_before, .. } = self.history.ops[op];
        let client = &self.clients[client];
        let paused = (client.total_paused - paused_before) / 100 * 101;
        let took = (client.clock.monotonic() - began_local).saturating_sub(paused);
        if took > SECOND.max(self.plan.socket_timeout + MS) {
            self.violation(Violation::SlowRelease, &format!("op {op}: its release took {} ms", took / MS));
        }
    }

    pub fn check_deadline(&mut self, op: usize) {
        let Op { worker, began_local, paused_before, bound, .. } = self.history.ops[op];
        self.check_duration(worker, began_local, paused_before, bound, "an operation");
    }

    pub fn check_duration(&mut self, worker: usize, began: Nanos, paused_before: Nanos, bound: Nanos, what: &str) {
        let client = &self.clients[self.workers[worker].client];
        let took = client.clock.monotonic() - began;
        let paused = (client.total_paused - paused_before) / 100 * 101;
        if took > bound + paused + MS {
            let what = format!("{what} of worker {worker} took {} ms of {} ms", took / MS, (bound + paused) / MS);
            self.violation(Violation::DeadlineExceeded, &what);
        }
    }

    /// Checks that a failed, uncontended call contacted a quorum, if a healthy, low-latency quorum existed.
    pub fn check_asked(&mut self, op: usize, votes: &[Vote]) {
        let (entry, quorum) = (&self.history.ops[op], quorum::majority(self.nodes.len()));
        let client = &self.clients[entry.client];
        let paused = client.total_paused > entry.paused_before || client.paused_at >= entry.began;
        let enough = 16 * self.plan.longest_delay();
        let had_time = self.driver_delay_during(entry) == 0
            && entry.ttl_ms * MS / 2 > enough
            && (enough < as_nanos(REPLY_TIMEOUT)
                || !matches!(entry.retry, Retry::Until(timeout) if as_nanos(timeout) <= enough));
        if entry.is_cancelled
            || paused
            || !had_time
            || self.plan.violated_assumption.is_some()
            || votes.contains(&Ok(Grant::Refused))
        {
            return;
        }
        let conns = entry.keys.iter().filter_map(|key| self.history.rounds.get(key)).flat_map(|round| &round.conns);
        let asked: BTreeSet<usize> = conns.map(|&conn| self.conns[conn].master).collect();
        let well = (0..votes.len()).filter(|&master| self.was_healthy(entry.client, master, entry.began)).count();
        if well >= quorum && asked.len() < quorum {
            let what = format!("op {op} contacted {asked:?}, but {well} masters were healthy: {votes:?}");
            self.violation(Violation::QuorumNotContacted, &what);
        }
    }

    /// Checks that a release is confirmed promptly if a healthy, low-latency quorum exists. A lease release may wait
    /// for an extension, and any release may wait for a connection.
    pub fn check_held_up(&mut self, op: usize) {
        let entry = &self.history.ops[op];
        let client = &self.clients[entry.client];
        let paused = client.total_paused > entry.paused_before || client.paused_at >= entry.began;
        if paused
            || self.plan.violated_assumption.is_some()
            || self.plan.late_per_mille > 0
            || self.max_driver_delay() > 0
            || self.is_extended(op)
            || !entry.is_connected
        {
            return;
        }
        let near = (0..self.nodes.len()).filter(|&master| self.was_healthy(entry.client, master, entry.began));
        let (near, took) = (near.count(), self.now() - entry.began);
        if near >= quorum::majority(self.nodes.len()) && took > 16 * self.plan.longest_delay() + entry.backlog {
            self.violation(
                Violation::ReleaseBlockedByMinority,
                &format!("op {op}: a release took {} µs with {near} fast masters", took / 1000),
            );
        }
    }

    /// Checks that an acquisition takes one round trip over open connections. A few more are allowed for connecting, or
    /// for joining the queue first after recent contention.
    pub fn check_at_once(&mut self, op: usize, granted: bool) {
        let entry = &self.history.ops[op];
        let longest = self.plan.longest_delay();
        // A token may take another wait of the same length, and a second round with a script that was not sent before.
        let for_token = if entry.fenced { 3 } else { 0 };
        let for_queue = if entry.progress.queue_position.load(Ordering::Relaxed) > 0 { 3 } else { 0 };
        // After recent contention, and for a semaphore, a caller first reads whether the lock is free.
        let was_refused = |other: &Op| other.client == entry.client && other.is_contended;
        let remembers = self.history.ops[..op].iter().any(|other| was_refused(other) && other.overlaps(&entry.wanted));
        let for_read = u64::from(remembers) + u64::from(self.plan.is_semaphore);
        let round_trips = for_queue + for_read + for_token + if entry.is_connected { 1 } else { 7 };
        if entry.is_contended || !self.is_ideal(entry.ttl_ms) {
            return;
        }
        let late = self.driver_delay_during(entry);
        let took = (self.now() - entry.began).saturating_sub(late);
        // Each fragment takes up to 10 µs, which only matters for the long read-write lock script.
        let fragments =
            entry.role.map_or(0, |_| redlock::wire::shared::SCRIPT.len() / self.plan.max_fragment_bytes) as u64;
        let allowed = round_trips * 2 * longest + fragments * MS / 100;
        // If the driver was descheduled, the first attempt or the whole call may have timed out.
        let elapsed = Duration::from_nanos(self.clients[entry.client].clock.monotonic() - entry.began_local);
        let is_timed_out =
            late > 0 && matches!(entry.retry, Retry::Until(timeout) if elapsed >= timeout.max(REPLY_TIMEOUT));
        if !(granted || is_timed_out) || (entry.keys.len() != 1 && late == 0) || took > allowed {
            let what = format!("op {op}: granted {granted}, {} attempts, {} µs", entry.keys.len(), took / 1000);
            self.violation(Violation::SlowUncontendedAcquire, &what);
        }
    }

    /// Checks that every call has returned by the end of the run.
    pub fn check_all_ended(&mut self) {
        let running = self.history.ops.iter().position(|op| op.is_running && !self.is_paused(op.client));
        if let Some(op) = running {
            self.violation(Violation::DeadlineExceeded, &format!("op {op} never completed"));
        }
        if self.plan.has_high_latency && self.history.acquisitions == 0 && self.history.operations() > 0 {
            self.violation(Violation::NoProgressAtHighLatency, "no lock was acquired in the whole run");
        }
        if self.extensions.iter().any(|extension| !self.is_paused(self.history.ops[extension.op].client)) {
            self.violation(Violation::DeadlineExceeded, "an extension never completed");
        }
    }
}
