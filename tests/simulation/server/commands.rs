//! Recognizes the commands that acquire, extend and release a lock.

use redlock::wire::queue;
use redlock::wire::script::{DRY_RUN, SHORTEN};

use crate::simulation::server::master::number;
use crate::simulation::server::read_lock_script::ReadLockCall;
use crate::simulation::server::resp::Command;

/// A resource and its lock value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockId {
    pub resource: Vec<u8>,
    pub lock_value: Vec<u8>,
}

impl LockId {
    pub fn new(resource: &[u8], lock_value: &[u8]) -> Self {
        Self { resource: resource.to_vec(), lock_value: lock_value.to_vec() }
    }
}

/// Returns the lock that `command` acquires, and its TTL in milliseconds.
pub fn parse_acquire(command: &Command) -> Option<(LockId, u64)> {
    if let Some(call) = ReadLockCall::of(command) {
        return (call.action == b"join").then(|| (LockId::new(call.lock, call.lock_value), call.ttl_ms));
    }
    match *words(command) {
        [b"SET", resource, lock_value, _, _, ttl_ms]
        | [b"EVAL" | b"EVALSHA", _, b"2", resource, _, lock_value, ttl_ms, _, _] => {
            Some((LockId::new(resource, lock_value), number(ttl_ms)))
        }
        _ => None,
    }
}

/// Returns the lock value that `command` extends.
pub fn parse_extend(command: &Command) -> Option<&[u8]> {
    if let Some(call) = ReadLockCall::of(command) {
        return (call.action == b"renew").then_some(call.lock_value);
    }
    let [b"EVAL" | b"EVALSHA", script, b"1", _, lock_value, _] = *words(command) else { return None };
    (script != SHORTEN.as_bytes() && script != queue::SCRIPT.as_bytes()).then_some(lock_value)
}

/// Returns the lock that `command` releases.
pub fn parse_release(command: &Command) -> Option<LockId> {
    if let Some(call) = ReadLockCall::of(command) {
        return (call.action == b"leave").then(|| LockId::new(call.lock, call.lock_value));
    }
    match *words(command) {
        [b"EVAL" | b"EVALSHA", script, ..] if script == DRY_RUN.as_bytes() => None,
        [b"DELIFEQ", resource, lock_value] | [b"EVAL" | b"EVALSHA", _, b"1", resource, lock_value] => {
            Some(LockId::new(resource, lock_value))
        }
        [b"EVAL" | b"EVALSHA", script, b"1", resource, lock_value, _] if script == SHORTEN.as_bytes() => {
            Some(LockId::new(resource, lock_value))
        }
        _ => None,
    }
}

fn words(command: &Command) -> Vec<&[u8]> {
    command.iter().map(Vec::as_slice).collect()
}
