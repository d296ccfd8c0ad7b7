//! What is sent to a master, and what its replies mean. Nothing here reads or writes a socket.

pub mod claim;
pub mod fence;
pub mod script;
