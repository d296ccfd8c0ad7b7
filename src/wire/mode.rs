//! The commands that take, extend, read and release a lock on one master. Rounds, renewals and repairs are the same for
//! all modes, since the commands of all modes have the same replies.

use std::time::Duration;

use redis::Cmd;

use crate::wire::script;
use crate::wire::shared::{self, Action};

/// How a lock is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// By one holder, whose key is the value of the resource.
    Exclusive,
    /// By one of any number of readers: see [`shared`].
    Shared,
}

impl Mode {
    /// The mode in which a lock with this key is held. So a client that knows only the key can extend and release it.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        if key.ends_with(shared::SUFFIX) { Self::Shared } else { Self::Exclusive }
    }

    /// Takes `resource` for `ttl_ms` milliseconds. [`script::grant`] reads the reply. A reader gives way to a writer that
    /// has waited longer than `waited`, or to none if that is `None`.
    #[must_use]
    pub fn take(self, resource: &[u8], key: &[u8], ttl_ms: u64, waited: Option<Duration>) -> Cmd {
        match self {
            Self::Exclusive => script::set(resource, key, ttl_ms),
            Self::Shared => Action::Join.command(resource, key, ttl_ms, waited),
        }
    }

    /// Keeps `resource` for at least `ttl_ms` milliseconds, if `key` holds it. [`script::extension`] reads the reply.
    #[must_use]
    pub fn extend(self, resource: &[u8], key: &[u8], ttl_ms: u64) -> Cmd {
        match self {
            Self::Exclusive => script::extend(resource, key, ttl_ms),
            Self::Shared => Action::Renew.command(resource, key, ttl_ms, None),
        }
    }

    /// Asks whether `key` holds `resource`. If so, the reply is that key. [`script::holder`] reads it.
    #[must_use]
    pub fn read(self, resource: &[u8], key: &[u8]) -> Cmd {
        match self {
            Self::Exclusive => script::get(resource),
            Self::Shared => Action::Read.command(resource, key, 0, None),
        }
    }

    /// Releases `resource` if `key` holds it, but a writer leaves it for `min_hold_left_ms` milliseconds.
    /// [`script::release`] reads the reply. `None` stands for a plain [compare and delete](script::CompareAndDelete),
    /// whose form depends on the master.
    #[must_use]
    pub fn release(self, resource: &[u8], key: &[u8], min_hold_left_ms: u64) -> Option<Cmd> {
        match self {
            Self::Exclusive => (min_hold_left_ms > 0).then(|| script::shorten(resource, key, min_hold_left_ms)),
            Self::Shared => Some(Action::Leave.command(resource, key, 0, None)),
        }
    }
}
