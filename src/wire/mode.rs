//! The commands that acquire, extend, read and release a lock on one master, for each lock mode.
//!
//! The commands have the same replies in every mode, so rounds, renewals and repairs do not depend on the mode.

use std::time::Duration;

use redis::Cmd;

use crate::wire::read_lock::{self, Action};
use crate::wire::script;

/// Whether a lock is exclusive or a read lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Held by a single holder, whose lock value is stored under the resource.
    Exclusive,
    /// Held by any number of readers. See [`read_lock`].
    ReadLock,
}

impl Mode {
    /// Returns the mode encoded in a lock value, so that the value alone is enough to extend or release a lock.
    #[must_use]
    pub fn of(lock_value: &[u8]) -> Self {
        if lock_value.ends_with(read_lock::SUFFIX) { Self::ReadLock } else { Self::Exclusive }
    }

    /// Builds the command that acquires `resource` for `ttl_ms` milliseconds. [`script::parse_grant`] parses the reply.
    ///
    /// A reader yields to a writer that has waited at least as long as `waited`. With `None`, the reader ignores
    /// waiting writers.
    #[must_use]
    pub fn acquire(self, resource: &[u8], lock_value: &[u8], ttl_ms: u64, waited: Option<Duration>) -> Cmd {
        match self {
            Self::Exclusive => script::set(resource, lock_value, ttl_ms),
            Self::ReadLock => Action::Join.command(resource, lock_value, ttl_ms, waited),
        }
    }

    /// Builds the [`script::DRY_RUN`] of [`Self::acquire`]. A reader ignores waiting writers.
    #[must_use]
    pub fn dry_run(self, resource: &[u8], lock_value: &[u8]) -> Cmd {
        let stored_value = match self {
            Self::Exclusive => lock_value,
            Self::ReadLock => read_lock::MARKER,
        };
        redis::cmd("EVAL").arg(script::DRY_RUN).arg(1).arg(resource).arg(stored_value).take()
    }

    /// Builds the command that ensures that at least `ttl_ms` milliseconds remain on `resource`, if held with
    /// `lock_value`. [`script::parse_extension`] parses the reply.
    #[must_use]
    pub fn extend(self, resource: &[u8], lock_value: &[u8], ttl_ms: u64) -> Cmd {
        match self {
            Self::Exclusive => script::extend(resource, lock_value, ttl_ms),
            Self::ReadLock => Action::Renew.command(resource, lock_value, ttl_ms, None),
        }
    }

    /// Builds the command that checks whether `resource` is held with `lock_value`, and then replies with that value.
    /// [`script::parse_holder`] parses the reply.
    #[must_use]
    pub fn read(self, resource: &[u8], lock_value: &[u8]) -> Cmd {
        match self {
            Self::Exclusive => script::get(resource),
            Self::ReadLock => Action::Read.command(resource, lock_value, 0, None),
        }
    }

    /// Builds the command that releases `resource`, if held with `lock_value`. [`script::parse_release`] parses the
    /// reply.
    ///
    /// An exclusive lock stays locked for up to `min_hold_left_ms` more milliseconds. Returns `None` if a plain
    /// [compare-and-delete](script::CompareAndDelete) is enough, because that command depends on the master.
    #[must_use]
    pub fn release(self, resource: &[u8], lock_value: &[u8], min_hold_left_ms: u64) -> Option<Cmd> {
        match self {
            Self::Exclusive if min_hold_left_ms == 0 => None,
            Self::Exclusive => Some(script::shorten(resource, lock_value, min_hold_left_ms)),
            Self::ReadLock => Some(Action::Leave.command(resource, lock_value, 0, None)),
        }
    }
}
