//! Random pauses, so that clients that have failed together do not try again together.

use std::time::Duration;

use rand::{Rng, RngExt};

/// A random duration between half of `delay` and `delay`.
pub fn jittered(delay: Duration, random: &mut impl Rng) -> Duration {
    delay.mul_f64(random.random_range(0.5..=1.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{SeedableRng, rngs::StdRng};

    #[test]
    fn pauses_cover_the_second_half_of_the_delay() {
        let mut random = StdRng::seed_from_u64(7);
        let pauses: Vec<_> = (0..1000).map(|_| jittered(Duration::from_millis(200), &mut random).as_millis()).collect();
        assert_eq!((pauses.iter().min(), pauses.iter().max()), (Some(&100), Some(&199)));
    }
}
