//! The operations over N masters as plain `async fn`s, and the session that runs them.
//!
//! - To take a lock, [`acquire`] repeats a `round`. Start with that file: it is the algorithm.
//! - Between two rounds, a call is `waiting`: it stands in a `queue`, and has a `watch` on the lock.
//! - [`extend`], [`release`] and [`inspect`] are the other operations. [`renew`] extends a lease until it ends.
//! - A `fanout` asks all [`Masters`] until a quorum decides. An `exchange` asks one of them.
//! - Masters that were slower than the quorum are [`owed`] its decision, and [`settle`] sends it.

pub mod acquire;
pub mod contention;
mod exchange;
pub mod extend;
mod fanout;
pub mod inspect;
mod masters;
pub mod owed;
mod queue;
pub mod release;
pub mod renew;
pub mod request;
mod round;
mod session;
pub mod settle;
#[cfg(test)]
mod tests;
mod waiting;
mod watch;

pub use masters::Masters;
pub use session::Session;
