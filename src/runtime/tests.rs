//! Fake effects for unit tests. Time advances only when a test advances it, and connection attempts never complete.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, pending};
use tokio::sync::oneshot;

use super::{Effects, Executor, Handle, HostWaker, Stream, lock};
use crate::address::{Address, Keepalive};
use crate::clock::{Clock, Instant};

#[derive(Default)]
pub(crate) struct VirtualTime(Mutex<Instant>);

impl VirtualTime {
    pub(crate) fn pass(&self, millis: u64) {
        let mut now = lock(&self.0);
        *now = now.after(Duration::from_millis(millis));
    }
}

impl Clock for VirtualTime {
    fn now(&self) -> Instant {
        *lock(&self.0)
    }
}

impl Effects for VirtualTime {
    fn fill_random(&self, bytes: &mut [u8]) {
        bytes.fill(1);
    }

    fn since_epoch(&self) -> Duration {
        self.now().since_zero()
    }

    fn host_waker(&self, _: &Handle) -> io::Result<HostWaker> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn connect(&self, _: &Address, _: &Keepalive, _: Duration, _: &Handle) -> BoxFuture<'static, io::Result<Stream>> {
        pending().boxed()
    }
}

/// Creates an executor and its virtual clock.
pub(crate) fn executor() -> (Executor, Arc<VirtualTime>) {
    let time = Arc::<VirtualTime>::default();
    (Executor::new(Arc::<VirtualTime>::clone(&time)), time)
}

/// Runs `task` until it stalls, and returns a receiver for the result.
pub(crate) fn start<T: Send + 'static>(
    executor: &mut Executor,
    task: impl Future<Output = T> + Send + 'static,
) -> oneshot::Receiver<T> {
    let (done, result) = oneshot::channel();
    executor.handle().spawn(task.map(|value| _ = done.send(value)));
    executor.run_until_stalled();
    result
}
