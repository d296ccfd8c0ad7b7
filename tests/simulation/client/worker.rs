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
use redlock::quorum;
use tokio::sync::oneshot;

use crate::simulation::acquire::acquire;
use crate::simulation::checks::history::Op;
use crate::simulation::client::driver::drift_ms;
use crate::simulation::client::holder::{Hold, by_value};
use crate::simulation::plan::{Sharing, chance, log_uniform, resource_names};
use crate::simulation::scenarios::{CRON_INTERVAL, IDLE_INTERVAL, Scenario};
use crate::simulation::time::{MS, Nanos, SECOND};
use crate::simulation::world::{Event, World};

/// One caller: a thread or a task of a client.
pub struct Worker {
    pub client: usize,
    /// The session it always uses, unless it takes one from the pool.
    pub session: Option<usize>,
    pub activity: Activity,
    /// Whether it holds a lock briefly every second, instead of racing for a long lease in each episode.
    pub is_busy: bool,
}

/// How one step of an acquisition ended.
pub enum StepResult {
    Finished(Result<Held, Vec<Vote>>),
    /// A thread has to wait or retry, possibly in another session.
    Continues(Call),
}

impl StepResult {
    fn new(result: AttemptResult, call: Call) -> Self {
        match result {
            AttemptResult::Acquired(held) => Self::Finished(Ok(held)),
            AttemptResult::Failed(votes) => Self::Finished(Err(votes)),
            AttemptResult::MayRetry => Self::Continues(call),
        }
    }
}

/// What a caller is doing. `op` is the index of the operation in the history.
#[derive(Default)]
pub enum Activity {
    #[default]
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

    fn awaits(&self, index: usize, lock_value: Option<&[u8]>) -> bool {
        self.world.slots[self.slot(index)].session.awaits(lock_value)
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
        let is_busy = self.plan.scenario == Scenario::RollingFaults && self.random.random_bool(0.15);
        self.workers.push(Worker { client, session, activity: Activity::Resting, is_busy });
        self.rest(worker);
    }

    /// Schedules a worker's next acquisition.
    pub fn rest(&mut self, worker: usize) {
        let think_time = match self.plan.scenario {
            Scenario::SimultaneousCallers => CRON_INTERVAL - self.now() % CRON_INTERVAL,
            Scenario::RollingFaults if self.workers[worker].is_busy => SECOND - self.now() % SECOND,
            Scenario::RollingFaults => self.plan.episode() - self.now() % self.plan.episode(),
            Scenario::IdleRestarts | Scenario::IdleFlushes => IDLE_INTERVAL - self.now() % IDLE_INTERVAL,
            Scenario::Overload => log_uniform(&mut self.random, self.plan.min_think_time, 20 * MS),
            _ => log_uniform(&mut self.random, self.plan.min_think_time, self.plan.ttl_ms * MS / 2),
        };
        self.workers[worker].activity = Activity::Resting;
        self.schedule_in(think_time, Event::Step { worker });
    }

    /// Ends a worker's rest or its work.
    pub fn step(&mut self, worker: usize) {
        match std::mem::take(&mut self.workers[worker].activity) {
            Activity::Resting if self.may_begin() => self.begin_lock(worker),
            Activity::Holding(hold) => self.finish_work(worker, hold),
            other => self.workers[worker].activity = other,
        }
    }

    fn may_begin(&self) -> bool {
        self.now() < self.plan.end && self.history.ops.len() < self.plan.operations
    }

    fn begin_lock(&mut self, worker: usize) {
        let session = self.check_out_session(worker, None);
        let request = Arc::new(self.draw_request());
        let op = self.record_locking(worker, session, &request);
        self.start_step(op, session, request, None);
        if self.random.random_bool(self.plan.cancels) && !self.plan.is_fault_free() {
            let delay = log_uniform(&mut self.random, 1000, 2 * SECOND);
            self.schedule_in(delay, Event::Cancel { worker, op });
        }
    }

    /// Continues a thread's call once its session is returned. `lock()` sleeps, and other calls move to the driver.
    fn continue_call(&mut self, worker: usize, op: usize, request: Arc<Request>, call: Call) {
        assert!(request.retry != Retry::Never, "a call without retries must not wait");
        let client = self.workers[worker].client;
        if let Some(retry_at) = call.retry_at() {
            self.schedule(self.true_time(client, retry_at), Event::Retry { worker, op });
            self.workers[worker].activity = Activity::Sleeping { op, request, call };
        } else {
            let session = self.driver_session(client);
            self.record_resumed(op, session);
            self.start_step(op, session, request, Some(call));
        }
    }

    /// Ends a thread's retry delay. The call retries, or returns if it was canceled.
    pub fn retry(&mut self, worker: usize, wanted: usize) {
        match std::mem::take(&mut self.workers[worker].activity) {
            Activity::Sleeping { op, .. } if op == wanted && self.history.ops[op].is_cancelled => {
                self.end_lock(worker, op, Err(Vec::new()));
                self.record_end_of_turn(self.history.ops[op].session);
            }
            Activity::Sleeping { op, request, call } if op == wanted => {
                let session = if call.is_stuck_connecting() {
                    self.driver_session(self.workers[worker].client)
                } else {
                    self.check_out_session(worker, None)
                };
                self.record_resumed(op, session);
                self.start_step(op, session, request, Some(call));
            }
            other => self.workers[worker].activity = other,
        }
    }

    /// Starts the first step of an acquisition, or the next step of `call`. An event loop runs all steps at once.
    fn start_step(&mut self, op: usize, session: usize, request: Arc<Request>, call: Option<Call>) {
        let Op { worker, client, .. } = self.history.ops[op];
        let is_loop = self.clients[client].plan.sharing == Sharing::Loop;
        let (cancel, cancelled) = oneshot::channel();
        let mut cancelled = cancelled.fuse();
        let own_request = Arc::clone(&request);
        let step = move |context: SessionContext| async move {
            if is_loop {
                StepResult::Finished(acquire(&context, &own_request, cancelled).await)
            } else if let Some(mut call) = call {
                let result = call.resume(&context, &own_request, &mut cancelled).await;
                StepResult::new(result, call)
            } else {
                let mut call = Call::new(&context, &own_request);
                let result = call.begin(&context, &own_request, &mut cancelled).await;
                StepResult::new(result, call)
            }
        };

        let observer = self.history.observer(op);
        let result = self.slots[session].session.start(|context| observer.run(step(context)));
        self.workers[worker].activity = Activity::Locking { op, session, request, result, cancel: Some(cancel) };
        self.runnable.insert(session);
    }

    fn draw_request(&mut self) -> Request {
        let target = self.draw_target();
        let retry = self.draw_retry();
        let fencing = self.random.random_bool(self.plan.fenced) && !target.is_reader();
        Request {
            target,
            ttl_ms: self.plan.ttl_ms,
            drift_ms: drift_ms(self.plan.ttl_ms),
            quorum: quorum::majority(self.nodes.len()),
            retry,
            retry_delay: Duration::from_nanos(self.plan.retry_delay),
            retries_if_denied: false,
            min_hold: Duration::ZERO,
            script: Arc::default(),
            holder: Vec::new(),
            fencing,
            progress: Arc::default(),
        }
    }

    /// Draws the semaphore, one side of a read-write lock, one resource, or all resources in random order.
    fn draw_target(&mut self) -> Target {
        let mut names = resource_names(self.plan.resources);
        if self.plan.is_semaphore {
            return Target::Any(names.into());
        }
        names.shuffle(&mut self.random);
        if self.plan.readers > 0.0 {
            let is_reader = self.random.random_bool(self.plan.readers);
            let is_ordinary = self.random.random_bool(0.9);
            match (is_reader, is_ordinary) {
                (true, true) => return Target::Side(names.swap_remove(0), Role::Reader),
                (true, false) => return Target::Side(names.swap_remove(0), Role::NestedReader),
                (false, true) => return Target::Side(names.swap_remove(0), Role::Writer),
                (false, false) => {} // a mutex on the same name
            }
        }
        if !self.random.random_bool(self.plan.multi_resource) {
            names.truncate(1);
        }
        Target::All(names)
    }

    fn draw_retry(&mut self) -> Retry {
        let Some(mut timeout) = self.plan.timeout else { return Retry::Count(self.plan.attempts) };
        if chance(&mut self.random, self.plan.short_timeouts) {
            if self.random.random_bool(0.3) {
                return Retry::Never;
            }
            timeout = log_uniform(&mut self.random, 1000, self.plan.time_to_attempt());
        }
        Retry::Until(Duration::from_nanos(timeout))
    }

    pub fn begin_unlock(&mut self, worker: usize, hold: &Hold) {
        let op = hold.op;
        let client = self.workers[worker].client;
        let lease = Arc::clone(&hold.lease);
        self.safety.remove_holder(&lease.lock_state().lock_value);
        let is_by_other_client = self.plan.scenario == Scenario::ReleaseByOthers;
        let session = if is_by_other_client {
            self.driver_session((client + 1) % self.clients.len())
        } else {
            self.check_out_session(worker, Some(&lease.lock_state().lock_value))
        };

        self.record_unlocking(op, if hold.is_plain { self.plan.release_bound() } else { self.lease_bound() });
        self.record_release_session(op, session);
        if hold.is_plain {
            self.record_plain_release(op);
        } else if !is_by_other_client {
            self.record_lease_release(op);
        }

        let slot = &self.slots[session];
        let result = if hold.is_plain || is_by_other_client {
            let lock_state = by_value(lease.lock_state());
            slot.session.start(|context| async move { Some(release(&context, &lock_state, Subject::Lock).await) })
        } else {
            slot.session.start(|context| async move { lease.release(&context).await })
        };
        let driver_delay_before = self.total_driver_delay(client);
        self.workers[worker].activity = Activity::Unlocking { op, session, driver_delay_before, result };
        self.runnable.insert(session);
    }

    /// Cancels the acquisition `wanted`, unless it has already returned.
    pub fn cancel(&mut self, worker: usize, wanted: usize) {
        match &mut self.workers[worker].activity {
            Activity::Locking { op, session, cancel, .. } if *op == wanted => {
                _ = cancel.take().unwrap().send(());
                self.runnable.insert(*session);
                self.record_cancelled(wanted);
            }
            Activity::Sleeping { op, .. } if *op == wanted => {
                self.record_cancelled(wanted);
                self.dispatch(Event::Retry { worker, op: wanted });
            }
            _ => {}
        }
    }

    /// Like the blocking host, this first reads what has arrived since the last operation.
    pub fn check_out_session(&mut self, worker: usize, lock_value: Option<&[u8]>) -> usize {
        let Worker { client, session, .. } = self.workers[worker];
        let session =
            session.or_else(|| self.take_idle_session(client, lock_value)).unwrap_or_else(|| self.new_session(client));
        if self.clients[client].plan.sharing == Sharing::Own {
            self.workers[worker].session = Some(session);
        }
        self.unpark(session);
        session
    }

    /// Checks out a session for a thread or task of `client` that is not a worker.
    pub fn check_out_spare_session(&mut self, client: usize) -> usize {
        let session = match self.clients[client].plan.sharing {
            Sharing::Loop => self.workers.iter().find(|worker| worker.client == client).unwrap().session,
            Sharing::Own | Sharing::Pool => self.take_idle_session(client, None),
        };
        let session = session.unwrap_or_else(|| self.new_session(client));
        self.unpark(session);
        session
    }

    pub fn check_in_spare_session(&mut self, session: usize) {
        let client = self.slots[session].client;
        if self.clients[client].plan.sharing != Sharing::Loop {
            self.park(session);
            self.clients[client].idle.push(session);
        }
    }

    fn take_idle_session(&mut self, client: usize, lock_value: Option<&[u8]>) -> Option<usize> {
        let index = pool::choose(&mut IdleOf { world: self, client }, lock_value)?;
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

    /// Collects the acquisitions and releases that completed in a turn of `session`.
    pub fn collect_operations(&mut self, session: usize) {
        for worker in 0..self.workers.len() {
            let is_complete = match &self.workers[worker].activity {
                Activity::Locking { session: own, result, .. } => *own == session && !result.is_empty(),
                Activity::Unlocking { session: own, result, .. } => *own == session && !result.is_empty(),
                _ => false,
            };
            if !is_complete {
                continue;
            }
            if !self.slots[session].is_in_driver {
                self.check_in_session(worker, session);
            }
            self.handle_result(worker);
        }
    }

    fn handle_result(&mut self, worker: usize) {
        match std::mem::take(&mut self.workers[worker].activity) {
            Activity::Locking { op, request, mut result, cancel, .. } => match result.try_recv().unwrap() {
                StepResult::Finished(result) => self.end_lock(worker, op, result),
                StepResult::Continues(_) if cancel.is_none() => self.end_lock(worker, op, Err(Vec::new())),
                StepResult::Continues(call) => self.continue_call(worker, op, request, call),
            },
            Activity::Unlocking { op, driver_delay_before, mut result, .. } => {
                let replies = result.try_recv().unwrap().unwrap_or_default();
                let driver_delay = self.total_driver_delay(self.workers[worker].client) - driver_delay_before;
                self.record_unlocked(op, &replies, driver_delay);
                self.rest(worker);
            }
            _ => unreachable!("no other activity has a result"),
        }
    }

    fn end_lock(&mut self, worker: usize, op: usize, result: Result<Held, Vec<Vote>>) {
        match result {
            Ok(held) => {
                let lease = self.create_lease(op, &held);
                self.record_acquired(op, &held, &lease);
                self.begin_work(worker, op, held.validity_ms, lease);
            }
            Err(votes) => {
                self.record_refused(op, &votes);
                self.rest(worker);
            }
        }
    }
}
