//! Passes the engine's requests to `redlock._clients.delegate.Delegate`, and the replies back to the engine.
//!
//! The engine decides which command goes to which master; `_clients/delegate.py` only calls the client and returns the
//! reply. Python never counts votes or chooses retry delays. A thread makes the calls between engine turns, and an
//! event loop runs each call in a task. The binding holds back a release until the matching `set` has returned.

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
use redis::{Arg, Cmd, Value};
use tokio::sync::oneshot;

use crate::error::Error;
use crate::master::delegate::Delegate;
use crate::runtime::lock;
use crate::wire::fence::{ACQUIRE, BUMP};
use crate::wire::script::EXTEND;
use crate::wire::shared;

/// The master index for requests addressed to the delegate itself rather than to a server.
const NO_MASTER: usize = usize::MAX;

/// Identifies one lock on one master: the master index, the lock name and the lock value.
type Place = (usize, Vec<u8>, Vec<u8>);

/// Requests that have not been handed to Python yet. The host collects them after each turn.
///
/// A client may use any pooled connection, so calls can be reordered. To keep a release from overtaking the matching
/// `SET`, a call is held back while an earlier acquire or release of the same lock is still awaiting a reply.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    ready: Mutex<Vec<ClientCall>>,
    /// The calls queued behind each acquire or release in flight. An entry is removed when that call ends.
    held_back: Mutex<HashMap<Place, Vec<ClientCall>>>,
    /// Wakes the host when a request comes from the driver thread.
    host: AtomicWaker,
}

impl Outbox {
    pub(super) fn take(&self) -> Vec<ClientCall> {
        std::mem::take(&mut lock(&self.ready))
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.ready).is_empty()
    }

    fn push(self: &Arc<Self>, mut call: ClientCall) {
        let mut held_back = lock(&self.held_back);
        if let Some(waiting) = held_back.get_mut(&call.place()) {
            return waiting.push(call);
        }
        if matches!(call.kind, "take" | "fence" | "release") {
            held_back.insert(call.place(), Vec::new());
            call.outbox = Arc::downgrade(self);
        }
        lock(&self.ready).push(call);
        self.host.wake();
    }

    /// Wakes the host that runs this task whenever a request arrives. Never completes.
    pub(super) async fn wake_host(self: Arc<Self>) {
        poll_fn::<(), _>(|cx| {
            self.host.register(cx.waker());
            Poll::Pending
        })
        .await;
    }

    /// Resubmits the calls that were held back at `place`. Drops those the engine no longer awaits, except for
    /// releases.
    fn unblock(self: &Arc<Self>, place: &Place) {
        let waiting = lock(&self.held_back).remove(place).unwrap_or_default();
        let is_wanted =
            |call: &ClientCall| call.kind == "release" || call.reply.as_ref().is_some_and(|to| !to.is_closed());
        waiting.into_iter().filter(is_wanted).for_each(|call| self.push(call));
    }
}

/// One request from the engine to a delegate. See `_redlock.pyi` for the attributes.
#[pyclass(module = "redlock._redlock")]
#[derive(Debug, Default)]
pub(super) struct ClientCall {
    delegate: Option<Arc<Py<PyAny>>>,
    #[pyo3(get)]
    pub(super) server: usize,
    #[pyo3(get)]
    kind: &'static str,
    #[pyo3(get)]
    name: Vec<u8>,
    #[pyo3(get)]
    names: Vec<Vec<u8>>,
    #[pyo3(get)]
    key: Vec<u8>,
    #[pyo3(get)]
    script: String,
    #[pyo3(get)]
    action: Vec<u8>,
    #[pyo3(get)]
    numbers: Vec<u64>,
    reply: Option<oneshot::Sender<Result<Value, Error>>>,
    /// The outbox in which later calls may be queued behind this one. Set when an acquire or release is handed out, and
    /// cleared when the call ends.
    outbox: Weak<Outbox>,
}

#[pymethods]
impl ClientCall {
    #[getter]
    fn delegate(&self) -> Option<&Py<PyAny>> {
        self.delegate.as_deref()
    }

    fn reply(&mut self, reply: &Bound<'_, PyAny>) {
        if let Some(sender) = self.reply.take() {
            _ = sender.send(value(reply));
        }
        self.end();
    }

    /// Ends the call without a reply, so that the engine stops waiting. Does nothing after `reply`.
    fn skip(&mut self) {
        self.reply = None;
        self.end();
    }
}

impl ClientCall {
    fn new(kind: &'static str, name: &[u8], key: &[u8], numbers: Vec<u64>) -> Self {
        let mut call = Self::default();
        call.kind = kind;
        call.name = name.to_vec();
        call.key = key.to_vec();
        call.numbers = numbers;
        call
    }

    /// Converts a Redis command to a client call. Returns `None` for commands that delegates do not support.
    fn of(command: &Cmd) -> Option<Self> {
        let words: Vec<&[u8]> = command
            .args_iter()
            .filter_map(|word| if let Arg::Simple(word) = word { Some(word) } else { None })
            .collect();
        let numbers =
            |words: &[&[u8]]| words.iter().map(|word| str::from_utf8(word).ok()?.parse().ok()).collect::<Option<_>>();
        let mut call = match words[..] {
            [b"SET", name, key, b"NX", b"PX", ttl] => Self::new("take", name, key, numbers(&[ttl])?),
            [b"GET", name] => Self::new("get", name, b"", Vec::new()),
            [b"GETRANGE", name, ..] => Self::new("peek", name, b"", Vec::new()),
            [b"SCAN", cursor, b"MATCH", pattern, b"COUNT", count, ..] => {
                Self::new("scan", pattern, b"", numbers(&[cursor, count])?)
            }
            [b"MGET", ..] => Self::new("mget", b"", b"", Vec::new()),
            [b"PTTL", name] => Self::new("pttl", name, b"", Vec::new()),
            [b"EVAL", script, _, ref names @ .., action, key, ttl, waited] if script == shared::SCRIPT.as_bytes() => {
                let kind = match action {
                    b"join" => "take",
                    b"leave" | b"open" => "release",
                    b"read" => "get",
                    _ => "extend",
                };
                let mut call = Self::new(kind, names.first()?, key, numbers(&[ttl, waited])?);
                call.names = names.iter().map(|name| name.to_vec()).collect();
                call.action = action.to_vec();
                call
            }
            [b"EVAL", script, b"2", name, fence, key, ref rest @ ..]
                if [ACQUIRE, BUMP].map(str::as_bytes).contains(&script) =>
            {
                let mut call = Self::new("fence", name, key, numbers(rest)?);
                call.names = vec![name.to_vec(), fence.to_vec()];
                call
            }
            [b"EVAL", script, b"1", name, key, ref rest @ ..] => {
                Self::new(if script == EXTEND.as_bytes() { "extend" } else { "release" }, name, key, numbers(rest)?)
            }
            _ => return None,
        };
        if let [b"EVAL", script, ..] = words[..] {
            call.script = String::from_utf8_lossy(script).into_owned();
        }
        if let [b"MGET", ref names @ ..] = words[..] {
            call.names = names.iter().map(|name| name.to_vec()).collect();
        }
        Some(call)
    }

    fn place(&self) -> Place {
        (self.server, self.name.clone(), self.key.clone())
    }

    fn end(&mut self) {
        if let Some(outbox) = std::mem::take(&mut self.outbox).upgrade() {
            outbox.unblock(&self.place());
        }
    }
}

impl Drop for ClientCall {
    fn drop(&mut self) {
        self.end();
    }
}

/// Converts a client's return value to a Redis reply. An exception object becomes that master's error.
fn value(reply: &Bound<'_, PyAny>) -> Result<Value, Error> {
    let kind = || reply.get_type().name().map(|name| name.to_string()).unwrap_or_default();
    if reply.is_none() {
        Ok(Value::Nil)
    } else if let Ok(is_set) = reply.cast::<PyBool>() {
        Ok(if is_set.is_true() { Value::Okay } else { Value::Nil })
    } else if let Ok(bytes) = reply.cast::<PyBytes>() {
        Ok(Value::BulkString(bytes.as_bytes().to_vec()))
    } else if reply.is_instance_of::<PyString>() {
        Ok(Value::BulkString(reply.to_string().into_bytes()))
    } else if let Ok(list) = reply.cast::<PyList>() {
        list.iter().map(|item| value(&item)).collect::<Result<_, _>>().map(Value::Array)
    } else if reply.is_instance_of::<PyBaseException>() {
        let text = Some(reply.to_string()).filter(|text| !text.is_empty()).unwrap_or_else(kind);
        let error = Error::reply(&text);
        // redis-py strips the error code from these messages and raises a specific exception class instead.
        Err(match &*kind() {
            "AuthenticationError" | "NoPermissionError" => Error::Denied(error.to_string().into()),
            _ if text.contains("CERTIFICATE") => Error::Denied(error.to_string().into()),
            "ReadOnlyError" => Error::reply(&format_args!("READONLY {error}")),
            "MovedError" => Error::reply(&format_args!("MOVED {error}")),
            _ => error,
        })
    } else {
        let unexpected = |_| Error::unusable_reply(&format_args!("unexpected reply of type {}", kind()));
        reply.extract().map(Value::Int).map_err(unexpected)
    }
}

/// The engine's handle to the Python delegate of one operation.
#[derive(Debug)]
pub(super) struct PyDelegate {
    object: Arc<Py<PyAny>>,
    outbox: Arc<Outbox>,
}

impl PyDelegate {
    pub(super) fn new(object: Py<PyAny>, outbox: Arc<Outbox>) -> Arc<Self> {
        Arc::new(Self { object: Arc::new(object), outbox })
    }

    fn post(&self, master: usize, mut call: ClientCall) -> BoxFuture<'static, Result<Value, Error>> {
        let (reply, replied) = oneshot::channel();
        call.server = master;
        call.delegate = Some(Arc::clone(&self.object));
        call.reply = Some(reply);
        self.outbox.push(call);
        replied.map(|reply| reply.unwrap_or(Err(Error::NotAwaited))).boxed()
    }
}

impl Delegate for PyDelegate {
    fn call(&self, master: usize, command: &Cmd) -> Option<BoxFuture<'static, Result<Value, Error>>> {
        Some(self.post(master, ClientCall::of(command)?))
    }

    fn key(&self) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>> {
        self.post(NO_MASTER, ClientCall::new("key", b"", b"", Vec::new()))
            .map(|reply| crate::wire::script::parse_holder(reply?))
            .boxed()
    }

    fn skip(&self, least: Duration, most: Duration) -> BoxFuture<'static, Duration> {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let skipped = |reply| match reply {
            Ok(Value::Int(micros)) => Duration::from_micros(micros.unsigned_abs()),
            _ => Duration::ZERO,
        };
        self.post(NO_MASTER, ClientCall::new("skip", b"", b"", vec![micros(least), micros(most)])).map(skipped).boxed()
    }
}
