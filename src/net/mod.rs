//! Byte streams to a server: sockets, TLS, and a limit for what the server may send. Nothing here knows about locks.

pub mod bounded;
pub mod socket;
pub mod tls;
