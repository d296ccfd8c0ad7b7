//! Simulated leases: the notifications that holders receive, and each client's driver. The driver renews leases and
//! releases dropped ones, like `host::driver` but without threads.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redlock::clock::Instant;
use redlock::engine::release::ReleaseReply;
use redlock::engine::renew::run_renewals;
use redlock::engine::repair::run_repairs;
use redlock::engine::request::Held;
use redlock::engine::shared_lease::{Listener, SharedLease};
use redlock::lease::{Lease, Reason, Ttl};
use redlock::quorum;
use redlock::wire::script::SHORTEN;
use tokio::sync::oneshot;

use crate::simulation::checks::history::Op;
use crate::simulation::client::holder::Hold;
use crate::simulation::client::worker::Worker;
use crate::simulation::host::{host_waker, lock};
use crate::simulation::plan::{Plan, Sharing, log_uniform};
use crate::simulation::server::read_lock_script::ReadLockCall;
use crate::simulation::server::resp::Command;
use crate::simulation::time::{Clock, MS, Nanos};
use crate::simulation::world::{Event, World};

/// A notification to the holder of a lease.
pub enum LeaseEvent {
    ExtensionAttempt { was_extended: bool, began: Instant },
    Lost(Reason),
}

/// Pending notifications, each with the operation that owns the lease.
type Inbox = Arc<Mutex<Vec<(usize, LeaseEvent)>>>;

struct Recorder {
    clock: Arc<Clock>,
    op: usize,
    inbox: Inbox,
}

impl Recorder {
    fn record(&self, event: LeaseEvent) {
        lock(&self.inbox).push((self.op, event));
    }
}

impl Listener for Recorder {
    fn on_extension_attempt(&self, was_extended: bool, took: Duration) {
        // Read the clock now, because on a busy machine it advances during the turn.
        let began = Instant::from_zero(Duration::from_nanos(self.clock.read())).before(took);
        self.record(LeaseEvent::ExtensionAttempt { was_extended, began });
    }

    fn on_lost(&self, reason: Reason) {
        self.record(LeaseEvent::Lost(reason));
    }

    fn on_renewal_due(&self, _: Ttl) {
        unreachable!("there are masters");
    }

    fn on_log_event(&self) {}
}

/// How holders and drivers behave in a scenario. Uses a separate random stream, so that the rest of the scenario is
/// unaffected.
#[derive(Debug)]
struct LeaseWorkload {
    /// The fraction of renewed leases that are dropped without a release, and the fraction also extended explicitly.
    abandons: f64,
    extends: f64,
    /// How long a lease may be held, in milliseconds.
    max_hold: Option<u64>,
    /// The fraction of a driver's turns after which its thread is descheduled.
    deschedules: f64,
}

/// The thread that renews the leases of one client.
#[derive(Default)]
pub struct Driver {
    /// The session used for renewals.
    pub session: Option<usize>,
    jobs: Vec<(usize, Job)>,
    /// Until when the thread is descheduled, and its total descheduled time.
    pub descheduled_until: Nanos,
    pub total_driver_delay: Nanos,
    /// When the thread starts the last delayed job.
    pub delayed_job_at: Nanos,
    /// The descheduled time that the thread has not reported yet.
    pub unreported_delay: Nanos,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Job {
    Renew,
    Release,
    /// Not tied to an operation.
    Repair,
}

/// The simulator's record of a lease.
pub struct LeaseRecord {
    pub lease: Arc<SharedLease>,
    pub worker: usize,
    /// The shortest TTL that the holder has requested. An extension may take half its TTL.
    pub shortest_ttl: Ttl,
    pub is_renewed: bool,
    /// Whether an extension is in flight.
    pub is_extending: bool,
    /// When its holder dropped it, by the client's clock.
    pub abandoned_at: Option<Instant>,
    /// When its release began, by the client's clock and in true time.
    pub released_at: Option<(Instant, Nanos)>,
    /// Whether the driver was descheduled while releasing the lease. Some connections may have opened too late.
    pub is_released_late: bool,
    /// Whether no quorum had the lock on release. `None` unless the holder itself releases it as a lease.
    pub was_gone: Option<bool>,
}

/// A release by a driver.
struct DriverRelease {
    op: usize,
    session: usize,
    driver_delay_before: Nanos,
    result: oneshot::Receiver<Option<Vec<ReleaseReply>>>,
}

/// All leases, and the drivers that renew them.
pub struct Leases {
    workload: LeaseWorkload,
    random: StdRng,
    inbox: Inbox,
    pub drivers: Vec<Driver>,
    pub records: BTreeMap<usize, LeaseRecord>,
    pub ops: BTreeMap<Vec<u8>, usize>,
    /// The leases that are not being released yet.
    pub held: Vec<usize>,
    releases: Vec<DriverRelease>,
}

impl Leases {
    pub fn new(plan: &Plan) -> Self {
        let mut random = StdRng::seed_from_u64(plan.seed ^ 0x1ea5e);
        // The initial TTL never exceeds `max_hold`.
        let longest = log_uniform(&mut random, plan.ttl_ms.div_ceil(2), 6 * plan.ttl_ms).max(plan.ttl_ms + 8);
        let workload = LeaseWorkload {
            abandons: *[0.0, 0.2, 0.5].choose(&mut random).unwrap(),
            extends: *[0.0, 0.5].choose(&mut random).unwrap(),
            max_hold: random.random_bool(0.3).then_some(longest),
            deschedules: *[0.0, 0.0, 0.02, 0.2]
                .choose(&mut random)
                .filter(|_| !plan.is_released_by_others && !plan.is_overloaded)
                .unwrap_or(&0.0),
        };
        let drivers = plan.clients.iter().map(|_| Driver::default()).collect();
        let (inbox, records, ops, held, releases) = Default::default();
        Self { workload, random, inbox, drivers, records, ops, held, releases }
    }
}

impl World {
    /// The time on a client's clock.
    pub fn local_time(&self, client: usize) -> Instant {
        Instant::from_zero(Duration::from_nanos(self.clients[client].clock.read()))
    }

    /// The true time at which a client's clock shows `shown`.
    pub fn true_time(&self, client: usize, shown: Instant) -> Nanos {
        self.clients[client].clock.when_reads(Nanos::try_from(shown.since_zero().as_nanos()).unwrap())
    }

    /// Creates the lease for an acquired lock.
    pub fn create_lease(&mut self, worker: usize, op: usize, held: &Held) -> Arc<SharedLease> {
        let ttl = Ttl { ms: self.history.ttl_ms(op), drift_ms: drift_ms(self.history.ttl_ms(op)) };
        let listener = Recorder {
            clock: Arc::clone(&self.clients[self.workers[worker].client].clock),
            op,
            inbox: Arc::clone(&self.leases.inbox),
        };
        let (lock_state, quorum) = (Arc::clone(&held.lock_state), quorum::majority(self.nodes.len()));
        let state = Lease::new(ttl, held.expires_at);
        let lease = Arc::new(SharedLease::new(lock_state, quorum, state, Arc::new(listener)));
        if self.plan.min_holds > 0.0
            && !self.history.ops[op].is_reader()
            && self.leases.random.random_bool(self.plan.min_holds)
        {
            let min_hold_ms = self.leases.random.random_range(0..=held.validity_ms);
            lease.set_min_hold(self.local_time(self.workers[worker].client), Duration::from_millis(min_hold_ms));
            self.record_min_hold(op, min_hold_ms);
        }
        let record = LeaseRecord {
            lease: Arc::clone(&lease),
            worker,
            shortest_ttl: ttl,
            is_renewed: false,
            is_extending: false,
            abandoned_at: None,
            released_at: None,
            is_released_late: false,
            was_gone: None,
        };
        self.leases.records.insert(op, record);
        self.leases.ops.insert(held.lock_state.key.clone(), op);
        self.leases.held.push(op);
        lease
    }

    /// Starts renewing a lease. Returns the delay until the holder's explicit extension, if any.
    pub fn start_renewal(&mut self, op: usize) -> Option<Nanos> {
        let Leases { workload, random, records, .. } = &mut self.leases;
        let record = records.get_mut(&op).unwrap();
        record.is_renewed = true;
        let (lease, client) = (Arc::clone(&record.lease), self.workers[record.worker].client);
        let after =
            random.random_bool(workload.extends).then(|| random.random_range(0..=self.plan.ttl_ms * MS * 3 / 2));
        let longest = workload.max_hold.map(Duration::from_millis);
        let now = self.local_time(client);
        lease.start_renewal(now, longest);
        if let Some(longest) = longest {
            let at = self.true_time(client, now.after(longest));
            self.schedule(at, Event::CheckMaxHold { op });
        }
        self.submit_job(client, op, Job::Renew, 0);
        after
    }

    /// Whether the holder drops a renewed lease. Never true while an event loop's session awaits a reply for the lease:
    /// the driver does not have that session, so its release could overtake the `SET`.
    pub fn draw_abandons(&mut self, hold: &Hold) -> bool {
        let taken_on = &self.slots[self.history.ops[hold.op].session];
        let is_loop = self.clients[taken_on.client].plan.sharing == Sharing::Loop;
        let awaits = is_loop && taken_on.session.awaits(Some(&hold.lease.lock_state().key));
        let Leases { workload, random, .. } = &mut self.leases;
        random.random_bool(workload.abandons) && !awaits
    }

    /// Whether a caller passes the current deadline when extending a plain lock.
    pub fn draw_knows_deadline(&mut self) -> bool {
        self.leases.random.random_bool(0.5)
    }

    /// An exception interrupts a holder's release. The driver completes it later.
    pub fn abandon(&mut self, worker: usize, hold: &Hold) {
        let (op, client) = (hold.op, self.workers[worker].client);
        self.log(|| format!("worker {worker} abandons, op {op}"));
        self.remove_holder(&hold.lease.lock_state().key);
        let is_held = hold.lease.with(|state| state.begin_release(self.local_time(client)));
        self.restart_operation(op, self.lease_bound() + self.max_driver_delay());
        if !is_held {
            return self.record_unlocked(op, &hold.lease.lock_state().key, &[]);
        }
        let now = self.local_time(client);
        self.leases.records.get_mut(&op).unwrap().abandoned_at = Some(now);
        self.leave_awaiting_session(worker, &hold.lease.lock_state().key);
        let delay = if self.leases.workload.deschedules > 0.0 { self.draw_driver_delay() } else { 0 };
        self.submit_job(client, op, Job::Release, delay);
    }

    /// The maximum time for which a driver is descheduled.
    pub fn max_driver_delay(&self) -> Nanos {
        if self.leases.workload.deschedules > 0.0 { self.plan.ttl_ms * MS / 2 } else { 0 }
    }

    /// A driver's total descheduled time, including the rest of the current delay.
    pub fn total_driver_delay(&self, client: usize) -> Nanos {
        self.leases.drivers[client].total_driver_delay
    }

    /// The driver's descheduled time since it started waiting for this lock.
    pub fn driver_delay_during(&self, op: &Op) -> Nanos {
        op.driver_delay_before.map_or(0, |driver_delay_before| self.total_driver_delay(op.client) - driver_delay_before)
    }

    /// A driver's total descheduled time so far.
    pub fn past_driver_delay(&self, client: usize) -> Nanos {
        let Driver { descheduled_until, total_driver_delay, .. } = self.leases.drivers[client];
        total_driver_delay.saturating_sub(descheduled_until.saturating_sub(self.now()))
    }

    fn draw_driver_delay(&mut self) -> Nanos {
        let most = self.max_driver_delay();
        log_uniform(&mut self.leases.random, 10_000, most)
    }

    fn submit_job(&mut self, client: usize, op: usize, job: Job, delay: Nanos) {
        self.leases.drivers[client].jobs.push((op, job));
        let at = self.now() + delay;
        let driver = &mut self.leases.drivers[client];
        driver.total_driver_delay += delay;
        if delay > 0 {
            driver.delayed_job_at = driver.delayed_job_at.max(at);
        }
        self.schedule(at, Event::RunDriver { client });
    }

    /// Resumes a client's driver, which starts its queued jobs.
    pub fn run_driver(&mut self, client: usize) {
        let until = self.clients[client].paused_until.max(self.leases.drivers[client].descheduled_until);
        if self.now() < until {
            return self.schedule(until, Event::RunDriver { client });
        }
        // The real thread also notices that a wait was too long.
        let absent = std::mem::take(&mut self.leases.drivers[client].unreported_delay);
        if absent > STALL_THRESHOLD {
            let sessions = self.slots.iter().filter(|slot| slot.is_in_driver && slot.client == client);
            sessions.for_each(|slot| slot.session.record_stall(Duration::from_nanos(absent)));
        }
        let jobs = std::mem::take(&mut self.leases.drivers[client].jobs);
        let begun: Vec<usize> = jobs.into_iter().filter_map(|(op, job)| self.begin_job(client, op, job)).collect();
        // Like the real thread, this runs the driver's own session first, and then others.
        let own = self.leases.drivers[client].session;
        own.into_iter()
            .chain(begun.into_iter().filter(|&session| Some(session) != own))
            .for_each(|session| self.turn(session));
    }

    /// Starts repairs on the drivers, and drains idle sessions.
    pub fn start_repairs(&mut self) {
        let needs_drain = std::mem::take(&mut lock(&self.actions).needs_drain);
        for client in needs_drain {
            for session in 0..self.slots.len() {
                if self.slots[session].client == client && !self.slots[session].is_driven {
                    self.unpark(session);
                    self.park(session);
                }
            }
        }
        let needs_repairs = std::mem::take(&mut lock(&self.actions).needs_repairs);
        for client in needs_repairs {
            let delay = if self.leases.workload.deschedules > 0.0 { self.draw_driver_delay() } else { 0 };
            self.submit_job(client, usize::MAX, Job::Repair, delay);
        }
    }

    /// Begins a job. Returns its session if that must take a turn.
    fn begin_job(&mut self, client: usize, op: usize, job: Job) -> Option<usize> {
        if job == Job::Repair {
            let session = self.driver_session(client);
            self.slots[session].session.spawn(|context| async move { run_repairs(&context).await });
            return None;
        }
        let lease = Arc::clone(&self.leases.records[&op].lease);
        if job == Job::Renew {
            let session = self.driver_session(client);
            self.slots[session].session.spawn(|context| async move { run_renewals(&context, &lease).await });
            return Some(session);
        }
        let session = self.session_for_release(client, op);
        let result = self.slots[session].session.start(move |masters| async move { lease.release(&masters).await });
        let driver_delay_before = self.total_driver_delay(client);
        self.leases.releases.push(DriverRelease { op, session, driver_delay_before, result });
        Some(session)
    }

    /// Returns the driver's own session. It also serves all threads that wait for a lock.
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

    /// Like the real thread, uses the session with an outstanding reply for the lock, or else the driver's own.
    fn session_for_release(&mut self, client: usize, op: usize) -> usize {
        let LeaseRecord { lease, worker, .. } = &self.leases.records[&op];
        let (key, worker) = (lease.lock_state().key.clone(), *worker);
        self.leave_awaiting_session(worker, &key);
        let awaits = |session: &usize| self.slots[*session].session.awaits(Some(&key));
        let Some(index) = self.clients[client].idle.iter().position(awaits) else {
            return self.driver_session(client);
        };
        let session = self.clients[client].idle.remove(index);
        self.hand_to_driver(session);
        session
    }

    /// Hands a worker's session to the driver if it has an outstanding reply for this lock.
    fn leave_awaiting_session(&mut self, worker: usize, key: &[u8]) {
        let Worker { client, session, .. } = self.workers[worker];
        let is_own = self.clients[client].plan.sharing == Sharing::Own;
        let is_awaiting =
            |&session: &usize| !self.slots[session].is_driven && self.slots[session].session.awaits(Some(key));
        if is_own && let Some(session) = session.filter(is_awaiting) {
            self.workers[worker].session = None;
            self.clients[client].idle.push(session);
        }
    }

    /// Lets the driver of the client drive the session from now on.
    fn hand_to_driver(&mut self, session: usize) {
        self.unpark(session);
        let slot = &mut self.slots[session];
        slot.is_in_driver = true;
        slot.session.handle().enable_remote_wake(Some(host_waker(session, &self.actions)));
    }

    /// Until when the thread of a client's driver, or the whole client, did not run.
    pub fn driver_resumes_at(&self, client: usize) -> Nanos {
        let Driver { descheduled_until, delayed_job_at, .. } = self.leases.drivers[client];
        self.clients[client].paused_until.max(descheduled_until).max(delayed_job_at)
    }

    /// Whether the thread that drives a session is scheduled.
    pub fn is_scheduled(&self, session: usize) -> bool {
        let slot = &self.slots[session];
        !slot.is_in_driver || self.now() >= self.leases.drivers[slot.client].descheduled_until
    }

    /// Handles the lease notifications and completions from a turn of `session`.
    pub fn end_turn_of_leases(&mut self, session: usize) {
        let inbox = std::mem::take(&mut *lock(&self.leases.inbox));
        for (op, event) in inbox {
            self.record_lease_event(op, &event);
        }
        self.record_released();
        let client = self.slots[session].client;
        self.end_releases(session);
        let Leases { workload, random, .. } = &mut self.leases;
        if self.slots[session].is_in_driver && workload.deschedules > 0.0 && random.random_bool(workload.deschedules) {
            let delay = self.draw_driver_delay();
            let until = self.now() + delay;
            let driver = &mut self.leases.drivers[client];
            driver.descheduled_until = driver.descheduled_until.max(until);
            driver.total_driver_delay += delay;
            driver.unreported_delay = driver.unreported_delay.max(delay);
            self.schedule(until, Event::RunDriver { client });
        }
    }

    fn end_releases(&mut self, session: usize) {
        let ended = |(index, release): (usize, &mut DriverRelease)| {
            (release.session == session).then(|| release.result.try_recv().ok()).flatten().map(|result| (index, result))
        };
        while let Some((index, replies)) = self.leases.releases.iter_mut().enumerate().find_map(ended) {
            let DriverRelease { op, driver_delay_before, .. } = self.leases.releases.remove(index);
            let client = self.slots[session].client;
            if self.leases.drivers[client].session != Some(session) {
                self.slots[session].is_in_driver = false;
                self.park(session);
                self.clients[client].idle.push(session);
            }
            let is_late = self.total_driver_delay(client) > driver_delay_before;
            let record = self.leases.records.get_mut(&op).unwrap();
            record.is_released_late = is_late;
            let key = record.lease.lock_state().key.clone();
            if record.abandoned_at.is_some() {
                self.end_lease(op, &key, &replies.unwrap_or_default(), driver_delay_before);
            }
        }
    }
}

/// The real thread notices longer delays than this, as in `host::driver`.
const STALL_THRESHOLD: Nanos = 20 * MS;

/// The drift that holders allow for.
pub const fn drift_ms(ttl_ms: u64) -> u64 {
    ttl_ms / 100 + 2
}

/// Returns the lock value of an extension request.
pub fn parse_extend(request: &Command) -> Option<&[u8]> {
    if let Some(call) = ReadLockCall::of(request) {
        return (call.action == b"renew").then_some(call.key);
    }
    let words: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
    match *words {
        [b"EVAL" | b"EVALSHA", text, b"1", _, key, _]
            if text != SHORTEN.as_bytes() && text != redlock::wire::queue::SCRIPT.as_bytes() =>
        {
            Some(key)
        }
        _ => None,
    }
}
