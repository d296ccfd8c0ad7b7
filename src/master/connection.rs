//! One open connection to one master. Commands are sent, and carried out, in the order of the calls.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, select};
use futures_util::task::AtomicWaker;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Value};

use crate::clock::Instant;
use crate::error::Error;
use crate::master::invalidations::{Invalidations, KeyInvalidated};
use crate::net::bounded::Outstanding;
use crate::runtime::{Handle, lock};
use crate::wire::claim::{Claim, Decision};
use crate::wire::fence::Form;
use crate::wire::script::{self, BadReply, CompareAndDelete, Reply};

const UNTRACKED: u8 = 0;
const ASKED: u8 = 1;
const REFUSED: u8 = 2;

/// After this time without an answer, a NAT on the way may have forgotten the connection.
const IDLE_THRESHOLD: Duration = Duration::from_secs(1);

/// How long such a connection has for its next answer before a new one is made beside it: the usual time of an answer
/// multiplied by [`GRACE_ROUND_TRIPS`], but at least this.
const MIN_GRACE: Duration = Duration::from_millis(50);
const GRACE_ROUND_TRIPS: u32 = 4;

/// A connection after its handshake. Clones are the same connection.
#[derive(Clone)]
pub struct Connection(Arc<Shared>);

struct Shared {
    connection: MultiplexedConnection,
    handle: Handle,
    timeout: Duration,
    compare_command: AtomicU8,
    invalidations: Option<Arc<Invalidations>>,
    outstanding: Outstanding,
    tracking: AtomicU8,
    knows_script: AtomicBool,
    fencing_form: Mutex<Form>,
    unanswered: Mutex<Vec<Pending>>,
    asks: AtomicBool,
    last_reply: Mutex<LastReply>,
    life: Arc<Life>,
}

/// The claim that a command takes, and the master to which it is sent.
#[derive(Debug, Clone)]
pub struct SentClaim {
    /// The claim.
    pub claim: Arc<Claim>,
    /// The index of the master.
    pub master: usize,
}

/// A command that takes a claim and has no answer yet.
struct Pending {
    sent_claim: SentClaim,
    /// The release was sent after it, on the same connection.
    is_released: bool,
}

/// When the last answer came, and how long answers usually take.
#[derive(Debug, Clone, Copy)]
struct LastReply {
    at: Instant,
    usual: Duration,
}

impl LastReply {
    /// Notes an answer that was read `elapsed` after the command was sent, and for `driven` of that time the executor
    /// was driven. It may have arrived long before it was read, so it took something between the two. Then the
    /// connection counts as idle since it arrived.
    fn note(&mut self, sent: Instant, driven: Duration, elapsed: Duration) {
        self.at = self.at.max(sent.after(driven));
        self.usual = match self.usual {
            Duration::ZERO => driven,
            usual => usual.clamp(driven.min(usual * 2), elapsed),
        };
    }
}

/// Whether a connection is open, and what closes it.
#[derive(Default)]
struct Life {
    over: AtomicBool,
    aborted: AtomicBool,
    forgotten: AtomicBool,
    waker: AtomicWaker,
    /// The releases that are still to be sent before it is closed.
    last_releases: Mutex<Vec<BoxFuture<'static, ()>>>,
}

impl Connection {
    /// Starts the `driver` of `connection`, which runs until the server closes the connection or it is given up.
    /// `timeout` is how long the answer to one command is waited for. `invalidations` gets what the server pushes;
    /// `None` if the server cannot push. `outstanding` counts the replies that are expected.
    pub fn new(
        connection: MultiplexedConnection,
        driver: impl Future<Output = ()> + Send + 'static,
        handle: &Handle,
        timeout: Duration,
        invalidations: Option<Arc<Invalidations>>,
        outstanding: Outstanding,
    ) -> Self {
        let life = Arc::new(Life::default());
        handle.spawn(drive(driver, Arc::clone(&life)));
        Self(Arc::new(Shared {
            connection,
            handle: handle.clone(),
            timeout,
            compare_command: AtomicU8::new(CompareAndDelete::Evalsha as u8),
            invalidations,
            outstanding,
            tracking: AtomicU8::new(UNTRACKED),
            knows_script: AtomicBool::new(false),
            fencing_form: Mutex::default(),
            unanswered: Mutex::default(),
            asks: AtomicBool::new(true),
            last_reply: Mutex::new(LastReply { at: handle.now(), usual: Duration::ZERO }),
            life,
        }))
    }

    /// Whether commands can still be sent.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.0.life.over.load(Ordering::Acquire)
    }

    /// The command with which this master compares and deletes, as far as known.
    #[must_use]
    pub fn compare_command(&self) -> CompareAndDelete {
        CompareAndDelete::from_u8(self.0.compare_command.load(Ordering::Relaxed))
    }

    /// Sets the command for comparing and deleting.
    pub fn set_compare_command(&self, compare_command: CompareAndDelete) {
        self.0.compare_command.store(compare_command as u8, Ordering::Relaxed);
    }

    /// Whether the server has run the release script, so that it knows the hash.
    #[must_use]
    pub fn knows_script(&self) -> bool {
        self.0.knows_script.load(Ordering::Relaxed)
    }

    /// Notes that the server has run the release script.
    pub fn note_script(&self) {
        self.0.knows_script.store(true, Ordering::Relaxed);
    }

    /// How long the next answer is waited for before a new connection is made beside this one. `None` if this one was
    /// not idle for long, so that no NAT can have forgotten it.
    #[must_use]
    pub fn grace(&self, check_interval: Option<Duration>, now: Instant) -> Option<Duration> {
        let grace = (lock(&self.0.last_reply).usual * GRACE_ROUND_TRIPS).max(MIN_GRACE);
        let idle = check_interval.map_or(IDLE_THRESHOLD, |interval| interval.min(IDLE_THRESHOLD));
        (grace < self.0.timeout && self.is_idle_for(idle, now)).then_some(grace)
    }

    /// Whether no reply is expected, and the last one came more than `long` ago.
    #[must_use]
    pub fn is_idle_for(&self, long: Duration, now: Instant) -> bool {
        self.0.outstanding.is_none() && now.since(self.last_reply_at()) > long
    }

    /// How long its answers usually take.
    #[must_use]
    pub fn round_trip_time(&self) -> Duration {
        lock(&self.0.last_reply).usual
    }

    /// When the last answer came.
    #[must_use]
    pub fn last_reply_at(&self) -> Instant {
        lock(&self.0.last_reply).at
    }

    /// Gives the connection up because a NAT has forgotten it. A new one has taken its place.
    pub fn forget(&self) {
        self.0.life.forgotten.store(true, Ordering::Release);
        self.abort();
    }

    /// Whether both are the same connection.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Whether the server may be asked more than a lock needs.
    #[must_use]
    pub fn asks(&self) -> bool {
        self.0.asks.load(Ordering::Relaxed)
    }

    /// Asks the server no more than a lock needs from now on: it closes the connection otherwise.
    pub fn ask_nothing(&self) {
        self.0.asks.store(false, Ordering::Relaxed);
    }

    /// Registers for the next change of `key`, before the key is read. `None` if the server cannot push.
    #[must_use]
    pub fn watch_key(&self, key: &[u8]) -> Option<KeyInvalidated> {
        self.0.invalidations.as_ref().map(|invalidations| invalidations.watch_key(key, self.0.outstanding.expect()))
    }

    /// Has the server push the changes of keys that are read on this connection from now on, by client tracking. Only
    /// the first call asks the server. `Err` if the server does not do so.
    pub async fn track(&self) -> Result<(), Error> {
        if self.0.invalidations.is_none() {
            return Err(Error::Setup("RESP2 has no pushes".into()));
        }
        match self.0.tracking.swap(ASKED, Ordering::Relaxed) {
            UNTRACKED => self.ask_to_track().await.inspect_err(|_| self.0.tracking.store(REFUSED, Ordering::Relaxed)),
            REFUSED => {
                self.0.tracking.store(REFUSED, Ordering::Relaxed);
                Err(Error::NotSent)
            }
            _ => Ok(()),
        }
    }

    async fn ask_to_track(&self) -> Result<(), Error> {
        let reply = self.call(redis::cmd("CLIENT").arg("TRACKING").arg("ON"), None).await?;
        reply.extract_error().map(drop).map_err(Error::from)
    }

    /// The form in which this master accepts fencing scripts, as far as known.
    #[must_use]
    pub fn fencing_form(&self) -> Form {
        *lock(&self.0.fencing_form)
    }

    /// Sets the form of fencing scripts.
    pub fn set_fencing_form(&self, form: Form) {
        *lock(&self.0.fencing_form) = form;
    }

    /// Sends `command` and waits for its answer. If the master does not answer in time, the connection is given up: a
    /// late answer is useless, and commands must not pile up there and be carried out minutes later.
    ///
    /// `sent_claim` is the claim that the command takes. If the connection is given up before the answer, the release
    /// of the claim is sent first.
    pub async fn call(&self, command: &Cmd, sent_claim: Option<SentClaim>) -> Result<Value, Error> {
        self.call_and(command, sent_claim, |reply| reply).await
    }

    /// The same for a command whose answer `read` understands. A reply of the wrong type belongs to another command.
    /// Then the connection is given up, since the next replies would be wrong, too.
    pub async fn ask<T>(
        &self,
        command: &Cmd,
        sent_claim: Option<SentClaim>,
        read: impl FnOnce(Value) -> Result<T, Error>,
    ) -> Result<Reply<T>, Error> {
        let read = |reply| {
            let reply = script::read(reply, read);
            if matches!(reply, Err(BadReply::Unexpected(_))) {
                self.abort();
            }
            reply
        };
        self.call_and(command, sent_claim, read).await
    }

    /// Sends `command` and passes its reply to `read`, while the claim still counts as unanswered. So if `read` gives
    /// up the connection, the release of the claim follows it.
    async fn call_and<T>(
        &self,
        command: &Cmd,
        sent_claim: Option<SentClaim>,
        read: impl FnOnce(Value) -> T,
    ) -> Result<T, Error> {
        if self.0.life.aborted.load(Ordering::Acquire) {
            // The driver would still send the command before it closes the connection, but no release could follow.
            return Err(self.0.life.error());
        }
        let _unanswered = match sent_claim.map(|sent_claim| Unanswered::new(self, sent_claim)) {
            Some(None) => return Err(Error::NotSent),
            unanswered => unanswered.flatten(),
        };
        let _expected = self.0.outstanding.expect();
        let (sent, absent) = (self.0.handle.now(), self.0.handle.unattended());
        let mut connection = self.0.connection.clone();
        let reply = std::pin::pin!(connection.send_packed_command(command));
        match select(reply, self.0.handle.sleep_until(sent.after(self.0.timeout))).await {
            Either::Left((Ok(value), _)) => {
                let absent = self.0.handle.unattended().saturating_sub(absent);
                let elapsed = self.0.handle.now().since(sent);
                lock(&self.0.last_reply).note(sent, elapsed.saturating_sub(absent), elapsed);
                Ok(read(value))
            }
            Either::Left((Err(_), _)) if self.0.life.aborted.load(Ordering::Acquire) => Err(self.0.life.error()),
            Either::Left((Err(error), _)) => Err(error.into()),
            Either::Right(_) => {
                self.abort();
                Err(Error::Timeout)
            }
        }
    }

    /// Whether the master has not answered a claim yet: the one with this key, or any. A claim does not count if its
    /// release was sent after it.
    #[must_use]
    pub fn awaits(&self, key: Option<&[u8]>) -> bool {
        let waits =
            |pending: &Pending| !pending.is_released && key.is_none_or(|key| pending.sent_claim.claim.key == key);
        self.is_open() && lock(&self.0.unanswered).iter().any(waits)
    }

    /// How many commands that take this claim have no answer yet.
    #[must_use]
    pub fn unanswered(&self, claim: &Claim) -> usize {
        lock(&self.0.unanswered).iter().filter(|pending| pending.sent_claim.claim.is(claim)).count()
    }

    /// Notes that the release of `claim` is about to be sent on this connection, where it cannot overtake the `SET`.
    pub fn note_release(&self, claim: &Claim) {
        let mut unanswered = lock(&self.0.unanswered);
        let of_claim = |pending: &&mut Pending| pending.sent_claim.claim.is(claim);
        unanswered.iter_mut().filter(of_claim).for_each(|pending| pending.is_released = true);
    }

    /// Closes the connection. What was sent may still be in the socket buffer of the master, which carries it out
    /// later. So each claim without an answer is followed by its release, on the same connection, where it cannot
    /// overtake the `SET`. There is one exception: if an extension has found the lock at this master, the `SET` was
    /// carried out, and the holder relies on it.
    pub fn abort(&self) {
        let mut unanswered = std::mem::take(&mut *lock(&self.0.unanswered));
        unanswered.dedup_by(|one, other| Arc::ptr_eq(&one.sent_claim.claim, &other.sent_claim.claim));
        for Pending { sent_claim: SentClaim { claim, master }, .. } in unanswered {
            if !claim.decide(master, Decision::Withdrawn) {
                continue;
            }
            for resource in &claim.resources {
                let mut release = self.compare_command().release_in_full(&claim.script, resource, &claim.key);
                release.set_no_response(true);
                let mut connection = self.0.connection.clone();
                let last_release = async move { _ = connection.send_packed_command(&release).await };
                lock(&self.0.life.last_releases).push(last_release.boxed());
            }
        }
        self.0.life.abort();
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("open", &self.is_open()).finish_non_exhaustive()
    }
}

impl Life {
    /// The error of a command that has no answer when the connection is given up.
    fn error(&self) -> Error {
        if self.forgotten.load(Ordering::Acquire) { Error::Forgotten } else { Error::Timeout }
    }

    fn abort(&self) {
        self.aborted.store(true, Ordering::Release);
        self.over.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Passes the last releases to the driver. Returns whether none of them could be passed.
    fn is_stuck(&self, cx: &mut Context<'_>) -> bool {
        let mut last_releases = lock(&self.last_releases);
        let before = last_releases.len();
        last_releases.retain_mut(|last_release| last_release.as_mut().poll(cx).is_pending());
        last_releases.len() == before
    }
}

/// Runs the driver until the connection ends or is given up. When the driver is dropped, the socket is closed.
async fn drive(driver: impl Future<Output = ()> + Send, life: Arc<Life>) {
    let mut driver = std::pin::pin!(driver);
    std::future::poll_fn(|cx| {
        life.waker.register(cx.waker());
        // The driver's queue is bounded: go on as long as it makes room for the last releases.
        loop {
            let ended = driver.as_mut().poll(cx).is_ready();
            if !ended && !life.aborted.load(Ordering::Acquire) {
                return Poll::Pending;
            }
            if ended || life.is_stuck(cx) {
                return Poll::Ready(());
            }
        }
    })
    .await;
    life.over.store(true, Ordering::Release);
    lock(&life.last_releases).clear();
}

/// Counts a command that takes a claim, until it is dropped.
struct Unanswered<'a> {
    connection: &'a Connection,
    sent_claim: SentClaim,
    is_sent: bool,
}

impl<'a> Unanswered<'a> {
    /// `None` if the release of the claim has begun: then it must not be taken any more.
    fn new(connection: &'a Connection, sent_claim: SentClaim) -> Option<Self> {
        // This comes first, so that a release in another thread finds the session that has sent the claim.
        lock(&connection.0.unanswered).push(Pending { sent_claim: sent_claim.clone(), is_released: false });
        let is_sent = sent_claim.claim.sent_to(sent_claim.master);
        let unanswered = Self { connection, sent_claim, is_sent };
        is_sent.then_some(unanswered)
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        // This removes one resource. The answers for the others may still be to come.
        let mut unanswered = lock(&self.connection.0.unanswered);
        if let Some(index) =
            unanswered.iter().position(|other| Arc::ptr_eq(&other.sent_claim.claim, &self.sent_claim.claim))
        {
            unanswered.remove(index);
        }
        drop(unanswered);
        if self.is_sent {
            self.sent_claim.claim.settled_at(self.sent_claim.master);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns the usual time of an answer after these answers, with the time driven and the whole time of each.
    fn usual_after(answers: &[(u64, u64)]) -> Duration {
        let mut last_reply = LastReply { at: Instant::default(), usual: Duration::ZERO };
        for &(driven, elapsed) in answers {
            last_reply.note(Instant::default(), ms(driven), ms(elapsed));
        }
        last_reply.usual
    }

    #[test]
    fn a_master_stays_as_far_away_as_it_is_while_nothing_drives_the_executor() {
        assert_eq!(usual_after(&[(50, 50), (1, 700)]), ms(50));
        assert_eq!(usual_after(&[(50, 50), (1, 20)]), ms(20));
    }

    #[test]
    fn one_late_answer_says_little() {
        assert_eq!(usual_after(&[(5, 5), (300, 300)]), ms(10));
        assert_eq!(usual_after(&[(5, 5), (300, 300), (3, 3)]), ms(3));
    }
}
