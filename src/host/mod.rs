//! The hosts, which do the waiting for the engine. Blocking, sleeping and starting threads happen here.
//! The binding starts one more thread, in `python/credentials.rs`, to call a credential provider.
//!
//! A blocking call such as `lock()` enters through `lanes`, which decides where it runs. Usually it checks out a
//! session from the [`pool`], and [`blocking`] drives that session on the calling thread. The [`driver`] thread does
//! the background work, and an event loop drives its own session through a [`poller`].

pub mod blocking;
pub mod driver;
mod lanes;
pub(crate) mod per_process;
#[cfg(unix)]
pub mod poller;
#[cfg(any(windows, test))]
pub mod poller_thread;
pub mod pool;
pub mod pool_cache;
mod resolve;
#[cfg(all(test, feature = "schedules"))]
mod schedules;

#[cfg(windows)]
pub use poller_thread as poller;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rand::TryRng;
use rand::rngs::SysRng;

use crate::address::{Address, Keepalive};
use crate::clock::{self, BootClock, Clock, Instant};
use crate::net::socket::{self, UnreachableAddresses};
use crate::runtime::{self, Effects, Handle, HostWaker, Stream};

/// The production implementation of [`Effects`]: the operating system's clock, random numbers and sockets. Clones share
/// the set of unreachable addresses.
#[derive(Debug, Clone, Default)]
pub struct System {
    unreachable: Arc<UnreachableAddresses>,
}

impl Clock for System {
    fn now(&self) -> Instant {
        BootClock.now()
    }
}

impl Effects for System {
    /// # Panics
    ///
    /// Panics if the operating system cannot provide random bytes, because no lock value would be safe without them.
    fn fill_random(&self, bytes: &mut [u8]) {
        if let Err(error) = SysRng.try_fill_bytes(bytes) {
            panic!("could not get random bytes from the operating system: {error}");
        }
    }

    fn since_epoch(&self) -> Duration {
        clock::since_epoch()
    }

    fn host_waker(&self, handle: &Handle) -> io::Result<HostWaker> {
        let (socket_waker, receiver) = runtime::socket_waker(handle)?;
        handle.spawn(receiver.listen());
        Ok(Arc::new(move || socket_waker.wake()))
    }

    fn connect(
        &self,
        address: &Address,
        keepalive: &Keepalive,
        timeout: Duration,
        handle: &Handle,
    ) -> BoxFuture<'static, io::Result<Stream>> {
        let address = address.clone();
        let keepalive = keepalive.clone();
        let handle = handle.clone();
        let unreachable = Arc::clone(&self.unreachable);
        async move {
            let socket = match address {
                Address::Tcp { host, port } => {
                    let addresses = resolve::resolve(host, port, &handle).await?;
                    socket::connect_any(&addresses, &unreachable, &keepalive, timeout, &handle).await?
                }
                Address::Unix(path) => socket::connect_unix(&path, &handle).await?,
                // Callers resolve a Sentinel address first and pass the master's address instead.
                Address::Sentinel { .. } | Address::Client(_) => return Err(io::ErrorKind::Unsupported.into()),
            };
            Ok(Box::new(socket) as Stream)
        }
        .boxed()
    }
}
