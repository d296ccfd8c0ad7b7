//! The tolerances and exemptions that several checks share. The safety checks use none of them.
//!
//! The numbers of round trips are generous estimates that were tuned until long runs passed, not derived limits. Their
//! purpose is to tell a few round trips from a timeout. `tests/replies` checks exact times.

use redlock::engine::request::{Request, Retry};
use redlock::timing::{GRACE_PERIOD, REPLY_TIMEOUT};

use crate::simulation::checks::history::Op;
use crate::simulation::checks::majority::RECOVERY_TIME;
use crate::simulation::faults::Fault;
use crate::simulation::host::lock;
use crate::simulation::network::Conn;
use crate::simulation::plan::Plan;
use crate::simulation::time::{MS, Nanos, SECOND, as_nanos};
use crate::simulation::world::World;

/// An attempt outside the queue runs one round, and up to three more to settle a split vote.
pub const MAX_ROUNDS_PER_ATTEMPT: u64 = 4;

/// The engine and the masters round durations to milliseconds.
pub const ROUNDING: Nanos = MS;

/// Converts a true duration to the most that any client's clock can measure for it, or the reverse.
pub const fn with_clock_drift(duration: Nanos) -> Nanos {
    duration / 100 * 101
}

impl Plan {
    /// The longest time that `count` round trips take, unless a packet is late.
    pub fn round_trips(&self, count: u64) -> Nanos {
        2 * count * self.longest_delay()
    }

    /// Enough time to connect, shake hands, send a command, resend it with its script, and roll it back.
    pub fn time_to_attempt(&self) -> Nanos {
        self.round_trips(8)
    }

    /// Enough time to deliver one command over a new connection, and to resend it with its script.
    pub fn time_to_deliver(&self) -> Nanos {
        self.round_trips(6)
    }

    /// Enough time for an attempt, and then to join the queue, read the lock and attempt again.
    pub fn time_to_queue(&self) -> Nanos {
        self.round_trips(12)
    }

    /// Enough time to repair a master that has recovered: the engine's longest resend delay, 200 ms for its periodic
    /// sweeps and checks, and an attempt.
    pub fn time_to_repair(&self) -> Nanos {
        SECOND + 200 * MS + self.time_to_attempt()
    }

    /// The longest that a release may take: a connection and three commands that each time out, twice, and one stall.
    pub fn release_bound(&self) -> Nanos {
        2 * (1 + 3) * self.socket_timeout + self.stall_timeout()
    }

    /// The longest that an extension may take: one round, and the time of a release for connecting and resending.
    pub fn extension_bound(&self, ttl_ms: u64) -> Nanos {
        (ttl_ms * MS / 2).min(as_nanos(REPLY_TIMEOUT)) + self.release_bound()
    }

    /// The longest that a round may take, including its rollback.
    fn round_bound(&self, request: &Request) -> Nanos {
        // A round may wait for one master, and then for all others.
        let voting = (request.ttl_ms * MS / 2).min(2 * self.socket_timeout.max(as_nanos(REPLY_TIMEOUT)));
        let reading_permits = if request.target.permits().is_empty() { 0 } else { self.release_bound() };
        reading_permits + voting + self.release_bound()
    }

    /// The longest that an acquisition may take without a grace period, including its retry delays.
    pub fn lock_bound(&self, request: &Request) -> Nanos {
        let permits = request.target.permits().len() as u64;
        let round = self.round_bound(request);
        let delay_with_jitter = self.retry_delay * 11 / 10;
        match request.retry {
            Retry::Count(attempts) => attempts * (MAX_ROUNDS_PER_ATTEMPT * round + delay_with_jitter),
            Retry::Never => (MAX_ROUNDS_PER_ATTEMPT + permits) * round,
            // An attempt that starts just before the timeout may finish. It may read, set and roll back each permit.
            Retry::Until(timeout) if self.is_ideal(request.ttl_ms) => {
                as_nanos(timeout) + self.time_to_attempt() + permits * self.round_trips(4)
            }
            Retry::Until(timeout) => as_nanos(timeout) + as_nanos(REPLY_TIMEOUT) + self.release_bound(),
        }
    }

    /// How much longer a grace period may make an acquisition.
    ///
    /// Limit (failover.md): every call but `lock()` waits out a grace period, whatever its timeout. That takes one failed
    /// round, and the attempt then starts over.
    pub fn grace_bound(&self, request: &Request) -> Nanos {
        match request.retry {
            Retry::Count(_) => 0,
            Retry::Until(_) if self.is_ideal(request.ttl_ms) => 0,
            Retry::Never | Retry::Until(_) => self.round_bound(request) + as_nanos(GRACE_PERIOD),
        }
    }

    /// Whether an attempt fits into half of this TTL, after which the engine gives up on a round.
    ///
    /// Limit (runtime.md): a master is only available if it responds much faster than the TTL.
    pub fn ttl_covers_latency(&self, ttl_ms: u64) -> bool {
        ttl_ms * MS / 2 > self.time_to_attempt()
    }

    /// Whether commands are written immediately, and an attempt fits into the reply and connect timeouts.
    ///
    /// Limit (runtime.md): a master is only available if it responds much faster than the timeouts.
    pub fn timeouts_cover_latency(&self) -> bool {
        self.socket_timeout.min(as_nanos(REPLY_TIMEOUT)) > self.time_to_attempt() && !self.has_small_send_buffer()
    }

    /// Whether the run is fault-free, with enough time for every operation.
    ///
    /// Checker limit: in any other run, a delay or a missing key may be due to a fault rather than to the engine.
    pub fn is_ideal(&self, ttl_ms: u64) -> bool {
        self.is_fault_free() && self.ttl_covers_latency(ttl_ms) && self.timeouts_cover_latency()
    }
}

impl World {
    /// The longest that the current call of `op` may take, given the faults so far.
    pub fn call_bound(&self, op: &Op) -> Nanos {
        let is_restart = |(_, fault): &(_, Fault)| matches!(fault, Fault::Kill { .. } | Fault::PowerCut { .. });
        // Limit (failover.md): without an identity, an outage counts as a restart.
        let may_lack_identity = self.plan.hides_identities
            || self.masters().any(|master| self.was_first_handshake_closed_twice(op.client, master));
        let may_meet_grace_period = may_lack_identity || self.plan.faults.iter().any(is_restart);
        op.bound + if may_meet_grace_period { op.grace_bound } else { 0 }
    }

    /// Whether faults closed two connections of a session in a row, before the client had finished any handshake.
    ///
    /// Limit (failover-details.md): the pool then concludes that a proxy rejects `INFO`, and reads no identity.
    fn was_first_handshake_closed_twice(&self, client: usize, master: usize) -> bool {
        let conns = self.conns.iter().filter(|conn| conn.client == client && conn.master == master);
        let unfinished: Vec<_> = conns.take_while(|conn| !conn.was_used_after_identity()).collect();
        unfinished.iter().enumerate().any(|(index, first)| {
            let second = unfinished[index + 1..].iter().find(|conn| conn.session == first.session);
            first.is_faulty && second.is_some_and(|conn| conn.is_faulty)
        })
    }

    /// The longest that the release of a lease may take. It may wait for an extension, and then read for a second.
    pub fn lease_bound(&self) -> Nanos {
        let extension = self.plan.extension_bound(self.plan.longest_ttl_ms());
        extension + SECOND + self.plan.release_bound() + self.max_driver_delay()
    }

    /// Enough time for the driver to resend a release to a reachable master. It sweeps and resends every 50 ms.
    pub fn time_to_resend(&self) -> Nanos {
        self.plan.time_to_deliver() + self.max_driver_delay() + 100 * MS
    }

    /// Whether no driver thread is ever descheduled in this run.
    ///
    /// Limit (guarantees.md): the library can't run while its process is paused, and the same holds for its thread.
    pub fn are_drivers_prompt(&self) -> bool {
        self.max_driver_delay() == 0
    }

    /// Whether the send buffer is so small, or was so full, that a command may be written long after the engine decided
    /// to send it, or never.
    ///
    /// Checker limit: the history shows when a command was written, but not when the engine decided to send it.
    pub fn may_delay_writes(&self, conn: usize) -> bool {
        self.plan.has_small_send_buffer() || lock(&self.conns[conn].socket).was_full
    }

    pub fn was_ever_paused(&self, client: usize) -> bool {
        self.clients[client].total_paused > 0 || self.clients[client].paused_at > 0
    }

    /// Whether the client was paused during the current call of `op`.
    pub fn was_paused_during(&self, op: &Op) -> bool {
        let client = &self.clients[op.client];
        client.total_paused > op.start.total_paused || client.paused_at >= op.start.at
    }

    /// Whether a client could reach a master from a second before `since`, which is the longest delay of a repair.
    ///
    /// Limit (guarantee 4): keys are only removed from reachable masters. See `faults.rs` for how faults are recorded.
    pub fn was_healthy(&self, client: usize, master: usize, since: Nanos) -> bool {
        let faulty_until = self.faulty_until[client][master];
        let has_recovered = faulty_until == 0 || faulty_until + SECOND < since;
        let mut conns = self.conns.iter().filter(|conn| conn.client == client && conn.master == master);
        let is_impaired = |conn: &Conn| (conn.is_open && conn.is_faulty) || lock(&conn.socket).was_full;
        has_recovered && self.plan.timeouts_cover_latency() && !conns.any(is_impaired)
    }

    /// Whether a call that began at `since` could count on a master. Calls back off for much longer than repairs.
    ///
    /// Limit (runtime.md): a master counts again after the recovery time.
    pub fn could_vote(&self, client: usize, master: usize, since: Nanos) -> bool {
        self.was_healthy(client, master, since.saturating_sub(RECOVERY_TIME - SECOND))
    }

    /// How many masters the current call of `op` could count on.
    pub fn count_voters(&self, op: &Op) -> usize {
        self.masters().filter(|&master| self.could_vote(op.client, master, op.start.at)).count()
    }
}
