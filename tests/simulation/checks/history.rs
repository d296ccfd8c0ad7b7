//! The oracle, which checks the invariants against the true time and against what the masters actually did.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use redlock::engine::release::ReleaseReply;
use redlock::engine::request::{Held, Progress, Request, Retry, Role, Vote};
use redlock::engine::shared_lease::SharedLease;
use redlock::lock_state::LockState;
use redlock::wire::script::Release;
use redlock::wire::shared::MARKER;

use crate::simulation::checks::Violation;
use crate::simulation::checks::queue::Refreshes;
use crate::simulation::checks::replies::is_mismatched_reply;
use crate::simulation::checks::safety::Holder;
use crate::simulation::client::driver::parse_extend;
use crate::simulation::faults::Fault;
use crate::simulation::host::lock;
use crate::simulation::network::{Conn, parse_acquire};
use crate::simulation::plan::Sharing;
use crate::simulation::server::master::{CommandEffect, Kind, RELEASED};
use crate::simulation::server::queue_script::QueueCall;
use crate::simulation::server::read_lock_script::ReadLockCall;
use crate::simulation::server::resp::Command;
use crate::simulation::time::{MS, Nanos, SECOND};
use crate::simulation::world::{Event, Node, World};

/// A lock operation, from the start of the acquisition until the release completes.
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct Op {
    pub worker: usize,
    pub client: usize,
    /// The acquiring session. Once a thread has to wait, this is the driver's session.
    pub session: usize,
    /// The driver's total delay when it began to wait for the lock.
    pub driver_delay_before: Option<Nanos>,
    /// The names of its lock, or all permits of its semaphore.
    pub wanted: Vec<Vec<u8>>,
    /// Equal to `wanted` until the operation selects a permit.
    pub resources: Vec<Vec<u8>>,
    pub role: Option<Role>,
    pub retry: Retry,
    /// The interval spent waiting for the lock.
    pub wait: Range<Nanos>,
    pub min_hold_ms: u64,
    pub is_released_by_key: bool,
    pub ttl_ms: u64,
    pub fenced: bool,
    pub progress: Arc<Progress>,
    pub began: Nanos,
    pub began_local: Nanos,
    pub paused_before: Nanos,
    pub bound: Nanos,
    pub is_running: bool,
    /// Whether the acquisition is still undecided.
    pub is_waiting: bool,
    pub is_cancelled: bool,
    pub is_contended: bool,
    pub is_connected: bool,
    /// How long the data queued ahead of the release needed to arrive.
    pub backlog: Nanos,
    pub keys: Vec<Vec<u8>>,
    /// The number of actions by holders of these resources during the wait.
    pub changes: u64,
    /// When the last attempt started, or the call returned.
    pub last_tried: Nanos,
}

impl Op {
    pub const fn is_reader(&self) -> bool {
        matches!(self.role, Some(Role::Reader | Role::NestedReader))
    }

    pub fn overlaps(&self, resources: &[Vec<u8>]) -> bool {
        self.wanted.iter().any(|resource| resources.contains(resource))
    }
}

/// One attempt, which has its own lock value.
#[derive(Default)]
pub struct Round {
    pub op: usize,
    pub began: Nanos,
    /// By master and resource.
    pub facts: BTreeMap<(usize, Vec<u8>), Facts>,
    pub conns: Vec<usize>,
    /// The session and its turn when the attempt was found to be decided.
    pub decided: Option<(usize, u64)>,
    pub granted: bool,
    /// When the key expires on each master.
    pub kept_until: BTreeMap<usize, Nanos>,
}

/// An attempt that the engine has just begun.
struct BegunRound {
    op: usize,
    lock_state: Arc<LockState>,
}

/// Tells the oracle which lock values one call generates.
///
/// A `SET` does not show which call it belongs to, and a full send buffer can delay it until after that call.
pub struct Observer {
    op: usize,
    progress: Arc<Progress>,
    begun: Arc<Mutex<Vec<BegunRound>>>,
}

impl Observer {
    /// Runs `call`, and looks for a new attempt after each poll.
    pub async fn run<T>(self, call: impl Future<Output = T>) -> T {
        let mut call = Box::pin(call);
        poll_fn(|cx| {
            let result = call.as_mut().poll(cx);
            if let Some(lock_state) = lock(&self.progress.latest_lock).take() {
                lock(&self.begun).push(BegunRound { op: self.op, lock_state });
            }
            result
        })
        .await
    }
}

/// What a master actually did with a lock value.
#[derive(Debug, Default, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct Facts {
    pub granted: bool,
    pub refused: bool,
    pub shown: bool,
    pub released: bool,
    pub absent: bool,
    /// Whether the master granted the lock after executing its release.
    pub granted_late: bool,
    pub extended: bool,
    pub taken: bool,
    pub not_there: bool,
    /// When the master last granted the lock.
    pub granted_at: Nanos,
}

/// The simulator's observations, and the invariant violations.
pub struct History {
    pub violations: BTreeMap<Violation, String>,
    pub acquisitions: u64,
    pub contended: u64,
    /// How many acquisitions had a fencing token, and how many of those needed only one proposal.
    pub tokens: u64,
    pub first_proposal_tokens: u64,
    pub extensions: u64,
    pub losses: u64,
    pub commands: u64,
    /// The total time from call to acquisition.
    pub waited: Nanos,
    pub ops: Vec<Op>,
    pub rounds: BTreeMap<Vec<u8>, Round>,
    /// The attempts that began in the current turn.
    begun: Arc<Mutex<Vec<BegunRound>>>,
    pub holders: Vec<Holder>,
    /// How often the data of the masters may have changed, except by time alone.
    pub changes: u64,
    /// The greatest token granted so far, by resource.
    pub greatest: BTreeMap<Vec<u8>, u64>,
    pub quiet_since: BTreeMap<Vec<u8>, Nanos>,
    /// When an operator last deleted a lock.
    pub deleted: BTreeMap<Vec<u8>, Nanos>,
    /// Until when a master keeps a key, and when it last had any of a resource.
    pub due: BTreeMap<(usize, Vec<u8>, Vec<u8>), Nanos>,
    pub busy: BTreeMap<(usize, Vec<u8>), Nanos>,
    /// The refreshes in each queue since a waiter last left it.
    pub refreshed: BTreeMap<Vec<u8>, Refreshes>,
    /// In the current turn: the releases that were written, and the attempts that failed.
    releases: Vec<(usize, Vec<u8>)>,
    pub failed: BTreeSet<Vec<u8>>,
}

impl History {
    pub fn new() -> Self {
        Self {
            violations: BTreeMap::new(),
            acquisitions: 0,
            losses: 0,
            commands: 0,
            waited: 0,
            contended: 0,
            tokens: 0,
            first_proposal_tokens: 0,
            extensions: 0,
            ops: Vec::new(),
            rounds: BTreeMap::new(),
            begun: Arc::default(),
            holders: Vec::new(),
            changes: 0,
            greatest: BTreeMap::new(),
            quiet_since: BTreeMap::new(),
            deleted: BTreeMap::new(),
            due: BTreeMap::new(),
            busy: BTreeMap::new(),
            refreshed: BTreeMap::new(),
            releases: Vec::new(),
            failed: BTreeSet::new(),
        }
    }

    /// How many operations have begun so far.
    pub fn operations(&self) -> usize {
        self.ops.len()
    }

    pub fn ttl_ms(&self, op: usize) -> u64 {
        self.ops[op].ttl_ms
    }

    /// Gives an operation more time.
    pub fn allow(&mut self, op: usize, longer: Nanos) {
        self.ops[op].bound += longer;
    }

    /// Until when an acquired lock keeps other clients out of this resource.
    pub fn granted_until(&self, resource: &Vec<u8>) -> Nanos {
        let is_of_it = |round: &&Round| round.granted && self.ops[round.op].resources.contains(resource);
        self.rounds.values().filter(is_of_it).flat_map(|round| round.kept_until.values().copied()).max().unwrap_or(0)
    }

    /// Returns the observer for the call of `op`.
    pub fn observer(&self, op: usize) -> Observer {
        Observer { op, progress: Arc::clone(&self.ops[op].progress), begun: Arc::clone(&self.begun) }
    }
}

impl World {
    pub fn begin_operation(&mut self, worker: usize, session: usize, request: &Request, bound: Nanos) -> usize {
        let (resources, ttl_ms, fenced) = (request.target.names().to_vec(), request.ttl_ms, request.fencing);
        let op = self.history.ops.len();
        let client = self.slots[session].client;
        let others = self.history.ops.iter_mut().filter(|other| other.is_running && other.overlaps(&resources));
        let competing = others.map(|other| other.is_contended = true).count() > 0;
        let is_held = |resource: &Vec<u8>| self.nodes.iter().any(|node| node.master.holder(resource).is_some());
        let held = resources.iter().any(is_held);
        let quiet = resources.iter().filter_map(|resource| self.history.quiet_since.get(resource)).max();
        let quiet = quiet.copied().unwrap_or(0);
        let restless = quiet > 0 && self.now() < quiet + 4 * self.plan.longest_delay();
        let is_contended = competing || held || restless;
        let is_connected = self.is_connected(session);
        self.history.ops.push(Op {
            worker,
            client,
            session,
            driver_delay_before: None,
            wanted: resources.clone(),
            resources,
            role: request.target.role(),
            retry: request.retry,
            wait: self.now()..Nanos::MAX,
            min_hold_ms: 0,
            is_released_by_key: false,
            ttl_ms,
            fenced,
            progress: Arc::clone(&request.progress),
            began: self.now(),
            began_local: self.clients[client].clock.monotonic(),
            paused_before: self.clients[client].total_paused,
            bound,
            is_running: true,
            is_waiting: true,
            is_cancelled: false,
            is_contended,
            is_connected,
            backlog: 0,
            keys: Vec::new(),
            changes: 0,
            last_tried: self.now(),
        });
        self.log(|| format!("worker {worker} locks, op {op}"));
        op
    }

    /// The driver takes over a lock that a thread has to wait for.
    pub fn record_moved_to_driver(&mut self, op: usize, session: usize) {
        let driver_delay_before = self.past_driver_delay(self.history.ops[op].client);
        let is_connected = self.is_connected(session);
        let entry = &mut self.history.ops[op];
        (entry.session, entry.driver_delay_before, entry.is_connected) =
            (session, Some(driver_delay_before), is_connected);
        self.log(|| format!("op {op} is waited for in session {session}"));
    }

    /// Whether a session has sent a lock to every master over its current connection.
    fn is_connected(&self, session: usize) -> bool {
        let is_used = |conn: &Conn| conn.session == session && conn.is_open && !conn.set.is_empty();
        (0..self.nodes.len()).all(|master| self.conns.iter().any(|conn| conn.master == master && is_used(conn)))
    }

    /// Whether a release in this session can proceed without connecting or resending an uncached script.
    fn is_ready(&self, session: usize) -> bool {
        let compares = |conn: &Conn| self.nodes[conn.master].master.kind == Kind::Valkey9;
        // In an unshared session, commands and their replies are sequential.
        let is_answered = |conn: &Conn| !conn.released.is_empty() && conn.answered.len() > conn.released.len();
        let is_shared = self.clients[self.slots[session].client].plan.sharing == Sharing::Loop;
        let mut conns = self.conns.iter().filter(|conn| conn.session == session && conn.is_open);
        self.is_connected(session) && conns.all(|conn| compares(conn) || (!is_shared && is_answered(conn)))
    }

    /// The lock of `op` is about to be released in `session`.
    pub fn record_unlocking(&mut self, op: usize, session: usize) {
        self.history.ops[op].is_connected = self.is_ready(session);
        let arrivals = self
            .conns
            .iter()
            .filter(|conn| conn.session == session && conn.is_open)
            .map(|conn| conn.last_arrival_at_master);
        let arrived_by = self.now() + self.plan.longest_delay();
        let is_slow = self.plan.max_fragment_bytes < usize::MAX; // only bytes that arrive in pieces queue up
        self.history.ops[op].backlog = arrivals.max().filter(|_| is_slow).unwrap_or(0).saturating_sub(arrived_by);
    }

    /// The release of the lock of `op` begins.
    pub fn restart_operation(&mut self, op: usize, bound: Nanos) {
        let (now, client) = (self.now(), self.history.ops[op].client);
        let (began_local, paused_before) = (self.clients[client].clock.monotonic(), self.clients[client].total_paused);
        let entry = &mut self.history.ops[op];
        (entry.began, entry.began_local, entry.paused_before, entry.bound) = (now, began_local, paused_before, bound);
        let worker = entry.worker;
        self.record_change(op);
        self.log(|| format!("worker {worker} unlocks, op {op}"));
    }

    /// Records a cancellation. The call returns once everything it may have acquired is released.
    pub fn record_cancelled(&mut self, op: usize) {
        let release_bound = self.release_bound();
        let entry = &mut self.history.ops[op];
        let clock = &self.clients[entry.client].clock;
        entry.is_cancelled = true;
        entry.bound = entry.bound.min(clock.monotonic() - entry.began_local + release_bound);
    }

    /// The engine wrote a command.
    pub fn record_written(&mut self, conn: usize, request: &Command) {
        if let Some(call) = QueueCall::of(request) {
            return self.check_refresh(&call);
        }
        if let Some((resource, key, ttl_ms)) = parse_acquire(request) {
            return self.record_set(conn, resource, key, ttl_ms);
        }
        if let Some(key) = parse_extend(request) {
            return self.record_extending(conn, key);
        }
        let words: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        let (resource, key) = match (ReadLockCall::of(request), &*words) {
            (Some(ReadLockCall { action: b"leave", lock, key, .. }), _) => (lock, key),
            (
                None,
                &([b"DELIFEQ", resource, key]
                | [b"EVAL" | b"EVALSHA", _, b"1", resource, key]
                | [b"EVAL" | b"EVALSHA", _, b"1", resource, key, _]),
            ) => (resource, key),
            _ => return,
        };
        if !self.undoes_backfill(conn, resource, key) {
            self.check_overtaken(conn, resource, key);
        }
        self.conns[conn].released.push((resource.to_vec(), key.to_vec()));
        self.history.releases.push((conn, key.to_vec()));
    }

    fn record_set(&mut self, conn: usize, resource: &[u8], key: &[u8], ttl_ms: u64) {
        let session = self.conns[conn].session;
        let turn = self.slots[session].turns;
        let Some(round) = self.history.rounds.get_mut(key) else {
            return self
                .violation(Violation::SetAfterDecision, &format!("SET {} for no operation", key.escape_ascii()));
        };
        round.conns.push(conn);
        let (op, granted) = (round.op, round.granted);
        let is_after = |(at, decided)| at != session || decided < turn;
        let late = round.decided.is_some_and(is_after) && !self.may_delay_writes(conn);
        self.conns[conn].set.push((resource.to_vec(), key.to_vec()));
        let was_released_earlier = self.was_released_earlier(op);
        if late && !(granted && self.may_backfill(op) && !was_released_earlier) {
            let violation = match granted {
                true if was_released_earlier => Violation::ExtendedAfterRelease,
                true => Violation::Revived,
                false => Violation::SetAfterDecision,
            };
            self.violation(violation, &format!("SET {} on connection {conn}", key.escape_ascii()));
        } else if late && ttl_ms > self.max_backfill_ttl_ms(op) {
            let what = format!("SET {} for {ttl_ms} ms on connection {conn}", key.escape_ascii());
            self.violation(Violation::BackfillTtlTooLong, &what);
        }
    }

    /// Records the attempts that began in this turn. Must precede the commands that the turn wrote.
    pub fn record_rounds(&mut self) {
        let begun = std::mem::take(&mut *lock(&self.history.begun));
        for BegunRound { op, lock_state } in begun {
            self.begin_round(op, &lock_state);
        }
    }

    /// Starts a new attempt, which implies that the call's previous attempt failed.
    fn begin_round(&mut self, op: usize, lock_state: &LockState) {
        let now = self.now();
        self.log(|| format!("op {op} attempts with {}", lock_state.key.escape_ascii()));
        self.history.rounds.insert(lock_state.key.clone(), Round { op, began: now, ..Round::default() });
        self.check_wait(op);
        if let Some(previous) = self.history.ops[op].keys.last() {
            self.record_failed(previous.clone());
        }
        let entry = &mut self.history.ops[op];
        entry.last_tried = now;
        entry.keys.push(lock_state.key.clone());
        if self.plan.is_semaphore {
            entry.resources.clone_from(&lock_state.resources);
        }
    }

    fn record_failed(&mut self, key: Vec<u8>) {
        // If a background release finds the script cache flushed, the driver has to resend it.
        let was_flushed =
            self.plan.faults.iter().any(|(at, fault)| *at <= self.now() && matches!(fault, Fault::FlushScripts { .. }));
        let at = self.now() + if was_flushed { self.time_to_tidy() } else { 12 * self.plan.longest_delay() };
        self.schedule(at, Event::CheckKeyGone { key: key.clone() });
        let at = self.now() + SECOND + 2 * self.completion_bound();
        self.schedule(at, Event::CheckReleaseResent { key: key.clone() });
        self.history.failed.insert(key);
    }

    /// Records what was decided in a turn, and checks that failed attempts are being released.
    pub fn end_turn(&mut self, session: usize) {
        let turn = self.slots[session].turns;
        let releases = std::mem::take(&mut self.history.releases);
        let failed = std::mem::take(&mut self.history.failed);
        // A release just before a connection is closed does not mean that the round is decided.
        let decided = releases.into_iter().filter(|(conn, _)| self.conns[*conn].is_open).map(|(_, key)| key);
        for key in decided.chain(failed.iter().cloned()) {
            if let Some(round) = self.history.rounds.get_mut(&key) {
                round.decided.get_or_insert((session, turn));
            }
        }
        for key in &failed {
            self.check_followed(key);
        }
    }

    /// A master ran a command.
    pub fn record_done(&mut self, conn: usize, effect: &CommandEffect) {
        self.history.commands += 1;
        let master = self.conns[conn].master;
        let (resource, key, note): (_, _, fn(&mut Facts)) = match effect {
            CommandEffect::Set { resource, key, granted: true, ttl_ms } => {
                self.record_kept(master, resource, key, *ttl_ms);
                (resource, key, |facts| (facts.granted, facts.granted_late) = (true, facts.absent || facts.released))
            }
            CommandEffect::Set { resource, key, granted: false, .. } => (resource, key, |facts| facts.refused = true),
            CommandEffect::Get { resource, value: Some(key) } => (resource, key, |facts| facts.shown = true),
            CommandEffect::Extended { resource, key, found: Some(found), ttl_ms } if found == key => {
                self.record_kept(master, resource, key, *ttl_ms);
                (resource, key, |facts| facts.extended = true)
            }
            CommandEffect::Extended { resource, key, found: Some(found), .. }
                if found.strip_suffix(RELEASED) != Some(key) =>
            {
                (resource, key, |facts| facts.taken = true)
            }
            CommandEffect::Extended { resource, key, .. } => (resource, key, |facts| facts.not_there = true),
            CommandEffect::Released { resource, key, gone: true } => {
                self.record_busy(master, resource, key, self.now());
                (resource, key, |facts| facts.released = true)
            }
            CommandEffect::Shortened { resource, key, ttl_ms } => {
                self.record_kept(master, resource, key, *ttl_ms);
                (resource, key, |facts| facts.released = true)
            }
            CommandEffect::Released { resource, key, gone: false } => (resource, key, |facts| facts.absent = true),
            CommandEffect::Get { value: None, .. } | CommandEffect::Refused | CommandEffect::Other => return,
        };
        let now = self.now();
        if let Some(round) = self.history.rounds.get_mut(key) {
            let facts = round.facts.entry((master, resource.clone())).or_default();
            note(facts);
            if matches!(effect, CommandEffect::Set { granted: true, .. }) {
                facts.granted_at = now;
            }
        }
    }

    /// Whether a master has had this lock value for this resource since before `since`.
    pub fn has_had(&self, master: usize, resource: &[u8], key: &[u8], since: Nanos) -> bool {
        let facts = self.history.rounds.get(key).and_then(|round| round.facts.get(&(master, resource.to_vec())));
        self.nodes[master].master.has(resource, key) && facts.is_none_or(|facts| facts.granted_at <= since)
    }

    /// Records that a master stores a key with the requested TTL.
    fn record_kept(&mut self, master: usize, resource: &[u8], key: &[u8], ttl_ms: u64) {
        // This allows for the slowest possible clock, and 2 ms for rounding.
        let at = self.now() + ttl_ms * MS / 1000 * 1006 + 2 * MS;
        self.history.due.insert((master, resource.to_vec(), key.to_vec()), at);
        self.record_busy(master, resource, key, at);
        self.schedule(at, Event::CheckKeyExpired { master, resource: resource.to_vec(), key: key.to_vec() });
    }

    fn record_busy(&mut self, master: usize, resource: &[u8], key: &[u8], until: Nanos) {
        let node = &self.nodes[master].master;
        let of_readers = node.held_until(resource).filter(|_| node.value(resource) == Some(MARKER));
        self.history.busy.insert((master, resource.to_vec()), until.max(of_readers.unwrap_or(0)));
        self.history.rounds.get_mut(key).map(|round| round.kept_until.insert(master, until));
    }

    /// Records an acquisition. From now on, the client believes that it holds the lock.
    pub fn record_granted(&mut self, op: usize, held: &Held, lease: &Arc<SharedLease>) {
        let key = &held.lock_state.key;
        self.hash_result(&(op, held.validity_ms, key));
        self.log(|| format!("op {op}: ACQUIRED {} for {} ms", key.escape_ascii(), held.validity_ms));
        self.history.acquisitions += 1;
        self.history.waited += self.now() - self.history.ops[op].began;
        self.end_wait(op);
        let entry = &self.history.ops[op];
        self.history.contended += u64::from(entry.is_contended);
        self.schedule_queue_check(op);
        self.check_turn(op);
        self.check_gate(op);
        self.record_change(op);
        self.check_deadline(op);
        self.check_votes(op, key, &held.votes);
        self.check_at_once(op, true);
        self.check_token(op, key, held.token);
        if let Some(round) = self.history.rounds.get_mut(key) {
            round.granted = true;
            let session = self.history.ops[op].session;
            round.decided.get_or_insert((session, self.slots[session].turns));
        }
        self.check_validity(op, held.validity_ms, held.expires_at);
        self.schedule(self.now(), Event::CheckBackfill { op, lacking: Vec::new() });
        self.add_holder(op, lease);
    }

    /// Records a failed acquisition.
    pub fn record_refused(&mut self, op: usize, votes: &[Vote]) {
        self.hash_result(&(op, votes.len()));
        self.log(|| format!("op {op}: failed {votes:?}"));
        self.check_wait(op);
        self.end_wait(op);
        self.schedule_queue_check(op);
        self.check_deadline(op);
        self.check_asked(op, votes);
        if let Some(key) = self.history.ops[op].keys.last().cloned() {
            // If a timeout cut the last attempt short, the votes are from the previous one.
            if self.plan.timeout.is_none() && !self.plan.is_semaphore {
                self.check_votes(op, &key, votes);
            }
            self.record_failed(key);
        }
        self.check_at_once(op, false);
        self.end_operation(op);
    }

    /// A lock was released.
    pub fn record_unlocked(&mut self, op: usize, key: &[u8], replies: &[ReleaseReply]) {
        self.hash_result(&(op, replies.len()));
        self.log(|| format!("op {op}: unlocked {replies:?}"));
        self.check_deadline(op);
        // If the first replies disagree, or one is from a backfilled master, a lease waits for the master that decides
        // whether it was lost.
        let is_split = replies.contains(&Ok(Release::Absent)) && replies.contains(&Ok(Release::Released));
        if !(is_split && self.was_released_earlier(op)) {
            self.check_held_up(op);
        }
        for (master, reply) in replies.iter().enumerate() {
            if !self.history.rounds.contains_key(key) {
                continue;
            }
            let facts = self.facts_of(op, key, master);
            let is_true = match reply {
                Ok(Release::Released) => facts.iter().all(|facts| facts.released),
                Ok(Release::Absent) => facts.iter().any(|facts| facts.absent),
                Err(error) => !is_mismatched_reply(error),
            };
            if !is_true {
                let what = format!("master {master}: wrong release result {reply:?}: {facts:?}");
                self.violation(Violation::WrongReply, &what);
            }
        }
        self.end_operation(op);
        // The driver repairs what the caller did not wait for.
        let is_left = replies.iter().any(Result::is_err);
        let at = self.now() + if is_left { self.time_to_tidy() } else { 12 * self.plan.longest_delay() };
        self.schedule(at, Event::CheckKeyGone { key: key.to_vec() });
        // The key does not come back either.
        self.schedule(at + self.plan.ttl_ms * MS / 2, Event::CheckKeyGone { key: key.to_vec() });
        // If another client released the lock, the holder still backfills masters that recover.
        for looks in 0..if self.plan.is_released_by_others { 3 } else { 1 } {
            let at = self.now() + (1 + 2 * looks) * SECOND + 2 * self.completion_bound();
            self.schedule(at, Event::CheckReleaseResent { key: key.to_vec() });
        }
    }

    /// What a master actually did with a lock value, for each resource of an operation.
    pub fn facts_of(&self, op: usize, key: &[u8], master: usize) -> Vec<Facts> {
        let facts = self.history.rounds.get(key).map(|round| &round.facts);
        let fact = |resource: &Vec<u8>| facts?.get(&(master, resource.clone())).cloned();
        self.history.ops[op].resources.iter().map(|resource| fact(resource).unwrap_or_default()).collect()
    }

    /// Whether each master has executed the `SET` of all resources with this lock value.
    pub fn masters_set(&self, op: usize, key: &[u8]) -> Vec<bool> {
        (0..self.nodes.len()).map(|master| self.facts_of(op, key, master).iter().all(|facts| facts.granted)).collect()
    }

    /// How many masters have all resources with this lock value.
    pub fn masters_with(&self, resources: &[Vec<u8>], key: &[u8]) -> usize {
        let has = |node: &Node, resource: &Vec<u8>| node.master.has(resource, key);
        self.nodes.iter().filter(|node| resources.iter().all(|resource| has(node, resource))).count()
    }

    fn end_operation(&mut self, op: usize) {
        let now = self.now();
        let entry = &mut self.history.ops[op];
        (entry.is_running, entry.last_tried) = (false, now);
        for resource in &entry.wanted {
            self.history.quiet_since.insert(resource.clone(), now);
        }
    }

    /// An operator deletes a lock. A client that had it, or was about to get it, is no longer checked.
    pub fn record_deleted(&mut self, resource: Vec<u8>) {
        self.history.holders.retain(|holder| !holder.resources.contains(&resource));
        let waits = |op: &Op| op.is_waiting && op.wanted.contains(&resource);
        // All waiters retry concurrently, and each failed attempt wakes the others.
        let count = self.history.ops.iter().filter(|op| waits(op)).count() as u64;
        self.history.ops.iter_mut().filter(|op| waits(op)).for_each(|op| op.changes += count);
        self.history.deleted.insert(resource, self.now());
    }
}
