//! The history of each lease, and the checks of extensions, loss notifications, `min_hold` and `max_hold`.

use std::sync::Arc;
use std::time::Duration;

use redlock::clock::Instant;
use redlock::engine::extend::Extended;
use redlock::engine::shared_lease::SharedLease;
use redlock::lease::{Reason, Ttl};
use redlock::lock_state::LockState;
use redlock::wire::script::Extension;

use crate::simulation::checks::Violation;
use crate::simulation::checks::bounds::ROUNDING;
use crate::simulation::checks::history::Start;
use crate::simulation::client::holder::ExtensionResult;
use crate::simulation::faults::MAX_WAIT;
use crate::simulation::scenarios::Scenario;
use crate::simulation::time::{MS, Nanos, SECOND};
use crate::simulation::trace::format_time;
use crate::simulation::world::{Event, World};

/// What the checks know about one lease.
pub struct LeaseRecord {
    pub lease: Arc<SharedLease>,
    pub client: usize,
    /// Set when the engine writes an extension, and cleared when it reports the result.
    pub is_extending: bool,
    is_renewed: bool,
    /// When `max_hold` elapses, if it is set.
    pub max_hold_at: Option<Nanos>,
    /// The shortest TTL that the holder has requested. An extension may take half its TTL.
    shortest_ttl: Ttl,
    /// When the holder left the release to the driver, by the client's clock.
    abandoned_at: Option<Instant>,
    release: Option<ReleaseStart>,
    /// The masters that had the lock on release. `None` unless the holder itself releases it as a lease.
    masters_on_release: Option<Vec<usize>>,
}

/// When the release of a lease began.
#[derive(Clone, Copy)]
struct ReleaseStart {
    true_time: Nanos,
    local_time: Instant,
}

impl LeaseRecord {
    pub fn expires_at(&self) -> Instant {
        self.lease.with(|state| state.expires_at())
    }
}

/// The state of the world at the start of an explicit extension.
pub struct ExtensionRecord {
    pub op: usize,
    /// The client that extends the lock, which need not be its holder. Local times are on this client's clock.
    pub client: usize,
    pub lock_state: Arc<LockState>,
    pub ttl: Ttl,
    /// The lock's deadline, if the caller knows it.
    pub valid_until: Option<Instant>,
    /// When the lease would have been reported lost, by its holder's clock. A renewal may postpone that later.
    pub lost_at: Instant,
    pub start: Start,
    pub local_start: Instant,
    /// Whether each master had the lock, and how often it had granted it.
    pub held_at_start: Vec<bool>,
    pub grants_at_start: Vec<usize>,
    /// The masters that lacked the lock and could say so.
    witnesses: Vec<usize>,
    driver_delay_before: Nanos,
}

/// The life cycle of a lease.
impl World {
    pub fn record_lease(&mut self, op: usize, lease: &Arc<SharedLease>) {
        let record = LeaseRecord {
            lease: Arc::clone(lease),
            client: self.history.ops[op].client,
            is_extending: false,
            is_renewed: false,
            max_hold_at: None,
            shortest_ttl: lease.with(|state| state.ttl()),
            abandoned_at: None,
            release: None,
            masters_on_release: None,
        };
        self.history.leases.insert(op, record);
    }

    pub fn lease_record(&mut self, op: usize) -> &mut LeaseRecord {
        self.history.leases.get_mut(&op).unwrap()
    }

    /// Records that a lease is renewed from now on, for at most `max_hold`.
    pub fn record_renewing(&mut self, op: usize, max_hold: Option<Duration>) {
        self.lease_record(op).is_renewed = true;
        self.protect(op);
        if let Some(max_hold) = max_hold {
            let client = self.history.ops[op].client;
            let at = self.true_time(client, self.local_time(client).after(max_hold));
            self.lease_record(op).max_hold_at = Some(at);
            self.schedule(at, Event::CheckMaxHold { op });
        }
    }

    pub fn is_renewed(&self, op: usize) -> bool {
        self.history.leases[&op].is_renewed
    }

    /// Records that the holder leaves the release to the driver.
    pub fn record_abandoned(&mut self, op: usize) {
        self.lease_record(op).abandoned_at = Some(self.local_time(self.history.ops[op].client));
    }

    /// Records that the holder is about to release its lock as a lease.
    pub fn record_lease_release(&mut self, op: usize) {
        let lock_state = self.history.leases[&op].lease.lock_state();
        let masters = self.masters().filter(|&master| self.has_lock(master, lock_state)).collect();
        self.lease_record(op).masters_on_release = Some(masters);
    }

    /// Records that the holder is about to release its lock by its value alone.
    pub fn record_plain_release(&mut self, op: usize) {
        self.history.ops[op].is_released_by_value = true;
        if self.history.leases[&op].release.is_none() {
            self.record_release_begun(op);
        }
    }

    pub fn record_release_begun(&mut self, op: usize) {
        let local_time = self.local_time(self.history.ops[op].client);
        self.lease_record(op).release = Some(ReleaseStart { true_time: self.now(), local_time });
    }

    /// Whether the release of a lease began before this instant.
    pub fn was_released_earlier(&self, op: usize) -> bool {
        self.history.leases[&op].release.is_some_and(|release| release.true_time < self.now())
    }

    /// Checks that a holder's completed release of its lease was quick, and reported a loss if there was one.
    ///
    /// Limit (guarantees.md): a loss is only reported if the replies show it. For example, master 0 loses the key, and
    /// master 2 only gets it just ahead of the release. Two of three replies then show the lock.
    pub fn check_lease_release(&mut self, op: usize) {
        let record = &self.history.leases[&op];
        let Some(masters_on_release) = &record.masters_on_release else { return };
        let call = &self.history.ops[op];
        let took = self.running_time(call.client, call.start);

        let got_lock_just_in_time = |master: usize| {
            let facts = self.facts_of(op, &record.lease.lock_state().lock_value, master);
            let was_in_flight = facts.iter().any(|facts| facts.last_granted_at >= call.start.at);
            was_in_flight && facts.iter().all(|facts| facts.granted && !facts.granted_after_release)
        };
        // By the same limit, a master that has lost the key in a restart can't show that until it has recovered.
        let is_recovering = |master: usize| {
            self.plan.scenario == Scenario::EmptyRestarts && !self.could_vote(call.client, master, call.start.at)
        };
        let had_lock = |&master: &usize| {
            masters_on_release.contains(&master) || got_lock_just_in_time(master) || is_recovering(master)
        };
        let was_on_quorum = self.masters().filter(had_lock).count() >= self.quorum();
        // Limit (guarantee 2): only replies that arrive in time show a loss.
        let could_tell = self.local_time(call.client) < record.expires_at();
        if !was_on_quorum && could_tell && record.lease.with(|state| state.loss()).is_none() {
            self.violation(
                Violation::SilentLoss,
                &[op],
                &format!("op {op}: no quorum had the lock, but no loss was reported"),
            );
        }
        if took > SECOND.max(self.plan.socket_timeout + ROUNDING) {
            self.violation(Violation::SlowRelease, &[op], &format!("op {op}: its release took {} ms", took / MS));
        }
    }
}

/// Loss notifications.
impl World {
    /// Records that the engine notified a holder of a loss.
    pub fn record_loss(&mut self, op: usize, reason: Reason) {
        self.stats.losses += 1;
        self.log_with(|world| format!("{}: LOST, {reason:?}; {}", world.describe_op(op), world.describe_lease(op)));
        if self.history.leases[&op].lease.with(|state| state.is_restoring()) {
            self.record_restoring(op);
        }
        // A loss that only the release detects is reported with its replies. The holder has stopped by then.
        if self.was_released_earlier(op) {
            self.check_loss_is_real(op, reason);
        } else {
            self.check_notice_is_early(op);
            self.check_notice_is_due(op, reason);
            self.check_lease_survives(op);
            self.check_loss_is_proven(op, "its holder was notified of a loss");
        }
    }

    /// Checks that a loss is reported before the release only if the lease was deleted, or is about to expire.
    ///
    /// The holder of a renewed lease is notified a twentieth of the TTL in advance, or 50 ms if that is longer, but at
    /// most a third of the TTL. For example, a one-second lease may be reported lost with 50 ms left.
    fn check_notice_is_due(&mut self, op: usize, reason: Reason) {
        let record = &self.history.leases[&op];
        let ttl = record.lease.with(|state| state.ttl().duration());
        let notice = (ttl / 20).max(Duration::from_millis(50)).min(ttl / 3);
        let remaining = record.expires_at().since(self.local_time(record.client));
        let is_due = remaining.is_zero() || (record.is_renewed && remaining <= notice);
        if !is_due && !self.may_have_lost_key(op) {
            let what = format!("reported {reason:?} with {remaining:?} left: {}", self.describe_lease(op));
            self.violation(Violation::EarlyLoss, &[op], &what);
        }
    }

    /// Whether something other than a tolerated fault may have removed the key of a lease.
    ///
    /// Limit (guarantees.md): `DEL` is not tolerated.
    pub fn may_have_lost_key(&self, op: usize) -> bool {
        let lock_state = self.history.leases[&op].lease.lock_state();
        self.was_deleted(&lock_state.resources, &lock_state.lock_value)
    }

    /// Checks that a release reports a loss only if the lease had expired or was deleted.
    fn check_loss_is_real(&mut self, op: usize, reason: Reason) {
        let record = &self.history.leases[&op];
        let remaining = record.expires_at().since(record.release.unwrap().local_time);
        if !remaining.is_zero() && !self.may_have_lost_key(op) {
            self.violation(
                Violation::FalseAlarm,
                &[op],
                &format!("op {op}: {reason:?}, with {remaining:?} of validity left"),
            );
        }
    }

    /// Checks that a lease has not expired without its holder being notified.
    pub fn check_expiry_was_announced(&mut self, op: usize) {
        if self.history.leases[&op].lease.with(|state| !state.has_ended() && state.loss().is_none()) {
            self.check_notice_is_early(op);
        }
    }

    /// Checks that a renewed lease has not expired yet, unless its driver could not run at the time.
    fn check_notice_is_early(&mut self, op: usize) {
        let record = &self.history.leases[&op];
        let now = self.local_time(record.client);
        if !record.is_renewed || now < record.expires_at() {
            return;
        }
        // Limit (guarantees.md): the library can't run while its process is paused. After a suspend, it only resumes at
        // the end of its current wait.
        let mut running_since = self.driver_resumes_at(record.client);
        if self.plan.scenario == Scenario::Suspends {
            running_since += MAX_WAIT;
        }
        if running_since < self.true_time(record.client, record.expires_at()) {
            self.violation(
                Violation::LateLossNotification,
                &[op],
                &format!("op {op}: {:?} after expiry", now.since(record.expires_at())),
            );
        }
    }

    /// Checks that a holder which has not seen its lock expire is at most one wait behind.
    pub fn check_expiry_noticed(&mut self, op: usize) {
        let record = &self.history.leases[&op];
        let due = self.true_time(record.client, record.expires_at()).max(self.clients[record.client].paused_at);
        let late = self.now().saturating_sub(due);
        if late > MAX_WAIT + ROUNDING {
            self.violation(Violation::ExpiryUnnoticed, &[op], &format!("op {op} had expired {} ms before", late / MS));
        }
    }
}

/// Extensions and renewals.
impl World {
    /// Records the start of an explicit extension.
    pub fn record_extending(
        &mut self,
        op: usize,
        client: usize,
        lock_state: &Arc<LockState>,
        ttl: Ttl,
        valid_until: Option<Instant>,
    ) -> ExtensionRecord {
        self.log_with(|world| {
            let Ttl { ms, drift_ms } = ttl;
            let (op, ppm) = (world.describe_op(op), world.plan.clients[client].ppm);
            format!("{op}: client {client} extends to {ms} ms, with {drift_ms} ms for drift (clock: {ppm:+} ppm)")
        });
        self.record_change(op);
        let record = self.lease_record(op);
        if ttl.ms < record.shortest_ttl.ms {
            record.shortest_ttl = ttl;
        }

        let is_witness =
            |&master: &usize| !self.has_lock(master, lock_state) && self.could_vote(client, master, self.now());
        ExtensionRecord {
            op,
            client,
            lock_state: Arc::clone(lock_state),
            ttl,
            valid_until,
            lost_at: self.history.leases[&op].lease.with(|state| state.lost_at()),
            start: self.start_of_call(client),
            local_start: self.local_time(client),
            held_at_start: self.masters().map(|master| self.has_lock(master, lock_state)).collect(),
            grants_at_start: self.count_grants(op, &lock_state.lock_value),
            witnesses: self.masters().filter(is_witness).collect(),
            driver_delay_before: self.total_driver_delay(client),
        }
    }

    /// Records that the engine wrote a command that extends a lock.
    pub fn record_extension_written(&mut self, conn: usize, lock_value: &[u8]) {
        let op = self.history.rounds[lock_value].op;
        if !self.history.leases[&op].is_extending {
            self.lease_record(op).is_extending = true;
            self.record_change(op);
        }
        // Checker limit: another client cannot know of the release. Its extension never creates a key.
        let is_by_holder = self.conns[conn].client == self.history.ops[op].client;
        if is_by_holder && self.was_released_earlier(op) && !self.may_delay_writes(conn) {
            self.violation(
                Violation::ExtendedAfterRelease,
                &[op],
                &format!("op {op} is extended on connection {conn} after its release"),
            );
        }
    }

    /// Records the result of a lease's extension or renewal, which began at the local time `began`.
    pub fn record_lease_extension(&mut self, op: usize, was_extended: bool, began: Instant) {
        self.stats.extensions += u64::from(was_extended);
        self.hash_result(&(op, was_extended));
        self.log_with(|world| {
            let result = if was_extended { "EXTENDED" } else { "not extended" };
            let began = world.describe_local_time(op, began);
            format!(
                "{}: {result} by the attempt that began at {began}; {}",
                world.describe_op(op),
                world.describe_lease(op)
            )
        });
        if was_extended {
            self.check_deadline_is_covered(op);
        }

        let record = self.lease_record(op);
        record.is_extending = false;
        let released_at = record.release.map(|release| release.local_time);
        match record.abandoned_at.into_iter().chain(released_at).min() {
            Some(ended_at) if began > ended_at => {
                self.violation(
                    Violation::ExtendedAfterRelease,
                    &[op],
                    &format!("op {op}: an extension began after the lease was given up"),
                );
            }
            None if !was_extended => self.check_failed_extension(op, began),
            _ => {}
        }
    }

    /// Records that a plain lock was extended, so that its holder relies on `lease` for longer.
    pub fn record_plain_extension(
        &mut self,
        extension: &ExtensionRecord,
        extended: &Extended,
        lease: &Arc<SharedLease>,
    ) {
        let op = extension.op;
        self.stats.extensions += 1;
        self.stats.extensions_by_others += u64::from(extension.client != self.history.ops[op].client);
        self.hash_result(&(op, extended.validity_ms));
        self.log_with(|world| {
            let began = format_time(extension.start.at);
            format!(
                "{}: EXTENDED by the attempt that began at {began}; {}",
                world.describe_op(op),
                world.describe_lease(op)
            )
        });
        self.check_had_quorum(extension);
        self.check_validity(op, extension.client, extended.validity_ms, extended.expires_at);
        self.safety.remove_holder(&extension.lock_state.lock_value);
        self.add_holder(op, lease);
        self.check_deadline_is_covered(op);
    }

    /// Checks that a lease's extension did not fail although a healthy quorum had the lock.
    fn check_failed_extension(&mut self, op: usize, began: Instant) {
        let LeaseRecord { ref lease, client, shortest_ttl, .. } = self.history.leases[&op];
        // Limits (runtime.md): a lease needs masters that respond much faster than its TTL, a running process and an
        // unblocked event loop.
        let requested_ttl = lease.with(|state| state.capped(began, shortest_ttl));
        let finished_by = began.after(Duration::from_nanos(self.plan.time_to_attempt()));
        let had_time =
            self.plan.ttl_covers_latency(requested_ttl.ms) && finished_by < lease.with(|state| state.lost_at());
        let may_be_delayed = !self.are_drivers_prompt() || self.plan.scenario == Scenario::BlockedEventLoop;
        if !had_time || may_be_delayed {
            return;
        }

        // Limit (runtime.md): a master has a recovery time, of which this check allows a second plus the TTL.
        // Checker limit: a master that got the lock during the extension may have replied before that.
        let one_ttl_ago = self.now().saturating_sub(lease.with(|state| state.ttl()).ms * MS);
        let could_extend = |&master: &usize| {
            let facts = self.facts_of(op, &lease.lock_state().lock_value, master);
            let was_granted_before = facts.iter().all(|facts| facts.last_granted_at <= self.true_time(client, began));
            self.has_lock(master, lease.lock_state())
                && was_granted_before
                && self.was_healthy(client, master, one_ttl_ago)
        };
        let masters = self.masters().filter(could_extend).count();
        if masters >= self.quorum() {
            self.violation(
                Violation::NotExtended,
                &[op],
                &format!("op {op}: {masters} masters have the lock, and it was not extended"),
            );
        }
    }

    /// Checks the duration and the result of an explicit extension, whose caller was blocked for `blocked`.
    pub fn check_extension(&mut self, extension: &ExtensionRecord, result: &ExtensionResult, blocked: Nanos) {
        let op = extension.op;
        let mut bound = self.plan.extension_bound(extension.ttl.ms);
        if matches!(result, ExtensionResult::Lease(_)) {
            // Checker limit: the time that the extension waited for a renewal is not recorded.
            let driver_delay = self.total_driver_delay(self.history.ops[op].client) - extension.driver_delay_before;
            bound += blocked + self.lease_bound() + driver_delay;
        }
        self.check_duration(op, extension.client, extension.start, bound);

        let lock_value = &extension.lock_state.lock_value;
        match result {
            ExtensionResult::Plain(Ok(extended)) => self.check_extension_replies(op, lock_value, &extended.replies),
            ExtensionResult::Plain(Err(replies)) => {
                self.check_extension_replies(op, lock_value, replies);
                let without_lock =
                    replies.iter().filter(|reply| matches!(reply, Ok(Extension::Taken | Extension::Absent)));
                if !self.rules_out_quorum(without_lock.count()) {
                    self.check_no_loss_missed(extension);
                }
            }
            ExtensionResult::Lease(Ok(())) => self.check_had_quorum(extension),
            ExtensionResult::Lease(Err(Reason::Unavailable)) => {
                self.check_no_loss_missed(extension);
                self.check_extension_succeeds(extension, blocked);
            }
            ExtensionResult::Lease(Err(_)) => {}
        }
    }

    /// Checks that an extension which reported an outage could not have confirmed a loss instead.
    fn check_no_loss_missed(&mut self, extension: &ExtensionRecord) {
        let ExtensionRecord { op, client, start, .. } = *extension;
        // Limits (guarantees.md): a loss is only reported if the replies show it in time, and the process is running.
        let finished_by = extension.local_start.after(Duration::from_nanos(self.plan.time_to_attempt()));
        // Limit (timeouts.md): a renewed lease is lost shortly before it expires, so later replies are not in time. For
        // example, a three-second lease can't be extended with 100 ms left, even if its driver has yet to report that.
        let knows_deadline = extension.valid_until.is_some();
        let is_too_late = knows_deadline && finished_by >= extension.lost_at;
        let had_time = self.plan.ttl_covers_latency(extension.ttl.ms) && !is_too_late;
        let was_paused = self.clients[client].total_paused > start.total_paused || self.is_paused(client);
        // Limit (guarantee 3): a release ends the lock, so the extension contacts no more masters.
        let is_released = extension.lock_state.status().is_releasing() || self.history.leases[&op].release.is_some();
        if !had_time || was_paused || is_released {
            return;
        }

        let witnesses =
            extension.witnesses.iter().filter(|&&master| self.faulty_until[client][master] < start.at).count();
        if self.rules_out_quorum(witnesses) {
            self.violation(
                Violation::ExtendMissedLoss,
                &[op],
                &format!("op {op}: {witnesses} masters had lost the lock, but an outage was reported"),
            );
        }
    }

    fn rules_out_quorum(&self, masters_without_lock: usize) -> bool {
        self.nodes.len() - masters_without_lock < self.quorum()
    }
}

/// `min_hold` and `max_hold`.
impl World {
    /// Records that the lease of `op` keeps other clients out for `min_hold_ms` from now.
    pub fn record_min_hold(&mut self, op: usize, min_hold_ms: u64) {
        self.history.ops[op].min_hold_ms = min_hold_ms;
        // The client's and the masters' clocks may each be fast by less than 1%, and each side rounds to milliseconds.
        let shortest = (min_hold_ms * MS / 100 * 98).saturating_sub(2 * ROUNDING);
        self.schedule_in(shortest, Event::CheckMinHold { op });
    }

    /// Checks that a quorum still has a lock just before its `min_hold` elapses.
    pub fn check_min_hold(&mut self, op: usize) {
        let call = &self.history.ops[op];
        let masters = self.count_masters_with(self.history.leases[&op].lease.lock_state());
        // Limit (`Redlock.unlock`): a release by value ignores `min_hold`.
        if masters < self.quorum() && !call.is_released_by_value && !self.may_have_lost_key(op) {
            self.violation(Violation::MinHoldIgnored, &[op], &format!("op {op}: {masters} masters have the lock"));
        }
    }

    /// Checks that a lease has ended when its `max_hold` elapses, and that its key is gone soon afterward.
    pub fn check_max_hold(&mut self, op: usize) {
        let LeaseRecord { ref lease, client, .. } = self.history.leases[&op];
        let remaining = lease.with(|state| state.remaining(self.local_time(client)));
        if remaining > Duration::ZERO {
            self.violation(Violation::MaxHoldExceeded, &[op], &format!("op {op}: {remaining:?} are left of its lease"));
        }
        let lock_value = self.history.leases[&op].lease.lock_state().lock_value.clone();
        self.schedule_in(self.lease_bound() + self.plan.time_to_deliver(), Event::CheckKeyGone { lock_value });
    }
}
