//! `_redlock.Options`: the options of a mutex or semaphore, validated on construction.

use std::time::Duration;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDelta, PyDict, PyString};
use pyo3::{PyTraverseError, PyVisit};

use crate::python::arguments::{Object, duration, encode, short_repr, wrong_type};

const NAMES: &str = "ttl, timeout, renew, min_hold, max_hold, fencing, owner, on_lost";

const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// A renewed lease never needs a TTL this long, so a plain number this large was probably meant as milliseconds.
const SUSPICIOUS_TTL: Duration = Duration::from_secs(1000);

/// The maximum length of `owner` in bytes. The owner is a short label, such as a host and process, stored on every
/// server.
const MAX_OWNER: usize = 256;

/// Validated lock options. See `redlock.Redlock.mutex` for their meanings.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Options {
    pub(super) ttl: Duration,
    #[pyo3(get)]
    timeout: f64,
    #[pyo3(get)]
    pub(super) renew: bool,
    pub(super) min_hold: Option<Duration>,
    pub(super) max_hold: Option<Duration>,
    #[pyo3(get)]
    pub(super) fencing: bool,
    /// The UTF-8 owner label. Empty if the caller gave none.
    pub(super) owner: Vec<u8>,
    #[pyo3(get)]
    on_lost: Option<Py<PyAny>>,
}

#[pymethods]
impl Options {
    #[new]
    #[pyo3(signature = (**options))]
    fn new(options: Option<&Bound<'_, PyDict>>) -> PyResult<Self> {
        let mut this = Self {
            ttl: DEFAULT_TTL,
            timeout: f64::INFINITY,
            renew: true,
            min_hold: None,
            max_hold: None,
            fencing: false,
            owner: Vec::new(),
            on_lost: None,
        };
        let mut plain_ttl = None;
        for (name, value) in options.into_iter().flatten() {
            let name = name.cast::<PyString>()?.to_str()?;
            let value = &value;
            let seconds = || match value.cast::<PyBool>() {
                Ok(_) => Err(wrong_type(name, "a number of seconds or a timedelta", value)),
                Err(_) => duration(name, value),
            };
            let time = || (!value.is_none()).then(seconds).transpose();
            let flag = || value.extract().map_err(|_| wrong_type(name, "True or False", value));
            match name {
                "ttl" => {
                    this.ttl = seconds()?;
                    plain_ttl = (!value.is_instance_of::<PyDelta>()).then(|| value.clone());
                }
                "timeout" => this.timeout = time()?.map_or(f64::INFINITY, |timeout| timeout.as_secs_f64()),
                "renew" => this.renew = flag()?,
                "min_hold" => this.min_hold = time()?,
                "max_hold" => this.max_hold = time()?,
                "fencing" => this.fencing = flag()?,
                "owner" | "on_lost" if value.is_none() => {}
                "owner" => this.owner = parse_owner(value)?,
                "on_lost" if value.is_callable() => this.on_lost = Some(value.clone().unbind()),
                "on_lost" => return Err(wrong_type(name, "callable", value)),
                _ => {
                    return Err(PyTypeError::new_err(format!("unknown lock option '{name}': expected one of {NAMES}")));
                }
            }
        }
        if let Some(ttl) = plain_ttl.filter(|_| this.renew && this.ttl >= SUSPICIOUS_TTL) {
            let why = "the unit is seconds, and a renewed lock does not need a long TTL";
            let remedy = format!("pass timedelta(seconds={ttl}) if this is intended");
            return Err(PyValueError::new_err(format!("ttl={ttl} looks like milliseconds: {why}; {remedy}")));
        }
        this.check_combination().map(|()| this)
    }

    /// Whether the engine must change the lock's TTL after acquisition, for renewal or for `min_hold`.
    #[getter]
    const fn changes_ttl(&self) -> bool {
        self.renew || self.min_hold.is_some()
    }

    #[getter]
    const fn has_min_hold(&self) -> bool {
        self.min_hold.is_some()
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.on_lost)
    }
}

impl Options {
    fn check_combination(&self) -> PyResult<()> {
        let mistake = match (self.min_hold, self.max_hold) {
            (Some(least), Some(most)) if least > most => {
                format!("min_hold must be at most max_hold ({most:?}), not {least:?}")
            }
            (_, most) if !self.renew && (most.is_some() || self.on_lost.is_some()) => {
                "max_hold and on_lost require automatic renewal; remove renew=False".to_owned()
            }
            _ => return Ok(()),
        };
        Err(PyValueError::new_err(mistake))
    }
}

fn parse_owner(owner: Object<'_, '_>) -> PyResult<Vec<u8>> {
    if !owner.is_instance_of::<PyString>() {
        return Err(wrong_type("owner", "a str", owner));
    }
    let label = if owner.call_method0("isprintable")?.is_truthy()? { encode("owner", owner)? } else { Vec::new() };
    if !(1..=MAX_OWNER).contains(&label.len()) {
        let expected = format!("1 to {MAX_OWNER} bytes of printable text");
        return Err(PyValueError::new_err(format!("owner must be {expected}, not {}", short_repr(owner))));
    }
    Ok(label)
}
