//! What the engine runs on instead of an async runtime: tasks, timers, and descriptors that a host waits for.
//!
//! Nothing here blocks. A host runs the [`Executor`] until it stalls, asks it what to [`Wait`] for, waits, notes in
//! each [`Source`] what it is ready for, and runs the executor again.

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
pub use executor::{Executor, Handle, Sleep, Wait};
pub(crate) use executor::{lock, on_heap};
pub(crate) use race::race;
pub(crate) use shared_task::SharedTask;
pub use socket_waker::{SocketWaker, WakeReceiver, socket_waker};
pub use source::{Socket, Source};
