//! What the engine needs from the outside world. A simulation can take its place.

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

/// What redis-rs needs of a [`Stream`], and its socket.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {
    /// The socket for which a host waits. A simulated stream has none, so no other session can share it.
    fn source(&self) -> Weak<Source> {
        Weak::new()
    }
}

impl ByteStream for Socket {
    fn source(&self) -> Weak<Source> {
        Arc::downgrade(self.source())
    }
}

/// A function that ends the wait of a host.
pub type HostWaker = Arc<dyn Fn() + Send + Sync>;

/// Time, randomness and connections.
pub trait Effects: Clock + Send + Sync {
    /// Fills `bytes` with random ones from the operating system.
    fn fill_random(&self, bytes: &mut [u8]);

    /// The wall clock: the time since 1970. It may be wrong, and it may go back, so that no lock may depend on it.
    fn since_epoch(&self) -> Duration;

    /// Returns a function that ends the wait of the host that drives the executor of `handle`. Any thread may call it.
    ///
    /// # Errors
    ///
    /// There is no such function. Then the host notices only when its wait is over.
    fn host_waker(&self, handle: &Handle) -> io::Result<HostWaker>;

    /// Opens a byte stream to `address`, without TLS, handshake or deadline.
    fn connect(
        &self,
        address: &Address,
        keepalive: &Keepalive,
        handle: &Handle,
    ) -> BoxFuture<'static, io::Result<Stream>>;
}
