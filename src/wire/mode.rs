//! The commands that take, extend, read and release a lock on one master. Rounds, renewals and repairs are the same for
//! all modes, since the commands of all modes have the same replies.

use redis::Cmd;

use crate::wire::script;

/// How a lock is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// By one holder, whose key is the value of the resource.
    Exclusive,
}

impl Mode {
    /// Takes `resource` for `ttl_ms` milliseconds. [`script::grant`] reads the reply.
    #[must_use]
    pub fn take(self, resource: &[u8], key: &[u8], ttl_ms: u64) -> Cmd {
        match self {
            Self::Exclusive => script::set(resource, key, ttl_ms),
        }
    }

    /// Keeps `resource` for at least `ttl_ms` milliseconds, if `key` holds it. [`script::extension`] reads the reply.
    #[must_use]
    pub fn extend(self, resource: &[u8], key: &[u8], ttl_ms: u64) -> Cmd {
        match self {
            Self::Exclusive => script::extend(resource, key, ttl_ms),
        }
    }

    /// Asks whether `key` holds `resource`. If so, the reply is that key. [`script::holder`] reads it.
    #[must_use]
    pub fn read(self, resource: &[u8], _key: &[u8]) -> Cmd {
        match self {
            Self::Exclusive => script::get(resource),
        }
    }

    /// Releases `resource` if `key` holds it, but leaves it for `linger_ms` milliseconds. [`script::release`] reads the
    /// reply. `None` stands for a plain [compare and delete](script::CompareAndDelete), whose form depends on the master.
    #[must_use]
    pub fn release(self, resource: &[u8], key: &[u8], linger_ms: u64) -> Option<Cmd> {
        match self {
            Self::Exclusive => (linger_ms > 0).then(|| script::shorten(resource, key, linger_ms)),
        }
    }
}
