//! `_redlock.Options`: the options of a mutex or semaphore, validated on construction.

use std::time::Duration;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDelta, PyDict, PyString};
use pyo3::{PyTraverseError, PyVisit};

use crate::lock_value::MAX_OWNER;
use crate::python::arguments::{Object, duration, encode, short_repr, wrong_type};

const NAMES: &str = "ttl, timeout, renew, min_hold, max_hold, fencing, owner, on_lost";

const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// A renewed lease never needs a TTL this long, so a plain number this large was probably meant as milliseconds.
const SUSPICIOUS_TTL: Duration = Duration::from_secs(1000);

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
    fn new(options: &Bound<'_, PyDict>) -> PyResult<Self> {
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

        // The `ttl` argument, if it is a plain number and so does not state its unit.
        let mut unitless_ttl = None;
        for (name, value) in options {
            let name = name.cast::<PyString>()?.to_str()?;
            this.set(name, &value)?;
            if name == "ttl" && !value.is_instance_of::<PyDelta>() {
                unitless_ttl = Some(value);
            }
        }

        if let Some(ttl) = unitless_ttl {
            this.check_ttl_unit(&ttl)?;
        }
        this.check_combination()?;
        Ok(this)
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
    /// Validates and stores one keyword argument.
    fn set(&mut self, name: &str, value: Object<'_, '_>) -> PyResult<()> {
        match name {
            "ttl" => self.ttl = parse_duration(name, value)?,
            "timeout" => {
                let timeout = parse_optional_duration(name, value)?;
                self.timeout = timeout.map_or(f64::INFINITY, |timeout| timeout.as_secs_f64());
            }
            "renew" => self.renew = parse_flag(name, value)?,
            "min_hold" => self.min_hold = parse_optional_duration(name, value)?,
            "max_hold" => self.max_hold = parse_optional_duration(name, value)?,
            "fencing" => self.fencing = parse_flag(name, value)?,
            "owner" | "on_lost" if value.is_none() => {}
            "owner" => self.owner = parse_owner(value)?,
            "on_lost" if value.is_callable() => self.on_lost = Some(value.clone().unbind()),
            "on_lost" => return Err(wrong_type(name, "callable", value)),
            _ => return Err(PyTypeError::new_err(format!("unknown lock option '{name}': expected one of {NAMES}"))),
        }
        Ok(())
    }

    /// Rejects a TTL that was probably meant as milliseconds. `ttl` is the number that the caller passed.
    fn check_ttl_unit(&self, ttl: Object<'_, '_>) -> PyResult<()> {
        if self.renew && self.ttl >= SUSPICIOUS_TTL {
            let ttl = ttl.str()?.to_string_lossy().into_owned();
            let why = "the unit is seconds, and a renewed lock does not need a long TTL";
            let fix = format!("pass timedelta(seconds={ttl}) if this is intended");
            return Err(PyValueError::new_err(format!("ttl={ttl} looks like milliseconds: {why}; {fix}")));
        }
        Ok(())
    }

    /// Rejects options that contradict each other.
    fn check_combination(&self) -> PyResult<()> {
        if let Some(min_hold) = self.min_hold
            && let Some(max_hold) = self.max_hold
            && min_hold > max_hold
        {
            let message = format!("min_hold must be at most max_hold ({max_hold:?}), not {min_hold:?}");
            return Err(PyValueError::new_err(message));
        }

        let needs_renewal = self.max_hold.is_some() || self.on_lost.is_some();
        if needs_renewal && !self.renew {
            return Err(PyValueError::new_err("max_hold and on_lost require automatic renewal; remove renew=False"));
        }
        Ok(())
    }
}

/// Like [`duration`], but rejects a `bool`, which Python would treat as 0 or 1.
fn parse_duration(name: &str, value: Object<'_, '_>) -> PyResult<Duration> {
    if value.is_instance_of::<PyBool>() {
        return Err(wrong_type(name, "a number of seconds or a timedelta", value));
    }
    duration(name, value)
}

fn parse_optional_duration(name: &str, value: Object<'_, '_>) -> PyResult<Option<Duration>> {
    if value.is_none() {
        return Ok(None);
    }
    parse_duration(name, value).map(Some)
}

fn parse_flag(name: &str, value: Object<'_, '_>) -> PyResult<bool> {
    value.extract().map_err(|_| wrong_type(name, "True or False", value))
}

fn parse_owner(owner: Object<'_, '_>) -> PyResult<Vec<u8>> {
    if !owner.is_instance_of::<PyString>() {
        return Err(wrong_type("owner", "a str", owner));
    }
    let label = encode("owner", owner, MAX_OWNER)?;
    let visible = String::from_utf8_lossy(&label).replace(is_space_or_joiner, "");
    if !label.is_empty() && PyString::new(owner.py(), &visible).call_method0("isprintable")?.is_truthy()? {
        return Ok(label.into_owned());
    }
    let expected = format!("1 to {MAX_OWNER} bytes of printable text");
    Err(PyValueError::new_err(format!("owner must be {expected}, not {}", short_repr(owner)?)))
}

/// Returns whether `character` is a space or a zero-width joiner or non-joiner. People's names contain those, but Python
/// calls them unprintable.
const fn is_space_or_joiner(character: char) -> bool {
    matches!(
        character,
        '\u{a0}' | '\u{1680}' | '\u{2000}'
            ..='\u{200a}' | '\u{200c}' | '\u{200d}' | '\u{202f}' | '\u{205f}' | '\u{3000}'
    )
}
