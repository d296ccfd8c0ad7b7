//! Checks that calls finish in time, and that a free lock is acquired.

use std::collections::BTreeSet;
use std::time::Duration;

use redlock::engine::release::ReleaseReply;
use redlock::engine::request::Retry;
use redlock::timing::REPLY_TIMEOUT;
use redlock::wire::script::Release;

use crate::simulation::checks::Violation;
use crate::simulation::checks::bounds::{MAX_ROUNDS_PER_ATTEMPT, ROUNDING, with_clock_drift};
use crate::simulation::checks::history::{Op, Start};
use crate::simulation::network::MAX_PACKET_GAP;
use crate::simulation::scenarios::Scenario;
use crate::simulation::time::{MS, Nanos, SECOND};
use crate::simulation::world::World;

/// The round trips to open a connection, including a handshake that falls back to RESP2, with a tuned margin.
const CONNECT_ROUND_TRIPS: u64 = 6;
/// A fencing token may take a wait as long as the first round, and a second round whose script must be resent.
const TOKEN_ROUND_TRIPS: u64 = 3;
/// Joining the queue takes a command to enable tracking, the queue script, and a read of the wake-up key.
const QUEUE_ROUND_TRIPS: u64 = 3;

impl World {
    /// How long a client has been running since `start`, by its own clock.
    pub fn running_time(&self, client: usize, start: Start) -> Nanos {
        let client = &self.clients[client];
        let paused = with_clock_drift(client.total_paused - start.total_paused);
        (client.clock.monotonic() - start.monotonic).saturating_sub(paused)
    }

    /// Checks the duration of the current call of `op`, during which the driver was descheduled for `driver_delay`.
    pub fn check_deadline(&mut self, op: usize, driver_delay: Nanos) {
        let call = &self.history.ops[op];
        self.check_duration(op, call.client, call.start, self.call_bound(call) + driver_delay);
    }

    /// Checks that a call by `client` took at most `bound`.
    pub fn check_duration(&mut self, op: usize, client: usize, start: Start, bound: Nanos) {
        let took = self.running_time(client, start);
        if took > bound + ROUNDING {
            self.violation(
                Violation::DeadlineExceeded,
                &[op],
                &format!("op {op}: a call took {} ms of {} ms", took / MS, bound / MS),
            );
        }
    }

    /// Checks that a release over open connections returns promptly if a quorum is healthy.
    pub fn check_release_ignores_minority(&mut self, op: usize, replies: &[ReleaseReply]) {
        let call = &self.history.ops[op];
        // Limit (guarantees.md): a hung master can delay a call. A lease waits for a renewal in progress, and for the
        // master that decides whether it was lost. Any release waits for the connections that it needs.
        // Checker limit: if the key expires between a lease's read and its release, only the read shows the split.
        let expires_at = self.true_time(call.client, self.history.leases[&op].expires_at());
        let is_expiring = (call.start.at..call.start.at + self.plan.time_to_attempt()).contains(&expires_at);
        let was_found = replies.contains(&Ok(Release::Released)) || is_expiring;
        let is_split = replies.contains(&Ok(Release::Absent)) && was_found;
        let may_await_verdict = is_split && self.was_released_earlier(op);
        let may_await_renewal = self.is_renewed(op);
        // Checker limit: these delays, like the call's `backlog`, look the same as a wait for the minority.
        let may_be_delayed = self.was_paused_during(call) || self.plan.late_per_mille > 0 || !self.are_drivers_prompt();
        if may_await_verdict || may_await_renewal || may_be_delayed || !call.is_connected {
            return;
        }

        let healthy = self.count_voters(call);
        let took = self.now() - call.start.at;
        if healthy >= self.quorum() && took > self.plan.time_to_attempt() + call.backlog {
            let what = format!("op {op}: a release took {} µs with {healthy} fast masters", took / 1000);
            self.violation(Violation::ReleaseBlockedByMinority, &[op], &what);
        }
    }

    /// Checks that each race had a winner. A race consists of the calls that began at the same moment.
    ///
    /// Limit (design.md): a delayed caller can leave a race unsettled. Those races are only counted, and the long
    /// run checks that they are rare.
    fn check_races(&mut self) {
        let starts: BTreeSet<_> = self.history.ops.iter().map(|call| call.wait.start).collect();
        for began in starts {
            let mut has_winner = false;
            let mut has_slow_caller = false;
            for (op, call) in self.history.ops.iter().enumerate().filter(|(_, call)| call.wait.start == began) {
                let last_lock_value = call.lock_values.last().unwrap();
                let got_late_grant =
                    self.count_grants(op, last_lock_value).iter().any(|&count| count > 0) && !call.saw_grant;
                let ran_out_of_rounds = call.lock_values.len() as u64 >= MAX_ROUNDS_PER_ATTEMPT;
                has_slow_caller |= got_late_grant || ran_out_of_rounds;
                has_winner |= self.history.rounds[last_lock_value].is_acquired;
            }

            self.stats.races += 1;
            self.stats.races_without_winner += u64::from(!has_winner);
            if !has_winner && !has_slow_caller {
                let racers = self.ops_where(|call| call.wait.start == began);
                self.violation(
                    Violation::NoWinner,
                    &racers,
                    &format!("all calls that began at {} ms failed", began / MS),
                );
            }
        }
    }

    /// Checks that an uncontended acquisition succeeds in its first round, without unnecessary round trips.
    pub fn check_uncontended_acquire(&mut self, op: usize, is_acquired: bool) {
        let call = &self.history.ops[op];
        // Checker limit: the history does not show how much of the time was spent waiting for other callers.
        if call.is_contended || !self.plan.is_ideal(call.ttl_ms) {
            return;
        }
        // Limit (guarantees.md): if the driver was descheduled, the first round or the whole call may have timed out.
        let driver_delay = self.driver_delay_during(call);
        let elapsed = Duration::from_nanos(self.clients[call.client].clock.monotonic() - call.start.monotonic);
        let has_timed_out = matches!(call.retry, Retry::Until(timeout) if elapsed >= timeout.max(REPLY_TIMEOUT));
        let is_result_expected =
            if driver_delay > 0 { is_acquired || has_timed_out } else { is_acquired && call.lock_values.len() == 1 };

        let took = (self.now() - call.start.at).saturating_sub(driver_delay);
        if !is_result_expected || took > self.uncontended_bound(op) {
            let what =
                format!("op {op}: acquired {is_acquired}, {} rounds, {} µs", call.lock_values.len(), took / 1000);
            self.violation(Violation::SlowUncontendedAcquire, &[op], &what);
        }
    }

    /// The longest that the acquisition of a free lock may take without faults.
    fn uncontended_bound(&self, op: usize) -> Nanos {
        let call = &self.history.ops[op];
        let mut round_trips = 1;
        if !call.is_connected {
            round_trips += CONNECT_ROUND_TRIPS;
        }
        if call.is_fenced {
            round_trips += TOKEN_ROUND_TRIPS;
        }
        if call.has_queued() {
            round_trips += QUEUE_ROUND_TRIPS;
        }
        // For a semaphore, and after earlier contention, a caller first reads whether the lock is free.
        if self.plan.is_semaphore {
            round_trips += 1;
        }
        let mut earlier = self.history.ops[..op].iter().filter(|other| other.client == call.client);
        if earlier.any(|other| other.is_contended && other.overlaps(&call.wanted)) {
            round_trips += 1;
        }

        // Only the read lock script is long enough for the gaps between its fragments to matter.
        let script_bytes = if call.role.is_some() { redlock::wire::read_lock::SCRIPT.len() } else { 0 };
        let fragments = (script_bytes / self.plan.max_fragment_bytes) as u64;
        self.plan.round_trips(round_trips) + fragments * MAX_PACKET_GAP
    }

    /// Checks that every call has returned unless its client has crashed, and that the scenario made progress.
    pub fn check_end_of_run(&mut self) {
        if let Some(op) = self.history.ops.iter().position(|op| op.is_running && !self.is_paused(op.client)) {
            self.violation(Violation::DeadlineExceeded, &[op], &format!("op {op} never completed"));
        }
        if let Some(pending) = self.extensions.iter().find(|pending| !self.is_paused(pending.record.client)) {
            self.violation(Violation::DeadlineExceeded, &[pending.record.op], "an extension never completed");
        }
        if self.plan.scenario == Scenario::SimultaneousCallers {
            self.check_races();
        }
        if self.plan.scenario == Scenario::ConstantFlushes {
            self.check_flushes_starve_nobody();
        }
        if self.plan.scenario == Scenario::FlakyNetwork {
            self.check_leases_between_outages();
        }
        if self.plan.scenario == Scenario::HighLatency && self.stats.acquisitions == 0 {
            // Limit (design.md): callers that lock different sets of names can keep splitting the votes.
            let ops = self.ops_where(|call| !self.competed_with_other_names(call));
            if !ops.is_empty() {
                self.violation(Violation::NoProgressAtHighLatency, &ops, "no lock was acquired in the whole run");
            }
        }
    }

    /// Checks that the only caller, who never stops, got a lock at least every few seconds.
    fn check_leases_between_outages(&mut self) {
        // A lock's TTL, its leftover key, a grace period, and an outage on either side of that.
        const LONGEST_GAP: Nanos = 8 * SECOND;
        let is_acquired =
            |call: &&Op| call.lock_values.last().is_some_and(|last| self.history.rounds[last].is_acquired);
        let acquisitions = self.history.ops.iter().filter(is_acquired).map(|call| call.wait.end);
        let times: Vec<_> = [0].into_iter().chain(acquisitions).chain([self.plan.end]).collect();
        if let Some(gap) = times.windows(2).find(|gap| gap[1] > gap[0] + LONGEST_GAP) {
            let what = format!("no lock was acquired from {} ms to {} ms", gap[0] / MS, gap[1] / MS);
            self.violation(Violation::OutagesBlockLeases, &self.ops_where(|_| true), &what);
        }
    }

    /// Whether a concurrent call wanted one of the names of `call`, as part of a different set.
    fn competed_with_other_names(&self, call: &Op) -> bool {
        let is_concurrent = |other: &&Op| other.wait.start < call.wait.end && call.wait.start < other.wait.end;
        let mut concurrent = self.history.ops.iter().filter(is_concurrent);
        concurrent.any(|other| other.wanted != call.wanted && other.overlaps(&call.wanted))
    }
}
