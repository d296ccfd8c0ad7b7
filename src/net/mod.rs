//! Byte streams to a server: sockets, TLS, and a limit on how much the server may send. This layer is unaware of locks.

pub mod bounded;
mod framing;
pub mod socket;
pub mod tls;
