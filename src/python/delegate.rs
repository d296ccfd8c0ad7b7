//! Passes the engine's requests to `redlock._clients.delegate.Delegate`, and the replies back to the engine.
//!
//! 1. The engine calls [`PyDelegate`], which puts a [`ClientCall`] in the [`Outbox`].
//! 2. The host drains the outbox after the engine's turn. A thread then makes the calls itself (`steps.rs`), and an
//!    event loop runs each call in a task.
//! 3. Python passes the result to [`ClientCall::reply`], which completes the future that the engine awaits.
//!
//! Python never counts votes or chooses retry delays. `client_command.rs` explains how to support another command.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use pyo3::exceptions::PyBaseException;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyList, PyString};
use redis::{Cmd, Value};
use tokio::sync::oneshot;

use crate::error::{Error, ReplyError};
use crate::master::delegate::Delegate;
use crate::python::arguments::type_name;
use crate::python::client_command::{ClientCommand, Effect, LockId};
use crate::runtime::lock;
use crate::wire::script::{self, UnlockScript};

/// The engine's handle to the Python delegate of one operation.
#[derive(Debug)]
pub(super) struct PyDelegate {
    /// Passed back with each call, so that an event loop can tell its operations apart. `None` for a thread.
    caller: Option<Arc<Py<PyAny>>>,
    outbox: Arc<Outbox>,
    /// The operation's release script. `None` for an operation that only reads.
    unlock_script: Option<Arc<UnlockScript>>,
}

impl PyDelegate {
    pub(super) fn new(
        caller: Option<Py<PyAny>>,
        outbox: Arc<Outbox>,
        unlock_script: Option<Arc<UnlockScript>>,
    ) -> Arc<Self> {
        Arc::new(Self { caller: caller.map(Arc::new), outbox, unlock_script })
    }

    /// Queues `request` for Python immediately, and returns a future for the reply.
    fn submit(&self, request: DelegateRequest) -> BoxFuture<'static, Result<Value, Error>> {
        let (sender, receiver) = oneshot::channel();
        let call = ClientCall { request, caller: self.caller.clone(), reply_to: Some(sender), outbox: Weak::new() };
        self.outbox.push(call);
        receiver.map(|reply| reply.unwrap_or(Err(Error::NotAwaited))).boxed()
    }
}

impl Delegate for PyDelegate {
    fn call(&self, master: usize, command: &Cmd) -> Option<BoxFuture<'static, Result<Value, Error>>> {
        let command = ClientCommand::recognize(command, self.unlock_script.as_deref())?;
        Some(self.submit(DelegateRequest::Send { server: master, command }))
    }

    fn is_sequential(&self) -> bool {
        self.caller.is_none()
    }

    fn generate_value(&self) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>> {
        let reply = self.submit(DelegateRequest::GenerateValue {});
        reply.map(|reply| script::parse_holder(reply?)).boxed()
    }

    fn start_delay(&self, shortest: Duration, longest: Duration) -> BoxFuture<'static, Duration> {
        let micros = |delay: Duration| u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
        let request = DelegateRequest::StartDelay { shortest_us: micros(shortest), longest_us: micros(longest) };
        let parse_skipped = |reply| match reply {
            Ok(Value::Int(skipped_us)) => Duration::from_micros(skipped_us.unsigned_abs()),
            _ => Duration::ZERO,
        };
        self.submit(request).map(parse_skipped).boxed()
    }
}

/// What the engine needs from Python: one variant for each method of [`Delegate`].
#[pyclass(module = "redlock._redlock", frozen)]
#[derive(Debug, Clone)]
pub(super) enum DelegateRequest {
    /// Sends a command through the client at index `server`. The reply is the server's, or an exception object.
    Send { server: usize, command: ClientCommand },
    /// Generates the next round's lock value. The reply is the value, or `None` to let the engine generate one.
    GenerateValue {},
    /// Starts a retry delay. The reply is the number of microseconds skipped.
    StartDelay { shortest_us: u64, longest_us: u64 },
}

/// A [`DelegateRequest`] that awaits its reply. `_redlock.pyi` documents the Python API.
#[pyclass(module = "redlock._redlock")]
#[derive(Debug)]
pub(super) struct ClientCall {
    #[pyo3(get)]
    request: DelegateRequest,
    caller: Option<Arc<Py<PyAny>>>,
    /// `None` once the call has ended.
    reply_to: Option<oneshot::Sender<Result<Value, Error>>>,
    /// The outbox in which later calls may be queued behind this one. Set when an acquire or release is handed out, and
    /// cleared when the call ends.
    outbox: Weak<Outbox>,
}

#[pymethods]
impl ClientCall {
    #[getter]
    fn caller(&self) -> Option<&Py<PyAny>> {
        self.caller.as_deref()
    }

    #[getter]
    pub(super) const fn server(&self) -> Option<usize> {
        if let DelegateRequest::Send { server, .. } = self.request { Some(server) } else { None }
    }

    #[getter]
    fn is_release(&self) -> bool {
        self.effect() == Some(Effect::Release)
    }

    fn reply(&mut self, reply: &Bound<'_, PyAny>) -> PyResult<()> {
        let reply = to_redis_reply(reply)?;
        if let Some(sender) = self.reply_to.take() {
            _ = sender.send(reply);
        }
        self.unblock_later_calls();
        Ok(())
    }

    /// Ends the call without a reply, so that the engine stops waiting. Does nothing after `reply`.
    fn close(&mut self) {
        self.reply_to = None;
        self.unblock_later_calls();
    }
}

impl ClientCall {
    fn effect(&self) -> Option<Effect> {
        let DelegateRequest::Send { command, .. } = &self.request else { return None };
        command.effect()
    }

    fn server_lock(&self) -> Option<ServerLock> {
        let DelegateRequest::Send { server, command } = &self.request else { return None };
        Some(ServerLock { server: *server, lock: command.lock()? })
    }

    /// Returns whether the engine is still waiting for the reply.
    fn is_awaited(&self) -> bool {
        self.reply_to.as_ref().is_some_and(|sender| !sender.is_closed())
    }

    fn unblock_later_calls(&mut self) {
        let Some(outbox) = std::mem::take(&mut self.outbox).upgrade() else { return };
        if let Some(server_lock) = self.server_lock() {
            outbox.unblock(&server_lock);
        }
    }
}

impl Drop for ClientCall {
    fn drop(&mut self) {
        self.unblock_later_calls();
    }
}

/// One lock on one server.
#[derive(Debug, PartialEq, Eq, Hash)]
struct ServerLock {
    server: usize,
    lock: LockId,
}

/// Calls that have not been handed to Python yet. The host drains them after each turn.
///
/// A client may use any pooled connection, so calls can be reordered. To keep a release from overtaking the matching
/// `SET`, a call is held back while an earlier acquire or release of the same lock is still awaiting a reply.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    ready: Mutex<Vec<ClientCall>>,
    /// The calls queued behind each acquire or release in flight. An entry is removed when that call ends.
    held_back: Mutex<HashMap<ServerLock, Vec<ClientCall>>>,
    /// Wakes the host when a request comes from the driver thread.
    host: AtomicWaker,
}

impl Outbox {
    /// Removes and returns the calls that are ready.
    pub(super) fn drain(&self) -> Vec<ClientCall> {
        std::mem::take(&mut lock(&self.ready))
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.ready).is_empty()
    }

    /// Wakes the host that runs this task whenever a request arrives. Never completes.
    pub(super) async fn wake_host(self: Arc<Self>) {
        poll_fn::<(), _>(|cx| {
            self.host.register(cx.waker());
            Poll::Pending
        })
        .await;
    }

    fn push(self: &Arc<Self>, mut call: ClientCall) {
        let mut held_back = lock(&self.held_back);
        if let Some(server_lock) = call.server_lock() {
            if let Some(waiting) = held_back.get_mut(&server_lock) {
                waiting.push(call);
                return;
            }
            if matches!(call.effect(), Some(Effect::Acquire | Effect::Release)) {
                held_back.insert(server_lock, Vec::new());
                call.outbox = Arc::downgrade(self);
            }
        }
        lock(&self.ready).push(call);
        self.host.wake();
    }

    /// Resubmits the calls that were held back for `server_lock`. Drops those the engine no longer awaits, except for
    /// releases.
    fn unblock(self: &Arc<Self>, server_lock: &ServerLock) {
        let waiting = lock(&self.held_back).remove(server_lock).unwrap_or_default();
        for call in waiting {
            if call.is_release() || call.is_awaited() {
                self.push(call);
            }
        }
    }
}

/// Converts a client's return value to a Redis reply. An exception object becomes that master's error.
fn to_redis_reply(reply: &Bound<'_, PyAny>) -> PyResult<Result<Value, Error>> {
    Ok(if reply.is_none() {
        Ok(Value::Nil)
    } else if let Ok(is_set) = reply.cast::<PyBool>() {
        Ok(if is_set.is_true() { Value::Okay } else { Value::Nil })
    } else if let Ok(bytes) = reply.cast::<PyBytes>() {
        Ok(Value::BulkString(bytes.as_bytes().to_vec()))
    } else if let Ok(text) = reply.cast::<PyString>() {
        Ok(Value::BulkString(text.to_string_lossy().into_owned().into_bytes()))
    } else if let Ok(list) = reply.cast::<PyList>() {
        let items: Result<_, _> = list.iter().map(|item| to_redis_reply(&item)).collect::<PyResult<_>>()?;
        items.map(Value::Array)
    } else if reply.is_instance_of::<PyBaseException>() {
        Err(to_error(&type_name(reply), &reply.str()?.to_string_lossy()))
    } else if let Ok(number) = reply.extract() {
        Ok(Value::Int(number))
    } else {
        Err(Error::unusable_reply(&format_args!("unexpected reply of type {}", type_name(reply))))
    })
}

/// Converts a client's exception to the error that a native connection would report.
fn to_error(class: &str, message: &str) -> Error {
    let text = if message.is_empty() { class } else { message };
    let error = Error::reply(&text);
    // redis-py strips the error code from these messages and raises a specific exception class instead.
    match class {
        "AuthenticationError" | "NoPermissionError" => Error::Denied(error.to_string().into()),
        "DataError" => Error::Reply(ReplyError::Unencodable(error.to_string().into())),
        _ if text.contains("CERTIFICATE") => Error::Denied(error.to_string().into()),
        "ReadOnlyError" => Error::reply(&format_args!("READONLY {error}")),
        "MovedError" => Error::reply(&format_args!("MOVED {error}")),
        _ => error,
    }
}
