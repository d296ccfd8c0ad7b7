//! The calls of one session that wait for the same lock, in the order in which they came.
//!
//! They share one ticket in the [queue] of all processes, and one [watch] of the lock. Both stay for as long as any of
//! the calls waits, so a call that gives up wastes nothing: the next one continues where it has stopped. Only the
//! oldest call looks at them. When the ticket is first and the lock is free, that call asks with its own request.
//!
//! One turn of the ticket serves the calls that were waiting when it began. This is lock cohorting (Dice, Marathe and
//! Shavit, 2012): within a process, the next `SET` follows the release without waiting for any answer.
//!
//! Readers do not wait for their turn: they all ask as soon as no writer holds the lock or its [gate]. Their ticket only
//! makes later writers wait.
//!
//! A try that has begun gets 500 ms for its answers, even if the call's timeout ends meanwhile. Under overload, each
//! call gets its turn just before its timeout, so without this rule and the shared ticket no call would be served.
//!
//! A queue would be too slow for a large semaphore, so a process that sees two or more free permits takes one without
//! waiting for its turn. The last one is left for the first in the queue.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use rand::seq::IndexedRandom;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::contention::WaiterGuard;
use crate::engine::read::Tracking;
use crate::engine::request::{Request, Role, Target, Vote, is_contended};
use crate::engine::waiting::gate::{self, Gate};
use crate::engine::waiting::monitor::Monitor;
use crate::engine::waiting::queue::{self, Place, Rank};
use crate::engine::waiting::watch::{self, Availability, View};
use crate::error::Error;
use crate::runtime::{Sleep, lock};

/// How many grants one turn of a ticket gets at most. A hand-over to another process takes two round trips, and one
/// within a process takes one. So this gives eight grants for nine round trips.
const MAX_COHORT: usize = 8;

/// The name of a lock's shared queue, its number of permits, and the role of its callers.
type QueueId = (Vec<u8>, usize, Option<Role>);

/// The local queues of one session. Each exists while a call waits in it.
#[derive(Debug, Default)]
pub(in crate::engine) struct LocalQueues(Mutex<HashMap<QueueId, Weak<Mutex<LocalQueue>>>>);

impl LocalQueues {
    /// Returns the queue of the calls that wait for `target`, or one that begins `now` if there are none.
    fn get_or_create(&self, target: &Target, now: Instant) -> Arc<Mutex<LocalQueue>> {
        let mut all = lock(&self.0);
        if all.len() == all.capacity() {
            all.retain(|_, queue| queue.strong_count() > 0);
        }
        let id = (target.queue_name().into_owned(), target.permits().len(), target.role());
        all.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::new(Mutex::new(LocalQueue::new(target, now)));
            all.insert(id, Arc::downgrade(&queue));
            queue
        })
    }
}

#[derive(Debug)]
struct LocalQueue {
    target: Arc<Target>,
    /// The calls that wait for their turn, by their numbers.
    waiting: BTreeMap<u64, Waker>,
    /// How many calls are in a round.
    asking: usize,
    next_number: u64,
    ticket: Option<Monitor<Place>>,
    /// When it got the ticket, or when the first call came if it has none. This decides between readers and writers.
    since: Instant,
    watch: Option<Monitor<View>>,
    gate: Option<Gate>,
    /// The turn of the ticket, from its first grant on.
    cohort: Option<Cohort>,
    /// Whether the lock was found held, or other processes were found ahead.
    is_contended: bool,
}

#[derive(Debug)]
struct Cohort {
    /// The number of the first call that came too late for this turn.
    end: u64,
    grants: usize,
}

/// One call. It keeps its number if it leaves the queue for a while.
pub(in crate::engine) struct Waiter<'a> {
    masters: &'a Masters,
    request: &'a Request,
    queue: Arc<Mutex<LocalQueue>>,
    number: u64,
    is_asking: bool,
    contention: WaiterGuard,
}

impl LocalQueue {
    fn new(target: &Target, now: Instant) -> Self {
        Self {
            target: Arc::new(target.clone()),
            waiting: BTreeMap::new(),
            asking: 0,
            next_number: 0,
            ticket: None,
            since: now,
            watch: None,
            gate: None,
            cohort: None,
            is_contended: false,
        }
    }

    /// Lets the oldest call look at the lock. If no call is left, the process leaves the queue.
    fn wake_next(&mut self) {
        match self.waiting.first_key_value() {
            Some((_, waker)) => waker.wake_by_ref(),
            None if self.asking == 0 => (self.ticket, self.watch, self.gate, self.cohort) = (None, None, None, None),
            None => {}
        }
    }

    /// Has a gate stop later readers, if these calls are writers.
    fn update_gate(&mut self, masters: &Masters, rank: Rank) {
        let Target::Side(name, Role::Writer) = &*self.target else { return };
        let state = match rank {
            Rank::Joining | Rank::First | Rank::NoQueue => gate::State::Closed(self.since),
            Rank::Second(_) => gate::State::Pending(self.since),
            Rank::Behind => {
                if self.gate.as_ref().map(Gate::state) != Some(gate::State::Behind(self.since)) {
                    self.since = masters.handle().now(); // all waiters ahead of this one have come earlier
                }
                gate::State::Behind(self.since)
            }
        };
        self.gate.get_or_insert_with(|| Gate::new(masters, name, state)).set(state);
    }

    fn rank(&self) -> Option<Rank> {
        self.ticket.as_ref().map(|ticket| ticket.with(|place| place.rank))
    }
}

impl<'a> Waiter<'a> {
    /// A call that comes now. It is outside the queue until it waits for its turn.
    pub(super) fn new(masters: &'a Masters, queues: &LocalQueues, request: &'a Request) -> Self {
        let now = masters.handle().now();
        let queue = queues.get_or_create(&request.target, now);
        let number = {
            let mut queue = lock(&queue);
            queue.next_number += 1;
            queue.next_number - 1
        };
        let contention = masters.contention.join(&request.target.queue_name(), now);
        Self { masters, request, queue, number, is_asking: false, contention }
    }

    /// Waits until this call should ask. Returns the permit that is free, which is 0 for a lock.
    ///
    /// If the masters cannot say whether the lock is free, this returns `None` after `read_timeout`. Masters that do
    /// not notify are read after each `pause`.
    pub(super) async fn turn(&mut self, pause: Duration, read_timeout: Duration) -> Option<usize> {
        let mut timer = None;
        poll_fn(|cx| self.poll_turn(cx, pause, read_timeout, &mut timer)).await
    }

    fn poll_turn(
        &mut self,
        cx: &mut Context<'_>,
        pause: Duration,
        read_timeout: Duration,
        timer: &mut Option<Sleep>,
    ) -> Poll<Option<usize>> {
        let queue = &mut *lock(&self.queue);
        queue.waiting.insert(self.number, cx.waker().clone());
        if std::mem::take(&mut self.is_asking) {
            queue.asking -= 1;
            queue.wake_next();
        }
        let is_lock = self.request.target.is_exclusive();
        let is_shared = self.request.target.is_shared();
        let is_oldest = queue.waiting.first_key_value().is_some_and(|(&first, _)| first == self.number);
        if !is_oldest || queue.asking >= self.request.target.capacity() && !is_shared {
            return Poll::Pending;
        }
        let rank = self.observe(queue, cx, pause);
        let Some(watch) = &queue.watch else { return Poll::Pending };
        let (availability, changed_at) = watch.with(|view| (view.availability(self.request.quorum), view.changed_at));
        queue.is_contended |= availability == Availability::Held || matches!(rank, Rank::Second(_) | Rank::Behind);
        // Masters that are known to fail will not answer the read. Only a try tells the call why.
        let is_outage = || !is_contended(&self.masters.presumed(), self.request.quorum);
        let is_read_hopeless = availability == Availability::Unknown && is_outage();
        let read_timeout = if is_read_hopeless { Duration::ZERO } else { read_timeout };
        let Some(delay) = delay(rank, &availability, read_timeout) else {
            // A waiter that is far behind would only add to the cost of each hand-over.
            queue.watch.take_if(|_| rank == Rank::Behind && (is_lock || availability != Availability::Unknown));
            return Poll::Pending;
        };
        let handle = self.masters.handle();
        if handle.now() < changed_at.after(delay) {
            std::task::ready!(timer.insert(handle.sleep_until(changed_at.after(delay))).poll_unpin(cx));
        }

        let permit = match availability {
            Availability::Free(free) => handle.with_random(|random| free.choose(random).copied()),
            Availability::Held | Availability::Unknown => None,
        };
        if let Some(permit) = permit.filter(|_| !is_shared) {
            watch.with(|view| view.reserve(permit, handle.now()));
        }
        // The watch of a lock would take this call's own `SET` for a release. The next call starts another one.
        queue.watch.take_if(|_| is_lock);
        queue.waiting.remove(&self.number);
        queue.asking += 1;
        self.is_asking = true;
        queue.wake_next();
        Poll::Ready(permit)
    }

    /// Starts the ticket, the gate and the watch if they are needed, and has them wake this call. Returns the rank.
    fn observe(&self, queue: &mut LocalQueue, cx: &Context<'_>, pause: Duration) -> Rank {
        let Some(masters) = self.masters.me.upgrade() else { return Rank::NoQueue };
        let join = || queue::join_queue(Arc::clone(&masters), Arc::clone(&queue.target), self.request.quorum);
        if queue.ticket.is_none() {
            queue.since = masters.handle().now();
        }
        let ticket = queue.ticket.get_or_insert_with(join);
        ticket.register(cx);
        let Place { rank, joined_as, stall_delay } = ticket.with(|place| *place);
        _ = self.request.progress.queue_position.compare_exchange(0, joined_as, Ordering::Relaxed, Ordering::Relaxed);
        queue.update_gate(&masters, rank);
        let rank = if queue.target.is_shared() && rank != Rank::NoQueue { Rank::First } else { rank };

        let rank = stall_delay.filter(|_| rank == Rank::Behind).map_or(rank, Rank::Second);
        // Without a queue, a notification would make all processes ask at the same moment.
        let tracking = if rank == Rank::NoQueue { Tracking::Off } else { Tracking::On };
        queue.watch.take_if(|watch| watch.with(|view| view.tracking != tracking));
        if rank != Rank::Behind && queue.watch.is_none() {
            let released = self.contention.released();
            queue.watch = Some(watch::start(masters, &queue.target, queue.since, released, tracking, pause));
        }
        queue.watch.as_ref().inspect(|watch| watch.register(cx));
        rank
    }

    /// Since when this call counts as waiting.
    pub(super) fn waiting_since(&self) -> Instant {
        lock(&self.queue).since
    }

    /// Stops later readers, if this call is a writer that polls instead of waiting for its turn.
    pub(super) fn close_gate(&self) {
        lock(&self.queue).update_gate(self.masters, Rank::NoQueue);
    }

    /// Records that this call has got the lock. If that ends the turn, the process goes to the end of the queue. If
    /// the call has met no other client, the next one asks at once.
    pub(in crate::engine) fn record_grant(&self) {
        let queue = &mut *lock(&self.queue);
        self.contention.remember(queue.is_contended, self.masters.handle().now());
        if queue.target.is_shared() {
            // All readers that waited have asked together. Later ones must not pass writers as if they had waited, too.
            queue.ticket = None;
            queue.watch = None;
            queue.wake_next();
        }
        if matches!(queue.rank(), None | Some(Rank::Joining | Rank::Behind)) {
            return;
        }
        let cohort = queue.cohort.get_or_insert(Cohort { end: queue.next_number, grants: 0 });
        cohort.grants += 1;
        if cohort.grants >= MAX_COHORT || queue.waiting.range(..cohort.end).next().is_none() {
            queue.ticket = None;
            queue.cohort = None;
        }
    }

    /// Whether a call that has never asked may conclude that others hold the lock, or are ahead of it.
    pub(in crate::engine) fn is_behind_others(&self) -> bool {
        let queue = lock(&self.queue);
        let is_held = |view: &mut View| view.availability(self.request.quorum) == Availability::Held;
        let others = queue.asking + queue.waiting.keys().filter(|&&number| number != self.number).take(1).count();
        queue.is_contended && others > 0 || queue.watch.as_ref().is_some_and(|watch| watch.with(is_held))
    }

    /// Records that the masters have refused this call. If they cannot be read, the next call asks after a pause.
    pub(super) fn record_refusal(&self, votes: &[Vote]) {
        let queue = &mut *lock(&self.queue);
        queue.is_contended = true;
        // The watch expects a notification about the reserved permit from each master. One that was not asked sends
        // none, so the next call reads all of them again. Readers reserve nothing, and would ask again at once.
        let is_stale = votes.contains(&Err(Error::NotSent)) || queue.target.is_shared();
        queue.watch.take_if(|_| self.is_asking && is_stale);
        if let Some(watch) = queue.watch.as_ref().filter(|_| self.is_asking) {
            watch.with(|view| view.changed_at = self.masters.handle().now());
        }
    }

    /// Records that this call has found no quorum. The process goes to the end of the queue, so that it does not hold
    /// up those that can reach one.
    pub(super) fn record_outage(&self) {
        let queue = &mut *lock(&self.queue);
        if self.is_asking {
            queue.ticket = None;
            queue.cohort = None;
        }
    }

    /// Leaves the queue.
    pub(super) fn leave(&mut self) {
        let queue = &mut *lock(&self.queue);
        let was_asking = std::mem::take(&mut self.is_asking);
        queue.asking -= usize::from(was_asking);
        if was_asking || queue.waiting.remove(&self.number).is_some() {
            queue.wake_next();
        }
        if queue.is_contended {
            self.contention.remember(true, self.masters.handle().now());
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

/// How long after the last change of the lock a waiter with this rank asks for it. `None` if it does not ask.
fn delay(rank: Rank, availability: &Availability, read_timeout: Duration) -> Option<Duration> {
    let least = match availability {
        Availability::Held => return None,
        Availability::Unknown => read_timeout,
        // A queue passes one turn in two round trips, which is too slow for a large semaphore. So anybody may take a
        // permit, as long as one is left for the first waiter.
        Availability::Free(permits) if permits.len() > 1 => return Some(Duration::ZERO),
        Availability::Free(_) => Duration::ZERO,
    };
    match rank {
        Rank::First | Rank::NoQueue => Some(least),
        Rank::Second(delay) => Some(least.max(delay)),
        Rank::Joining => Some(read_timeout), // the master of the queue may hang
        Rank::Behind => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_for_the_same_target_share_a_local_queue() {
        let queues = LocalQueues::default();
        let names = |names: &[&str]| names.iter().map(|name| name.as_bytes().to_vec()).collect();
        let queue_of = |target| queues.get_or_create(&target, Instant::default());
        let one = queue_of(Target::All(names(&["a", "b"])));
        for number in 0..100 {
            assert!(!Arc::ptr_eq(&one, &queue_of(Target::All(names(&[&number.to_string()])))));
        }
        assert!(Arc::ptr_eq(&one, &queue_of(Target::All(names(&["b", "a"])))));
        assert!(!Arc::ptr_eq(&queue_of(Target::All(names(&["a"]))), &queue_of(Target::Any(names(&["a", "a2"])))));
        assert!(lock(&queues.0).len() < 20, "calls that have ended are forgotten");
    }

    #[test]
    fn only_the_first_waiter_takes_the_last_free_permit_at_once() {
        let (second, pause) = (Duration::from_millis(5), Duration::from_millis(200));
        let delays = |availability| {
            [Rank::First, Rank::Second(second), Rank::Joining, Rank::Behind]
                .map(|rank| delay(rank, &availability, pause))
        };
        assert_eq!(delays(Availability::Free(vec![0])), [Some(Duration::ZERO), Some(second), Some(pause), None]);
        assert_eq!(delays(Availability::Free(vec![0, 1])), [Some(Duration::ZERO); 4]);
        assert_eq!(delays(Availability::Unknown), [Some(pause), Some(pause), Some(pause), None]);
        assert_eq!(delays(Availability::Held), [None; 4]);
    }
}
