//! A model of the fencing scripts for the simulated servers, which recognize each script by its source text.

use redlock::wire::fence::{ACQUIRE, BUMP};

use crate::simulation::server::commands::LockId;
use crate::simulation::server::master::{CommandEffect, Master, number};
use crate::simulation::server::resp::{bulk, integer};
use crate::simulation::time::{MS, Nanos, SECOND};

/// The Unix time at which each run starts.
pub const EPOCH: Nanos = 1_700_000_000 * SECOND;

const MINUTE_US: u64 = 60_000_000;

/// A fencing script as sent: either the original or a mutant.
#[derive(Debug, Clone, Copy)]
pub struct Script {
    acquires: bool,
    accepts_equal: bool,
}

impl Script {
    /// Recognizes a script by its text.
    pub fn of(text: &[u8]) -> Self {
        let text = std::str::from_utf8(text).unwrap();
        let accepts_equal = text.contains("a >= b");
        let original = text.replace("a >= b", "a > b");
        assert!(original == ACQUIRE || original == BUMP, "unknown script");
        Self { acquires: original == ACQUIRE, accepts_equal }
    }

    fn accepts(self, token: u64, floor: u64) -> bool {
        token > floor || self.accepts_equal && token == floor
    }
}

/// The lock key, the fence key and the caller's lock value.
struct FenceCall<'a> {
    lock: &'a [u8],
    fence: &'a [u8],
    lock_value: &'a [u8],
}

impl Master {
    /// Runs a fencing script.
    pub fn run_fence_script(&mut self, script: Script, words: &[&[u8]]) -> (Vec<u8>, CommandEffect) {
        match *words {
            [lock, fence, lock_value, ttl_ms, token, _] if script.acquires => {
                self.acquire(script, &FenceCall { lock, fence, lock_value }, number(ttl_ms), number(token))
            }
            [lock, fence, lock_value, token, _] => {
                self.bump(script, &FenceCall { lock, fence, lock_value }, number(token))
            }
            _ => panic!("a fencing script called with {} arguments", words.len()),
        }
    }

    fn acquire(&mut self, script: Script, call: &FenceCall<'_>, ttl_ms: u64, token: u64) -> (Vec<u8>, CommandEffect) {
        let (floor, greatest) = self.fences(call.fence);
        let resource = call.lock.to_vec();
        let lock_value = call.lock_value.to_vec();
        if self.value(call.lock).is_some_and(|owner| owner != call.lock_value) {
            return (
                reply(false, false, greatest),
                CommandEffect::Set { resource, lock_value, granted: false, ttl_ms },
            );
        }
        if let Some(error) = self.write_rejection {
            return (error.to_vec(), CommandEffect::Rejected);
        }
        let farthest = (self.time_us() + MINUTE_US).max(floor + 1_000_000);
        let accepted = script.accepts(token, floor) && token <= farthest;
        if accepted {
            self.store_token(call, token);
        }
        let ttl_ms = self.ttl_ms(call.lock).unwrap_or_default().max(ttl_ms);
        self.store(call.lock, call.lock_value, ttl_ms);
        let greatest = if accepted { token } else { greatest };
        (reply(true, accepted, greatest), CommandEffect::Set { resource, lock_value, granted: true, ttl_ms })
    }

    fn bump(&mut self, script: Script, call: &FenceCall<'_>, token: u64) -> (Vec<u8>, CommandEffect) {
        let (floor, greatest) = self.fences(call.fence);
        let is_held = self.value(call.lock) == Some(call.lock_value);
        let accepted = is_held && script.accepts(token, floor);
        if accepted {
            self.store_token(call, token);
        }
        let effect = CommandEffect::Bumped {
            resource: call.lock.to_vec(),
            lock_value: call.lock_value.to_vec(),
            token,
            accepted,
        };
        (reply(is_held, accepted, if accepted { token } else { greatest }), effect)
    }

    fn store_token(&mut self, call: &FenceCall<'_>, token: u64) {
        self.store(call.fence, token.to_string().as_bytes(), u64::MAX / 2);
        self.accepted_tokens.insert((LockId::new(call.lock, call.lock_value), token));
    }

    /// Returns the number that a token must exceed, and the greatest token seen.
    fn fences(&self, fence: &[u8]) -> (u64, u64) {
        let now = self.time_us();
        self.holder(fence).map(number).map_or((now - MINUTE_US, now), |fence| (fence, fence))
    }

    fn time_us(&self) -> u64 {
        (EPOCH + self.clock.read()) / (MS / 1000)
    }
}

fn reply(granted: bool, accepted: bool, fence: u64) -> Vec<u8> {
    let fence = bulk(fence.to_string().as_bytes());
    [b"*3\r\n".to_vec(), integer(granted.into()), integer(accepted.into()), fence].concat()
}
