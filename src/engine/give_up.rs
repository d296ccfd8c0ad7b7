//! Logs why `lock()` failed, unless the lock was simply held. Its caller only sees `False`, whatever the reason.

use std::time::Duration;

use crate::engine::Masters;
use crate::engine::request::{AcquireFailure, Request, Vote, failure_reason};
use crate::error::Error;
use crate::master::Master;
use crate::quorum;
use crate::timing::DEFAULT_TIMEOUT;

/// Logs why a call has used up its attempts. `votes` are those of the last attempt.
pub(super) fn log_cause(masters: &Masters, request: &Request, votes: &[Vote]) {
    if !request.has_usable_ttl() || failure_reason(votes, request.quorum) == AcquireFailure::Contended {
        return;
    }
    let mut failures = Vec::new();
    for (master, vote) in masters.iter().zip(votes) {
        if let Err(error) = vote
            && is_fault_of_master(master, error, request)
        {
            failures.push((master.as_ref(), error));
        }
    }
    if quorum::is_possible(masters.len(), failures.len(), request.quorum) {
        warn_of_ttl(masters, request, "short_ttl", "Redis must reply within half of that time");
    } else {
        log_outage(masters, request, &failures);
    }
}

/// Warns that the TTL leaves no validity, most likely because it was meant as seconds.
pub(super) fn warn_of_unusable_ttl(masters: &Masters, request: &Request) {
    warn_of_ttl(masters, request, "unusable_ttl", "it does not cover the allowance for clock drift");
}

fn warn_of_ttl(masters: &Masters, request: &Request, topic: &'static str, why: &str) {
    let Some(master) = masters.first() else { return };
    let name = request.target.display_name();
    let ttl = request.ttl_ms;
    let problem = format!("a TTL of {ttl} ms is too short, because {why}");
    master.health().warn_once(topic, format!("cannot acquire lock '{name}': {problem} (the TTL is in milliseconds)"));
}

/// Returns whether `error` shows a failing master. A round ends after half the TTL, so with a short TTL, even a
/// healthy master can time out.
fn is_fault_of_master(master: &Master, error: &Error, request: &Request) -> bool {
    let is_round_short = Duration::from_millis(request.ttl_ms / 2) < DEFAULT_TIMEOUT;
    if error.is_slow() && is_round_short {
        return master.failure().is_some();
    }
    error.is_failure()
}

/// Logs an error, unless the failures that were already logged as errors are enough to prevent a quorum.
fn log_outage(masters: &Masters, request: &Request, failures: &[(&Master, &Error)]) {
    let Some((first, _)) = failures.first() else { return };
    let logged = masters.iter().filter(|master| master.health().is_outage_logged()).count();
    if !quorum::is_possible(masters.len(), logged, request.quorum) {
        return;
    }
    let mut causes = Vec::new();
    for (master, error) in failures {
        master.health().mark_outage_logged();
        causes.push(master.health().describe(error));
    }
    let name = request.target.display_name();
    let causes = causes.join("; ");
    first.health().log_outage(format!("gave up on lock '{name}' without a majority of servers: {causes}"));
}
