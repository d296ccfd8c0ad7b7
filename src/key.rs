//! The key of a lock: 22 random letters and digits, as in redlock-py, but from the operating system's generator. The
//! key of a lease also records its holder.

use std::time::Duration;

/// The length of a key in bytes.
pub const KEY_LEN: usize = 22;

/// The value of a lock on every master. It proves who holds the lock: it has 131 random bits, which cannot be guessed.
pub type Key = [u8; KEY_LEN];

const ALPHABET: &[u8; 62] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

/// The beginning of the record of a holder.
const TAG: &[u8] = b"redlock/";

/// The part of a key that names its holder: `[owner:]redlock/host/pid/`. `redlock._core.status` reads it.
#[must_use]
pub fn holder(owner: &[u8], host: &str, pid: u32) -> Vec<u8> {
    let host = host.replace(|letter: char| !letter.is_ascii_alphanumeric() && !".-".contains(letter), "_");
    [owner, if owner.is_empty() { b"" } else { b":" }, TAG, format!("{host}/{pid}/").as_bytes()].concat()
}

/// The key for a `holder` that asks at this time: the holder, the milliseconds since 1970, `/` and the `unique` part.
/// Without a holder it is only the latter, as in redlock-py.
#[must_use]
pub fn with_holder(holder: &[u8], since_epoch: impl FnOnce() -> Duration, unique: &[u8]) -> Vec<u8> {
    if holder.is_empty() {
        return unique.to_vec();
    }
    [holder, format!("{}/", since_epoch().as_millis()).as_bytes(), unique].concat()
}

/// Whether a value is worth a closer look in a search for locks.
#[must_use]
pub fn may_be_key(value: &[u8]) -> bool {
    value.len() == KEY_LEN && value.iter().all(u8::is_ascii_alphanumeric)
        || value.windows(TAG.len()).any(|at| at == TAG)
}

/// Makes a key with random bytes from `fill`, which must be the operating system's generator. redlock-py uses Python's
/// `random`: there, two workers that both call `random.seed(42)` have the same keys.
pub fn generate(mut fill: impl FnMut(&mut [u8])) -> Key {
    let mut key = [0; KEY_LEN];
    let mut filled = 0;
    while filled < KEY_LEN {
        let mut bytes = [0; 32];
        fill(&mut bytes);
        // Two of the 64 values are not used, so that each of the 62 characters is equally likely.
        let letters = bytes.iter().filter_map(|byte| ALPHABET.get(usize::from(byte & 63)));
        for (slot, &letter) in key[filled..].iter_mut().zip(letters) {
            *slot = letter;
            filled += 1;
        }
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::System;
    use crate::runtime::Effects;
    use rand::{Rng, SeedableRng, rngs::StdRng};
    use std::collections::HashSet;

    #[test]
    fn keys_are_22_letters_and_digits() {
        let key = generate(|bytes| System::default().fill_random(bytes));
        assert_eq!(key.len(), 22);
        assert!(key.iter().all(u8::is_ascii_alphanumeric), "{key:?}");
    }

    #[test]
    fn a_key_records_its_holder_and_the_time() {
        let key = |holder: &[u8]| with_holder(holder, || Duration::from_millis(1500), b"k");
        assert_eq!(key(&holder(b"", "web-1.lan", 7)), b"redlock/web-1.lan/7/1500/k");
        assert_eq!(key(&holder(b"worker", "a/b c", 7)), b"worker:redlock/a_b_c/7/1500/k");
        assert_eq!(key(b""), b"k");
    }

    #[test]
    fn six_bits_of_a_random_byte_choose_a_letter() {
        assert_eq!(&generate(|bytes| bytes.fill(0b0100_0001)), &[b'B'; KEY_LEN]);
    }

    #[test]
    fn keys_differ_and_use_every_letter() {
        let mut random = StdRng::seed_from_u64(1);
        let keys: HashSet<Key> = (0..1000).map(|_| generate(|bytes| random.fill_bytes(bytes))).collect();
        assert_eq!(keys.len(), 1000);
        let letters: HashSet<u8> = keys.iter().flatten().copied().collect();
        assert_eq!(letters.len(), 62);
    }
}
