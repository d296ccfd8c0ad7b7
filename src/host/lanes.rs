//! The two lanes in which a blocking call can run.
//!
//! Work that takes a single round trip runs on the calling thread, and so does each retry of `lock()`. Waiting in a
//! lock's queue runs on the driver thread, where all waiting callers share one session, so a waiting thread does not
//! need a connection.
//!
//! Only the main thread and greenlets wait on a dedicated descriptor. Signals must be able to interrupt the main
//! thread, and gevent and eventlet switch greenlets inside their `select` modules.
//!
//! Every blocking entry point takes the same three arguments:
//!
//! - `operation` creates the future to run. It is `Clone`, because a lane that turns out to be unavailable consumes it.
//! - `wait` blocks the calling thread, as described in [`blocking::run`].
//! - `wake_by` is how the caller learns that the driver has a result.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, select};
use tokio::sync::oneshot;

use crate::engine::SessionContext;
use crate::engine::request::Cancel;
use crate::host::blocking::{self, Completion, WakeBy};
use crate::host::driver::{self, Driver};
use crate::host::pool::ProcessPool;
use crate::lock_state::LockState;
use crate::runtime::Source;

/// How many times an operation is submitted to the driver. A panic in the driver aborts all of its operations,
/// including unrelated ones. If hundreds of them fell back to their own threads, the process could run out of
/// descriptors.
const MAX_SUBMISSIONS: usize = 2;

impl ProcessPool {
    /// Runs a lock-waiting `operation` on the driver thread, or on the calling thread if the driver is unavailable.
    pub fn wait_for_lock<T, E, F>(
        self: &Arc<Self>,
        wake_by: WakeBy,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Clone + Send + 'static,
        mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Completion<T, E>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        if let Some(completion) = self.run_on_driver(driver::current(), wake_by, operation.clone(), &mut wait) {
            return completion;
        }
        self.run_ignoring_limits(None, Duration::ZERO, operation, wait)
    }

    /// Returns whether any call of this pool is waiting in the queue of this lock.
    #[must_use]
    pub fn has_waiters(&self, lock_state: &LockState) -> bool {
        self.contention.waiters(lock_state.queued_resources()) > 0
    }

    /// Runs an `operation` that releases a lock.
    ///
    /// If other threads are waiting for the lock, the release runs on the driver so that the next `SET` follows on the
    /// same connection. On a different connection, that `SET` would often arrive first and fail.
    pub fn release<T, E, F>(
        self: &Arc<Self>,
        lock_state: &LockState,
        session_wait: Duration,
        wake_by: WakeBy,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Clone + Send + 'static,
        mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Completion<T, E>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        if self.has_waiters(lock_state)
            && let Some(completion) = self.run_on_driver(driver::current(), wake_by, operation.clone(), &mut wait)
        {
            return completion;
        }
        self.run_operation(Some(&lock_state.lock_value), session_wait, wake_by, operation, wait)
    }

    /// Runs an operation that does not wait for a lock, such as one attempt to acquire it.
    ///
    /// The operation normally runs on the calling thread. It falls back to the driver if active threads already use too
    /// many descriptors or connections, and exceeds those limits only if the driver is unavailable too.
    ///
    /// `lock_value` identifies the lock that the operation is about, if any. If another thread is using the session
    /// that has outstanding replies about that value, the call waits at most `session_wait` for the session.
    pub fn run_operation<T, E, F>(
        self: &Arc<Self>,
        lock_value: Option<&[u8]>,
        session_wait: Duration,
        wake_by: WakeBy,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Clone + Send + 'static,
        mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Completion<T, E>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        if let Some(completion) = self.run_within_limits(lock_value, session_wait, operation.clone(), &mut wait) {
            return completion;
        }
        if let Some(completion) = self.run_on_driver(driver::current(), wake_by, operation.clone(), &mut wait) {
            return completion;
        }
        self.run_ignoring_limits(lock_value, session_wait, operation, wait)
    }

    /// Runs an operation over the driver's connections, on behalf of a session that has none.
    ///
    /// That session must have remote wake-ups enabled. The future resolves to `None` if the driver cannot be started or
    /// panicked.
    pub fn forward_to_driver<T, F, O>(self: &Arc<Self>, operation: O, cancel: Cancel) -> BoxFuture<'static, Option<T>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
        O: FnOnce(SessionContext, Cancel) -> F + Send + 'static,
    {
        let submitted = self.submit(driver::current(), operation);
        async move { submitted?.result(cancel).await }.boxed()
    }

    /// Submits an operation to the driver. Returns `None` if the driver thread cannot be started.
    fn submit<T, F>(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Send + 'static,
    ) -> Option<Submitted<T>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (result_sender, result) = oneshot::channel();
        let (cancel, cancelled) = oneshot::channel();
        let send_result = |value| _ = result_sender.send(value);
        let operation = |context, cancel| operation(context, cancel).map(send_result).boxed();
        driver.run(self.clone(), Box::new(operation), cancelled).ok()?;
        Some(Submitted { result, cancel })
    }

    /// Runs an operation on the driver thread and waits for the result. Returns `None` if the driver is unavailable.
    pub(super) fn run_on_driver<T, E, F>(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        wake_by: WakeBy,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Clone + Send + 'static,
        mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Option<Completion<T, E>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        for operation in std::iter::repeat_n(operation, MAX_SUBMISSIONS) {
            if let Some(completion) = self.run_on_driver_once(driver, wake_by, operation, &mut wait) {
                return Some(completion);
            }
        }
        None
    }

    /// Submits an operation and waits for the result. Returns `None` if the driver cannot be started or panicked.
    fn run_on_driver_once<T, E, F>(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        wake_by: WakeBy,
        operation: impl FnOnce(SessionContext, Cancel) -> F + Send + 'static,
        wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
    ) -> Option<Completion<T, E>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let submitted = self.submit(driver, operation)?;
        let mut wake_session = self.wake_session();
        wake_by.install(&wake_session);

        let await_result = |_, cancel| submitted.result(cancel);
        match blocking::run(&mut wake_session, self.pid, await_result, wait) {
            Completion::Finished(Some(value)) => Some(Completion::Finished(value)),
            Completion::Finished(None) => None,
            Completion::Interrupted(Some(value), error) => Some(Completion::Interrupted(value, error)),
            Completion::Interrupted(None, error) | Completion::Abandoned(error) => Some(Completion::Abandoned(error)),
        }
    }
}

/// A handle to an operation running on the driver. Dropping the handle cancels the operation.
struct Submitted<T> {
    result: oneshot::Receiver<T>,
    cancel: oneshot::Sender<()>,
}

impl<T> Submitted<T> {
    /// Waits for the result, forwarding any cancellation to the driver. Returns `None` if the driver panicked.
    async fn result(self, cancel: Cancel) -> Option<T> {
        match select(self.result, cancel).await {
            Either::Left((result, _)) => result.ok(),
            Either::Right((_, pending_result)) => {
                _ = self.cancel.send(());
                pending_result.await.ok()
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
    fn call_is_retried_after_driver_panic() {
        let runs = Arc::new(AtomicUsize::new(0));
        let operation = move |_: SessionContext, _: Cancel| async move {
            assert!(runs.fetch_add(1, Ordering::SeqCst) > 0, "deliberate panic");
        };
        let wait = |sources: &[Arc<Source>], timeout| blocking::poll(sources, timeout).map(drop);
        let completion = Pool::default().current().run_on_driver(&Arc::default(), WakeBy::Thread, operation, wait);
        assert!(matches!(completion, Some(Completion::Finished(()))));
    }
}
