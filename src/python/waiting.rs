//! How a Python thread waits: with `poll(2)`, or through the `select` module of gevent or eventlet.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};
use std::time::Duration;

use futures_util::future::select;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyCFunction, PyDict};
use rustix::fd::{AsRawFd, OwnedFd, RawFd};
use rustix::io::Errno;

use crate::engine::SessionContext;
use crate::engine::request::Cancel;
use crate::host::blocking::{self, Completion};
use crate::host::driver::SessionSource;
use crate::host::pool::ProcessPool;
use crate::os::getpid;
use crate::python::{credentials, debug_log, greenlets};
use crate::runtime::{Descriptor, Source};

/// The longest wait of the thread that runs signal handlers, on Windows. There, Ctrl-C only makes a note for the
/// interpreter, and ends no wait.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The thread that has imported this module. It is nearly always the one that runs signal handlers.
static IMPORTER: OnceLock<ThreadId> = OnceLock::new();

/// The caller of an operation, and whether exceptions may interrupt it.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    /// The pool of the process that called.
    pub(super) pool: &'a Arc<ProcessPool>,
    /// Whether signal handlers and exceptions are looked for. They are not while the interpreter shuts down and runs
    /// destructors: nothing else could raise an exception then, and it is impossible to return to an interpreter that
    /// is about to end.
    is_interruptible: bool,
}

/// A function that does nothing, and `sys.is_finalizing`. They are looked up while the interpreter can still do that.
static TOOLS: PyOnceLock<(Py<PyAny>, Py<PyAny>)> = PyOnceLock::new();

/// Looks up what is needed from the interpreter later.
pub(super) fn prepare(py: Python<'_>) -> PyResult<()> {
    IMPORTER.get_or_init(|| thread::current().id());
    let make = || -> PyResult<_> {
        let nothing = py.eval(c"lambda: None", Some(&PyDict::new(py)), None)?;
        Ok((nothing.unbind(), py.import("sys")?.getattr("is_finalizing")?.unbind()))
    };
    TOOLS.get_or_try_init(py, make).map(drop)
}

impl<'a> Caller<'a> {
    /// Returns the current caller, in the process of `pool`.
    pub(super) fn current(py: Python<'_>, pool: &'a Arc<ProcessPool>) -> PyResult<Self> {
        let is_finalizing = match TOOLS.get(py) {
            Some((_, is_finalizing)) => is_finalizing.call0(py)?.is_truthy(py)?,
            None => true,
        };
        Ok(Self { pool, is_interruptible: !is_finalizing })
    }

    /// Runs signal handlers, and raises what they raise. Also raises an exception that another thread has set for this
    /// one: the interpreter does that when it runs a function. Fails in a forked child, too.
    fn check(self, py: Python<'_>) -> PyResult<()> {
        if self.is_interruptible {
            debug_log::write_overdue(py, self.pool.event_log())?;
            py.check_signals()?;
            if let Some((nothing, _)) = TOOLS.get(py) {
                nothing.call0(py)?;
            }
        }
        self.check_not_forked()
    }

    pub(super) fn check_not_forked(self) -> PyResult<()> {
        if self.pool.is_current() {
            return Ok(());
        }
        Err(PyRuntimeError::new_err("forked in the middle of a call, which goes on in the parent process alone"))
    }

    /// Does the same as [`Self::check`], for a thread that is detached from the interpreter.
    fn check_detached(self) -> PyResult<()> {
        if !self.is_interruptible {
            return Ok(());
        }
        // If there is no interpreter, the process is about to end, and nothing in Python may be touched any more.
        Python::try_attach(|py| self.check(py)).unwrap_or_else(|| {
            loop {
                thread::park();
            }
        })
    }

    fn wait(self, sources: &[Arc<Source>], timeout: Duration) -> PyResult<bool> {
        match blocking::poll(sources, timeout) {
            Err(Errno::INTR) => self.check_detached().map(|()| true),
            other => other.map_err(|error| std::io::Error::from(error).into()),
        }
    }

    /// Waits while detached from the interpreter. A signal interrupts the wait, and its handlers run at once. See
    /// [`blocking::attentive`] for those that arrive just before the wait.
    pub(super) fn detached(self) -> impl FnMut(&[Arc<Source>], Duration) -> PyResult<()> {
        let needs_checks = cfg!(windows) && IMPORTER.get() == Some(&thread::current().id());
        let longest = if needs_checks { SIGNAL_CHECK_INTERVAL } else { Duration::MAX };
        // An operation that ends after a long wait returns to the interpreter, which must still exist.
        chained(blocking::attentive(
            longest,
            move |sources, timeout| self.wait(sources, timeout),
            move || self.check_detached(),
        ))
    }

    /// Waits through `select`, attached to the interpreter. Greenlets share one thread, and would mix up what the
    /// binding keeps for each attached thread.
    pub(super) fn through(self, select: &Bound<'_, PyAny>, sources: &[Arc<Source>], timeout: Duration) -> PyResult<()> {
        debug_log::write_overdue(select.py(), self.pool.event_log())?;
        credentials::start_greenlets();
        let any = one_for_all(sources);
        let (reading, writing) = match &any {
            Some(any) => (vec![any.as_raw_fd()], vec![]),
            None => (numbers(sources, Source::wants_read), numbers(sources, Source::wants_write)),
        };
        // gevent's `select` refuses descriptors from 1024 on, so use its `poll`. eventlet has no such limit, and no
        // `poll`.
        if let Some(poll) = select.getattr_opt("poll")?.filter(|poll| !poll.is_instance_of::<PyCFunction>()) {
            let poller = poll.call0()?;
            for fd in reading.iter().chain(&writing) {
                let flag =
                    |fds: &[RawFd], name| if fds.contains(fd) { select.getattr(name)?.extract() } else { Ok(0_i32) };
                poller.call_method1("register", (fd, flag(&reading, "POLLIN")? | flag(&writing, "POLLOUT")?))?;
            }
            poller.call_method1("poll", (timeout.as_secs_f64() * 1000.0,))?;
        } else {
            select.call_method1("select", (reading, writing, Vec::<RawFd>::new(), timeout.as_secs_f64()))?;
        }
        self.check_not_forked()?; // another greenlet may have forked
        blocking::poll(sources, Duration::ZERO).map_err(std::io::Error::from)?;
        Ok(())
    }
}

/// Does the same as `wait`. Each exception has the one before it as its context, since only the last one is raised.
pub(super) fn chained(
    mut wait: impl FnMut(&[Arc<Source>], Duration) -> PyResult<()>,
) -> impl FnMut(&[Arc<Source>], Duration) -> PyResult<()> {
    let mut before = None;
    move |sources, timeout| {
        let result = wait(sources, timeout);
        if let Err(error) = &result {
            Python::try_attach(|py| before = last(py, before.take(), Some(error.clone_ref(py))));
        }
        result
    }
}

/// Returns the exception to raise if there may be two: the second. As in Python, it has the first one as its context.
pub(super) fn last(py: Python<'_>, first: Option<PyErr>, second: Option<PyErr>) -> Option<PyErr> {
    let Some(second) = second else { return first };
    if let Some(first) = first {
        _ = second.value(py).setattr("__context__", first.into_value(py));
    }
    Some(second)
}

/// Waits until another thread completes `event`, or `timeout` elapses. Yields to other greenlets if necessary.
pub(super) fn wait_for(
    py: Python<'_>,
    pool: &Arc<ProcessPool>,
    timeout: Duration,
    event: impl Future<Output = ()> + Send + 'static,
) -> PyResult<()> {
    let caller = Caller::current(py, pool)?;
    let mut session = pool.wake_session();
    let operation = |context: SessionContext, cancel: Cancel| async move {
        select(select(pin!(event), cancel), context.handle().sleep(timeout)).await;
    };
    let ended = if let Some(select) = greenlets::cooperative_select(py)? {
        session.handle().enable_remote_wake(None);
        blocking::run(&mut session, getpid(), operation, |sources, timeout| caller.through(&select, sources, timeout))
    } else {
        session.handle().enable_remote_wake(blocking::host_waker());
        py.detach(|| blocking::run(&mut session, getpid(), operation, caller.detached()))
    };
    match ended {
        Completion::Finished(()) => Ok(()),
        Completion::Interrupted((), error) | Completion::Abandoned(error) => Err(error),
    }
}

fn numbers(sources: &[Arc<Source>], wanted: impl Fn(&Source) -> bool) -> Vec<RawFd> {
    sources.iter().filter(|source| wanted(source)).map(|source| source.socket().as_raw_fd()).collect()
}

/// Returns one descriptor that is readable when any source is ready. `None` if the system has no such descriptors, or
/// none is left.
///
/// eventlet's `select` switches to its caller once for each descriptor that is ready. At the second switch, the caller
/// may already wait for something else.
#[cfg(target_os = "linux")]
fn one_for_all(sources: &[Arc<Source>]) -> Option<Descriptor<OwnedFd>> {
    use rustix::event::epoll::{CreateFlags, EventData, EventFlags, add, create};
    let all = Descriptor::new(create(CreateFlags::CLOEXEC).ok()?);
    for source in sources {
        let mut interest = EventFlags::empty();
        interest.set(EventFlags::IN, source.wants_read());
        interest.set(EventFlags::OUT, source.wants_write());
        add(&*all, source.socket(), EventData::new_u64(0), interest).ok()?;
    }
    Some(all)
}

#[cfg(not(target_os = "linux"))]
fn one_for_all(_: &[Arc<Source>]) -> Option<Descriptor<OwnedFd>> {
    None
}
