//! One session's wait for one lock: a [`Ticket`] in the shared queue, and a [`Watch`] while near the head.
//!
//! The session's calls use the waiter one at a time, in arrival order. The waiter lives as long as any call is waiting,
//! so when one call times out, the next call takes over the position.
//!
//! One turn of the ticket serves the calls that were waiting when the turn began. This is lock cohorting (Dice, Marathe
//! and Shavit, 2012): within a process, the next `SET` follows the release without waiting for a reply.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use rand::seq::IndexedRandom;
use tokio::sync::Mutex as AsyncMutex;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::contention::WaiterGuard;
use crate::engine::request::{Request, Role, Target, is_contended};
use crate::engine::waiting::gate::Gate;
use crate::engine::waiting::ticket::{Position, Ticket};
use crate::engine::waiting::watch::{Availability, Mode, Watch};
use crate::runtime::{Sleep, lock};
use crate::timing::{MIN_RETRY_DELAY, MIN_SPECULATION_ROUND_TRIP};

/// The maximum number of acquisitions per turn, so that a process with many threads cannot starve one with few.
const MAX_COHORT: usize = 8;

/// Identifies a waiter by the queue's name, the number of permits, the callers' role, and whether they use `lock()`.
type WaiterId = (Vec<u8>, usize, Option<Role>, bool);

/// The waiters of one session. Tokio's mutex is fair, so each waiter's mutex also orders the session's calls.
#[derive(Debug, Default)]
pub(in crate::engine) struct Waiters(Mutex<HashMap<WaiterId, Weak<AsyncMutex<Waiter>>>>);

impl Waiters {
    /// Returns the waiter for `request`, creating one unless another call is already using it.
    pub(super) fn get_or_create(&self, request: &Request) -> Arc<AsyncMutex<Waiter>> {
        let (mut all, target) = (lock(&self.0), &request.target);
        if all.len() == all.capacity() {
            all.retain(|_, waiter| waiter.strong_count() > 0);
        }
        let id = (target.queue_name().into_owned(), target.permits().len(), target.role(), request.retry.is_counted());
        let known = all.entry(id).or_default();
        let waiter = known.upgrade().unwrap_or_else(|| Arc::new(AsyncMutex::new(Waiter::new(target))));
        *known = Arc::downgrade(&waiter);
        waiter
    }
}

pub(super) struct Waiter {
    /// The target of the first call. Later calls may list the same names in another order.
    target: Arc<Target>,
    /// `None` until a call waits, and after a turn has ended.
    ticket: Option<Ticket>,
    /// `None` while the ticket is far from the head.
    watch: Option<Watch>,
    seen: Seen,
    /// When to start a round without knowing that the lock is free. Set on reaching the head: see [`speculates`].
    speculate_at: Option<Instant>,
    /// How many acquisitions remain in the current turn. `None` until the turn's first acquisition.
    cohort: Option<usize>,
}

/// What the ticket and the watch last reported.
#[derive(Debug)]
struct Seen {
    position: Position,
    availability: Availability,
    /// When the position or the availability last changed, or a round last failed. Delays count from this instant.
    since: Instant,
}

/// The call that is using a waiter.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) masters: &'a Masters,
    pub(super) request: &'a Request,
    pub(super) contention: &'a WaiterGuard,
    /// The gate, if the call is a writer.
    pub(super) gate: Option<&'a Gate>,
    /// How many more calls are queued for the waiter.
    pub(super) others: usize,
    /// How long to wait for the ticket's position or the lock's state before starting a round anyway.
    pub(super) patience: Duration,
}

/// Permission to start a round.
#[derive(Debug, Clone, Copy)]
pub(super) struct Turn {
    /// The permit that appears to be free, which is 0 for a lock. `None` if the masters have not replied.
    pub(super) permit: Option<usize>,
    pub(super) position: Position,
    pub(super) kind: TurnKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TurnKind {
    /// There is room for the next call too, which may use the waiter while this one runs its round.
    Concurrent,
    /// The call keeps the waiter and reports the result. If it succeeds, this many more calls may follow in the turn.
    Exclusive { remaining: usize, is_speculative: bool },
}

impl Waiter {
    fn new(target: &Target) -> Self {
        let seen = Seen { position: Position::Joining, availability: Availability::Unknown, since: Instant::default() };
        Self { target: Arc::new(target.clone()), ticket: None, watch: None, seen, speculate_at: None, cohort: None }
    }

    /// Returns a turn when `caller` should start a round. Otherwise sets `timer` to the next deadline, if there is one.
    pub(super) fn poll_turn(
        &mut self,
        cx: &mut Context<'_>,
        caller: Caller<'_>,
        timer: &mut Option<Sleep>,
    ) -> Poll<Turn> {
        self.observe(cx, caller);
        let (Some(due), handle) = (self.next_round(caller), caller.masters.handle()) else { return Poll::Pending };
        if handle.now() < due {
            std::task::ready!(timer.insert(handle.sleep_until(due)).poll_unpin(cx));
        }
        Poll::Ready(self.begin_turn(caller))
    }

    /// Returns when to start a round if nothing changes, or `None` to wait for a change.
    fn next_round(&self, caller: Caller<'_>) -> Option<Instant> {
        let since = self.seen.since;
        match (self.seen.position, &self.seen.availability) {
            // The queue is too slow for a large semaphore, so any waiter may take a permit if one is left for the head.
            (_, availability) if availability.has_spare() => Some(since),
            (Position::Queued(0), _) if self.speculate_at.is_some() => self.speculate_at,
            (Position::Queued(0) | Position::Unqueued, Availability::Free(_)) => Some(since),
            // A head that leaves the lock free is dead, frozen, or unable to acquire a lock that looks free from here.
            (Position::Queued(1), Availability::Free(_)) => Some(since.after(self.ticket.as_ref()?.head_start())),
            (_, Availability::Held) | (Position::Queued(1..), _) => None,
            // Masters that are known to be failing will not reply, and only a round gives the call an error to report.
            (_, Availability::Unknown) if !is_contended(&caller.masters.presumed(), caller.request.quorum) => {
                Some(since)
            }
            _ => Some(since.after(caller.patience)),
        }
    }

    /// Polls the ticket and the watch, and updates `seen`.
    fn observe(&mut self, cx: &mut Context<'_>, caller: Caller<'_>) {
        let (Caller { masters, request, .. }, now) = (caller, caller.masters.handle().now());
        let ticket = self.ticket.get_or_insert_with(|| Ticket::join(masters, request));
        let position = ticket.poll(cx, masters, request);
        let retry_delay = request.retry_delay.max(MIN_RETRY_DELAY);
        let mode = match position {
            // `lock()` polls as often as redlock-py retries. Other calls stay under 6 requests/s by default.
            Position::Unqueued if request.retry.is_counted() => Mode::Random(retry_delay),
            Position::Unqueued => Mode::Random(retry_delay.saturating_add(retry_delay / 4)),
            Position::Queued(1) if !ticket.can_be_woken() => Mode::Standby,
            Position::Joining | Position::Queued(_) => Mode::Prompt,
        };
        if let Position::Queued(ahead) = position {
            _ = request.progress.queue_position.compare_exchange(0, ahead + 1, Ordering::Relaxed, Ordering::Relaxed);
        }
        if position == Position::Queued(0) && matches!(self.seen.position, Position::Queued(1..)) {
            self.speculate_at = speculates(masters, request).then(|| now.after(masters.round_trip_time() / 8));
            if let Some(gate) = caller.gate {
                gate.refresh();
            }
        }
        let availability = self.poll_watch(cx, caller, position, mode);
        if availability == Availability::Held || matches!(position, Position::Queued(1..)) {
            caller.contention.record_others();
        }
        if (position, &availability) != (self.seen.position, &self.seen.availability) {
            self.seen = Seen { position, availability, since: now };
        }
    }

    /// Starts, polls or stops the watch as `position` requires. Without a watch, the lock counts as held.
    fn poll_watch(&mut self, cx: &Context<'_>, caller: Caller<'_>, position: Position, mode: Mode) -> Availability {
        if matches!(position, Position::Queued(2..)) {
            // Even far back, a semaphore's waiter awaits the read sent on joining, which may show spare permits.
            let watch = self.watch.as_ref().filter(|_| self.target.capacity() > 1);
            match watch.map(|watch| watch.poll(cx, caller.request.quorum)) {
                Some(availability) if availability.has_spare() || availability == Availability::Unknown => {
                    return availability;
                }
                _ => self.watch = None,
            }
            return Availability::Held;
        }
        let settings = (mode, self.target.is_shared() && position != Position::Queued(1));
        if self.watch.as_ref().map(Watch::settings) != Some(settings) {
            let watch = |masters| Watch::new(masters, Arc::clone(&self.target), settings, caller.contention.released());
            self.watch = caller.masters.me.upgrade().map(watch);
            self.seen.since = caller.masters.handle().now();
        }
        self.watch.as_ref().map_or(Availability::Held, |watch| watch.poll(cx, caller.request.quorum))
    }

    fn begin_turn(&mut self, Caller { masters, request, others, .. }: Caller<'_>) -> Turn {
        let Seen { position, availability, .. } = &self.seen;
        let is_speculative = self.speculate_at.take().is_some();
        let free = match availability {
            Availability::Free(permits) => permits.as_slice(),
            _ if is_speculative => &[0],
            _ => &[],
        };
        let permit = masters.handle().with_random(|random| free.choose(random).copied());
        if let (Target::Any(_), Some(permit), Some(watch)) = (&*self.target, permit, &self.watch) {
            watch.reserve(permit);
        }
        if others > 0 && (availability.has_spare() || self.target.is_shared()) {
            return Turn { permit, position: *position, kind: TurnKind::Concurrent };
        }
        let remaining = self.cohort.unwrap_or(MAX_COHORT).min(others + 1) - 1;
        if let Some(ticket) = &self.ticket
            && remaining == 0
            && speculates(masters, request)
        {
            ticket.claim(request);
        }
        Turn { permit, position: *position, kind: TurnKind::Exclusive { remaining, is_speculative } }
    }

    /// Records that the round of `turn` acquired the lock. The ticket leaves the queue after a cohort's last call.
    pub(super) fn record_grant(&mut self, turn: Turn) {
        // The watch of a lock would mistake the holder's own `SET` for a release.
        if self.target.capacity() == 1 {
            self.watch = None;
        }
        match turn.kind {
            TurnKind::Exclusive { remaining: 0, .. } => self.leave(),
            TurnKind::Exclusive { remaining, .. } => self.cohort = Some(remaining),
            TurnKind::Concurrent => {}
        }
    }

    /// Records that the round of `turn` found the lock held.
    pub(super) fn record_refusal(&mut self, turn: Turn, now: Instant) {
        self.seen.since = now;
        let Some(watch) = &self.watch else { return };
        match (turn.kind, turn.permit) {
            (TurnKind::Exclusive { is_speculative: true, .. }, _) | (_, None) => {}
            // Restarting the watch also discards the notifications caused by undoing a split round.
            _ if turn.position != Position::Unqueued => self.watch = None,
            (_, Some(permit)) => watch.reserve(permit),
        }
    }

    /// Leaves the queue. The next call rejoins at the end.
    pub(super) fn leave(&mut self) {
        (self.ticket, self.cohort, self.speculate_at) = (None, None, None);
    }

    /// Returns whether the watch last saw the lock held.
    pub(super) fn has_seen_holder(&self) -> bool {
        self.watch.is_some() && self.seen.availability == Availability::Held
    }
}

impl std::fmt::Debug for Waiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Waiter").field("seen", &self.seen).finish_non_exhaustive()
    }
}

/// Returns whether a new head starts a round before knowing that the lock is free.
///
/// The head is woken just as the predecessor learns that its acquisition succeeded. If the predecessor holds the lock
/// only briefly, a `SET` sent an eighth of a round trip later arrives just behind the release, so the handoff takes one
/// round trip instead of two. With several masters or names, that `SET` could split the predecessor's votes.
fn speculates(masters: &Masters, request: &Request) -> bool {
    let is_one_key = masters.len() == 1 && request.target.names().len() == 1 && !request.target.is_shared();
    is_one_key && masters.round_trip_time() >= MIN_SPECULATION_ROUND_TRIP
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::request;

    #[test]
    fn calls_for_the_same_target_share_a_waiter() {
        let waiters = Waiters::default();
        let names = |names: &[&str]| names.iter().map(|name| name.as_bytes().to_vec()).collect();
        let waiter_of = |target| waiters.get_or_create(&Request { target, ..request() });
        let one = waiter_of(Target::All(names(&["a", "b"])));
        for number in 0..100 {
            assert!(!Arc::ptr_eq(&one, &waiter_of(Target::All(names(&[&number.to_string()])))));
        }
        assert!(Arc::ptr_eq(&one, &waiter_of(Target::All(names(&["b", "a"])))));
        assert!(!Arc::ptr_eq(&waiter_of(Target::All(names(&["a"]))), &waiter_of(Target::Any(names(&["a", "a2"])))));
        assert!(lock(&waiters.0).len() < 20, "the waiters of finished calls are removed");
    }
}
