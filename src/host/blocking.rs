//! The blocking host, which runs an operation to completion on the calling thread.
//!
//! The host waits in `poll(2)` without holding the GIL. A signal interrupts the wait and Python runs the signal
//! handlers, so Ctrl-C takes effect immediately. A single wait lasts at most 250 ms, because `poll` does not notice
//! that the machine was suspended, or that another thread set an exception for this one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::clock::{BootClock, Clock, Instant};
use crate::engine::request::Cancel;
use crate::engine::{Session, SessionContext};
use crate::os::{self, Pid, getpid};
use crate::runtime::{Handle, HostWaker, Readiness, Source};
use crate::sync::{self, thread};
use crate::timing::MIN_POLL_DELAY;

/// The maximum duration of one wait.
///
/// While the machine is suspended, the `poll` timeout stops but the deadline clock keeps running, so the clock must be
/// read at least this often. The waiting thread checks for exceptions and for warnings to log at the same interval.
const MAX_CALLER_WAIT: Duration = Duration::from_millis(250);

/// Most replies arrive within this time. Checking for signals is only worth the cost during a longer wait.
const SHORT_WAIT: Duration = Duration::from_millis(20);

/// The maximum number of polls in [`drain`]. Two are needed because a read returns either data or EOF, never both.
const DRAIN_POLLS: usize = 2;

/// The outcome of a blocking operation.
#[derive(Debug)]
pub enum Completion<T, E> {
    /// The operation completed without interruption.
    Finished(T),
    /// The operation completed after the wait was interrupted one or more times. Holds the result and the last error.
    /// Anything that the operation acquired must be released.
    Interrupted(T, E),
    /// The operation has no result. Either the process forked during the wait and this is the child, so the operation
    /// continues only in the parent, or the wait was interrupted and the driver running the operation panicked.
    Abandoned(E),
}

/// How a caller that waits for the driver learns of the result.
#[derive(Debug, Clone, Copy)]
pub enum WakeBy {
    /// The driver calls the thread's [`host_waker`].
    Thread,
    /// The driver writes to a descriptor, which a greenlet can wait for.
    Descriptor,
    /// The caller checks periodically. This needs no descriptor, but adds a millisecond or an eighth to the wait.
    Polling,
}

impl WakeBy {
    /// Prepares a session without masters for the wait.
    pub fn install(self, session: &Session) {
        match self {
            Self::Thread => session.handle().enable_remote_wake(host_waker()),
            Self::Descriptor => session.handle().enable_remote_wake(event_waker(session.handle())),
            Self::Polling => session.spawn(|context| async move {
                let handle = context.handle();
                let start = handle.now();
                loop {
                    handle.sleep(MIN_POLL_DELAY.max(handle.now().since(start) / 8)).await;
                }
            }),
        }
    }
}

/// Runs `operation` to completion. `session` must already be drained, and `pid` is the ID of the calling process.
///
/// `wait` blocks until a source is ready, which it must mark as such, or until the timeout elapses. `wait` may return
/// early, and must fail in a forked child. When `wait` fails, the operation is canceled and returns as soon as its
/// cleanup is done.
pub fn run<T, E, F>(
    session: &mut Session,
    pid: Pid,
    operation: impl FnOnce(SessionContext, Cancel) -> F,
    mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
) -> Completion<T, E>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let (cancel, cancelled) = oneshot::channel();
    let mut cancel = Some(cancel);
    let mut interruption = None;
    let mut result = session.start(|context| operation(context, cancelled.fuse()));
    loop {
        session.turn();
        match result.try_recv() {
            Ok(value) => {
                return match interruption {
                    None => Completion::Finished(value),
                    Some(error) => Completion::Interrupted(value, error),
                };
            }
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Closed) => unreachable!("a started operation always sends a result"),
        }

        if let Err(error) = wait_once(session, &mut wait) {
            if getpid() != pid {
                return Completion::Abandoned(error);
            }
            interruption = Some(error);
            // Cancel the operation, but keep driving it so that it can clean up. Ending the deferrals lets commands to
            // unresponsive masters time out, instead of delaying the interrupted caller.
            session.handle().deferrals().clear();
            if let Some(cancel) = cancel.take() {
                _ = cancel.send(());
            }
        }
    }
}

/// Reads whatever arrived since the last operation: replies to earlier commands, and EOF on connections that the server
/// closed. A release sent over a closed connection would get no reply, and so could not detect a lost lock.
pub fn drain(session: &mut Session) {
    for _ in 0..DRAIN_POLLS {
        // If polling fails, the first real wait reports the error.
        let is_ready = poll(&session.wait().sources, Duration::ZERO).unwrap_or_default();
        session.turn();
        if !is_ready {
            return;
        }
    }
}

/// Calls `wait` once with the session's sources and the time until its next deadline, capped at 250 ms.
pub fn wait_once<E>(
    session: &Session,
    wait: &mut impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
) -> Result<(), E> {
    let awaited = session.wait();
    let now = BootClock.now();
    let timeout = awaited.deadline.map_or(MAX_CALLER_WAIT, |deadline| deadline.since(now).min(MAX_CALLER_WAIT));
    wait(&awaited.sources, timeout)
}

/// Calls `wait` without any sources until `deadline` has passed, or `wait` fails.
pub fn sleep_until<E>(
    deadline: Instant,
    wait: &mut impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
) -> Result<(), E> {
    while BootClock.now() < deadline {
        wait(&[], deadline.since(BootClock.now()).min(MAX_CALLER_WAIT))?;
    }
    Ok(())
}

/// Wraps `wait` in a wait function for [`run`] that also checks for signals.
///
/// `wait` returns whether a source became ready. A signal that arrives just before a wait does not interrupt that wait,
/// so each wait starts short. If nothing becomes ready, `check_signals` is called and the next wait may last up to
/// `long_wait`. While sources keep becoming ready, `check_signals` is called once per `SHORT_WAIT`.
pub fn with_signal_checks<E>(
    long_wait: Duration,
    mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<bool, E>,
    mut check_signals: impl FnMut() -> Result<(), E>,
) -> impl FnMut(&[Arc<Source>], Duration) -> Result<(), E> {
    let mut checked_at = BootClock.now();
    let mut is_long_wait = false;
    move |sources, timeout| {
        let limit = if is_long_wait { long_wait } else { SHORT_WAIT };
        let is_ready = wait(sources, timeout.min(limit))?;
        // Return before the long wait, so that the caller checks for a result. A parked thread that is woken just as a
        // short wait times out cannot distinguish the wake-up from the timeout.
        is_long_wait = !is_ready;

        let now = BootClock.now();
        if is_ready && now.since(checked_at) < SHORT_WAIT {
            return Ok(());
        }
        checked_at = now;
        check_signals()
    }
}

/// Waits in `poll(2)` and returns whether a source became ready. A signal interrupts the wait with [`Errno::INTR`].
///
/// With no sources, a thread that does not receive signals is parked instead, and woken by its [`host_waker`].
pub fn poll(sources: &[Arc<Source>], timeout: Duration) -> Result<bool, Errno> {
    if !sources.is_empty() || os::receives_signals() {
        return poll_then(sources, timeout, || ());
    }
    let deadline = BootClock.now().after(timeout);
    if !timeout.is_zero() {
        thread::park_timeout(timeout);
    }
    let was_woken = BootClock.now() < deadline;
    Ok(was_woken)
}

/// Returns a function that any other thread can call to wake the current thread from [`poll`].
///
/// Returns `None` on a thread that receives signals. Signals must interrupt that thread's wait too, which requires
/// waiting on a descriptor.
#[must_use]
pub fn host_waker() -> Option<HostWaker> {
    let thread = thread::current();
    if os::receives_signals() {
        return None;
    }
    Some(Arc::new(move || thread.unpark()))
}

/// Returns a waker for the executor of `handle` that takes one descriptor, where the default one takes two.
#[cfg(target_os = "linux")]
fn event_waker(handle: &Handle) -> Option<HostWaker> {
    use rustix::event::{EventfdFlags, eventfd};
    use tokio::io::AsyncReadExt;
    let event = Arc::new(Source::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).ok()?));
    let mut counter = crate::runtime::Socket::new(Arc::clone(&event), handle);
    handle.spawn(async move { while counter.read(&mut [0; 16]).await.is_ok() {} });
    Some(Arc::new(move || _ = rustix::io::write(event.socket(), &1_u64.to_ne_bytes())))
}

#[cfg(not(target_os = "linux"))]
fn event_waker(_: &Handle) -> Option<HostWaker> {
    None
}

/// Waits like [`poll`], but never parks the thread. Calls `after_wait` before marking the sources as ready.
pub(super) fn poll_then(sources: &[Arc<Source>], timeout: Duration, after_wait: impl FnOnce()) -> Result<bool, Errno> {
    let mut fds: SmallVec<[PollFd<'_>; 8]> =
        sources.iter().map(|source| PollFd::new(source.socket(), interest(source))).collect();
    #[allow(clippy::useless_conversion, reason = "types differ by system")]
    let timeout =
        Timespec { tv_sec: timeout.as_secs().cast_signed(), tv_nsec: timeout.subsec_nanos().cast_signed().into() };
    let result = sync::poll(&mut fds, Some(&timeout));
    after_wait();
    let ready_count = result?;

    let broken = PollFlags::ERR | PollFlags::HUP | PollFlags::NVAL;
    for (source, fd) in sources.iter().zip(&fds) {
        let events = fd.revents();
        source.mark_ready(Readiness {
            readable: events.intersects(PollFlags::IN | broken),
            writable: events.intersects(PollFlags::OUT | broken),
        });
    }
    Ok(ready_count > 0)
}

/// Returns the `poll` events that tasks are waiting for on `source`.
pub(super) fn interest(source: &Source) -> PollFlags {
    let mut flags = PollFlags::empty();
    flags.set(PollFlags::IN, source.wants_read());
    flags.set(PollFlags::OUT, source.wants_write());
    flags
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::System;

    #[test]
    fn result_is_checked_before_long_wait() {
        let mut session = Session::without_masters(Arc::new(System::default()));
        let (send, receiver) = oneshot::channel();
        let mut send = Some(send);
        let wait = |_: &[Arc<Source>], _| {
            send.take().expect("should not wait again once there is a result").send(()).unwrap();
            Ok::<_, ()>(false)
        };
        let completion =
            run(&mut session, getpid(), |_, _| receiver, with_signal_checks(Duration::MAX, wait, || Ok(())));
        assert!(matches!(completion, Completion::Finished(Ok(()))));
    }

    #[test]
    fn last_interruption_is_returned() {
        let mut session = Session::without_masters(Arc::new(System::default()));
        let (send, receiver) = oneshot::channel();
        let mut send = Some(send);
        let mut reasons = vec!["last", "first"];
        let wait = |_: &[Arc<Source>], _| {
            let reason = reasons.pop().map_or(Ok(()), Err);
            if reason.is_ok() {
                send.take().unwrap().send(()).unwrap();
            }
            reason
        };
        let completion = run(&mut session, getpid(), |_, _| receiver, wait);
        assert!(matches!(completion, Completion::Interrupted(Ok(()), "last")));
    }

    /// Every wait is capped regardless of the next deadline, because the clock may jump while nothing else happens.
    #[test]
    fn wait_is_capped() {
        for delay in [Some(Duration::from_secs(3600)), None] {
            let mut session = Session::without_masters(Arc::new(System::default()));
            let mut waits = Vec::new();
            let operation = |context: SessionContext, cancel: Cancel| async move {
                match delay {
                    Some(delay) => _ = futures_util::future::select(context.handle().sleep(delay), cancel).await,
                    None => _ = cancel.await,
                }
            };
            let completion = run(&mut session, getpid(), operation, |_, timeout| {
                waits.push(timeout);
                if waits.len() < 3 { Ok(()) } else { Err("enough") }
            });
            assert!(matches!(completion, Completion::Interrupted((), "enough")));
            assert_eq!(waits, [MAX_CALLER_WAIT; 3]);
        }
    }
}
