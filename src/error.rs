//! What can go wrong between the engine and one master.

use std::sync::Arc;

use redis::RedisError;

/// How many characters of a server's error are logged.
const MAX_TEXT_CHARS: usize = 300;

/// The codes of errors that will pass: the server loads its data, a script keeps it busy, its cluster changes, too few
/// replicas follow it, its disk is full.
pub(crate) const TRANSIENT: [&str; 10] =
    ["LOADING", "BUSY", "MASTERDOWN", "MOVED", "ASK", "CLUSTERDOWN", "TRYAGAIN", "READONLY", "NOREPLICAS", "MISCONF"];

/// The codes of errors with which a server denies a client access.
pub(crate) const DENIALS: [&str; 4] = ["NOAUTH", "WRONGPASS", "NOPERM", "DENIED"];

/// The words by which proxies say that they have lost the connection to their server. Such errors have no code of their
/// own. twemproxy sends the text of `errno`, and Envoy and managed services speak of an upstream or a backend.
const PROXY_FAILURES: [&str; 12] = [
    "connection",
    "timed out",
    "timeout",
    "broken pipe",
    "is down",
    "no route",
    "unreachable",
    "unavailable",
    "upstream",
    "backend",
    "try again",
    "temporar",
];

/// The words by which a proxy says that it has no connection to its server, and so has not sent the command.
const PROXY_REFUSALS: [&str; 2] = ["refused", "no upstream"];

/// Why a master gave no vote. All callers that wait for one connection get a clone of its error.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Error {
    /// The master did not answer in time. Its connection is closed.
    #[error("no answer")]
    Timeout,
    /// The connection was idle and gave no answer, but a new one could be made at once: a NAT on the way had forgotten
    /// it. Or the sentinels no longer name its server.
    #[error("stale connection")]
    StaleConnection,
    /// The round was decided before there was a connection to the master.
    #[error("not asked")]
    NotSent,
    /// The round was decided before the master answered.
    #[error("not awaited")]
    NotAwaited,
    /// The master has the lock, but a release of it is still on its way there.
    #[error("a release is in flight")]
    Withdrawn,
    /// The connection ended before the answer came.
    #[error("connection closed")]
    Closed,
    /// No connection could be made. The name could not be resolved, nothing listens there, or TLS failed.
    #[error("cannot connect: {0}")]
    Connect(Arc<str>),
    /// The server cannot be used for now: it is a replica, it has too many clients, or no sentinel knows it.
    #[error("{0}")]
    Setup(Arc<str>),
    /// The server cannot be used with these settings: a wrong password, missing rights, a refused certificate. Another
    /// try does not help.
    #[error("{0}")]
    Denied(Arc<str>),
    /// rustls does not support the form or the algorithm of a certificate or a key. The operation has to be repeated with
    /// a delegate, so that Python's `ssl` decides.
    #[error("{0}")]
    UnsupportedTls(Arc<str>),
    /// The vote of the master does not count for now.
    #[error("quarantined by restart_guard: {0}")]
    Quarantined(QuarantineReason),
    /// The master runs no fencing scripts: it does not support scripts, or the user has no right to them. Another try
    /// does not help.
    #[error("fencing unavailable: {0}")]
    Unfenced(Arc<str>),
    /// The master was sent the hash of a script, and needs its text. The exchange is repeated, so no caller sees this.
    #[error("the script is not cached")]
    NoScript,
    /// The master answered with this error.
    #[error("{0}")]
    Reply(Arc<str>),
    /// The master replied, but the reply has the wrong type or does not confirm replication. The message is written by
    /// this library, so unlike that of [`Error::Reply`], it is never matched against keywords.
    #[error("{0}")]
    UnusableReply(Arc<str>),
}

/// Why the vote of a master does not count for now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum QuarantineReason {
    /// The server restarted, and does not write everything to disk.
    #[error("the server restarted and may have lost locks")]
    Restarted,
    /// There was a failover. What was not replicated is lost.
    #[error("the server was replaced by one that may be missing locks")]
    Replaced,
    /// The server was a replica for a while, and has the data of its master since.
    #[error("the server was demoted to a replica and may have lost locks")]
    Demoted,
}

impl Error {
    /// Whether another try would have to wait for the master: it did not answer.
    #[must_use]
    pub const fn is_slow(&self) -> bool {
        matches!(self, Self::Timeout)
    }

    /// Whether the master failed: it was asked for its vote, and the round waited for it.
    #[must_use]
    pub const fn is_failure(&self) -> bool {
        !matches!(self, Self::NotSent | Self::NotAwaited)
    }

    /// Returns whether the master did reply, either with an error or with an unusable reply.
    #[must_use]
    pub const fn is_reply(&self) -> bool {
        matches!(self, Self::Reply(_) | Self::UnusableReply(_))
    }

    /// Whether the master answered with an error that will pass by itself.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.is_proxy_failure() || self.has_code_in(&TRANSIENT)
    }

    /// Whether the command may have been executed although this error was the reply. A proxy may answer in place of its
    /// server, in any words. So only the known refusals rule that out.
    #[must_use]
    pub fn may_be_executed(&self) -> bool {
        let is_refusal = self.is_denial() || self.has_code_in(&TRANSIENT) || self.has_code_in(&["OOM"]);
        !is_refusal && !matches!(self, Self::Reply(text) if mentions(text, &PROXY_REFUSALS))
    }

    fn is_proxy_failure(&self) -> bool {
        // twemproxy says "unknown" if the server has closed the connection.
        let is_failure = |text: &str| text == "ERR unknown" || mentions(text, &PROXY_FAILURES);
        matches!(self, Self::Reply(text) if is_failure(text)) && !self.has_code_in(&TRANSIENT) && !self.is_denial()
    }

    /// Whether the name is in use for something that is no string. Redisson's locks are hashes, for example.
    #[must_use]
    pub fn is_wrong_type(&self) -> bool {
        matches!(self, Self::Reply(text) if mentions(text, &["wrongtype"]))
    }

    /// Whether the server has refused to write because it is a replica.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.has_code_in(&["READONLY"])
    }

    /// Whether a node of a cluster has named another one, and a delegate has not followed.
    #[must_use]
    pub fn is_moved(&self) -> bool {
        self.has_code_in(&["MOVED"])
    }

    /// Whether a delegate may succeed where the engine's own connection has failed.
    #[must_use]
    pub const fn needs_delegate(&self) -> bool {
        matches!(self, Self::UnsupportedTls(_))
    }

    fn has_code_in(&self, codes: &[&str]) -> bool {
        matches!(self, Self::Reply(text) if text.split(' ').next().is_some_and(|code| codes.contains(&code)))
    }

    /// Whether the master will give no vote until its configuration or that of this client changes.
    #[must_use]
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::Denied(_)) || self.has_code_in(&DENIALS)
    }

    /// An error of [`Error::Connect`] with the text of `error`.
    #[must_use]
    pub fn connect(error: &dyn std::fmt::Display) -> Self {
        Self::Connect(one_line(&error.to_string()).into())
    }

    /// An error of [`Error::Reply`] with the text of `error`.
    #[must_use]
    pub fn reply(error: &dyn std::fmt::Display) -> Self {
        Self::Reply(one_line(&error.to_string()).into())
    }

    /// Creates an [`Error::UnusableReply`] with `message`, shortened to one log line.
    #[must_use]
    pub fn unusable_reply(message: &dyn std::fmt::Display) -> Self {
        Self::UnusableReply(one_line(&message.to_string()).into())
    }
}

/// Whether the message of an error has one of these `words`, which are in lower case. What follows a quotation mark
/// does not count: servers quote the arguments of the command, and the name of a lock may be any word.
pub(crate) fn mentions(message: &str, words: &[&str]) -> bool {
    let own = message.split(['\'', '`', '"']).next().unwrap_or_default().to_lowercase();
    words.iter().any(|word| own.contains(word))
}

/// Whether a node of a cluster has not carried out a command, but another node or a later try may do so.
pub(crate) fn is_redirection(error: &redis::ServerError) -> bool {
    matches!(error.code(), "MOVED" | "ASK" | "TRYAGAIN" | "CLUSTERDOWN")
}

/// Whether a cluster, or a proxy in front of one, refuses a command because its keys are in different slots.
pub(crate) fn is_cross_slot(error: &redis::ServerError) -> bool {
    let details = error.details().unwrap_or_default().to_lowercase();
    error.code() == "CROSSSLOT"
        || details.contains("slot") && ["same", "cross"].iter().any(|word| details.contains(word))
}

/// Whether one side has refused the certificate of the other. In TLS 1.3, a server does so only after the handshake.
pub(crate) fn is_certificate_refusal(error: &RedisError) -> bool {
    // redis-rs keeps only the text of an error of rustls.
    error.is_io_error() && mentions(&error.to_string(), &["certificate", "unknownca"])
}

impl From<RedisError> for Error {
    fn from(error: RedisError) -> Self {
        match error.code() {
            Some(_) => Self::reply(&server_text(&error)),
            None if is_certificate_refusal(&error) => Self::Denied(one_line(&error.to_string()).into()),
            None if error.is_connection_dropped() || error.is_io_error() => Self::Closed,
            None => Self::reply(&error),
        }
    }
}

impl From<redis::ServerError> for Error {
    fn from(error: redis::ServerError) -> Self {
        RedisError::from(error).into()
    }
}

/// The error as the server sent it, `CODE detail`. What redis-rs adds is left out, and so are the arguments that some
/// errors quote: the keys of locks are among them.
pub(crate) fn server_text(error: &RedisError) -> String {
    let detail = error.detail().map(|detail| detail.split(", with args beginning with").next().unwrap_or_default());
    one_line(&match (error.code(), detail) {
        (Some(code), Some(detail)) => met_by_script(detail).map_or_else(|| format!("{code} {detail}"), str::to_owned),
        (Some(code), None) => code.to_owned(),
        (None, _) => error.to_string(),
    })
}

/// The error of a command inside a script. Redis before 7.0 wraps it into another error: `ERR Error running script
/// (call to f_…): @user_script:1: @user_script: 1: -READONLY You can't write …`.
fn met_by_script(detail: &str) -> Option<&str> {
    detail.strip_prefix("Error running script")?.split_once("@user_script")?.1.split_once(": -").map(|(_, error)| error)
}

/// Makes `text` fit into one line of a log. A bulk error may have several lines, and be very long.
pub(crate) fn one_line(text: &str) -> String {
    let plain = |c: char| if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}') { ' ' } else { c };
    text.chars().map(plain).take(MAX_TEXT_CHARS).collect()
}

/// The error that a server sends in this line.
#[cfg(test)]
pub(crate) fn server_error(line: &str) -> redis::ServerError {
    match redis::parse_redis_value(format!("-{line}\r\n").as_bytes()) {
        Ok(redis::Value::ServerError(error)) => error,
        other => panic!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failure_of_a_proxy_is_recognised_in_the_words_of_any_provider() {
        for (text, is_transient, may_be_executed) in [
            ("ERR Connection timed out", true, true),
            ("ERR unknown", true, true),
            ("upstream failure", true, true),
            ("ERR backend server temporarily unavailable", true, true),
            ("ERR Connection refused", true, false),
            ("no upstream host", true, false),
            ("MOVED 1 backend:6379", true, false),
            ("NOPERM no permissions to access the connection key", false, false),
            ("ERR unknown command 'x', with args beginning with: 'timeout'", false, true),
        ] {
            let error = Error::reply(&text);
            assert_eq!((error.is_transient(), error.may_be_executed()), (is_transient, may_be_executed), "{text}");
        }
    }

    #[test]
    fn our_own_messages_are_not_classified_by_their_words() {
        for word in ["timeout", "unavailable", "refused", "WRONGTYPE"] {
            let error = crate::wire::script::unexpected(word, &redis::Value::Nil);
            assert!(error.is_reply() && error.may_be_executed(), "{error}");
            assert!(!error.is_transient() && !error.is_wrong_type(), "{error}");
        }
    }

    #[test]
    fn the_error_of_a_command_inside_a_script_is_unwrapped() {
        let old =
            "ERR Error running script (call to f_7f9c): @user_script:1: @user_script: 1: -READONLY You can't write.";
        for text in [old, "READONLY You can't write."] {
            let error = server_error(text);
            assert!(Error::from(error.clone()).is_read_only(), "{text}");
            assert_eq!(Error::from(error), Error::Reply("READONLY You can't write.".into()));
        }
    }

    #[test]
    fn other_errors_of_scripts_are_not_changed() {
        for text in ["ERR Error running script (call to f_7f9c): @user_script:1: oops", "ERR READONLY is no code here"]
        {
            let error = server_error(text);
            assert!(!Error::from(error.clone()).is_read_only(), "{text}");
            assert_eq!(Error::from(error), Error::Reply(text.into()));
        }
    }
}
