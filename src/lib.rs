//! Redlock: a distributed lock over N independent Redis masters.
//!
//! The algorithm (<https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/>), as
//! `engine/round.rs` runs it:
//!
//! 1. read the clock;
//! 2. send `SET resource key NX PX ttl` to every master at once;
//! 3. read the replies as they arrive; the lock is held as soon as a majority has replied `OK`
//!    and `ttl − elapsed − drift > 0`, which is its validity ([`quorum`]);
//! 4. otherwise release on every master, pause for a random time ([`backoff`]) and try again with a new key ([`key`]);
//! 5. to release, delete the key on every master if its value is still ours ([`wire::script`]).
//!
//! The engine never blocks, never sleeps and never starts a thread: it says which descriptors and which instant it is
//! waiting for ([`engine::Session`]), and a [`host`] does the waiting.

pub mod address;
pub mod backoff;
pub mod clock;
pub mod engine;
pub mod error;
pub mod host;
pub mod key;
pub mod lease;
pub mod lock_state;
pub mod master;
pub mod net;
pub mod os;
#[cfg(feature = "python")]
mod python;
pub mod quorum;
pub mod runtime;
mod sync;
pub mod timing;
pub mod wire;
