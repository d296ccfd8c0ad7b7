//! The two lanes of blocking callers. A caller does in its own thread what takes only a round trip. While it waits for
//! a lock, the thread of the driver works for it. There all waiting callers share one session, so that a waiting thread
//! costs no connection.
//!
//! Only the main thread and greenlets wait for a descriptor of their own. Signals must be able to interrupt the main
//! thread, and gevent and eventlet switch greenlets in their `select` modules.

use std::iter;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, select};
use tokio::sync::oneshot;

use crate::engine::SessionContext;
use crate::engine::request::Cancel;
use crate::host::blocking::{self, Completion};
use crate::host::driver::{self, Driver};
use crate::host::pool::ProcessPool;
use crate::lock_state::LockState;
use crate::runtime::{HostWaker, Source};

/// How often the driver is asked to run an operation. If it panics, all its operations end, also those that have
/// nothing to do with the panic. In threads of their own, hundreds of them could need more descriptors than there are.
const TRIES: usize = 2;

impl ProcessPool {
    /// Has the driver run an `operation` that waits for a lock, or runs it in this thread if the driver cannot.
    ///
    /// Another thread ends the `wait` of this one by what `host_waker` returns. If that is `None`, a descriptor ends
    /// the wait.
    pub fn wait_for_lock<T, E, F>(
        self: &Arc<Self>,
        host_waker: fn() -> Option<HostWaker>,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Clone + Send + 'static,
        mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Completion<T, E>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        self.run_on_driver(driver::current(), host_waker, operation.clone(), &mut wait)
            .unwrap_or_else(|| self.run(None, Duration::ZERO, operation, wait))
    }

    /// Runs an `operation` that releases a lock. If threads wait for that lock, the driver runs it. The next `SET` then
    /// follows on the same connection. Over another one it would often arrive first, and be refused.
    pub fn release<T, E, F>(
        self: &Arc<Self>,
        lock_state: &LockState,
        answer_timeout: Duration,
        host_waker: fn() -> Option<HostWaker>,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Clone + Send + 'static,
        mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Completion<T, E>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        if self.contention.has_waiters(&lock_state.resources)
            && let Some(ended) = self.run_on_driver(driver::current(), host_waker, operation.clone(), &mut wait)
        {
            return ended;
        }
        self.perform(Some(&lock_state.key), answer_timeout, host_waker, operation, wait)
    }

    /// Runs an operation in this thread, as `ProcessPool::try_run` does. If the threads at work already use too
    /// many descriptors or connections, the driver runs the operation instead.
    pub fn perform<T, E, F>(
        self: &Arc<Self>,
        key: Option<&[u8]>,
        answer_timeout: Duration,
        host_waker: fn() -> Option<HostWaker>,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Clone + Send + 'static,
        mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Completion<T, E>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        self.try_run(key, answer_timeout, operation.clone(), &mut wait)
            .or_else(|| self.run_on_driver(driver::current(), host_waker, operation.clone(), &mut wait))
            .unwrap_or_else(|| self.run(key, answer_timeout, operation, wait))
    }

    /// Has the driver run an operation over its connections, for a session that has none. That session must be woken
    /// by other threads. Returns `None` if the driver cannot be started, or has panicked.
    pub fn share<T, F, O>(self: &Arc<Self>, operation: O, cancel: Cancel) -> BoxFuture<'static, Option<T>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
        O: FnOnce(SessionContext, Cancel) -> F + Send + 'static,
    {
        let posted = self.post(driver::current(), operation);
        async move { posted?.result(cancel).await }.boxed()
    }

    fn post<T, F>(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Send + 'static,
    ) -> Option<Posted<T>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let ((done, result), (cancel, cancelled)) = (oneshot::channel(), oneshot::channel());
        let operation = |context, cancel| operation(context, cancel).map(|value| _ = done.send(value)).boxed();
        driver.run(self.clone(), Box::new(operation), cancelled).ok()?;
        Some(Posted { result, cancel })
    }

    /// Has the driver run an operation, and waits for the result. Returns `None` if the driver cannot do so.
    pub(super) fn run_on_driver<T, E, F>(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        host_waker: fn() -> Option<HostWaker>,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Clone + Send + 'static,
        mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Option<Completion<T, E>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let mut tries = iter::repeat_n(operation, TRIES);
        tries.find_map(|operation| self.run_on_driver_once(driver, host_waker, operation, &mut wait))
    }

    fn run_on_driver_once<T, E, F>(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        host_waker: fn() -> Option<HostWaker>,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Send + 'static,
        wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Option<Completion<T, E>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let posted = self.post(driver, operation)?;
        let mut wake_session = self.wake_session();
        wake_session.handle().enable_remote_wake(host_waker());
        match blocking::run(&mut wake_session, self.pid, |_, interrupted| posted.result(interrupted), wait) {
            Completion::Finished(result) => result.map(Completion::Finished),
            Completion::Interrupted(Some(value), why) => Some(Completion::Interrupted(value, why)),
            Completion::Interrupted(None, why) | Completion::Abandoned(why) => Some(Completion::Abandoned(why)),
        }
    }
}

/// An operation that the driver runs. It is cancelled if this is dropped.
struct Posted<T> {
    result: oneshot::Receiver<T>,
    cancel: oneshot::Sender<()>,
}

impl<T> Posted<T> {
    /// Waits for the result, and passes a cancellation on. Returns `None` if the driver has panicked.
    async fn result(self, cancel: Cancel) -> Option<T> {
        match select(self.result, cancel).await {
            Either::Left((result, _)) => result.ok(),
            Either::Right((_, result)) => {
                _ = self.cancel.send(());
                result.await.ok()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::pool::Pool;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn the_driver_goes_on_with_a_call_after_a_panic() {
        let begun = Arc::new(AtomicUsize::new(0));
        let operation = move |_: SessionContext, _: Cancel| async move {
            assert!(begun.fetch_add(1, Ordering::SeqCst) > 0, "deliberate panic");
        };
        let wait = |sources: &[Arc<Source>], timeout| blocking::poll(sources, timeout).map(drop);
        let ended = Pool::default().current().run_on_driver(&Arc::default(), blocking::host_waker, operation, wait);
        assert!(matches!(ended, Some(Completion::Finished(()))));
    }
}
