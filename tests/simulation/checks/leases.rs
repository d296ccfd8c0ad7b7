//! Checks of extensions, loss notifications, `min_hold` and `max_hold`.

use std::sync::Arc;
use std::time::Duration;

use redlock::clock::Instant;
use redlock::engine::release::ReleaseReply;
use redlock::lease::{Reason, Ttl};
use redlock::lock_state::LockState;
use redlock::quorum;

use crate::simulation::checks::Violation;
use crate::simulation::checks::history::Op;
use crate::simulation::client::driver::{LeaseEvent, LeaseRecord};
use crate::simulation::client::holder::{Hold, PendingExtension};
use crate::simulation::time::{MS, Nanos, SECOND};
use crate::simulation::world::{Event, Node, World};

impl World {
    pub fn record_lease_event(&mut self, op: usize, event: &LeaseEvent) {
        let record = self.leases.records.get_mut(&op).unwrap();
        let client = self.workers[record.worker].client;
        match *event {
            LeaseEvent::ExtensionAttempt { was_extended, began } => {
                record.is_extending = false;
                let ends = [record.abandoned_at, record.released_at.map(|(shown, _)| shown)];
                let end = ends.into_iter().flatten().min();
                self.history.extensions += u64::from(was_extended);
                self.hash_result(&(op, was_extended));
                self.log(|| format!("op {op}: lease extension requested, granted {was_extended}"));
                if end.is_some_and(|end| began > end) {
                    self.violation(
                        Violation::ExtendedAfterRelease,
                        &format!("op {op}: an extension began after the lease was given up"),
                    );
                }
                if !was_extended && end.is_none() {
                    self.check_failed_extension(op, client, began);
                }
            }
            LeaseEvent::Lost(reason) => {
                self.history.losses += 1;
                self.log(|| format!("op {op}: LOST, {reason:?}"));
                // A loss that only the release detects is reported with its replies. The holder has stopped by then.
                if self.was_released_earlier(op) {
                    self.check_alarm(op, reason);
                } else {
                    self.check_notified(op);
                }
            }
        }
    }

    /// Checks that the release of a lease had a reason to report its loss.
    fn check_alarm(&mut self, op: usize, reason: Reason) {
        let LeaseRecord { lease, released_at, .. } = &self.leases.records[&op];
        let left = lease.with(|state| state.expires_at()).since(released_at.unwrap().0);
        let was_deleted = self.was_deleted(&lease.lock_state().resources, &lease.lock_state().key);
        if !left.is_zero() && !was_deleted && self.plan.violated_assumption.is_none() {
            self.violation(Violation::FalseAlarm, &format!("op {op}: {reason:?}, with {left:?} of validity left"));
        }
    }

    /// Checks that an extension that began at this time, and failed, had a reason.
    fn check_failed_extension(&mut self, op: usize, client: usize, began: Instant) {
        let lease = Arc::clone(&self.leases.records[&op].lease);
        let (ttl, lost_at, lock_state) =
            (lease.with(|state| state.ttl()), lease.with(|state| state.lost_at()), lease.lock_state());
        let enough = 16 * self.plan.longest_delay();
        let asked = lease.with(|state| state.capped(began, self.leases.records[&op].shortest_ttl));
        let had_time = asked.ms * MS / 2 > enough && began.after(Duration::from_nanos(enough)) < lost_at;
        let was_paused = self.clients[client].total_paused > 0 || self.clients[client].paused_at > 0;
        let is_late = self.max_driver_delay() > 0 || self.plan.late_per_mille > 0 || self.plan.blocked_extensions > 0.0;
        let since = self.now().saturating_sub(ttl.ms * MS);
        let has_it = |master: &usize| {
            let has =
                |resource: &Vec<u8>| self.has_had(*master, resource, &lock_state.key, self.true_time(client, began));
            lock_state.resources.iter().all(has) && self.was_healthy(client, *master, since)
        };
        let having = (0..self.nodes.len()).filter(has_it).count();
        let is_healthy = having >= quorum::majority(self.nodes.len()) && self.plan.violated_assumption.is_none();
        if is_healthy && had_time && !was_paused && !is_late {
            self.violation(
                Violation::NotExtended,
                &format!("op {op}: {having} masters have the lock, and it was not extended"),
            );
        }
    }

    /// Checks that the holder of a renewed lease is notified of a loss before the lease expires.
    pub fn check_notified(&mut self, op: usize) {
        let Some(LeaseRecord { lease, worker, is_renewed: true, .. }) = self.leases.records.get(&op) else { return };
        let client = self.workers[*worker].client;
        let expires_at = lease.with(|state| state.expires_at());
        let driver_resumes_at = self.clients[client].paused_until.max(self.leases.drivers[client].descheduled_until);
        // No timer fires while the machine is suspended. A wait ends within a second after that.
        let asleep = if self.plan.has_suspends() { SECOND } else { 0 };
        let is_excused = driver_resumes_at + asleep >= self.true_time(client, expires_at);
        let late = self.local_time(client).since(expires_at);
        if self.local_time(client) >= expires_at && !is_excused {
            self.violation(Violation::LateLossNotification, &format!("op {op}: {late:?} after expiry"));
        }
    }

    /// Whether the holder was notified of the expiry. Only relevant for renewed leases.
    pub fn was_notified(&self, op: usize) -> bool {
        self.leases
            .records
            .get(&op)
            .is_none_or(|record| !record.is_renewed || record.lease.with(|state| state.has_ended()))
    }

    pub fn record_released(&mut self) {
        let now = self.now();
        for op in std::mem::take(&mut self.leases.held) {
            let record = &self.leases.records[&op];
            if record.lease.with(|state| state.has_release_begun()) {
                let shown = self.local_time(self.workers[record.worker].client);
                self.leases.records.get_mut(&op).unwrap().released_at = Some((shown, now));
            } else {
                self.leases.held.push(op);
            }
        }
    }

    /// The release of a plain lock begins.
    pub fn record_plain_release(&mut self, op: usize) {
        self.history.ops[op].is_released_by_key = true;
        let (record, now) = (&self.leases.records[&op], self.now());
        let shown = self.local_time(self.workers[record.worker].client);
        self.leases.records.get_mut(&op).unwrap().released_at.get_or_insert((shown, now));
    }

    /// Records that the holder is releasing a lease.
    pub fn record_lease_release(&mut self, op: usize) {
        let lock_state = self.leases.records[&op].lease.lock_state();
        let has_it = |node: &&Node| lock_state.resources.iter().all(|name| node.master.has(name, &lock_state.key));
        let is_gone = self.nodes.iter().filter(has_it).count() < quorum::majority(self.nodes.len());
        self.leases.records.get_mut(&op).unwrap().was_gone = Some(is_gone);
    }

    /// Handles the completed release of a lease.
    pub fn end_lease(&mut self, op: usize, key: &[u8], replies: &[ReleaseReply], driver_delay_before: Nanos) {
        if self.leases.records[&op].was_gone.is_some() {
            self.check_release_time(op);
        }
        let (record, Op { client, began, .. }) = (&self.leases.records[&op], &self.history.ops[op]);
        let is_heard = (0..self.nodes.len()).all(|master| self.was_healthy(*client, master, *began));
        let is_in_time = self.local_time(*client) < record.lease.with(|state| state.expires_at());
        if record.was_gone == Some(true) && is_heard && is_in_time && record.lease.with(|state| state.loss()).is_none()
        {
            self.violation(
                Violation::SilentLoss,
                &format!("op {op}: no quorum had the lock, but no loss was reported"),
            );
        }
        let late = self.total_driver_delay(self.history.ops[op].client) - driver_delay_before;
        self.history.allow(op, late);
        self.record_unlocked(op, key, replies);
    }

    /// The engine wrote a request to extend a lock.
    pub fn record_extending(&mut self, conn: usize, key: &[u8]) {
        let Some(&op) = self.leases.ops.get(key) else { return };
        let is_over = self.was_released_earlier(op);
        let record = self.leases.records.get_mut(&op).unwrap();
        if !std::mem::replace(&mut record.is_extending, true) {
            self.record_change(op);
        }
        if is_over && !self.may_delay_writes(conn) {
            self.violation(
                Violation::ExtendedAfterRelease,
                &format!("op {op} is extended on connection {conn} after its release"),
            );
        }
    }

    /// Records the TTL that a holder requested for an extension.
    pub fn record_ttl(&mut self, op: usize, ttl: Ttl) {
        let shortest = &mut self.leases.records.get_mut(&op).unwrap().shortest_ttl;
        *shortest = std::cmp::min_by_key(*shortest, ttl, |ttl| ttl.ms);
    }

    /// Whether the release of a lock has begun.
    fn is_being_released(&self, op: usize) -> bool {
        self.leases.records.get(&op).is_some_and(|record| record.released_at.is_some())
    }

    /// Whether the release of a lease had begun before this moment.
    pub fn was_released_earlier(&self, op: usize) -> bool {
        let released_at = self.leases.records.get(&op).and_then(|record| record.released_at);
        released_at.is_some_and(|(_, at)| at < self.now())
    }

    /// A lease has reached `max_hold`.
    pub fn check_max_hold(&mut self, op: usize) {
        let LeaseRecord { lease, worker, .. } = &self.leases.records[&op];
        let (lease, client) = (Arc::clone(lease), self.workers[*worker].client);
        let left = lease.with(|state| state.remaining(self.local_time(client)));
        if left > Duration::ZERO {
            self.violation(Violation::MaxHoldExceeded, &format!("op {op}: {left:?} are left of its lease"));
        }
        // The holder may still extend the lease explicitly.
        let at = self.now() + self.lease_bound() + 12 * self.plan.longest_delay();
        let driver_delay_before = self.total_driver_delay(client);
        self.schedule(at, Event::CheckMaxHoldReleased { op, driver_delay_before });
    }

    /// Checks that reachable masters no longer have the lock, unless the driver was descheduled.
    pub fn check_max_hold_released(&mut self, op: usize, driver_delay_before: Nanos) {
        let LeaseRecord { lease, worker, .. } = &self.leases.records[&op];
        let (key, client) = (lease.lock_state().key.clone(), self.workers[*worker].client);
        let at = self.clients[client].paused_until + self.lease_bound() + 12 * self.plan.longest_delay();
        if self.now() < at {
            return self.schedule(at, Event::CheckMaxHoldReleased { op, driver_delay_before });
        }
        if self.total_driver_delay(client) == driver_delay_before {
            self.check_key_gone(&key);
        }
    }

    /// Whether the lease is renewed.
    pub fn is_renewed(&self, op: usize) -> bool {
        self.leases.records.get(&op).is_some_and(|record| record.is_renewed)
    }

    /// Whether a lock is renewed, or is being extended explicitly.
    pub fn is_extended(&self, op: usize) -> bool {
        self.leases.records.get(&op).is_some_and(|record| record.is_renewed)
            || self.extensions.iter().any(|each| each.op == op)
    }

    /// Whether the driver was descheduled while releasing the lease.
    pub fn was_released_late(&self, op: usize) -> bool {
        self.leases.records.get(&op).is_some_and(|record| record.is_released_late)
    }

    /// Checks that a holder learns within a second that its lock has expired.
    pub fn check_slept(&mut self, worker: usize, hold: &Hold) {
        let client = &self.clients[self.workers[worker].client];
        let expires_at = hold.lease.with(|state| state.expires_at());
        let due = self.when_over(worker, expires_at).max(client.paused_at);
        let late = self.now().saturating_sub(due);
        if hold.expiry_check_at.is_some() && late > SECOND + MS {
            self.violation(Violation::ExpiryUnnoticed, &format!("op {} had expired {} ms before", hold.op, late / MS));
        }
    }

    /// Returns the masters that have a different lock value or none, and can report that: they are healthy, and the
    /// client knows it.
    pub fn masters_that_lost(&self, client: usize, lock_state: &LockState) -> Vec<usize> {
        let has = |master: usize, resource: &Vec<u8>| self.nodes[master].master.has(resource, &lock_state.key);
        let lost = |&master: &usize| !lock_state.resources.iter().all(|resource| has(master, resource));
        let is_known = |master: usize| self.clients[client].healths[master].1.is_healthy();
        let reached = |&master: &usize| is_known(master) && self.was_healthy(client, master, self.now());
        (0..self.nodes.len()).filter(lost).filter(reached).collect()
    }

    /// Checks that an extension reports a loss if enough masters can confirm the loss in time.
    pub fn check_heard(&mut self, extension: &PendingExtension, was_heard: bool, how: &str) {
        let PendingExtension { op, ttl, worker, began, .. } = *extension;
        let client = self.workers[worker].client;
        let needed = self.nodes.len() - quorum::majority(self.nodes.len()) + 1;
        let enough = 16 * self.plan.longest_delay();
        let had_time =
            ttl.ms * MS / 2 > enough && self.plan.timeouts_cover_latency() && !self.plan.has_small_send_buffer();
        let until = extension.valid_until.map_or(Duration::MAX, Instant::since_zero);
        let in_time = until.saturating_sub(Duration::from_nanos(enough)) > extension.began_shown.since_zero();
        let untroubled = |&&master: &&usize| self.faulty_until[client][master] < began;
        let could = extension.masters_without_lock.iter().filter(untroubled).count();
        let paused = self.clients[client].total_paused > extension.paused_before || self.is_paused(client);
        // After a release, the extension contacts no more masters. The release may also delete the key before the
        // extension arrives.
        let goes_on = !extension.lock_state.status().is_releasing() && !self.is_being_released(op);
        let counts = had_time
            && in_time
            && !paused
            && goes_on
            && !extension.is_renewed
            && self.plan.violated_assumption.is_none();
        if counts && could >= needed && !was_heard {
            let what = format!("op {op}: {could} masters had lost the lock, but the result is {how}");
            self.violation(Violation::ExtendMissedLoss, &what);
        }
    }

    /// Records that the lease of `op` keeps other clients out for `min_hold_ms` from now.
    pub fn record_min_hold(&mut self, op: usize, min_hold_ms: u64) {
        self.history.ops[op].min_hold_ms = min_hold_ms;
        let at = self.now() + (min_hold_ms * MS / 100 * 98).saturating_sub(2 * MS);
        self.schedule(at, Event::CheckMinHold { op });
    }

    pub fn check_min_hold(&mut self, op: usize) {
        let Op { resources, keys, is_released_by_key, ttl_ms, .. } = &self.history.ops[op];
        let having = keys.last().map_or(0, |key| self.masters_with(resources, key));
        if having < quorum::majority(self.nodes.len()) && !is_released_by_key && self.is_ideal(*ttl_ms) {
            self.violation(Violation::MinHoldIgnored, &format!("op {op}: {having} masters have the lock"));
        }
    }
}
