//! Jitter for retry delays, so that clients that failed together do not retry together.

use std::time::Duration;

use rand::{Rng, RngExt};

/// Returns a random duration between `delay / 2` and `delay`, inclusive.
pub fn jittered(delay: Duration, random: &mut impl Rng) -> Duration {
    delay.mul_f64(random.random_range(0.5..=1.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{SeedableRng, rngs::StdRng};

    #[test]
    fn jitter_spans_upper_half_of_delay() {
        let mut random = StdRng::seed_from_u64(7);
        let delays: Vec<_> = (0..1000).map(|_| jittered(Duration::from_millis(200), &mut random).as_millis()).collect();
        assert_eq!((delays.iter().min(), delays.iter().max()), (Some(&100), Some(&199)));
    }
}
