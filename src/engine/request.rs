//! A request to take a lock, and its result.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::Fuse;
use tokio::sync::oneshot;

use crate::clock::Instant;
use crate::error::Error;
use crate::wire::lock_state::LockState;
use crate::wire::script::{Grant, UnlockScript};

/// A call with this many tries never ends by them.
pub const UNLIMITED_TRIES: u64 = (1 << 31) - 1;

/// A request to take a lock.
#[derive(Debug, Clone)]
pub struct Request {
    /// The names of the locks, which are the Redis keys. Several are taken together.
    pub resources: Vec<Vec<u8>>,
    /// The permits of a semaphore, of which any one is taken. If there are some, `resources` only names the queue.
    pub permits: Vec<Vec<u8>>,
    /// Whether the first try must show that the lock is held, or take it, as that of a local mutex does. So it is
    /// repeated if callers may have split the votes or chosen the same permit, and a tiny timeout does not cut it
    /// short.
    pub is_conclusive: bool,
    /// How long the masters keep the lock, in milliseconds.
    pub ttl_ms: u64,
    /// How much of the TTL to leave for the drift between the masters' clocks, in milliseconds.
    pub drift_ms: u64,
    /// How many masters must grant the lock.
    pub quorum: usize,
    /// How many rounds to try.
    pub tries: u64,
    /// The longest pause between two rounds. If there are many tries, a pause takes a few round trips at least.
    pub retry_delay: Duration,
    /// Whether the call has the timing of redlock-py's `lock`: each pause takes all of `retry_delay`, and one follows
    /// the last round. Callers choose their tries to outlast a holder, and call it in loops without a pause.
    pub full_pauses: bool,
    /// How long all rounds and pauses may take together. `None` means no limit.
    pub timeout: Option<Duration>,
    /// The script that releases the lock.
    pub script: Arc<UnlockScript>,
    /// The caller's own key. If it is `None`, each round draws a fresh one.
    pub key: Option<Vec<u8>>,
    /// What stands before the random part of each fresh key, so that everyone can see who holds the lock.
    pub owner: Vec<u8>,
    /// Whether to get a fencing token with the lock.
    pub fencing: bool,
    /// How far the call has got.
    pub progress: Arc<Progress>,
}

impl Request {
    /// When a call that began at `start` must have its result.
    #[must_use]
    pub fn timeout_at(&self, start: Instant) -> Instant {
        start.after(self.timeout.unwrap_or(Duration::MAX))
    }

    /// When a call that began at `start` has had the time for this many full pauses, or its timeout.
    pub(super) fn after_pauses(&self, start: Instant, pauses: u64) -> Instant {
        let pauses = u32::try_from(pauses).unwrap_or(u32::MAX);
        start.after(self.retry_delay.saturating_mul(pauses)).min(self.timeout_at(start))
    }

    /// The request for one of the permits.
    pub(super) fn for_permit(&self, permit: &[u8]) -> Self {
        Self { resources: vec![permit.to_vec()], permits: Vec::new(), ..self.clone() }
    }

    /// Whether the caller may wait for a lock that another client holds.
    #[must_use]
    pub fn may_wait(&self) -> bool {
        self.tries > 1 && !self.retry_delay.is_zero() && self.timeout != Some(Duration::ZERO)
    }
}

/// How far a call that takes a lock has got.
#[derive(Debug, Default)]
pub struct Progress {
    /// How often the masters were asked for the lock.
    pub rounds: AtomicU64,
    /// The call's place in the queue when it joined: 1 is the first. 0 if it did not join the queue.
    pub queue_position: AtomicU64,
    /// Whether it has logged the present outage.
    pub has_warned: AtomicBool,
    /// The lock that its last round has asked for.
    pub attempt: Mutex<Option<Arc<LockState>>>,
}

/// What one master answered in a round.
pub type Vote = Result<Grant, Error>;

/// A lock that was taken.
#[derive(Debug, Clone)]
pub struct Held {
    /// How long the lock is safe to use, in milliseconds.
    pub validity_ms: u64,
    /// When the validity ends.
    pub expires_at: Instant,
    /// What is needed to release the lock.
    pub lock_state: Arc<LockState>,
    /// What each master had answered when a quorum had granted the lock.
    pub votes: Vec<Vote>,
    /// The fencing token, if one was asked for.
    pub token: Option<Token>,
}

/// A fencing token. It is greater than the token of every earlier holder of any of the resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    /// The number that the protected resource compares.
    pub number: u64,
    /// Whether the masters accepted the first proposal, so that the token needed no second round.
    pub at_once: bool,
}

/// Resolves when the caller gives up.
pub type Cancel = Fuse<oneshot::Receiver<()>>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::request;

    #[test]
    fn a_call_may_wait_if_it_has_tries_pauses_and_time() {
        let second = Some(Duration::from_secs(1));
        assert!(request().may_wait());
        assert!(Request { timeout: second, tries: 2, ..request() }.may_wait());
        assert!(!Request { tries: 1, ..request() }.may_wait());
        assert!(!Request { retry_delay: Duration::ZERO, ..request() }.may_wait());
        assert!(!Request { timeout: Some(Duration::ZERO), ..request() }.may_wait());
    }
}
