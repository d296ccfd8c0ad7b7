//! Leases over N masters. Each is renewed until it ends, and extended and released in turn.
//!
//! One session may renew a lease while others extend or release it in other threads. They take turns, and each begins
//! with the result of the one before it.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard};

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::extend;
use crate::engine::release::{self, release};
use crate::lease::{Lease, Reason, Step, Ttl};
use crate::runtime::{Handle, lock};
use crate::wire::claim::Claim;

/// Receives the events of a lease while it is renewed. The methods run in the thread that renews, so they must not wait
/// for anything.
pub trait Listener: Send + Sync {
    /// The masters were asked to extend the lease, and have answered within the time `took`.
    fn asked(&self, was_extended: bool, took: Duration);

    /// The lease is lost. The holder must be told.
    fn lost(&self, reason: Reason);

    /// The lease must be extended through the clients' own methods. The code that calls them reports the result with
    /// [`SharedLease::extension_ended`].
    fn renew(&self, ttl: Ttl);

    /// There is something to log about the masters.
    fn news(&self);
}

/// A lease. Its holders and the task that renews it share it.
pub struct SharedLease {
    claim: Arc<Claim>,
    quorum: usize,
    state: Mutex<Lease>,
    /// Held while the masters are asked to extend or to release the lease.
    turn: AsyncMutex<()>,
    /// Notifies the task that renews the lease of changes to the state.
    changed: Change,
    is_abandoned: AtomicBool,
    /// Whether a signal handler released the lease without waiting for the extension that it had interrupted.
    is_interrupted: AtomicBool,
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
    /// Makes a lease of what was taken with `claim`. `quorum` masters must agree to each extension.
    #[must_use]
    pub fn new(claim: Arc<Claim>, quorum: usize, state: Lease, listener: Arc<dyn Listener>) -> Self {
        Self {
            claim,
            quorum,
            state: Mutex::new(state),
            turn: AsyncMutex::default(),
            changed: Change::default(),
            is_abandoned: AtomicBool::new(false),
            is_interrupted: AtomicBool::new(false),
            listener,
        }
    }

    /// What is needed to extend and release the lock.
    #[must_use]
    pub const fn claim(&self) -> &Arc<Claim> {
        &self.claim
    }

    /// Reads or changes the state in one step.
    pub fn with<T>(&self, work: impl FnOnce(&mut Lease) -> T) -> T {
        work(&mut lock(&self.state))
    }

    /// Whether the lease has ended, or no holder refers to it any more.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed) || self.with(|state| state.is_released())
    }

    /// Notes that no holder refers to the lease any more. From now on it is not renewed, and no further master gets it.
    /// Returns whether it must still be released.
    pub fn abandon(&self) -> bool {
        self.is_abandoned.store(true, Ordering::Relaxed);
        let is_held = self.with(|state| !state.has_release_ended());
        if is_held {
            self.claim.begin_release();
            self.changed.notify();
        }
        is_held
    }

    /// Has the lease renewed from now on, for `max_hold` at most if that is given.
    pub fn renew(&self, now: Instant, max_hold: Option<Duration>) {
        self.with(|state| state.renew(now, max_hold));
    }

    /// Notes that the lease is lost, and tells the holder once.
    pub fn lose(&self, reason: Reason) {
        if self.with(|state| state.lose(reason)) {
            self.claim.begin_release();
            self.listener.lost(reason);
        }
        self.changed.notify();
    }

    /// Tells the listener that there is something to log about the masters.
    pub fn notify_of_log(&self) {
        self.listener.news();
    }

    /// Waits until no other extension or release has the turn, and takes it.
    async fn turn(&self, handle: &Handle) -> MutexGuard<'_, ()> {
        if let Ok(turn) = self.turn.try_lock() {
            return turn;
        }
        handle.let_others_wake(None); // the other one ends in another session, perhaps in another thread
        self.turn.lock().await
    }

    /// What to do next for the lease, and when.
    fn next(&self, now: Instant) -> Step {
        if self.is_over() { Step::Over } else { self.with(|state| state.next(now)) }
    }

    /// Asks the masters once to extend the lease. The caller must have the turn.
    async fn try_to_extend(&self, masters: &Masters, ttl: Ttl) -> Result<(), ExtendError> {
        let start = masters.handle().now();
        let state = self.with(|state| state.clone());
        if let Some(reason) = state.why_not(start) {
            return Err(ExtendError::Failed(reason));
        }
        let capped = state.capped(start, ttl);
        let request = extend::Request {
            claim: Arc::clone(&self.claim),
            ttl_ms: capped.ms,
            drift_ms: capped.drift_ms,
            quorum: self.quorum,
            valid_until: Some(state.lost_at()),
            fixed_ttl_ms: state.may_overwrite(start, ttl).then_some(ttl.ms),
        };
        let extended = extend::extend(masters, &request).await;
        let now = masters.handle().now();
        self.listener.asked(extended.is_ok(), now.since(start));
        let needs_scripts = extended.as_ref().is_err_and(|answers| extend::needs_scripts(answers, self.quorum));
        let answers = match extended {
            Ok(extended) => Ok(extended.expires_at),
            Err(answers) => match extend::why_not(&answers, self.quorum) {
                Reason::Unavailable => self.extended_meanwhile(start, capped).ok_or(Reason::Unavailable),
                reason => Err(reason),
            },
        };
        self.extension_ended(now, ttl, answers).map_err(|reason| match reason {
            Reason::Unavailable if needs_scripts => ExtendError::NeedsScripts(ttl),
            reason => ExtendError::Failed(reason),
        })
    }

    /// The end of the validity that `ttl` asked for, if another extension has reached it after `start`. See [`renew`].
    fn extended_meanwhile(&self, start: Instant, ttl: Ttl) -> Option<Instant> {
        let wanted = ttl.expires_at(start);
        (self.claim.confirmed_at() > start && self.with(|state| state.expires_at()) >= wanted).then_some(wanted)
    }

    /// Notes the result of an extension: the new end of the validity, or why the masters did not extend the lease.
    pub fn extension_ended(&self, now: Instant, ttl: Ttl, answers: Result<Instant, Reason>) -> Result<(), Reason> {
        let (result, is_lost) = self.with(|state| match (state.why_not(now), answers) {
            (Some(reason), _) => (Err(reason), false),
            (None, Ok(expires_at)) => (state.extended(now, ttl, expires_at), false),
            (None, Err(reason)) => (Err(reason), state.extension_failed(now, reason)),
        });
        if let (Err(reason), true) = (result, is_lost) {
            self.claim.begin_release();
            self.listener.lost(reason);
        }
        self.changed.notify();
        result
    }

    /// Does [`Lease::advance`], and tells the task that renews the lease.
    pub fn advance(&self, time: Duration) {
        self.with(|state| state.advance(time));
        self.changed.notify();
    }

    /// Notes that the lease is about to be released. Returns `false` if a release has begun before.
    pub fn begin_release(&self, now: Instant) -> bool {
        self.claim.begin_release();
        let is_first = self.with(|state| state.begin_release(now));
        if is_first {
            self.changed.notify();
        }
        is_first
    }

    /// Notes that the masters have answered the release. `was_held` says whether a quorum may still have had the lock.
    pub fn end_release(&self, was_held: bool) {
        self.with(|state| state.end_release(was_held));
    }
}

/// Renews a lease until it ends, each time that a part of its TTL has passed. If the lease is lost, the holder is told
/// before the validity ends.
pub async fn keep(masters: Arc<Masters>, lease: Arc<SharedLease>) {
    let handle = masters.handle();
    loop {
        match lease.next(handle.now()) {
            Step::Wait(at) => wait(&lease, handle, at).await,
            // On the heap, since only a few of thousands of leases are renewed at the same time.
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

/// Renews the lease.
///
/// If an event loop extends the lease by hand and is then blocked, it keeps the turn and reads no answer. So this waits
/// for the turn only for part of the time that is left. Two extensions at the same time do no harm, since neither
/// shortens the lock.
async fn renew(lease: &SharedLease, masters: &Masters, ttl: Ttl) {
    let handle = masters.handle();
    if masters.is_empty() {
        lease.listener.renew(ttl);
        return wait(lease, handle, lease.with(|state| state.lost_at())).await;
    }
    let lost_at = lease.with(|state| state.lost_at());
    let timeout = lost_at.since(handle.now()) * 2 / 3;
    let ready = async { (masters.may_renew().await, handle.within(timeout, pin!(lease.turn(handle))).await) };
    let Either::Left((ready, _)) = select(pin!(ready), handle.sleep_until(lost_at)).await else { return };
    // Another caller may just have extended the lease.
    if let Step::Renew(ttl) = lease.next(handle.now()) {
        let mut extension = pin!(lease.try_to_extend(masters, ttl));
        // The extension may take longer than the holder can wait for the news of a loss.
        while let Either::Right(((), _)) = select(extension.as_mut(), pin!(wait_for_loss(lease, handle))).await {
            if let Step::Lose(reason) = lease.next(handle.now()) {
                lease.lose(reason);
            }
        }
    }
    drop(ready);
}

/// Whether an extension or a release waits for another one that is in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TurnPolicy {
    /// It waits.
    Wait,
    /// It interrupts the one in progress, which cannot continue meanwhile. If a release interrupts an extension, the
    /// extension releases the lock once more when it ends.
    Interrupt,
}

/// Why a lease was not extended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtendError {
    /// No quorum has extended it. Another try may succeed only after [`Reason::Unavailable`].
    Failed(Reason),
    /// This is not its first TTL, and too many masters forbid scripts. The lease is still valid.
    NeedsScripts(Ttl),
}

/// Extends a lease when it is the caller's turn, so that it lasts for `ttl` at least, but not beyond `max_hold`.
pub async fn extend_lease(
    masters: &Masters,
    lease: &SharedLease,
    ttl: Ttl,
    turn_policy: TurnPolicy,
) -> Result<(), ExtendError> {
    let turn = match turn_policy {
        TurnPolicy::Wait => Some(lease.turn(masters.handle()).await),
        TurnPolicy::Interrupt => None,
    };
    let result = lease.try_to_extend(masters, ttl).await;
    if lease.is_interrupted.load(Ordering::Relaxed) {
        release(masters, &lease.claim).await;
    }
    drop(turn);
    result
}

/// Releases a lease once. Returns what each master answered, or `None` if another call has released the lease. With
/// [`TurnPolicy::Wait`], this waits for the end of that call.
pub async fn release_lease(
    masters: &Masters,
    lease: &SharedLease,
    turn_policy: TurnPolicy,
) -> Option<Vec<release::Answer>> {
    let is_first = lease.begin_release(masters.handle().now());
    let turn = match turn_policy {
        TurnPolicy::Wait => Some(lease.turn(masters.handle()).await),
        TurnPolicy::Interrupt if !is_first => return None,
        TurnPolicy::Interrupt => None,
    };
    lease.is_interrupted.store(turn_policy == TurnPolicy::Interrupt, Ordering::Relaxed);
    if lease.with(|state| state.has_release_ended()) {
        return None;
    }
    let answers = release(masters, &lease.claim).await;
    drop(turn);
    lease.end_release(release::was_held(&answers, lease.quorum));
    Some(answers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Session;
    use crate::runtime::tests::VirtualTime;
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

        fn news(&self) {}
    }

    fn after(millis: u64) -> Instant {
        START.after(Duration::from_millis(millis))
    }

    fn lease() -> (SharedLease, Arc<Losses>) {
        let claim = Arc::new(Claim::new(vec![b"r".to_vec()], b"key".to_vec(), Arc::default()));
        let losses = Arc::<Losses>::default();
        let listener = Arc::clone(&losses) as Arc<dyn Listener>;
        (SharedLease::new(claim, 2, Lease::new(START, TTL, TTL.expires_at(START)), listener), losses)
    }

    /// Whether the lease has changed since the last call.
    fn has_changed(lease: &SharedLease) -> bool {
        lease.changed.poll(&Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn a_lease_without_a_holder_must_be_released_once() {
        let (lease, _) = lease();
        assert!(!lease.is_over() && !has_changed(&lease));
        assert!(lease.abandon());
        assert!(lease.is_over() && has_changed(&lease) && lease.claim().has_release_begun());
        assert!(lease.begin_release(START) && !lease.begin_release(START));
        lease.end_release(true);
        assert!(!lease.abandon());
        assert_eq!(lease.with(|state| state.released_in_time()), Some(true));
    }

    #[test]
    fn a_released_lease_is_over() {
        let (lease, _) = lease();
        assert!(lease.begin_release(START));
        assert!(lease.is_over() && has_changed(&lease) && !has_changed(&lease) && lease.claim().has_release_begun());
    }

    #[test]
    fn the_holder_is_told_of_a_loss_once() {
        let (lease, losses) = lease();
        assert_eq!(lease.extension_ended(START, TTL, Err(Reason::Unavailable)), Err(Reason::Unavailable));
        assert_eq!(*lock(&losses.0), []);
        assert_eq!(lease.extension_ended(START, TTL, Err(Reason::TakenOver)), Err(Reason::TakenOver));
        lease.lose(Reason::Expired);
        assert_eq!(*lock(&losses.0), [Reason::TakenOver]);
        assert!(lease.claim().has_release_begun() && !lease.is_over(), "its holder still has to release it");
    }

    #[test]
    fn another_extension_counts_if_it_is_as_good() {
        let (lease, _) = lease();
        assert_eq!(lease.extended_meanwhile(after(1), TTL), None);
        let expires_at = TTL.expires_at(after(100));
        lease.claim().confirm(after(110), expires_at);
        assert_eq!(lease.extension_ended(after(110), TTL, Ok(expires_at)), Ok(()));
        assert_eq!(
            [50, 100, 101].map(|start| lease.extended_meanwhile(after(start), TTL).is_some()),
            [true, true, false]
        );
        assert_eq!(lease.extended_meanwhile(after(110), Ttl { ms: 900, ..TTL }), None);
    }

    #[test]
    fn a_signal_handler_releases_a_lease_unless_it_has_interrupted_a_release() {
        let session = Session::new(&[], Arc::default(), Arc::default(), Arc::<VirtualTime>::default());
        let release = |lease| release_lease(&session.masters, lease, TurnPolicy::Interrupt).now_or_never().unwrap();
        let ((extending, _), (releasing, _)) = (lease(), lease());
        let _turn = extending.turn.try_lock().unwrap();
        assert!(release(&extending).is_some() && extending.is_interrupted.load(Ordering::Relaxed));
        assert!(releasing.begin_release(START));
        assert!(release(&releasing).is_none());
    }
}
