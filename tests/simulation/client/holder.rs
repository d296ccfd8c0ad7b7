//! What a simulated caller does while it holds a lock: it works, and may extend the lock or rely on renewal.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::poll_immediate;
use rand::RngExt;
use redlock::clock::Instant;
use redlock::engine::SessionContext;
use redlock::engine::extend::{ExtendReply, ExtendRequest, Extended, extend};
use redlock::engine::shared_lease::SharedLease;
use redlock::lease::{Lease, Reason, Ttl};
use redlock::lock_state::LockState;
use tokio::sync::oneshot;

use crate::simulation::checks::leases::ExtensionRecord;
use crate::simulation::client::driver::{drift_ms, is_in_block};
use crate::simulation::client::worker::Activity;
use crate::simulation::faults::{Fault, ViolatedAssumption};
use crate::simulation::plan::{Sharing, chance, log_uniform};
use crate::simulation::scenarios::Scenario;
use crate::simulation::time::{MS, Nanos, SECOND};
use crate::simulation::world::{Event, World};

/// A held lock, and the state of its holder.
pub struct Hold {
    pub op: usize,
    pub lease: Arc<SharedLease>,
    /// Whether the driver renews the lock.
    is_renewed: bool,
    /// Whether the lock was extended as a plain lock instead of a lease. If so, it is also released as one.
    pub is_plain: bool,
    /// The client that extends the lock. Another client than the holder knows only the lock value.
    extender: usize,
    /// Whether to release the lock as soon as the pending extension completes.
    is_release_due: bool,
    /// When the holder next checks for expiry. `None` once the holder has seen the lock expire.
    expiry_check_at: Option<Nanos>,
    /// Until when a holder that was told of its loss stays in its block without working.
    idles_until: Nanos,
}

/// An explicit extension in progress. A lock has at most one.
pub struct PendingExtension {
    pub record: ExtensionRecord,
    worker: usize,
    session: usize,
    /// How long the caller is blocked from reading replies, while the driver keeps running.
    blocked: Nanos,
    result: oneshot::Receiver<ExtensionResult>,
}

pub enum ExtensionResult {
    Plain(Result<Extended, Vec<ExtendReply>>),
    Lease(Result<(), Reason>),
}

impl World {
    /// Starts the caller's work after an acquisition, and schedules its extension and its end.
    pub fn begin_work(&mut self, worker: usize, op: usize, validity_ms: u64, lease: Arc<SharedLease>) {
        let ttl = self.plan.ttl_ms * MS;
        let is_renewed = self.random.random_bool(self.plan.renews);
        let mut work_time = self.draw_work_time(worker, validity_ms);
        if is_renewed {
            work_time = self.begin_renewed_work(worker, op);
        } else if self.random.random_bool(self.plan.extends) {
            let delay = self.random.random_range(0..=ttl * 3 / 2); // a third of the extensions come too late
            self.schedule_in(delay, Event::Extend { worker, op });
            let outlasts_extension = self.random.random_bool(0.5);
            if outlasts_extension {
                work_time = work_time.max(delay + ttl / 2);
            }
            if self.plan.violated_assumption == Some(ViolatedAssumption::DataLossWithLearningGuard) {
                work_time = delay + self.plan.longest_ttl_ms() * MS;
            }
        }
        if self.plan.scenario == Scenario::ReleaseByOthers {
            // Another client is unaware of a `SET` in flight, so its release could arrive first.
            work_time = self.plan.time_to_deliver();
        }

        let client = self.workers[worker].client;
        let is_extended_by_other = !is_renewed && chance(&mut self.random, self.plan.extended_by_others);
        let extender = if is_extended_by_other { (client + 1) % self.clients.len() } else { client };

        let mut hold = Hold {
            op,
            lease,
            is_renewed,
            is_plain: false,
            extender,
            is_release_due: false,
            expiry_check_at: Some(Nanos::MAX),
            idles_until: 0,
        };
        let expires_at = hold.lease.with(|state| state.expires_at());
        self.schedule_expiry_check(worker, &mut hold, expires_at);
        self.workers[worker].activity = Activity::Holding(hold);
        self.schedule_in(work_time, Event::Step { worker });
    }

    /// Draws how long the work takes: no time, a while, until just before or exactly when the lock expires, or longer.
    fn draw_work_time(&mut self, worker: usize, validity_ms: u64) -> Nanos {
        let clock = &self.clients[self.workers[worker].client].clock;
        let validity = clock.when_monotonic(clock.monotonic() + validity_ms * MS).saturating_sub(self.now());
        let decile = if self.plan.scenario == Scenario::Overload { 0 } else { self.random.random_range(0..10) };
        match decile {
            0..=1 => self.random.random_range(0..=validity.min(MS)),
            2..=4 => validity / 4,
            5..=6 => validity - validity / 200,
            7 => validity,
            _ => validity + validity / 2,
        }
    }

    /// Starts renewing a lease, which the holder may also extend explicitly. Returns how long the work takes.
    fn begin_renewed_work(&mut self, worker: usize, op: usize) -> Nanos {
        let must_extend = self.plan.scenario == Scenario::BlockedEventLoop;
        let shortest_ms = if must_extend { 2 * self.plan.ttl_ms } else { 1 };
        let episode = self.plan.episode();
        let work_time = match self.plan.scenario {
            Scenario::MovingQuorum => self.plan.end.saturating_sub(self.now()),
            Scenario::EmptyRestarts | Scenario::Flushes => self.random.random_range(0..2 * self.plan.ttl_ms * MS),
            Scenario::IdleFlushes => self.random.random_range(SECOND..3 * SECOND),
            Scenario::RollingFaults if self.workers[worker].is_busy => MS,
            // The first episode only opens the connections. Later leases end in their episode, or outlast two faults.
            Scenario::RollingFaults if self.now() > episode * 2 && self.random.random_bool(0.7) => episode * 3 / 2,
            _ => log_uniform(&mut self.random, shortest_ms, 3 * self.plan.ttl_ms) * MS,
        };

        self.start_renewal(op);
        if chance(&mut self.random, self.plan.monitored) {
            self.schedule_ownership_check(worker, op);
        }
        if let Some(delay) = self.draw_extension_delay() {
            self.schedule_in(delay, Event::Extend { worker, op });
        } else if must_extend {
            self.schedule_in(self.plan.ttl_ms * MS / 4, Event::Extend { worker, op });
        }
        work_time
    }

    /// Lets some holders stop just as their lock is being restored. A master may freeze at that moment, and so execute
    /// the restoring `SET` after the release. Some other holders learn of the loss, but stay in their block.
    pub fn react_to_loss(&mut self, op: usize) {
        if !self.is_protected(op) {
            return;
        }
        if !self.random.random_bool(0.3) {
            if is_in_block(op) && self.random.random_bool(0.3) {
                let delay = self.random.random_range(0..self.plan.ttl_ms * MS / 2);
                self.schedule_in(delay, Event::TellHolder { worker: self.history.ops[op].worker, op });
            }
            return;
        }
        let mut max_delay = self.plan.round_trips(1);
        if self.random.random_bool(0.5) {
            let master = self.random.random_range(self.masters());
            let duration = log_uniform(&mut self.random, 100 * MS, 5 * SECOND);
            self.schedule(self.now(), Event::Fault { index: self.plan.faults.len() });
            self.plan.faults.push((self.now(), Fault::Freeze { master, duration }));
            if self.random.random_bool(0.7) {
                max_delay = duration; // the `SET` may time out, so that the release uses another connection
            }
        }
        let delay = self.random.random_range(0..max_delay);
        self.schedule_in(delay, Event::Step { worker: self.history.ops[op].worker });
    }

    /// Lets a holder learn of its loss. Its block then stays open for longer than its restored key may last.
    pub fn tell_holder(&mut self, worker: usize, op: usize) {
        let Some(mut hold) = self.take_hold(worker, op) else { return };
        hold.lease.with(|state| state.record_holder_told(self.local_time(self.workers[worker].client)));
        hold.idles_until = self.record_holder_told(op) + SECOND;
        self.workers[worker].activity = Activity::Holding(hold);
    }

    /// Makes the holder check by `expires_at` whether its lock has expired.
    fn schedule_expiry_check(&mut self, worker: usize, hold: &mut Hold, expires_at: Instant) {
        let at = self.true_time(self.workers[worker].client, expires_at);
        if hold.expiry_check_at.is_some_and(|scheduled| at < scheduled) {
            hold.expiry_check_at = Some(at);
            self.schedule(at, Event::CheckExpiry { worker, op: hold.op });
        }
    }

    /// Lets a holder see whether its lock has expired or has been extended.
    pub fn look_at_lease(&mut self, worker: usize, op: usize) {
        let Some(mut hold) = self.take_hold(worker, op) else { return };
        if hold.expiry_check_at.is_some() {
            let expires_at = hold.lease.with(|state| state.expires_at());
            if expires_at <= self.local_time(self.workers[worker].client) {
                self.check_expiry_noticed(op);
                hold.expiry_check_at = None;
            } else {
                hold.expiry_check_at = Some(Nanos::MAX);
                self.schedule_expiry_check(worker, &mut hold, expires_at);
            }
        }
        self.workers[worker].activity = Activity::Holding(hold);
    }

    /// Takes the hold from a worker, unless that worker no longer holds the lock of `op`.
    fn take_hold(&mut self, worker: usize, op: usize) -> Option<Hold> {
        match std::mem::take(&mut self.workers[worker].activity) {
            Activity::Holding(hold) if hold.op == op => Some(hold),
            other => {
                self.workers[worker].activity = other;
                None
            }
        }
    }

    /// Releases the lock after the work is done, or leaves that to the driver.
    pub fn finish_work(&mut self, worker: usize, mut hold: Hold) {
        if self.now() < hold.idles_until {
            self.schedule(hold.idles_until, Event::Step { worker });
            self.workers[worker].activity = Activity::Holding(hold);
            return;
        }
        if hold.expiry_check_at.is_some() {
            self.check_expiry_noticed(hold.op);
        }
        let pending = self.pending_extension(hold.op);
        if pending.is_some_and(|pending| self.must_await_extension(&hold, pending)) {
            hold.is_release_due = true;
            self.workers[worker].activity = Activity::Holding(hold);
        } else if pending.is_none() && hold.is_renewed && self.draw_abandons(&hold) {
            self.abandon(worker, &hold);
            self.rest(worker);
        } else {
            self.begin_unlock(worker, &hold);
        }
    }

    /// Whether the release waits for a pending extension, instead of racing with it from another thread or task.
    fn must_await_extension(&self, hold: &Hold, pending: &PendingExtension) -> bool {
        if pending.record.client != self.workers[pending.worker].client {
            return false;
        }
        let slot = &self.slots[pending.session];
        let needs_same_session = self.clients[slot.client].plan.sharing == Sharing::Own;
        let may_backfill = hold.is_plain && pending.record.valid_until.is_some();
        // The pool makes a thread wait for the session that has an unanswered `SET` of its lock.
        let has_unanswered_set = slot.session.awaits(Some(&hold.lease.lock_state().lock_value));
        needs_same_session || pending.blocked > 0 || may_backfill || has_unanswered_set
    }

    pub fn pending_extension(&self, op: usize) -> Option<&PendingExtension> {
        self.extensions.iter().find(|pending| pending.record.op == op)
    }

    pub fn extend_if_holding(&mut self, worker: usize, op: usize) {
        let Some(mut hold) = self.take_hold(worker, op) else { return };
        if self.pending_extension(op).is_none() && !self.is_paused(hold.extender) {
            self.begin_extension(worker, &mut hold);
        }
        self.workers[worker].activity = Activity::Holding(hold);
    }

    fn begin_extension(&mut self, worker: usize, hold: &mut Hold) {
        let lease = Arc::clone(&hold.lease);
        let holder = self.workers[worker].client;
        let is_by_other = hold.extender != holder;
        let session = if is_by_other {
            self.check_out_spare_session(hold.extender)
        } else {
            self.check_out_session(worker, Some(&lease.lock_state().lock_value))
        };
        let ttl = self.draw_ttl(&lease);
        // A lost lease stays lost. If the lock was later extended by value, only that value remains.
        let has_only_value = lease.lock_state().status().is_over() && !lease.with(|state| state.has_ended());
        hold.is_plain = !hold.is_renewed && (self.random.random_bool(0.5) || has_only_value || is_by_other);
        let lock_state = if hold.is_plain { by_value(lease.lock_state()) } else { Arc::clone(lease.lock_state()) };
        let knows_deadline = !hold.is_plain || (!is_by_other && self.draw_knows_deadline());
        let valid_until = knows_deadline.then(|| lease.with(|state| state.expires_at()));
        let is_blocked = chance(&mut self.random, self.plan.blocked_extensions);
        let blocked = if is_blocked { self.random.random_range(1..self.plan.ttl_ms * MS) } else { 0 };

        let record = self.record_extending(hold.op, hold.extender, &lock_state, ttl, valid_until);
        let result = if hold.is_plain {
            let request = ExtendRequest {
                lock_state,
                ttl_ms: ttl.ms,
                drift_ms: ttl.drift_ms,
                quorum: self.quorum(),
                valid_until,
            };
            self.slots[session]
                .session
                .start(|context| async move { ExtensionResult::Plain(extend(&context, &request).await) })
        } else {
            self.slots[session].session.start(|context| extend_lease(context, lease, ttl, blocked))
        };
        self.runnable.insert(session);
        self.schedule_expiry_check(worker, hold, ttl.expires_at(self.local_time(holder)));
        self.extensions.push(PendingExtension { record, worker, session, blocked, result });
    }

    /// Draws the TTL of an extension: usually unchanged, sometimes shorter or longer.
    fn draw_ttl(&mut self, lease: &SharedLease) -> Ttl {
        let mut ms = lease.with(|state| state.ttl().ms);
        if chance(&mut self.random, self.plan.mixes_ttls) {
            ms = log_uniform(&mut self.random, ms.div_ceil(8).max(4), self.plan.longest_ttl_ms());
        }
        Ttl { ms, drift_ms: drift_ms(ms) }
    }

    /// Collects the extensions that completed in a turn of `session`.
    pub fn collect_extensions(&mut self, session: usize) {
        let is_complete = |pending: &PendingExtension| pending.session == session && !pending.result.is_empty();
        while let Some(index) = self.extensions.iter().position(is_complete) {
            let pending = self.extensions.remove(index);
            self.end_extension(pending);
        }
    }

    fn end_extension(&mut self, pending: PendingExtension) {
        let PendingExtension { record, worker, session, blocked, mut result } = pending;
        let result = result.try_recv().unwrap();
        if record.client == self.workers[worker].client {
            self.check_in_session(worker, session);
        } else {
            self.check_in_spare_session(session);
        }
        self.check_extension(&record, &result, blocked);

        let Some(mut hold) = self.take_hold(worker, record.op) else { return };
        if let ExtensionResult::Plain(Ok(extended)) = result {
            // An extension of a plain lock, even a late one, begins a new lease. The old validity still holds.
            let expires_at = self.deadline_for_holder(&record, extended.expires_at);
            hold.lease.with(|state| *state = Lease::new(record.ttl, expires_at.max(state.expires_at())));
            self.record_plain_extension(&record, &extended, &hold.lease);
        }
        if hold.is_release_due {
            return self.begin_unlock(worker, &hold);
        }

        // If the extension had to wait for a renewal, the lease expires later than first expected.
        let expires_at = hold.lease.with(|state| state.expires_at());
        self.schedule_expiry_check(worker, &mut hold, expires_at);
        // The next extension may overtake this one on a slow master.
        if chance(&mut self.random, self.plan.mixes_ttls) {
            let delay = log_uniform(&mut self.random, MS / 10, self.plan.ttl_ms * MS);
            self.schedule_in(delay, Event::Extend { worker, op: hold.op });
        }
        self.workers[worker].activity = Activity::Holding(hold);
    }

    /// Converts an extension's deadline to the holder's clock. Another client can only tell the holder how much time
    /// remains, and the holder deducts 1% for the difference between their clocks.
    fn deadline_for_holder(&self, extension: &ExtensionRecord, expires_at: Instant) -> Instant {
        let holder = self.history.ops[extension.op].client;
        if extension.client == holder {
            return expires_at;
        }
        let remaining = expires_at.since(self.local_time(extension.client));
        self.local_time(holder).after(remaining * 99 / 100)
    }
}

/// Extends a lease. After sending the commands, the caller ignores the replies for `blocked`.
async fn extend_lease(context: SessionContext, lease: Arc<SharedLease>, ttl: Ttl, blocked: Nanos) -> ExtensionResult {
    let mut extension = pin!(lease.extend(&context, ttl));
    if blocked > 0 {
        if let Some(result) = poll_immediate(&mut extension).await {
            return ExtensionResult::Lease(result);
        }
        context.handle().sleep(Duration::from_nanos(blocked)).await;
    }
    ExtensionResult::Lease(extension.await)
}

/// Returns what a caller of `unlock()` or `extend()` knows of a lock: only its resources and its value.
pub fn by_value(lock_state: &LockState) -> Arc<LockState> {
    Arc::new(LockState::from_value(
        lock_state.resources.clone(),
        lock_state.lock_value.clone(),
        Arc::clone(&lock_state.script),
    ))
}
