//! A task that several executors drive together.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use crate::sync::{Mutex, lock};

/// A task that makes progress as long as at least one of the executors polling it is running.
///
/// Unlike `futures_util`'s `Shared`, this makes a second executor wait for a poll in progress. Otherwise the second
/// executor's host could start waiting on a socket before the task has registered its interest.
pub(crate) struct SharedTask {
    /// `None` once the task has finished.
    task: Mutex<Option<BoxFuture<'static, ()>>>,
    wakers: Arc<Wakers>,
}

/// The waker of each executor that has polled the task since its last wake-up.
#[derive(Default)]
struct Wakers(Mutex<SmallVec<[Waker; 2]>>);

impl Wakers {
    fn register(&self, waker: &Waker) {
        let mut wakers = lock(&self.0);
        if !wakers.iter().any(|registered| registered.will_wake(waker)) {
            wakers.push(waker.clone());
        }
    }
}

impl Wake for Wakers {
    fn wake(self: Arc<Self>) {
        let wakers = std::mem::take(&mut *lock(&self.0));
        for waker in wakers {
            waker.wake();
        }
    }
}

impl SharedTask {
    pub(crate) fn new(task: impl Future<Output = ()> + Send + 'static) -> Arc<Self> {
        Arc::new(Self { task: Mutex::new(Some(Box::pin(task))), wakers: Arc::default() })
    }

    /// Polls the task. When it is woken or finishes, every executor that polled it is woken.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        let mut slot = lock(&self.task);
        let Some(task) = &mut *slot else { return Poll::Ready(()) };

        self.wakers.register(cx.waker());
        let wake_all = Waker::from(Arc::clone(&self.wakers));
        std::task::ready!(task.as_mut().poll(&mut Context::from_waker(&wake_all)));

        *slot = None;
        drop(slot);
        wake_all.wake();
        Poll::Ready(())
    }
}
