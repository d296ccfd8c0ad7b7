//! A lease shared between threads. [`SharedLease`] sends requests to the masters and records the results in a
//! [`Lease`].
//!
//! One session may renew a lease while others extend or release it. The order does not matter, because an extension
//! never shortens a lock or sets a key.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use tokio::sync::SetOnce;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::release::{self, Subject};
use crate::engine::repair::FirstAttempt;
use crate::engine::{extend, inspect};
use crate::error::Error;
use crate::lease::{Lease, Reason, Step, Ttl};
use crate::lock_state::{LockEvent, LockState};
use crate::quorum::Ownership;
use crate::runtime::{Handle, lock};
use crate::timing::{LONG_HOLD, RELEASE_TIMEOUT};

/// Callbacks for the events of a lease. They can run on any thread and must not block.
pub trait Listener: Send + Sync {
    /// Called after each extension attempt, with the result and the time taken.
    fn on_extension_attempt(&self, was_extended: bool, took: Duration);

    /// Called once when the lease is lost. The implementation must notify the holder.
    fn on_lost(&self, reason: Reason);

    /// Called when the release has finished without detecting a loss.
    fn on_released(&self) {}

    /// Called when a renewal is due but requires a delegate. The implementation must arrange a call to
    /// [`SharedLease::extend`].
    fn on_renewal_due(&self, ttl: Ttl);

    /// Called when a pending release requires a delegate. The implementation must arrange a call to
    /// [`SharedLease::release`].
    fn on_release_due(&self) {}

    /// Called when there are new log events about the masters.
    fn on_log_event(&self);
}

/// A lease shared between its holders and the renewal task.
pub struct SharedLease {
    lock_state: Arc<LockState>,
    quorum: usize,
    state: Mutex<Lease>,
    /// Notifies the renewal task when `state` changes.
    changed: Change,
    /// Set when the release has finished, whether or not the masters replied.
    release_ended: SetOnce<()>,
    listener: Arc<dyn Listener>,
}

/// Notifies a single task of a change. The notification stays pending until the task polls for it.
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
    /// Creates a lease for the acquired lock in `lock_state`. Each extension must be confirmed by `quorum` masters.
    #[must_use]
    pub fn new(lock_state: Arc<LockState>, quorum: usize, state: Lease, listener: Arc<dyn Listener>) -> Self {
        let (changed, release_ended) = Default::default();
        Self { lock_state, quorum, state: Mutex::new(state), changed, release_ended, listener }
    }

    /// Returns the state needed to extend and release the lock.
    #[must_use]
    pub const fn lock_state(&self) -> &Arc<LockState> {
        &self.lock_state
    }

    /// Returns how many masters must confirm an extension.
    #[must_use]
    pub const fn quorum(&self) -> usize {
        self.quorum
    }

    /// Runs `work` on the lease state atomically. Notifies the listener if `work` marks the lease as lost or finishes
    /// the release.
    pub fn with<T>(&self, work: impl FnOnce(&mut Lease) -> T) -> T {
        let mut state = lock(&self.state);
        let was_lost = state.loss().is_some();
        let was_finished = state.has_release_ended();
        let end_before = (state.has_ended(), state.is_released());
        let result = work(&mut state);
        let loss = state.loss();
        let is_finished = state.has_release_ended();
        let has_just_ended = (state.has_ended(), state.is_released()) != end_before;
        drop(state);
        if has_just_ended {
            self.lock_state.apply(LockEvent::ReleaseBegun);
            self.changed.notify();
        }
        if is_finished && !was_finished {
            _ = self.release_ended.set(());
        }
        match loss {
            Some(reason) if !was_lost => self.listener.on_lost(reason),
            None if is_finished && !was_finished => self.listener.on_released(),
            _ => {}
        }
        result
    }

    /// Waits until the release has finished or `deadline` passes. Returns whether the release finished.
    async fn wait_for_release(&self, handle: &Handle, deadline: Instant) -> bool {
        matches!(select(pin!(self.release_ended.wait()), handle.sleep_until(deadline)).await, Either::Left(_))
    }

    /// Enables automatic renewal. With `max_hold`, the lease expires at most that long after it was requested.
    pub fn start_renewal(&self, now: Instant, max_hold: Option<Duration>) {
        self.with(|state| state.start_renewal(now, max_hold));
    }

    /// Keeps other clients out for at least `min_hold` from `now`, even if the lease is released sooner. The initial
    /// TTL must cover `min_hold`, so that the guarantee also holds if the process is killed.
    ///
    /// Source: `ShedLock`'s `lockAtLeastFor`.
    pub fn set_min_hold(&self, now: Instant, min_hold: Duration) {
        self.lock_state.apply(LockEvent::MinHoldUntil(now.after(min_hold)));
    }

    /// Marks the lease as lost, unless it is already released or lost.
    pub fn lose(&self, reason: Reason) {
        self.with(|state| state.lose(reason));
    }

    /// Notifies the listener of new log events about the masters.
    pub fn notify_of_log(&self) {
        self.listener.on_log_event();
    }

    /// Notifies the listener that a renewal through a delegate is due.
    pub(super) fn notify_of_renewal(&self, ttl: Ttl) {
        self.listener.on_renewal_due(ttl);
    }

    /// Returns `Poll::Ready` if the lease has changed since the last `Poll::Ready`. Only one task may call this method.
    pub(super) fn poll_change(&self, cx: &Context<'_>) -> Poll<()> {
        self.changed.poll(cx)
    }

    /// Returns the renewal task's next step.
    pub(super) fn next_step(&self, now: Instant) -> Step {
        self.with(|state| state.next_step(now))
    }

    /// Marks the lease as released locally, without contacting the masters. Returns whether [`Self::release`] still has
    /// to run.
    pub fn begin_release(&self, now: Instant) -> bool {
        if self.lock_state.status().is_over() {
            self.lose(Reason::Expired); // this process already released the lock by value
        }
        self.with(|state| state.begin_release(now))
    }

    /// Releases the lease. Returns each master's reply, or `None` if an earlier release has already finished.
    ///
    /// The lease is marked as lost if replies that arrive before it expires show that no quorum had the lock. A
    /// timeout alone does not count as a loss.
    pub async fn release(&self, masters: &Masters) -> Option<Vec<release::ReleaseReply>> {
        if !self.begin_release(masters.handle().now()) {
            return None;
        }
        let known = masters.best_known_state(&self.lock_state);
        let is_released_by_key = !Arc::ptr_eq(&known, &self.lock_state) && known.status().is_over();
        let subject = Subject::Lease { quorum: self.quorum, reads_first: self.needs_read(masters) };
        let own = release::release(masters, &self.lock_state, subject).await;
        let ownership = if is_released_by_key { Ownership::Lost } else { known.ownership(masters.len(), self.quorum) };
        self.with(|state| state.end_release(masters.handle().now(), ownership));
        Some(own.into_iter().enumerate().map(|(index, own)| known.release_reply(index).map_or(own, Ok)).collect())
    }

    /// Returns whether the lock must be read first, because the replies to the release alone could hide a loss or
    /// report a false one. A custom client may silently resend a release, and a custom script may return anything.
    fn needs_read(&self, masters: &Masters) -> bool {
        masters.handle().now().since(self.with(|state| state.sent_at())) > LONG_HOLD
            || self.lock_state.script.is_custom()
            || masters.has_delegated()
    }

    /// Returns whether the release has finished and a quorum has confirmed it.
    #[must_use]
    pub fn is_release_confirmed(&self) -> bool {
        self.release_ended.initialized() && self.lock_state.released_masters() >= self.quorum
    }

    /// Returns whether the release has been sent to a quorum.
    fn is_release_sent(&self, masters: &Masters) -> bool {
        (0..masters.len()).filter(|&index| self.lock_state.is_release_sent(index)).count() >= self.quorum
    }

    /// Completes the release on behalf of a holder that may have been interrupted by a signal, or whose event loop may
    /// stop. The holder has until `due` to send the release itself.
    pub async fn ensure_release(&self, masters: &Masters, due: Instant) {
        if self.wait_for_release(masters.handle(), due).await || self.is_release_sent(masters) {
            self.wait_for_release(masters.handle(), due.after(RELEASE_TIMEOUT)).await;
            if !self.is_release_confirmed() {
                (0..masters.len())
                    .for_each(|index| masters.enqueue_release(&self.lock_state, index, FirstAttempt::Sent));
            }
        } else if masters.has_delegated() {
            self.listener.on_release_due();
        } else {
            self.release(masters).await;
        }
    }

    /// Checks whether a quorum still has the lease, and marks it as lost if the replies rule that out. Returns
    /// the result and each master's reply.
    pub async fn check(&self, masters: &Masters) -> (Ownership, Vec<Result<bool, Error>>) {
        let (ownership, replies) = inspect::ownership(masters, &self.lock_state, self.quorum).await;
        if ownership == Ownership::Lost {
            self.lose(Reason::Expired);
        }
        (ownership, replies)
    }

    /// Makes one attempt to ensure that at least `ttl` remains, capped by `max_hold`. Of the possible errors, only
    /// [`Reason::Unavailable`] is worth retrying.
    pub async fn extend(&self, masters: &Masters, ttl: Ttl) -> Result<(), Reason> {
        let start = masters.handle().now();
        let state = self.with(|state| state.clone());
        if let Some(reason) = state.failure_reason(start) {
            return Err(reason);
        }
        let capped = state.capped(start, ttl);
        let request = extend::ExtendRequest {
            lock_state: Arc::clone(&self.lock_state),
            ttl_ms: capped.ms,
            drift_ms: capped.drift_ms,
            quorum: self.quorum,
            valid_until: Some(state.lost_at()),
        };
        let extended = extend::extend(masters, &request).await;
        let now = masters.handle().now();
        self.listener.on_extension_attempt(extended.is_ok(), now.since(start));
        let replies = match extended {
            Ok(extended) => Ok(extended.expires_at),
            Err(replies) => match extend::failure_reason(&replies, self.quorum) {
                Reason::Unavailable => self.extended_meanwhile(start, capped).ok_or(Reason::Unavailable),
                reason => Err(reason),
            },
        };
        self.extension_ended(now, ttl, replies)
    }

    /// Returns the expiry that `ttl` requested, if another extension confirmed after `start` has already reached that
    /// expiry. A blocked event loop may have read the replies to its own extension too late.
    fn extended_meanwhile(&self, start: Instant, ttl: Ttl) -> Option<Instant> {
        let wanted = ttl.expires_at(start);
        (self.lock_state.status().confirmed_at > start && self.with(|state| state.expires_at()) >= wanted)
            .then_some(wanted)
    }

    /// Records the result of an extension: the new expiry, or the reason for the failure.
    fn extension_ended(&self, now: Instant, ttl: Ttl, replies: Result<Instant, Reason>) -> Result<(), Reason> {
        let result = self.with(|state| match (state.check(now), replies) {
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

    /// Calls [`Lease::advance`] to simulate `time` passing without a successful renewal, and marks the lease as lost if
    /// it expires.
    pub fn advance(&self, now: Instant, time: Duration) {
        self.with(|state| {
            state.advance(time);
            if let Step::Lose(reason) = state.next_step(now.min(state.lost_at())) {
                state.lose(reason);
            }
        });
        self.changed.notify();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    const START: Instant = Instant::from_zero(Duration::from_secs(100));
    const TTL: Ttl = Ttl { ms: 1000, drift_ms: 12 };

    /// A listener that records the reported losses.
    #[derive(Default)]
    struct Losses(Mutex<Vec<Reason>>);

    impl Listener for Losses {
        fn on_extension_attempt(&self, _: bool, _: Duration) {}

        fn on_lost(&self, reason: Reason) {
            lock(&self.0).push(reason);
        }

        fn on_renewal_due(&self, _: Ttl) {}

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

    /// Returns whether the lease has changed since the last call.
    fn has_changed(lease: &SharedLease) -> bool {
        lease.changed.poll(&Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn release_updates_lock_state_and_notifies() {
        let (lease, _) = lease();
        assert!(lease.with(|state| state.begin_release(START)));
        assert!(has_changed(&lease) && !has_changed(&lease) && lease.lock_state().status().is_releasing());
    }

    #[test]
    fn loss_is_reported_once() {
        let (lease, losses) = lease();
        assert_eq!(lease.extension_ended(START, TTL, Err(Reason::Unavailable)), Err(Reason::Unavailable));
        assert_eq!(*lock(&losses.0), []);
        assert_eq!(lease.extension_ended(START, TTL, Err(Reason::TakenOver)), Err(Reason::TakenOver));
        lease.lose(Reason::Expired);
        assert_eq!(*lock(&losses.0), [Reason::TakenOver]);
        assert!(lease.lock_state().status().is_releasing());
    }

    #[test]
    fn equivalent_concurrent_extension_is_reused() {
        let (lease, _) = lease();
        assert_eq!(lease.extended_meanwhile(after(1), TTL), None);
        let expires_at = TTL.expires_at(after(100));
        lease.lock_state().apply(LockEvent::Confirmed { at: after(110), valid_until: expires_at });
        assert_eq!(lease.extension_ended(after(110), TTL, Ok(expires_at)), Ok(()));
        assert_eq!(
            [50, 100, 101].map(|start| lease.extended_meanwhile(after(start), TTL).is_some()),
            [true, true, false]
        );
        assert_eq!(lease.extended_meanwhile(after(110), Ttl { ms: 900, ..TTL }), None);
    }
}
