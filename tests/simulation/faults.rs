//! The faults, how often each is drawn, and how each is injected.

use rand::RngExt;
use rand::rngs::StdRng;

use crate::simulation::plan::{Plan, log_uniform, resource_names};
use crate::simulation::steps_wall_clock;
use crate::simulation::time::{FOREVER, MS, Nanos, SECOND};
use crate::simulation::world::{Event, World};

/// An injected fault.
#[derive(Debug, Clone)]
pub enum Fault {
    /// A master's process freezes, but its kernel keeps running.
    Freeze { master: usize, duration: Nanos },
    /// A master's process is killed and restarted.
    Kill { master: usize, duration: Nanos, loses_data: bool },
    /// A master's machine loses power temporarily.
    PowerCut { master: usize, duration: Nanos, loses_data: bool },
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
    /// A master's clock jumps.
    ClockJump { master: usize, by: i64 },
    /// An operator deletes all locks on the running masters.
    Delete,
}

/// A deliberate violation of a Redlock assumption, with or without a mitigation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ViolatedAssumption {
    /// Masters restart immediately without their data.
    DataLoss,
    /// Masters restart without their data, but only after the longest TTL.
    DataLossWithDelayedRestart,
    /// Masters restart immediately without their data, but clients use `restart_guard`.
    DataLossWithRestartGuard,
    /// A master's clock jumps forward by an hour.
    ClockJumps,
    /// A client's clock is 5 % slow, which is more than the drift allows for.
    SlowClock,
    /// A client is paused between checking its lock and acting.
    PauseAfterCheck,
}

/// The maximum time for which the host waits before reading the clock again.
const MAX_WAIT: Nanos = SECOND;

impl Plan {
    pub fn draw_faults(&mut self, random: &mut StdRng) {
        for _ in 0..random.random_range(0..=12) {
            let at = random.random_range(0..self.end);
            let fault = self.draw_fault(random);
            self.faults.push((at, fault));
        }
        for _ in 0..8 {
            let (at, client) = (random.random_range(0..self.end), random.random_range(0..self.clients.len()));
            self.faults.push((at, Fault::SetWallClock { client, by: wall_clock_step(random) }));
        }
    }

    fn draw_fault(&self, random: &mut StdRng) -> Fault {
        let (client, master) = (random.random_range(0..self.clients.len()), random.random_range(0..self.masters.len()));
        let duration = log_uniform(random, 1, 2000) * MS;
        let loses_data = false;
        match random.random_range(0..19) {
            0..=3 => Fault::Freeze { master, duration },
            4..=5 => Fault::Kill { master, duration, loses_data },
            6 => Fault::PowerCut { master, duration, loses_data },
            7..=8 => Fault::Reset { client, master },
            9 => Fault::HalfOpen { client, master },
            10..=13 => Fault::Stall { client, master, duration, reset: random.random_bool(0.4) },
            14..=16 => Fault::Pause { client, duration: duration.min(3 * self.ttl_ms * MS) },
            17 => Fault::FlushScripts { master },
            _ => Fault::OutOfMemory { master, duration },
        }
    }

    /// Makes all masters unresponsive simultaneously, for longer than any caller waits. The run continues afterward.
    pub fn freeze_all_masters(&mut self, random: &mut StdRng) {
        let (at, duration) = (random.random_range(0..self.end / 2), log_uniform(random, 500, 4000) * MS);
        self.faults.extend((0..self.masters.len()).map(|master| (at, Fault::Freeze { master, duration })));
        self.end = self.end.max(at + duration + 4 * SECOND);
        self.operations *= 3;
    }

    /// Violates one assumption repeatedly, with no other faults.
    pub fn violate_assumption(&mut self, random: &mut StdRng) {
        self.ttl_ms = self.ttl_ms.max(500);
        self.end = 10 * SECOND;
        let ttl = self.ttl_ms * MS;
        for _ in 0..8 {
            let master = random.random_range(0..self.masters.len());
            let at = random.random_range(0..self.end);
            let client = random.random_range(0..self.clients.len());
            self.faults.extend(match self.violated_assumption {
                Some(ViolatedAssumption::DataLoss | ViolatedAssumption::DataLossWithRestartGuard) => {
                    Some((at, Fault::Kill { master, duration: 5 * MS, loses_data: true }))
                }
                Some(ViolatedAssumption::DataLossWithDelayedRestart) => {
                    Some((at, Fault::Kill { master, duration: ttl + ttl / 50, loses_data: true }))
                }
                Some(ViolatedAssumption::ClockJumps) => {
                    Some((at, Fault::ClockJump { master, by: 3600 * SECOND.cast_signed() }))
                }
                Some(ViolatedAssumption::PauseAfterCheck) => {
                    Some((at, Fault::Pause { client, duration: ttl + ttl / 2 }))
                }
                _ => None,
            });
        }
        if self.violated_assumption == Some(ViolatedAssumption::SlowClock) {
            self.clients.iter_mut().step_by(2).for_each(|client| client.ppm = -50_000);
        }
    }
}

fn wall_clock_step(random: &mut StdRng) -> i64 {
    let by = log_uniform(random, 10, 3_600_000).cast_signed() * MS.cast_signed();
    if random.random_bool(0.5) { by } else { -by }
}

impl World {
    /// Injects one of the plan's faults.
    pub fn inject_fault(&mut self, index: usize) {
        let (now, fault) = (self.now(), self.plan.faults[index].1.clone());
        self.history.changes += 1;
        self.log(|| format!("FAULT {fault:?}"));
        match fault {
            Fault::Freeze { master, duration } => {
                self.nodes[master].frozen_until = self.nodes[master].frozen_until.max(now + duration);
                self.mark_master_faulty(master, now + duration);
            }
            Fault::Kill { master, duration, loses_data } => self.kill(master, duration, loses_data, true),
            Fault::PowerCut { master, duration, loses_data } => self.kill(master, duration, loses_data, false),
            Fault::Reset { client, master } => self.reset_all(client, master),
            Fault::HalfOpen { client, master } => self.half_open(client, master),
            Fault::Stall { client, master, duration, reset } => self.stall(client, master, duration, reset),
            Fault::Pause { client, duration } => self.pause(client, duration),
            Fault::Crash { client, is_killed } => {
                self.pause(client, FOREVER);
                let masters = if is_killed { 0..self.nodes.len() } else { 0..0 };
                masters.for_each(|master| self.reset_all(client, master));
            }
            Fault::Suspend { client, duration } => self.suspend(client, duration),
            Fault::SetWallClock { client, by } => {
                self.clients[client].wall.step(by);
                if steps_wall_clock(self.mutant) {
                    self.set_wall_clock(client, by);
                }
            }
            Fault::FlushScripts { master } => self.nodes[master].master.flush_scripts(),
            Fault::OutOfMemory { master, duration } => {
                self.nodes[master].full_until = now + duration;
                self.nodes[master].master.is_out_of_memory = true;
                self.schedule(now + duration, Event::Recover { master });
                self.mark_master_faulty(master, now + duration);
            }
            Fault::ClockJump { master, by } => self.nodes[master].master.clock.step(by),
            Fault::Delete => self.delete_locks(),
        }
        if let Fault::Freeze { master, duration } = fault {
            self.schedule(now + duration, Event::Recover { master });
        }
    }

    /// Deletes all locks on the running masters. Holders cannot prevent this, so these locks are no longer checked.
    fn delete_locks(&mut self) {
        let now = self.now();
        for resource in resource_names(self.plan.resources) {
            for master in (0..self.nodes.len()).filter(|&master| self.nodes[master].serves(now)).collect::<Vec<_>>() {
                self.nodes[master].master.delete_key(&resource);
                self.send_invalidations(master);
            }
            self.record_deleted(resource);
        }
    }

    fn kill(&mut self, master: usize, duration: Nanos, loses_data: bool, powered: bool) {
        let now = self.now();
        let loading = duration / 8;
        let node = &mut self.nodes[master];
        node.down_until = node.down_until.max(now + duration);
        node.loading_until = node.down_until + loading;
        if !powered {
            node.unpowered_until = node.down_until;
        }
        if loses_data {
            node.master.lose_data();
        }
        node.master.flush_scripts();
        node.master.restart();
        node.master.loading = true;
        let (up, loaded) = (node.down_until, node.loading_until);
        self.drop_connections(master, powered);
        self.mark_master_faulty(master, loaded);
        self.schedule(up, Event::Recover { master });
        self.schedule(loaded, Event::Recover { master });
    }

    /// Executes a master's backlog of commands if it has recovered.
    pub fn recover(&mut self, master: usize) {
        let now = self.now();
        let node = &mut self.nodes[master];
        node.master.loading = now < node.loading_until;
        node.master.is_out_of_memory = now < node.full_until;
        if node.serves(now) {
            self.serve_all(master);
        }
    }

    fn pause(&mut self, client: usize, duration: Nanos) {
        let (now, paused) = (self.now(), self.is_paused(client));
        let client_state = &mut self.clients[client];
        if !paused {
            client_state.paused_at = now;
        }
        client_state.paused_until = client_state.paused_until.max(now + duration);
        let until = client_state.paused_until;
        self.schedule(until, Event::Resume { client });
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
        let awake = self.now() + duration;
        (0..self.nodes.len()).for_each(|master| self.stall(client, master, duration, false));
        self.pause(client, duration);
        self.clients[client].suspended_until = awake;
        // Everything that is due by then is late by up to one wait.
        self.clients[client].total_paused += MAX_WAIT;
        for session in (0..self.slots.len()).filter(|&session| self.slots[session].client == client).collect::<Vec<_>>()
        {
            if let Some(deadline) = self.slots[session].timer.take() {
                let at = self.clients[client].clock.when_reads(deadline);
                let at = self.end_of_wait(at, awake, true);
                self.schedule(at, Event::Wake { session });
            }
        }
        let is_wait = |event: &Event| match event {
            Event::Extend { worker, .. } | Event::CheckExpiry { worker, .. } | Event::Retry { worker, .. } => {
                Some((*worker, true))
            }
            Event::Step { worker } | Event::Cancel { worker, .. } => Some((*worker, false)),
            _ => None,
        };
        let waits = self.queue.iter().filter_map(|(&place, event)| Some((place, is_wait(event)?)));
        let waits = waits.filter(|&(_, (worker, _))| self.workers[worker].client == client);
        for (place, (_, is_cut)) in waits.collect::<Vec<_>>() {
            let event = self.queue.remove(&place).unwrap();
            let at = self.end_of_wait(place.0, awake, is_cut);
            self.queue.insert((at, place.1), event);
        }
    }

    /// Returns when a task due `at` runs if its machine is suspended from now until `awake`. The library reads the
    /// clock periodically, but its callers only sleep.
    fn end_of_wait(&mut self, at: Nanos, awake: Nanos, is_cut: bool) -> Nanos {
        let left = at.saturating_sub(self.now());
        if is_cut { at.max(awake + left.min(self.random.random_range(0..MAX_WAIT))) } else { awake + left }
    }

    fn wake_sessions(&mut self, client: usize) {
        self.dirty.extend((0..self.slots.len()).filter(|&session| self.slots[session].client == client));
    }

    fn set_wall_clock(&mut self, client: usize, by: i64) {
        self.clients[client].clock.step(by);
        self.slots.iter_mut().filter(|slot| slot.client == client).for_each(|slot| slot.timer = None);
        self.wake_sessions(client);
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
    }
}
