//! Fuzzes the engine with arbitrary bytes from any number of masters. See `tests/replies` for the invariants.

#![no_main]

#[path = "../../tests/replies/mod.rs"]
mod replies;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let (masters, steps) = replies::decode(data);
    replies::play(masters, &steps);
});
