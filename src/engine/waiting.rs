//! Waits for a lock that another client holds, no longer than needed and without asking in vain.
//!
//! The calls of one session wait in the order in which they came, and only the first of them may ask. These first calls
//! of all sessions stand in one [queue], whatever process they are in. If no master keeps a queue, they compete.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, FusedFuture, join_all, pending, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::OwnedMutexGuard;

use crate::backoff::{self, Backoff};
use crate::clock::Instant;
use crate::engine::exchange::for_all_resources;
use crate::engine::masters::LocalQueue;
use crate::engine::request::{Cancel, Request, UNLIMITED_TRIES, Vote};
use crate::engine::watch::KeyWatch;
use crate::engine::{Masters, contention, queue};
use crate::error::Error;
use crate::master::Master;
use crate::runtime::{Handle, lock};
use crate::wire::script::Grant;
use WatchCoverage::{Behind, Broken, Watching};

/// How long a waiter relies on notifications, at most. A server may lose one.
///
/// In 3,000 simulated worlds, a quarter of this cost 11 % more commands, for waits that were 2 % shorter.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(1);

/// How often one wait joins a queue. After that, it does without a queue.
const MAX_JOINS: usize = 3;

/// The least `retry_delay`. Without any, a call would ask as fast as the processor can, and nothing else could run.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(2);

/// How many round trips a pause takes at least, if a call has many tries.
const PAUSE_ROUND_TRIPS: u32 = 3;

/// The waits of one call. They decide when its next round is due, and which master that round asks first.
pub(super) struct Waiting<'a> {
    masters: &'a Masters,
    request: &'a Request,
    backoff: Backoff<StdRng>,
    pause_ends_at: Instant,
    timeout_at: Instant,
    /// How much of the pauses a delegate has skipped.
    pub(super) skipped: Duration,
    /// The permit whose change has woken the head of the queue. It can ask for that without reading the others.
    pub(super) free_permit: Option<usize>,
    position: Position,
    wake_reason: WakeReason,
    /// The calls of this session that wait for the same lock.
    local_queue: Arc<LocalQueue>,
    /// The calls of this process that wait for the same lock.
    contention: contention::WaiterGuard,
    /// Whether other clients asked although it was this waiter's turn, so that the votes were split.
    is_challenged: bool,
    /// How many rounds had the vote of the master that was asked first, but no quorum.
    splits: usize,
    /// How many rounds came too late for a lock that had just become free.
    defeats: u32,
}

/// Where a waiter stands.
#[derive(Default)]
struct Position {
    /// Its place in the queue that all processes share. It has none if no master keeps a queue.
    entry: Option<queue::QueueEntry>,
    /// Shows that it is the first of its session. The others wait until this is dropped.
    first: Option<OwnedMutexGuard<()>>,
}

/// What is known about the lock when a wait ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    /// Nothing is known. This is so at first, and when no master has refused.
    Nothing,
    /// The lock may be free, and it is this waiter's turn to ask.
    OurTurn,
    /// The lock may be free, and others may ask as well.
    Free,
    /// The lock is free at a quorum, but not at the master that is asked first.
    FreeElsewhere,
    /// The pause is over, and it is not known whether the lock is free.
    Unknown,
}

impl<'a> Waiting<'a> {
    /// The waits of a call that began at `start`.
    pub(super) fn new(masters: &'a Masters, request: &'a Request, start: Instant) -> Self {
        let random = masters.handle().with_random(StdRng::from_rng);
        Self {
            masters,
            request,
            backoff: Backoff::new(request.tries, request.retry_delay.max(MIN_RETRY_DELAY), random),
            pause_ends_at: start,
            timeout_at: request.timeout_at(start),
            skipped: Duration::ZERO,
            free_permit: None,
            position: Position::default(),
            wake_reason: WakeReason::Nothing,
            local_queue: masters.local_queue(&request.resources),
            contention: masters.join(&request.resources),
            is_challenged: false,
            splits: 0,
            defeats: 0,
        }
    }

    /// The master to ask before the others, if there is one. It is the same for all contenders. If each of them asked
    /// all masters at once, they would split the votes and none would win.
    pub(super) fn asked_first(&self) -> Option<usize> {
        let asks_one_first = match self.wake_reason {
            WakeReason::Nothing | WakeReason::FreeElsewhere => false,
            WakeReason::OurTurn => self.is_challenged,
            WakeReason::Free => self.is_contended(),
            WakeReason::Unknown => true,
        };
        asks_one_first.then(|| self.first_master()).flatten()
    }

    fn first_master(&self) -> Option<usize> {
        self.masters.first_master(&self.request.resources, self.request.quorum, self.splits)
    }

    fn is_contended(&self) -> bool {
        self.contention.is_contended(self.masters.handle().now())
    }

    /// Waits until it is time for the next round. `votes` are the answers of the round before, if there was one.
    /// Returns `false` if there is no next round.
    ///
    /// When the lock may have become free, a round starts early, and its pause continues afterwards. If the waiter
    /// would know that the lock is free, the end of a pause is no reason to ask, and the next pause follows. So a call
    /// takes the time that its tries allow.
    pub(super) async fn for_next_round(&mut self, votes: Option<&[Vote]>, cancel: &mut Cancel) -> bool {
        if !self.continue_pausing() {
            return false;
        }
        votes.inspect(|votes| self.learn(votes));
        let is_refused = votes.is_none_or(|votes| votes.contains(&Ok(Grant::Refused)));
        if !is_refused || !self.masters.may_queue(self.request) {
            return self.pause_outside_queue(cancel).await;
        }
        let mut position = std::mem::take(&mut self.position);
        let state = Mutex::new(WaitState::NEW);
        let wake_reason = self.wait(votes, &state, &mut position, cancel).await;
        let has_waited = votes.is_some() || lock(&state).has_waited;
        self.position = position;
        self.free_permit = lock(&state).free_permit.filter(|_| wake_reason == Some(WakeReason::OurTurn));
        if self.position.entry.is_some() {
            // If this call found no other waiter when it came, the next call asks at once.
            let now = self.masters.handle().now();
            if has_waited { self.contention.was_contended(now) } else { self.contention.was_alone() }
        }
        self.wake_reason = wake_reason.unwrap_or(WakeReason::Nothing);
        wake_reason.is_some()
    }

    /// Only pauses. A waiter that finds no quorum must not hold up those that have one. Returns `false` if the call has
    /// ended.
    async fn pause_outside_queue(&mut self, cancel: &mut Cancel) -> bool {
        (self.position, self.wake_reason) = (Position::default(), WakeReason::Nothing);
        let handle = self.masters.handle();
        let end = self.pause_ends_at.min(self.timeout_at);
        let latest = if self.request.tries == UNLIMITED_TRIES { self.timeout_at } else { end };
        let skipped = self.masters.pause(end, latest, cancel).await;
        (self.pause_ends_at, self.timeout_at) = (self.pause_ends_at.before(skipped), self.timeout_at.before(skipped));
        self.skipped += skipped;
        !cancel.is_terminated() && handle.now() < self.timeout_at
    }

    /// Whether the current pause goes on or another one begins.
    fn continue_pausing(&mut self) -> bool {
        let now = self.masters.handle().now();
        let least = self.min_pause();
        now < self.pause_ends_at
            || self.backoff.next().map(|pause| self.pause_ends_at = now.after(pause.max(least))).is_some()
    }

    /// How long a pause must be so that this client can join the queue and watch the lock. Without this, a client that
    /// is far away would never do so. If the call has few tries, they are more important.
    fn min_pause(&self) -> Duration {
        if self.request.full_pauses {
            return self.request.retry_delay;
        }
        let round_trip = self.masters.iter().map(|master| master.round_trip_time()).max().unwrap_or_default();
        (round_trip * PAUSE_ROUND_TRIPS).min(self.backoff.rest() / 1000)
    }

    /// Learns from the last round whether others compete for the lock.
    fn learn(&mut self, votes: &[Vote]) {
        let (is_granted, is_refused) = (votes.contains(&Ok(Grant::Granted)), votes.contains(&Ok(Grant::Refused)));
        let was_first = self.asked_first().is_some_and(|first| votes[first] == Ok(Grant::Granted));
        self.splits += usize::from(was_first && is_refused);
        self.defeats += u32::from(is_refused && self.wake_reason == WakeReason::Free);
        self.is_challenged = is_granted && is_refused && self.wake_reason == WakeReason::OurTurn;
        if is_refused && (is_granted || self.wake_reason == WakeReason::Free) {
            self.contention.was_contended(self.masters.handle().now());
        }
    }

    /// Waits once. Returns what is known about the lock then, or `None` if the call ends without another round.
    async fn wait(
        &mut self,
        votes: Option<&[Vote]>,
        state: &Mutex<WaitState>,
        position: &mut Position,
        cancel: &mut Cancel,
    ) -> Option<WakeReason> {
        let handle = self.masters.handle();
        let wait = Wait {
            masters: self.masters,
            request: self.request,
            local_queue: Arc::clone(&self.local_queue),
            votes,
            state,
            is_contended: self.is_contended(),
            is_challenged: self.is_challenged,
            splits: self.splits,
            defeats: self.defeats,
        };
        let mut turn = pin!(wait.for_turn(position));
        loop {
            let pause = handle.sleep_until(self.pause_ends_at.min(self.timeout_at));
            let turn = match select(&mut turn, select(pause, &mut *cancel)).await {
                Either::Left((wake_reason, _)) => Some(wake_reason),
                Either::Right(_) => None,
            };
            if cancel.is_terminated() || handle.now() >= self.timeout_at {
                return None;
            }
            if turn.is_some() {
                return turn;
            }
            let state = *lock(state);
            if !state.will_be_notified(self.request.quorum) || !self.continue_pausing() {
                // If others are still ahead of this waiter, it would ask in vain.
                // If only a minority has answered the watches, a round on all masters shows whether the rest are down.
                let is_minority = (1..self.request.quorum).contains(&state.answered);
                let wake_reason = if is_minority { WakeReason::Nothing } else { state.wake_reason };
                return (state.coverage != Behind).then_some(wake_reason);
            }
        }
    }
}

/// How a waiter will learn that the lock is free.
///
/// ```text
/// Behind ── it moves up ──▶ Watching(0) ── a master notifies ──▶ Watching(n) ── a connection ends ──▶ Broken(n)
/// ```
///
/// With each new place in the queue, it starts again as `Behind` or `Watching(0)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchCoverage {
    /// Others are ahead of this waiter. It learns when that changes.
    Behind,
    /// This number of masters will notify it.
    Watching(usize),
    /// The same, but one of these masters no longer can.
    Broken(usize),
}

/// What one wait has found out so far.
#[derive(Debug, Clone, Copy)]
struct WaitState {
    coverage: WatchCoverage,
    /// What is known about the lock if the wait ends now.
    wake_reason: WakeReason,
    /// Whether the lock was held when this waiter came, or others were ahead of it.
    has_waited: bool,
    free_permit: Option<usize>,
    /// How many masters have answered a watch, whether they will notify or not.
    answered: usize,
}

impl WaitState {
    const NEW: Self = Self {
        coverage: Watching(0),
        wake_reason: WakeReason::Unknown,
        has_waited: false,
        free_permit: None,
        answered: 0,
    };

    /// Forgets what is known about the lock, since this waiter has another place now.
    fn restart(&mut self, coverage: WatchCoverage) {
        *self = Self { coverage, has_waited: self.has_waited || coverage == Behind, ..Self::NEW };
    }

    fn add_watch(&mut self) {
        if let Watching(masters) | Broken(masters) = &mut self.coverage {
            *masters += 1;
        }
    }

    fn lose_watch(&mut self) {
        if let Watching(masters) = self.coverage {
            self.coverage = Broken(masters);
        }
    }

    /// Whether the waiter will learn that the lock is free, so that it need not ask at the end of a pause.
    fn will_be_notified(self, quorum: usize) -> bool {
        match self.coverage {
            Behind => true,
            Watching(masters) => masters >= quorum && self.wake_reason != WakeReason::FreeElsewhere,
            Broken(_) => false,
        }
    }
}

/// One wait between two rounds.
struct Wait<'a> {
    masters: &'a Masters,
    request: &'a Request,
    local_queue: Arc<LocalQueue>,
    votes: Option<&'a [Vote]>,
    state: &'a Mutex<WaitState>,
    is_contended: bool,
    is_challenged: bool,
    splits: usize,
    defeats: u32,
}

impl Wait<'_> {
    /// The master that all contenders ask first.
    fn first_master(&self) -> Option<usize> {
        self.masters.first_master(&self.request.resources, self.request.quorum, self.splits)
    }

    /// Waits until it is this waiter's turn to ask, and the lock may be free.
    async fn for_turn(&self, position: &mut Position) -> WakeReason {
        if position.first.is_none() {
            self.acquire_local_turn(position).await;
        }
        for _ in 0..MAX_JOINS {
            if position.entry.is_none() {
                let Some(master) = self.queue_master() else { break };
                match queue::QueueEntry::join(self.masters, master, &self.request.resources).await {
                    Ok(entry) => position.entry = Some(self.record_rank(entry)),
                    Err(why) => master.cannot_queue(&why),
                }
            }
            if let Some(entry) = &mut position.entry {
                match self.in_queue(entry).await {
                    Ok(wake_reason) => return wake_reason,
                    Err(why) => entry.master().cannot_queue(&why),
                }
                position.entry = None;
                lock(self.state).restart(Watching(0));
            }
        }
        self.among_sessions().await
    }

    /// The master that keeps the queue, if there is one. It is the master that all contenders ask first.
    fn queue_master(&self) -> Option<&Arc<Master>> {
        let master = &self.masters[self.first_master()?];
        master.can_queue().then_some(master)
    }

    fn record_rank(&self, entry: queue::QueueEntry) -> queue::QueueEntry {
        let rank = u64::try_from(entry.rank()).unwrap_or(u64::MAX);
        _ = self.request.progress.queue_position.compare_exchange(0, rank + 1, Ordering::Relaxed, Ordering::Relaxed);
        entry
    }

    /// Waits in the queue. The first in line watches the lock. The second does so, too, and asks a little later, in
    /// case the first is dead or stopped. The others wait until they are the first or the second.
    async fn in_queue(&self, entry: &mut queue::QueueEntry) -> Result<WakeReason, Error> {
        loop {
            let (rank, delay) = (entry.rank(), entry.delay());
            lock(self.state).restart(if rank > 1 { Behind } else { Watching(0) });
            lock(self.state).has_waited |= rank > 0;
            let free = async {
                match rank {
                    0 => self.until_free(WakeReason::OurTurn).await,
                    1 => {
                        let wake_reason = self.until_free(WakeReason::Free).await;
                        self.masters.handle().sleep(delay).await;
                        wake_reason
                    }
                    _ => pending().await,
                }
            };
            match select(pin!(free), pin!(entry.advance())).await {
                Either::Left((wake_reason, _)) => return Ok(wake_reason),
                Either::Right((advanced, _)) => advanced?,
            }
        }
    }

    /// Waits until no other call of this session is ahead of this one.
    ///
    /// Once the call is the first, the end of a pause may drop this future. So the turn goes into `position` at once.
    /// Otherwise the next call would get it, and this one would start again at the end.
    async fn acquire_local_turn(&self, position: &mut Position) {
        position.first = Arc::clone(&self.local_queue).try_lock_owned().ok();
        if position.first.is_none() {
            lock(self.state).restart(Behind);
            position.first = Some(Arc::clone(&self.local_queue).lock_owned().await);
            lock(self.state).restart(Watching(0));
            // The call before this one leaves the queue now. Let it do so before this one joins.
            self.masters.handle().sleep(Duration::ZERO).await;
        }
    }

    /// Waits until the lock may be free, and a random moment longer. Servers notify all watchers in an order that never
    /// changes.
    async fn among_sessions(&self) -> WakeReason {
        let handle = self.masters.handle();
        let wake_jitter = handle.with_random(|random| backoff::wake_jitter(self.is_contended, self.defeats, random));
        let wake_reason = self.until_free(WakeReason::Free).await;
        if wake_reason == WakeReason::Free {
            handle.sleep(wake_jitter).await;
        }
        wake_reason
    }

    /// Waits until the lock may be free at a quorum, and returns `wake_reason` then. Otherwise this returns when
    /// notifications cannot be relied on any longer.
    async fn until_free(&self, wake_reason: WakeReason) -> WakeReason {
        let asks_one_first = if wake_reason == WakeReason::OurTurn { self.is_challenged } else { self.is_contended };
        let first = self.first_master().filter(|_| asks_one_first);
        let trust = async {
            self.masters.handle().sleep(NOTIFICATION_TIMEOUT).await;
            if matches!(lock(self.state).coverage, Watching(0) | Broken(0)) {
                pending::<()>().await;
            }
        };
        match select(pin!(self.until_any_free(first)), pin!(trust)).await {
            Either::Left(_) => wake_reason,
            Either::Right(_) => lock(self.state).wake_reason,
        }
    }

    /// Waits until the lock, or any permit of a semaphore, is free at a quorum.
    async fn until_any_free(&self, first: Option<usize>) {
        if self.request.permits.is_empty() {
            return self.until_free_at_quorum(&self.request.resources, first).await;
        }
        let wait = |(index, permit)| self.until_free_at_quorum(permit, None).map(move |()| index);
        let free = self.request.permits.chunks(1).enumerate().map(wait).collect::<FuturesUnordered<_>>().next().await;
        lock(self.state).free_permit = free;
    }

    /// Waits until all `resources` are free at a quorum.
    ///
    /// If it was free at a quorum from the start, the master that is asked `first` has refused, and would refuse again.
    /// Then this waits until that master is free as well, or another master becomes free.
    async fn until_free_at_quorum(&self, resources: &[Vec<u8>], first: Option<usize>) {
        let (mut first_is_missing, mut is_news, mut count) = (false, false, 0);
        let candidates = self.masters.iter().enumerate().filter(|&(index, master)| self.may_grant(index, master));
        let mut free: FuturesUnordered<_> = candidates
            .map(|(index, master)| {
                first_is_missing |= first == Some(index);
                async move { (index, self.until_free_at(resources, master).await) }
            })
            .collect();
        while count < self.request.quorum || (first_is_missing && !is_news) {
            let Some((index, waited)) = free.next().await else { return pending().await };
            first_is_missing &= first != Some(index);
            is_news |= waited;
            count += 1;
            let is_free_elsewhere = count >= self.request.quorum && first_is_missing && !is_news;
            lock(self.state).wake_reason =
                if is_free_elsewhere { WakeReason::FreeElsewhere } else { WakeReason::Unknown };
            lock(self.state).has_waited |= is_news;
        }
    }

    /// Whether a master may grant the lock when it becomes free. A master that answers with errors grants nothing. One
    /// without a connection cannot notify this waiter.
    fn may_grant(&self, index: usize, master: &Master) -> bool {
        use Error::{NotAwaited, NotSent, StaleConnection, Timeout};
        let vote = self.votes.map(|votes| &votes[index]);
        let is_healthy = matches!(vote, None | Some(Ok(_) | Err(NotSent | NotAwaited | Timeout | StaleConnection)));
        let is_there = || self.request.resources.iter().all(|resource| master.is_connected(resource));
        is_healthy && (master.is_healthy() || is_there())
    }

    /// Waits until all resources may be free at this master, or without end if that cannot be known. Returns whether
    /// one of them was held at the start.
    async fn until_free_at(&self, resources: &[Vec<u8>], master: &Master) -> bool {
        let handle = self.masters.handle();
        let subscribe = |resource| KeyWatch::subscribe(master, resource, handle);
        let Ok(mut watches) = for_all_resources(resources, subscribe).await else {
            return pending().await;
        };
        // A master counts once, however many permits it watches.
        let is_first = self.request.permits.first().is_none_or(|permit| resources.contains(permit));
        lock(self.state).answered += usize::from(is_first);
        if is_first && watches.iter().all(KeyWatch::is_notified) {
            lock(self.state).add_watch();
        }
        let waits = watches.iter().any(|watch| !watch.is_gone(handle.now()));
        join_all(watches.iter_mut().map(|watch| self.until_changed(watch, handle))).await;
        waits
    }

    async fn until_changed(&self, watch: &mut KeyWatch, handle: &Handle) {
        if watch.changed(handle).await.is_err() {
            lock(self.state).lose_watch();
            watch.gone(handle).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::{request, session};
    use Grant::{Granted, Refused};

    const GRANTED: Vote = Ok(Granted);
    const REFUSED: Vote = Ok(Refused);

    #[test]
    fn a_waiter_learns_from_the_votes_who_competes() {
        let (session, _) = session();
        let (masters, request) = (&session.masters, request());
        let first = masters.first_master(&request.resources, request.quorum, 0).unwrap();
        let only = |vote: Vote, other: Vote| {
            let mut votes = vec![other; 3];
            votes[first] = vote;
            votes
        };
        let learned = |wake_reason, is_challenged, votes: Vec<Vote>| {
            let mut waiting = Waiting::new(masters, &request, masters.handle().now());
            waiting.contention.was_alone();
            (waiting.wake_reason, waiting.is_challenged) = (wake_reason, is_challenged);
            waiting.learn(&votes);
            (waiting.splits, waiting.defeats, waiting.is_challenged, waiting.is_contended())
        };
        // Nothing is learned from a lock that another client simply holds.
        assert_eq!(learned(WakeReason::Unknown, false, vec![REFUSED; 3]), (0, 0, false, false));
        assert_eq!(learned(WakeReason::Nothing, false, only(GRANTED, REFUSED)), (0, 0, false, true));
        // The first master has granted the lock, and others have taken it elsewhere.
        assert_eq!(learned(WakeReason::Unknown, false, only(GRANTED, REFUSED)), (1, 0, false, true));
        assert_eq!(learned(WakeReason::Unknown, false, only(REFUSED, GRANTED)), (0, 0, false, true));
        // Others were faster when the lock became free.
        assert_eq!(learned(WakeReason::Free, false, vec![REFUSED; 3]), (0, 1, false, true));
        // Others asked although it was this waiter's turn.
        assert_eq!(learned(WakeReason::OurTurn, false, only(GRANTED, REFUSED)), (0, 0, true, true));
        assert_eq!(learned(WakeReason::OurTurn, true, only(GRANTED, REFUSED)), (1, 0, true, true));
        assert_eq!(learned(WakeReason::OurTurn, true, vec![REFUSED; 3]), (0, 0, false, false));
        assert_eq!(
            learned(WakeReason::OurTurn, false, vec![GRANTED, GRANTED, Err(Error::Timeout)]),
            (0, 0, false, false)
        );
    }

    #[test]
    fn a_waiter_asks_one_master_first_if_others_may_ask_as_well() {
        let (session, _) = session();
        let (masters, request) = (&session.masters, request());
        let first = masters.first_master(&request.resources, request.quorum, 0);
        let mut waiting = Waiting::new(masters, &request, masters.handle().now());
        let mut asked_first = |wake_reason, is_challenged| {
            (waiting.wake_reason, waiting.is_challenged) = (wake_reason, is_challenged);
            waiting.asked_first()
        };
        for wake_reason in [WakeReason::Nothing, WakeReason::FreeElsewhere, WakeReason::OurTurn, WakeReason::Free] {
            assert_eq!(asked_first(wake_reason, false), None, "{wake_reason:?}");
        }
        assert_eq!([asked_first(WakeReason::Unknown, false), asked_first(WakeReason::OurTurn, true)], [first; 2]);
        masters.join(&request.resources).was_contended(masters.handle().now());
        assert_eq!(asked_first(WakeReason::Free, false), first);
        assert!(first.is_some());
    }

    #[test]
    fn a_waiter_asks_after_a_pause_unless_it_will_be_notified() {
        let will_be_notified = |watches, change: fn(&mut WaitState)| {
            let mut state = WaitState::NEW;
            (0..watches).for_each(|_| state.add_watch());
            change(&mut state);
            state.will_be_notified(2)
        };
        assert!(will_be_notified(2, |_| ()));
        assert!(!will_be_notified(1, |_| ()));
        assert!(!will_be_notified(2, WaitState::lose_watch));
        assert!(!will_be_notified(2, |state| state.wake_reason = WakeReason::FreeElsewhere));
        assert!(!will_be_notified(2, |state| state.restart(Watching(0))));
        assert!(will_be_notified(0, |state| state.restart(Behind)), "those ahead of it are asked");
    }

    #[test]
    fn a_waiter_remembers_that_others_were_ahead() {
        let mut state = WaitState::NEW;
        let has_waited = [Watching(0), Behind, Watching(0)].map(|coverage| {
            state.restart(coverage);
            state.has_waited
        });
        assert_eq!(has_waited, [false, true, true]);
    }
}
