//! Passes the engine's requests to `redlock._delegate.Delegate`, and its replies back.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pyo3::exceptions::PyBaseException;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyList, PyString};
use redis::{Arg, Cmd, Value, cmd};
use tokio::sync::oneshot;

use crate::error::Error;
use crate::master::delegate::Delegate;
use crate::runtime::lock;

/// The requests that Python has not got yet. The host takes them after each turn.
pub(super) type Outbox = Arc<Mutex<Vec<ClientCall>>>;

/// One request to a delegate.
#[pyclass(module = "redlock._redlock")]
#[derive(Debug)]
pub(super) struct ClientCall {
    delegate: Arc<Py<PyAny>>,
    #[pyo3(get)]
    pub(super) master: usize,
    #[pyo3(get)]
    words: Vec<Vec<u8>>,
    reply: Option<oneshot::Sender<Result<Value, Error>>>,
}

#[pymethods]
impl ClientCall {
    #[getter]
    fn delegate(&self) -> &Py<PyAny> {
        &self.delegate
    }

    fn reply(&mut self, reply: &Bound<'_, PyAny>) {
        self.reply.take().map(|sender| sender.send(value(reply)));
    }
}

/// Converts a client's reply. An exception is the failure of the master.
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
        Err(Error::reply(&Some(reply.to_string()).filter(|text| !text.is_empty()).unwrap_or_else(kind)))
    } else {
        reply.extract().map(Value::Int).map_err(|_| Error::reply(&format_args!("unexpected reply: a {}", kind())))
    }
}

/// The delegate of one operation.
#[derive(Debug)]
pub(super) struct PyDelegate {
    object: Arc<Py<PyAny>>,
    outbox: Outbox,
}

impl PyDelegate {
    pub(super) fn new(object: Py<PyAny>, outbox: Outbox) -> Arc<Self> {
        Arc::new(Self { object: Arc::new(object), outbox })
    }
}

impl Delegate for PyDelegate {
    fn call(&self, master: usize, command: &Cmd) -> BoxFuture<'static, Result<Value, Error>> {
        let words = command
            .args_iter()
            .filter_map(|word| if let Arg::Simple(word) = word { Some(word.to_vec()) } else { None });
        let (delegate, (reply, replied)) = (Arc::clone(&self.object), oneshot::channel());
        lock(&self.outbox).push(ClientCall { delegate, master, words: words.collect(), reply: Some(reply) });
        replied.map(|reply| reply.unwrap_or(Err(Error::NotAwaited))).boxed()
    }

    fn key(&self) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>> {
        self.call(0, &cmd("KEY")).map(|reply| crate::wire::script::holder(reply?)).boxed()
    }

    fn skip(&self, least: Duration, most: Duration) -> BoxFuture<'static, Duration> {
        let skipped = |reply| match reply {
            Ok(Value::Int(micros)) => Duration::from_micros(micros.unsigned_abs()),
            _ => Duration::ZERO,
        };
        self.call(0, cmd("SKIP").arg(least.as_secs_f64()).arg(most.as_secs_f64())).map(skipped).boxed()
    }
}
