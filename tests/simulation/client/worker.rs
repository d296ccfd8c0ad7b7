//! Simulated callers that acquire a lock, work and release it in a loop.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use rand::RngExt;
use rand::seq::SliceRandom;
use redlock::engine::SessionContext;
use redlock::engine::acquire::{AttemptResult, Call};
use redlock::engine::release::{ReleaseReply, Subject, release};
use redlock::engine::request::{Held, Request, Retry, Role, Target, Vote};
use redlock::host::pool;
use redlock::host::pool::Idle;
use redlock::lock_state::LockState;
use redlock::quorum;
use tokio::sync::oneshot;

use crate::simulation::acquire::acquire;
use crate::simulation::client::driver::drift_ms;
use crate::simulation::client::holder::Hold;
use crate::simulation::plan::{Sharing, log_uniform, resource_names};
use crate::simulation::time::{MS, Nanos, as_nanos};
use crate::simulation::world::{Event, World};

/// One caller: a thread or a task of a client.
pub struct Worker {
    pub client: usize,
    /// The session it always uses, unless it takes one from the pool.
    pub session: Option<usize>,
    pub activity: Activity,
}

/// The result of an acquisition or, if a thread has to wait or retry, the call to continue.
pub type StepResult = Result<Result<Held, Vec<Vote>>, Call>;

fn conclude_step(result: AttemptResult, call: Call) -> StepResult {
    match result {
        AttemptResult::Acquired(held) => Ok(Ok(held)),
        AttemptResult::Failed(votes) => Ok(Err(votes)),
        AttemptResult::MayRetry => Err(call),
    }
}

/// What a caller is doing. `op` is the index of the operation in the oracle.
pub enum Activity {
    Resting,
    Locking {
        op: usize,
        session: usize,
        request: Arc<Request>,
        result: oneshot::Receiver<StepResult>,
        cancel: Option<oneshot::Sender<()>>,
    },
    /// A thread sleeps between two attempts of `lock()`, without a session.
    Sleeping {
        op: usize,
        request: Arc<Request>,
        call: Call,
    },
    Holding(Hold),
    Unlocking {
        op: usize,
        session: usize,
        lock_state: Arc<LockState>,
        driver_delay_before: Nanos,
        result: oneshot::Receiver<Option<Vec<ReleaseReply>>>,
    },
}

/// The idle sessions of one client.
struct IdleOf<'a> {
    world: &'a mut World,
    client: usize,
}

impl IdleOf<'_> {
    fn slot(&self, index: usize) -> usize {
        self.world.clients[self.client].idle[index]
    }
}

impl Idle for IdleOf<'_> {
    fn count(&self) -> usize {
        self.world.clients[self.client].idle.len()
    }

    fn awaits(&self, index: usize, key: Option<&[u8]>) -> bool {
        self.world.slots[self.slot(index)].session.awaits(key)
    }

    fn drain_session(&mut self, index: usize) {
        let session = self.slot(index);
        self.world.unpark(session);
        self.world.park(session);
    }
}

impl World {
    pub fn add_worker(&mut self, client: usize, session: Option<usize>) {
        let session = match self.clients[client].plan.sharing {
            Sharing::Own => Some(self.new_session(client)),
            Sharing::Loop | Sharing::Pool => session,
        };
        let worker = self.workers.len();
        self.workers.push(Worker { client, session, activity: Activity::Resting });
        self.rest(worker);
    }

    pub fn rest(&mut self, worker: usize) {
        let longest = if self.plan.is_overloaded { 20 * MS } else { self.plan.ttl_ms * MS / 2 };
        let at = self.now() + log_uniform(&mut self.random, self.plan.min_think_time, longest);
        self.schedule(at, Event::Step { worker });
    }

    /// Runs a worker's next step, unless its process is paused.
    pub fn step(&mut self, worker: usize) {
        let client = self.workers[worker].client;
        if self.is_paused(client) {
            let until = self.clients[client].paused_until;
            return self.schedule(until, Event::Step { worker });
        }
        match std::mem::replace(&mut self.workers[worker].activity, Activity::Resting) {
            Activity::Resting if self.may_begin() => self.begin_lock(worker),
            Activity::Holding(hold) => self.finish(worker, hold),
            other => self.workers[worker].activity = other,
        }
    }

    fn may_begin(&self) -> bool {
        self.now() < self.plan.end && self.history.operations() < self.plan.operations
    }

    fn begin_lock(&mut self, worker: usize) {
        let session = self.check_out_session(worker, None);
        let ttl_ms = self.plan.ttl_ms;
        let target = self.draw_target();
        let may_fence = !target.is_shared();
        let request = Request {
            target,
            ttl_ms,
            drift_ms: drift_ms(ttl_ms),
            quorum: quorum::majority(self.nodes.len()),
            retry: self.draw_retry(),
            retry_delay: Duration::from_nanos(self.plan.retry_delay),
            retries_if_denied: false,
            script: Arc::default(),
            holder: Vec::new(),
            fencing: self.random.random_bool(self.plan.fenced) && may_fence,
            progress: Arc::default(),
        };
        let op = self.begin_operation(worker, session, &request, self.lock_bound(&request));
        let (cancel, cancelled) = oneshot::channel();
        let is_loop = self.clients[self.workers[worker].client].plan.sharing == Sharing::Loop;
        let request = Arc::new(request);
        let asked = Arc::clone(&request);
        let call = move |masters: SessionContext| async move {
            let mut cancelled = cancelled.fuse();
            if is_loop {
                return Ok(acquire(&masters, &asked, cancelled).await);
            }
            let mut call = Call::new(&masters, &asked);
            let result = call.begin(&masters, &asked, &mut cancelled).await;
            conclude_step(result, call)
        };
        let observer = self.history.observer(op);
        let result = self.slots[session].session.start(|masters| observer.run(call(masters)));
        self.workers[worker].activity = Activity::Locking { op, session, request, result, cancel: Some(cancel) };
        self.dirty.insert(session);
        if self.random.random_bool(self.plan.cancels) && !self.is_fault_free() {
            let at = self.now() + log_uniform(&mut self.random, 1000, 2000 * MS);
            self.schedule(at, Event::Cancel { worker, op });
        }
    }

    /// Continues a thread's call once its session is returned. `lock()` sleeps, and other calls move to the driver.
    fn continue_call(&mut self, worker: usize, op: usize, request: Arc<Request>, call: Call) {
        assert!(request.retry != Retry::Never, "a call without retries must not wait");
        let client = self.workers[worker].client;
        if let Some(retry_at) = call.retry_at() {
            let at = self.clients[client].clock.when_reads(as_nanos(retry_at.since_zero()));
            self.schedule(at, Event::Retry { worker, op });
            self.workers[worker].activity = Activity::Sleeping { op, request, call };
        } else {
            let session = self.driver_session(client);
            self.record_moved_to_driver(op, session);
            self.resume_call(worker, op, session, request, call);
        }
    }

    /// Ends a thread's retry delay. The call retries, or returns if it was canceled.
    pub fn retry(&mut self, worker: usize, wanted: usize) {
        let client = self.workers[worker].client;
        if self.is_paused(client) {
            return self.schedule(self.clients[client].paused_until, Event::Retry { worker, op: wanted });
        }
        match std::mem::replace(&mut self.workers[worker].activity, Activity::Resting) {
            Activity::Sleeping { op, .. } if op == wanted && self.history.ops[op].is_cancelled => {
                self.end_lock(worker, op, Err(Vec::new()));
                self.end_turn(self.history.ops[op].session);
            }
            Activity::Sleeping { op, request, call } if op == wanted => {
                let session = if call.is_stuck_connecting() {
                    self.driver_session(client)
                } else {
                    self.check_out_session(worker, None)
                };
                if call.is_stuck_connecting() && self.history.ops[op].driver_delay_before.is_none() {
                    self.record_moved_to_driver(op, session);
                }
                self.history.ops[op].session = session;
                self.resume_call(worker, op, session, request, call);
            }
            other => self.workers[worker].activity = other,
        }
    }

    /// Starts the next step of a thread's call in `session`.
    fn resume_call(&mut self, worker: usize, op: usize, session: usize, request: Arc<Request>, mut call: Call) {
        let (cancel, cancelled) = oneshot::channel();
        let asked = Arc::clone(&request);
        let step = move |masters: SessionContext| async move {
            let result = call.resume(&masters, &asked, &mut cancelled.fuse()).await;
            conclude_step(result, call)
        };
        let observer = self.history.observer(op);
        let result = self.slots[session].session.start(|masters| observer.run(step(masters)));
        self.workers[worker].activity = Activity::Locking { op, session, request, result, cancel: Some(cancel) };
        self.dirty.insert(session);
    }

    /// The semaphore, or one side of a read-write lock, or one resource, or several in random order.
    fn draw_target(&mut self) -> Target {
        let mut names = resource_names(self.plan.resources);
        if self.plan.is_semaphore {
            return Target::Any(names);
        }
        names.shuffle(&mut self.random);
        if self.plan.readers > 0.0 {
            match (self.random.random_bool(self.plan.readers), self.random.random_bool(0.9)) {
                (true, true) => return Target::Side(names.swap_remove(0), Role::Reader),
                (true, false) => return Target::Side(names.swap_remove(0), Role::NestedReader),
                (false, true) => return Target::Side(names.swap_remove(0), Role::Writer),
                (false, false) => {}
            }
        }
        let several = self.random.random_bool(self.plan.multi_resource);
        names.truncate(if several { 3 } else { 1 });
        Target::All(names)
    }

    fn draw_retry(&mut self) -> Retry {
        let Some(mut timeout) = self.plan.timeout else { return Retry::Count(self.plan.attempts) };
        if self.plan.short_timeouts > 0.0 && self.random.random_bool(self.plan.short_timeouts) {
            if self.random.random_bool(0.3) {
                return Retry::Never;
            }
            timeout = log_uniform(&mut self.random, 1000, 16 * self.plan.longest_delay());
        }
        Retry::Until(Duration::from_nanos(timeout))
    }

    pub fn begin_unlock(&mut self, worker: usize, hold: &Hold) {
        let (op, lease, lock_state) = (hold.op, Arc::clone(&hold.lease), Arc::clone(hold.lease.lock_state()));
        self.remove_holder(&lock_state.key);
        let is_released_by_others = self.plan.is_released_by_others;
        let session = if is_released_by_others {
            self.driver_session((self.workers[worker].client + 1) % self.clients.len())
        } else {
            self.check_out_session(worker, Some(&lock_state.key))
        };
        self.restart_operation(op, if hold.is_plain { self.release_bound() } else { self.lease_bound() });
        self.record_unlocking(op, session);
        if hold.is_plain {
            self.record_plain_release(op);
        } else if !is_released_by_others {
            self.record_lease_release(op);
        }
        // A plain lock is identified only by its value.
        let released =
            LockState::from_value(lock_state.resources.clone(), lock_state.key.clone(), Arc::clone(&lock_state.script));
        let (slot, released) = (&self.slots[session].session, Arc::new(released));
        let result = if hold.is_plain || is_released_by_others {
            slot.start(move |masters| async move { Some(release(&masters, &released, Subject::Lock).await) })
        } else {
            slot.start(move |masters| async move { lease.release(&masters).await })
        };
        let driver_delay_before = self.total_driver_delay(self.workers[worker].client);
        self.workers[worker].activity = Activity::Unlocking { op, session, lock_state, driver_delay_before, result };
        self.dirty.insert(session);
    }

    pub fn cancel(&mut self, worker: usize, wanted: usize) {
        if let Activity::Locking { op, session, cancel, .. } = &mut self.workers[worker].activity
            && *op == wanted
            && let Some(cancel) = cancel.take()
        {
            _ = cancel.send(());
            self.dirty.insert(*session);
            self.record_cancelled(wanted);
        } else if matches!(self.workers[worker].activity, Activity::Sleeping { op, .. } if op == wanted) {
            self.record_cancelled(wanted);
            self.retry(worker, wanted);
        }
    }

    /// Like the blocking host, this first reads what has arrived since the last operation.
    pub fn check_out_session(&mut self, worker: usize, key: Option<&[u8]>) -> usize {
        let Worker { client, session, .. } = self.workers[worker];
        let session =
            session.or_else(|| self.take_idle_session(client, key)).unwrap_or_else(|| self.new_session(client));
        if self.clients[client].plan.sharing == Sharing::Own {
            self.workers[worker].session = Some(session);
        }
        self.unpark(session);
        session
    }

    fn take_idle_session(&mut self, client: usize, key: Option<&[u8]>) -> Option<usize> {
        let index = pool::choose(&mut IdleOf { world: self, client }, key)?;
        Some(self.clients[client].idle.remove(index))
    }

    pub fn unpark(&mut self, session: usize) {
        if !self.slots[session].is_driven {
            self.slots[session].is_driven = true;
            self.slots[session].session.unpark();
            self.turn(session);
        }
    }

    pub fn park(&mut self, session: usize) {
        self.slots[session].session.park();
        self.slots[session].is_driven = false;
    }

    pub fn check_in_session(&mut self, worker: usize, session: usize) {
        let Worker { client, .. } = self.workers[worker];
        let sharing = self.clients[client].plan.sharing;
        if sharing != Sharing::Loop {
            self.park(session);
        }
        if sharing == Sharing::Pool {
            self.clients[client].idle.push(session);
        }
    }

    /// Collects the operations that completed in a turn of `session`.
    pub fn end_operations(&mut self, session: usize) {
        for worker in 0..self.workers.len() {
            match &mut self.workers[worker].activity {
                Activity::Locking { op, session: at, request, result, cancel } if *at == session => {
                    let (op, request, is_cancelled) = (*op, Arc::clone(request), cancel.is_none());
                    let Ok(result) = result.try_recv() else { continue };
                    if !self.slots[session].is_in_driver {
                        self.check_in_session(worker, session);
                    }
                    match result {
                        Ok(result) => self.end_lock(worker, op, result),
                        Err(_) if is_cancelled => self.end_lock(worker, op, Err(Vec::new())),
                        Err(call) => self.continue_call(worker, op, request, call),
                    }
                }
                Activity::Unlocking { op, session: at, lock_state, driver_delay_before, result } if *at == session => {
                    if let (op, lock_state, late, Ok(replies)) =
                        (*op, Arc::clone(lock_state), *driver_delay_before, result.try_recv())
                    {
                        if !self.slots[session].is_in_driver {
                            self.check_in_session(worker, session);
                        }
                        self.end_lease(op, &lock_state.key, &replies.unwrap_or_default(), late);
                        self.workers[worker].activity = Activity::Resting;
                        self.rest(worker);
                    }
                }
                _ => {}
            }
        }
    }

    fn end_lock(&mut self, worker: usize, op: usize, result: Result<Held, Vec<Vote>>) {
        let late = self.driver_delay_during(&self.history.ops[op]);
        self.history.allow(op, late);
        match result {
            Ok(held) => {
                let lease = self.create_lease(worker, op, &held);
                self.record_granted(op, &held, &lease);
                self.hold(worker, op, &held, lease);
            }
            Err(votes) => {
                self.record_refused(op, &votes);
                self.workers[worker].activity = Activity::Resting;
                self.rest(worker);
            }
        }
    }

    /// Picks when the work finishes: immediately, after a while, just as the lock expires, or later.
    pub fn end_of_work(&mut self, worker: usize, until: Nanos) -> Nanos {
        let end = self.clients[self.workers[worker].client].clock.when_monotonic(until);
        let left = end.saturating_sub(self.now());
        match if self.plan.is_overloaded { 0 } else { self.random.random_range(0..10) } {
            0..=1 => self.now() + self.random.random_range(0..=left.min(MS)),
            2..=4 => self.now() + left / 4,
            5..=6 => self.now() + left - left / 200,
            7 => end,
            _ => end + left / 2,
        }
    }
}
