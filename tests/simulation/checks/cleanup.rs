//! Checks of rollbacks, leaked keys and backfills.

use redlock::quorum;
use redlock::wire::shared::MARKER;

use crate::simulation::checks::Violation;
use crate::simulation::checks::history::{Op, Round};
use crate::simulation::client::driver::{LeaseRecord, drift_ms};
use crate::simulation::host::lock;
use crate::simulation::network::{Conn, LockId};
use crate::simulation::time::{MS, Nanos};
use crate::simulation::world::{Event, World};

/// How often a lock may be missing on a master before this counts as a failure.
const LOOKS: usize = 4;

impl World {
    pub fn check_overtaken(&mut self, conn: usize, resource: &[u8], key: &[u8]) {
        // If the `SET` was sent over several connections, each of them also carries a release.
        let is = |(name, done): &(Vec<u8>, Vec<u8>)| name == resource && done == key;
        let current = &self.conns[conn];
        if current.set.iter().any(is) && !current.answered.iter().any(is) {
            return;
        }
        let there = |current: &Conn| (current.client, current.master);
        let slower = self.history.rounds.get(key).into_iter().flat_map(|round| &round.conns).find(|&&other| {
            let current = &self.conns[other];
            other != conn
                && there(current) == there(&self.conns[conn])
                && current.set.iter().any(is)
                && current.is_open
                && !self.may_delay_writes(other)
                && !lock(&current.socket).is_closed()
                && !current.answered.iter().chain(&current.released).any(|(name, done)| name == resource && done == key)
        });
        if let Some(&other) = slower {
            let what = format!("SET {} on connection {other}, by its release on {conn}", key.escape_ascii());
            self.violation(Violation::ReleaseOvertookSet, &what);
        }
    }

    pub fn check_followed(&mut self, key: &[u8]) {
        for conn in self.history.rounds[key].conns.clone() {
            let current = &self.conns[conn];
            let could = current.is_open && !lock(&current.socket).is_closed() && !self.may_delay_writes(conn);
            let is_followed = |taken: &LockId| taken.1 != key || current.released.contains(taken);
            if could && !current.set.iter().all(is_followed) {
                self.violation(
                    Violation::SetNotRolledBack,
                    &format!("SET {} on connection {conn}", key.escape_ascii()),
                );
            }
        }
    }

    /// Checks that each outstanding `SET` is followed by its release when the engine closes a connection.
    pub fn check_close(&mut self, conn: usize) {
        let current = &self.conns[conn];
        if lock(&current.socket).is_closed() {
            // If the read before a release finds its connection dead, that release needs a new one.
            let is_unsent = |op: &Op| !current.released.iter().any(|(_, key)| op.keys.last() == Some(key));
            let ops = self.history.ops.iter_mut().filter(|op| op.client == current.client && !op.is_waiting);
            ops.filter(|op| is_unsent(op)).for_each(|op| op.is_connected = false);
        }
        if self.may_delay_writes(conn) || lock(&current.socket).is_closed() {
            return;
        }
        let count = |list: &[LockId], taken: &LockId| list.iter().filter(|one| *one == taken).count();
        let is_answered = |taken: &LockId| count(&current.answered, taken) >= count(&current.set, taken);
        // An extension over another connection has found the lock, and its holder relies on that.
        let is_counted = |(resource, key): &LockId| {
            let facts = |round: &Round| {
                round.facts.get(&(current.master, resource.clone())).is_some_and(|facts| facts.extended)
            };
            self.history.rounds.get(key).is_some_and(facts)
        };
        let is_left = |taken: &&LockId| !is_answered(taken) && !current.released.contains(taken) && !is_counted(taken);
        let left = current.set.iter().find(is_left);
        if let Some((_, key)) = left {
            let what = format!("SET {} on connection {conn}, given up", key.escape_ascii());
            self.violation(Violation::SetNotRolledBack, &what);
        }
    }

    /// Whether a master keeps this lock value of `op` beyond its `min_hold`.
    fn is_left(&self, op: &Op, master: usize, resource: &[u8], key: &[u8]) -> bool {
        self.nodes[master].master.ttl_ms_for(resource, key).is_some_and(|left| left > op.min_hold_ms)
    }

    pub fn check_key_expired(&mut self, master: usize, resource: &[u8], key: &[u8]) {
        let is_due = self.history.due[&(master, resource.to_vec(), key.to_vec())] <= self.now();
        if is_due && self.nodes[master].master.has(resource, key) {
            self.violation(Violation::Outlived, &format!("{} on master {master}", key.escape_ascii()));
        }
    }

    /// Checks that a lock is on every master that has been reachable for long enough, unless another client holds it
    /// there. `lacking` counts the consecutive misses on each master.
    pub fn check_backfill(&mut self, op: usize, mut lacking: Vec<usize>) {
        let Some(holder) = self.history.holders.iter().find(|holder| holder.op == op) else { return };
        let (client, resources, key) = (holder.client, holder.resources.clone(), holder.key.clone());
        let bound = self.completion_bound();
        let since = self.now().saturating_sub(bound);
        let was_away = self.was_away(client, since);
        lacking.resize(self.nodes.len(), 0);
        for (master, times) in lacking.iter_mut().enumerate() {
            let node = &self.nodes[master].master;
            let may_join = |resource| self.history.ops[op].is_reader() && node.value(resource) == Some(MARKER);
            let is_missing = resources
                .iter()
                .any(|resource| node.holder(resource).is_none() || may_join(resource) && !node.has(resource, &key))
                && !was_away
                && self.was_healthy(client, master, since)
                && !self.is_excused(op, &key, master);
            *times = if is_missing { *times + 1 } else { 0 };
        }
        // A thread may be descheduled repeatedly.
        if self.plan.violated_assumption.is_none()
            && !self.plan.has_suspends()
            && self.max_driver_delay() == 0
            && let Some(master) = lacking.iter().position(|&times| times > LOOKS)
        {
            self.violation(
                Violation::BackfillMissing,
                &format!("op {op}: {} is not on master {master}", key.escape_ascii()),
            );
        }
        let at = self.now() + bound / LOOKS as Nanos;
        self.schedule(at, Event::CheckBackfill { op, lacking });
    }

    /// Whether a lock may be missing on a healthy master. A reply that arrives after the acquisition is only read when
    /// the session is next used. A closed connection carries the release of each outstanding `SET`.
    fn is_excused(&self, op: usize, key: &[u8], master: usize) -> bool {
        let sent = self.history.rounds.get(key).into_iter().flat_map(|round| &round.conns);
        let of_idle = |conn: &Conn| conn.master == master && !self.slots[conn.session].is_driven;
        // A late extension without a known deadline does not backfill a master where the lock had expired.
        let is_renewed = self.is_renewed(op);
        sent.map(|&conn| &self.conns[conn]).any(of_idle)
            || self.facts_of(op, key, master).iter().any(|facts| facts.released || facts.not_there && !is_renewed)
    }

    pub fn check_key_gone(&mut self, key: &[u8]) {
        let Some(round) = self.history.rounds.get(key) else { return };
        let op = &self.history.ops[round.op];
        let (client, op, began) = (op.client, round.op, round.began);
        // If another client has released the lock, masters may still get it for a moment.
        if self.was_released_late(round.op) || self.plan.is_released_by_others {
            return;
        }
        // The client has to run to repair what its caller did not wait for.
        let driver_resumes_at = self.driver_resumes_at(client);
        let tidy_at = driver_resumes_at + self.time_to_tidy();
        if driver_resumes_at > began && tidy_at > self.now() {
            return self.schedule(tidy_at, Event::CheckKeyGone { key: key.to_vec() });
        }
        // A slow network may still carry data that was written long before.
        let sent = round.conns.iter().map(|&conn| self.conns[conn].last_arrival_at_master).max().unwrap_or(0);
        if sent >= self.now() {
            return self.schedule(sent + 1, Event::CheckKeyGone { key: key.to_vec() });
        }
        for master in 0..self.nodes.len() {
            let op = &self.history.ops[op];
            let there = op.wanted.iter().any(|resource| self.is_left(op, master, resource, key));
            if there && self.was_healthy(client, master, began) {
                self.violation(Violation::KeyLeaked, &format!("{} on master {master}", key.escape_ascii()));
            }
        }
    }

    /// Checks that a release is resent if the connection was lost before the master confirmed it.
    pub fn check_release_resent(&mut self, key: &[u8]) {
        let Some(op) = self.history.rounds.get(key).and_then(|round| self.history.ops.get(round.op)) else {
            return;
        };
        let (client, resources, op) = (op.client, op.wanted.clone(), self.history.rounds[key].op);
        let since = self.now().saturating_sub(self.completion_bound());
        if self.was_away(client, since)
            || self.plan.violated_assumption.is_some()
            || self.plan.has_suspends()
            || self.max_driver_delay() > 0
        {
            return;
        }
        // A holder only learns from the masters that another client released its lock. Until enough of them respond,
        // the holder must assume that a backfilled master is part of its quorum.
        let can_tell =
            |&at: &usize| self.was_healthy(client, at, since) && !self.nodes[at].master.has(&resources[0], key);
        let can_know =
            !self.plan.is_released_by_others || 2 * (0..self.nodes.len()).filter(can_tell).count() >= self.nodes.len();
        for master in 0..self.nodes.len() {
            let is_there = |resource: &Vec<u8>| {
                self.is_left(&self.history.ops[op], master, resource, key)
                    && (can_know || !self.history.rounds[key].facts[&(master, resource.clone())].granted_late)
            };
            if resources.iter().any(is_there) && self.was_healthy(client, master, since) {
                self.violation(Violation::KeyLeaked, &format!("{} on master {master} for long", key.escape_ascii()));
            }
        }
    }

    /// Whether a backfill `SET` is allowed. Masters that lack the lock may receive it until it is released or expires
    /// by the client's clock.
    pub fn may_backfill(&self, op: usize) -> bool {
        let Some(record) = self.leases.records.get(&op) else { return false };
        let client = self.workers[record.worker].client;
        self.local_time(client) < record.lease.with(|state| state.expires_at()) || self.is_just_extended(op, client)
    }

    /// The maximum TTL of a backfill, in milliseconds: the remaining validity, plus drift, rounding and one exchange.
    /// The exchange allows for resending an uncached script.
    pub fn max_backfill_ttl_ms(&self, op: usize) -> u64 {
        let LeaseRecord { lease, worker, is_extending, .. } = &self.leases.records[&op];
        let client = self.workers[*worker].client;
        let paused = self.clients[client].total_paused > 0 || self.clients[client].paused_at > 0;
        // The thread that runs repairs does not know yet of an extension that begins at the same moment.
        let is_late =
            paused || self.max_driver_delay() > 0 || self.plan.late_per_mille > 0 || self.begins_to_extend(op);
        if self.is_just_extended(op, client) || is_late {
            return u64::MAX;
        }
        // A renewal with a quorum may still wait for connecting masters before it updates the lease.
        let renewed_until = lease.lock_state().status().valid_until.filter(|_| *is_extending).unwrap_or_default();
        let left = lease.with(|state| state.expires_at()).max(renewed_until).since(self.local_time(client));
        // The lock may have been queued for repair since before an extension to a shorter TTL. It then has the drift of
        // the longer one.
        let longest = self.history.ttl_ms(op).max(self.plan.longest_ttl_ms());
        u64::try_from(left.as_millis()).unwrap() + drift_ms(longest) + 4 * self.plan.longest_delay() / MS + 3
    }

    /// Whether this release undoes the `SET` of an extension that restored a lock, and the lock is still held. Another
    /// release follows when the lock is given up.
    pub fn undoes_backfill(&self, conn: usize, resource: &[u8], key: &[u8]) -> bool {
        let record = self.leases.ops.get(key).map(|op| &self.leases.records[op]);
        let is_held = record.is_some_and(|record| !record.lease.with(|state| state.has_release_begun()));
        is_held && self.conns[conn].set.iter().any(|(name, set)| name == resource && set == key)
    }

    /// Whether an extension of the lock begins at this moment.
    fn begins_to_extend(&self, op: usize) -> bool {
        self.extensions.iter().any(|extension| extension.op == op && extension.began == self.now())
    }

    /// Whether a quorum has extended the lock in time, although its holder does not know yet.
    fn is_just_extended(&self, op: usize, client: usize) -> bool {
        let (now, quorum) = (self.local_time(client), quorum::majority(self.nodes.len()));
        self.extensions.iter().filter(|extension| extension.op == op).any(|extension| {
            let (lock_state, began) = (&extension.lock_state, extension.began_shown);
            extension.valid_until.is_some_and(|until| began < until)
                && now < extension.ttl.expires_at(began)
                && self.masters_with(&lock_state.resources, &lock_state.key) >= quorum
        })
    }
}
