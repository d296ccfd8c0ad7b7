//! Decides when a call makes its next try, and when it gives up.
//!
//! A call that was refused waits in the [local queue](local_queue) until it is its turn. A call that has found
//! no quorum pauses outside the queue, so that it does not hold up those that can reach one.
//!
//! A local queue has one ticket in the [`queue`] of all processes, and one [`watch`] of the lock. Each of the two is a
//! task that publishes its state through a [`monitor`]. A writer also closes the [`gate`] for readers.
//!
//! `lock()` has the timing of redlock-py. Its last try is no earlier than `(retry_count − 1) × retry_delay`, and
//! `False` comes after `retry_count × retry_delay`. Programs choose their tries to outlast a holder, and call it in
//! loops without a pause. A release before the last try still wakes it early.

mod gate;
mod local_queue;
mod monitor;
pub(super) mod queue;
mod watch;

pub(super) use local_queue::LocalQueues;

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, FusedFuture, select};

use crate::backoff::jittered;
use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::request::{Cancel, Request, Retry, Vote, is_contended};
use crate::engine::waiting::local_queue::Waiter;
use crate::timing::{DEFAULT_TIMEOUT, MIN_RETRY_DELAY};
use crate::wire::script::Grant;

/// How many round trips a waiter gives the masters to say whether the lock is free, even if `retry_delay` is shorter.
const READ_ROUND_TRIPS: u32 = 3;

/// How to make one try.
#[derive(Debug, Clone, Copy)]
pub(super) struct Try {
    /// The permit to ask for, if a free one is known.
    pub(super) permit: Option<usize>,
    /// The master to ask before the others. If all contenders ask the same one first, they cannot split the votes.
    pub(super) first_master: Option<usize>,
    /// Since when the call, or its place in the queue, has waited.
    pub(super) waiting_since: Instant,
    /// When it is cut short.
    pub(super) limit: Instant,
}

impl Try {
    /// A try that begins `now` and gets the time for its answers, even if the call's timeout is nearly over. Under
    /// overload, each call gets its turn just before its timeout. If those tries were cut short, none would succeed.
    pub(super) fn unhurried(now: Instant, timeout_at: Instant) -> Self {
        Self { permit: None, first_master: None, waiting_since: now, limit: timeout_at.max(now.after(DEFAULT_TIMEOUT)) }
    }
}

/// The waits of one call.
pub(super) struct Waiting<'a> {
    pub(super) waiter: Waiter<'a>,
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
    pub(super) fn new(masters: &'a Masters, queues: &LocalQueues, request: &'a Request, start: Instant) -> Self {
        let timeout_at = request.timeout_at(start);
        let schedule =
            Schedule { masters, request, pauses: 0, pause_ends_at: start, timeout_at, skipped: Duration::ZERO };
        Self { waiter: Waiter::new(masters, queues, request), schedule, first_master: None, splits: 0 }
    }

    /// Waits until it is time for the next try. `votes` are the answers to the one before, if there was one. Returns
    /// `None` if the call has used up its time or its tries, or is cancelled.
    pub(super) async fn next_try(&mut self, votes: Option<&[Vote]>, cancel: &mut Cancel) -> Option<Try> {
        let Schedule { masters, request, .. } = self.schedule;
        let is_refused = votes.is_none_or(|votes| is_contended(votes, request.quorum));
        votes.filter(|_| is_refused).inspect(|votes| self.record_refusal(votes));
        if !self.schedule.try_continue() {
            return None;
        }
        if !is_refused || !masters.may_queue(request) {
            return self.pause_outside_queue(is_refused, cancel).await;
        }
        let round_trip = masters.iter().map(|master| master.round_trip_time()).max().unwrap_or_default();
        let pause = request.retry_delay.max(MIN_RETRY_DELAY).max(round_trip * READ_ROUND_TRIPS);
        let permit = loop {
            let is_counted = matches!(request.retry, Retry::Count(_));
            let end = if is_counted { self.schedule.pause_ends_at } else { self.schedule.timeout_at };
            let over = select(masters.handle().sleep_until(end), &mut *cancel);
            if let Either::Right((permit, _)) = select(over, pin!(self.waiter.turn(pause, pause))).await {
                break permit;
            }
            if cancel.is_terminated() {
                return None;
            }
            // Like redlock-py, `lock()` asks after each pause, unless it knows that this would be in vain.
            if is_counted && let Some(permit) = self.waiter.turn(pause, Duration::ZERO).now_or_never() {
                break permit;
            }
            if !self.schedule.try_continue() {
                return None;
            }
        };
        // Other clients may ask at the same moment, after split votes or if no queue says whose turn it is. Then this
        // call asks one master first, so that one client wins.
        let may_split =
            permit.is_none() || masters.contention.is_split(&request.target.queue_name(), masters.handle().now());
        let first_master = masters.first_master(request.target.resources(), request.quorum, self.splits);
        self.first_master = first_master.filter(|_| may_split);
        let unhurried = Try::unhurried(masters.handle().now(), self.schedule.timeout_at);
        Some(Try { permit, first_master: self.first_master, waiting_since: self.waiter.waiting_since(), ..unhurried })
    }

    /// Leaves the queue, and waits for the end of the pause.
    async fn pause_outside_queue(&mut self, is_refused: bool, cancel: &mut Cancel) -> Option<Try> {
        self.waiter.record_outage();
        self.waiter.leave();
        if is_refused {
            self.waiter.close_gate();
        }
        self.first_master = None;
        self.schedule.pause(cancel).await;
        let limit = self.schedule.timeout_at;
        let is_in_time = !cancel.is_terminated() && self.schedule.masters.handle().now() < limit;
        let waiting_since = self.waiter.waiting_since();
        is_in_time.then_some(Try { permit: None, first_master: None, waiting_since, limit })
    }

    fn record_refusal(&mut self, votes: &[Vote]) {
        let is_split = votes.contains(&Ok(Grant::Granted));
        self.splits += usize::from(is_split && self.first_master.is_some());
        self.waiter.record_refusal(votes);
    }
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

    /// Waits until the end of the pause.
    async fn pause(&mut self, cancel: &mut Cancel) {
        let end = self.pause_ends_at.min(self.timeout_at);
        let latest = if let Retry::Count(_) = self.request.retry { end } else { self.timeout_at };
        let skipped = self.masters.pause(end, latest, cancel).await;
        self.pause_ends_at = self.pause_ends_at.before(skipped);
        self.timeout_at = self.timeout_at.before(skipped);
        self.skipped += skipped;
    }
}
