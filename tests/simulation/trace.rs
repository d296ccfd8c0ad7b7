//! The text of traces and violations. Names and lock values are printed as text, and all times are true times.

use redlock::clock::Instant;

use crate::simulation::network::Conn;
use crate::simulation::server::master::CommandEffect;
use crate::simulation::time::{MS, Nanos};
use crate::simulation::world::{Event, World};

pub fn format_time(at: Nanos) -> String {
    format!("{:.3} ms", at as f64 / MS as f64)
}

impl World {
    /// Returns an operation's caller, its lock, and the lock value of its latest round.
    pub fn describe_op(&self, op: usize) -> String {
        let call = &self.history.ops[op];
        let names: Vec<_> = call.resources.iter().map(|name| name.escape_ascii().to_string()).collect();
        let role = call.role.map(|role| format!(" as {role:?}")).unwrap_or_default();
        let value = call
            .lock_values
            .last()
            .map(|lock_value| format!(" with value {}", lock_value.escape_ascii()))
            .unwrap_or_default();
        format!("op {op} (client {}, worker {}) on {}{role}{value}", call.client, call.worker, names.join(" and "))
    }

    /// Returns the true time at which the clock of the caller of `op` reads `time`.
    pub fn describe_local_time(&self, op: usize, time: Instant) -> String {
        format_time(self.true_time(self.history.ops[op].client, time))
    }

    /// Returns until when the holder of `op` relies on its lease, and until when each master keeps the lock.
    pub fn describe_lease(&self, op: usize) -> String {
        let record = &self.history.leases[&op];
        let lock_state = record.lease.lock_state();
        let describe_expiry = |master: usize| {
            let expiry = self.nodes[master].master.first_expiry(&lock_state.resources, &lock_state.lock_value);
            format!("master {master}: {}", expiry.map_or("missing".to_owned(), format_time))
        };
        let expiries: Vec<_> = self.masters().map(describe_expiry).collect();
        let deadline = self.describe_local_time(op, record.expires_at());
        format!("the holder's deadline is {deadline}, and the key expires at [{}]", expiries.join(", "))
    }

    pub fn describe_event(&self, event: &Event) -> String {
        match event {
            Event::ToMaster { conn, packet } => {
                let Conn { client, master, .. } = self.conns[*conn];
                format!("conn {conn}: client {client} -> master {master}  {packet}")
            }
            Event::ToClient { conn, packet } => {
                let Conn { client, master, .. } = self.conns[*conn];
                format!("conn {conn}: master {master} -> client {client}  {packet}")
            }
            Event::Push { conn, push } => format!("conn {conn}: delayed push  {}", push.escape_ascii()),
            Event::CheckKeyGone { lock_value } => format!("check that {} is gone", lock_value.escape_ascii()),
            Event::CheckReleaseResent { lock_value } => {
                format!("check that {} is gone after outages", lock_value.escape_ascii())
            }
            Event::CheckKeyExpired { master, lock_id } => {
                format!("master {master}: check expiry of {}", lock_id.lock_value.escape_ascii())
            }
            Event::ExpireKey { master, resource } => {
                format!("master {master}: delete {} if it has expired", resource.escape_ascii())
            }
            Event::Timer { session, deadline } => {
                format!("session {session}: timer for {} by its own clock", format_time(*deadline))
            }
            other => format!("{other:?}"),
        }
    }

    /// Returns what a command did on `master`, which has just executed it.
    pub fn describe_effect(&self, master: usize, effect: &CommandEffect) -> String {
        let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
        let text_or_nil = |value: &Option<Vec<u8>>| value.as_deref().map_or("nil".to_owned(), text);
        let state = |resource: &Vec<u8>, lock_value: &[u8]| {
            let expiry = self.nodes[master].master.first_expiry(std::slice::from_ref(resource), lock_value);
            expiry.map_or("not stored".to_owned(), |at| format!("expires at {}", format_time(at)))
        };
        match effect {
            CommandEffect::Set { resource, lock_value, granted, ttl_ms } => {
                let result = if *granted { state(resource, lock_value) } else { "refused".to_owned() };
                format!("set {} to {} for {ttl_ms} ms: {result}", text(resource), text(lock_value))
            }
            CommandEffect::DryRun { lock, would_grant } => {
                format!("dry run of {}: {}", text(&lock.resource), if *would_grant { "free" } else { "refused" })
            }
            CommandEffect::Get { resource, value } => format!("get {}: {}", text(resource), text_or_nil(value)),
            CommandEffect::Extended { resource, lock_value, found, .. } => {
                format!(
                    "extend {} for {}: found {}, {}",
                    text(resource),
                    text(lock_value),
                    text_or_nil(found),
                    state(resource, lock_value)
                )
            }
            CommandEffect::Released { resource, lock_value, gone } => {
                format!(
                    "release {} for {}: {}",
                    text(resource),
                    text(lock_value),
                    if *gone { "deleted" } else { "absent" }
                )
            }
            CommandEffect::Shortened { resource, lock_value, .. } => {
                format!(
                    "release {} for {} within min_hold: {}",
                    text(resource),
                    text(lock_value),
                    state(resource, lock_value)
                )
            }
            CommandEffect::Bumped { resource, lock_value, token, accepted } => {
                let result = if *accepted { "accepted" } else { "refused" };
                format!("second token {token} of {} for {}: {result}", text(resource), text(lock_value))
            }
            CommandEffect::Rejected => "error reply".to_owned(),
            CommandEffect::Other => "other command".to_owned(),
        }
    }
}
