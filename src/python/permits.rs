//! `_redlock.Permits`: builds the Redis keys of a semaphore's permits once, for all of its calls.

use std::io::Write;
use std::sync::{Arc, OnceLock};

use pyo3::prelude::*;
use pyo3::types::PyDict;

/// The permits of a semaphore, which all its calls share.
#[pyclass(frozen, weakref, module = "redlock._redlock")]
pub(super) struct Permits {
    pub(super) keys: Arc<[Vec<u8>]>,
    prefix_len: usize,
    /// Whether the caller named the semaphore with a `str`.
    is_text: bool,
    /// Set by the first call of [`Self::names`], which a query over native connections never makes.
    names: OnceLock<Py<PyDict>>,
}

#[pymethods]
impl Permits {
    #[new]
    fn new(prefix: &[u8], name: &[u8], count: usize, is_text: bool) -> PyResult<Self> {
        let first = [prefix, name].concat();
        let mut keys = vec![first.clone()];
        for number in 2..=count {
            let mut key = Vec::with_capacity(first.len() + "::rlpermit:1000".len());
            key.extend(&first);
            write!(key, "::rlpermit:{number}")?;
            keys.push(key);
        }
        Ok(Self { keys: keys.into(), prefix_len: prefix.len(), is_text, names: OnceLock::new() })
    }
}

impl Permits {
    /// Returns each permit's lock name as the caller would write it, by Redis key.
    pub(super) fn names(&self, py: Python<'_>) -> PyResult<&Py<PyDict>> {
        if let Some(names) = self.names.get() {
            return Ok(names);
        }
        let names = PyDict::new(py);
        for key in self.keys.iter() {
            let name = &key[self.prefix_len..];
            if self.is_text {
                names.set_item(key, String::from_utf8_lossy(name))?;
            } else {
                names.set_item(key, name)?;
            }
        }
        Ok(self.names.get_or_init(|| names.unbind()))
    }
}
