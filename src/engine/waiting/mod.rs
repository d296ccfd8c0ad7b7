//! Decides when a call makes its next attempt, and when it gives up.
//!
//! A call that finds the lock held lines up for the session's [`waiter`]. The waiter has a [`ticket`] in the queue
//! shared by all sessions and, near the head, a [`watch`] on the lock. A writer also closes the [`gate`] to readers. A
//! call that cannot reach a quorum backs off outside the queue, so as not to delay callers that can.
//!
//! The queue is advisory, and only determines when to start a round. A quorum still decides who holds the lock.
//!
//! `lock()` keeps redlock-py's timing: the last attempt starts no earlier than `(retry_count − 1) × retry_delay`, and
//! `False` is returned after `retry_count × retry_delay`. Programs rely on this, by choosing their retries to outlast a
//! holder or by calling `lock()` in a loop without sleeping. A release before the last attempt still wakes the call
//! early.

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
use crate::error::Error;
use crate::timing::{DEFAULT_TIMEOUT, MIN_RETRY_DELAY};
use crate::wire::queue;
use crate::wire::script::Grant;

/// How many round trips the masters get to report whether the lock is free, even if `retry_delay` is shorter.
const READ_ROUND_TRIPS: u32 = 3;

/// The parameters of one attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct AttemptPlan {
    /// The permit to request, if one is known to be free.
    pub(super) permit: Option<usize>,
    /// The master to contact before the others. Contenders that all start with the same master cannot split the vote.
    pub(super) first_master: Option<usize>,
    /// When the call began to wait. `None` if the call got its turn through the queue.
    pub(super) waiting_since: Option<Instant>,
    /// The deadline at which the attempt is cut short.
    pub(super) limit: Instant,
}

impl AttemptPlan {
    /// Plans an attempt that starts `now` and gets the full reply timeout, even if the call is about to time out.
    ///
    /// Under overload, every call gets a turn just before timing out. If those attempts were cut short, none would
    /// succeed.
    pub(super) fn unhurried(now: Instant, timeout_at: Instant) -> Self {
        Self {
            permit: None,
            first_master: None,
            waiting_since: Some(now),
            limit: timeout_at.max(now.after(DEFAULT_TIMEOUT)),
        }
    }
}

/// The state of one call between attempts.
pub(super) struct Waiting<'a> {
    waiters: &'a Waiters,
    /// The session's waiter and this call's turn. Set when an exclusive turn begins, and cleared once the result of the
    /// round is known.
    turn: Option<(OwnedMutexGuard<Waiter>, Turn)>,
    /// Set when the call stops waiting without a turn, if other clients appear to hold the lock or to be ahead.
    is_behind_others: bool,
    /// Set once a writer has the waiter, or polls outside the queue. Cleared when the writer backs off because no
    /// quorum is reachable.
    gate: Option<Gate>,
    start: Instant,
    contention: WaiterGuard,
    pub(super) schedule: Schedule<'a>,
    /// The master that the most recent attempt contacted first, if any.
    first_master: Option<usize>,
    /// How many rounds won the vote of the first master, but not a quorum.
    splits: usize,
}

/// The retry delays and the timeout of one call.
pub(super) struct Schedule<'a> {
    masters: &'a Masters,
    request: &'a Request,
    pauses: u64,
    pause_ends_at: Instant,
    timeout_at: Instant,
    /// The total delay that a delegate has skipped instead of sleeping.
    pub(super) skipped: Duration,
}

impl<'a> Waiting<'a> {
    /// Creates the waiting state for a call that began at `start`.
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

    /// Waits until the next attempt is due. `votes` are the replies to the previous attempt, if there was one.
    ///
    /// Returns `None` if the call timed out, ran out of attempts, or was canceled.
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

        // After a split vote, or without a queue to assign turns, other clients may attempt at the same moment. In that
        // case, contact one master first, so that a single client wins.
        let now = masters.handle().now();
        let may_split = turn.permit.is_none() || masters.contention.is_split(&request.target.queue_name(), now);
        let first_master = masters.first_master(request.target.resources(), request.quorum, self.splits);
        self.first_master = first_master.filter(|_| may_split);
        let waiting_since = (!matches!(turn.position, Position::Queued(_))).then_some(self.start);
        let unhurried = AttemptPlan::unhurried(now, self.schedule.timeout_at);
        Some(AttemptPlan { permit: turn.permit, first_master: self.first_master, waiting_since, ..unhurried })
    }

    /// Records that the last round acquired the lock. If this call met no other client, the next call skips the queue.
    pub(super) fn record_grant(&mut self) {
        self.contention.remember(self.contention.has_met_others(), self.schedule.masters.handle().now());
        if let Some((mut waiter, turn)) = self.turn.take() {
            waiter.record_grant(turn);
        }
    }

    /// Returns whether a call that gave up without a round may conclude that other clients hold the lock or are ahead.
    pub(super) const fn is_behind_others(&self) -> bool {
        self.is_behind_others
    }

    /// Records the `votes` of a failed round, if there was one. Returns the waiter, unless this call has to give it up
    /// or never had it.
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

    /// Waits for this session's earlier calls to finish with the waiter. Returns `None` if this call gives up first.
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

    /// Waits out the retry delay without joining the queue.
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

    /// Blocks new readers if this call is a writer.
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

/// Returns whether a new call should expect other waiters ahead. Without a queue, only waiters in this process count.
pub(super) fn has_waiters(masters: &Masters, request: &Request) -> bool {
    let name = request.target.queue_name();
    masters.contention.is_contended(&name, masters.handle().now())
        && (masters.contention.released(&name).is_some() || keeper(masters, request).is_some())
}

/// Periodically checks whether other clients are queued for a lock that was acquired without waiting.
///
/// If so, the next call joins the queue. Otherwise a caller that reacquires in a loop would always win, because that
/// caller does not have to wait for a notification.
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
            Err(error @ Error::Reply(_)) if !error.is_transient() => contention.record_probe(name, Probe::Refused),
            _ => {}
        }
    });
}

impl Schedule<'_> {
    /// Returns whether the call may make another attempt. Starts the next retry delay if the previous one has elapsed.
    ///
    /// An early attempt does not end the current delay, so `lock()` keeps waiting for as long as `retry_count` allows.
    fn try_continue(&mut self) -> bool {
        let handle = self.masters.handle();
        let delay = self.request.retry_delay.max(MIN_RETRY_DELAY);
        let now = handle.now();
        if now >= self.pause_ends_at {
            self.pauses += 1;
            // Without jitter, contenders would keep retrying in lockstep. Source: "Retry on failure" in the Redis
            // documentation.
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

    /// Sleeps until the current retry delay elapses, the call times out, or the call is canceled.
    async fn pause(&mut self, cancel: &mut Cancel) {
        let end = self.pause_ends_at.min(self.timeout_at);
        let latest = if self.request.retry.is_counted() { end } else { self.timeout_at };
        let skipped = self.masters.pause(end, latest, cancel).await;
        self.pause_ends_at = self.pause_ends_at.before(skipped);
        self.timeout_at = self.timeout_at.before(skipped);
        self.skipped += skipped;
    }
}
