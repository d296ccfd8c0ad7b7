//! Whether a connection is open, and the I/O task that sends its last commands and closes it.

use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use redis::Cmd;
use redis::aio::MultiplexedConnection;

use crate::error::Error;
use crate::runtime::lock;

/// The state of a connection. Transitions only go to later variants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    #[default]
    Open,
    /// Closed by the server.
    Closed,
    /// Closed by this client because a reply was late or invalid.
    Aborted,
    /// Closed by this client as stale, for example because a NAT dropped the connection.
    Stale,
}

/// A connection's state, and the means to shut the connection down.
#[derive(Default)]
pub(super) struct Lifecycle {
    state: Mutex<State>,
    /// Wakes the I/O task after an abort.
    pub(super) waker: AtomicWaker,
    /// The releases to send before closing. Filled by an abort, and drained by the I/O task.
    last_releases: Mutex<Vec<BoxFuture<'static, ()>>>,
    /// Set when a second session first uses the connection, and never cleared.
    pub(super) is_shared: AtomicBool,
}

impl Lifecycle {
    pub(super) fn is_open(&self) -> bool {
        *lock(&self.state) == State::Open
    }

    /// Moves to the state `next`, unless the current state is a later one.
    pub(super) fn enter(&self, next: State) {
        let mut state = lock(&self.state);
        *state = next.max(*state);
    }

    /// Returns the error for all unanswered commands if this client closed the connection, and `None` otherwise.
    pub(super) fn abort_reason(&self) -> Option<Error> {
        match *lock(&self.state) {
            State::Open | State::Closed => None,
            State::Aborted => Some(Error::Timeout),
            State::Stale => Some(Error::StaleConnection),
        }
    }

    /// Queues `command` for the I/O task to send just before the socket closes, without waiting for a reply.
    pub(super) fn send_before_closing(&self, mut command: Cmd, mut socket: MultiplexedConnection) {
        command.set_no_response(true);
        let send = async move { _ = socket.send_packed_command(&command).await };
        lock(&self.last_releases).push(send.boxed());
    }

    /// Hands the last releases to redis-rs. Returns whether at least one was accepted.
    fn flush_last_releases(&self, cx: &mut Context<'_>) -> bool {
        let mut last_releases = lock(&self.last_releases);
        let before = last_releases.len();
        last_releases.retain_mut(|last_release| last_release.as_mut().poll(cx).is_pending());
        last_releases.len() < before
    }
}

/// Runs the redis-rs `driver` until the connection is closed or aborted. Dropping the driver closes the socket.
pub(super) async fn drive(driver: impl Future<Output = ()> + Send, lifecycle: Arc<Lifecycle>) {
    let mut driver = pin!(driver);
    std::future::poll_fn(|cx| {
        lifecycle.waker.register(cx.waker());
        // The driver's queue is bounded, so keep polling while that frees room for the last releases.
        loop {
            if driver.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            if lifecycle.abort_reason().is_none() {
                return Poll::Pending;
            }
            let made_progress = lifecycle.flush_last_releases(cx);
            if !made_progress {
                return Poll::Ready(());
            }
        }
    })
    .await;
    lifecycle.enter(State::Closed);
    lock(&lifecycle.last_releases).clear();
}
