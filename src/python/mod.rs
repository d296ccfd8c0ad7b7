//! The Python binding. It converts arguments and results, and detaches from the interpreter while a host waits.

mod arguments;
mod block;
mod counters;
mod credentials;
mod debug_log;
mod delegate;
mod endpoint;
mod engine;
mod event_loop;
mod greenlets;
mod hold;
mod latch;
mod lease;
mod operation;
mod options;
mod outcome;
mod owner;
mod spec;
mod steps;
mod waiting;

use crate::clock::{BootClock, Clock};
use crate::wire::script;
use pyo3::prelude::*;

/// The Rust engine of `redlock`. It is private: the public names are in the package.
#[pymodule(gil_used = false)]
mod _redlock {
    #[pymodule_export]
    use super::endpoint::Endpoint;
    #[pymodule_export]
    use super::engine::{Engine, close_unused, forget_parents};
    #[pymodule_export]
    use super::event_loop::LoopSession;
    #[pymodule_export]
    use super::lease::{Events, ExitGuard, LeaseState, finish, prepare_fork, resume_driver};
    #[pymodule_export]
    use super::operation::Operation;
    #[pymodule_export]
    use super::outcome::Outcome;
    use super::{BootClock, Bound, Clock, PyModule, PyModuleMethods, PyResult, pyfunction, script};
    #[pymodule_export]
    use super::{
        arguments::{encode, is_unchanged, lock_name, milliseconds, seconds},
        block::{Exit, ExitMethod, entering},
        counters::Counters,
        debug_log::sync,
        delegate::ClientCall,
        hold::{Hold, Slot},
        latch::Latch,
        options::Options,
        spec::LockSpec,
        steps::Steps,
    };

    /// The time now in seconds, on the clock of the deadlines.
    #[pyfunction]
    fn now() -> f64 {
        BootClock.now().since_zero().as_secs_f64()
    }

    /// How many of `masters` must agree.
    #[pyfunction]
    const fn majority(masters: usize) -> usize {
        crate::quorum::majority(masters)
    }

    /// Whether this error of a server or a proxy passes by itself.
    #[pyfunction]
    fn is_transient(error: &str) -> bool {
        crate::error::Error::reply(&error).is_transient()
    }

    /// A new random key, which proves who holds a lock.
    #[pyfunction]
    fn random_key() -> crate::key::Key {
        crate::key::generate(|bytes| crate::runtime::Effects::fill_random(&crate::host::System::default(), bytes))
    }

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        super::waiting::prepare(module.py())?;
        super::owner::globals(module.py())?;
        super::debug_log::install(module.py())?;
        module.add("UNLOCK_SCRIPT", script::UNLOCK)?;
        module.add("SHORTEN_SCRIPT", script::SHORTEN)?;
        module.add("EXTEND_SCRIPT", script::EXTEND)?;
        module.add("SHARED_SCRIPT", crate::wire::shared::SCRIPT)?;
        module.add("SHARED_SUFFIX", crate::wire::shared::SUFFIX)?;
        module.add("SHARED_MARKER", crate::wire::shared::MARKER)?;
        // Cargo's 1.0.0-rc.1 is 1.0.0rc1 in Python (PEP 440).
        module.add("__version__", env!("CARGO_PKG_VERSION").replace("-rc.", "rc"))
    }
}
