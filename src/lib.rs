//! Redlock: a distributed lock over N independent Redis masters.
//!
//! `engine/round.rs` implements the
//! [Redlock algorithm](https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/):
//!
//! 1. Read the clock.
//! 2. Send `SET resource value NX PX ttl` to all masters in parallel.
//! 3. Process the replies as they arrive. The lock is acquired as soon as a majority has replied `OK`, provided that
//!    the validity, `ttl − elapsed − drift`, is positive ([`quorum`]).
//! 4. Otherwise, release on every master, wait, and retry with a new lock value ([`lock_value`]). `lock()` sleeps for
//!    `retry_delay` plus up to a tenth, and settles a split vote without sleeping. Other calls normally wait in a queue.
//! 5. To release, delete the key on every master where the value is still ours ([`wire::script`]).
//!
//! The engine never blocks, sleeps or starts a thread. An [`engine::Session`] reports the file descriptors and the
//! deadline to wait for, and a [`host`] does the waiting.

pub mod address;
pub mod backoff;
pub mod clock;
pub mod engine;
pub mod error;
pub mod host;
pub mod lease;
pub mod lock_state;
pub mod lock_value;
pub mod master;
pub mod net;
pub mod os;
#[cfg(feature = "python")]
mod python;
pub mod quorum;
pub mod runtime;
mod sync;
mod text;
pub mod timing;
pub mod wire;
