//! The script by which readers share a lock, and by which a waiting writer stops later readers.
//!
//! All readers together hold the ordinary lock, with the value [`MARKER`]. More keys are in its slot:
//!
//! - The *readers* are a sorted set of their keys, each with its deadline. The marker expires with the last deadline. So
//!   that deadline minus the marker's TTL is the present time: the script reads no clock, and a deadline stays right
//!   when the keys move to another server. If the script fails between two writes, this time goes back and never
//!   forward, so no reader ends early.
//! - The *gate* names the writer that has waited longest. It says for how many milliseconds that writer will have waited
//!   when the gate expires. A reader passes the gate only if it has waited longer. The gate only advises.
//!
//! The script never touches a key after it has removed its last member: a cluster refuses that while the slot moves. A
//! renewal begins with `PEXPIRE`: a server whose memory is full runs a script only if its first write
//! needs no memory.
//!
//! Sharing is safe because a reader's quorum and a writer's have a master in common. There the key has one value, and
//! the marker outlives each reader's deadline. Readers are not counted, so they cannot exceed a limit by using
//! different quorums. A reader's key ends with `::rlshared`, and so does the marker. No writer's key may end that
//! way.

use std::time::Duration;

use redis::{Cmd, Value, cmd};

use crate::error::{Error, is_cross_slot};
use crate::wire::fence::runs_no_scripts;
use crate::wire::script::{BadReply, unexpected};

/// The script. It describes its keys, its arguments and each [`Action`].
pub const SCRIPT: &str = include_str!("shared.lua");

/// The end of each reader's key, and of no writer's.
pub const SUFFIX: &[u8] = b"::rlshared";

/// The value of a lock that readers hold. It ends as their keys do, so no writer can have it as its key.
pub const MARKER: &[u8] = b"redlock/readers::rlshared";

/// What the script does. `shared.lua` describes each action and its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Takes the lock for a reader.
    Join,
    /// Extends the lock of a reader.
    Renew,
    /// Releases the lock of a reader.
    Leave,
    /// Asks whether a reader has the lock.
    Read,
    /// Lists the readers. [`readers`] reads the reply.
    List,
    /// Sets the gate of a writer.
    Close,
    /// Removes the gate of a writer.
    Open,
}

/// The name of the gate of `resource`.
fn gate_of(resource: &[u8]) -> Vec<u8> {
    name_beside(resource, b"::rlgate")
}

impl Action {
    /// The command. `waited` is how long the caller has waited. Without it, the script ignores the gate.
    #[must_use]
    pub fn command(self, resource: &[u8], key: &[u8], ttl_ms: u64, waited: Option<Duration>) -> Cmd {
        let mut command = cmd("EVAL");
        command
            .arg(SCRIPT)
            .arg(2 + u8::from(waited.is_some()))
            .arg(resource)
            .arg(name_beside(resource, b"::rlreaders"));
        let waited_ms = u64::try_from(waited.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        command.arg(waited.map(|_| gate_of(resource))).arg(self.word()).arg(key).arg(ttl_ms).arg(waited_ms);
        command
    }

    const fn word(self) -> &'static str {
        match self {
            Self::Join => "join",
            Self::Renew => "renew",
            Self::Leave => "leave",
            Self::Read => "read",
            Self::List => "list",
            Self::Close => "close",
            Self::Open => "open",
        }
    }
}

/// A name that begins with that of the lock, so that a user's right to a prefix includes both. A name without a hash
/// tag becomes the hash tag, so that both are in one slot of a cluster.
pub(super) fn name_beside(resource: &[u8], suffix: &[u8]) -> Vec<u8> {
    if resource.contains(&b'{') {
        [resource, suffix].concat()
    } else {
        [resource, suffix, b"{", resource, b"}"].concat()
    }
}

/// Reads a reply to [`Action::List`]. Returns the key of each reader that has not expired, and its milliseconds.
pub fn readers(reply: Value) -> Result<Vec<(Vec<u8>, u64)>, Error> {
    let items = match reply {
        Value::Array(items) => items,
        Value::BulkString(_) => return Ok(Vec::new()), // a writer has taken the lock meanwhile
        other => return Err(unexpected("list readers", &other)),
    };
    let reader = |pair: &[Value]| match pair {
        [Value::BulkString(key), Value::Int(left @ 1..)] => Some((key.clone(), left.unsigned_abs())),
        _ => None,
    };
    Ok(items.chunks(2).filter_map(reader).collect())
}

/// Why a master has not answered a join. If another try cannot help, this is a denial that says what is needed.
#[must_use]
pub fn failure_reason(reply: BadReply) -> Error {
    let needed = match &reply {
        BadReply::Refused(error) if runs_no_scripts(error) => "scripts and sorted sets",
        BadReply::Refused(error) if is_cross_slot(error) => "a name with a hash tag, or one without braces",
        _ => return reply.into(),
    };
    Error::Denied(format!("a read lock needs {needed}: {}", Error::from(reply)).into())
}

#[cfg(test)]
mod tests {
    use redis::cluster_routing::Slot;

    use super::*;

    #[test]
    fn the_script_has_the_same_marker() {
        assert!(SCRIPT.contains(&format!("'{}'", MARKER.escape_ascii())) && MARKER.ends_with(SUFFIX));
    }

    #[test]
    fn the_gate_has_the_prefix_and_the_slot_of_its_lock() {
        for name in [&b"app:catalog"[..], b"app:{tenant}:catalog"] {
            assert!(gate_of(name).starts_with(name));
            assert_eq!(Slot::for_key(gate_of(name)), Slot::for_key(name));
        }
    }
}
