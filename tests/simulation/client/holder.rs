//! Simulated holders that extend their locks explicitly or rely on automatic renewal, and checks of the results.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::poll_immediate;
use rand::RngExt;
use redlock::clock::Instant;
use redlock::engine::extend::{ExtendReply, ExtendRequest, Extended, extend};
use redlock::engine::request::Held;
use redlock::engine::shared_lease::SharedLease;
use redlock::lease::{Lease, Reason, Ttl};
use redlock::lock_state::LockState;
use redlock::quorum;
use redlock::timing::REPLY_TIMEOUT;
use redlock::wire::script::Extension;
use tokio::sync::oneshot;

use crate::simulation::client::driver::drift_ms;
use crate::simulation::client::worker::Activity;
use crate::simulation::plan::{Sharing, log_uniform};
use crate::simulation::time::{MS, Nanos, as_nanos};
use crate::simulation::world::{Event, World};

/// A held lock, and the state of its holder.
pub struct Hold {
    pub op: usize,
    pub lease: Arc<SharedLease>,
    /// Whether the driver renews the lock.
    pub renews: bool,
    /// Whether the lock was extended as a plain lock instead of a lease. If so, it is also released as one.
    pub is_plain: bool,
    /// Whether to release the lock as soon as the extension completes.
    pub is_release_due: bool,
    /// When the holder next checks for expiry. `None` once the holder has seen the lock expire.
    pub expiry_check_at: Option<Nanos>,
}

/// An explicit extension in progress.
pub struct PendingExtension {
    pub worker: usize,
    pub op: usize,
    pub ttl: Ttl,
    pub session: usize,
    pub lock_state: Arc<LockState>,
    pub is_renewed: bool,
    pub valid_until: Option<Instant>,
    /// How long the caller is blocked from reading replies, while the driver keeps running.
    pub blocked: Nanos,
    pub began_local: Nanos,
    pub began_shown: Instant,
    pub paused_before: Nanos,
    pub driver_delay_before: Nanos,
    pub held_at_start: usize,
    /// Which masters had executed the `SET` at the start. On the others, it may have been in flight.
    pub set_at_start: Vec<bool>,
    pub began: Nanos,
    /// The masters that lacked the lock at the start, despite having been healthy for a while.
    pub masters_without_lock: Vec<usize>,
    result: oneshot::Receiver<ExtensionResult>,
}

/// The result of an extension, of a plain lock or of a lease.
enum ExtensionResult {
    Plain(Result<Extended, Vec<ExtendReply>>),
    Lease(Result<(), Reason>),
}

impl World {
    /// Starts the caller's work after an acquisition. The caller may extend the lock in the meantime.
    pub fn hold(&mut self, worker: usize, op: usize, held: &Held, lease: Arc<SharedLease>) {
        let renews = self.random.random_bool(self.plan.renews);
        let until = self.clients[self.workers[worker].client].clock.monotonic() + held.validity_ms * MS;
        let mut at = self.end_of_work(worker, until);
        if renews {
            let shortest = if self.plan.blocked_extensions > 0.0 { 2 * self.plan.ttl_ms } else { 1 };
            at = self.now() + log_uniform(&mut self.random, shortest, 3 * self.plan.ttl_ms) * MS;
            if let Some(after) = self
                .start_renewal(op)
                .or_else(|| (self.plan.blocked_extensions > 0.0).then_some(self.plan.ttl_ms * MS / 4))
            {
                self.extend_after(worker, op, after);
            }
        } else if self.random.random_bool(self.plan.extends) {
            // Some extensions come too late.
            let after = self.random.random_range(0..=self.plan.ttl_ms * MS * 3 / 2);
            self.extend_after(worker, op, after);
            let stays = self.random.random_bool(0.5);
            at = if stays { at.max(self.now() + after + self.plan.ttl_ms * MS / 2) } else { at };
        }
        if self.plan.is_released_by_others {
            // Another client is unaware of an in-flight `SET`, so its release could arrive first.
            at = self.now() + 12 * self.plan.longest_delay();
        }
        let expires_at = lease.with(|state| state.expires_at());
        let mut holding =
            Hold { op, lease, renews, is_plain: false, is_release_due: false, expiry_check_at: Some(Nanos::MAX) };
        self.schedule_expiry_check(worker, &mut holding, expires_at);
        self.workers[worker].activity = Activity::Holding(holding);
        self.schedule(at, Event::Step { worker });
    }

    /// Makes the holder check by `expires_at` whether its lock has expired.
    fn schedule_expiry_check(&mut self, worker: usize, hold: &mut Hold, expires_at: Instant) {
        let (at, op) = (self.when_over(worker, expires_at), hold.op);
        if hold.expiry_check_at.is_some_and(|before| at < before) {
            hold.expiry_check_at = Some(at);
            self.schedule(at, Event::CheckExpiry { worker, op });
        }
    }

    pub fn when_over(&self, worker: usize, expires_at: Instant) -> Nanos {
        let shown = Nanos::try_from(expires_at.since_zero().as_nanos()).unwrap();
        self.clients[self.workers[worker].client].clock.when_reads(shown)
    }

    /// Notifies a holder that its lock has expired, unless the lock has since been extended.
    pub fn check_expiry(&mut self, worker: usize, op: usize) {
        let client = &self.clients[self.workers[worker].client];
        if self.is_paused(self.workers[worker].client) {
            return self.schedule(client.paused_until, Event::CheckExpiry { worker, op });
        }
        let shown = Duration::from_nanos(client.clock.read());
        let mut activity = std::mem::replace(&mut self.workers[worker].activity, Activity::Resting);
        if let Activity::Holding(hold) = &mut activity
            && hold.op == op
            && hold.expiry_check_at.is_some()
        {
            let expires_at = hold.lease.with(|state| state.expires_at());
            hold.expiry_check_at = Some(Nanos::MAX);
            if expires_at.since_zero() <= shown {
                self.check_slept(worker, hold);
                hold.expiry_check_at = None;
            } else {
                self.schedule_expiry_check(worker, hold, expires_at);
            }
        }
        self.workers[worker].activity = activity;
    }

    fn extend_after(&mut self, worker: usize, op: usize, pause: Nanos) {
        let at = self.now() + pause;
        self.schedule(at, Event::Extend { worker, op });
    }

    /// Releases the lock after the work is done, or drops it if it is renewed. Another task or thread may still be
    /// extending it. The pool makes the holder wait while that extension's session has an outstanding reply.
    pub fn finish(&mut self, worker: usize, mut hold: Hold) {
        self.check_slept(worker, &hold);
        let own = self.clients[self.workers[worker].client].plan.sharing == Sharing::Own;
        let awaits = |session: usize| self.slots[session].session.awaits(Some(&hold.lease.lock_state().key));
        let mut under_way = self.extensions.iter().filter(|extension| extension.op == hold.op).peekable();
        let is_extending = under_way.peek().is_some();
        let waits = |extension: &PendingExtension| hold.is_plain && extension.valid_until.is_some();
        if under_way.any(|extension| own || extension.blocked > 0 || waits(extension) || awaits(extension.session)) {
            hold.is_release_due = true;
            self.workers[worker].activity = Activity::Holding(hold);
            return;
        }
        if hold.renews && !is_extending && self.draw_abandons(&hold) {
            self.abandon(worker, &hold);
            return self.rest(worker);
        }
        self.begin_unlock(worker, &hold);
    }

    pub fn extend_if_holding(&mut self, worker: usize, op: usize) {
        let client = self.workers[worker].client;
        if self.is_paused(client) {
            let until = self.clients[client].paused_until;
            return self.schedule(until, Event::Extend { worker, op });
        }
        let mut activity = std::mem::replace(&mut self.workers[worker].activity, Activity::Resting);
        if let Activity::Holding(hold) = &mut activity
            && hold.op == op
            && !self.extensions.iter().any(|extension| extension.op == op)
        {
            self.begin_extension(worker, hold);
        }
        self.workers[worker].activity = activity;
    }

    fn begin_extension(&mut self, worker: usize, hold: &mut Hold) {
        let (lease, lock_state) = (Arc::clone(&hold.lease), Arc::clone(hold.lease.lock_state()));
        let session = self.check_out_session(worker, Some(&lock_state.key));
        let client = self.workers[worker].client;
        let ttl = self.draw_ttl(&lease);
        // A lost lease stays lost. If the lock was later extended by value, only that value remains.
        let has_only_key = lock_state.status().is_over() && !lease.with(|state| state.has_ended());
        hold.is_plain = !hold.renews && (self.random.random_bool(0.5) || has_only_key);
        let by_key = || {
            LockState::from_value(lock_state.resources.clone(), lock_state.key.clone(), Arc::clone(&lock_state.script))
        };
        let lock_state = if hold.is_plain { Arc::new(by_key()) } else { Arc::clone(&lock_state) };
        self.log(|| format!("worker {worker} extends, op {}", hold.op));
        self.record_change(hold.op);
        self.record_ttl(hold.op, ttl);
        let now = self.local_time(client);
        let knows = !hold.is_plain || self.draw_knows_deadline();
        let valid_until = knows.then(|| lease.with(|state| state.expires_at()));
        let is_blocked = self.plan.blocked_extensions > 0.0 && self.random.random_bool(self.plan.blocked_extensions);
        let blocked = if is_blocked { self.random.random_range(1..self.plan.ttl_ms * MS) } else { 0 };
        let mut extension = PendingExtension {
            blocked,
            worker,
            op: hold.op,
            ttl,
            session,
            lock_state: Arc::clone(&lock_state),
            is_renewed: hold.renews,
            valid_until,
            began_local: self.clients[client].clock.monotonic(),
            began_shown: now,
            paused_before: self.clients[client].total_paused,
            driver_delay_before: self.total_driver_delay(client),
            held_at_start: self.masters_with(&lock_state.resources, &lock_state.key),
            set_at_start: self.masters_set(hold.op, &lock_state.key),
            began: self.now(),
            masters_without_lock: self.masters_that_lost(client, &lock_state),
            result: oneshot::channel().1,
        };
        let slot = &self.slots[session].session;
        extension.result = if hold.is_plain {
            let quorum = quorum::majority(self.nodes.len());
            let request = ExtendRequest { lock_state, ttl_ms: ttl.ms, drift_ms: ttl.drift_ms, quorum, valid_until };
            slot.start(move |masters| async move { ExtensionResult::Plain(extend(&masters, &request).await) })
        } else {
            slot.start(move |masters| async move {
                let mut extension = pin!(lease.extend(&masters, ttl));
                if is_blocked {
                    if let Some(result) = poll_immediate(&mut extension).await {
                        return ExtensionResult::Lease(result);
                    }
                    masters.handle().sleep(Duration::from_nanos(blocked)).await;
                }
                ExtensionResult::Lease(extension.await)
            })
        };
        self.dirty.insert(session);
        self.extensions.push(extension);
        self.schedule_expiry_check(worker, hold, ttl.expires_at(now));
    }

    /// Picks the TTL of an extension: usually unchanged, sometimes shorter or longer.
    fn draw_ttl(&mut self, lease: &SharedLease) -> Ttl {
        let mut ms = lease.with(|state| state.ttl().ms);
        if self.plan.mixes_ttls > 0.0 && self.random.random_bool(self.plan.mixes_ttls) {
            ms = log_uniform(&mut self.random, ms.div_ceil(8).max(4), self.plan.longest_ttl_ms());
        }
        Ttl { ms, drift_ms: drift_ms(ms) }
    }

    /// Collects the extensions that completed in a turn of `session`.
    pub fn end_extensions(&mut self, session: usize) {
        let ended = |(index, extension): (usize, &mut PendingExtension)| {
            (extension.session == session)
                .then(|| extension.result.try_recv().ok())
                .flatten()
                .map(|result| (index, result))
        };
        while let Some((index, result)) = self.extensions.iter_mut().enumerate().find_map(ended) {
            let extension = self.extensions.remove(index);
            self.end_extension(&extension, result);
        }
    }

    fn end_extension(&mut self, extension: &PendingExtension, ended: ExtensionResult) {
        self.check_in_session(extension.worker, extension.session);
        let client = self.workers[extension.worker].client;
        let mut bound = (extension.ttl.ms * MS / 2).min(as_nanos(REPLY_TIMEOUT)) + self.release_bound();
        if matches!(ended, ExtensionResult::Lease(_)) {
            // The extension may have to wait for a renewal.
            bound += extension.blocked + self.lease_bound() + self.total_driver_delay(client)
                - extension.driver_delay_before;
        }
        self.check_duration(extension.worker, extension.began_local, extension.paused_before, bound, "an extension");
        let quorum = quorum::majority(self.nodes.len());
        match &ended {
            ExtensionResult::Plain(Ok(extended)) => self.check_answers(extension, &extended.replies),
            ExtensionResult::Plain(Err(replies)) => {
                self.check_answers(extension, replies);
                let said =
                    replies.iter().filter(|reply| matches!(reply, Ok(Extension::Taken | Extension::Absent))).count();
                self.check_heard(extension, said > self.nodes.len() - quorum, &format!("{replies:?}"));
            }
            ExtensionResult::Lease(Ok(())) => self.check_held(extension),
            ExtensionResult::Lease(Err(reason)) => {
                self.check_heard(extension, *reason != Reason::Unavailable, &format!("{reason:?}"));
            }
        }
        let activity = std::mem::replace(&mut self.workers[extension.worker].activity, Activity::Resting);
        match activity {
            Activity::Holding(hold) if hold.op == extension.op => self.continue_holding(extension, hold, ended),
            other => self.workers[extension.worker].activity = other,
        }
    }

    fn continue_holding(&mut self, extension: &PendingExtension, mut hold: Hold, ended: ExtensionResult) {
        if let ExtensionResult::Plain(Ok(extended)) = ended {
            self.hash_result(&(hold.op, extended.validity_ms));
            self.record_extended(extension, &hold, &extended);
        }
        if hold.is_release_due {
            return self.begin_unlock(extension.worker, &hold);
        }
        // If the extension had to wait for its turn, the lease expires later than first expected.
        let expires_at = hold.lease.with(|state| state.expires_at());
        self.schedule_expiry_check(extension.worker, &mut hold, expires_at);
        // The next extension may overtake this one.
        if self.plan.mixes_ttls > 0.0 && self.random.random_bool(self.plan.mixes_ttls) {
            let pause = log_uniform(&mut self.random, MS / 10, self.plan.ttl_ms * MS);
            self.extend_after(extension.worker, hold.op, pause);
        }
        self.workers[extension.worker].activity = Activity::Holding(hold);
    }

    /// A lock was extended, so its holder relies on it for longer.
    fn record_extended(&mut self, extension: &PendingExtension, hold: &Hold, extended: &Extended) {
        let op = extension.op;
        self.log(|| format!("op {op}: EXTENDED for {} ms", extended.validity_ms));
        self.history.extensions += 1;
        self.check_held(extension);
        self.remove_holder(&extension.lock_state.key);
        self.check_validity(op, extended.validity_ms, extended.expires_at);
        // An extension of a plain lock, even a late one, begins a new lease. The old validity still holds.
        hold.lease.with(|state| {
            *state = Lease::new(extension.ttl, extended.expires_at.max(state.expires_at()));
        });
        self.add_holder(op, &hold.lease);
    }
}
