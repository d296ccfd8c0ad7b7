//! The tolerances and exemptions that several checks share.

use redlock::engine::request::{Request, Retry};
use redlock::timing::REPLY_TIMEOUT;

use crate::simulation::host::lock;
use crate::simulation::network::Conn;
use crate::simulation::time::{MS, Nanos, SECOND, as_nanos};
use crate::simulation::world::World;

impl World {
    /// The maximum duration of a release: a new connection and the last of three commands, with one retry.
    pub fn release_bound(&self) -> Nanos {
        let timeout = self.plan.socket_timeout;
        2 * (timeout + 3 * timeout) + self.plan.stall_timeout()
    }

    /// The maximum duration of an acquisition. Each attempt may wait for one master and then for all others. Includes
    /// retry delays and the releases of failed attempts.
    pub fn lock_bound(&self, request: &Request) -> Nanos {
        let round = (request.ttl_ms * MS / 2).min(2 * self.plan.socket_timeout.max(as_nanos(REPLY_TIMEOUT)));
        let permits = request.target.permits().len() as u64;
        let one_try = round + self.release_bound() * if permits > 0 { 2 } else { 1 };
        match request.retry {
            Retry::Count(attempts) => attempts * (4 * one_try + self.plan.retry_delay * 11 / 10),
            Retry::Never => (4 + permits) * one_try,
            // An attempt that starts just before the timeout may need new connections, and gets at most 500 ms.
            Retry::Until(timeout) if self.is_ideal(request.ttl_ms) => {
                as_nanos(timeout) + (16 + 8 * permits) * self.plan.longest_delay()
            }
            Retry::Until(timeout) => as_nanos(timeout) + as_nanos(REPLY_TIMEOUT) + self.release_bound(),
        }
    }

    /// Whether the run is fault-free, with enough time for every operation.
    pub fn is_ideal(&self, ttl_ms: u64) -> bool {
        let time_enough = ttl_ms * MS / 2 > 16 * self.plan.longest_delay() && self.plan.timeouts_cover_latency();
        self.is_fault_free() && time_enough && !self.plan.has_small_send_buffer()
    }

    /// Whether the send buffer is so small, or was so full, that decisions may be written much later, or never.
    pub fn may_delay_writes(&self, conn: usize) -> bool {
        self.plan.has_small_send_buffer() || lock(&self.conns[conn].socket).was_full
    }

    /// The maximum time to backfill a master: one retry delay plus a new connection.
    pub fn completion_bound(&self) -> Nanos {
        SECOND + 200 * MS + 16 * self.plan.longest_delay()
    }

    /// The maximum time until a release is resent to a reachable master.
    pub fn time_to_tidy(&self) -> Nanos {
        12 * self.plan.longest_delay() + self.max_driver_delay() + 100 * MS
    }

    /// Whether a client was paused at any point from shortly before `since`.
    pub fn was_away(&self, client: usize, since: Nanos) -> bool {
        self.is_paused(client) || self.clients[client].paused_at > since.saturating_sub(self.completion_bound())
    }

    /// Whether a client can connect to a master, and neither had a fault from well before `since`.
    pub fn was_healthy(&self, client: usize, master: usize, since: Nanos) -> bool {
        let faulty = |conn: &Conn| {
            let is_faulty = conn.is_open && conn.is_faulty || lock(&conn.socket).was_full;
            conn.client == client && conn.master == master && is_faulty
        };
        let faulty_until = self.faulty_until[client][master];
        let undisturbed = faulty_until == 0 || faulty_until + SECOND < since;
        undisturbed
            && self.plan.timeouts_cover_latency()
            && !self.plan.has_small_send_buffer()
            && !self.conns.iter().any(faulty)
    }

    /// The maximum duration of a lease release, which may have to wait for an extension.
    pub fn lease_bound(&self) -> Nanos {
        let extension = (self.plan.longest_ttl_ms() * MS / 2).min(as_nanos(REPLY_TIMEOUT)) + self.release_bound();
        extension + SECOND + self.release_bound() + self.max_driver_delay()
    }
}
