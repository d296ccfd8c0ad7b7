//! The operations over N masters as plain `async fn`s, and the session that runs them.

pub mod acquire;
pub mod contention;
pub mod extend;
mod fanout;
mod fencing;
pub mod inspect;
pub mod owed;
mod queue;
pub mod release;
pub mod renew;
pub mod settle;
#[cfg(test)]
mod tests;
mod waiting;
mod watch;

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join_all, select};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use crate::clock::Instant;
use crate::engine::acquire::Vote;
use crate::engine::contention::ContentionTracker;
use crate::engine::owed::Owed;
use crate::engine::waiting::Neighbours;
use crate::error::Error;
use crate::key::{self, Key};
use crate::master::Master;
use crate::master::connection::{Connection, SentClaim};
use crate::master::endpoint::Endpoint;
use crate::master::health::Health;
use crate::quorum::{self, Verdict};
use crate::runtime::{Effects, Executor, Handle, Wait, lock};
use crate::wire::script::{self, BadReply, Grant, Reply};

/// The masters of one session.
#[derive(Debug)]
pub struct Masters {
    list: Vec<Arc<Master>>,
    handle: Handle,
    neighbours: Mutex<HashMap<Vec<u8>, Weak<Neighbours>>>,
    contention: Arc<ContentionTracker>,
    owed: Arc<Owed>,
    me: Weak<Self>,
    renewals: Semaphore,
    /// Whether the process ends after this call. Then the call also finishes what a quorum has decided.
    is_last_call: AtomicBool,
}

impl Deref for Masters {
    type Target = [Arc<Master>];

    fn deref(&self) -> &Self::Target {
        &self.list
    }
}

impl Masters {
    /// The timers, the tasks and the outside world of this session.
    #[must_use]
    pub const fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Notes whether the process ends after this call. If it does, the call returns only after the other masters have
    /// the decision of the quorum, too, unless they are much slower.
    pub fn expect_last_call(&self, is_last_call: bool) {
        self.is_last_call.store(is_last_call, Ordering::Relaxed);
    }

    /// Returns a key that no other client has.
    #[must_use]
    pub fn fresh_key(&self) -> Key {
        key::generate(|bytes| self.handle.effects().fill_random(bytes))
    }

    /// Waits until the masters may be asked to renew one more lease. Waiting tasks continue in the order in which they
    /// came.
    async fn may_renew(&self) -> Option<SemaphorePermit<'_>> {
        self.renewals.acquire().await.ok()
    }

    /// The longest time that a round waits for masters that do not answer.
    fn round_timeout(&self, ttl_ms: u64) -> Duration {
        let allowed = self.iter().map(|master| master.answer_timeout()).max();
        quorum::round_timeout(ttl_ms, allowed.unwrap_or_default())
    }

    /// The longest TTL of any lock, as far as known.
    fn longest_ttl(&self) -> Duration {
        self.first().map(|master| master.longest_ttl()).unwrap_or_default()
    }

    /// Whether there is no quorum without suspect masters.
    fn needs_suspects(&self, quorum: usize) -> bool {
        self.iter().filter(|master| master.is_well()).count() < quorum
    }

    /// Waits for the slower masters if the process ends after this call, since nothing else would tell them the
    /// decision. They have as much time again as the quorum took since `start`, but at least [`LEAST_FINISH`] and at
    /// most [`LONGEST_FINISH`].
    async fn finish(&self, start: Instant, rest: impl Future<Output = ()>) {
        if self.is_last_call.load(Ordering::Relaxed) {
            let took = self.handle.now().since(start);
            select(pin!(rest), self.handle.sleep(took.clamp(LEAST_FINISH, LONGEST_FINISH))).await;
        }
    }

    /// Which masters a round that needs `quorum` of them asks and waits for, including connections that must be made
    /// first.
    ///
    /// If there is no quorum without suspect masters, these are all masters, since only an answer shows that a master
    /// is well again. Otherwise a suspect master is left out until it is its turn.
    fn awaited(&self, quorum: usize) -> Vec<bool> {
        let all = self.needs_suspects(quorum);
        self.iter().map(|master| all || master.is_due()).collect()
    }

    /// The calls of this session that wait for these resources.
    fn neighbours(&self, resources: &[Vec<u8>]) -> Arc<Neighbours> {
        let mut all = lock(&self.neighbours);
        if all.len() == all.capacity() {
            all.retain(|_, neighbours| neighbours.strong_count() > 0);
        }
        let neighbours = all.entry(queue_name(resources).into_owned()).or_default();
        neighbours.upgrade().unwrap_or_else(|| {
            let fresh = Arc::default();
            *neighbours = Arc::downgrade(&fresh);
            fresh
        })
    }

    /// Counts the caller among those in this process who wait for these resources.
    fn join(&self, resources: &[Vec<u8>]) -> contention::WaiterGuard {
        self.contention.join(&queue_name(resources), self.handle.now())
    }

    /// Whether others are known to wait for these resources.
    fn is_contended(&self, resources: &[Vec<u8>]) -> bool {
        self.contention.is_contended(&queue_name(resources), self.handle.now())
    }

    /// The answers that the masters would probably give to a call that has never asked them, since others were ahead of
    /// it.
    fn presumed(&self) -> Vec<Vote> {
        self.iter().map(|master| master.failure().map_or(Ok(Grant::Refused), Err)).collect()
    }

    /// Completes the answers of a round for error messages. If a master was not needed, this returns its last known
    /// failure, since the caller may want to know why there was no quorum. If the round ended undecided, a master that
    /// has not answered yet has timed out.
    fn explained<T>(&self, verdict: Verdict, replies: Vec<Result<T, Error>>) -> Vec<Result<T, Error>> {
        let explained = |(master, one): (&Arc<Master>, Result<T, Error>)| match one {
            Err(Error::NotAwaited) if verdict == Verdict::Open => Err(Error::Timeout),
            Err(error @ (Error::NotAwaited | Error::NotSent)) => Err(master.failure().unwrap_or(error)),
            replies => replies,
        };
        self.iter().zip(replies).map(explained).collect()
    }

    /// The master that all contenders for these resources ask first, in all processes. If that master is suspect, it is
    /// the next one. Returns `None` if too few masters are well: then a round cannot wait for one master before it asks
    /// the others.
    ///
    /// Callers whose sets of names overlap only in part may start at different masters and split the votes repeatedly.
    /// After [`MOST_SPLITS`] such `splits`, the first master is the same for all names.
    fn first_master(&self, resources: &[Vec<u8>], quorum: usize, splits: usize) -> Option<usize> {
        let hash = if splits < MOST_SPLITS { fnv1a(least_of(resources)) } else { 0 };
        let first = usize::try_from(hash % self.len().max(1) as u64).unwrap_or_default();
        let mut in_turn = (0..self.len()).map(|step| (first + step) % self.len());
        in_turn.find(|&index| self[index].is_well()).filter(|_| !self.needs_suspects(quorum))
    }
}

/// The least of some resources. Sets that overlap often have it in common.
fn least_of(resources: &[Vec<u8>]) -> &[u8] {
    resources.iter().min().map_or(&[], Vec::as_slice)
}

/// The name of the queue for these resources, in whatever order they are given: the resource itself, or the least of
/// several, and a hash of all. In a common queue, a caller would wait for a free lock behind one that also wants a lock
/// that is held.
fn queue_name(resources: &[Vec<u8>]) -> Cow<'_, [u8]> {
    if let [only] = resources {
        return Cow::Borrowed(only);
    }
    let mut sorted: Vec<&[u8]> = resources.iter().map(Vec::as_slice).collect();
    sorted.sort_unstable();
    let hash = fnv1a(&sorted.join(&0));
    [least_of(resources), format!("::{hash:016x}").as_bytes()].concat().into()
}

/// How many rounds of one call may end with a grant from the first master but without a quorum. After that, the call
/// asks another master first.
const MOST_SPLITS: usize = 2;

/// How much time the masters that were slower than the quorum get in the last call of a process.
const LEAST_FINISH: Duration = Duration::from_millis(10);
const LONGEST_FINISH: Duration = Duration::from_millis(100);

/// How many resources of one claim are asked for at once, at most. The rest follows only after these have answered, so
/// the deadline of a round limits how much is sent.
const MOST_AT_ONCE: usize = 1000;

/// How many leases are renewed at the same time, at most. After a pause of the process, all leases are due at once. The
/// last answer must arrive before the first renewal that waits for it gives up. At 300 µs each, that takes 80 ms.
const MOST_RENEWALS: usize = 256;

/// Calls `ask` for each resource, for up to [`MOST_AT_ONCE`] of them at the same time. Returns all answers, or the
/// first error.
async fn for_all_resources<'a, T, F>(resources: &'a [Vec<u8>], ask: impl Fn(&'a [u8]) -> F) -> Result<Vec<T>, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    // Wait for every answer, even after an error. If a grant arrived after this had returned, it would not be undone.
    let mut replies = Vec::new();
    for some in resources.chunks(MOST_AT_ONCE) {
        replies.extend(join_all(some.iter().map(|resource| ask(resource))).await);
    }
    replies.into_iter().collect()
}

/// Makes an error of the server the answer of an exchange, so that it does not count against the health of the master.
/// A master that may not be asked about a key still votes as well as any other. `MOVED` stays as it is, since it says
/// where to ask instead.
fn forgiven<T>(reply: Reply<T>) -> Reply<Reply<T>> {
    match reply {
        Err(BadReply::Refused(error)) if error.code() == "MOVED" => Err(BadReply::Refused(error)),
        other => Ok(other),
    }
}

/// Asks for the key of the holder of a resource.
async fn ask_holder(connection: Connection, resource: &[u8]) -> Result<Reply<Option<Vec<u8>>>, Error> {
    Ok(script::read(connection.call(&script::get(resource), None).await?, script::holder))
}

/// Sends the `SET` that takes a resource for `ttl_ms` milliseconds.
async fn take(
    connection: Connection,
    resource: &[u8],
    sent_claim: SentClaim,
    ttl_ms: u64,
) -> Result<Reply<Grant>, Error> {
    let set = script::set(resource, &sent_claim.claim.key, ttl_ms);
    connection.ask(&set, Some(sent_claim), script::grant).await
}

/// The FNV-1a hash. It is the same in every process and every release, and contenders must agree on it.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// The connections to N masters, and the operations in progress on them. A session belongs to one caller, or one event
/// loop, at a time.
#[derive(Debug)]
pub struct Session {
    executor: Executor,
    masters: Arc<Masters>,
}

impl Session {
    /// Makes a session without connections. `masters` are the endpoints and their health. Other sessions may share the
    /// health, `contention` and `owed`.
    #[must_use]
    pub fn new(
        masters: &[(Arc<Endpoint>, Arc<Health>)],
        contention: Arc<ContentionTracker>,
        owed: Arc<Owed>,
        effects: Arc<dyn Effects>,
    ) -> Self {
        let executor = Executor::new(effects);
        let handle = executor.handle().clone();
        let list = masters
            .iter()
            .map(|(endpoint, health)| Master::new(Arc::clone(endpoint), Arc::clone(health), handle.clone()))
            .collect();
        let (neighbours, renewals) = (Mutex::default(), Semaphore::new(MOST_RENEWALS));
        let is_last_call = AtomicBool::new(false);
        let masters = |me: &Weak<Masters>| {
            let me = Weak::clone(me);
            Masters { list, handle, neighbours, contention, owed, me, renewals, is_last_call }
        };
        Self { executor, masters: Arc::new_cyclic(masters) }
    }

    /// The timers, the tasks and the outside world of this session.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        self.masters.handle()
    }

    /// See [`Masters::expect_last_call`].
    pub fn expect_last_call(&self, is_last_call: bool) {
        self.masters.expect_last_call(is_last_call);
    }

    /// Starts `operation`. It makes progress in each [`Session::turn`], whether a caller waits for it or not.
    pub fn spawn<F>(&self, operation: impl FnOnce(Arc<Masters>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.masters.handle.spawn(operation(Arc::clone(&self.masters)));
    }

    /// Starts `operation`, and returns a channel for its result.
    pub fn start<T, F>(&self, operation: impl FnOnce(Arc<Masters>) -> F) -> oneshot::Receiver<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (done, result) = oneshot::channel();
        self.spawn(|masters| operation(masters).map(|value| _ = done.send(value)));
        result
    }

    /// Runs all tasks until each of them waits for something.
    pub fn turn(&mut self) {
        self.executor.run_until_stalled();
    }

    /// Whether a master has not yet answered a claim: the one with this key, or any if `key` is `None`.
    #[must_use]
    pub fn awaits(&self, key: Option<&[u8]>) -> bool {
        self.masters.iter().any(|master| master.awaits(key))
    }

    /// Whether a task of this session settles debts to masters, or a master has not yet answered a claim.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.masters.owed.is_worked_on() || self.awaits(None)
    }

    /// Notes that the caller is back and calls [`Session::turn`] again.
    pub fn unpark(&self) {
        self.executor.unpark();
    }

    /// Notes that the caller leaves. Until it is back, no task can continue.
    pub fn park(&self) {
        self.executor.park();
    }

    /// Since when the caller has been away. `None` if it is not away.
    #[must_use]
    pub fn parked_at(&self) -> Option<Instant> {
        self.executor.parked_at()
    }

    /// Notes that the caller was away for the time `absent` without having called [`Session::park`].
    pub fn note_stall(&self, absent: Duration) {
        self.executor.note_stall(absent);
    }

    /// What the tasks of this session wait for.
    #[must_use]
    pub fn wait(&self) -> Wait {
        self.executor.wait()
    }
}
