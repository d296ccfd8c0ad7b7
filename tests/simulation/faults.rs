//! The faults, how often each is drawn, and how each is injected.
//!
//! The liveness and cleanup checks must know when a master is not healthy. A fault therefore calls `mark_faulty` or
//! `mark_master_faulty` with the time at which it ends, and sets `Conn::is_faulty` on each connection that it breaks.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use strum::{EnumDiscriminants, EnumIter};

use crate::simulation::network::Packet;
use crate::simulation::plan::{Plan, log_uniform, one_of, resource_names};
use crate::simulation::server::master::{NOREPLICAS, OOM};
use crate::simulation::steps_wall_clock;
use crate::simulation::time::{FOREVER, MS, Nanos, SECOND};
use crate::simulation::world::{Event, World};

/// An injected fault.
#[derive(Debug, Clone, EnumDiscriminants)]
#[strum_discriminants(name(FaultKind), derive(PartialOrd, Ord, EnumIter))]
pub enum Fault {
    /// A master's process freezes, but its kernel keeps running.
    Freeze { master: usize, duration: Nanos },
    /// A master's process is killed and restarted.
    Kill { master: usize, duration: Nanos, loses_data: bool },
    /// A master's machine loses power temporarily.
    PowerCut { master: usize, duration: Nanos, loses_data: bool },
    /// A master closes all its connections gracefully and keeps running, as on an idle timeout or `CLIENT KILL`.
    Close { master: usize },
    /// All connections between a client and a master are reset.
    Reset { client: usize, master: usize },
    /// A master drops its connections to a client without notifying the client.
    HalfOpen { client: usize, master: usize },
    /// A client is temporarily partitioned from a master. Afterward, the data arrives or the connections are reset.
    Stall { client: usize, master: usize, duration: Nanos, reset: bool },
    /// A client's process is paused, but its kernel keeps running.
    Pause { client: usize, duration: Nanos },
    /// The process of a client dies, or its whole machine. Only in the first case are its connections closed.
    Crash { client: usize, is_killed: bool },
    /// A client's machine is suspended. Its clock continues, but its timers do not.
    Suspend { client: usize, duration: Nanos },
    /// A client's wall clock is stepped. The engine only uses that clock for its first token proposal.
    SetWallClock { client: usize, by: i64 },
    /// `SCRIPT FLUSH`.
    FlushScripts { master: usize },
    /// A master rejects `SET` with `-OOM`.
    OutOfMemory { master: usize, duration: Nanos },
    /// A master that has lost its data rejects writes with `-NOREPLICAS`, until its replicas have reconnected.
    NoReplicas { master: usize, duration: Nanos },
    /// A master keeps running, but a load balancer resets its connections and refuses new ones.
    Unreachable { master: usize, duration: Nanos },
    /// A master's clock jumps.
    ClockJump { master: usize, by: i64 },
    /// An operator deletes all locks on the running masters.
    Delete,
    /// An operator flushes a database on all masters: the one with the locks, or another.
    Flush { has_locks: bool },
}

/// A deliberate violation of a Redlock assumption, with or without a mitigation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ViolatedAssumption {
    /// Masters restart immediately without their data.
    DataLoss,
    /// Masters restart without their data, but only after the longest TTL.
    DataLossWithDelayedRestart,
    /// Masters restart immediately without their data, but clients set `restart_guard` to the longest TTL. Half of these
    /// runs also have random faults.
    DataLossWithRestartGuard,
    /// The same with `restart_guard=True`, which learns the longest TTL from the calls of its own process. There is
    /// only one client, whose callers extend their locks to longer TTLs.
    DataLossWithLearningGuard,
    /// A master's clock jumps forward by an hour.
    ClockJumps,
    /// A client's clock is 5 % slow, which is more than the drift allows for.
    SlowClock,
    /// A client is paused between checking its lock and acting.
    PauseAfterCheck,
}

impl ViolatedAssumption {
    pub const fn has_restart_guard(self) -> bool {
        matches!(self, Self::DataLossWithRestartGuard | Self::DataLossWithLearningGuard)
    }
}

/// The maximum time for which the host waits before reading the clock again.
pub const MAX_WAIT: Nanos = SECOND;

impl Plan {
    /// Draws late packets, tolerated faults, and steps of the clients' wall clocks.
    pub fn draw_faults(&mut self, random: &mut StdRng) {
        self.late_per_mille = one_of(random, &[0, 0, 1, 10]);
        for _ in 0..random.random_range(0..=12) {
            let at = random.random_range(0..self.end);
            let fault = self.draw_fault(random);
            self.faults.push((at, fault));
        }
        for _ in 0..8 {
            let at = random.random_range(0..self.end);
            let client = random.random_range(0..self.clients.len());
            self.faults.push((at, Fault::SetWallClock { client, by: wall_clock_step(random) }));
        }
    }

    fn draw_fault(&self, random: &mut StdRng) -> Fault {
        let client = random.random_range(0..self.clients.len());
        let master = random.random_range(0..self.masters.len());
        let duration = log_uniform(random, 1, 2000) * MS;
        let loses_data = false;
        let faults_by_weight = [
            (4, Fault::Freeze { master, duration }),
            (2, Fault::Kill { master, duration, loses_data }),
            (1, Fault::PowerCut { master, duration, loses_data }),
            (2, Fault::Close { master }),
            (2, Fault::Reset { client, master }),
            (1, Fault::HalfOpen { client, master }),
            (4, Fault::Stall { client, master, duration, reset: random.random_bool(0.4) }),
            (3, Fault::Pause { client, duration: duration.min(3 * self.ttl_ms * MS) }),
            (1, Fault::FlushScripts { master }),
            (1, Fault::OutOfMemory { master, duration }),
        ];
        let (_, fault) = faults_by_weight.choose_weighted(random, |(weight, _)| *weight).unwrap();
        fault.clone()
    }

    /// Makes all masters unresponsive simultaneously, for longer than any caller waits. The run continues afterward.
    pub fn freeze_all_masters(&mut self, random: &mut StdRng) {
        let at = random.random_range(0..self.end / 2);
        let duration = log_uniform(random, 500, 4000) * MS;
        self.faults.extend((0..self.masters.len()).map(|master| (at, Fault::Freeze { master, duration })));
        self.end = self.end.max(at + duration + 4 * SECOND);
        self.operations *= 3;
    }

    /// Violates one assumption repeatedly. Only the runs with a restart guard can have other faults.
    pub fn violate_assumption(&mut self, assumption: ViolatedAssumption, random: &mut StdRng) {
        self.violated_assumption = Some(assumption);
        self.ttl_ms = self.ttl_ms.max(500);
        self.end = 10 * SECOND;
        if assumption == ViolatedAssumption::DataLossWithLearningGuard {
            self.use_one_client_with_long_extensions(random);
        }
        if assumption.has_restart_guard() && random.random_bool(0.5) {
            self.draw_faults(random);
            // Once a master has lost its fence, the order of tokens depends on the wall clocks.
            self.faults.retain(|(_, fault)| !matches!(fault, Fault::SetWallClock { .. }));
        }
        let ttl = self.ttl_ms * MS;
        for _ in 0..8 {
            let master = random.random_range(0..self.masters.len());
            let at = random.random_range(0..self.end);
            let client = random.random_range(0..self.clients.len());
            let fault = match assumption {
                ViolatedAssumption::DataLoss
                | ViolatedAssumption::DataLossWithRestartGuard
                | ViolatedAssumption::DataLossWithLearningGuard => {
                    Fault::Kill { master, duration: 5 * MS, loses_data: true }
                }
                ViolatedAssumption::DataLossWithDelayedRestart => {
                    Fault::Kill { master, duration: ttl + ttl / 50, loses_data: true }
                }
                ViolatedAssumption::ClockJumps => Fault::ClockJump { master, by: 3600 * SECOND.cast_signed() },
                ViolatedAssumption::PauseAfterCheck => Fault::Pause { client, duration: ttl + ttl / 2 },
                ViolatedAssumption::SlowClock => continue,
            };
            self.faults.push((at, fault));
        }
        if assumption == ViolatedAssumption::SlowClock {
            for client in self.clients.iter_mut().step_by(2) {
                client.ppm = -50_000;
            }
        }
    }

    /// Makes extensions outlast a quarantine that covers only the initial TTL, plus the rounding of a master's uptime.
    fn use_one_client_with_long_extensions(&mut self, random: &mut StdRng) {
        self.clients.truncate(1);
        self.clients[0].workers = random.random_range(2..=3);
        self.resources = 1;
        self.ttl_ms = 2000;
        self.end = 60 * SECOND;
        self.operations = 40;
        self.attempts = 10;
        self.retry_delay = 500 * MS;
        self.max_fragment_bytes = usize::MAX;
        self.extends = 1.0;
        self.renews = 0.0;
        self.mixes_ttls = 0.8;
    }
}

fn wall_clock_step(random: &mut StdRng) -> i64 {
    let by = log_uniform(random, 10, 3_600_000).cast_signed() * MS.cast_signed();
    if random.random_bool(0.5) { by } else { -by }
}

impl World {
    /// Injects one of the plan's faults.
    pub fn inject_fault(&mut self, index: usize) {
        let now = self.now();
        let (_, fault) = self.plan.faults[index].clone();
        self.record_fault(&fault);
        self.log(|| format!("FAULT {fault:?}"));
        match fault {
            Fault::Freeze { master, duration } => {
                self.nodes[master].frozen_until = self.nodes[master].frozen_until.max(now + duration);
                self.mark_master_faulty(master, now + duration);
                self.schedule_in(duration, Event::Recover { master });
            }
            Fault::Kill { master, duration, loses_data } => {
                self.drop_connections(master, Some(&Packet::Reset));
                self.restart(master, duration, loses_data);
            }
            Fault::PowerCut { master, duration, loses_data } => {
                self.drop_connections(master, None);
                self.restart(master, duration, loses_data);
                self.nodes[master].unpowered_until = self.nodes[master].down_until;
            }
            Fault::Close { master } => {
                self.drop_connections(master, Some(&Packet::Fin));
                self.mark_master_faulty(master, now);
            }
            Fault::Reset { client, master } => self.reset_all(client, master),
            Fault::HalfOpen { client, master } => self.half_open(client, master),
            Fault::Stall { client, master, duration, reset } => self.stall(client, master, duration, reset),
            Fault::Pause { client, duration } => self.pause(client, duration),
            Fault::Crash { client, is_killed } => {
                self.pause(client, FOREVER);
                if is_killed {
                    for master in self.masters() {
                        self.reset_all(client, master);
                    }
                }
            }
            Fault::Suspend { client, duration } => self.suspend(client, duration),
            Fault::SetWallClock { client, by } => self.set_wall_clock(client, by),
            Fault::FlushScripts { master } => self.nodes[master].master.flush_scripts(),
            Fault::OutOfMemory { master, duration } => self.reject_writes(master, OOM, duration),
            Fault::NoReplicas { master, duration } => self.reject_writes(master, NOREPLICAS, duration),
            Fault::Unreachable { master, duration } => {
                self.drop_connections(master, Some(&Packet::Reset));
                self.nodes[master].down_until = self.nodes[master].down_until.max(now + duration);
                self.mark_master_faulty(master, now + duration);
            }
            Fault::ClockJump { master, by } => self.nodes[master].master.clock.step(by),
            Fault::Delete => self.delete_locks(),
            Fault::Flush { has_locks } => self.flush(has_locks),
        }
    }

    fn reject_writes(&mut self, master: usize, error: &'static [u8], duration: Nanos) {
        let until = self.now() + duration;
        self.nodes[master].rejects_writes_until = until;
        self.nodes[master].master.write_rejection = Some(error);
        self.mark_master_faulty(master, until);
        self.schedule(until, Event::Recover { master });
    }

    /// Deletes all locks on the running masters.
    fn delete_locks(&mut self) {
        let running: Vec<_> = self.masters().filter(|&master| self.nodes[master].serves(self.now())).collect();
        for resource in resource_names(self.plan.resources) {
            for &master in &running {
                self.nodes[master].master.delete_key(&resource);
                self.send_invalidations(master);
            }
            self.record_deleted(resource);
        }
    }

    fn flush(&mut self, has_locks: bool) {
        self.record_any_flush(has_locks);
        if has_locks {
            self.record_flush();
            for resource in resource_names(self.plan.resources) {
                self.record_deleted(resource);
            }
        }
        self.history.refreshes.clear(); // each announcement causes a refresh
        for master in self.masters() {
            if has_locks {
                self.nodes[master].master.lose_data();
            }
            self.announce_flush(master);
        }
    }

    /// Takes a master down for `duration`. It then loads its data for another eighth of that time.
    fn restart(&mut self, master: usize, duration: Nanos, loses_data: bool) {
        let up_at = self.nodes[master].down_until.max(self.now() + duration);
        let loaded_at = up_at + duration / 8;
        let node = &mut self.nodes[master];
        node.down_until = up_at;
        node.loading_until = loaded_at;
        if loses_data {
            node.master.lose_data();
        }
        node.master.flush_scripts();
        node.master.restart();
        node.master.loading = true;

        self.mark_master_faulty(master, loaded_at);
        self.schedule(up_at, Event::Recover { master });
        self.schedule(loaded_at, Event::Recover { master });
    }

    /// Executes a master's backlog of commands if it has recovered.
    pub fn recover(&mut self, master: usize) {
        let now = self.now();
        let node = &mut self.nodes[master];
        node.master.loading = now < node.loading_until;
        node.master.write_rejection.take_if(|_| now >= node.rejects_writes_until);
        if node.serves(now) {
            self.serve_all(master);
        }
    }

    fn pause(&mut self, client: usize, duration: Nanos) {
        let now = self.now();
        let paused = self.is_paused(client);
        let client_state = &mut self.clients[client];
        if !paused {
            client_state.paused_at = now;
        }
        client_state.paused_until = client_state.paused_until.max(now + duration);
        let until = client_state.paused_until;
        self.schedule(until, Event::Resume { client });
        for master in self.masters() {
            self.record_outage(client, master, until);
        }
    }

    pub fn resume(&mut self, client: usize) {
        if self.is_paused(client) {
            return;
        }
        let now = self.now();
        let client_state = &mut self.clients[client];
        client_state.total_paused += now.saturating_sub(client_state.paused_at);
        client_state.paused_at = now;
        // After a suspension, the sessions continue to wait.
        if now > client_state.suspended_until {
            self.wake_sessions(client);
        }
    }

    /// Suspends the machine of a client. Nothing reaches it, and its timers stop. Its clock continues.
    fn suspend(&mut self, client: usize, duration: Nanos) {
        for master in self.masters() {
            self.stall(client, master, duration, false);
        }
        self.pause(client, duration);
        self.clients[client].suspended_until = self.now() + duration;
        // Everything that is due by then is late by up to one wait.
        self.clients[client].total_paused += MAX_WAIT;

        for session in self.sessions_of(client) {
            if let Some(deadline) = self.slots[session].timer.take() {
                let at = self.end_of_library_wait(self.clients[client].clock.when_reads(deadline), duration);
                self.schedule(at, Event::Wake { session });
            }
        }
        for ((due, sequence), event) in std::mem::take(&mut self.queue) {
            let is_suspended = |worker: usize| self.workers[worker].client == client;
            let at = match event {
                Event::Extend { worker, .. } | Event::CheckExpiry { worker, .. } | Event::Retry { worker, .. }
                    if is_suspended(worker) =>
                {
                    self.end_of_library_wait(due, duration)
                }
                // The caller's own code just sleeps.
                Event::Step { worker } | Event::Cancel { worker, .. } if is_suspended(worker) => due + duration,
                _ => due,
            };
            self.queue.insert((at, sequence), event);
        }
    }

    /// Returns when the library notices a deadline, if the machine is now suspended for `duration`. The timer stops
    /// during that time, but the library reads the clock periodically.
    fn end_of_library_wait(&mut self, due: Nanos, duration: Nanos) -> Nanos {
        let until_next_reading = due.saturating_sub(self.now()).min(self.random.random_range(0..MAX_WAIT));
        due.max(self.now() + duration + until_next_reading)
    }

    fn wake_sessions(&mut self, client: usize) {
        self.runnable.extend(self.sessions_of(client));
    }

    fn set_wall_clock(&mut self, client: usize, by: i64) {
        self.clients[client].wall.step(by);
        if steps_wall_clock(self.mutant) {
            self.clients[client].clock.step(by);
            for session in self.sessions_of(client) {
                self.slots[session].timer = None;
            }
            self.wake_sessions(client);
        }
    }

    /// Records a fault between `master` and all clients until `until`.
    fn mark_master_faulty(&mut self, master: usize, until: Nanos) {
        for client in 0..self.clients.len() {
            self.mark_faulty(client, master, until);
        }
    }

    pub fn mark_faulty(&mut self, client: usize, master: usize, until: Nanos) {
        let faulty_until = &mut self.faulty_until[client][master];
        *faulty_until = (*faulty_until).max(until);
        self.record_outage(client, master, until);
    }
}
