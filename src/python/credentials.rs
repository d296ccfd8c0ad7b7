//! Fetches credentials from a Python credential provider, which runs in a separate thread.

use std::sync::{Arc, Mutex};
use std::{io, mem, thread};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyCFunction, PyModule};

use crate::host::per_process::PerProcess;
use crate::master::endpoint::{Credentials, Login};
use crate::python::greenlets;
use crate::runtime::{Handle, SocketWaker, WakeReceiver, lock, socket_waker};

type LoginSlot = Arc<Mutex<io::Result<Login>>>;

/// Wraps a Python function that takes a callback and passes the callback a username, a password and any error: a
/// message, and whether the credentials themselves are invalid.
///
/// A provider may take seconds, wait for locks, or raise. In the caller's thread, the provider would delay the other
/// masters or an event loop, and could swallow exceptions from signal handlers. The provider therefore runs in a new
/// Python thread (a greenlet, if gevent or eventlet has patched threads), and the caller waits on a socket pair like on
/// any other descriptor.
///
/// The requesting thread may be the driver or may hold a mutex, and so must not wait for the GIL. A helper thread
/// starts the Python thread instead.
pub(super) struct CredentialProvider {
    function: Arc<Py<PyAny>>,
    /// Identifies the provider. Endpoints share connections only if their providers have the same ID.
    id: usize,
}

/// A pending call to a credential provider, and the slot for the result.
struct CredentialRequest {
    function: Arc<Py<PyAny>>,
    result: LoginSlot,
    /// Woken once `result` is set.
    done: Arc<SocketWaker>,
}

/// Requests waiting for a thread that can run greenlets. Filled only while threads are monkey-patched, and drained by
/// [`start_greenlets`].
static REQUESTS: PerProcess<Mutex<Vec<CredentialRequest>>> = PerProcess::new();

impl Credentials for CredentialProvider {
    fn id(&self) -> usize {
        self.id
    }

    fn fetch(&self, handle: &Handle) -> BoxFuture<'static, io::Result<Login>> {
        let result = Arc::new(Mutex::new(no_credentials()));
        let receiver = self.start_request(handle, &result);
        async move {
            receiver?.woken().await;
            mem::replace(&mut *lock(&result), no_credentials())
        }
        .boxed()
    }
}

impl CredentialProvider {
    pub(super) fn new(function: Py<PyAny>, id: Option<usize>) -> Self {
        Self { id: id.unwrap_or(function.as_ptr().addr()), function: Arc::new(function) }
    }

    /// Arranges for the provider to be called. Returns a receiver that is woken once `result` is set.
    fn start_request(&self, handle: &Handle, result: &LoginSlot) -> io::Result<WakeReceiver> {
        let (done, receiver) = socket_waker(handle)?;
        let request = CredentialRequest {
            function: Arc::clone(&self.function),
            result: Arc::clone(result),
            done: Arc::new(done),
        };
        if greenlets::are_threads_patched() {
            lock(REQUESTS.current()).push(request);
        } else {
            thread::Builder::new().name("redlock-login".into()).spawn(|| request.start())?;
        }
        Ok(receiver)
    }
}

/// Starts a greenlet in the current thread for each pending credential request.
pub(super) fn start_greenlets() {
    if greenlets::are_threads_patched() {
        let requests = mem::take(&mut *lock(REQUESTS.current()));
        for request in requests {
            request.start();
        }
    }
}

impl CredentialRequest {
    /// Calls the provider in a new Python thread, or fails the request if no thread can be started.
    fn start(self) {
        // Attaching fails once the interpreter is shutting down.
        let cause = match Python::try_attach(|py| self.start_thread(py)) {
            Some(Ok(())) => return,
            Some(Err(error)) => error.to_string(),
            None => "the interpreter is shutting down".to_owned(),
        };
        let message = format!("cannot start a thread for the credential provider: {cause}");
        *lock(&self.result) = Err(io::Error::other(message));
        self.done.wake();
    }

    fn start_thread(&self, py: Python<'_>) -> PyResult<()> {
        let result = Arc::clone(&self.result);
        let done = Arc::clone(&self.done);
        // Creating a native closure runs no bytecode, so no signal handler can run in this thread.
        let callback = PyCFunction::new_closure(py, None, None, move |arguments, _| -> PyResult<()> {
            let (username, password, failure): (_, _, Option<(String, bool)>) = arguments.extract()?;
            *lock(&result) = match failure {
                None => Ok(Login { username, password }),
                Some((message, true)) => Err(io::Error::new(io::ErrorKind::InvalidInput, message)),
                Some((message, false)) => Err(io::Error::other(message)),
            };
            done.wake();
            Ok(())
        })?;
        let start_new_thread = thread_module(py)?.getattr("start_new_thread")?;
        start_new_thread.call1((&*self.function, (callback,)))?;
        Ok(())
    }
}

fn no_credentials() -> io::Result<Login> {
    Err(io::Error::other("the credential provider did not return credentials"))
}

fn thread_module(py: Python<'_>) -> PyResult<&Bound<'_, PyModule>> {
    static THREADS: PyOnceLock<Py<PyModule>> = PyOnceLock::new();
    Ok(THREADS.get_or_try_init(py, || py.import("_thread").map(Bound::unbind))?.bind(py))
}
