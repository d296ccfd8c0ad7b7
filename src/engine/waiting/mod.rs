//! Decides when a call makes its next try, and when it gives up.
//!
//! A call that finds the lock held queues for its session's [`waiter`], which has a [`ticket`] in the queue of all
//! sessions and, near the head, a [`watch`] on the lock. A writer also closes the [`gate`] for readers. A call that
//! finds no quorum backs off outside the queue, so that it does not hold up those that can reach one.
//!
//! The queue only advises when to start a round. A quorum still decides who holds the lock.
//!
//! `lock()` has the timing of redlock-py. Its last try is no earlier than `(retry_count − 1) × retry_delay`, and
//! `False` comes after `retry_count × retry_delay`. Programs choose their tries to outlast a holder, and call it in
//! loops without a pause. A release before the last try still wakes it early.

mod gate;
mod ticket;
mod waiter;
mod watch;

pub(super) use ticket::length as queue_length;
pub(super) use waiter::Waiters;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, FusedFuture, select};
use tokio::sync::OwnedMutexGuard;

use crate::backoff::jittered;
use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::contention::{Probe, WaiterGuard};
use crate::engine::read::{self, Tracking};
use crate::engine::request::{Cancel, Request, Retry, Role, Target, Vote, is_contended};
use crate::engine::waiting::gate::Gate;
use crate::engine::waiting::ticket::{Position, keeper};
use crate::engine::waiting::waiter::{Caller, Turn, TurnKind, Waiter};
use crate::timing::{DEFAULT_TIMEOUT, MIN_RETRY_DELAY};
use crate::wire::queue;
use crate::wire::script::Grant;

/// How many round trips a waiter gives the masters to say whether the lock is free, even if `retry_delay` is shorter.
const READ_ROUND_TRIPS: u32 = 3;

/// How to make one try.
#[derive(Debug, Clone, Copy)]
pub(super) struct AttemptPlan {
    /// The permit to ask for, if a free one is known.
    pub(super) permit: Option<usize>,
    /// The master to ask before the others. If all contenders ask the same one first, they cannot split the votes.
    pub(super) first_master: Option<usize>,
    /// When the call began to wait. `None` if its turn has come in the queue.
    pub(super) waiting_since: Option<Instant>,
    /// When it is cut short.
    pub(super) limit: Instant,
}

impl AttemptPlan {
    /// A try that begins `now` and gets the time for its answers, even if the call's timeout is nearly over. Under
    /// overload, each call gets its turn just before its timeout. If those tries were cut short, none would succeed.
    pub(super) fn unhurried(now: Instant, timeout_at: Instant) -> Self {
        Self {
            permit: None,
            first_master: None,
            waiting_since: Some(now),
            limit: timeout_at.max(now.after(DEFAULT_TIMEOUT)),
        }
    }
}

/// The waits of one call.
pub(super) struct Waiting<'a> {
    waiters: &'a Waiters,
    /// The session's waiter and the turn that it gave this call, from then until the result of the round is known.
    turn: Option<(OwnedMutexGuard<Waiter>, Turn)>,
    /// Whether the call has reason to believe that it is waiting for other clients, although it has had no round.
    is_behind_others: bool,
    /// Closed from when a writer has the waiter, or polls without one.
    gate: Option<Gate>,
    start: Instant,
    contention: WaiterGuard,
    pub(super) schedule: Schedule<'a>,
    /// The master that the last try has asked first.
    first_master: Option<usize>,
    /// How many rounds had the vote of the master that was asked first, but no quorum.
    splits: usize,
}

/// The pauses and the timeout of one call.
pub(super) struct Schedule<'a> {
    masters: &'a Masters,
    request: &'a Request,
    pauses: u64,
    pause_ends_at: Instant,
    timeout_at: Instant,
    /// How much of the pauses a delegate has skipped.
    pub(super) skipped: Duration,
}

impl<'a> Waiting<'a> {
    /// The waits of a call that began at `start`.
    pub(super) fn new(masters: &'a Masters, waiters: &'a Waiters, request: &'a Request, start: Instant) -> Self {
        let timeout_at = request.timeout_at(start);
        Self {
            waiters,
            turn: None,
            is_behind_others: false,
            gate: None,
            start,
            contention: masters.contention.join(&request.target.queue_name(), masters.handle().now()),
            schedule: Schedule {
                masters,
                request,
                pauses: 0,
                pause_ends_at: start,
                timeout_at,
                skipped: Duration::ZERO,
            },
            first_master: None,
            splits: 0,
        }
    }

    /// Waits until it is time for the next try. `votes` are the answers to the one before, if there was one. Returns
    /// `None` if the call has used up its time or its tries, or is cancelled.
    pub(super) async fn next_attempt(&mut self, votes: Option<&[Vote]>, cancel: &mut Cancel) -> Option<AttemptPlan> {
        let Schedule { masters, request, .. } = self.schedule;
        let is_refused = votes.is_none_or(|votes| is_contended(votes, request.quorum));
        let waiter = self.record_failure(votes, is_refused);
        if !self.schedule.try_continue() {
            return None;
        }
        if !is_refused || !masters.may_queue(request) {
            return self.pause_outside_queue(is_refused, cancel).await;
        }
        let mut waiter = match waiter {
            Some(waiter) => waiter,
            None => self.queue_for_waiter(cancel).await?,
        };
        let turn = self.wait_for_turn(&mut waiter, cancel).await?;
        self.turn = (turn.kind != TurnKind::Concurrent).then_some((waiter, turn));

        // Other clients may ask at the same moment, after split votes or if no queue says whose turn it is. Then this
        // call asks one master first, so that one client wins.
        let now = masters.handle().now();
        let may_split = turn.permit.is_none() || masters.contention.is_split(&request.target.queue_name(), now);
        let first_master = masters.first_master(request.target.resources(), request.quorum, self.splits);
        self.first_master = first_master.filter(|_| may_split);
        let waiting_since = (!matches!(turn.position, Position::Queued(_))).then_some(self.start);
        let unhurried = AttemptPlan::unhurried(now, self.schedule.timeout_at);
        Some(AttemptPlan { permit: turn.permit, first_master: self.first_master, waiting_since, ..unhurried })
    }

    /// Records that the last round acquired the lock. If the call met no other client, the next one skips the queue.
    pub(super) fn record_grant(&mut self) {
        self.contention.remember(self.contention.has_met_others(), self.schedule.masters.handle().now());
        if let Some((mut waiter, turn)) = self.turn.take() {
            waiter.record_grant(turn);
        }
    }

    /// Whether a call that gave up without a round may conclude that others hold the lock, or are ahead of it.
    pub(super) const fn is_behind_others(&self) -> bool {
        self.is_behind_others
    }

    /// Records the `votes` of a failed round, if there was one. Returns the waiter if this call keeps it.
    fn record_failure(&mut self, votes: Option<&[Vote]>, is_refused: bool) -> Option<OwnedMutexGuard<Waiter>> {
        if is_refused && let Some(votes) = votes {
            self.splits += usize::from(votes.contains(&Ok(Grant::Granted)) && self.first_master.is_some());
            self.contention.record_others();
        }
        let (mut waiter, turn) = self.turn.take()?;
        if !is_refused {
            waiter.leave();
            return None;
        }
        waiter.record_refusal(turn, self.schedule.masters.handle().now());
        Some(waiter)
    }

    /// Waits until the earlier calls of this session are done with its waiter.
    async fn queue_for_waiter(&mut self, cancel: &mut Cancel) -> Option<OwnedMutexGuard<Waiter>> {
        let mut queued = pin!(self.waiters.get_or_create(self.schedule.request).lock_owned());
        loop {
            if let Some(waiter) = self.schedule.until_next_deadline(queued.as_mut(), cancel).await {
                return Some(waiter);
            }
            if cancel.is_terminated() || !self.schedule.try_continue() {
                self.is_behind_others = self.contention.has_met_others();
                return None;
            }
        }
    }

    async fn wait_for_turn(&mut self, waiter: &mut OwnedMutexGuard<Waiter>, cancel: &mut Cancel) -> Option<Turn> {
        let Schedule { masters, request, .. } = self.schedule;
        let patience = request.retry_delay.max(MIN_RETRY_DELAY).max(masters.round_trip_time() * READ_ROUND_TRIPS);
        let others = |waiter: &OwnedMutexGuard<Waiter>| Arc::strong_count(OwnedMutexGuard::mutex(waiter)) - 1;
        self.close_gate();
        let (contention, gate, mut timer) = (&self.contention, &self.gate, None);
        let mut poll_turn = |waiter: &mut OwnedMutexGuard<Waiter>, cx: &mut std::task::Context<'_>, patience| {
            let caller = Caller { masters, request, contention, gate: gate.as_ref(), others: others(waiter), patience };
            waiter.poll_turn(cx, caller, &mut timer)
        };
        while !cancel.is_terminated() {
            let turn = poll_fn(|cx| poll_turn(waiter, cx, patience));
            if let Some(turn) = self.schedule.until_next_deadline(turn, cancel).await {
                return Some(turn);
            }
            // Like redlock-py, `lock()` makes an attempt after each retry delay, unless the lock is known to be held.
            if request.retry.is_counted()
                && !cancel.is_terminated()
                && let Poll::Ready(turn) = poll_fn(|cx| Poll::Ready(poll_turn(waiter, cx, Duration::ZERO))).await
            {
                return Some(turn);
            }
            if !self.schedule.try_continue() {
                break;
            }
        }
        self.is_behind_others = waiter.has_seen_holder() || contention.has_met_others() && others(waiter) > 0;
        None
    }

    /// Waits for the end of the retry delay, without a position in the queue.
    async fn pause_outside_queue(&mut self, is_refused: bool, cancel: &mut Cancel) -> Option<AttemptPlan> {
        if is_refused {
            self.close_gate();
        } else {
            self.gate = None;
        }
        self.first_master = None;
        self.schedule.pause(cancel).await;
        let limit = self.schedule.timeout_at;
        let is_in_time = !cancel.is_terminated() && self.schedule.masters.handle().now() < limit;
        is_in_time.then_some(AttemptPlan { permit: None, first_master: None, waiting_since: Some(self.start), limit })
    }

    /// Stops new readers, if this call is a writer.
    fn close_gate(&mut self) {
        if let (Target::Side(name, Role::Writer), None) = (&self.schedule.request.target, &self.gate) {
            self.gate = Some(Gate::close(self.schedule.masters, name, self.start));
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.contention.has_met_others() {
            self.contention.remember(true, self.schedule.masters.handle().now());
        }
    }
}

/// Whether a new call has to expect others ahead of it. Without a queue, only those of this process count.
pub(super) fn has_waiters(masters: &Masters, request: &Request) -> bool {
    let name = request.target.queue_name();
    masters.contention.is_contended(&name, masters.handle().now())
        && (masters.contention.released(&name).is_some() || keeper(masters, request).is_some())
}

/// Checks periodically whether others wait for a lock that was acquired without waiting. The reply is for the next
/// call, which then joins the queue. Otherwise a loop would always win, because it needs no notification.
pub(super) fn probe(masters: &Masters, request: &Request) {
    let name = request.target.queue_name();
    if !masters.contention.claim_queue_probe(&name, masters.handle().now()) {
        return;
    }
    let Some(master) = keeper(masters, request).cloned() else { return };
    let (name, contention, handle) = (name.into_owned(), Arc::clone(&masters.contention), masters.handle().clone());
    masters.handle().spawn(async move {
        match read::one(&master, &queue::key_of(&name), Tracking::Off, &handle).await {
            Ok(status) if status.exists => contention.record_probe(name, Probe::Waiters),
            Err(error) if error.is_reply() && !error.is_transient() => contention.record_probe(name, Probe::Refused),
            _ => {}
        }
    });
}

impl Schedule<'_> {
    /// Whether the call has time for another try. If its last pause is over, this begins the next one.
    ///
    /// A try that begins early does not end the pause. So `lock()` takes the time that its tries allow.
    fn try_continue(&mut self) -> bool {
        let handle = self.masters.handle();
        let delay = self.request.retry_delay.max(MIN_RETRY_DELAY);
        let now = handle.now();
        if now >= self.pause_ends_at {
            self.pauses += 1;
            // With equal pauses, contenders try at the same time again and again. Source: "Retry on failure" in the
            // Redis documentation.
            let random = handle.with_random(|random| jittered(delay, random));
            self.pause_ends_at = match self.request.retry {
                Retry::Count(tries) if self.pauses < tries => now.after(random.max(self.request.retry_delay)),
                Retry::Until(_) => now.after(random),
                Retry::Count(_) | Retry::Never => return false,
            };
        }
        now < self.timeout_at
    }

    /// Waits for `event`. Returns `None` on cancellation, at the timeout, or when a retry delay of `lock()` ends.
    async fn until_next_deadline<T>(&self, event: impl Future<Output = T>, cancel: &mut Cancel) -> Option<T> {
        let end = if self.request.retry.is_counted() { self.pause_ends_at } else { self.timeout_at };
        match select(select(self.masters.handle().sleep_until(end), cancel), pin!(event)).await {
            Either::Left(_) => None,
            Either::Right((value, _)) => Some(value),
        }
    }

    /// Waits until the end of the pause.
    async fn pause(&mut self, cancel: &mut Cancel) {
        let end = self.pause_ends_at.min(self.timeout_at);
        let latest = if self.request.retry.is_counted() { end } else { self.timeout_at };
        let skipped = self.masters.pause(end, latest, cancel).await;
        self.pause_ends_at = self.pause_ends_at.before(skipped);
        self.timeout_at = self.timeout_at.before(skipped);
        self.skipped += skipped;
    }
}
