//! `_redlock.ClientCommand`: the commands that the engine can send through a client's Python methods.
//!
//! The engine builds the same Redis commands for every master, so that no operation needs a second implementation for
//! custom clients. This module recognizes the supported commands. The engine gets "unknown command" for all others.
//!
//! To support another command:
//!
//! 1. Add a variant to [`ClientCommand`], and an arm to [`ClientCommand::recognize`] or, for a Lua script, to
//!    [`ClientCommand::recognize_script`]. The compiler then requires an arm in [`ClientCommand::effect`] and
//!    [`ClientCommand::lock`].
//! 2. Declare the variant in `_redlock.pyi`.
//! 3. Add a handler to `_clients/handlers.py`, and a case to its `handler_for`. The handler's reply must have a type
//!    that `to_redis_reply` in `delegate.rs` accepts: `None`, `bool` (`OK` or nil), `int`, `bytes`, `str`, or a `list`
//!    of these. An exception object, or any other type such as `tuple` or `dict`, counts as a failure of that server.
//! 4. If an operation cannot work without a client method, require the method in `_check_supported` in
//!    `_clients/delegate.py`, so that the caller gets `NotImplementedError` before anything is sent.
//! 5. If the handler needs a new client method or script, add that to `redlock.testing.MemoryServer`.

use pyo3::prelude::*;
use redis::{Arg, Cmd};

use crate::wire::script::{self, UnlockScript};
use crate::wire::{fence, read_lock};

/// A command for one server. `name` is the lock's Redis key, `value` is the lock value, and `script` is Lua source.
#[pyclass(module = "redlock._redlock", frozen, from_py_object)]
#[derive(Debug, Clone)]
pub(super) enum ClientCommand {
    /// Acquires a lock with `SET NX PX`.
    Acquire { name: Vec<u8>, value: Vec<u8>, ttl_ms: u64 },
    /// Releases a lock with the manager's `unlock_script`.
    Release { script: String, name: Vec<u8>, value: Vec<u8> },
    /// Runs [`script::SHORTEN`], which releases a lock before `min_hold` has elapsed.
    Shorten { name: Vec<u8>, value: Vec<u8>, ttl_ms: u64 },
    /// Runs [`script::EXTEND`].
    Extend { name: Vec<u8>, value: Vec<u8>, ttl_ms: u64 },
    /// Proposes a fencing token: [`fence::ACQUIRE`] with a `ttl_ms`, or [`fence::BUMP`] without one. `keys` are the
    /// Redis keys of the lock and its fence.
    Fence { script: String, keys: Vec<Vec<u8>>, value: Vec<u8>, ttl_ms: Option<u64>, token: u64, fence_ttl_ms: u64 },
    /// Adds a reader to a read-write lock.
    ReadLockAcquire { arguments: ReadLockArguments },
    /// Removes a reader, or a writer's gate.
    ReadLockRelease { arguments: ReadLockArguments },
    /// Checks that a reader still holds the lock.
    ReadLockCheck { arguments: ReadLockArguments },
    /// Extends a reader's lock, sets or extends a writer's gate, or lists the readers.
    ReadLockExtendOrList { arguments: ReadLockArguments },
    /// Reads a lock value with `GET`, to compare it with the caller's.
    Get { name: Vec<u8> },
    /// Reads a lock value with `GETRANGE`, to report who holds the lock.
    GetHolder { name: Vec<u8> },
    /// Checks which of several locks are held, with `MGET`.
    Mget { names: Vec<Vec<u8>> },
    /// Reads a lock's remaining TTL.
    Pttl { name: Vec<u8> },
    /// Lists one batch of keys.
    Scan { cursor: u64, pattern: Vec<u8>, count: u64 },
}

/// The keys and arguments of [`read_lock::SCRIPT`], which Python passes on unchanged. `read_lock.lua` documents them.
#[pyclass(module = "redlock._redlock", frozen, get_all, from_py_object)]
#[derive(Debug, Clone)]
pub(super) struct ReadLockArguments {
    keys: Vec<Vec<u8>>,
    action: Vec<u8>,
    value: Vec<u8>,
    ttl_ms: u64,
    waited_ms: u64,
}

/// How a command can change who holds a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Acquire,
    Release,
}

/// The lock that a command acts on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct LockId {
    name: Vec<u8>,
    /// The lock value. Empty for a command that has none.
    value: Vec<u8>,
}

impl ClientCommand {
    /// Returns the equivalent of `command`, or `None` if clients do not support the command. `unlock_script` is the
    /// release script of the operation that sends the command.
    pub(super) fn recognize(command: &Cmd, unlock_script: Option<&UnlockScript>) -> Option<Self> {
        let words: Vec<&[u8]> = command
            .args_iter()
            .filter_map(|word| if let Arg::Simple(word) = word { Some(word) } else { None })
            .collect();
        let command = match words[..] {
            [b"SET", name, value, b"NX", b"PX", ttl] => {
                Self::Acquire { name: name.to_vec(), value: value.to_vec(), ttl_ms: parse_number(ttl)? }
            }
            [b"GET", name] => Self::Get { name: name.to_vec() },
            [b"GETRANGE", name, ..] => Self::GetHolder { name: name.to_vec() },
            [b"MGET", ref names @ ..] => Self::Mget { names: to_vecs(names) },
            [b"PTTL", name] => Self::Pttl { name: name.to_vec() },
            [b"SCAN", cursor, b"MATCH", pattern, b"COUNT", count, ..] => {
                Self::Scan { cursor: parse_number(cursor)?, pattern: pattern.to_vec(), count: parse_number(count)? }
            }
            [b"EVAL", source, key_count, ref rest @ ..] => {
                let source = str::from_utf8(source).ok()?;
                let (keys, arguments) = rest.split_at_checked(parse_number(key_count)?)?;
                Self::recognize_script(source, keys, arguments, unlock_script)?
            }
            _ => return None,
        };
        Some(command)
    }

    fn recognize_script(
        source: &str,
        keys: &[&[u8]],
        arguments: &[&[u8]],
        unlock_script: Option<&UnlockScript>,
    ) -> Option<Self> {
        let is_unlock_script = source == script::UNLOCK || unlock_script.is_some_and(|custom| source == custom.text());
        let command = match (source, keys, arguments) {
            (_, [name], [value]) if is_unlock_script => {
                Self::Release { script: source.to_owned(), name: name.to_vec(), value: value.to_vec() }
            }
            (script::SHORTEN, [name], [value, ttl]) => {
                Self::Shorten { name: name.to_vec(), value: value.to_vec(), ttl_ms: parse_number(ttl)? }
            }
            (script::EXTEND, [name], [value, ttl]) => {
                Self::Extend { name: name.to_vec(), value: value.to_vec(), ttl_ms: parse_number(ttl)? }
            }
            (fence::ACQUIRE, _, [value, ttl, token, fence_ttl]) => Self::Fence {
                script: source.to_owned(),
                keys: to_vecs(keys),
                value: value.to_vec(),
                ttl_ms: Some(parse_number(ttl)?),
                token: parse_number(token)?,
                fence_ttl_ms: parse_number(fence_ttl)?,
            },
            (fence::BUMP, _, [value, token, fence_ttl]) => Self::Fence {
                script: source.to_owned(),
                keys: to_vecs(keys),
                value: value.to_vec(),
                ttl_ms: None,
                token: parse_number(token)?,
                fence_ttl_ms: parse_number(fence_ttl)?,
            },
            (read_lock::SCRIPT, _, [action, value, ttl, waited]) => Self::recognize_read_lock(ReadLockArguments {
                action: action.to_vec(),
                keys: to_vecs(keys),
                value: value.to_vec(),
                ttl_ms: parse_number(ttl)?,
                waited_ms: parse_number(waited)?,
            })?,
            _ => return None,
        };
        Some(command)
    }

    fn recognize_read_lock(arguments: ReadLockArguments) -> Option<Self> {
        match arguments.action.as_slice() {
            b"join" => Some(Self::ReadLockAcquire { arguments }),
            b"leave" | b"open" => Some(Self::ReadLockRelease { arguments }),
            b"read" => Some(Self::ReadLockCheck { arguments }),
            b"renew" | b"close" | b"list" => Some(Self::ReadLockExtendOrList { arguments }),
            _ => None,
        }
    }

    /// Returns whether the command acquires or releases a lock, or `None` if it does neither.
    pub(super) fn effect(&self) -> Option<Effect> {
        match self {
            Self::Acquire { .. } | Self::Fence { .. } | Self::ReadLockAcquire { .. } => Some(Effect::Acquire),
            Self::Release { .. } | Self::Shorten { .. } | Self::ReadLockRelease { .. } => Some(Effect::Release),
            Self::Extend { .. }
            | Self::ReadLockCheck { .. }
            | Self::ReadLockExtendOrList { .. }
            | Self::Get { .. }
            | Self::GetHolder { .. }
            | Self::Mget { .. }
            | Self::Pttl { .. }
            | Self::Scan { .. } => None,
        }
    }

    /// Returns the lock that the command acts on, or `None` if the command reads several locks.
    pub(super) fn lock(&self) -> Option<LockId> {
        match self {
            Self::Acquire { name, value, .. }
            | Self::Release { name, value, .. }
            | Self::Shorten { name, value, .. }
            | Self::Extend { name, value, .. } => Some(LockId { name: name.clone(), value: value.clone() }),
            Self::Fence { keys, value, .. } => Some(LockId { name: keys.first()?.clone(), value: value.clone() }),
            Self::ReadLockAcquire { arguments }
            | Self::ReadLockRelease { arguments }
            | Self::ReadLockCheck { arguments }
            | Self::ReadLockExtendOrList { arguments } => {
                Some(LockId { name: arguments.keys.first()?.clone(), value: arguments.value.clone() })
            }
            Self::Get { name } | Self::GetHolder { name } | Self::Pttl { name } => {
                Some(LockId { name: name.clone(), value: Vec::new() })
            }
            Self::Mget { .. } | Self::Scan { .. } => None,
        }
    }
}

fn parse_number<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

fn to_vecs(words: &[&[u8]]) -> Vec<Vec<u8>> {
    words.iter().map(|word| word.to_vec()).collect()
}
