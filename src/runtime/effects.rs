//! The engine's interface to the operating system, which the simulation replaces.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::address::{Address, Keepalive};
use crate::clock::Clock;
use crate::runtime::{Handle, Socket, Source};

/// A byte stream to a master.
pub type Stream = Box<dyn ByteStream>;

/// The I/O traits that redis-rs requires of a [`Stream`], plus access to the underlying socket.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns the socket that a host polls. A simulated stream has none, and so cannot be shared between sessions.
    fn source(&self) -> Weak<Source> {
        Weak::new()
    }
}

impl ByteStream for Socket {
    fn source(&self) -> Weak<Source> {
        Arc::downgrade(self.source())
    }
}

/// A callback that wakes a host from its wait.
pub type HostWaker = Arc<dyn Fn() + Send + Sync>;

/// The engine's source of time, randomness and connections.
pub trait Effects: Clock + Send + Sync {
    /// Fills `bytes` with random data from the operating system.
    fn fill_random(&self, bytes: &mut [u8]);

    /// Returns the wall-clock time since the Unix epoch. This clock may be wrong or go backward, so no lock may depend
    /// on it.
    fn since_epoch(&self) -> Duration;

    /// Returns a callback that any thread can use to wake the host driving the executor of `handle`.
    ///
    /// # Errors
    ///
    /// Returns an error if no waker can be created. The host then only notices a wake-up once its current wait returns.
    fn host_waker(&self, handle: &Handle) -> io::Result<HostWaker>;

    /// Opens a raw byte stream to `address`. Does not set up TLS or perform a handshake.
    ///
    /// `timeout` limits each TCP connect, but not name resolution. Its error is [`io::ErrorKind::TimedOut`].
    fn connect(
        &self,
        address: &Address,
        keepalive: &Keepalive,
        timeout: Duration,
        handle: &Handle,
    ) -> BoxFuture<'static, io::Result<Stream>>;
}
