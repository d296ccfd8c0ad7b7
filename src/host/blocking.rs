//! The blocking host. It runs an operation from beginning to end in the calling thread.
//!
//! It waits with `poll(2)`, without the GIL. A signal ends the wait, and Python runs its signal handlers, so Ctrl-C
//! works at once. No wait is longer than 250 ms, because `poll` does not notice that the machine was suspended, or
//! that another thread has set an exception for this one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::clock::{BootClock, Clock};
use crate::engine::request::Cancel;
use crate::engine::{Session, SessionContext};
use crate::os::{self, Pid, getpid};
use crate::runtime::{HostWaker, Source};
use crate::sync::{self, thread};

/// The longest single wait. While the machine is suspended, the wait stands still, but the clock of the deadlines goes
/// on. So the clock is read at least this often. This is also how often the waiting thread looks for
/// exceptions, and for warnings to log.
const MAX_WAIT: Duration = Duration::from_millis(250);

/// Most answers take less time than this. During a longer wait, it is worth checking for signals.
const SHORT_WAIT: Duration = Duration::from_millis(20);

/// How often [`drain`] polls at most: a read returns either the bytes of a connection or its end, and not both.
const DRAIN_POLLS: usize = 2;

/// How an operation ended.
#[derive(Debug)]
pub enum Completion<T, E> {
    /// It ended with its result.
    Finished(T),
    /// It ended with its result after the wait was interrupted, perhaps several times. This has the last error. What
    /// the operation took must be released.
    Interrupted(T, E),
    /// It has no result. This is a child that was forked during the wait, so the operation goes on only in the parent. Or
    /// the wait was interrupted, and the driver that ran the operation has panicked.
    Abandoned(E),
}

impl<T, E> Completion<T, E> {
    /// Applies `with` to the result, if there is one.
    pub fn map<U>(self, with: impl FnOnce(T) -> U) -> Completion<U, E> {
        match self {
            Self::Finished(value) => Completion::Finished(with(value)),
            Self::Interrupted(value, why) => Completion::Interrupted(with(value), why),
            Self::Abandoned(why) => Completion::Abandoned(why),
        }
    }
}

/// Runs `operation` to its end, in a session that has caught up. `pid` is the process that calls.
///
/// `wait` waits until one of the sources is ready, and notifies that source, or until the time is over. It may return
/// early. It must fail in a forked child. If it fails, the operation is cancelled, and ends as soon as it has cleaned
/// up.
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
    let mut interrupted = None;
    let mut result = session.start(|context| operation(context, cancelled.fuse()));
    loop {
        session.turn();
        match (result.try_recv(), interrupted.take()) {
            (Ok(value), None) => return Completion::Finished(value),
            (Ok(value), Some(why)) => return Completion::Interrupted(value, why),
            (Err(TryRecvError::Empty), why) => interrupted = why,
            (Err(TryRecvError::Closed), _) => unreachable!("an operation that started ends with its result"),
        }
        if let Err(why) = wait_once(session, &mut wait) {
            if getpid() != pid {
                return Completion::Abandoned(why);
            }
            interrupted = Some(why);
            session.handle().deferrals().clear();
            cancel.take().map(|cancel| cancel.send(()));
        }
    }
}

/// Reads what has arrived since the last operation: answers to old commands, and the end of connections that servers
/// have closed. A release over such a connection would get no answer, and then it could not show a loss.
pub fn drain(session: &mut Session) {
    for _ in 0..DRAIN_POLLS {
        // If this fails, the first wait reports the error.
        let is_ready = poll(&session.wait().sources, Duration::ZERO).unwrap_or_default();
        session.turn();
        if !is_ready {
            return;
        }
    }
}

/// Waits once for what the session's tasks wait for.
pub fn wait_once<E>(
    session: &Session,
    wait: &mut impl FnMut(&[Arc<Source>], Duration) -> Result<(), E>,
) -> Result<(), E> {
    let all = session.wait();
    let now = BootClock.now();
    let timeout = all.deadline.map_or(MAX_WAIT, |deadline| deadline.since(now).min(MAX_WAIT));
    wait(&all.sources, timeout)
}

/// Returns a function that waits for [`run`], and that also checks for signals.
///
/// `wait` returns whether a source became ready. A signal that arrives just before a wait does not interrupt it. So
/// `look` checks for signals when a wait turns out to be long, and now and then between short waits. No wait is longer
/// than `longest`.
pub fn attentive<E>(
    longest: Duration,
    mut wait: impl FnMut(&[Arc<Source>], Duration) -> Result<bool, E>,
    mut look: impl FnMut() -> Result<(), E>,
) -> impl FnMut(&[Arc<Source>], Duration) -> Result<(), E> {
    let mut looked = BootClock.now();
    let mut is_long = false;
    move |sources, timeout| {
        let ready = wait(sources, timeout.min(if is_long { longest } else { SHORT_WAIT }))?;
        // Return before the long wait, so that the caller looks for its result. A parked thread that is woken just at
        // the end of a short wait cannot tell that from the end.
        is_long = !ready;
        let now = BootClock.now();
        if ready && now.since(looked) < SHORT_WAIT {
            return Ok(());
        }
        looked = now;
        look()
    }
}

/// Waits with `poll(2)`. Returns whether a source became ready. A signal ends the wait with [`Errno::INTR`].
///
/// If there is no source, a thread that gets no signals is parked. Its [`host_waker`] wakes it.
pub fn poll(sources: &[Arc<Source>], timeout: Duration) -> Result<bool, Errno> {
    if !sources.is_empty() || os::is_signalled() {
        return poll_then(sources, timeout, || ());
    }
    let end = BootClock.now().after(timeout);
    if !timeout.is_zero() {
        thread::park_timeout(timeout);
    }
    Ok(BootClock.now() < end)
}

/// Returns a function that ends the wait of this thread in [`poll`]. Any other thread may call it. Returns `None` for
/// a thread that gets signals: they must end its wait as well, so it needs a descriptor.
#[must_use]
pub fn host_waker() -> Option<HostWaker> {
    let thread = thread::current();
    (!os::is_signalled()).then(|| Arc::new(move || thread.unpark()) as HostWaker)
}

/// Does the same as [`poll`], but never parks the thread. Calls `woke` when the wait is over, before it notifies the
/// sources.
pub(super) fn poll_then(sources: &[Arc<Source>], timeout: Duration, woke: impl FnOnce()) -> Result<bool, Errno> {
    let mut fds: Vec<PollFd<'_>> =
        sources.iter().map(|source| PollFd::new(source.socket(), interest(source))).collect();
    let timeout =
        Timespec { tv_sec: timeout.as_secs().cast_signed(), tv_nsec: timeout.subsec_nanos().cast_signed().into() };
    let ready = sync::poll(&mut fds, Some(&timeout));
    woke();
    let ready = ready? > 0;
    let broken = PollFlags::ERR | PollFlags::HUP | PollFlags::NVAL;
    for (source, fd) in sources.iter().zip(&fds) {
        let events = fd.revents();
        source.ready(events.intersects(PollFlags::IN | broken), events.intersects(PollFlags::OUT | broken));
    }
    Ok(ready)
}

/// What the tasks wait for.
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
    fn a_result_that_comes_at_the_end_of_a_short_wait_is_found_before_a_long_one() {
        let mut session = Session::new(&[], Arc::default(), Arc::default(), Arc::new(System::default()));
        let (send, receiver) = oneshot::channel();
        let mut send = Some(send);
        let wait = |_: &[Arc<Source>], _| {
            send.take().expect("there is a result now").send(()).unwrap();
            Ok::<_, ()>(false)
        };
        let ended = run(&mut session, getpid(), |_, _| receiver, attentive(Duration::MAX, wait, || Ok(())));
        assert!(matches!(ended, Completion::Finished(Ok(()))));
    }

    #[test]
    fn the_last_of_several_interruptions_is_returned() {
        let mut session = Session::new(&[], Arc::default(), Arc::default(), Arc::new(System::default()));
        let (send, receiver) = oneshot::channel();
        let (mut send, mut reasons) = (Some(send), vec!["last", "first"]);
        let wait = |_: &[Arc<Source>], _| {
            let reason = reasons.pop().map_or(Ok(()), Err);
            if reason.is_ok() {
                send.take().unwrap().send(()).unwrap();
            }
            reason
        };
        let ended = run(&mut session, getpid(), |_, _| receiver, wait);
        assert!(matches!(ended, Completion::Interrupted(Ok(()), "last")));
    }

    /// Each wait is limited, however far away the next deadline is, since the clock may jump while nothing else
    /// happens.
    #[test]
    fn no_wait_is_longer_than_the_longest() {
        for rest in [Some(Duration::from_secs(3600)), None] {
            let mut session = Session::new(&[], Arc::default(), Arc::default(), Arc::new(System::default()));
            let mut waits = Vec::new();
            let operation = |context: SessionContext, cancel: Cancel| async move {
                match rest {
                    Some(rest) => _ = futures_util::future::select(context.handle().sleep(rest), cancel).await,
                    None => _ = cancel.await,
                }
            };
            let ended = run(&mut session, getpid(), operation, |_, timeout| {
                waits.push(timeout);
                if waits.len() < 3 { Ok(()) } else { Err("enough") }
            });
            assert!(matches!(ended, Completion::Interrupted((), "enough")));
            assert_eq!(waits, [MAX_WAIT; 3]);
        }
    }
}
