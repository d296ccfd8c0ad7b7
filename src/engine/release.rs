//! Releases a lock: compare and delete on every master.

use std::future::{poll_fn, ready};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use redis::Value;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::exchange::{
    compare_and, delete_receipts, for_all_resources, has, record_releases, release_unawaited, track_delete,
};
use crate::engine::fanout::Fanout;
use crate::engine::receipt;
use crate::engine::repair_queue::{Repair, RepairKind};
use crate::engine::request::queue_name;
use crate::error::Error;
use crate::lease::Reason;
use crate::master::connection::Connection;
use crate::master::{Master, Purpose};
use crate::quorum::{self, Verdict};
use crate::runtime::{Handle, lock};
use crate::wire::lock_state::{LockEvent, LockState, MasterEvent, MasterState};
use crate::wire::mode::Mode;
use crate::wire::receipt::Receipt;
use crate::wire::script::{self, CompareAndDelete, Extension, Release, Reply};

/// What one master answered to a release.
pub type Answer = Result<Release, Error>;

/// How a release treats one master.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleaseMode {
    /// Sends the release and waits for the answer.
    Wait,
    /// Sends the release as soon as possible, but does not wait for the answer.
    FireAndForget,
    /// Another session sends the release, behind what it has sent before.
    OtherSession,
    /// Sends nothing, since the master cannot have the lock.
    Skip,
}

/// After a quorum has answered, a release waits a little for the other masters that usually answer within this many
/// times what the quorum took. To wait in vain costs an event loop a millisecond, the shortest time that it sleeps.
///
/// Measured with one distant master: without this limit, a lock and its release take 1.4 times as long.
const NEAR_FACTOR: u32 = 8;

/// How long a caller waits at most until another session has sent a release. The process may end right after it.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

/// Releases `lock_state` on every master. Returns when a quorum has confirmed it.
///
/// The other masters have half as long again for their answers. After that, this does not wait for them, since the
/// release is on its way.
///
/// A master that is down or hung gets the release when that is possible. This waits for such a master only if there is
/// no quorum without it, or if it is down and its turn to be tried has come.
///
/// This never fails: the answers show what each master said, or that it did not answer. Source: "Releasing the lock" in
/// the Redis documentation.
pub async fn release(masters: &Masters, lock_state: &Arc<LockState>) -> Vec<Answer> {
    release_until(masters, lock_state, stall_end(masters, &masters.known(lock_state)), || true).await
}

/// Does [`release`], and also waits until the answers decide [`was_held`]: the first quorum of them may disagree. Silent
/// masters have until `end`.
pub async fn release_and_verify(
    masters: &Masters,
    lock_state: &Arc<LockState>,
    quorum: usize,
    end: Instant,
) -> Vec<Answer> {
    let lock_state = &to_release(masters, lock_state);
    let states = || (0..masters.len()).map(|index| lock_state.at(index));
    let is_decided = || {
        let resources = lock_state.resources.len();
        let possible = states().filter(|at| at.may_have_kept(resources));
        states().filter(|at| at.has_kept(resources)).count() >= quorum || possible.count() < quorum
    };
    let answers = release_until(masters, lock_state, end, is_decided).await;
    // Another session may have sent a release instead of this one, or just before it. Only the first finds the lock.
    let is_open = |(at, own): (MasterState, &Answer)| match own {
        Err(Error::NotAwaited) => !at.is_released() || at.open_releases > 0,
        own => *own == Ok(Release::Absent) && at.open_releases > 0,
    };
    let is_known = || is_decided() || !states().zip(&answers).any(is_open);
    let timeout = masters.iter().map(|master| master.answer_timeout()).max().unwrap_or_default();
    wait_for_others(lock_state, masters.handle(), timeout.min(quorum::DEFAULT_TIMEOUT), is_known).await;
    let merge = |(at, own): (MasterState, &Answer)| match at {
        _ if at.deleted >= lock_state.resources.len() => Ok(Release::Released),
        _ if at.is_released() || at.is_gone => Ok(Release::Absent),
        _ => own.clone(),
    };
    states().zip(&answers).map(merge).collect()
}

/// Waits for the releases that other sessions have sent, while their answers may still confirm the lock, but no longer than
/// `timeout`. Those releases may have deleted the key, and their thread may not be scheduled for a while.
pub(super) async fn await_open_releases(masters: &Masters, lock_state: &LockState, quorum: usize, timeout: Duration) {
    let is_known = || {
        let may_confirm = |at: &MasterState| confirms(lock_state, at) || at.is_witness && at.open_releases > 0;
        is_confirmed(lock_state, masters.len(), quorum)
            || (0..masters.len()).map(|index| lock_state.at(index)).filter(may_confirm).count() < quorum
    };
    wait_for_others(lock_state, masters.handle(), timeout, is_known).await;
}

/// Until when a release that begins now waits for silent masters, if there is no quorum without them.
#[must_use]
pub fn stall_end(masters: &Masters, lock_state: &LockState) -> Instant {
    let now = masters.handle().now();
    let left = lock_state.status().until.map_or(Duration::MAX, |until| until.since(now));
    now.after(quorum::STALL_TIMEOUT.min(left / 2))
}

/// Deletes the receipts at all masters, behind their releases and without waiting. Later releases write none.
pub(super) fn discard_receipts(masters: &Masters, lock_state: &Arc<LockState>, receipt: Receipt) {
    lock_state.apply(LockEvent::ReceiptDiscarded);
    for index in (0..masters.len()).filter(|&index| !lock_state.at(index).is_untouched) {
        masters.handle().spawn(delete_receipts(Arc::clone(&masters[index]), Arc::clone(lock_state), receipt));
    }
}

/// How a read of a lease at its witnesses has ended.
pub(super) struct Read {
    /// Whether a quorum of them has said that it has the lock.
    pub(super) is_held: bool,
    /// Whether some have failed to answer, and their answers could still confirm the lease.
    pub(super) is_open: bool,
    /// Until when a release that follows waits for silent masters.
    pub(super) stall_end: Instant,
}

/// Finds out which witnesses have kept a lease. A read that `is_repeated` logs that the caller still waits.
///
/// If a repeated release finds no key, that does not prove a loss, because the first one may have deleted the key. But a
/// restart or a failover loses the key and also ends the connection, so that the release is repeated. A read gives the
/// same answer when it is repeated. So it comes first, unless the release [writes a receipt](receipt::replaces_read).
pub(super) async fn read_witnesses(
    masters: &Masters,
    lock_state: &Arc<LockState>,
    quorum: usize,
    is_repeated: bool,
) -> Read {
    let handle = masters.handle();
    let end = stall_end(masters, lock_state);
    let needs_suspects = is_repeated || masters.needs_suspects(quorum);
    let is_asked = |index: usize| lock_state.at(index).is_witness;
    let mut fanout = Fanout::new(quorum, (0..masters.len()).map(is_asked).collect(), |&has_it| has_it != Some(false));
    for index in (0..masters.len()).filter(|&index| is_asked(index)) {
        if confirms(lock_state, &lock_state.at(index)) {
            fanout.ask(index, ready(Ok(Some(true))));
        } else {
            // A hung master may be back, but it gets no further connections unless a quorum needs it.
            let purpose = if masters[index].is_hung() && !needs_suspects { Purpose::Ask } else { Purpose::Verify };
            fanout.ask(index, read_at(Arc::clone(&masters[index]), Arc::clone(lock_state), index, purpose));
        }
    }
    // The timeout of the read would close its connection. So this gives up just before that, and the release is written
    // behind the read. A stalled master then carries it out even if this process has ended.
    let own_timeouts = masters.iter().filter(|master| !master.has_default_timeout());
    let limit = own_timeouts.map(|master| handle.now().after(master.answer_timeout())).fold(end, Instant::min);
    let is_decided = |fanout: &Fanout<Option<bool>>| fanout.verdict() != Verdict::Open;
    let has_given_up = {
        let _deferral = handle.deferrals().begin();
        let interrupted = pin!(handle.deferrals().ended());
        let answered = pin!(masters.await_silent(&mut fanout, is_decided, end, "release", lock_state));
        let given_up = select(handle.sleep_until(limit), interrupted);
        matches!(select(given_up, answered).await, Either::Left(_))
    };
    let may_confirm = |(index, answer): &(usize, &Result<Option<bool>, Error>)| match answer {
        Ok(has_it) => *has_it != Some(false),
        Err(error) => lock_state.at(*index).is_witness && !error.is_denial(),
    };
    let is_held = fanout.answers.iter().filter(|answer| **answer == Ok(Some(true))).count() >= quorum;
    let is_open =
        fanout.verdict() != Verdict::Granted && fanout.answers.iter().enumerate().filter(may_confirm).count() >= quorum;
    if is_open && is_repeated {
        masters.warn_of_failures(&fanout.answers, "release", lock_state);
    }
    handle.spawn(fanout.rest.for_each(|_| ready(())));
    Read { is_held, is_open, stall_end: if has_given_up { handle.now() } else { end } }
}

/// Releases a lease at the masters whose answers are no longer needed, so that others need not wait for a silent one.
pub(super) fn release_at_settled(masters: &Masters, lock_state: &Arc<LockState>) {
    let is_settled = |at: MasterState| confirms(lock_state, &at) || !at.is_witness && at.has_lock();
    let is_due = |&index: &usize| is_settled(lock_state.at(index)) && !lock_state.at(index).is_release_sent;
    // If only the key is known here, the release has not begun yet.
    if lock_state.status().is_releasing() {
        enqueue_releases(masters, lock_state, (0..masters.len()).filter(is_due), false);
    }
}

/// Does [`has`] for a lease at one master, and records what that shows.
async fn read_at(
    master: Arc<Master>,
    lock_state: Arc<LockState>,
    index: usize,
    purpose: Purpose,
) -> Result<Option<bool>, Error> {
    let has_let_go = !lock_state.status().is_wanted();
    let has_it = has(&master, &lock_state, purpose).await?;
    let at = lock_state.at(index);
    if confirms(&lock_state, &at) {
        return Ok(Some(true)); // a release has found the lock meanwhile, and may have deleted its receipt
    }
    if has_it == Some(true) && has_let_go {
        lock_state.apply_at(index, MasterEvent::Kept);
    } else if has_it == Some(false) && at.open_releases == 0 && !at.may_be_deleted {
        lock_state.apply_at(index, MasterEvent::Missing);
    }
    Ok(has_it)
}

async fn release_until(
    masters: &Masters,
    lock_state: &Arc<LockState>,
    end: Instant,
    is_decided: impl Fn() -> bool,
) -> Vec<Answer> {
    let lock_state = &to_release(masters, lock_state);
    lock_state.apply(LockEvent::ReleaseBegun);
    let quorum = quorum::majority(masters.len());
    let needs_suspects = masters.needs_suspects(quorum);
    let awaited = masters.awaited(quorum);
    let now = masters.handle().now();
    // The session that has sent the `SET` also sends the release, behind it. That may be this session or another one.
    let elsewhere: Vec<_> = (0..masters.len())
        .filter(|&index| lock_state.owns_key_at(index, now))
        .filter(|&index| lock_state.at(index).unanswered > masters[index].unanswered(lock_state))
        .collect();
    enqueue_releases(masters, lock_state, elsewhere.iter().copied(), false);
    wake_local_waiters(masters, lock_state);
    let answers = release_where(masters, lock_state, end.since(masters.handle().now()), is_decided, |index, master| {
        if elsewhere.contains(&index) && master.unanswered(lock_state) == 0 {
            ReleaseMode::OtherSession
        } else if lock_state.at(index).is_untouched {
            ReleaseMode::Skip
        } else if !awaited[index] || (master.is_hung() && !needs_suspects) {
            // The master may be back at any moment, with the key. One refused connection costs less than a lock without
            // a holder.
            ReleaseMode::FireAndForget
        } else {
            ReleaseMode::Wait
        }
    })
    .await;
    enqueue_releases(masters, lock_state, unconfirmed(&answers).filter(|index| !elsewhere.contains(index)), true);
    let is_sent = || elsewhere.iter().all(|&index| lock_state.at(index).is_release_sent);
    wait_for_others(lock_state, masters.handle(), SEND_TIMEOUT, is_sent).await;
    answers
}

/// Tells the calls of this process that wait for the lock of its release, as soon as that is written.
fn wake_local_waiters(masters: &Masters, lock_state: &LockState) {
    if lock_state.status().min_hold_left_ms == 0
        && lock_state.mode == Mode::Exclusive
        && let Some(released) = masters.contention.released(&queue_name(&lock_state.resources))
    {
        // Wake the waiters after the release was sent. A timer does that, since it fires only when all tasks are idle.
        masters.handle().spawn(masters.handle().sleep(Duration::ZERO).map(move |()| released.notify_waiters()));
    }
}

/// Waits until other sessions have made `is_done` true, or for `timeout`.
async fn wait_for_others(lock_state: &LockState, handle: &Handle, timeout: Duration, is_done: impl Fn() -> bool) {
    if !is_done() {
        let done = poll_fn(|_| if is_done() { Poll::Ready(()) } else { Poll::Pending });
        select(pin!(with_other_sessions(lock_state, handle, done)), handle.sleep(timeout)).await;
    }
}

/// Waits for `condition`, which is checked again whenever another session makes progress with the release.
async fn with_other_sessions(lock_state: &LockState, handle: &Handle, condition: impl Future<Output = ()>) {
    let progress = async {
        loop {
            lock_state.release_progress().await;
        }
    };
    // `select` polls in this order, so no progress after a check is missed.
    select(pin!(handle.with_remote_wake(progress)), pin!(condition)).await;
}

/// What is known about a lock here. The caller decides whether `min_hold` applies: a release by key ignores it.
fn to_release(masters: &Masters, given: &Arc<LockState>) -> Arc<LockState> {
    let known = masters.known(given);
    known.apply(LockEvent::MinHoldLeft(given.status().min_hold_left_ms));
    if given.has_custom_key() && !Arc::ptr_eq(given, &known) {
        given.give_up_grants();
    }
    known
}

/// Why a release failed. Returns `None` if a master still had the lock and a quorum no longer has it.
#[must_use]
pub fn failure_reason(answers: &[Answer], quorum: usize) -> Option<Reason> {
    let failed = answers.iter().filter(|answer| answer.as_ref().is_err_and(Error::is_failure)).count();
    match answers.contains(&Ok(Release::Released)) {
        _ if !quorum::is_possible(answers.len(), failed, quorum) => Some(Reason::Unavailable),
        true => None,
        false => Some(Reason::Expired),
    }
}

/// Whether a quorum of the `masters` may have had the lock from its grant until its release.
#[must_use]
pub fn was_held(lock_state: &LockState, masters: usize, quorum: usize) -> bool {
    (0..masters).filter(|&index| lock_state.at(index).may_have_kept(lock_state.resources.len())).count() >= quorum
}

/// Whether a quorum of the `masters` is known to have had the lock from its grant until its release.
#[must_use]
pub fn is_confirmed(lock_state: &LockState, masters: usize, quorum: usize) -> bool {
    (0..masters).filter(|&index| confirms(lock_state, &lock_state.at(index))).count() >= quorum
}

/// Whether one master is known to have kept the lock. Only a read shows that if the caller has its own script for the
/// release, since such a script may return anything.
fn confirms(lock_state: &LockState, at: &MasterState) -> bool {
    if lock_state.script.is_custom() { at.is_kept } else { at.has_kept(lock_state.resources.len()) }
}

/// Has another session send the release `to` these masters, until they have forgotten the lock by themselves. `is_sent`
/// says whether it was already sent to them once.
pub(super) fn enqueue_releases(
    masters: &Masters,
    lock_state: &Arc<LockState>,
    to: impl Iterator<Item = usize>,
    is_sent: bool,
) {
    let kind = RepairKind::Release;
    let until = || masters.handle().now().after(masters.longest_ttl());
    let repair = |master| Repair {
        lock_state: Arc::clone(lock_state),
        master,
        kind,
        is_sent,
        until: until(),
        drift: Duration::ZERO,
    };
    masters.enqueue_repairs(to.map(repair).collect());
}

/// The masters at which the release may not have arrived, or was not carried out yet.
pub(super) fn unconfirmed(answers: &[Answer]) -> impl Iterator<Item = usize> {
    use Error::{Closed, Connect, Denied, NotAwaited, Setup, StaleConnection, Timeout};
    (0..answers.len()).filter(|&index| match &answers[index] {
        Ok(_) => false,
        Err(NotAwaited | Timeout | Closed | StaleConnection | Connect(_) | Setup(_) | Denied(_)) => true,
        Err(error) => error.is_transient(),
    })
}

/// Releases `lock_state`, and treats each master as `release_mode` says. Returns at the same moment as [`release`], or
/// later if the answers disagree and `is_decided` wants more of them.
///
/// Silent masters have `stall_timeout` for their answers, if no quorum is free of the lock without them.
pub(super) async fn release_where(
    masters: &Masters,
    lock_state: &Arc<LockState>,
    stall_timeout: Duration,
    is_decided: impl Fn() -> bool,
    release_mode: impl Fn(usize, &Master) -> ReleaseMode,
) -> Vec<Answer> {
    let quorum = quorum::majority(masters.len());
    let handle = masters.handle();
    let mut fanout = Fanout::new(quorum, vec![true; masters.len()], |_| true);
    let mut elsewhere = Vec::new();
    let unsent = Arc::new(Unsent::new(masters.len()));
    for (index, master) in masters.iter().enumerate() {
        let master = Arc::clone(master);
        let lock_state = Arc::clone(lock_state);
        match release_mode(index, &master) {
            // A custom key is released only after its grant, for which a repair waits.
            _ if !lock_state.owns_key_at(index, master.now()) => {
                enqueue_releases(
                    masters,
                    &lock_state,
                    lock_state.needs_release(index, master.now()).then_some(index).into_iter(),
                    false,
                );
            }
            ReleaseMode::Wait => {
                unsent.set(index, lock_state.resources.len());
                fanout.ask(index, release_at(master, lock_state, index, handle.clone(), Arc::clone(&unsent)));
            }
            ReleaseMode::FireAndForget => {
                fanout.answers[index] = Err(Error::Timeout);
                handle.spawn(async move { _ = release_unawaited(master, lock_state, index).await });
            }
            ReleaseMode::OtherSession => elsewhere.push(index),
            ReleaseMode::Skip => {}
        }
    }
    let start = handle.now();
    if !stall_timeout.is_zero() {
        let is_over = |fanout: &Fanout<Release>| {
            let heard = fanout.answers.iter().filter(|answer| matches!(answer, Ok(_) | Err(Error::NotSent)));
            quorum::verdict(heard.count(), fanout.rest.len(), quorum) != Verdict::Open
                && (!fanout.answers.contains(&Ok(Release::Absent)) || is_decided())
        };
        // This future is boxed, because it would otherwise enlarge the future of each waiting call.
        Box::pin(masters.await_silent(&mut fanout, is_over, start.after(stall_timeout), "release", lock_state)).await;
    }
    let is_confirmed = |fanout: &Fanout<Release>| {
        let elsewhere = elsewhere.iter().filter(|&&index| lock_state.at(index).is_released()).count();
        fanout.answers.iter().flatten().count() + elsewhere >= quorum
    };
    if elsewhere.is_empty() {
        fanout.take_until(is_confirmed).await;
    } else if !is_confirmed(&fanout) {
        with_other_sessions(lock_state, handle, fanout.take_until(is_confirmed)).await;
    }
    if fanout.answers.contains(&Ok(Release::Absent)) {
        fanout.take_until(|_| elsewhere.is_empty() && is_decided()).await;
    }
    if !fanout.rest.is_empty() {
        // Wait a little longer for masters that are about as near as those of the quorum. The caller does not wait for
        // one that is far away or does not answer.
        let took = handle.now().since(start);
        let is_near = |(answer, master): (&Answer, &Arc<Master>)| {
            *answer == Err(Error::NotAwaited) && master.round_trip_time() <= took * NEAR_FACTOR
        };
        let are_near_done = |fanout: &Fanout<Release>| !fanout.answers.iter().zip(masters.iter()).any(is_near);
        select(pin!(fanout.take_until(are_near_done)), handle.sleep(took / 2)).await;
        fanout.take_until(|_| unsent.count() == 0).await;
    }
    if !fanout.rest.is_empty() {
        handle.spawn(fanout.rest.for_each(|_| ready(())));
    }
    for index in elsewhere {
        fanout.answers[index] = Err(Error::NotAwaited);
    }
    fanout.answers
}

/// How many commands of one release are not written yet, for each master.
struct Unsent(Mutex<Vec<usize>>);

impl Unsent {
    fn new(masters: usize) -> Self {
        Self(Mutex::new(vec![0; masters]))
    }

    fn set(&self, master: usize, commands: usize) {
        lock(&self.0)[master] = commands;
    }

    /// Records that one command is about to be written. A cluster may redirect it, so there may be more than expected.
    fn record_sent(&self, master: usize) {
        let left = &mut lock(&self.0)[master];
        *left = left.saturating_sub(1);
    }

    fn count(&self) -> usize {
        lock(&self.0).iter().sum()
    }
}

/// Releases the lock on one master and waits for the answer. If there is no connection in time, the release is sent
/// when the connection is ready.
async fn release_at(
    master: Arc<Master>,
    lock_state: Arc<LockState>,
    index: usize,
    handle: Handle,
    unsent: Arc<Unsent>,
) -> Answer {
    let ask_for = |resource| ask_for(resource, &master, &lock_state, index, || unsent.record_sent(index));
    let answers = for_all_resources(&lock_state.resources, ask_for).await;
    let answer = record_releases(&lock_state, index, answers);
    master.log_answer("release", &lock_state, answer.as_ref());
    unsent.set(index, 0); // what was not sent by now will not be sent
    if answer == Err(Error::Timeout) && master.is_connecting() {
        handle.spawn(async move { _ = release_unawaited(master, lock_state, index).await });
    }
    answer
}

async fn ask_for(
    resource: &[u8],
    master: &Master,
    lock_state: &LockState,
    index: usize,
    record_sent: impl Fn() + Copy + Send + Sync,
) -> Answer {
    let exchange = |connection: Connection| async move {
        connection.record_release(lock_state);
        let server = connection.capabilities();
        let compare_command = server.compare_command.for_script(&lock_state.script);
        // The first release on a connection sends the whole script. A `NOSCRIPT` could arrive after a quorum has
        // decided, when no task waits for it.
        let is_unknown = compare_command == CompareAndDelete::Evalsha && !server.knows_script;
        let compare_command = if is_unknown { CompareAndDelete::Eval } else { compare_command };
        record_sent();
        let key = &lock_state.key;
        let left_ms = lock_state.status().min_hold_left_ms;
        if server.forbids_scripts && lock_state.mode == Mode::Exclusive && left_ms > 0 {
            let count = |found| Ok(Value::Int((script::extension(found, key)? == Extension::Extended).into()));
            return connection.ask(&script::overwrite_as_released(resource, key, left_ms), None, count).await;
        }
        if let Some(reply) = receipt::release(&connection, lock_state, resource).await? {
            return Ok(reply);
        }
        if let Some(release) = lock_state.mode.release(resource, key, left_ms) {
            return connection.ask(&release, None, Ok).await;
        }
        let reply = compare_and(
            connection.clone(),
            compare_command,
            || !lock_state.may_be_replaced_at(index, master.now()),
            |compare_command| compare_command.release(&lock_state.script, resource, key),
            |reply| lock_state.script.check(reply),
        )
        .await;
        if matches!(reply, Ok(Ok(_))) {
            connection.learn(|server| server.knows_script = true);
        }
        reply
    };
    let read = |reply: Reply<Value>| reply.and_then(|value| script::read(value, script::release));
    let exchange = |connection| track_delete(lock_state, index, resource, exchange(connection).map_ok(read));
    Ok(master.call(Purpose::Release, resource, exchange, || lock_state.owns_key_at(index, master.now())).await?.reply?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::lock_state::DeleteResult;
    use Release::{Absent, Released};

    #[test]
    fn a_release_needs_a_quorum_and_a_master_that_had_the_lock() {
        let silent = || Err(Error::Timeout);
        for (answers, reason) in [
            (vec![Ok(Released), Ok(Released), Ok(Released)], None),
            (vec![Ok(Released), Ok(Absent), silent()], None),
            (vec![Ok(Released), Ok(Absent), Ok(Absent)], None),
            (vec![Ok(Absent), Ok(Absent), silent()], Some(Reason::Expired)),
            (vec![Ok(Released), silent(), silent()], Some(Reason::Unavailable)),
        ] {
            assert_eq!(failure_reason(&answers, 2), reason, "{answers:?}");
        }
    }

    #[test]
    fn only_witnesses_whose_release_may_have_found_the_lock_show_that_it_was_held() {
        use DeleteResult::{Found, Unknown};
        use MasterEvent::{Missing, Witnessed};
        let (found, absent) = ((&[Witnessed][..], &[Found][..]), (&[Witnessed][..], &[DeleteResult::Absent][..]));
        let silent = (found.0, &[][..]);
        let repeated = (found.0, &[Unknown, DeleteResult::Absent][..]);
        let late = (&[][..], found.1);
        let backfilled = (&[Witnessed, Missing][..], found.1);
        for (third, is_held) in
            [(found, true), (silent, true), (repeated, true), (absent, false), (late, false), (backfilled, false)]
        {
            let lock_state = LockState::new(vec![b"r".to_vec()], b"key".to_vec(), Arc::default());
            for (master, (events, results)) in [found, absent, third].into_iter().enumerate() {
                assert!(events.iter().all(|&event| lock_state.apply_at(master, event)));
                for &result in results {
                    lock_state.begin_delete(master, b"r");
                    lock_state.end_delete(master, b"r", result);
                }
            }
            assert_eq!(was_held(&lock_state, 3, 2), is_held, "{third:?}");
        }
    }

    #[test]
    fn a_release_without_a_final_answer_is_unconfirmed() {
        for error in [Error::NotAwaited, Error::Timeout, Error::Closed, Error::Reply("LOADING".into())] {
            assert!(unconfirmed(&[Ok(Released), Err(error)]).eq([1]));
        }
        let answers = [Ok(Released), Ok(Absent), Err(Error::NotSent), Err(Error::Reply("NOPERM".into()))];
        assert_eq!(unconfirmed(&answers).next(), None);
    }

    #[test]
    fn a_release_waits_for_commands_that_are_not_written_yet() {
        let unsent = Unsent::new(3);
        unsent.set(0, 2);
        unsent.set(1, 1);
        assert_eq!(unsent.count(), 3);
        unsent.record_sent(0);
        assert_eq!(unsent.count(), 2);
        unsent.set(0, 0);
        assert_eq!(unsent.count(), 1, "a command that was never sent is not waited for");
        unsent.record_sent(1);
        unsent.record_sent(1); // a cluster has redirected it
        assert_eq!(unsent.count(), 0);
    }
}
