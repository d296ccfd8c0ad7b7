//! A value that a background task keeps up to date, for one task that waits for it.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Context;

use futures_util::future::select;
use futures_util::task::AtomicWaker;
use tokio::sync::oneshot;

use crate::runtime::{Handle, lock};

/// The reader's end. The background task ends when this is dropped.
#[derive(Debug)]
pub(super) struct Monitor<T> {
    shared: Arc<Shared<T>>,
    _stop: oneshot::Sender<()>,
}

/// The value, as the background task sees it.
#[derive(Debug)]
pub(super) struct Shared<T> {
    value: Mutex<T>,
    reader: AtomicWaker,
}

impl<T> Monitor<T> {
    /// Starts the task that `update` returns.
    pub(super) fn spawn<F>(handle: &Handle, initial: T, update: impl FnOnce(Arc<Shared<T>>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let shared = Arc::new(Shared { value: Mutex::new(initial), reader: AtomicWaker::new() });
        let (stop, stopped) = oneshot::channel();
        let task = update(Arc::clone(&shared));
        handle.spawn(async move { drop(select(stopped, pin!(task)).await) });
        Self { shared, _stop: stop }
    }

    /// Has the next change wake this task, and no other.
    pub(super) fn register(&self, cx: &Context<'_>) {
        self.shared.reader.register(cx.waker());
    }

    /// Reads or changes the value.
    pub(super) fn with<R>(&self, work: impl FnOnce(&mut T) -> R) -> R {
        self.shared.with(work)
    }
}

impl<T> Shared<T> {
    /// Reads or changes the value, without waking the reader.
    pub(super) fn with<R>(&self, work: impl FnOnce(&mut T) -> R) -> R {
        work(&mut lock(&self.value))
    }

    /// Changes the value, and wakes the reader.
    pub(super) fn publish(&self, change: impl FnOnce(&mut T)) {
        self.with(change);
        self.reader.wake();
    }
}
