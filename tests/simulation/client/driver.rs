//! Each client's driver, which renews leases, releases abandoned ones and runs repairs, like `host::driver` but without
//! a thread.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redlock::clock::Instant;
use redlock::engine::release::ReleaseReply;
use redlock::engine::renew::run_renewals;
use redlock::engine::repair::run_repairs;
use redlock::engine::request::Held;
use redlock::engine::shared_lease::{Listener, SharedLease};
use redlock::lease::{Lease, Reason, Ttl};
use tokio::sync::oneshot;

use crate::simulation::checks::history::Op;
use crate::simulation::checks::leases::LeaseRecord;
use crate::simulation::client::holder::Hold;
use crate::simulation::client::worker::Worker;
use crate::simulation::host::{host_waker, lock};
use crate::simulation::plan::{Plan, Sharing, chance, log_uniform, one_of};
use crate::simulation::scenarios::Scenario;
use crate::simulation::time::{Clock, MS, Nanos};
use crate::simulation::world::{Event, Slot, World};

/// The real driver notices that it was descheduled for longer than this.
const STALL_THRESHOLD: Nanos = 20 * MS;

/// The allowance for clock drift, by redlock-py's formula: 1% of the TTL plus 2 ms.
pub const fn drift_ms(ttl_ms: u64) -> u64 {
    ttl_ms / 100 + 2
}

/// Whether the holder of `op` uses a `with` block, instead of `acquire()`.
pub const fn is_in_block(op: usize) -> bool {
    op % 4 != 1
}

/// All drivers, and the notifications of their leases.
pub struct Leases {
    workload: LeaseWorkload,
    /// A separate random stream, so that the rest of the run does not depend on these choices.
    random: StdRng,
    inbox: Inbox,
    /// Indexed by client.
    drivers: Vec<Driver>,
    /// The operations whose lease is not being released yet.
    unreleased: Vec<usize>,
    releases: Vec<DriverRelease>,
}

/// How the holders of renewed leases and the drivers behave in this run.
struct LeaseWorkload {
    /// The fraction of renewed leases whose release is left to the driver.
    abandons: f64,
    /// The fraction of renewed leases that are also extended explicitly.
    extends: f64,
    max_hold: Option<Duration>,
    /// The fraction of a driver's turns after which its thread is descheduled.
    deschedules: f64,
}

/// The driver of one client. Its *delay* is the time for which its thread is descheduled.
#[derive(Default)]
struct Driver {
    /// The driver's own session. Created on first use.
    session: Option<usize>,
    jobs: Vec<Job>,
    descheduled_until: Nanos,
    /// When the thread starts the last job that was delayed.
    delayed_job_at: Nanos,
    total_delay: Nanos,
    /// The delay that the thread has not reported to its sessions yet.
    unreported_delay: Nanos,
}

#[derive(Clone, Copy)]
enum Job {
    Renew { op: usize },
    Release { op: usize },
    Repair,
}

/// A release that a driver is running.
struct DriverRelease {
    op: usize,
    session: usize,
    driver_delay_before: Nanos,
    result: oneshot::Receiver<Option<Vec<ReleaseReply>>>,
}

/// A notification from the lease of an operation.
enum LeaseEvent {
    ExtensionAttempt { op: usize, was_extended: bool, began: Instant },
    Lost { op: usize, reason: Reason },
}

/// The notifications of the current turn.
type Inbox = Arc<Mutex<Vec<LeaseEvent>>>;

/// Puts one lease's notifications in the inbox.
struct Recorder {
    clock: Arc<Clock>,
    op: usize,
    inbox: Inbox,
}

impl Listener for Recorder {
    fn on_extension_attempt(&self, was_extended: bool, took: Duration) {
        // Read the clock now, because on a busy machine it advances during the turn.
        let began = Instant::from_zero(Duration::from_nanos(self.clock.read())).before(took);
        lock(&self.inbox).push(LeaseEvent::ExtensionAttempt { op: self.op, was_extended, began });
    }

    fn on_lost(&self, reason: Reason) {
        lock(&self.inbox).push(LeaseEvent::Lost { op: self.op, reason });
    }

    fn on_renewal_due(&self, _: Ttl) {
        unreachable!("no master is delegated");
    }

    fn is_in_block(&self) -> bool {
        is_in_block(self.op)
    }

    fn on_log_event(&self) {}
}

impl Leases {
    pub fn new(plan: &Plan) -> Self {
        let mut random = StdRng::seed_from_u64(plan.seed ^ 0x1ea5e);
        // The initial TTL never exceeds `max_hold`.
        let max_hold_ms = log_uniform(&mut random, plan.ttl_ms.div_ceil(2), 6 * plan.ttl_ms).max(plan.ttl_ms + 8);
        let mut workload = LeaseWorkload {
            abandons: one_of(&mut random, &[0.0, 0.2, 0.5]),
            extends: one_of(&mut random, &[0.0, 0.5]),
            max_hold: random.random_bool(0.3).then_some(Duration::from_millis(max_hold_ms)),
            deschedules: one_of(&mut random, &[0.0, 0.0, 0.02, 0.2]),
        };
        if matches!(
            plan.scenario,
            Scenario::ReleaseByOthers
                | Scenario::Overload
                | Scenario::EmptyRestarts
                | Scenario::IdleRestarts
                | Scenario::Flushes
                | Scenario::IdleFlushes
                | Scenario::ConstantFlushes
        ) {
            workload.deschedules = 0.0;
        }
        if plan.scenario == Scenario::RollingFaults {
            workload.deschedules = 0.0;
            workload.max_hold = None;
        }
        let drivers = plan.clients.iter().map(|_| Driver::default()).collect();
        Self { workload, random, inbox: Inbox::default(), drivers, unreleased: Vec::new(), releases: Vec::new() }
    }
}

/// What holders do with their leases.
impl World {
    /// Creates the lease for an acquired lock, sometimes with a `min_hold`.
    pub fn create_lease(&mut self, op: usize, held: &Held) -> Arc<SharedLease> {
        let Op { client, ttl_ms, .. } = self.history.ops[op];
        let listener =
            Recorder { clock: Arc::clone(&self.clients[client].clock), op, inbox: Arc::clone(&self.leases.inbox) };
        let state = Lease::new(Ttl { ms: ttl_ms, drift_ms: drift_ms(ttl_ms) }, held.expires_at);
        let lease = Arc::new(SharedLease::new(Arc::clone(&held.lock_state), self.quorum(), state, Arc::new(listener)));
        self.record_lease(op, &lease);
        self.leases.unreleased.push(op);

        if !self.history.ops[op].is_reader() && chance(&mut self.leases.random, self.plan.min_holds) {
            let min_hold_ms = self.leases.random.random_range(0..=held.validity_ms);
            lease.set_min_hold(self.local_time(client), Duration::from_millis(min_hold_ms));
            self.record_min_hold(op, min_hold_ms);
        }
        lease
    }

    pub fn start_renewal(&mut self, op: usize) {
        let LeaseRecord { ref lease, client, .. } = self.history.leases[&op];
        let max_hold = self.leases.workload.max_hold;
        lease.start_renewal(self.local_time(client), max_hold);
        self.record_renewing(op, max_hold);
        self.submit_job(client, Job::Renew { op }, 0);
    }

    /// Draws when the holder of a renewed lease extends it explicitly, if at all.
    pub fn draw_extension_delay(&mut self) -> Option<Nanos> {
        let Leases { workload, random, .. } = &mut self.leases;
        random.random_bool(workload.extends).then(|| random.random_range(0..=self.plan.ttl_ms * MS * 3 / 2))
    }

    /// Draws whether a caller passes the current deadline when extending a plain lock.
    pub fn draw_knows_deadline(&mut self) -> bool {
        self.leases.random.random_bool(0.5)
    }

    /// Draws whether the holder abandons a renewed lease. Never true while an event loop's session awaits a reply for
    /// the lease: the driver does not have that session, so its release could overtake the `SET`.
    pub fn draw_abandons(&mut self, hold: &Hold) -> bool {
        let slot = &self.slots[self.history.ops[hold.op].session];
        let is_loop = self.clients[slot.client].plan.sharing == Sharing::Loop;
        let loop_awaits_reply = is_loop && slot.session.awaits(Some(&hold.lease.lock_state().lock_value));
        self.leases.random.random_bool(self.leases.workload.abandons) && !loop_awaits_reply
    }

    /// Interrupts a holder's release, as an exception would. The driver completes the release later.
    pub fn abandon(&mut self, worker: usize, hold: &Hold) {
        let op = hold.op;
        let client = self.workers[worker].client;
        let lock_value = &hold.lease.lock_state().lock_value;
        self.log(|| format!("worker {worker} abandons, op {op}"));
        self.safety.remove_holder(lock_value);
        let needs_release = hold.lease.with(|state| state.begin_release(self.local_time(client)));
        self.record_unlocking(op, self.lease_bound() + self.max_driver_delay());
        if !needs_release {
            return self.record_unlocked(op, &[], 0);
        }

        self.record_abandoned(op);
        self.offer_session_to_driver(worker, lock_value);
        let delay = self.draw_driver_delay();
        self.submit_job(client, Job::Release { op }, delay);
    }

    /// Passes on what the leases did in a turn.
    pub fn collect_lease_events(&mut self) {
        let inbox = std::mem::take(&mut *lock(&self.leases.inbox));
        for event in inbox {
            match event {
                LeaseEvent::ExtensionAttempt { op, was_extended, began } => {
                    self.record_lease_extension(op, was_extended, began);
                }
                LeaseEvent::Lost { op, reason } => {
                    self.record_loss(op, reason);
                    self.react_to_loss(op);
                }
            }
        }

        let has_release_begun = |op: &mut usize| self.history.leases[op].lease.with(|state| state.has_release_begun());
        let released: Vec<_> = self.leases.unreleased.extract_if(.., has_release_begun).collect();
        for op in released {
            self.record_release_begun(op);
        }
    }
}

/// The driver's jobs and sessions.
impl World {
    /// Queues a job, which the driver notices after `delay`.
    fn submit_job(&mut self, client: usize, job: Job, delay: Nanos) {
        let at = self.now() + delay;
        let driver = &mut self.leases.drivers[client];
        driver.jobs.push(job);
        driver.total_delay += delay;
        if delay > 0 {
            driver.delayed_job_at = driver.delayed_job_at.max(at);
        }
        self.schedule(at, Event::RunDriver { client });
    }

    /// Resumes a client's driver, which starts its queued jobs.
    pub fn run_driver(&mut self, client: usize) {
        if self.now() < self.driver_resumes_at(client) {
            return self.schedule(self.driver_resumes_at(client), Event::RunDriver { client });
        }
        let delay = std::mem::take(&mut self.leases.drivers[client].unreported_delay);
        if delay > STALL_THRESHOLD {
            for slot in self.slots.iter().filter(|slot| slot.is_in_driver && slot.client == client) {
                slot.session.record_stall(Duration::from_nanos(delay));
            }
        }

        let mut sessions = Vec::new();
        for job in std::mem::take(&mut self.leases.drivers[client].jobs) {
            sessions.push(self.start_job(client, job));
        }
        // Like the real thread, run the driver's own session first.
        if let Some(own) = self.leases.drivers[client].session {
            self.turn(own);
            sessions.retain(|&session| session != own);
        }
        for session in sessions {
            self.turn(session);
        }
    }

    /// Starts a job, and returns the session that runs it.
    fn start_job(&mut self, client: usize, job: Job) -> usize {
        let session = match job {
            Job::Renew { .. } | Job::Repair => self.driver_session(client),
            Job::Release { op } => self.session_for_release(client, op),
        };
        let slot = &self.slots[session];
        match job {
            Job::Repair => slot.session.spawn(|context| async move { run_repairs(&context).await }),
            Job::Renew { op } => {
                let lease = Arc::clone(&self.history.leases[&op].lease);
                slot.session.spawn(|context| async move { run_renewals(&context, &lease).await });
            }
            Job::Release { op } => {
                let lease = Arc::clone(&self.history.leases[&op].lease);
                let result = slot.session.start(|context| async move { lease.release(&context).await });
                let driver_delay_before = self.total_driver_delay(client);
                self.leases.releases.push(DriverRelease { op, session, driver_delay_before, result });
            }
        }
        session
    }

    /// Does what the repair queues asked for in a turn: drains idle sessions, and starts repairs on the drivers.
    pub fn start_repairs(&mut self) {
        let needs_drain = std::mem::take(&mut lock(&self.actions).needs_drain);
        for client in needs_drain {
            for session in self.sessions_of(client) {
                if !self.slots[session].is_driven {
                    self.unpark(session);
                    self.park(session);
                }
            }
        }
        let needs_repairs = std::mem::take(&mut lock(&self.actions).needs_repairs);
        for client in needs_repairs {
            let delay = self.draw_driver_delay();
            self.submit_job(client, Job::Repair, delay);
        }
    }

    /// Collects the driver's releases that completed in a turn of `session`.
    pub fn collect_driver_releases(&mut self, session: usize) {
        let client = self.slots[session].client;
        let is_complete = |release: &DriverRelease| release.session == session && !release.result.is_empty();
        while let Some(index) = self.leases.releases.iter().position(is_complete) {
            let DriverRelease { op, driver_delay_before, mut result, .. } = self.leases.releases.remove(index);
            let is_borrowed = self.leases.drivers[client].session != Some(session);
            if is_borrowed {
                self.slots[session].is_in_driver = false;
                self.park(session);
                self.clients[client].idle.push(session);
            }
            let replies = result.try_recv().unwrap().unwrap_or_default();
            let driver_delay = self.total_driver_delay(client) - driver_delay_before;
            self.record_unlocked(op, &replies, driver_delay);
        }
    }

    /// Returns the driver's own session, which also serves all threads that wait in a queue.
    pub fn driver_session(&mut self, client: usize) -> usize {
        if let Some(session) = self.leases.drivers[client].session {
            return session;
        }
        let random = StdRng::from_rng(&mut self.leases.random);
        let repair_queue = Arc::clone(&self.clients[client].repair_queue);
        let session = self.add_session(client, repair_queue, random);
        self.hand_to_driver(session);
        self.leases.drivers[client].session = Some(session);
        session
    }

    /// Like the real thread, borrows the idle session with an unanswered `SET` of the lock, or else uses its own.
    fn session_for_release(&mut self, client: usize, op: usize) -> usize {
        let lock_value = self.history.leases[&op].lease.lock_state().lock_value.clone();
        self.offer_session_to_driver(self.history.ops[op].worker, &lock_value);
        let awaits = |&session: &usize| self.slots[session].session.awaits(Some(&lock_value));
        let Some(index) = self.clients[client].idle.iter().position(awaits) else {
            return self.driver_session(client);
        };
        let session = self.clients[client].idle.remove(index);
        self.hand_to_driver(session);
        session
    }

    /// Moves a worker's own session to the idle ones, if it has an unanswered `SET` with this lock value.
    fn offer_session_to_driver(&mut self, worker: usize, lock_value: &[u8]) {
        let Worker { client, session: Some(session), .. } = self.workers[worker] else { return };
        let slot = &self.slots[session];
        if self.clients[client].plan.sharing == Sharing::Own && !slot.is_driven && slot.session.awaits(Some(lock_value))
        {
            self.workers[worker].session = None;
            self.clients[client].idle.push(session);
        }
    }

    fn hand_to_driver(&mut self, session: usize) {
        self.unpark(session);
        let slot = &mut self.slots[session];
        slot.is_in_driver = true;
        slot.session.handle().enable_remote_wake(Some(host_waker(session, &self.actions)));
    }
}

/// The driver's delays.
impl World {
    /// The longest time for which a driver is descheduled at once.
    pub fn max_driver_delay(&self) -> Nanos {
        if self.leases.workload.deschedules > 0.0 { self.plan.ttl_ms * MS / 2 } else { 0 }
    }

    fn draw_driver_delay(&mut self) -> Nanos {
        match self.max_driver_delay() {
            0 => 0,
            longest => log_uniform(&mut self.leases.random, MS / 100, longest),
        }
    }

    /// Sometimes deschedules the driver after it has given `session` a turn.
    pub fn maybe_deschedule_driver(&mut self, session: usize) {
        let Slot { client, is_in_driver, .. } = self.slots[session];
        if !is_in_driver || !chance(&mut self.leases.random, self.leases.workload.deschedules) {
            return;
        }
        let delay = self.draw_driver_delay();
        let until = self.now() + delay;
        let driver = &mut self.leases.drivers[client];
        driver.descheduled_until = driver.descheduled_until.max(until);
        driver.total_delay += delay;
        driver.unreported_delay = driver.unreported_delay.max(delay);
        self.schedule(until, Event::RunDriver { client });
    }

    /// Whether the thread that drives a session is scheduled.
    pub fn is_scheduled(&self, session: usize) -> bool {
        let slot = &self.slots[session];
        !slot.is_in_driver || self.now() >= self.leases.drivers[slot.client].descheduled_until
    }

    /// The end of the latest time for which a driver is descheduled, or its whole client is paused.
    pub fn driver_resumes_at(&self, client: usize) -> Nanos {
        self.clients[client].paused_until.max(self.leases.drivers[client].descheduled_until)
    }

    /// When a driver has resumed, and has also started its delayed jobs.
    pub fn driver_catches_up_at(&self, client: usize) -> Nanos {
        self.driver_resumes_at(client).max(self.leases.drivers[client].delayed_job_at)
    }

    /// A driver's total delay, including the rest of the current one.
    pub fn total_driver_delay(&self, client: usize) -> Nanos {
        self.leases.drivers[client].total_delay
    }

    /// A driver's total delay up to now.
    pub fn past_driver_delay(&self, client: usize) -> Nanos {
        let Driver { descheduled_until, total_delay, .. } = self.leases.drivers[client];
        total_delay.saturating_sub(descheduled_until.saturating_sub(self.now()))
    }

    /// The driver's delay since the acquisition of `op` moved there.
    pub fn driver_delay_during(&self, op: &Op) -> Nanos {
        op.driver_delay_before.map_or(0, |before| self.total_driver_delay(op.client) - before)
    }
}
