//! A simulated Redis or Valkey server that implements only the commands the engine uses.

use std::collections::{BTreeMap, BTreeSet};

use redlock::wire::read_lock::MARKER;
use redlock::wire::script::{DRY_RUN, EXTEND, SHORTEN, UNLOCK, UNTRACK};

use crate::simulation::server::commands::LockId;
use crate::simulation::server::fence_script::Script;
use crate::simulation::server::queue_script::{Queue, QueueCall};
use crate::simulation::server::read_lock_script::ReadLockCall;
use crate::simulation::server::resp::{Command, Protocol, bulk, integer};
use crate::simulation::time::{Clock, MS, Nanos, SECOND};

pub const OOM: &[u8] = b"-OOM command not allowed when used memory > 'maxmemory'.\r\n";
pub const NOREPLICAS: &[u8] = b"-NOREPLICAS Not enough good replicas to write.\r\n";
const NOPERM: &[u8] = b"-NOPERM User caller has no permissions to run this command\r\n";

/// The mutant extension script, which does not compare the lock value.
const REVIVE: &[u8] = b"redis.call('set', KEYS[1], ARGV[1], 'px', ARGV[2]) return ARGV[1]";

/// The kind of server, which determines the release command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Does not support `HELLO`, so uses RESP2.
    Redis5,
    /// Releases with a script.
    Redis7,
    /// Releases with `DELIFEQ`.
    Valkey9,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::Redis5, Self::Redis7, Self::Valkey9];

    const fn name_and_version(self) -> (&'static str, &'static str) {
        match self {
            Self::Redis5 => ("redis", "5.0.14"),
            Self::Redis7 => ("redis", "7.2.4"),
            Self::Valkey9 => ("valkey", "9.0.1"),
        }
    }
}

/// What a command did, for the checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandEffect {
    /// `SET NX`, or the script that does the same with a token: whether the key was set, and for how many milliseconds.
    Set { resource: Vec<u8>, lock_value: Vec<u8>, granted: bool, ttl_ms: u64 },
    /// A dry run, with the value that the acquisition would store.
    DryRun { lock: LockId, would_grant: bool },
    /// `GET`: the value that was there.
    Get { resource: Vec<u8>, value: Option<Vec<u8>> },
    /// An extension: the lock value that was found, and the TTL in milliseconds if that value matches.
    Extended { resource: Vec<u8>, lock_value: Vec<u8>, found: Option<Vec<u8>>, ttl_ms: u64 },
    /// A release: whether the lock value matched and was deleted.
    Released { resource: Vec<u8>, lock_value: Vec<u8>, gone: bool },
    /// A release that found its lock value, and shortened the TTL to this many milliseconds.
    Shortened { resource: Vec<u8>, lock_value: Vec<u8>, ttl_ms: u64 },
    /// The second fencing round: whether the token was accepted.
    Bumped { resource: Vec<u8>, lock_value: Vec<u8>, token: u64, accepted: bool },
    /// Rejected with an error.
    Rejected,
    /// Nothing that matters to a lock.
    Other,
}

struct Stored {
    value: Value,
    expires_at_ms: u64,
}

enum Value {
    Text(Vec<u8>),
    Queue(Queue),
}

/// The suffix that a release during `min_hold` appends to the lock value.
pub const RELEASED: &[u8] = b":released";

/// The masters' uptime at the start of a run.
const INITIAL_UPTIME: Nanos = 1_000_000 * SECOND;

/// The data and settings of one master. `World` decides when the master runs.
#[expect(clippy::struct_excessive_bools, reason = "the faults are independent")]
pub struct Master {
    pub kind: Kind,
    pub clock: Clock,
    pub loading: bool,
    /// The error reply to every command that would create a key, if there is one.
    pub write_rejection: Option<&'static [u8]>,
    /// Whether `INFO` is denied.
    pub hides_identity: bool,
    /// Whether the queue script is unable to create wake-up keys.
    pub denies_wake_keys: bool,
    /// Whether the master supports client tracking.
    pub tracks: bool,
    /// Each reader's deadline, by resource and lock value. Only valid while the resource has the readers' marker.
    pub readers: BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, u64>>,
    /// Every token that the master has ever stored, with the lock that proposed it. Only the checks read this.
    pub accepted_tokens: BTreeSet<(LockId, u64)>,
    index: usize,
    starts: usize,
    started_at: Nanos,
    store: BTreeMap<Vec<u8>, Stored>,
    /// The texts of the cached scripts.
    scripts: BTreeSet<Vec<u8>>,
    changed: BTreeSet<Vec<u8>>,
}

impl Master {
    pub fn new(index: usize, kind: Kind, clock: Clock) -> Self {
        Self {
            kind,
            clock,
            loading: false,
            write_rejection: None,
            hides_identity: false,
            denies_wake_keys: false,
            tracks: true,
            readers: BTreeMap::new(),
            accepted_tokens: BTreeSet::new(),
            index,
            starts: 0,
            started_at: 0,
            store: BTreeMap::new(),
            scripts: BTreeSet::new(),
            changed: BTreeSet::new(),
        }
    }

    /// Returns the lock value of a held resource, even if only its `min_hold` remains.
    pub fn holder(&self, resource: &[u8]) -> Option<&[u8]> {
        self.value(resource).map(|value| value.strip_suffix(RELEASED).unwrap_or(value))
    }

    /// Whether `lock_value` holds a resource, alone or as one of its readers.
    pub fn has(&self, resource: &[u8], lock_value: &[u8]) -> bool {
        self.ttl_ms_for(resource, lock_value).is_some()
    }

    /// For how many milliseconds `lock_value` still holds a resource, if it does.
    pub fn ttl_ms_for(&self, resource: &[u8], lock_value: &[u8]) -> Option<u64> {
        let (holder, left) = self.holder(resource).zip(self.ttl_ms(resource))?;
        if holder != MARKER {
            return (holder == lock_value).then_some(left);
        }
        Some(left.min(self.readers[resource].get(lock_value)?.saturating_sub(self.now_ms()))).filter(|&left| left > 0)
    }

    /// The true time at which `lock_value` loses the first of `resources`, or `None` unless it holds all of them.
    pub fn first_expiry(&self, resources: &[Vec<u8>], lock_value: &[u8]) -> Option<Nanos> {
        let mut shortest_ms = u64::MAX;
        for resource in resources {
            shortest_ms = shortest_ms.min(self.ttl_ms_for(resource, lock_value)?);
        }
        Some(self.clock.when_reads((self.now_ms() + shortest_ms) * MS))
    }

    /// What `GET` returns.
    pub fn value(&self, resource: &[u8]) -> Option<&[u8]> {
        let Stored { value: Value::Text(lock_value), expires_at_ms } = self.store.get(resource)? else { return None };
        (self.now_ms() < *expires_at_ms).then_some(lock_value)
    }

    /// How much longer a resource is held, in milliseconds, if it is held.
    pub fn ttl_ms(&self, resource: &[u8]) -> Option<u64> {
        self.store.get(resource)?.expires_at_ms.checked_sub(self.now_ms()).filter(|&left| left > 0)
    }

    /// Restarts the server.
    pub fn restart(&mut self) {
        self.starts += 1;
        self.started_at = self.clock.read();
    }

    fn uptime(&self) -> Nanos {
        let before = if self.starts == 0 { INITIAL_UPTIME } else { 0 };
        before + self.clock.read().saturating_sub(self.started_at)
    }

    fn info_server(&self) -> String {
        let run = format!("{}-{}", self.index, self.starts);
        let uptime = self.uptime() / SECOND;
        format!("# Server\r\nrun_id:{run}\r\nuptime_in_seconds:{uptime}\r\n")
    }

    /// Loses all data, as a master without AOF does when it crashes.
    pub fn lose_data(&mut self) {
        self.store.clear();
    }

    /// Loses the scripts, as every master does when it crashes.
    pub fn flush_scripts(&mut self) {
        self.scripts.clear();
    }

    /// Returns the names whose value or TTL has changed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<Vec<u8>> {
        std::mem::take(&mut self.changed)
    }

    /// The wait queue with this key, if there is one.
    pub fn queue(&self, name: &[u8]) -> Option<&Queue> {
        if let Value::Queue(queue) = &self.store.get(name)?.value { Some(queue) } else { None }
    }

    /// How many tickets there are in all queues whose keys begin with `prefix`.
    pub fn queued(&self, prefix: &[u8]) -> usize {
        let names = self.store.keys().filter(|name| name.starts_with(prefix));
        names.filter_map(|name| self.queue(name)).map(Queue::len).sum()
    }

    /// Replaces a queue. An empty one is deleted.
    pub fn store_queue(&mut self, name: &[u8], queue: Queue, ttl_ms: u64) {
        if queue.len() == 0 {
            self.delete_key(name);
        } else {
            self.put(name, Value::Queue(queue), self.now_ms() + ttl_ms);
        }
    }

    /// Stores a value that is not a string.
    pub fn store_other_type(&mut self, name: &[u8], ttl_ms: u64) {
        self.put(name, Value::Queue(Queue::default()), self.now_ms() + ttl_ms);
    }

    fn put(&mut self, name: &[u8], value: Value, expires_at_ms: u64) {
        self.store.insert(name.to_vec(), Stored { value, expires_at_ms });
        self.changed.insert(name.to_vec());
    }

    /// `DEL`.
    pub fn delete_key(&mut self, name: &[u8]) -> bool {
        let removed = self.store.remove(name).is_some();
        if removed {
            self.changed.insert(name.to_vec());
        }
        removed
    }

    /// Deletes a key that has expired. Servers do this when they access it.
    pub fn expire_key(&mut self, resource: &[u8]) {
        let has_expired = |stored: &Stored| stored.expires_at_ms <= self.now_ms();
        if self.store.get(resource).is_some_and(has_expired) {
            self.store.remove(resource);
            self.changed.insert(resource.to_vec());
        }
    }

    /// Until when a resource is held, in true time.
    pub fn held_until(&self, resource: &[u8]) -> Option<Nanos> {
        let expires_at = self.store.get(resource)?.expires_at_ms.checked_mul(MS)?;
        Some(self.clock.when_reads(expires_at))
    }

    pub fn now_ms(&self) -> u64 {
        self.clock.read() / MS
    }

    /// Runs one command. Returns its reply, and what it did.
    pub fn execute(&mut self, request: &Command, protocol: &mut Protocol) -> (Vec<u8>, CommandEffect) {
        let mut words: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        if self.loading && !matches!(words[0], b"HELLO" | b"SELECT" | b"CLIENT" | b"INFO") {
            return (b"-LOADING Redis is loading the dataset in memory\r\n".to_vec(), CommandEffect::Rejected);
        }
        match words[0] {
            b"EVAL" => _ = self.scripts.insert(words[1].to_vec()),
            b"EVALSHA" if self.scripts.contains(words[1]) => words[0] = b"EVAL",
            b"EVALSHA" => {
                return (b"-NOSCRIPT No matching script. Please use EVAL.\r\n".to_vec(), CommandEffect::Rejected);
            }
            _ => {}
        }
        for word in &words {
            self.expire_key(word);
        }
        if let Some(call) = ReadLockCall::of(request) {
            return self.run_read_lock_script(&call, *protocol);
        }
        if let Some(call) = QueueCall::of(request) {
            return (self.run_queue_script(&call), CommandEffect::Other);
        }
        match *words.as_slice() {
            [b"EVAL", text, ..] if text == UNTRACK.as_bytes() => (protocol.nil(), CommandEffect::Other),
            [b"CLIENT", b"TRACKING" | b"CACHING", ..] if !self.tracks => (NOPERM.to_vec(), CommandEffect::Rejected),
            [b"HELLO", ..] if self.kind == Kind::Redis5 => unknown("HELLO"),
            [b"HELLO", ref rest @ ..] => (self.hello(rest, protocol), CommandEffect::Other),
            [b"INFO", _] if self.hides_identity => (NOPERM.to_vec(), CommandEffect::Rejected),
            [b"INFO", b"server"] => (protocol.text(&self.info_server()), CommandEffect::Other),
            [b"INFO", b"replication"] => (protocol.text("# Replication\r\nrole:master\r\n"), CommandEffect::Other),
            [b"SELECT" | b"CLIENT", ..] => (b"+OK\r\n".to_vec(), CommandEffect::Other),
            [b"SET", resource, lock_value, b"NX", b"PX", ttl_ms] => {
                self.set(resource, lock_value, number(ttl_ms), *protocol)
            }
            [b"PING"] => (b"+PONG\r\n".to_vec(), CommandEffect::Other),
            [b"PTTL", resource] => (self.pttl(resource), CommandEffect::Other),
            [b"GET", resource] => self.get(resource, *protocol),
            [b"EVAL", text, b"1", resource, lock_value, ttl_ms] if text == SHORTEN.as_bytes() => {
                self.shorten(resource, lock_value, number(ttl_ms))
            }
            [b"EVAL", text, b"1", resource, lock_value, ttl_ms] => {
                assert!([EXTEND.as_bytes(), REVIVE].contains(&text), "unknown script");
                if text == REVIVE {
                    self.store(resource, lock_value, number(ttl_ms));
                }
                let left = self.ttl_ms(resource).unwrap_or(0);
                self.extend(resource, lock_value, number(ttl_ms).max(left), *protocol)
            }
            [b"DELIFEQ", resource, lock_value] if self.kind == Kind::Valkey9 => self.release(resource, lock_value),
            [b"EVAL", b"return 1", b"0"] => (integer(1), CommandEffect::Other),
            [b"EVAL", text, b"1", resource, value] if text == DRY_RUN.as_bytes() => self.dry_run(resource, value),
            [b"EVAL", text, b"1", resource, lock_value] => {
                if text == b"return redis.call('del', KEYS[1])" {
                    return self.delete(resource, lock_value);
                }
                assert_eq!(text, UNLOCK.as_bytes(), "unknown script");
                self.release(resource, lock_value)
            }
            [b"EVAL", text, b"2", ref words @ ..] => self.run_fence_script(Script::of(text), words),
            [b"MGET", ref names @ ..] => {
                let values = names.iter().flat_map(|name| self.value(name).map_or_else(|| protocol.nil(), bulk));
                (format!("*{}\r\n", names.len()).bytes().chain(values).collect(), CommandEffect::Other)
            }
            _ => panic!("unknown command: {}", words.concat().escape_ascii()),
        }
    }

    fn hello(&self, rest: &[&[u8]], protocol: &mut Protocol) -> Vec<u8> {
        match rest.first().copied() {
            Some(b"3") => *protocol = Protocol::Resp3,
            Some(b"2") => *protocol = Protocol::Resp2,
            _ => {}
        }
        let (server, version) = self.kind.name_and_version();
        protocol.map(&[("server", server), ("version", version), ("mode", "standalone"), ("role", "master")])
    }

    fn set(&mut self, resource: &[u8], lock_value: &[u8], ttl_ms: u64, protocol: Protocol) -> (Vec<u8>, CommandEffect) {
        if let Some(error) = self.write_rejection {
            return (error.to_vec(), CommandEffect::Rejected);
        }
        let granted = !self.store.contains_key(resource);
        let resource = resource.to_vec();
        let lock_value = lock_value.to_vec();
        if granted {
            self.store(&resource, &lock_value, ttl_ms);
        }
        let reply = if granted { b"+OK\r\n".to_vec() } else { protocol.nil() };
        (reply, CommandEffect::Set { resource, lock_value, granted, ttl_ms })
    }

    fn dry_run(&mut self, resource: &[u8], stored_value: &[u8]) -> (Vec<u8>, CommandEffect) {
        if let Some(error) = self.write_rejection {
            return (error.to_vec(), CommandEffect::Rejected);
        }
        if !self.store.contains_key(resource) {
            self.changed.insert(resource.to_vec()); // the script sets and deletes the key
        }
        let would_grant = self.value(resource).is_none_or(|value| value == stored_value);
        let lock = LockId::new(resource, stored_value);
        (integer(would_grant.into()), CommandEffect::DryRun { lock, would_grant })
    }

    /// `SET PX`.
    pub fn store(&mut self, name: &[u8], value: &[u8], ttl_ms: u64) {
        self.put(name, Value::Text(value.to_vec()), self.now_ms() + ttl_ms);
    }

    fn extend(
        &mut self,
        resource: &[u8],
        lock_value: &[u8],
        ttl_ms: u64,
        protocol: Protocol,
    ) -> (Vec<u8>, CommandEffect) {
        let found = self.value(resource).map(<[u8]>::to_vec);
        if found.as_deref() == Some(lock_value) {
            self.store(resource, lock_value, ttl_ms);
        }
        let reply = found.as_deref().map_or_else(|| protocol.nil(), bulk);
        (reply, CommandEffect::Extended { resource: resource.to_vec(), lock_value: lock_value.to_vec(), found, ttl_ms })
    }

    fn get(&self, resource: &[u8], protocol: Protocol) -> (Vec<u8>, CommandEffect) {
        let value = self.value(resource).map(<[u8]>::to_vec);
        (
            value.as_deref().map_or_else(|| protocol.nil(), bulk),
            CommandEffect::Get { resource: resource.to_vec(), value },
        )
    }

    fn pttl(&self, resource: &[u8]) -> Vec<u8> {
        integer(self.ttl_ms(resource).map_or(-2, u64::cast_signed))
    }

    /// The mutant release, which does not compare the lock value.
    fn delete(&mut self, resource: &[u8], lock_value: &[u8]) -> (Vec<u8>, CommandEffect) {
        let gone = self.holder(resource) == Some(lock_value);
        let removed = self.delete_key(resource);
        (
            integer(removed.into()),
            CommandEffect::Released { resource: resource.to_vec(), lock_value: lock_value.to_vec(), gone },
        )
    }

    fn shorten(&mut self, resource: &[u8], lock_value: &[u8], ttl_ms: u64) -> (Vec<u8>, CommandEffect) {
        let Some(left) = self.ttl_ms(resource).filter(|_| self.holder(resource) == Some(lock_value)) else {
            return self.release(resource, lock_value);
        };
        self.store(resource, &[lock_value, RELEASED].concat(), left.min(ttl_ms));
        (
            integer(1),
            CommandEffect::Shortened {
                resource: resource.to_vec(),
                lock_value: lock_value.to_vec(),
                ttl_ms: left.min(ttl_ms),
            },
        )
    }

    fn release(&mut self, resource: &[u8], lock_value: &[u8]) -> (Vec<u8>, CommandEffect) {
        let gone = self.value(resource) == Some(lock_value);
        if gone {
            self.store.remove(resource);
            self.changed.insert(resource.to_vec());
        }
        (
            integer(gone.into()),
            CommandEffect::Released { resource: resource.to_vec(), lock_value: lock_value.to_vec(), gone },
        )
    }
}

pub fn number(word: &[u8]) -> u64 {
    std::str::from_utf8(word).unwrap().parse().unwrap()
}

pub fn unknown(command: &str) -> (Vec<u8>, CommandEffect) {
    (format!("-ERR unknown command `{command}`, with args beginning with: \r\n").into_bytes(), CommandEffect::Rejected)
}
