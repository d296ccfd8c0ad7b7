//! Blocking waits for Python threads, using `poll(2)` or the `select` module of gevent or eventlet.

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

/// On Windows, the longest uninterrupted wait in the thread that runs signal handlers. Ctrl-C there only sets a flag in
/// the interpreter, and does not interrupt a wait.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The thread that imported this module, which is nearly always the thread that runs signal handlers.
static IMPORTING_THREAD: OnceLock<ThreadId> = OnceLock::new();

/// The caller of an operation, and whether exceptions may interrupt the caller's waits.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    /// The pool of the calling process.
    pub(super) pool: &'a Arc<ProcessPool>,
    /// Whether waits check for signals and asynchronous exceptions. `false` for destructors that run during interpreter
    /// shutdown: nothing can raise an exception then, and reattaching to a finalizing interpreter is impossible.
    is_interruptible: bool,
}

/// A no-op Python function, and `sys.is_finalizing`. Set by [`prepare`] at import, because lookups fail during
/// shutdown.
static TOOLS: PyOnceLock<(Py<PyAny>, Py<PyAny>)> = PyOnceLock::new();

/// Records the importing thread, and caches the Python objects that later waits need.
pub(super) fn prepare(py: Python<'_>) -> PyResult<()> {
    IMPORTING_THREAD.get_or_init(|| thread::current().id());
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

    /// Runs pending signal handlers and propagates their exceptions. Also raises any asynchronous exception set by
    /// another thread, which the interpreter delivers when running a Python function. Fails in a forked child.
    fn check_interrupts(self, py: Python<'_>) -> PyResult<()> {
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
        Err(PyRuntimeError::new_err("the process forked during this call, which continues only in the parent"))
    }

    /// Like [`Self::check_interrupts`], for a thread that has released the GIL.
    fn check_interrupts_detached(self) -> PyResult<()> {
        if !self.is_interruptible {
            return Ok(());
        }
        // If attaching fails, the process is exiting and no Python object may be touched, so park forever.
        Python::try_attach(|py| self.check_interrupts(py)).unwrap_or_else(|| {
            loop {
                thread::park();
            }
        })
    }

    fn poll(self, sources: &[Arc<Source>], timeout: Duration) -> PyResult<bool> {
        match blocking::poll(sources, timeout) {
            Err(Errno::INTR) => self.check_interrupts_detached().map(|()| true),
            other => other.map_err(|error| std::io::Error::from(error).into()),
        }
    }

    /// Returns a wait function for a thread that has released the GIL. A signal interrupts the wait, and the handlers
    /// run immediately. See [`blocking::with_signal_checks`] for signals that arrive just before the wait.
    pub(super) fn detached_wait(self) -> impl FnMut(&[Arc<Source>], Duration) -> PyResult<()> {
        let needs_checks = cfg!(windows) && IMPORTING_THREAD.get() == Some(&thread::current().id());
        let longest = if needs_checks { SIGNAL_CHECK_INTERVAL } else { Duration::MAX };
        // After a long wait, check that the interpreter still exists before returning to Python.
        with_chained_errors(blocking::with_signal_checks(
            longest,
            move |sources, timeout| self.poll(sources, timeout),
            move || self.check_interrupts_detached(),
        ))
    }

    /// Waits using a cooperative `select` module, without detaching from the interpreter. Greenlets share one native
    /// thread, so detaching would corrupt the binding's per-thread attachment state.
    pub(super) fn wait_cooperatively(
        self,
        select: &Bound<'_, PyAny>,
        sources: &[Arc<Source>],
        timeout: Duration,
    ) -> PyResult<()> {
        debug_log::write_overdue(select.py(), self.pool.event_log())?;
        credentials::start_greenlets();
        let any = combined_descriptor(sources);
        let (reading, writing) = match &any {
            Some(any) => (vec![any.as_raw_fd()], vec![]),
            None => (raw_descriptors(sources, Source::wants_read), raw_descriptors(sources, Source::wants_write)),
        };
        // gevent's `select` rejects descriptors of 1024 and above, so use gevent's `poll`. eventlet has no such limit,
        // and no `poll`.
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

/// Wraps `wait` so that each exception has the previous one as `__context__`, because only the last one is raised.
pub(super) fn with_chained_errors(
    mut wait: impl FnMut(&[Arc<Source>], Duration) -> PyResult<()>,
) -> impl FnMut(&[Arc<Source>], Duration) -> PyResult<()> {
    let mut previous = None;
    move |sources, timeout| {
        let result = wait(sources, timeout);
        if let Err(error) = &result {
            Python::try_attach(|py| previous = Some(chain_errors(py, previous.take(), error.clone_ref(py))));
        }
        result
    }
}

/// Returns `latest`, with any `earlier` exception as its `__context__`, as in Python.
pub(super) fn chain_errors(py: Python<'_>, earlier: Option<PyErr>, latest: PyErr) -> PyErr {
    if let Some(earlier) = earlier {
        _ = latest.value(py).setattr("__context__", earlier.into_value(py));
    }
    latest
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
    let ended = if let Some(select) = greenlets::select_of_existing_hub(py)? {
        session.handle().enable_remote_wake(None);
        blocking::run(&mut session, getpid(), operation, |sources, timeout| {
            caller.wait_cooperatively(&select, sources, timeout)
        })
    } else {
        session.handle().enable_remote_wake(blocking::host_waker());
        py.detach(|| blocking::run(&mut session, getpid(), operation, caller.detached_wait()))
    };
    match ended {
        Completion::Finished(()) => Ok(()),
        Completion::Interrupted((), error) | Completion::Abandoned(error) => Err(error),
    }
}

fn raw_descriptors(sources: &[Arc<Source>], wanted: impl Fn(&Source) -> bool) -> Vec<RawFd> {
    sources.iter().filter(|source| wanted(source)).map(|source| source.socket().as_raw_fd()).collect()
}

/// Returns a single descriptor that is readable when any source is ready. Returns `None` if the platform lacks epoll or
/// the process is out of descriptors.
///
/// eventlet's `select` switches to the calling greenlet once per ready descriptor. By the second switch, that greenlet
/// may already be waiting for something else.
#[cfg(target_os = "linux")]
fn combined_descriptor(sources: &[Arc<Source>]) -> Option<Descriptor<OwnedFd>> {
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
fn combined_descriptor(_: &[Arc<Source>]) -> Option<Descriptor<OwnedFd>> {
    None
}
