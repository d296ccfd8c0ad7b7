//! Fencing tokens: choosing a proposal, the scripts with which a master accepts one, and parsers for their replies.
//!
//! For each lock, each master stores a *fence* under a separate key: the highest token that the master has accepted.
//! The client proposes a token to all masters together with the lock, and a master only accepts a proposal greater than
//! its fence. A token is valid once a strict majority has accepted it. Any two majorities share a master, so tokens are
//! strictly increasing regardless of the clocks, as long as the masters keep their fences. A master's clock stands in
//! for a missing fence. See `docs/internals/fencing-protocol.md`.

use std::time::Duration;

use redis::cluster_routing::Slot;
use redis::{Cmd, ServerError, Value, cmd};

use crate::error::Error;
use crate::quorum::{self, Verdict};
use crate::wire::script::{BadReply, is_unknown_command};

/// The minimum time that a master keeps a fence after the lock was last used: 24 hours, in milliseconds.
///
/// Once a fence has expired, the master's clock is used instead, so that clock must not be set back by more than this.
const MIN_TTL_MS: u64 = 24 * 60 * 60 * 1000;

/// The maximum TTL sent for a fence, in milliseconds. Servers reject TTLs that are not much larger.
const MAX_TTL_MS: u64 = 1 << 60;

/// The script that acquires the lock and proposes a token. `acquire.lua` documents the keys, arguments and reply.
pub const ACQUIRE: &str = concat!(include_str!("fence/common.lua"), include_str!("fence/acquire.lua"));

/// The script that proposes another token for a held lock. `bump.lua` documents the keys, arguments and reply.
pub const BUMP: &str = concat!(include_str!("fence/common.lua"), include_str!("fence/bump.lua"));

/// Returns the token to propose: greater than `highest_seen`, and at least the wall-clock time in microseconds.
///
/// No client with an accurate clock will then have proposed a higher token. Clock skew only costs a second round.
#[must_use]
pub fn propose(highest_seen: u64, since_epoch: Duration) -> u64 {
    let clock = u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX);
    highest_seen.saturating_add(1).max(clock)
}

/// Returns the TTL of the fence for a lock acquired for `ttl_ms`. Both are in milliseconds.
#[must_use]
pub fn ttl_ms(ttl_ms: u64) -> u64 {
    ttl_ms.saturating_mul(2).clamp(MIN_TTL_MS, MAX_TTL_MS)
}

/// One master's reply to either fencing script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FenceReply {
    /// Whether the master granted the lock.
    pub granted: bool,
    /// Whether the master accepted the proposal as the new fence.
    pub accepted: bool,
    /// The highest token that the master has seen: the fence, or the master's clock if there is no fence.
    pub fence: u64,
}

impl FenceReply {
    /// Combines the replies for two resources that are locked together, keeping the worse result of each field.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            granted: self.granted && other.granted,
            accepted: self.accepted && other.accepted,
            fence: self.fence.max(other.fence),
        }
    }
}

/// The tally of the replies received so far for a proposed token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ballot {
    /// Whether a quorum has accepted the proposal.
    pub verdict: Verdict,
    /// The proposal, if a quorum accepted it. Otherwise the next token to propose, which exceeds the fence of every
    /// master that granted the lock.
    pub token: u64,
    /// The highest token that any master has seen.
    pub highest_seen: u64,
}

impl Ballot {
    /// Tallies the `replies` to a `proposal`. `open` is the number of masters that may still accept.
    #[must_use]
    pub fn count(proposal: u64, replies: impl Iterator<Item = FenceReply> + Clone, open: usize, quorum: usize) -> Self {
        let accepted = replies.clone().filter(|reply| reply.accepted).count();
        let verdict = quorum::verdict(accepted, open, quorum);

        let token = if verdict == Verdict::Granted {
            proposal
        } else {
            let granted = replies.clone().filter(|reply| reply.granted);
            let highest_granted = granted.map(|reply| reply.fence).fold(proposal, u64::max);
            highest_granted.saturating_add(1)
        };
        let highest_seen = replies.map(|reply| reply.fence).fold(proposal, u64::max);
        Self { verdict, token, highest_seen }
    }
}

/// Parses the reply to either fencing script.
pub fn parse_reply(reply: Value) -> Result<FenceReply, Error> {
    let parsed = match reply {
        Value::Array(items) => parse_fields(&items),
        _ => None,
    };
    parsed.ok_or_else(|| Error::unusable_reply(&"unexpected reply to a fencing script"))
}

/// Converts a bad reply to a fencing script into an error, which is [`Error::Unfenced`] if the master cannot run the
/// scripts.
#[must_use]
pub fn failure_reason(reply: BadReply) -> Error {
    match reply {
        BadReply::Rejected(error) if cannot_run_scripts(&error) => {
            Error::Unfenced(Error::from(error).to_string().into())
        }
        other => other.into(),
    }
}

fn parse_fields(items: &[Value]) -> Option<FenceReply> {
    let [Value::Int(granted), Value::Int(accepted), Value::BulkString(fence)] = items else { return None };
    let fence = std::str::from_utf8(fence).ok()?.parse().ok()?;
    Some(FenceReply { granted: *granted == 1, accepted: *accepted == 1, fence })
}

/// Returns whether the server, as configured, can never run the scripts: the command is unknown, or the user lacks an
/// ACL permission. Servers report the latter in three different ways.
pub(super) fn cannot_run_scripts(error: &ServerError) -> bool {
    let details_contain = |words| error.details().is_some_and(|details| details.contains(words));
    error.code() == "NOPERM"
        || is_unknown_command(error)
        || details_contain("user executing the script")
        || details_contain("ACL failure in script")
}

/// One call to a fencing script.
#[derive(Debug)]
pub struct Invocation<'a> {
    script: &'static str,
    resource: &'a [u8],
    arguments: Vec<Vec<u8>>,
}

impl<'a> Invocation<'a> {
    /// Creates a call that acquires `resource` with `lock_value`, and proposes a token.
    #[must_use]
    pub fn acquire(resource: &'a [u8], lock_value: &[u8], lock_ttl_ms: u64, proposal: u64) -> Self {
        let arguments =
            vec![lock_value.to_vec(), decimal(lock_ttl_ms), decimal(proposal), decimal(ttl_ms(lock_ttl_ms))];
        Self { script: ACQUIRE, resource, arguments }
    }

    /// Creates a call that proposes `token` for `resource`, which is already held with `lock_value`.
    #[must_use]
    pub fn bump(resource: &'a [u8], lock_value: &[u8], lock_ttl_ms: u64, token: u64) -> Self {
        let arguments = vec![lock_value.to_vec(), decimal(token), decimal(ttl_ms(lock_ttl_ms))];
        Self { script: BUMP, resource, arguments }
    }

    /// Builds the `EVAL` command. If `tagged` is set, the fence key uses the lock name as a hash tag, because a cluster
    /// requires both keys to be in the same slot.
    #[must_use]
    pub fn command(&self, tagged: bool) -> Cmd {
        let fence = fence_key(self.resource, tagged);
        cmd("EVAL").arg(self.script).arg(2).arg(self.resource).arg(fence).arg(&self.arguments).take()
    }
}

fn decimal(number: u64) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Returns the fence key for `resource`. The lock name is the prefix, so that one ACL key pattern covers both keys. In
/// a cluster, a lock name without a hash tag becomes the fence key's hash tag.
fn fence_key(resource: &[u8], tagged: bool) -> Vec<u8> {
    let plain = [resource, b"::rlfence"].concat();
    // Keep the plain key if it already maps to the lock's slot: a new connection would use that key without ever
    // switching to a tag.
    if tagged && !resource.contains(&b'{') && Slot::for_key(&plain) != Slot::for_key(resource) {
        [&plain[..], b"{", resource, b"}"].concat()
    } else {
        plain
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ReplyError;

    fn parse_line(line: &[u8]) -> Result<FenceReply, Error> {
        crate::wire::script::parse(redis::parse_redis_value(line).unwrap(), parse_reply).map_err(failure_reason)
    }

    #[test]
    fn proposal_exceeds_last_token_and_follows_clock() {
        let clock = Duration::from_micros(1_789_000_000_000_007);
        assert_eq!(propose(0, clock), 1_789_000_000_000_007);
        assert_eq!(propose(1_789_000_000_000_007, clock), 1_789_000_000_000_008);
        assert_eq!(propose(7, Duration::ZERO), 8);
        assert_eq!(propose(u64::MAX, Duration::MAX), u64::MAX);
    }

    #[test]
    fn fence_ttl_is_twice_lock_ttl_within_bounds() {
        assert_eq!(ttl_ms(1000), MIN_TTL_MS);
        assert_eq!(ttl_ms(MIN_TTL_MS), 2 * MIN_TTL_MS);
        assert_eq!(ttl_ms(u64::MAX), MAX_TTL_MS);
    }

    #[test]
    fn replies_keep_full_precision() {
        let accepted = parse_line(b"*3\r\n:1\r\n:1\r\n$16\r\n1789000000000001\r\n").unwrap();
        assert_eq!(accepted, FenceReply { granted: true, accepted: true, fence: 1_789_000_000_000_001 });
        let refused = parse_line(b"*3\r\n:0\r\n:0\r\n$1\r\n7\r\n").unwrap();
        assert_eq!(refused, FenceReply { granted: false, accepted: false, fence: 7 });
    }

    #[test]
    fn malformed_reply_is_rejected() {
        for line in [
            &b"+OK\r\n"[..],
            b":1\r\n",
            b"$-1\r\n",
            b"*2\r\n:1\r\n:1\r\n",
            b"*3\r\n:1\r\n:1\r\n:7\r\n",
            b"*3\r\n:1\r\n:1\r\n$2\r\n-7\r\n",
            b"*3\r\n:1\r\n:1\r\n$20\r\n99999999999999999999\r\n",
        ] {
            assert!(matches!(parse_line(line), Err(Error::Reply(ReplyError::Unusable(_)))), "{}", line.escape_ascii());
        }
        assert!(matches!(parse_line(b"-OOM command not allowed\r\n"), Err(Error::Reply(ReplyError::Server(_)))));
    }

    #[test]
    fn denied_script_reports_fencing_unavailable() {
        for line in [
            "-NOPERM this user has no permissions to run the 'eval' command\r\n",
            "-ERR unknown command 'EVAL', with args beginning with: 'x'\r\n",
            "-ERR The user executing the script can't run this command or subcommand script: x\r\n",
            "-ERR ACL failure in script: User fenced has no permissions to run the 'time' command script: x\r\n",
        ] {
            let error = parse_line(line.as_bytes()).unwrap_err();
            assert!(matches!(error, Error::Unfenced(_)), "{line}");
            assert!(error.to_string().starts_with("fencing unavailable: "), "{error}");
        }
    }

    #[test]
    fn command_declares_lock_and_fence_keys() {
        let words = |resource: &[u8], tagged| {
            let command = Invocation::bump(resource, b"val", 1000, 7).command(tagged);
            let words = command.args_iter().map(|word| match word {
                redis::Arg::Simple(word) => String::from_utf8_lossy(word).into_owned(),
                _ => "?".to_owned(),
            });
            words.collect::<Vec<_>>()
        };
        assert_eq!(words(b"a", false), ["EVAL", BUMP, "2", "a", "a::rlfence", "val", "7", "86400000"]);
        assert_eq!(words(b"a", true)[3..5], ["a", "a::rlfence{a}"]);
        assert_eq!(words(b"{t}a", true)[3..5], ["{t}a", "{t}a::rlfence"]);
    }

    #[test]
    fn token_needs_quorum_of_acceptances() {
        let accepted = FenceReply { granted: true, accepted: true, fence: 5 };
        let beaten = FenceReply { granted: true, accepted: false, fence: 9 };
        let refused = FenceReply { granted: false, accepted: false, fence: 20 };
        let count = |replies: &[FenceReply]| Ballot::count(5, replies.iter().copied(), 3 - replies.len(), 2);
        assert_eq!(count(&[accepted]).verdict, Verdict::Open);
        assert_eq!(count(&[accepted, beaten]).verdict, Verdict::Open);
        assert_eq!(
            count(&[accepted, beaten, accepted]),
            Ballot { verdict: Verdict::Granted, token: 5, highest_seen: 9 }
        );
        assert_eq!(
            count(&[accepted, beaten, refused]),
            Ballot { verdict: Verdict::NoQuorum, token: 10, highest_seen: 20 }
        );
    }

    #[test]
    fn combined_reply_is_worst_of_both() {
        let good = FenceReply { granted: true, accepted: true, fence: 5 };
        let beaten = FenceReply { granted: true, accepted: false, fence: 7 };
        let refused = FenceReply { granted: false, accepted: false, fence: 3 };
        assert_eq!(good.and(good), good);
        assert_eq!(good.and(beaten), beaten);
        assert_eq!(beaten.and(refused), FenceReply { granted: false, accepted: false, fence: 7 });
    }
}
