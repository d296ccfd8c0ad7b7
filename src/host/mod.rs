//! The hosts, which wait for the engine. All that blocks, sleeps or starts a thread is in this module.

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
use crate::net::socket::{self, Unreached};
use crate::runtime::{self, Effects, Handle, HostWaker, Stream};

/// The real world: the machine's clock, its random numbers and its sockets. Clones share what they know about
/// addresses.
#[derive(Debug, Clone, Default)]
pub struct System {
    unreached: Arc<Unreached>,
}

impl Clock for System {
    fn now(&self) -> Instant {
        BootClock.now()
    }
}

impl Effects for System {
    /// # Panics
    ///
    /// If the operating system has no random numbers. No key would be safe.
    fn fill_random(&self, bytes: &mut [u8]) {
        if let Err(error) = SysRng.try_fill_bytes(bytes) {
            panic!("the operating system gives no random numbers: {error}");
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
        handle: &Handle,
    ) -> BoxFuture<'static, io::Result<Stream>> {
        let address = address.clone();
        let keepalive = keepalive.clone();
        let handle = handle.clone();
        let unreached = Arc::clone(&self.unreached);
        async move {
            let socket = match address {
                Address::Tcp { host, port } => {
                    let addresses = resolve::resolve(host, port, &handle).await?;
                    socket::connect_any(&addresses, &unreached, &keepalive, &handle).await?
                }
                Address::Unix(path) => socket::connect_unix(&path, &handle).await?,
                // The caller has asked the sentinels before, and connects to the address that they have named.
                Address::Sentinel { .. } | Address::Client(_) => return Err(io::ErrorKind::Unsupported.into()),
            };
            Ok(Box::new(socket) as Stream)
        }
        .boxed()
    }
}
