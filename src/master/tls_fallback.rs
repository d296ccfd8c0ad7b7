//! The fallback to a redis-py client, for a master whose TLS handshake rustls cannot complete.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Mutex as AsyncMutex;

use crate::error::Error;
use crate::master::event_log::{Level, MasterLog};

/// Whether one master is reached through redis-py, because of an [`Error::UnsupportedTls`].
#[derive(Debug)]
pub struct TlsFallback {
    log: MasterLog,
    is_active: AtomicBool,
    /// Held by the task that retries the native handshake while the fallback is active.
    pub(super) retries: AsyncMutex<()>,
}

impl TlsFallback {
    pub(super) fn new(log: MasterLog) -> Self {
        Self { log, is_active: AtomicBool::new(false), retries: AsyncMutex::default() }
    }

    /// Returns whether the master is reached through redis-py.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Returns whether the fallback is active, and no task is retrying the native handshake yet.
    #[must_use]
    pub fn needs_retry(&self) -> bool {
        self.is_active() && self.retries.try_lock().is_ok()
    }

    /// Switches the master to redis-py, because the native handshake failed with `error`.
    pub(super) fn begin(&self, error: &Error) {
        let was_active = self.is_active.swap(true, Ordering::Relaxed);
        if !was_active {
            let cost = "calls are slower, waiters poll, and renewals need the GIL or the event loop";
            self.log
                .push(Level::Warning, format!("falling back to redis-py for {}, so {cost}: {error}", self.log.name));
        }
    }

    /// Switches the master back to native connections.
    pub(super) fn end(&self) {
        let was_active = self.is_active.swap(false, Ordering::Relaxed);
        if was_active {
            self.log.push(Level::Info, format!("switched back to native connections for {}", self.log.name));
        }
    }
}
