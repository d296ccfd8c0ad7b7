//! Lock values. Only the public API calls them *keys*, as in redlock-py's `Lock.key`.
//!
//! A lock value is 22 random letters and digits, as in redlock-py, but comes from the operating system's random number
//! generator. The lock value of a lease also identifies the holder.

use std::time::Duration;

/// The length of a [`LockValue`] in bytes.
pub const LOCK_VALUE_LEN: usize = 22;

/// The random value that every master stores under the lock's name. With 131 random bits, the value is unguessable and
/// serves as proof of ownership.
pub type LockValue = [u8; LOCK_VALUE_LEN];

const ALPHABET: &[u8; 62] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

/// Marks the start of the holder information in a lock value.
const TAG: &[u8] = b"redlock/";

/// The maximum length of an owner label, in bytes.
pub const MAX_OWNER: usize = 256;

/// An upper bound on the length of a lease's lock value, in bytes.
pub const MAX_LEN: usize = 900;

/// Expands to [`RELEASED`] as a string literal, which `concat!` can put in a script.
#[rustfmt::skip]
macro_rules! released { () => { ":released" }; }
pub(crate) use released;

/// The suffix of a lock value that was released within its `min_hold`.
pub const RELEASED: &[u8] = released!().as_bytes();

/// Matches a value from [`with_holder`], and captures its fields. The syntax is that of Python's `re`, for bytes.
pub const LEASE_PATTERN: &str = concat!(
    r"(?:(?P<owner>[^\x00-\x1f]{1,256}):)?", // greedy, because an owner may look like a lock value
    r"redlock/(?P<host>[\w.-]*)/(?P<pid>\d{1,10})/(?P<since_ms>\d{1,13})/[\w.:@+=/-]{1,256}",
);

/// Matches a value from [`generate`] or redlock-py, unless it has 16 or more digits and so is unlikely to be random.
pub const PLAIN_PATTERN: &str = r"(?!(?:\D*\d){16})[A-Za-z0-9]{22}";

/// Builds the prefix that identifies the holder in a lock value: `[owner:]redlock/host/pid/`.
#[must_use]
pub fn holder(owner: &[u8], host: &str, pid: u32) -> Vec<u8> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
    let host: Vec<_> = host.bytes().map(|byte| if is_allowed(&byte) { byte } else { b'_' }).collect();
    let separator: &[u8] = if owner.is_empty() { b"" } else { b":" };
    [owner, separator, TAG, &host, b"/", pid.to_string().as_bytes(), b"/"].concat()
}

/// Returns a prefix from [`holder`] without its owner. An empty prefix stays empty.
#[must_use]
pub fn without_owner(holder: &[u8]) -> &[u8] {
    // Count the slashes from the end, because an owner may contain some: the third is the last byte of the tag.
    let mut slashes = (0..holder.len()).filter(|&index| holder[index] == b'/');
    slashes.nth_back(2).map_or(holder, |end_of_tag| &holder[(end_of_tag + 1).saturating_sub(TAG.len())..])
}

/// Builds a lock value from the `holder` prefix, the Unix time in milliseconds, `/` and the `unique` part.
///
/// If `holder` is empty, returns only `unique`, as in redlock-py.
#[must_use]
pub fn with_holder(holder: &[u8], since_epoch: impl FnOnce() -> Duration, unique: &[u8]) -> Vec<u8> {
    if holder.is_empty() {
        return unique.to_vec();
    }
    [holder, since_epoch().as_millis().to_string().as_bytes(), b"/", unique].concat()
}

/// Returns whether `value` looks like a lock value. Used to filter candidates when scanning for locks.
#[must_use]
pub fn may_be_lock_value(value: &[u8]) -> bool {
    let is_plain = value.len() == LOCK_VALUE_LEN && value.iter().all(u8::is_ascii_alphanumeric);
    is_plain || value.windows(TAG.len()).any(|window| window == TAG)
}

/// Generates a lock value from the random bytes of `fill`, which must be the operating system's generator.
///
/// redlock-py uses Python's `random` instead, so two workers that both call `random.seed(42)` generate the same values.
pub fn generate(mut fill: impl FnMut(&mut [u8])) -> LockValue {
    let mut lock_value = [0; LOCK_VALUE_LEN];
    let mut filled = 0;
    while filled < LOCK_VALUE_LEN {
        let mut bytes = [0; 32];
        fill(&mut bytes);
        // Discard two of the 64 possible values, so that all 62 characters are equally likely.
        let letters = bytes.iter().filter_map(|byte| ALPHABET.get(usize::from(byte & 63)));
        for (slot, &letter) in lock_value[filled..].iter_mut().zip(letters) {
            *slot = letter;
            filled += 1;
        }
    }
    lock_value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::System;
    use crate::runtime::Effects;
    use rand::{Rng, SeedableRng, rngs::StdRng};
    use std::collections::HashSet;

    #[test]
    fn value_is_22_alphanumerics() {
        let lock_value = generate(|bytes| System::default().fill_random(bytes));
        assert_eq!(lock_value.len(), 22);
        assert!(lock_value.iter().all(u8::is_ascii_alphanumeric), "{lock_value:?}");
    }

    #[test]
    fn value_records_holder_and_timestamp() {
        let lock_value = |holder: &[u8]| with_holder(holder, || Duration::from_millis(1500), b"k");
        assert_eq!(lock_value(&holder(b"", "web-1.lan", 7)), b"redlock/web-1.lan/7/1500/k");
        assert_eq!(lock_value(&holder(b"worker", "a/b c", 7)), b"worker:redlock/a_b_c/7/1500/k");
        assert_eq!(lock_value(b""), b"k");
    }

    #[test]
    fn owner_can_be_removed() {
        for owner in [&b""[..], b"worker", b"a:redlock/b/1/"] {
            assert_eq!(without_owner(&holder(owner, "redlock", 7)), b"redlock/redlock/7/");
        }
        assert_eq!(without_owner(b""), b"");
    }

    #[test]
    fn low_six_bits_select_character() {
        assert_eq!(&generate(|bytes| bytes.fill(0b0100_0001)), &[b'B'; LOCK_VALUE_LEN]);
    }

    #[test]
    fn values_are_unique_and_cover_alphabet() {
        let mut random = StdRng::seed_from_u64(1);
        let lock_values: HashSet<LockValue> = (0..1000).map(|_| generate(|bytes| random.fill_bytes(bytes))).collect();
        assert_eq!(lock_values.len(), 1000);
        let letters: HashSet<u8> = lock_values.iter().flatten().copied().collect();
        assert_eq!(letters.len(), 62);
    }
}
