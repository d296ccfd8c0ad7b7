//! The receipt of a release: a key that shows that the release has found its lock, in case the reply is lost.
//!
//! Without it, the holder could not tell a lock that its own release has deleted from one that the master had lost. The
//! holder deletes the receipt as soon as it knows the result. Source: the "unlock latch" of Redisson.
//!
//! The scripts declare only the keys of the lock, so a proxy sends them to the server that has the lock. A master that
//! refuses the receipt, for example while its slot moves, still carries out the release.

use redis::{Arg, Cmd, Value, cmd};

use crate::wire::shared::name_beside;

/// The text before and after the script of a release, which makes it write a receipt. The last two `ARGV` are the name
/// of the receipt and its TTL in milliseconds.
pub const WRAPPER: [&str; 2] = [
    "local found = (function() ",
    " end)() return found == 1 and redis.pcall('psetex',ARGV[#ARGV-1],ARGV[#ARGV],'1').err and 2 or found",
];

/// The reply of such a release if it has found the lock, but was not allowed to write the receipt.
pub const NOT_WRITTEN: Value = Value::Int(2);

/// The script that replies 1 if the receipt `ARGV[1]` exists, and otherwise 0.
pub const READ: &str = "return redis.pcall('get',ARGV[1]) == '1' and 1 or 0";

/// The script that deletes the receipt `ARGV[1]`.
pub const DELETE: &str = "redis.pcall('del',ARGV[1])";

/// The receipts of one release, one for each resource at each master.
#[derive(Debug, Clone, Copy)]
pub struct Receipt {
    /// A random number in their names. The key of the lock would not do: it is a secret, and a caller may use it again.
    pub id: u64,
    /// After how many milliseconds they expire if they are not deleted.
    pub ttl_ms: u64,
}

impl Receipt {
    /// Makes `release`, which is an `EVAL`, write the receipt if it finds the lock.
    #[must_use]
    pub fn add_to(self, release: &Cmd, resource: &[u8]) -> Cmd {
        let [before, after] = WRAPPER.map(str::as_bytes);
        let mut command = Cmd::with_capacity(12, 512);
        for (index, word) in release.args_iter().enumerate() {
            match word {
                Arg::Simple(script) if index == 1 => command.arg([before, script, after].concat()),
                Arg::Simple(word) => command.arg(word),
                _ => unreachable!("a release has no cursor"),
            };
        }
        command.arg(self.name(resource)).arg(self.ttl_ms).take()
    }

    /// Runs [`READ`]. [`release`](super::script::release) reads the reply.
    #[must_use]
    pub fn read(self, resource: &[u8]) -> Cmd {
        cmd("EVAL").arg(READ).arg(1).arg(resource).arg(self.name(resource)).take()
    }

    /// Runs [`DELETE`].
    #[must_use]
    pub fn delete(self, resource: &[u8]) -> Cmd {
        cmd("EVAL").arg(DELETE).arg(1).arg(resource).arg(self.name(resource)).take()
    }

    fn name(self, resource: &[u8]) -> Vec<u8> {
        name_beside(resource, format!("::rlreceipt:{:016x}", self.id).as_bytes())
    }
}
