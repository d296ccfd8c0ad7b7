//! The state of one simulation run: the true time, the event order, and all masters and clients.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use redlock::engine::Session;
use redlock::engine::contention::ContentionTracker;
use redlock::engine::repair_queue::RepairQueue;
use redlock::master::endpoint::{Address, Endpoint};
use redlock::master::health::{EventLog, Health};
use redlock::master::quarantine::Guards;

use crate::simulation::Mutant;
use crate::simulation::checks::Violation;
use crate::simulation::checks::history::History;
use crate::simulation::client::driver::Leases;
use crate::simulation::client::holder::PendingExtension;
use crate::simulation::client::worker::Worker;
use crate::simulation::faults::ViolatedAssumption;
use crate::simulation::host::{Actions, Host, lock};
use crate::simulation::network::{Conn, Packet};
use crate::simulation::plan::{ClientPlan, Plan, Sharing};
use crate::simulation::server::master::Master;
use crate::simulation::time::{Clock, FOREVER, MS, Nanos, SECOND};

/// A scheduled event.
#[derive(Debug, Hash)]
pub enum Event {
    /// Something arrives at a master.
    ToMaster { conn: usize, packet: Packet },
    /// Something arrives at a client.
    ToClient { conn: usize, packet: Packet },
    /// The next deadline of a session, on its own clock.
    Timer { session: usize, deadline: Nanos },
    /// A worker takes its next step.
    Step { worker: usize },
    /// A thread's retry delay elapses.
    Retry { worker: usize, op: usize },
    /// A worker's call is canceled.
    Cancel { worker: usize, op: usize },
    /// A fault of the plan, by its index.
    Fault { index: usize },
    /// A master that was frozen, down or loading may have recovered.
    Recover { master: usize },
    /// A stall ends with resets.
    ResetConnections { client: usize, master: usize },
    /// A paused client continues.
    Resume { client: usize },
    /// The protocol library mutant stops waiting for a command's reply.
    DiscardCommand { conn: usize, command: u64 },
    /// By now, a completed operation must have left no key on reachable masters.
    CheckKeyGone { key: Vec<u8> },
    /// By now, a key must have expired.
    CheckKeyExpired { master: usize, resource: Vec<u8>, key: Vec<u8> },
    /// A notification that was delayed.
    Push { conn: usize, push: Vec<u8> },
    /// A master checks whether a key has expired.
    ExpireKey { master: usize, resource: Vec<u8> },
    /// A holder extends its lock.
    Extend { worker: usize, op: usize },
    /// The driver of a client continues.
    RunDriver { client: usize },
    /// By now, a release must have reached every master that has been reachable for a while.
    CheckReleaseResent { key: Vec<u8> },
    /// By now, a lock must be on every master that has been reachable for a while.
    CheckBackfill { op: usize, lacking: Vec<usize> },
    /// By now, the clients that waited for this lock must have left the queue.
    CheckQueueEmpty { op: usize },
    /// A lease's `min_hold` is about to elapse.
    CheckMinHold { op: usize },
    /// A lease has reached `max_hold`.
    CheckMaxHold { op: usize },
    /// By now, the key must be gone from all reachable masters.
    CheckMaxHoldReleased { op: usize, driver_delay_before: Nanos },
    /// A holder is notified if its lock has expired.
    CheckExpiry { worker: usize, op: usize },
    /// The wait of a session ends before its deadline, and the clock is checked again.
    Wake { session: usize },
}

/// A master, and when it runs.
pub struct Node {
    pub master: Master,
    pub frozen_until: Nanos,
    pub down_until: Nanos,
    pub unpowered_until: Nanos,
    pub loading_until: Nanos,
    pub full_until: Nanos,
}

impl Node {
    pub fn is_up(&self, now: Nanos) -> bool {
        now >= self.down_until
    }

    pub fn has_power(&self, now: Nanos) -> bool {
        now >= self.unpowered_until
    }

    pub fn serves(&self, now: Nanos) -> bool {
        self.is_up(now) && now >= self.frozen_until
    }
}

/// A process with sessions.
pub struct Client {
    pub plan: ClientPlan,
    pub clock: Arc<Clock>,
    /// The wall clock. Correct at the start of the run, and stepped later.
    pub wall: Arc<Clock>,
    pub healths: Vec<(Arc<Endpoint>, Arc<Health>)>,
    pub contention: Arc<ContentionTracker>,
    /// The repair queue of its sessions, except for the session of an event loop.
    pub repair_queue: Arc<RepairQueue>,
    pub idle: Vec<usize>,
    pub paused_until: Nanos,
    pub total_paused: Nanos,
    pub paused_at: Nanos,
    /// When its machine wakes up from the last suspension.
    pub suspended_until: Nanos,
}

/// A session, and how it is driven.
pub struct Slot {
    pub session: Session,
    pub client: usize,
    pub is_driven: bool,
    /// Whether the session runs on the client's driver.
    pub is_in_driver: bool,
    pub timer: Option<Nanos>,
    pub turns: u64,
}

/// The outcome of one run.
#[derive(Debug, Default)]
pub struct Outcome {
    pub violations: BTreeMap<Violation, String>,
    pub hash: u64,
    pub events: u64,
    pub acquisitions: u64,
    pub contended: u64,
    pub tokens: u64,
    pub first_proposal_tokens: u64,
    pub extensions: u64,
    pub losses: u64,
    pub commands: u64,
    pub waited: Nanos,
    pub trace: Vec<String>,
}

pub struct World {
    pub plan: Plan,
    pub mutant: Option<Mutant>,
    pub random: StdRng,
    pub nodes: Vec<Node>,
    pub clients: Vec<Client>,
    pub slots: Vec<Slot>,
    /// The sessions that have something to do.
    pub dirty: BTreeSet<usize>,
    pub workers: Vec<Worker>,
    pub conns: Vec<Conn>,
    /// The connections to notify of a key's next change, as `(master, key, connection)`.
    pub watches: BTreeSet<(usize, Vec<u8>, usize)>,
    /// The extensions in progress.
    pub extensions: Vec<PendingExtension>,
    pub leases: Leases,
    /// When the partition heals, by client and master.
    pub blocked: Vec<Vec<Nanos>>,
    /// When the last fault between a client and a master clears.
    pub faulty_until: Vec<Vec<Nanos>>,
    pub actions: Arc<Mutex<Actions>>,
    pub history: History,
    true_time: Arc<AtomicU64>,
    pub queue: BTreeMap<(Nanos, u64), Event>,
    scheduled: u64,
    events: u64,
    hasher: DefaultHasher,
    trace: Option<Vec<String>>,
}

/// Like the pool of a process, this wakes the driver and lets idle sessions read.
struct Background {
    client: usize,
    actions: Arc<Mutex<Actions>>,
}

impl redlock::engine::repair_queue::Background for Background {
    fn run_repairs(&self) -> bool {
        lock(&self.actions).needs_repairs.insert(self.client);
        true
    }

    fn poll_idle_sessions(&self) {
        lock(&self.actions).needs_drain.insert(self.client);
    }
}

impl World {
    pub fn new(plan: Plan, mutant: Option<Mutant>, traced: bool) -> Self {
        let true_time = Arc::new(AtomicU64::new(0));
        let quiet = vec![vec![0; plan.masters.len()]; plan.clients.len()];
        let mut world = Self {
            random: StdRng::seed_from_u64(plan.seed ^ 0x5eed),
            nodes: Vec::new(),
            clients: Vec::new(),
            slots: Vec::new(),
            dirty: BTreeSet::new(),
            workers: Vec::new(),
            conns: Vec::new(),
            watches: BTreeSet::new(),
            extensions: Vec::new(),
            leases: Leases::new(&plan),
            blocked: quiet.clone(),
            faulty_until: quiet,
            actions: Arc::default(),
            history: History::new(),
            true_time,
            queue: BTreeMap::new(),
            scheduled: 0,
            events: 0,
            hasher: DefaultHasher::new(),
            trace: traced.then(Vec::new),
            plan,
            mutant,
        };
        world.populate();
        world
    }

    fn populate(&mut self) {
        for (index, &(kind, ppm)) in self.plan.masters.iter().enumerate() {
            let mut master = Master::new(index, kind, Clock::new(&self.true_time, ppm, SECOND));
            master.tracks = !self.plan.untracked[index];
            let (frozen_until, down_until, unpowered_until, loading_until, full_until) = (0, 0, 0, 0, 0);
            self.nodes.push(Node { master, frozen_until, down_until, unpowered_until, loading_until, full_until });
        }
        for index in 0..self.plan.clients.len() {
            self.add_client(index);
        }
        for (index, at) in self.plan.faults.iter().map(|(at, _)| *at).enumerate().collect::<Vec<_>>() {
            self.schedule(at, Event::Fault { index });
        }
    }

    pub fn add_client(&mut self, index: usize) {
        let plan = self.plan.clients[index].clone();
        let event_log = Arc::new(EventLog::default());
        let is_guarded = self.plan.violated_assumption == Some(ViolatedAssumption::DataLossWithRestartGuard);
        let guards = Arc::new(Guards::new(is_guarded, self.plan.longest_ttl_ms()));
        let healths = (0..self.nodes.len()).map(|master| {
            let endpoint = self.endpoint(master);
            let health = Health::new(endpoint.to_string(), Arc::clone(&event_log), Arc::clone(&guards));
            (Arc::new(endpoint), Arc::new(health))
        });
        let (healths, clock) = (healths.collect(), Arc::new(Clock::new(&self.true_time, plan.ppm, plan.zero)));
        let wall = Arc::new(Clock::new(&self.true_time, plan.ppm, SECOND));
        let (contention, idle, workers) = (Arc::default(), Vec::new(), plan.workers);
        let shared = plan.sharing == Sharing::Loop;
        let (paused_until, total_paused, paused_at, suspended_until) = (0, 0, 0, 0);
        self.clients.push(Client {
            plan,
            clock,
            wall,
            healths,
            contention,
            repair_queue: self.repair_queue_of(index),
            idle,
            paused_until,
            total_paused,
            paused_at,
            suspended_until,
        });
        let session = shared.then(|| self.new_session(index));
        for _ in 0..workers {
            self.add_worker(index, session);
        }
    }

    fn repair_queue_of(&self, client: usize) -> Arc<RepairQueue> {
        Arc::new(RepairQueue::new(Box::new(Background { client, actions: Arc::clone(&self.actions) })))
    }

    fn endpoint(&self, master: usize) -> Endpoint {
        let port = u16::try_from(master).unwrap();
        let mut endpoint = Endpoint::new(Address::Tcp { host: "master".into(), port });
        if !self.plan.has_high_latency {
            endpoint.socket_timeout =
                (self.plan.stall_timeout() == 0).then(|| Duration::from_nanos(self.plan.socket_timeout));
            endpoint.connect_timeout = Some(Duration::from_nanos(self.plan.socket_timeout));
        }
        endpoint
    }

    /// Adds a session without connections. The session of an event loop runs whenever it has something to do.
    pub fn new_session(&mut self, client: usize) -> usize {
        let random = StdRng::from_rng(&mut self.random);
        let is_loop = self.clients[client].plan.sharing == Sharing::Loop;
        let repair_queue = if is_loop { Arc::default() } else { Arc::clone(&self.clients[client].repair_queue) };
        self.add_session(client, repair_queue, random)
    }

    /// Adds a session with the given repairs and random numbers.
    pub fn add_session(&mut self, client: usize, repair_queue: Arc<RepairQueue>, random: StdRng) -> usize {
        let session = self.slots.len();
        let host = Host {
            session,
            clock: Arc::clone(&self.clients[client].clock),
            wall: Arc::clone(&self.clients[client].wall),
            random: Mutex::new(random),
            send_buffer_bytes: self.plan.send_buffer_bytes,
            tick: self.plan.tick,
            actions: Arc::clone(&self.actions),
        };
        self.slots.push(Slot {
            session: Session::new(
                &self.clients[client].healths,
                Arc::clone(&self.clients[client].contention),
                repair_queue,
                Arc::new(host),
            ),
            client,
            is_driven: self.clients[client].plan.sharing == Sharing::Loop,
            is_in_driver: false,
            timer: None,
            turns: 0,
        });
        session
    }

    pub fn now(&self) -> Nanos {
        self.true_time.load(Ordering::Relaxed)
    }

    /// Schedules `event` for `at`, after all events that are already scheduled for this time.
    pub fn schedule(&mut self, at: Nanos, event: Event) {
        self.queue.insert((at.max(self.now()), self.scheduled), event);
        self.scheduled += 1;
    }

    /// Writes a line into the trace, if there is one.
    pub fn log(&mut self, line: impl FnOnce() -> String) {
        let now = self.now();
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>14.6} ms  {}", Duration::from_nanos(now).as_secs_f64() * 1e3, line()));
        }
    }

    /// Adds an engine result to the hash.
    pub fn hash_result(&mut self, what: &impl Hash) {
        what.hash(&mut self.hasher);
    }

    /// Records a violation of `violation`.
    pub fn violation(&mut self, violation: Violation, what: &str) {
        self.log(|| format!("VIOLATION {violation:?}: {what}"));
        let now = self.now();
        self.history.violations.entry(violation).or_insert_with(|| format!("at {:.3} ms: {what}", now as f64 / 1e6));
    }

    /// Runs all events until none is left.
    pub fn run(mut self) -> Outcome {
        let last = self.plan.end + 400 * SECOND;
        // If data arrives in pieces of a few bytes, one script takes hundreds of events.
        let most_events = if self.plan.max_fragment_bytes < 10 { 20_000_000 } else { 5_000_000 };
        while let Some(((at, _), event)) = self.queue.pop_first() {
            if at >= FOREVER {
                break; // only clients that have died still have something to do
            }
            if at > last || self.events > most_events {
                self.violation(Violation::DeadlineExceeded, "the run does not terminate");
                break;
            }
            self.true_time.store(at, Ordering::Relaxed);
            self.events += 1;
            if self.trace.is_some() {
                (at, &event).hash(&mut self.hasher);
            }
            self.log(|| event.to_string());
            self.dispatch(event);
            self.run_until_stalled();
            self.check_holders();
        }
        self.check_all_ended();
        Outcome {
            hash: self.hasher.finish(),
            events: self.events,
            acquisitions: self.history.acquisitions,
            contended: self.history.contended,
            tokens: self.history.tokens,
            first_proposal_tokens: self.history.first_proposal_tokens,
            extensions: self.history.extensions,
            losses: self.history.losses,
            commands: self.history.commands,
            waited: self.history.waited,
            violations: std::mem::take(&mut self.history.violations),
            trace: self.trace.take().unwrap_or_default(),
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::ToMaster { conn, packet } => self.arrive_at_master(conn, packet),
            Event::ToClient { conn, packet } => self.arrive_at_client(conn, packet),
            Event::Timer { session, deadline } => {
                let slot = &mut self.slots[session];
                if slot.timer == Some(deadline) {
                    slot.timer = None;
                    self.dirty.insert(session);
                }
            }
            Event::Step { worker } => self.step(worker),
            Event::Retry { worker, op } => self.retry(worker, op),
            Event::Cancel { worker, op } => self.cancel(worker, op),
            Event::Fault { index } => self.inject_fault(index),
            Event::Recover { master } => self.recover(master),
            Event::ResetConnections { client, master } => self.reset_all(client, master),
            Event::Resume { client } => self.resume(client),
            Event::DiscardCommand { conn, command } => self.discard_command(conn, command),
            Event::CheckKeyGone { key } => self.check_key_gone(&key),
            Event::CheckKeyExpired { master, resource, key } => self.check_key_expired(master, &resource, &key),
            Event::Push { conn, push } => self.push(conn, push),
            Event::ExpireKey { master, resource } => self.expire_key(master, &resource),
            Event::Extend { worker, op } => self.extend_if_holding(worker, op),
            Event::RunDriver { client } => self.run_driver(client),
            Event::CheckReleaseResent { key } => self.check_release_resent(&key),
            Event::CheckBackfill { op, lacking } => self.check_backfill(op, lacking),
            Event::CheckQueueEmpty { op } => self.check_queue_empty(op),
            Event::CheckMinHold { op } => self.check_min_hold(op),
            Event::CheckMaxHold { op } => self.check_max_hold(op),
            Event::CheckMaxHoldReleased { op, driver_delay_before } => {
                self.check_max_hold_released(op, driver_delay_before);
            }
            Event::CheckExpiry { worker, op } => self.check_expiry(worker, op),
            Event::Wake { session } => _ = self.dirty.insert(session),
        }
    }

    /// Gives turns to the sessions until none has anything to do.
    fn run_until_stalled(&mut self) {
        while let Some(session) = self.next_turn() {
            self.turn(session);
        }
    }

    fn next_turn(&mut self) -> Option<usize> {
        self.dirty.append(&mut lock(&self.actions).woken);
        self.dirty.iter().copied().find(|&session| self.has_turn(session))
    }

    fn has_turn(&self, session: usize) -> bool {
        let slot = &self.slots[session];
        slot.is_driven && !self.is_paused(slot.client) && self.is_scheduled(session)
    }

    pub fn is_paused(&self, client: usize) -> bool {
        self.now() < self.clients[client].paused_until
    }

    pub fn turn(&mut self, session: usize) {
        self.dirty.remove(&session);
        let slot = &mut self.slots[session];
        slot.turns += 1;
        slot.session.turn();
        self.record_rounds();
        self.apply_actions();
        self.end_turn_of_leases(session);
        self.start_repairs();
        self.end_operations(session);
        self.end_extensions(session);
        self.end_turn(session);
        self.set_timer(session);
    }

    fn set_timer(&mut self, session: usize) {
        let slot = &mut self.slots[session];
        let deadline = slot.session.wait().deadline.map(|at| Nanos::try_from(at.since_zero().as_nanos()).unwrap());
        if slot.timer == deadline {
            return;
        }
        slot.timer = deadline;
        if let Some(deadline) = deadline {
            let at = self.clients[self.slots[session].client].clock.when_reads(deadline);
            self.schedule(at, Event::Timer { session, deadline });
        }
    }

    fn apply_actions(&mut self) {
        let actions = std::mem::take(&mut lock(&self.actions).list);
        for action in actions {
            self.apply_action(action);
        }
    }

    pub fn is_fault_free(&self) -> bool {
        self.plan.is_fault_free()
    }
}

impl std::fmt::Display for Event {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::ToMaster { conn, packet } => write!(f, "conn {conn} -> master  {packet}"),
            Self::ToClient { conn, packet } => write!(f, "conn {conn} -> client  {packet}"),
            Self::CheckKeyGone { key } => write!(f, "look for {}", key.escape_ascii()),
            Self::CheckKeyExpired { master, key, .. } => write!(f, "master {master}: outlived {}", key.escape_ascii()),
            Self::Timer { session, deadline } => {
                write!(f, "session {session}: timer {:.3} ms", *deadline as f64 / MS as f64)
            }
            other => write!(f, "{other:?}"),
        }
    }
}
