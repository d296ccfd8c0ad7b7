//! Checks that no bytes from the masters can make the engine panic, acquire a lock that was not granted, or read or
//! wait indefinitely.
//!
//! A real session runs over in-memory streams, in virtual time. A list of [`Step`]s describes what the masters send,
//! and an independent parser ([`frames`]) determines which replies were grants. Shared by the property test and the
//! fuzz target.

#[path = "../support/acquire.rs"]
mod acquire;
mod frames;
mod world;

use std::sync::Arc;
use std::time::Duration;

use acquire::acquire;
use futures_util::FutureExt;
use redlock::clock::Clock;
use redlock::engine::release::{Subject, release};
use redlock::engine::repair_queue::{Background, RepairQueue};
use redlock::engine::request::{Held, Request, Retry, Target};
use redlock::engine::{Session, SessionContext};
use redlock::master::endpoint::{Address, Endpoint};
use redlock::master::quarantine::Guards;
use redlock::master::shared::SharedMasters;
use redlock::quorum::majority;
use redlock::wire::script::{Grant, UnlockScript};
use tokio::sync::oneshot;
use world::{Command, Connection, World};

const TTL_MS: u64 = 10_000;
const DRIFT_MS: u64 = 102;
const TRIES: u64 = 2;
/// The number of sequential acquisitions per session. A reply to one could be mistaken for a reply to the next.
const LOCKS: usize = 2;
/// The maximum duration of a call: two rounds with their releases, and a new connection for each exchange.
const MAX_CALL: Duration = Duration::from_secs(20);
/// The limit on unsolicited bytes: 64 KiB plus one buffer.
const MAX_UNASKED: usize = 128 * 1024;
const FLOOD: usize = 200 * 1024;
/// More steps would only make the fuzzer slow.
const MAX_STEPS: usize = 100;

/// A well-behaved master's reply to a `SET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Says {
    /// OK.
    Yes,
    /// Another client holds the lock.
    No,
    /// An error.
    Error,
}

/// What a master does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Act {
    /// Send arbitrary bytes.
    Send(Vec<u8>),
    /// Send the same bytes repeatedly, a few hundred KiB in total.
    Flood(Vec<u8>),
    /// Respond to all outstanding commands.
    Answer(Says),
    /// Stop or resume responding to the handshake. Masters respond by default.
    HoldHandshake(bool),
    /// Close the connection.
    Close,
    /// Do nothing for this many milliseconds.
    Pass(u16),
}

/// An action of one master.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    /// The master's index, modulo the number of masters.
    pub(crate) master: u8,
    /// The action to perform.
    pub(crate) act: Act,
}

/// Whether each lock was acquired.
pub(crate) type Outcome = Vec<bool>;

/// Acquires and releases locks while the masters perform `steps` and then become unresponsive.
///
/// # Panics
///
/// Panics if the engine violates an invariant.
pub(crate) fn play(masters: usize, steps: &[Step]) -> Outcome {
    let mut harness = Harness::new(masters, steps);
    (0..LOCKS).map(|_| harness.lock_and_unlock()).collect()
}

/// The engine on one side, the masters and the remaining steps on the other.
struct Harness<'a> {
    world: World,
    session: Session,
    masters: usize,
    steps: std::slice::Iter<'a, Step>,
    holds_handshake: Vec<bool>,
    /// The run ID that the masters report in a handshake.
    run_id: u32,
}

/// A `Background` that never runs repairs.
struct Absent;

impl Background for Absent {
    fn run_repairs(&self) -> bool {
        true
    }

    fn poll_idle_sessions(&self) {}
}

impl<'a> Harness<'a> {
    fn new(masters: usize, steps: &'a [Step]) -> Self {
        Self::awaiting(masters, steps, Arc::default(), &Arc::default())
    }

    /// Creates a harness that does no background work after a call returns.
    fn unfinished(masters: usize) -> Self {
        Self::awaiting(masters, &[], Arc::new(RepairQueue::new(Box::new(Absent))), &Arc::default())
    }

    fn awaiting(masters: usize, steps: &'a [Step], repair_queue: Arc<RepairQueue>, guards: &Arc<Guards>) -> Self {
        let world = World::new(7);
        let endpoint = |port| Arc::new(Endpoint::new(Address::Tcp { host: "made-up".into(), port }));
        let endpoints: Vec<_> = (0..).take(masters).map(endpoint).collect();
        let shared = SharedMasters::new(&endpoints, Arc::clone(guards));
        let session = Session::new(&shared, Arc::default(), repair_queue, Arc::new(world.clone()));
        Self { world, session, masters, steps: steps.iter(), holds_handshake: vec![false; masters], run_id: 0 }
    }

    fn request(&self) -> Request {
        Request {
            target: Target::All(vec![b"r".to_vec()]),
            ttl_ms: TTL_MS,
            drift_ms: DRIFT_MS,
            quorum: majority(self.masters),
            retry: Retry::Count(TRIES),
            retry_delay: Duration::from_millis(50),
            retries_if_denied: true,
            min_hold: Duration::ZERO,
            script: Arc::new(UnlockScript::default()),
            holder: Vec::new(),
            fencing: false,
            progress: Arc::default(),
        }
    }

    fn lock_and_unlock(&mut self) -> bool {
        let request = self.request();
        let (_keep, cancel) = oneshot::channel();
        let outcome = self.call(|masters| async move { acquire(&masters, &request, cancel.fuse()).await });
        let Ok(held) = outcome else { return false };
        self.check_grant(&held);
        self.call(|masters| async move { release(&masters, &held.lock_state, Subject::Lock).await });
        true
    }

    /// Runs one operation to completion.
    fn call<T, F>(&mut self, operation: impl FnOnce(SessionContext) -> F) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        self.session.unpark();
        let start = self.world.now();
        let mut result = self.session.start(operation);
        loop {
            self.turn();
            if let Ok(value) = result.try_recv() {
                self.session.park();
                return value;
            }
            self.advance();
            assert!(self.world.now().since(start) < MAX_CALL, "the call did not return");
        }
    }

    /// Runs the engine until it stalls. Masters respond to the handshake unless a step disabled that.
    fn turn(&mut self) {
        self.session.turn();
        while (0..self.masters).any(|master| !self.holds_handshake[master] && self.greet(master)) {
            self.session.turn();
        }
        let most = self.world.most_unasked();
        assert!(most <= MAX_UNASKED, "{most} bytes were read without a request");
    }

    /// Responds to a master's next command if it is part of the handshake.
    fn greet(&self, master: usize) -> bool {
        let greet = |connection: &mut Connection| {
            let reply = connection.unanswered().filter(|command| is_handshake(command)).map(|command| {
                if command[0] == b"INFO" { info_reply(self.run_id) } else { usual_reply(command, Says::Yes) }
            });
            reply.map(|reply| connection.answer(&reply)).is_some()
        };
        self.world.open(master, greet).unwrap_or(false)
    }

    /// Performs the next step or, if none is left, advances to the engine's next deadline.
    fn advance(&mut self) {
        match self.steps.next() {
            Some(step) => self.take(step),
            None => match self.session.wait().deadline {
                Some(deadline) => self.world.advance_to(deadline),
                None => panic!("the engine waits without a deadline"),
            },
        }
    }

    fn take(&mut self, step: &Step) {
        let master = usize::from(step.master) % self.masters;
        let act = |connection: &mut Connection| match &step.act {
            Act::Send(bytes) => connection.deliver(bytes),
            Act::Flood(bytes) => connection.deliver(&bytes.repeat(FLOOD / bytes.len().max(1))),
            Act::Answer(says) => answer_all(connection, *says),
            Act::Close => connection.end(),
            Act::Pass(_) | Act::HoldHandshake(_) => {}
        };
        match step.act {
            Act::Pass(millis) => self.world.pass(Duration::from_millis(millis.into())),
            Act::HoldHandshake(holds) => self.holds_handshake[master] = holds,
            _ => _ = self.world.open(master, act),
        }
    }

    /// Checks that a quorum granted exactly this lock value, and that the validity is accurate.
    fn check_grant(&self, held: &Held) {
        let granted: Vec<bool> =
            (0..self.masters).map(|master| self.world.granted(master, &held.lock_state.lock_value)).collect();
        let believed: Vec<bool> = held.votes.iter().map(|vote| *vote == Ok(Grant::Granted)).collect();
        assert!(believed.iter().zip(&granted).all(|(believed, is)| *is || !believed), "{believed:?}, but {granted:?}");
        assert!(believed.into_iter().filter(|&vote| vote).count() >= majority(self.masters), "no quorum: {granted:?}");
        let left = Duration::from_millis(TTL_MS - DRIFT_MS)
            .saturating_sub(self.world.asked_since(&held.lock_state.lock_value))
            .as_millis();
        assert!(held.validity_ms > 0 && u128::from(held.validity_ms) <= left, "{} of {left} ms", held.validity_ms);
    }
}

/// Tests in which the order of events matters.
#[cfg(test)]
mod order;

#[cfg(test)]
mod dialogs;

#[cfg(test)]
mod held;

#[cfg(test)]
mod safety;

/// Whether a command is part of the connection handshake.
fn is_handshake(command: &Command) -> bool {
    match command[0].as_slice() {
        b"HELLO" | b"AUTH" | b"SELECT" | b"CLIENT" | b"INFO" => true,
        b"EVAL" | b"EVALSHA" => command[2] == b"0",
        _ => false,
    }
}

fn answer_all(connection: &mut Connection, says: Says) {
    while let Some(reply) = connection.unanswered().map(|command| usual_reply(command, says)) {
        connection.answer(&reply);
    }
}

/// Returns the reply that Redis would send.
fn usual_reply(command: &Command, says: Says) -> Vec<u8> {
    match (command[0].as_slice(), says) {
        (b"HELLO", _) => b"%2\r\n$7\r\nversion\r\n$5\r\n8.2.3\r\n$4\r\nrole\r\n$6\r\nmaster\r\n".to_vec(),
        (b"INFO", _) => info_reply(0),
        (_, Says::Error) => b"-NOSCRIPT No matching script\r\n".to_vec(),
        (b"SET" | b"SELECT" | b"AUTH" | b"CLIENT", Says::Yes) => b"+OK\r\n".to_vec(),
        (b"EVAL" | b"EVALSHA", says) => format!(":{}\r\n", u8::from(says == Says::Yes)).into_bytes(),
        _ => b"$-1\r\n".to_vec(),
    }
}

fn info_reply(run_id: u32) -> Vec<u8> {
    let text = format!("run_id:{run_id}");
    format!("${}\r\n{text}\r\n", text.len()).into_bytes()
}

/// Decodes fuzzer input into a number of masters and their steps.
pub(crate) fn decode(data: &[u8]) -> (usize, Vec<Step>) {
    let mut bytes = data.iter().copied();
    let masters = 1 + usize::from(bytes.next().unwrap_or_default() % 5);
    let steps = std::iter::from_fn(|| {
        let code = bytes.next()?;
        let mut take = || -> Vec<u8> {
            let count = bytes.next().unwrap_or_default().into();
            bytes.by_ref().take(count).collect()
        };
        let act = match code >> 3 & 15 {
            0 => Act::Answer(Says::Yes),
            1 => Act::Answer(Says::No),
            2 => Act::Answer(Says::Error),
            3 => Act::HoldHandshake(true),
            4 => Act::HoldHandshake(false),
            5 => Act::Close,
            6 => Act::Flood(take()),
            7 => Act::Pass(u16::from(bytes.next().unwrap_or_default()) * 4),
            _ => Act::Send(take()),
        };
        Some(Step { master: code & 7, act })
    });
    (masters, steps.take(MAX_STEPS).collect())
}
