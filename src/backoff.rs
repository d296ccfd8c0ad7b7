//! How often a lock is tried, and how long the pauses between the tries are.

use std::time::Duration;

use rand::{Rng, RngExt};

/// The pauses between the tries of one call: one less than there are tries. Each is random, between half the delay and
/// the delay.
///
/// With equal pauses, contenders try at the same time again and again. "Retry on failure" in the Redis documentation
/// asks for a random delay.
#[derive(Debug)]
pub struct Backoff<R> {
    left: u64,
    delay: Duration,
    random: R,
}

impl<R: Rng> Backoff<R> {
    /// The pauses between `tries` tries. None is longer than `delay`.
    pub const fn new(tries: u64, delay: Duration, random: R) -> Self {
        Self { left: tries.saturating_sub(1), delay, random }
    }

    /// How long the remaining pauses take, on average.
    pub fn rest(&self) -> Duration {
        u32::try_from(self.left).map_or(Duration::MAX, |left| self.mean().saturating_mul(left))
    }

    fn mean(&self) -> Duration {
        self.delay * 3 / 4
    }
}

impl<R: Rng> Iterator for Backoff<R> {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        self.left = self.left.checked_sub(1)?;
        Some(jittered(self.delay, &mut self.random))
    }
}

/// The range of [`wake_jitter`] in microseconds. A waiter that knows of no other only has to change the order in which
/// the servers notify. Several waiters must be further apart than one round trip within a data centre takes.
///
/// These values are estimates. They apply only if no master keeps a queue.
const JITTER_ALONE_MICROS: u64 = 500;
const JITTER_CONTENDED_MICROS: u64 = 3500;

/// One in this many waiters that know of others does not wait at all.
const ONE_AT_ONCE_IN: u32 = 6;

/// How often the range of [`wake_jitter`] doubles, at most. It ends at 0.2 s, which is `retry_delay` by default.
const MAX_DOUBLINGS: u32 = 6;

/// A random time to wait before the next try, after a notification that a lock is free. Many waiters may get it at
/// once.
///
/// Servers notify waiters in an order that does not change, so the same waiter would always be the first. Waiters that
/// all ask at once split the votes, so one that knows of others waits longer. One in six does not wait at all: the
/// other may be a caller that releases the lock and takes it again in a loop.
///
/// The range doubles with each of the waiter's `defeats`, as in Ethernet. So it grows with the number of waiters, and
/// they ask the masters no more often together than a few do.
pub fn wake_jitter(contended: bool, defeats: u32, random: &mut impl Rng) -> Duration {
    let factor = 1 << defeats.min(MAX_DOUBLINGS);
    match contended {
        false => Duration::from_micros(random.random_range(0..JITTER_ALONE_MICROS)),
        true if random.random_ratio(1, ONE_AT_ONCE_IN * factor) => Duration::ZERO,
        true => Duration::from_micros(random.random_range(0..JITTER_CONTENDED_MICROS)) * factor,
    }
}

/// A random duration between half of `delay` and `delay`.
pub fn jittered(delay: Duration, random: &mut impl Rng) -> Duration {
    delay.mul_f64(random.random_range(0.5..=1.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{SeedableRng, rngs::StdRng};

    fn pauses(tries: u64) -> Vec<Duration> {
        Backoff::new(tries, Duration::from_millis(200), StdRng::seed_from_u64(7)).collect()
    }

    #[test]
    fn there_is_no_pause_after_the_last_try() {
        assert_eq!([0, 1, 2, 3].map(|tries| pauses(tries).len()), [0, 0, 1, 2]);
    }

    #[test]
    fn a_seed_gives_an_exact_series() {
        assert_eq!(pauses(5), pauses(5));
        assert_ne!(pauses(3)[0], pauses(3)[1]);
    }

    #[test]
    fn the_rest_is_the_mean_of_the_remaining_pauses() {
        let mut pauses = Backoff::new(11, Duration::from_millis(200), StdRng::seed_from_u64(7));
        assert_eq!(pauses.rest(), Duration::from_millis(10 * 150));
        pauses.nth(1);
        assert_eq!(pauses.rest(), Duration::from_millis(8 * 150));
    }

    #[test]
    fn endless_tries_take_endless_time() {
        let mut pauses = Backoff::new(u64::MAX, Duration::from_millis(200), StdRng::seed_from_u64(7));
        pauses.next();
        assert_eq!(pauses.rest(), Duration::MAX);
    }

    #[test]
    fn a_waiter_that_is_defeated_again_and_again_pauses_longer() {
        let mut random = StdRng::seed_from_u64(7);
        let mut mean = |defeats| -> u128 {
            (0..6000).map(|_| wake_jitter(true, defeats, &mut random).as_micros()).sum::<u128>() / 6000
        };
        let means = [0, 1, 3, 6].map(&mut mean);
        assert!(means.is_sorted() && means[3] > 50 * means[0], "{means:?}");
        assert!(mean(u32::MAX) < 2 * means[3]);
    }

    #[test]
    fn one_of_several_waiters_pauses_longer_but_for_one_in_six() {
        let mut random = StdRng::seed_from_u64(7);
        let mut moments = |contended| -> Vec<Duration> {
            let mut moments: Vec<_> = (0..6000).map(|_| wake_jitter(contended, 0, &mut random)).collect();
            moments.sort();
            moments
        };
        let micros = |moments: &[Duration], index: usize| moments[index].as_micros();
        let (alone, several) = (moments(false), moments(true));
        assert!((240..=260).contains(&micros(&alone, 3000)) && micros(&alone, 5999) < 500);
        assert!(several[900].is_zero() && !several[1100].is_zero());
        assert!((1650..=1850).contains(&micros(&several, 3500)) && micros(&several, 5999) < 3500);
    }

    #[test]
    fn pauses_stay_within_the_delay() {
        for pause in pauses(1000) {
            assert!((100..=200).contains(&pause.as_millis()), "{pause:?}");
        }
    }
}
