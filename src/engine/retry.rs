//! The retry loop of `lock()`, which attempts and sleeps as redlock-py does.
//!
//! Every attempt, including the last, is followed by `retry_delay`. Programs rely on this timing: they choose
//! `retry_count` to outlast a holder, or call `lock()` in a loop with no delay of their own.
//!
//! `lock()` stays out of the wait queue, which would starve callers with fewer retries, and redlock-py's callers.

use std::time::Duration;

use futures_util::future::FusedFuture;
use rand::RngExt;

use crate::engine::call::{AttemptResult, Call};
use crate::engine::request::{Cancel, Held, Request, Vote};
use crate::engine::{Masters, give_up};
use crate::timing::{MIN_RETRY_DELAY, REPLY_TIMEOUT};

/// The first two attempts may each have to connect, so only a later one shows that the TTL is too short.
const ATTEMPTS_BEFORE_WARNING: u64 = 3;

impl Call {
    /// Makes one of `lock()`'s attempts.
    ///
    /// Like redlock-py, `lock()` accepts a TTL that is too short to ever be valid. Each attempt then fails without
    /// contacting the masters. All other calls reject such a TTL before they reach the engine.
    pub(super) async fn attempt_if_ttl_is_usable(
        &mut self,
        masters: &Masters,
        request: &Request,
        cancel: &mut Cancel,
    ) -> AttemptResult {
        if !request.has_usable_ttl() {
            give_up::warn_of_unusable_ttl(masters, request);
            return AttemptResult::MayRetry;
        }
        self.attempt_outside_queue(masters, request, cancel).await
    }

    /// Continues after a failed first attempt, until the lock is acquired or the call has made `attempts` in all.
    pub(super) async fn sleep_and_retry(
        mut self,
        masters: &Masters,
        request: &Request,
        attempts: u64,
        mut cancel: Cancel,
    ) -> Result<Held, Vec<Vote>> {
        let _retrying = masters.contention.retrying.enter();
        let delay = request.retry_delay.max(MIN_RETRY_DELAY);
        let mut previous_jitter = Duration::ZERO;

        for failed_attempts in 1..=attempts {
            let is_last = failed_attempts == attempts;

            // Sleep even after the last attempt, as redlock-py does. Each delay makes up for the jitter of the previous
            // one, so that the total time stays the same.
            let next_delay = if is_last { Duration::ZERO } else { delay };
            let jitter = self.jitter(masters, next_delay);
            let retry_at = masters.handle().now().after(delay).after(jitter).before(previous_jitter);
            previous_jitter = jitter;
            masters.back_off(retry_at, retry_at, &mut cancel).await;
            if cancel.is_terminated() {
                break;
            }

            let votes = self.votes.as_deref().unwrap_or_default();
            if is_last || failed_attempts >= ATTEMPTS_BEFORE_WARNING {
                give_up::warn_if_too_slow(masters, request, votes);
            }
            if is_last {
                give_up::log_if_outage(masters, request, votes);
                break;
            }

            match self.attempt_if_ttl_is_usable(masters, request, &mut cancel).await {
                AttemptResult::Acquired(held) => return Ok(held),
                AttemptResult::Failed(votes) => return Err(votes),
                AttemptResult::MayRetry => {}
            }
        }
        Err(self.votes.unwrap_or_default())
    }

    /// Returns a random extra delay after a split vote, so that the same callers don't collide again. Otherwise zero.
    ///
    /// The range is the `next_delay` that can absorb the jitter, plus the time of two rounds, which separates callers
    /// even if no delay follows. Source: "Retry on failure" in the Redis documentation.
    fn jitter(&self, masters: &Masters, next_delay: Duration) -> Duration {
        if !self.was_split() {
            return Duration::ZERO;
        }
        let two_rounds = (2 * self.round_duration).min(REPLY_TIMEOUT); // the process may have been paused in mid-round
        let longest = next_delay.saturating_add(two_rounds);
        masters.handle().with_random(|random| random.random_range(Duration::ZERO..=longest))
    }
}
