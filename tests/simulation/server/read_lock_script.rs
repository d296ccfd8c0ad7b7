//! A model of the read lock script for the simulated servers.

use redlock::wire::read_lock::{MARKER, SCRIPT};

use crate::simulation::server::master::{CommandEffect, Master, number};
use crate::simulation::server::resp::{Command, Protocol, bulk, integer};

/// The script mutants, as `(original, replacement)`.
const OWN_DEADLINE: (&str, &str) = ("math.max(last, deadline)", "deadline");
const ANY_READER_FREES: (&str, &str) = ("if last > now then", "if not is_leaving then");

/// One call of the script.
pub struct ReadLockCall<'a> {
    text: &'a [u8],
    pub lock: &'a [u8],
    pub gate: Option<&'a [u8]>,
    pub action: &'a [u8],
    pub lock_value: &'a [u8],
    pub ttl_ms: u64,
    waited_ms: u64,
}

impl<'a> ReadLockCall<'a> {
    /// Recognizes a call by a prefix of the script.
    pub fn of(request: &'a Command) -> Option<Self> {
        let [_, text, _, lock, _, gate @ .., action, lock_value, ttl_ms, waited_ms] = &request[..] else { return None };
        let gate = gate.first().map(Vec::as_slice);
        let call =
            || Self { text, lock, gate, action, lock_value, ttl_ms: number(ttl_ms), waited_ms: number(waited_ms) };
        text.starts_with(&SCRIPT.as_bytes()[..30]).then(call)
    }

    fn has(&self, (right, wrong): (&str, &str)) -> bool {
        self.text != SCRIPT.as_bytes() && self.text == SCRIPT.replace(right, wrong).as_bytes()
    }
}

impl Master {
    /// Runs the script.
    pub fn run_read_lock_script(&mut self, call: &ReadLockCall<'_>, protocol: Protocol) -> (Vec<u8>, CommandEffect) {
        let is_known = call.text == SCRIPT.as_bytes() || call.has(OWN_DEADLINE) || call.has(ANY_READER_FREES);
        assert!(is_known, "unknown script");
        let gate = call.gate.unwrap_or_default();
        let ttl_ms = call.ttl_ms;
        let closed = self.value(gate).map(|value| value.split_at(value.iter().position(|&byte| byte == b':').unwrap()));
        let is_gated = closed.is_some_and(|(age, _)| number(age) >= call.waited_ms + self.ttl_ms(gate).unwrap_or(0));
        let is_own_gate = closed.is_some_and(|(_, writer)| &writer[1..] == call.lock_value);
        let writer = self.value(call.lock).filter(|&value| value != MARKER).map(<[u8]>::to_vec);
        let resource = call.lock.to_vec();
        let lock_value = call.lock_value.to_vec();
        let is_reader = self.has(call.lock, call.lock_value);
        let found = writer.clone().or_else(|| is_reader.then(|| lock_value.clone()));
        let text = found.as_deref().map_or_else(|| protocol.nil(), bulk);
        match call.action {
            b"close" | b"join" if self.write_rejection.is_some() => {
                (self.write_rejection.unwrap().to_vec(), CommandEffect::Rejected)
            }
            b"close" if is_gated && !is_own_gate => (protocol.nil(), CommandEffect::Other),
            b"close" => {
                self.store(
                    gate,
                    &[format!("{}:", call.waited_ms + ttl_ms).as_bytes(), call.lock_value].concat(),
                    ttl_ms,
                );
                (b"+OK\r\n".to_vec(), CommandEffect::Other)
            }
            b"open" => (integer((is_own_gate && self.delete_key(gate)).into()), CommandEffect::Other),
            b"read" => (text, CommandEffect::Get { resource, value: found }),
            b"join" if writer.is_some() || is_gated && !is_reader => {
                (protocol.nil(), CommandEffect::Set { resource, lock_value, granted: false, ttl_ms })
            }
            b"join" => (
                b"+OK\r\n".to_vec(),
                CommandEffect::Set { resource, lock_value, granted: true, ttl_ms: self.put_reader(call) },
            ),
            b"renew" => {
                let ttl_ms = if is_reader { self.put_reader(call) } else { ttl_ms };
                (text, CommandEffect::Extended { resource, lock_value, found, ttl_ms })
            }
            b"leave" => {
                if writer.is_none() {
                    self.put_reader(call);
                }
                (integer(is_reader.into()), CommandEffect::Released { resource, lock_value, gone: is_reader })
            }
            action => panic!("unknown action {}", action.escape_ascii()),
        }
    }

    /// Adds, renews or removes a reader, and lets the marker expire with the last one. Returns the reader's TTL.
    fn put_reader(&mut self, call: &ReadLockCall<'_>) -> u64 {
        let now = self.now_ms();
        let before = self.ttl_ms(call.lock);
        let is_leaving = call.action == b"leave";
        let readers = self.readers.entry(call.lock.to_vec()).or_default();
        readers.retain(|_, deadline| before.is_some() && *deadline > now);
        let own = readers.remove(call.lock_value).map_or(0, |deadline| deadline - now).max(call.ttl_ms);
        if !is_leaving {
            readers.insert(call.lock_value.to_vec(), now + own);
        }
        match readers.values().max().map(|last| last - now) {
            Some(_) if !is_leaving && call.has(OWN_DEADLINE) => self.store(call.lock, MARKER, own),
            Some(_) if is_leaving && call.has(ANY_READER_FREES) => _ = self.delete_key(call.lock),
            Some(last) if Some(last) == before => {}
            Some(last) => self.store(call.lock, MARKER, last),
            None => _ = self.delete_key(call.lock),
        }
        own
    }
}
