//! The state of one simulation run: the true time, the event order, and all masters and clients.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use redlock::clock::Instant;
use redlock::engine::Session;
use redlock::engine::contention::ContentionTracker;
use redlock::engine::repair_queue::RepairQueue;
use redlock::master::endpoint::{Address, Endpoint};
use redlock::master::quarantine::Guards;
use redlock::master::shared::SharedMasters;

use crate::simulation::Mutant;
use crate::simulation::checks::Violation;
use crate::simulation::checks::history::History;
use crate::simulation::checks::safety::Safety;
use crate::simulation::client::driver::Leases;
use crate::simulation::client::holder::PendingExtension;
use crate::simulation::client::monitor::OwnershipCheck;
use crate::simulation::client::worker::Worker;
use crate::simulation::faults::ViolatedAssumption;
use crate::simulation::host::{Actions, Host, lock};
use crate::simulation::network::{Conn, Packet};
use crate::simulation::plan::{ClientPlan, Plan, Sharing};
use crate::simulation::scenarios::Scenario;
use crate::simulation::server::commands::LockId;
use crate::simulation::server::master::Master;
use crate::simulation::stats::Stats;
use crate::simulation::time::{Clock, FOREVER, Nanos, SECOND, as_nanos};
use crate::simulation::trace::format_time;

/// How long a run may continue after its last operation could begin. Even the longest retries end well before this.
const MAX_OVERTIME: Nanos = 400 * SECOND;
/// The number of events after which a run counts as a livelock.
const MAX_EVENTS: u64 = 5_000_000;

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
    CheckKeyGone { lock_value: Vec<u8> },
    /// By now, a key must have expired.
    CheckKeyExpired { master: usize, lock_id: LockId },
    /// A notification that was delayed.
    Push { conn: usize, push: Vec<u8> },
    /// A master checks whether a key has expired.
    ExpireKey { master: usize, resource: Vec<u8> },
    /// A holder extends its lock.
    Extend { worker: usize, op: usize },
    /// Another thread or task of a holder calls `owned()`.
    CallOwned { worker: usize, op: usize },
    /// A holder learns that its lease was lost.
    TellHolder { worker: usize, op: usize },
    /// The driver of a client continues.
    RunDriver { client: usize },
    /// By now, a release must have reached every master that has been reachable for a while.
    CheckReleaseResent { lock_value: Vec<u8> },
    /// By now, a lock must be on every master that has been reachable for a while.
    CheckBackfill { op: usize, misses: Vec<usize> },
    /// By now, the clients that waited for this lock must have left the queue.
    CheckQueueEmpty { op: usize },
    /// A lease's `min_hold` is about to elapse.
    CheckMinHold { op: usize },
    /// A lease has reached `max_hold`.
    CheckMaxHold { op: usize },
    /// By now, the release of a restored lock must have reached every reachable master.
    CheckRestoredKeyRemoved { op: usize },
    /// By now, a restored key must have expired on every master.
    CheckRestoredKeyExpired { op: usize },
    /// By now, a holder must have been told of a flush.
    CheckFlushReported { op: usize },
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
    /// When `Master::write_rejection` is cleared.
    pub rejects_writes_until: Nanos,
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
    pub masters: SharedMasters,
    pub contention: Arc<ContentionTracker>,
    /// The repair queue of its sessions, except for the session of an event loop.
    pub repair_queue: Arc<RepairQueue>,
    /// The idle sessions of its pool, least recently used first.
    pub idle: Vec<usize>,
    pub paused_until: Nanos,
    pub total_paused: Nanos,
    /// When the current pause began, or the last one ended.
    pub paused_at: Nanos,
    /// When its machine wakes up from the last suspension.
    pub suspended_until: Nanos,
}

/// A session, and how it is driven.
pub struct Slot {
    pub session: Session,
    pub client: usize,
    /// Cleared while the session is parked.
    pub is_driven: bool,
    /// Whether the session runs on the client's driver.
    pub is_in_driver: bool,
    /// The deadline for which an [`Event::Timer`] is scheduled.
    pub timer: Option<Nanos>,
}

/// The outcome of one run.
pub struct Outcome {
    pub violations: BTreeMap<Violation, String>,
    /// Covers the engine's results and, in a traced run, every event.
    pub hash: u64,
    pub stats: Stats,
    pub trace: Vec<String>,
}

/// One run. Masters, clients, sessions, workers and connections are identified by their index.
pub struct World {
    pub plan: Plan,
    pub mutant: Option<Mutant>,
    pub random: StdRng,
    pub nodes: Vec<Node>,
    pub clients: Vec<Client>,
    pub slots: Vec<Slot>,
    /// The sessions that have something to do.
    pub runnable: BTreeSet<usize>,
    pub workers: Vec<Worker>,
    pub conns: Vec<Conn>,
    /// The connections to notify of a key's next change, as `(master, key, connection)`.
    pub watches: BTreeSet<(usize, Vec<u8>, usize)>,
    /// The extensions in progress.
    pub extensions: Vec<PendingExtension>,
    /// The `owned()` calls in progress.
    pub ownership_checks: Vec<OwnershipCheck>,
    pub leases: Leases,
    /// When the partition heals, by client and master.
    pub partitioned_until: Vec<Vec<Nanos>>,
    /// When the last fault between a client and a master clears.
    pub faulty_until: Vec<Vec<Nanos>>,
    pub actions: Arc<Mutex<Actions>>,
    pub history: History,
    pub safety: Safety,
    pub stats: Stats,
    /// The first violation of each kind.
    violations: BTreeMap<Violation, String>,
    true_time: Arc<AtomicU64>,
    /// The future events, by time and sequence number.
    pub queue: BTreeMap<(Nanos, u64), Event>,
    scheduled: u64,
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
            runnable: BTreeSet::new(),
            workers: Vec::new(),
            conns: Vec::new(),
            watches: BTreeSet::new(),
            extensions: Vec::new(),
            ownership_checks: Vec::new(),
            leases: Leases::new(&plan),
            partitioned_until: quiet.clone(),
            faulty_until: quiet,
            actions: Arc::default(),
            history: History::default(),
            safety: Safety::default(),
            stats: Stats::default(),
            violations: BTreeMap::new(),
            true_time,
            queue: BTreeMap::new(),
            scheduled: 0,
            hasher: DefaultHasher::new(),
            trace: traced.then(Vec::new),
            plan,
            mutant,
        };
        world.populate();
        world
    }

    fn populate(&mut self) {
        for (index, plan) in self.plan.masters.iter().enumerate() {
            let mut master = Master::new(index, plan.kind, Clock::new(&self.true_time, plan.ppm, SECOND));
            master.tracks = !self.plan.untracked[index];
            master.hides_identity = self.plan.hides_identities;
            self.nodes.push(Node {
                master,
                frozen_until: 0,
                down_until: 0,
                unpowered_until: 0,
                loading_until: 0,
                rejects_writes_until: 0,
            });
        }
        for index in 0..self.plan.clients.len() {
            self.add_client(index);
        }
        for index in 0..self.plan.faults.len() {
            let (at, _) = self.plan.faults[index];
            self.schedule(at, Event::Fault { index });
        }
    }

    pub fn add_client(&mut self, client: usize) {
        let plan = self.plan.clients[client].clone();
        let guards = Arc::new(match self.plan.violated_assumption {
            Some(ViolatedAssumption::DataLossWithRestartGuard) => Guards::new(true, self.plan.longest_ttl_ms()),
            Some(ViolatedAssumption::DataLossWithLearningGuard) => Guards::new(true, 0),
            _ => Guards::new(false, self.plan.longest_ttl_ms()),
        });
        let endpoints: Vec<_> = self.masters().map(|master| Arc::new(self.endpoint(master))).collect();
        let background = Background { client, actions: Arc::clone(&self.actions) };
        self.clients.push(Client {
            plan: plan.clone(),
            clock: Arc::new(Clock::new(&self.true_time, plan.ppm, plan.zero)),
            wall: Arc::new(Clock::new(&self.true_time, plan.ppm, SECOND)),
            masters: SharedMasters::new(&endpoints, guards),
            contention: Arc::default(),
            repair_queue: Arc::new(RepairQueue::new(Box::new(background))),
            idle: Vec::new(),
            paused_until: 0,
            total_paused: 0,
            paused_at: 0,
            suspended_until: 0,
        });

        let loop_session = (plan.sharing == Sharing::Loop).then(|| self.new_session(client));
        for _ in 0..plan.workers {
            self.add_worker(client, loop_session);
        }
    }

    fn endpoint(&self, master: usize) -> Endpoint {
        let port = u16::try_from(master).unwrap();
        let mut endpoint = Endpoint::new(Address::Tcp { host: "master".into(), port });
        if self.plan.scenario != Scenario::HighLatency {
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
        let session = self.add_session(client, repair_queue, random);
        if is_loop {
            self.slots[session].session.handle().enable_remote_wake(None);
        }
        session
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
                &self.clients[client].masters,
                Arc::clone(&self.clients[client].contention),
                repair_queue,
                Arc::new(host),
            ),
            client,
            is_driven: self.clients[client].plan.sharing == Sharing::Loop,
            is_in_driver: false,
            timer: None,
        });
        session
    }

    /// The indexes of all masters.
    pub fn masters(&self) -> Range<usize> {
        0..self.nodes.len()
    }

    /// The size of a majority. The checks rely on this, so it does not come from the engine.
    pub fn quorum(&self) -> usize {
        self.nodes.len() / 2 + 1
    }

    pub fn sessions_of(&self, client: usize) -> Vec<usize> {
        (0..self.slots.len()).filter(|&session| self.slots[session].client == client).collect()
    }

    /// The true time.
    pub fn now(&self) -> Nanos {
        self.true_time.load(Ordering::Relaxed)
    }

    /// The time on a client's clock.
    pub fn local_time(&self, client: usize) -> Instant {
        Instant::from_zero(Duration::from_nanos(self.clients[client].clock.read()))
    }

    /// The true time at which a client's clock reads `local_time`.
    pub fn true_time(&self, client: usize, local_time: Instant) -> Nanos {
        self.clients[client].clock.when_reads(as_nanos(local_time.since_zero()))
    }

    pub fn schedule_in(&mut self, delay: Nanos, event: Event) {
        self.schedule(self.now() + delay, event);
    }

    /// Schedules `event` for `at`, after all events that are already scheduled for this time.
    pub fn schedule(&mut self, at: Nanos, event: Event) {
        self.queue.insert((at.max(self.now()), self.scheduled), event);
        self.scheduled += 1;
    }

    /// Writes a line into the trace, if there is one.
    pub fn log(&mut self, line: impl FnOnce() -> String) {
        self.log_with(|_| line());
    }

    /// Like [`Self::log`], for a line that reads the state of the run.
    pub fn log_with(&mut self, line: impl FnOnce(&Self) -> String) {
        if let Some(mut trace) = self.trace.take() {
            trace.push(format!("{:>14.6} ms  {}", Duration::from_nanos(self.now()).as_secs_f64() * 1e3, line(self)));
            self.trace = Some(trace);
        }
    }

    /// Adds an engine result to the hash.
    pub fn hash_result(&mut self, what: &impl Hash) {
        what.hash(&mut self.hasher);
    }

    /// Records that a check failed, unless the run already has a violation of this kind. `ops` are the operations
    /// involved, whose locks and lock values are added to the message.
    pub fn violation(&mut self, violation: Violation, ops: &[usize], what: &str) {
        let is_checked = self.plan.assumptions_hold() || violation.is_checked_without_assumptions();
        if !is_checked || self.violations.contains_key(&violation) {
            return;
        }
        let mut lines = vec![format!("at {}: {what}", format_time(self.now()))];
        lines.extend(ops.iter().map(|&op| self.describe_op(op)));
        lines.push(format!("replay: {}", self.replay_command()));
        let message = lines.join("\n        ");
        self.log(|| format!("VIOLATION {violation:?} {message}"));
        self.violations.insert(violation, message);
    }

    /// Returns the shell command that prints the trace of this run.
    fn replay_command(&self) -> String {
        let bug = self.mutant.map(|mutant| format!(" BUG={mutant:?}")).unwrap_or_default();
        let broken = self.plan.violated_assumption.map(|assumption| format!(" BROKEN={assumption:?}"));
        format!("make sim SEED={}{bug}{}", self.plan.seed, broken.unwrap_or_default())
    }

    /// Runs all events until none is left.
    pub fn run(mut self) -> Outcome {
        let max_events = if self.plan.has_tiny_fragments() { 4 * MAX_EVENTS } else { MAX_EVENTS };
        while let Some(((at, _), event)) = self.queue.pop_first() {
            if at >= FOREVER {
                break; // only clients that have crashed still have something to do
            }
            if at > self.plan.end + MAX_OVERTIME || self.stats.events > max_events {
                self.violation(
                    Violation::DeadlineExceeded,
                    &self.ops_where(|op| op.is_running),
                    "the run does not terminate",
                );
                break;
            }
            self.true_time.store(at, Ordering::Relaxed);
            self.stats.events += 1;
            if self.trace.is_some() {
                (at, &event).hash(&mut self.hasher);
            }
            self.log_with(|world| world.describe_event(&event));

            self.dispatch(event);
            self.run_until_stalled();
            self.check_holders();
        }
        self.check_end_of_run();
        Outcome {
            violations: self.violations,
            hash: self.hasher.finish(),
            stats: self.stats,
            trace: self.trace.unwrap_or_default(),
        }
    }

    pub fn dispatch(&mut self, event: Event) {
        // A worker acts only while its process runs.
        if let Event::Step { worker }
        | Event::Retry { worker, .. }
        | Event::Extend { worker, .. }
        | Event::CallOwned { worker, .. }
        | Event::TellHolder { worker, .. }
        | Event::CheckExpiry { worker, .. } = event
            && self.is_paused(self.workers[worker].client)
        {
            return self.schedule(self.clients[self.workers[worker].client].paused_until, event);
        }
        match event {
            Event::ToMaster { conn, packet } => self.arrive_at_master(conn, packet),
            Event::ToClient { conn, packet } => self.arrive_at_client(conn, packet),
            Event::Timer { session, deadline } => {
                let slot = &mut self.slots[session];
                if slot.timer == Some(deadline) {
                    slot.timer = None;
                    self.runnable.insert(session);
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
            Event::CheckKeyGone { lock_value } => self.check_key_gone(&lock_value),
            Event::CheckKeyExpired { master, lock_id } => self.check_key_expired(master, &lock_id),
            Event::Push { conn, push } => self.push(conn, push),
            Event::ExpireKey { master, resource } => self.expire_key(master, &resource),
            Event::Extend { worker, op } => self.extend_if_holding(worker, op),
            Event::CallOwned { worker, op } => self.begin_ownership_check(worker, op),
            Event::TellHolder { worker, op } => self.tell_holder(worker, op),
            Event::RunDriver { client } => self.run_driver(client),
            Event::CheckReleaseResent { lock_value } => self.check_release_resent(&lock_value),
            Event::CheckBackfill { op, misses } => self.check_backfill(op, misses),
            Event::CheckQueueEmpty { op } => self.check_queue_empty(op),
            Event::CheckMinHold { op } => self.check_min_hold(op),
            Event::CheckMaxHold { op } => self.check_max_hold(op),
            Event::CheckRestoredKeyRemoved { op } => self.check_restored_key_removed(op),
            Event::CheckRestoredKeyExpired { op } => self.check_restored_key_expired(op),
            Event::CheckFlushReported { op } => self.check_flush_reported(op),
            Event::CheckExpiry { worker, op } => self.look_at_lease(worker, op),
            Event::Wake { session } => _ = self.runnable.insert(session),
        }
    }

    /// Gives turns to the sessions until none has anything to do.
    fn run_until_stalled(&mut self) {
        while let Some(session) = self.next_turn() {
            self.turn(session);
        }
    }

    fn next_turn(&mut self) -> Option<usize> {
        self.runnable.append(&mut lock(&self.actions).woken);
        self.runnable.iter().copied().find(|&session| self.has_turn(session))
    }

    fn has_turn(&self, session: usize) -> bool {
        let slot = &self.slots[session];
        slot.is_driven && !self.is_paused(slot.client) && self.is_scheduled(session)
    }

    pub fn is_paused(&self, client: usize) -> bool {
        self.now() < self.clients[client].paused_until
    }

    /// Runs the engine in one session until it has to wait, and then applies what it did.
    pub fn turn(&mut self, session: usize) {
        self.runnable.remove(&session);
        let slot = &mut self.slots[session];
        slot.session.turn();

        self.record_rounds();
        self.apply_actions();
        self.collect_lease_events();
        self.collect_driver_releases(session);
        self.maybe_deschedule_driver(session);
        self.start_repairs();
        self.collect_operations(session);
        self.collect_extensions(session);
        self.collect_ownership_checks(session);
        self.record_end_of_turn(session);
        self.set_timer(session);
    }

    fn set_timer(&mut self, session: usize) {
        let slot = &mut self.slots[session];
        let deadline = slot.session.wait().deadline.map(|at| as_nanos(at.since_zero()));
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
}
