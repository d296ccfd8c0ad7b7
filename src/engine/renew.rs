//! Leases over N masters: their renewal, extension and release.
//!
//! One session may renew a lease while others extend or release it. The order does not matter: an extension neither
//! shortens a lock nor sets a key.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use tokio::sync::SetOnce;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::release::{
    self, is_confirmed, read_witnesses, release_and_verify, release_at_settled, stall_end, was_held,
};
use crate::engine::request::Cancel;
use crate::engine::{extend, receipt};
use crate::lease::{Evidence, Lease, Reason, Step, Ttl};
use crate::runtime::{Handle, lock};
use crate::wire::lock_state::{LockEvent, LockState, MasterState};

/// The first and the longest pause before the masters are asked again to confirm a lease.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const MAX_PAUSE: Duration = Duration::from_millis(400);

/// Receives the events of a lease. The methods run in any thread, so they must not wait for anything.
pub trait Listener: Send + Sync {
    /// The masters were asked to extend the lease, and have answered within the time `took`.
    fn asked(&self, was_extended: bool, took: Duration);

    /// The lease is lost. The holder must be told.
    fn lost(&self, reason: Reason);

    /// The masters have answered the release, and the lease was held until then.
    fn released(&self) {}

    /// The lease is due for [`SharedLease::extend`], which needs a delegate.
    fn renew(&self, ttl: Ttl);

    /// The lease was let go, and is due for [`SharedLease::release`], which needs a delegate.
    fn release(&self) {}

    /// There is something to log about the masters.
    fn on_log_event(&self);
}

/// A lease. Its holders and the task that renews it share it.
pub struct SharedLease {
    lock_state: Arc<LockState>,
    quorum: usize,
    state: Mutex<Lease>,
    /// Notifies the task that renews the lease of changes to the state.
    changed: Change,
    /// Set when the masters have answered the release.
    release_ended: SetOnce<()>,
    listener: Arc<dyn Listener>,
}

/// Notifies one task of a change. The change is remembered until the task has seen it.
#[derive(Default)]
struct Change {
    is_new: AtomicBool,
    waker: AtomicWaker,
}

impl Change {
    fn notify(&self) {
        self.is_new.store(true, Ordering::SeqCst);
        self.waker.wake();
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        if self.is_new.swap(false, Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl std::fmt::Debug for SharedLease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedLease").field("state", &*lock(&self.state)).finish_non_exhaustive()
    }
}

impl SharedLease {
    /// Makes a lease of what was taken with `lock_state`. `quorum` masters must agree to each extension.
    #[must_use]
    pub fn new(lock_state: Arc<LockState>, quorum: usize, state: Lease, listener: Arc<dyn Listener>) -> Self {
        let (changed, release_ended) = Default::default();
        Self { lock_state, quorum, state: Mutex::new(state), changed, release_ended, listener }
    }

    /// What is needed to extend and release the lock.
    #[must_use]
    pub const fn lock_state(&self) -> &Arc<LockState> {
        &self.lock_state
    }

    /// How many masters must agree to an extension.
    #[must_use]
    pub const fn quorum(&self) -> usize {
        self.quorum
    }

    /// Reads or changes the state in one step. If that makes the lease lost, the listener is told.
    pub fn with<T>(&self, work: impl FnOnce(&mut Lease) -> T) -> T {
        let mut state = lock(&self.state);
        let was_lost = state.loss().is_some();
        let was_answered = state.has_release_ended();
        let end_before = (state.has_ended(), state.is_released());
        let result = work(&mut state);
        let loss = state.loss();
        let is_answered = state.has_release_ended();
        let has_just_ended = (state.has_ended(), state.is_released()) != end_before;
        drop(state);
        if has_just_ended {
            self.lock_state.apply(LockEvent::ReleaseBegun);
            self.changed.notify();
        }
        if is_answered && !was_answered {
            _ = self.release_ended.set(());
        }
        match loss {
            Some(reason) if !was_lost => self.listener.lost(reason),
            None if is_answered && !was_answered => self.listener.released(),
            _ => {}
        }
        result
    }

    /// Waits until the masters have answered the release, but not beyond `deadline`. Returns whether they have.
    pub async fn wait_for_release(&self, handle: &Handle, deadline: Instant) -> bool {
        matches!(select(pin!(self.release_ended.wait()), handle.sleep_until(deadline)).await, Either::Left(_))
    }

    /// Has the lease renewed from now on, for `max_hold` at most if that is given.
    pub fn renew(&self, now: Instant, max_hold: Option<Duration>) {
        self.with(|state| state.renew(now, max_hold));
    }

    /// Does [`Lease::set_min_hold`]. Every release of the lock keeps to it, whichever session sends it.
    pub fn set_min_hold(&self, now: Instant, min_hold: Duration) {
        self.with(|state| state.set_min_hold(now, min_hold));
        self.update_min_hold_left(now);
    }

    fn update_min_hold_left(&self, now: Instant) {
        let rest = self.with(|state| state.rest_of_min_hold(now));
        self.lock_state
            .apply(LockEvent::MinHoldLeft(u64::try_from(rest.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)));
    }

    /// Makes the lease lost, unless it has ended.
    pub fn lose(&self, reason: Reason) {
        self.with(|state| state.lose(reason));
    }

    /// Tells the listener that there is something to log about the masters.
    pub fn notify_of_log(&self) {
        self.listener.on_log_event();
    }

    /// What to do next for the lease, and when.
    fn next(&self, now: Instant) -> Step {
        self.with(|state| state.next(now))
    }

    /// Ends the lease here, without asking a master. Returns whether [`Self::release`] still has to follow.
    pub fn begin_release(&self, now: Instant) -> bool {
        if self.lock_state.status().is_over() {
            self.lose(Reason::Expired); // a release by key in this process has ended the lock
        }
        self.update_min_hold_left(now);
        self.with(|state| state.begin_release(now))
    }

    /// Releases the lease. Returns what each master answered, or `None` if they have answered an earlier release.
    ///
    /// The lease is lost unless a quorum confirms that it was held until now. If too few masters answer, this asks them
    /// again until the validity ends, or until `cancel` does.
    pub async fn release(&self, masters: &Masters, cancel: Cancel) -> Option<Vec<release::Answer>> {
        self.release_for(masters, Some(cancel)).await
    }

    /// Releases the lease when the process ends. No holder is left to be told of a loss, so the lock is not read.
    pub async fn release_at_exit(&self, masters: &Masters) {
        self.release_for(masters, None).await;
    }

    /// Whether the holder still waits for a quorum that confirms the lease.
    fn is_unconfirmed(&self, masters: &Masters, known: &LockState) -> bool {
        self.with(|state| state.awaits_confirmation(masters.handle().now()))
            && !is_confirmed(known, masters.len(), self.quorum)
    }

    /// Reads the lease until a quorum has confirmed it, if that is needed and possible. Returns until when its release
    /// waits for silent masters.
    async fn read_until_confirmed(&self, masters: &Masters, known: &Arc<LockState>, mut cancel: Cancel) -> Instant {
        let mut pause = FIRST_PAUSE;
        let mut read = read_witnesses(masters, known, self.quorum, false).await;
        while read.is_open && self.is_unconfirmed(masters, known) {
            release_at_settled(masters, known);
            let left = self.with(|state| state.expires_at()).since(masters.handle().now());
            if masters.handle().within(pause.min(left), &mut cancel).await.is_some() {
                self.with(Lease::waive_confirmation); // the holder leaves with an exception
                break;
            }
            if left <= pause {
                break; // no time is left for another read
            }
            read = read_witnesses(masters, known, self.quorum, true).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
        read.stall_end
    }

    /// Releases the lease. `holder` ends the wait for a confirmation, and is `None` if no holder is left.
    async fn release_for(&self, masters: &Masters, mut holder: Option<Cancel>) -> Option<Vec<release::Answer>> {
        if !self.begin_release(masters.handle().now()) {
            return None;
        }
        // A lock that a release by key has deleted must not count as held.
        let known = masters.known(&self.lock_state);
        let is_forced = !Arc::ptr_eq(&known, &self.lock_state) && known.status().is_over();
        known.apply(LockEvent::LetGo);
        // This future is boxed, because it would otherwise enlarge the future of each renewed lease.
        let read = |cancel| self.read_until_confirmed(masters, &known, cancel).boxed();
        let end = match holder.take_if(|_| !receipt::replaces_read(masters, &known)) {
            Some(cancel) => read(cancel).await,
            None => stall_end(masters, &known),
        };
        if holder.is_some() && self.is_unconfirmed(masters, &known) {
            receipt::request(masters.handle(), &known, self.with(|state| state.expires_at()));
        }
        let receipt = known.status().receipt;
        self.update_min_hold_left(masters.handle().now());
        known.apply(LockEvent::MinHoldLeft(self.lock_state.status().min_hold_left_ms));
        let answers = release_and_verify(masters, &known, self.quorum, end).await;
        let is_in_doubt = self.is_unconfirmed(masters, &known) && was_held(&known, masters.len(), self.quorum);
        if is_in_doubt && let Some(mut cancel) = holder {
            match (&mut cancel).now_or_never() {
                Some(_) => self.with(Lease::waive_confirmation),
                None => _ = read(cancel).await,
            }
        }
        let now = masters.handle().now();
        let confirmation_deadline = self.with(|state| state.awaits_confirmation(now).then(|| state.expires_at()));
        if let Some(deadline) = confirmation_deadline {
            release::await_open_releases(masters, &known, self.quorum, deadline.since(now)).await;
        }
        let was_held = !is_forced && was_held(&known, masters.len(), self.quorum);
        let evidence = match was_held {
            false => Evidence::Lost,
            true if is_confirmed(&known, masters.len(), self.quorum) => Evidence::Held,
            true => Evidence::Missing,
        };
        self.with(|state| state.end_release(evidence));
        if let Some(receipt) = receipt {
            release::discard_receipts(masters, &known, receipt);
        }
        Some(answers)
    }

    /// Does [`Self::release`] for a holder that may not have done so, or has the listener do it with a delegate.
    pub async fn ensure_release(&self, masters: &Masters) {
        let is_sent = |at: MasterState| at.is_released() || at.open_releases > 0;
        if (0..masters.len()).filter(|&index| is_sent(self.lock_state.at(index))).count() >= self.quorum {
            return self.collect_receipts(masters).await; // the holder only waits for the answers
        }
        if masters.iter().any(|master| master.is_delegated()) {
            self.listener.release();
        } else {
            self.release(masters, Cancel::terminated()).await;
        }
    }

    /// Reads and deletes the receipts for a holder whose event loop may have stopped.
    async fn collect_receipts(&self, masters: &Masters) {
        if let Some(receipt) = self.lock_state.status().receipt {
            read_witnesses(masters, &self.lock_state, self.quorum, false).boxed().await;
            if is_confirmed(&self.lock_state, masters.len(), self.quorum) {
                release::discard_receipts(masters, &self.lock_state, receipt);
            }
        }
    }

    /// Asks the masters once to keep the lease for `ttl` at least, but not beyond `max_hold`.
    pub async fn extend(&self, masters: &Masters, ttl: Ttl) -> Result<(), ExtendError> {
        self.extend_and_prove(masters, ttl).await.map(drop)
    }

    /// Does [`Self::extend`], and returns whether a quorum of witnesses has extended the lease in this very round.
    async fn extend_and_prove(&self, masters: &Masters, ttl: Ttl) -> Result<bool, ExtendError> {
        let start = masters.handle().now();
        let state = self.with(|state| state.clone());
        if let Some(reason) = state.failure_reason(start) {
            return Err(ExtendError::Failed(reason));
        }
        let capped = state.capped(start, ttl);
        let request = extend::ExtendRequest {
            lock_state: Arc::clone(&self.lock_state),
            ttl_ms: capped.ms,
            drift_ms: capped.drift_ms,
            quorum: self.quorum,
            valid_until: Some(state.lost_at()),
            fixed_ttl_ms: state.may_overwrite(start, ttl).then_some(ttl.ms),
        };
        let extended = extend::extend(masters, &request).await;
        let now = masters.handle().now();
        self.listener.asked(extended.is_ok(), now.since(start));
        let is_proven = extended.as_ref().is_ok_and(|extended| extended.is_proven);
        let needs_scripts = extended.as_ref().is_err_and(|answers| extend::needs_scripts(answers, self.quorum));
        let is_refused = extended.as_ref().is_err_and(|answers| extend::is_refused(answers, self.quorum));
        let answers = match extended {
            Ok(extended) => Ok(extended.expires_at),
            Err(answers) => match extend::failure_reason(&answers, self.quorum) {
                Reason::Unavailable => self.extended_meanwhile(start, capped).ok_or(Reason::Unavailable),
                reason => Err(reason),
            },
        };
        self.extension_ended(now, ttl, answers).map(|()| is_proven).map_err(|reason| match reason {
            Reason::Unavailable if needs_scripts => ExtendError::NeedsScripts(ttl),
            Reason::Unavailable if is_refused => ExtendError::Refused,
            reason => ExtendError::Failed(reason),
        })
    }

    /// Makes sure that the lease was held until now, or else makes it lost, without releasing it. This is for a block that
    /// ends within another hold of a reentrant mutex.
    ///
    /// It extends the lease until a quorum of witnesses has done so, or until `cancel` ends. That lengthens only a lease
    /// that is renewed anyway. If the masters refuse extensions, it reads the lease instead.
    pub async fn confirm(&self, masters: &Masters, mut cancel: Cancel) {
        let handle = masters.handle();
        let mut pause = FIRST_PAUSE;
        let end = self.with(|state| state.expires_at());
        let known = masters.known(&self.lock_state);
        while self.with(|state| state.check(handle.now())).is_none() {
            let ttl = self.with(|state| state.ttl_of_confirmation(handle.now()));
            let is_proven = self.extend_and_prove(masters, ttl).await;
            let (is_held, is_open) = if is_proven.is_err_and(ExtendError::is_refusal) {
                let read = read_witnesses(masters, &known, self.quorum, true).await;
                (read.is_held, read.is_open)
            } else {
                (is_proven == Ok(true), true)
            };
            // A release by key in this process may have ended the lock.
            if known.status().is_over() || !was_held(&known, masters.len(), self.quorum) {
                return self.lose(Reason::Expired);
            } else if is_held {
                return;
            } else if !is_open || handle.now() >= end {
                return self.lose(Reason::Unavailable);
            } else if self.with(|state| state.has_ended()) || handle.within(pause, &mut cancel).await.is_some() {
                return;
            }
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    /// The end of the validity that `ttl` asked for, if another extension has reached it after `start`. An event
    /// loop may have been blocked until the answers to its own came too late.
    fn extended_meanwhile(&self, start: Instant, ttl: Ttl) -> Option<Instant> {
        let wanted = ttl.expires_at(start);
        (self.lock_state.status().confirmed_at > start && self.with(|state| state.expires_at()) >= wanted)
            .then_some(wanted)
    }

    /// Records the result of an extension: the new end of the validity, or why the masters did not extend the lease.
    fn extension_ended(&self, now: Instant, ttl: Ttl, answers: Result<Instant, Reason>) -> Result<(), Reason> {
        let result = self.with(|state| match (state.check(now), answers) {
            (Some(reason), _) => Err(reason),
            (None, Ok(expires_at)) => state.extended(now, ttl, expires_at),
            (None, Err(reason)) => {
                state.extension_failed(now, reason);
                Err(reason)
            }
        });
        self.changed.notify();
        result
    }

    /// Does [`Lease::advance`] for a time in which no renewal has succeeded.
    pub fn advance(&self, now: Instant, time: Duration) {
        self.with(|state| {
            state.advance(time);
            if let Step::Lose(reason) = state.next(now.min(state.lost_at())) {
                state.lose(reason);
            }
        });
        self.changed.notify();
    }
}

/// Renews a lease until it ends, each time that a part of its TTL has passed. If the lease is lost, the holder is told
/// before the validity ends.
pub async fn keep(masters: Arc<Masters>, lease: Arc<SharedLease>) {
    let handle = masters.handle();
    loop {
        match lease.next(handle.now()) {
            Step::Wait(at) => wait(&lease, handle, at).await,
            // This future is boxed to save memory: only a few of thousands of leases are renewed at the same time.
            Step::Renew(ttl) => Box::pin(renew(&lease, &masters, ttl)).await,
            Step::Lose(reason) => lease.lose(reason),
            Step::Over => return,
        }
    }
}

/// Waits until the given time, or until the lease has changed. Most leases are here most of the time, so this future is
/// small.
fn wait(lease: &SharedLease, handle: &Handle, until: Instant) -> impl Future<Output = ()> {
    let mut sleep = handle.sleep_until(until);
    poll_fn(move |cx| if sleep.poll_unpin(cx).is_ready() { Poll::Ready(()) } else { lease.changed.poll(cx) })
}

/// Waits until the holder must be told of a loss, or until the lease has changed. If the lease has ended, only a change
/// counts.
async fn wait_for_loss(lease: &SharedLease, handle: &Handle) {
    let (has_ended, lost_at) = lease.with(|state| (state.has_ended(), state.lost_at()));
    if has_ended { poll_fn(|cx| lease.changed.poll(cx)).await } else { wait(lease, handle, lost_at).await }
}

/// Renews the lease once.
async fn renew(lease: &SharedLease, masters: &Masters, ttl: Ttl) {
    log::debug!("renew {}: due", lease.lock_state);
    let handle = masters.handle();
    if masters.iter().any(|master| master.is_delegated()) {
        lease.listener.renew(ttl);
        return wait(lease, handle, lease.with(|state| state.lost_at())).await;
    }
    let lost_at = lease.with(|state| state.lost_at());
    let Either::Left((_permit, _)) = select(pin!(masters.renewal_permit()), handle.sleep_until(lost_at)).await else {
        return;
    };
    // Another caller may just have extended the lease.
    if let Step::Renew(ttl) = lease.next(handle.now()) {
        let mut extension = pin!(lease.extend(masters, ttl));
        // The lease may expire while the extension runs, and its holder must learn of that in time.
        while let Either::Right(((), _)) = select(extension.as_mut(), pin!(wait_for_loss(lease, handle))).await {
            if let Step::Lose(reason) = lease.next(handle.now()) {
                lease.lose(reason);
            }
        }
    }
}

/// Why a lease was not extended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtendError {
    /// No quorum has extended it. Another try may succeed only after [`Reason::Unavailable`].
    Failed(Reason),
    /// This is not its own TTL, and too many masters forbid scripts. The lease is still valid.
    NeedsScripts(Ttl),
    /// Too many masters do not allow this client to extend a lock. The lease is still valid.
    Refused,
}

impl ExtendError {
    const fn is_refusal(self) -> bool {
        !matches!(self, Self::Failed(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    const START: Instant = Instant::from_zero(Duration::from_secs(100));
    const TTL: Ttl = Ttl { ms: 1000, drift_ms: 12 };

    /// The losses that the holder was told of.
    #[derive(Default)]
    struct Losses(Mutex<Vec<Reason>>);

    impl Listener for Losses {
        fn asked(&self, _: bool, _: Duration) {}

        fn lost(&self, reason: Reason) {
            lock(&self.0).push(reason);
        }

        fn renew(&self, _: Ttl) {}

        fn on_log_event(&self) {}
    }

    fn after(millis: u64) -> Instant {
        START.after(Duration::from_millis(millis))
    }

    fn lease() -> (SharedLease, Arc<Losses>) {
        let lock_state = Arc::new(LockState::new(vec![b"r".to_vec()], b"key".to_vec(), Arc::default()));
        let losses = Arc::<Losses>::default();
        let listener = Arc::clone(&losses) as Arc<dyn Listener>;
        (SharedLease::new(lock_state, 2, Lease::new(TTL, TTL.expires_at(START)), listener), losses)
    }

    /// Whether the lease has changed since the last call.
    fn has_changed(lease: &SharedLease) -> bool {
        lease.changed.poll(&Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn a_released_lease_is_over() {
        let (lease, _) = lease();
        assert!(lease.with(|state| state.begin_release(START)));
        assert!(has_changed(&lease) && !has_changed(&lease) && lease.lock_state().status().is_releasing());
    }

    #[test]
    fn the_holder_is_told_of_a_loss_once() {
        let (lease, losses) = lease();
        assert_eq!(lease.extension_ended(START, TTL, Err(Reason::Unavailable)), Err(Reason::Unavailable));
        assert_eq!(*lock(&losses.0), []);
        assert_eq!(lease.extension_ended(START, TTL, Err(Reason::TakenOver)), Err(Reason::TakenOver));
        lease.lose(Reason::Expired);
        assert_eq!(*lock(&losses.0), [Reason::TakenOver]);
        assert!(lease.lock_state().status().is_releasing());
    }

    #[test]
    fn another_extension_counts_if_it_is_as_good() {
        let (lease, _) = lease();
        assert_eq!(lease.extended_meanwhile(after(1), TTL), None);
        let expires_at = TTL.expires_at(after(100));
        lease.lock_state().apply(LockEvent::Confirmed(after(110), expires_at));
        assert_eq!(lease.extension_ended(after(110), TTL, Ok(expires_at)), Ok(()));
        assert_eq!(
            [50, 100, 101].map(|start| lease.extended_meanwhile(after(start), TTL).is_some()),
            [true, true, false]
        );
        assert_eq!(lease.extended_meanwhile(after(110), Ttl { ms: 900, ..TTL }), None);
    }
}
