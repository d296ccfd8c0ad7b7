//! The engine's minimal substitute for an async runtime: tasks, timers, and descriptors for a host to poll.
//!
//! Nothing in this module blocks. A host runs the [`Executor`] until all tasks stall, gets a [`Wait`] that describes
//! what to wait for, waits, marks each ready [`Source`], and runs the executor again.

mod deferrals;
mod descriptor;
mod effects;
mod executor;
mod race;
mod shared_task;
mod socket_waker;
mod source;
#[cfg(test)]
pub(crate) mod tests;

pub use deferrals::{Deferral, Deferrals};
pub use descriptor::Descriptor;
pub use effects::{ByteStream, Effects, HostWaker, Stream};
pub use executor::{Executor, Handle, Sleep, Timeout, Wait};
pub(crate) use executor::{lock, on_heap};
pub(crate) use race::race;
pub(crate) use shared_task::SharedTask;
pub use socket_waker::{SocketWaker, WakeReceiver, socket_waker};
pub use source::{Readiness, Socket, Source};
