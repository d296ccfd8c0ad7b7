//! Blocking waits for Python threads, using `poll(2)` or the `select` module of gevent or eventlet.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};
use std::time::Duration;

use futures_util::future::select;
use pyo3::exceptions::PyRuntimeError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyCFunction, PyDict};
use rustix::fd::{AsRawFd, OwnedFd, RawFd};
use rustix::io::Errno;

use crate::clock::Instant;
use crate::engine::SessionContext;
use crate::engine::request::Cancel;
use crate::host::blocking::{self, Completion, WakeBy};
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

/// The Python functions that waits call.
struct PythonFunctions {
    /// `lambda: None`.
    no_op: Py<PyAny>,
    /// `sys.is_finalizing`.
    is_finalizing: Py<PyAny>,
}

/// Set by [`prepare`] at import, because lookups fail during shutdown.
static FUNCTIONS: PyOnceLock<PythonFunctions> = PyOnceLock::new();

/// Records the importing thread, and caches the Python objects that later waits need.
pub(super) fn prepare(py: Python<'_>) -> PyResult<()> {
    IMPORTING_THREAD.get_or_init(|| thread::current().id());
    FUNCTIONS.get_or_try_init(py, || -> PyResult<_> {
        let no_op = py.eval(c"lambda: None", Some(&PyDict::new(py)), None)?.unbind();
        let is_finalizing = py.import("sys")?.getattr("is_finalizing")?.unbind();
        Ok(PythonFunctions { no_op, is_finalizing })
    })?;
    Ok(())
}

impl<'a> Caller<'a> {
    /// Returns the current caller, in the process of `pool`.
    pub(super) fn current(py: Python<'_>, pool: &'a Arc<ProcessPool>) -> PyResult<Self> {
        let is_finalizing = match FUNCTIONS.get(py) {
            Some(functions) => functions.is_finalizing.call0(py)?.is_truthy(py)?,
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
            if let Some(functions) = FUNCTIONS.get(py) {
                functions.no_op.call0(py)?;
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
        if let Some(result) = Python::try_attach(|py| self.check_interrupts(py)) {
            return result;
        }
        // The process is exiting and no Python object may be touched, so park forever.
        loop {
            thread::park();
        }
    }

    /// Waits in `poll(2)`, and runs the handlers of a signal that interrupts the wait. Returns `false` on timeout.
    fn poll(self, sources: &[Arc<Source>], timeout: Duration) -> PyResult<bool> {
        match blocking::poll(sources, timeout) {
            Ok(is_ready) => Ok(is_ready),
            Err(Errno::INTR) => {
                self.check_interrupts_detached()?;
                Ok(true)
            }
            Err(error) => Err(std::io::Error::from(error).into()),
        }
    }

    /// Returns a wait function for a thread that has released the GIL. A signal interrupts the wait, and the handlers
    /// run immediately. See [`blocking::with_signal_checks`] for signals that arrive just before the wait.
    pub(super) fn detached_wait(self) -> impl FnMut(&[Arc<Source>], Duration) -> PyResult<()> {
        let needs_checks = cfg!(windows) && IMPORTING_THREAD.get() == Some(&thread::current().id());
        let longest_wait = if needs_checks { SIGNAL_CHECK_INTERVAL } else { Duration::MAX };
        // After a long wait, check that the interpreter still exists before returning to Python.
        with_chained_errors(blocking::with_signal_checks(
            longest_wait,
            move |sources, timeout| self.poll(sources, timeout),
            move || self.check_interrupts_detached(),
        ))
    }

    /// Sleeps without a session or a descriptor, while signal handlers and other greenlets can run.
    pub(super) fn sleep_until(self, py: Python<'_>, deadline: Instant) -> PyResult<()> {
        match greenlets::cooperative_select(py)? {
            None => py.detach(|| blocking::sleep_until(deadline, &mut self.detached_wait())),
            Some(select) => blocking::sleep_until(deadline, &mut |sources, timeout| {
                self.wait_cooperatively(&select, sources, timeout)
            }),
        }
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

        let reading = raw_descriptors(sources, Source::wants_read);
        let writing = raw_descriptors(sources, Source::wants_write);
        let combined = if reading.len() + writing.len() > 1 { combined_descriptor(sources) } else { None };
        if let Some(combined) = &combined {
            yield_until_ready(select, &[combined.as_raw_fd()], &[], timeout)?;
        } else {
            yield_until_ready(select, &reading, &writing, timeout)?;
        }
        self.check_not_forked()?; // another greenlet may have forked

        // Find out which sources are ready, and wake their tasks. After a signal, the next wait runs the handler.
        match blocking::poll(sources, Duration::ZERO) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(std::io::Error::from(error).into()),
        }
    }
}

/// Lets other greenlets run until a descriptor is ready or `timeout` elapses. `select` is the cooperative module.
fn yield_until_ready(
    select: &Bound<'_, PyAny>,
    reading: &[RawFd],
    writing: &[RawFd],
    timeout: Duration,
) -> PyResult<()> {
    // gevent's `select` rejects descriptors of 1024 and above, so use gevent's `poll`. eventlet has no such limit, and
    // no `poll` of its own.
    let py = select.py();
    let cooperative_poll =
        select.getattr_opt(intern!(py, "poll"))?.filter(|poll| !poll.is_instance_of::<PyCFunction>());
    let Some(poll) = cooperative_poll else {
        select.call_method1(intern!(py, "select"), (reading, writing, Vec::<RawFd>::new(), timeout.as_secs_f64()))?;
        return Ok(());
    };

    let poller = poll.call0()?;
    for fd in reading.iter().chain(writing) {
        let mut events = 0;
        if reading.contains(fd) {
            events |= select.getattr(intern!(py, "POLLIN"))?.extract::<i32>()?;
        }
        if writing.contains(fd) {
            events |= select.getattr(intern!(py, "POLLOUT"))?.extract::<i32>()?;
        }
        poller.call_method1(intern!(py, "register"), (fd, events))?;
    }
    poller.call_method1(intern!(py, "poll"), (timeout.as_secs_f64() * 1000.0,))?;
    Ok(())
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
        context.handle().timeout(timeout, select(pin!(event), cancel)).await;
    };

    let completion = if let Some(select) = greenlets::select_of_existing_hub(py)? {
        WakeBy::Descriptor.install(&session);
        blocking::run(&mut session, getpid(), operation, |sources, timeout| {
            caller.wait_cooperatively(&select, sources, timeout)
        })
    } else {
        WakeBy::Thread.install(&session);
        py.detach(|| blocking::run(&mut session, getpid(), operation, caller.detached_wait()))
    };
    match completion {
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
/// may already be waiting for something else. eventlet also lets only one greenlet wait for a descriptor, so a session
/// that shares a connection must come here, which its second source, the remote waker, ensures.
#[cfg(target_os = "linux")]
fn combined_descriptor(sources: &[Arc<Source>]) -> Option<Descriptor<OwnedFd>> {
    use rustix::event::epoll::{CreateFlags, EventData, EventFlags, add, create};
    let epoll = Descriptor::new(create(CreateFlags::CLOEXEC).ok()?);
    for source in sources {
        let mut interest = EventFlags::empty();
        interest.set(EventFlags::IN, source.wants_read());
        interest.set(EventFlags::OUT, source.wants_write());
        add(&*epoll, source.socket(), EventData::new_u64(0), interest).ok()?;
    }
    Some(epoll)
}

#[cfg(not(target_os = "linux"))]
fn combined_descriptor(_: &[Arc<Source>]) -> Option<Descriptor<OwnedFd>> {
    None
}
