//! The retry loop of `lock()`, which attempts and sleeps as redlock-py does.
//!
//! Every attempt, including the last, is followed by `retry_delay`. Programs rely on this timing: they choose
//! `retry_count` to outlast a holder, or call `lock()` in a loop with no delay of their own.
//!
//! Each retry is one step: sleep until [`Call::retry_at`], then attempt. A thread does that sleeping before it checks
//! out a session for the step, so a sleeping thread needs no connection.
//!
//! `lock()` stays out of the wait queue, which would starve callers with fewer retries, and redlock-py's callers.

use std::time::Duration;

use futures_util::future::FusedFuture;
use rand::RngExt;

use crate::clock::Instant;
use crate::engine::call::{AttemptResult, Call};
use crate::engine::request::{Cancel, Request};
use crate::engine::{Masters, give_up};
use crate::timing::MIN_RETRY_DELAY;

/// Opening a connection can span two attempts, so only a later one shows that the TTL is too short.
const ATTEMPTS_BEFORE_WARNING: u64 = 3;

impl Call {
    /// Returns whether this is a `lock()` call with a failed attempt, whose next step is a retry.
    #[must_use]
    pub const fn is_retrying(&self) -> bool {
        self.failed_attempts > 0
    }

    /// Returns when the current retry delay elapses, if the host may sleep until then before it runs the next step.
    #[must_use]
    pub const fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Returns whether a thread should run the remaining attempts on the driver, which has its own connections.
    ///
    /// A connect timeout does not run while a thread's session is parked. With a short TTL, one lost handshake would
    /// therefore fail dozens of calls.
    #[must_use]
    pub const fn is_stuck_connecting(&self) -> bool {
        self.is_stuck_connecting
    }

    /// Makes one of `lock()`'s attempts, and starts the retry delay if the attempt fails.
    ///
    /// Like redlock-py, `lock()` accepts a TTL that is too short to ever be valid. Each attempt then fails without
    /// contacting the masters. All other calls reject such a TTL before they reach the engine.
    pub(super) async fn attempt_and_schedule_retry(
        &mut self,
        masters: &Masters,
        request: &Request,
        cancel: &mut Cancel,
    ) -> AttemptResult {
        if request.has_usable_ttl() {
            let result = self.attempt_outside_queue(masters, request, cancel).await;
            if result.is_final() {
                return result;
            }
        } else {
            give_up::warn_of_unusable_ttl(masters, request);
        }

        if self.is_retrying() && !self.is_contended(request) && masters.iter().any(|master| master.is_connecting()) {
            self.is_stuck_connecting = true;
        }
        self.failed_attempts += 1;
        self.retry_at = if masters.are_all_delegated() { None } else { Some(choose_retry_time(masters, request)) };
        AttemptResult::MayRetry
    }

    /// Sleeps for the rest of the retry delay. Then makes the next attempt, unless the call has made `attempts` in all.
    pub(super) async fn sleep_and_retry(
        &mut self,
        masters: &Masters,
        request: &Request,
        attempts: u64,
        cancel: &mut Cancel,
    ) -> AttemptResult {
        let delay = match self.retry_at {
            Some(retry_at) => retry_at.since(masters.handle().now()),
            None => request.retry_delay.max(MIN_RETRY_DELAY),
        };
        if !delay.is_zero() {
            masters.back_off(delay, delay, cancel).await;
        }
        let votes = self.votes.as_deref().unwrap_or_default();
        if cancel.is_terminated() {
            return AttemptResult::Failed(votes.to_vec());
        }

        let was_last = self.failed_attempts >= attempts;
        if was_last || self.failed_attempts >= ATTEMPTS_BEFORE_WARNING {
            give_up::warn_if_too_slow(masters, request, votes);
        }
        if was_last {
            give_up::log_if_outage(masters, request, votes);
            return AttemptResult::Failed(votes.to_vec());
        }
        self.attempt_and_schedule_retry(masters, request, cancel).await
    }
}

/// Returns the end of a retry delay that starts now, lengthened at random by up to a tenth.
///
/// Without this jitter, callers that failed together would retry together, and only one of them would succeed each
/// time. Source: "Retry on failure" in the Redis documentation.
fn choose_retry_time(masters: &Masters, request: &Request) -> Instant {
    let delay = request.retry_delay.max(MIN_RETRY_DELAY);
    let jitter = masters.handle().with_random(|random| random.random_range(Duration::ZERO..=delay / 10));
    masters.handle().now().after(delay).after(jitter)
}
