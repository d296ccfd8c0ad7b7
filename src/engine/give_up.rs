//! Logs why `lock()` failed, unless the lock was simply held. Its caller only sees `False`, whatever the reason.

use std::time::Duration;

use crate::engine::Masters;
use crate::engine::request::{Request, Vote, is_contended};
use crate::error::Error;
use crate::master::Master;
use crate::master::event_log::Level;
use crate::quorum;
use crate::timing::REPLY_TIMEOUT;

/// Warns, once, that the TTL leaves no validity, most likely because it was meant as seconds.
pub(super) fn warn_of_unusable_ttl(masters: &Masters, request: &Request) {
    let reason = format!("a TTL of {} ms does not even cover clock drift", request.ttl_ms);
    warn_once(masters, request, "unusable_ttl", &reason);
}

/// Warns, once, if the attempt with these `votes` failed only because it ran out of time.
pub(super) fn warn_if_too_slow(masters: &Masters, request: &Request, votes: &[Vote]) {
    let failures = failures(masters, request, votes);
    let is_outage = !quorum::is_possible(masters.len(), failures.len(), request.quorum);
    if request.has_usable_ttl() && !is_outage && !is_contended(votes, request.quorum) {
        let reason = format!(
            "an attempt took more than half the TTL of {} ms, so Redis is too slow or the TTL too short",
            request.ttl_ms
        );
        warn_once(masters, request, "short_ttl", &reason);
    }
}

fn warn_once(masters: &Masters, request: &Request, topic: &'static str, reason: &str) {
    let name = request.target.display_name();
    masters.event_log.warn_once(topic, format!("cannot acquire lock '{name}': {reason} (the TTL is in milliseconds)"));
}

/// Returns each master that has failed, with its error.
fn failures<'a>(masters: &'a Masters, request: &Request, votes: &'a [Vote]) -> Vec<(&'a Master, &'a Error)> {
    let mut failures = Vec::new();
    for (master, vote) in masters.iter().zip(votes) {
        if let Err(error) = vote
            && is_fault_of_master(master, error, request)
        {
            failures.push((master.as_ref(), error));
        }
    }
    failures
}

/// Returns whether `error` shows a failing master. A round ends after half the TTL, so with a short TTL, even a
/// healthy master can time out.
fn is_fault_of_master(master: &Master, error: &Error, request: &Request) -> bool {
    let is_round_short = Duration::from_millis(request.ttl_ms / 2) < REPLY_TIMEOUT;
    if error.is_timeout() && is_round_short {
        return master.failure().is_some();
    }
    error.is_failure()
}

/// Logs an error if failing masters prevented a quorum, unless that outage has already been logged as an error.
pub(super) fn log_if_outage(masters: &Masters, request: &Request, votes: &[Vote]) {
    let failures = failures(masters, request, votes);
    let prevent_quorum = |count| !quorum::is_possible(masters.len(), count, request.quorum);
    if !prevent_quorum(failures.len()) {
        return;
    }
    let known = failures.iter().filter(|(master, _)| master.health().record_outage()).count();
    if prevent_quorum(known) {
        return;
    }

    let causes: Vec<_> = failures.iter().map(|(master, error)| master.health().describe(error)).collect();
    let name = request.target.display_name();
    let message = format!("gave up on lock '{name}' without a majority of servers: {}", causes.join("; "));
    masters.event_log.push("outage", Level::Error, message);
}
