//! Checks and converts the arguments of callers, and the attributes of their managers, before anything is sent.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBool, PyBytes, PyDelta, PyDict, PyFloat, PyInt, PyMemoryView, PyString, PyTuple, PyType};

use crate::lease::Ttl;
use crate::wire::script::{UNLOCK, UnlockScript};

pub(super) type Object<'a, 'py> = &'a Bound<'py, PyAny>;

/// Redis accepts half a gigabyte, and then closes the connection. A name of this length is a mistake already.
const MAX_BYTES: usize = 64 * 1024 * 1024;
/// A server adds the TTL to its time, and the sum must fit into 64 bits.
const MAX_TTL_MS: u64 = 1 << 62;
/// 31 years. A longer wait is a mistake.
const MAX_SECONDS: f64 = 1e9;

/// The beginning of the `repr` of a value, for errors.
pub(super) fn shown(value: Object<'_, '_>) -> String {
    format!("{value:?}").chars().take(80).collect()
}

pub(super) fn wrong_type(name: &str, expected: &str, value: Object<'_, '_>) -> PyErr {
    let kind = value.get_type().name().map(|kind| kind.to_string()).unwrap_or_default();
    PyTypeError::new_err(format!("{name} must be {expected}, not {kind}: {}", shown(value)))
}

/// The bytes that redis-py sends for `value`: text as utf-8, numbers as their repr.
#[pyfunction]
pub(super) fn encode(name: &str, value: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
    let bytes = if let Ok(text) = value.cast::<PyString>() {
        let explain = |error: &PyErr| {
            let reason = format!("surrogates not allowed: {name} must be text that utf-8 can hold");
            _ = error.value(value.py()).setattr("reason", reason);
        };
        text.to_str().inspect_err(explain)?.into()
    } else if let Ok(bytes) = value.cast::<PyBytes>() {
        bytes.as_bytes().to_vec()
    } else if value.is_instance_of::<PyMemoryView>() {
        return encode(name, &value.call_method0("tobytes")?);
    } else if value.is_instance_of::<PyFloat>() || value.is_instance_of::<PyInt>() && !value.is_instance_of::<PyBool>()
    {
        value.repr()?.to_str()?.into()
    } else {
        return Err(wrong_type(name, "str, bytes, memoryview, int or float", value));
    };
    if bytes.len() > MAX_BYTES {
        let message = format!("{name} must not be longer than {MAX_BYTES} bytes, this one is {}", bytes.len());
        return Err(PyValueError::new_err(message));
    }
    Ok(bytes)
}

/// Validates a lock name and returns it in a type that redis-py can send: a UUID becomes its text. `lock()` does not
/// use this, because it accepts the same names as redlock-py.
#[pyfunction]
pub(super) fn lock_name<'py>(name: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    static UUID: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    let py = name.py();
    match encode("name", name) {
        Ok(bytes) if bytes.is_empty() => Err(PyValueError::new_err(format!("name must not be empty: {}", shown(name)))),
        Ok(_) => Ok(name.clone()),
        Err(error) if !error.is_instance_of::<PyTypeError>(py) => Err(error),
        Err(_) if name.is_instance(UUID.import(py, "uuid", "UUID")?)? => Ok(name.str()?.into_any()),
        Err(_) => Err(wrong_type("name", "str, bytes, memoryview, int, float or UUID", name)),
    }
}

/// A TTL in milliseconds. A negative one is 0: callers of redlock-py test with these, and get `False`.
#[pyfunction]
pub(super) fn milliseconds(ttl: &Bound<'_, PyAny>) -> PyResult<u64> {
    if ttl.is_instance_of::<PyInt>() {
        match ttl.extract() {
            Ok(ms) if ms <= MAX_TTL_MS => Ok(ms),
            _ if ttl.lt(0)? => Ok(0),
            _ => Err(PyValueError::new_err(format!("ttl must be at most {MAX_TTL_MS} ms, not {ttl}"))),
        }
    } else if ttl.is_instance_of::<PyDelta>() {
        milliseconds(&ttl.floor_div(Duration::from_millis(1))?)
    } else if ttl.mul(1.0).is_ok() {
        Err(PyValueError::new_err(format!("ttl {ttl} is not an integer"))) // redlock-py's text
    } else {
        Err(wrong_type("ttl", "an int, in milliseconds", ttl))
    }
}

/// A time in seconds.
#[pyfunction]
pub(super) fn seconds(name: &str, value: &Bound<'_, PyAny>) -> PyResult<f64> {
    let seconds = match value.extract() {
        Ok(seconds) => seconds,
        Err(_) if value.is_instance_of::<PyDelta>() => value.call_method0("total_seconds")?.extract()?,
        Err(_) => return Err(wrong_type(name, "a number of seconds or a timedelta", value)),
    };
    if !(0.0..=MAX_SECONDS).contains(&seconds) {
        return Err(PyValueError::new_err(format!(
            "{name} must be seconds from 0 to {MAX_SECONDS}, not {}",
            shown(value)
        )));
    }
    Ok(seconds)
}

pub(super) fn duration(name: &str, value: Object<'_, '_>) -> PyResult<Duration> {
    seconds(name, value).map(Duration::from_secs_f64)
}

/// A time in the servers' unit, to the nearest millisecond.
pub(super) fn whole_ms(time: Duration) -> u64 {
    u64::try_from((time.as_micros() + 500) / 1000).unwrap_or(u64::MAX)
}

/// How often to try. Like redlock-py, this rounds a fraction up, and takes negative numbers for zero.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub(super) fn tries(count: Object<'_, '_>) -> PyResult<u64> {
    let count: f64 = count.extract().map_err(|_| wrong_type("retry_count", "a number", count))?;
    Ok(count.ceil() as u64)
}

/// Whether attributes and items still have the values of a snapshot. Each call asks this, to find patched methods. In
/// Python, that took a tenth of the time of a lock.
#[pyfunction]
pub(super) fn is_unchanged(snapshot: &Bound<'_, PyTuple>) -> PyResult<bool> {
    for entry in snapshot.iter_borrowed() {
        let entry = entry.cast_exact::<PyTuple>()?;
        let item = |index| entry.get_borrowed_item(index);
        let owner = item(0)?;
        let name = item(1)?.cast_exact::<PyString>()?;
        let old = item(2)?;
        let now = match owner.cast_exact::<PyDict>() {
            Ok(items) => items.get_item(name)?,
            Err(_) => Some(owner.getattr(name)?),
        };
        if !now.map_or(Ok(old.is_none()), |now| if now.is(old) { Ok(true) } else { now.eq(old) })? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A manager. Callers may change its attributes at any time, so each operation reads them.
pub(super) struct Settings<'a, 'py>(pub(super) Object<'a, 'py>);

impl Settings<'_, '_> {
    pub(super) fn quorum(&self) -> PyResult<usize> {
        self.0.getattr(intern!(self.0.py(), "quorum"))?.extract()
    }

    /// A TTL with its drift, as redlock-py computes it. Two milliseconds are added: one for the precision with which
    /// Redis expires keys, and one as the least drift.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "as int()"
    )]
    pub(super) fn ttl(&self, ms: u64) -> PyResult<Ttl> {
        let given = self.0.getattr(intern!(self.0.py(), "clock_drift_factor"))?;
        let factor: f64 = given.extract()?;
        if !(0.0..f64::INFINITY).contains(&factor) {
            return Err(PyValueError::new_err(format!(
                "clock_drift_factor must be a fraction of the ttl, not {given:?}"
            )));
        }
        Ok(Ttl { ms, drift_ms: ((ms as f64 * factor) as u64).saturating_add(2) })
    }

    /// The same for the argument `name`, which must leave some validity.
    pub(super) fn usable_ttl(&self, name: &str, ms: u64) -> PyResult<Ttl> {
        let ttl = self.ttl(ms)?;
        if ttl.ms <= ttl.drift_ms {
            let why = format!("it is {ms} ms, and {} ms are for the clocks' drift", ttl.drift_ms);
            return Err(PyValueError::new_err(format!("{name} must leave some validity; {why}")));
        }
        Ok(ttl)
    }

    pub(super) fn script(&self) -> PyResult<Arc<UnlockScript>> {
        static STANDARD: LazyLock<Arc<UnlockScript>> = LazyLock::new(Arc::default);
        let text = self.0.getattr(intern!(self.0.py(), "unlock_script"))?;
        let text: &str = text.extract()?;
        Ok(if text == UNLOCK { Arc::clone(&STANDARD) } else { Arc::new(UnlockScript::new(text)) })
    }

    /// A resource or a key. The manager decides about other types: overridden methods may accept them.
    pub(super) fn encode(&self, name: &str, value: Object<'_, '_>) -> PyResult<Vec<u8>> {
        encode(name, value).or_else(|_| self.0.call_method1("_encode", (name, value))?.extract())
    }

    pub(super) fn prefix(&self) -> PyResult<Vec<u8>> {
        let prefix = self.0.getattr(intern!(self.0.py(), "prefix"))?;
        if prefix.is_truthy()? { encode("prefix", &prefix) } else { Ok(Vec::new()) }
    }

    /// The names of resources in Redis.
    pub(super) fn names(&self, resources: &[Py<PyAny>]) -> PyResult<Vec<Vec<u8>>> {
        let py = self.0.py();
        let prefix = self.prefix()?;
        let prefixed = |name: Vec<u8>| if prefix.is_empty() { name } else { [&prefix[..], &name].concat() };
        resources.iter().map(|each| self.encode("resource", each.bind(py)).map(prefixed)).collect()
    }
}
