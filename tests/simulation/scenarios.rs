//! The scenarios, each of which reshapes a random plan to reach a situation that chance alone would rarely produce.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use redlock::timing::REPLY_TIMEOUT;
use strum::EnumIter;

use crate::simulation::checks::majority::{MIN_SURVIVING_TTL_MS, RECOVERY_TIME};
use crate::simulation::faults::Fault;
use crate::simulation::plan::{Plan, SEND_BUFFER_BYTES, draw_client, draw_master, log_uniform, one_of, run_length};
use crate::simulation::server::master::Kind;
use crate::simulation::time::{MS, Nanos, SECOND, as_nanos};

/// The seeds of one scenario are this far apart.
pub const CYCLE: u64 = 20;
/// The position of [`Scenario::RollingFaults`] in that cycle.
pub const ROLLING_FAULTS: u64 = 14;

/// How often the callers of [`Scenario::SimultaneousCallers`] start. The previous lock has long expired by then.
pub const CRON_INTERVAL: Nanos = 5 * SECOND;

/// How often the callers of [`Scenario::IdleRestarts`] and [`Scenario::IdleFlushes`] start.
pub const IDLE_INTERVAL: Nanos = 30 * SECOND;
/// How many of those starts follow or meet a fault. The first start only opens the connections.
const IDLE_EPISODES: u64 = 4;

/// The longest TTL in most runs of [`Scenario::RollingFaults`], in milliseconds.
const SHORT_TTL_MS: u64 = 4000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, EnumIter)]
pub enum Scenario {
    /// The random plan as it is, with or without random faults.
    Random,
    /// One client's callers wait for one lock on a busy machine. Time passes within a turn, and the process is often
    /// descheduled for a few milliseconds, so replies and timers become due together.
    BusyMachine,
    /// Many clients wait for one lock, and some of them crash. Half of these runs also have random faults.
    ClientCrashes,
    /// The clients' machines are suspended, for half a TTL or for several.
    Suspends,
    /// Each lock is released by another client, which knows only its value. A minority of masters keeps restarting.
    ReleaseByOthers,
    /// Opening a connection takes longer than a round, and callers have enough attempts to overcome that.
    HighLatency,
    /// All masters freeze under busy clients, whose callers make only one or two attempts.
    TotalOutage,
    /// Far more calls want one lock than it can serve. Each waits for a few round trips, and holds the lock briefly.
    Overload,
    /// Callers stop reading replies in the middle of an extension, while the driver keeps renewing the lease.
    BlockedEventLoop,
    /// The clients are near different masters, and call `lock()` on a free lock at the same moment, with one attempt,
    /// like cron jobs in several zones. A minority of the masters may be down.
    SimultaneousCallers,
    /// A minority of the masters is down, and an operator deletes the locks on all others.
    Deletions,
    /// The clients' wall clocks are behind, so each fencing token needs a second round. An operator keeps deleting the
    /// lock, sometimes between the two rounds.
    RefusedTokens,
    /// The reads of one lock overlap all the time, with different TTLs, and few callers write.
    BusyReaders,
    /// One master after another is down or cut off for longer than the TTL, with hardly a break in between. Long leases
    /// move from one quorum to the next, while replies to repairs and to `owned()` are still on their way.
    MovingQuorum,
    /// A series of faults, each of which hits a minority of three or five masters, and heals in time for the next.
    /// Callers race for long leases just as each fault begins.
    RollingFaults,
    /// Some or all masters restart without their data, while callers wait for long, renewed leases. In some runs, the
    /// masters hide their identities, or reject writes after the restart.
    EmptyRestarts,
    /// Masters at unequal distances restart with their data while the only caller is idle, again and again. Its next call
    /// often has a short timeout or none, and a minority may be dead or frozen.
    IdleRestarts,
    /// The masters hide their identities, and are unreachable again and again without restarting.
    FlakyNetwork,
    /// The database of the locks is flushed now and then, while callers wait for long, renewed leases.
    Flushes,
    /// A database is flushed early in the blocks of a process that is mostly idle, and sometimes between them.
    IdleFlushes,
    /// The database of the locks, or another one, is flushed all the time, while callers wait for short leases.
    ConstantFlushes,
}

impl Plan {
    /// Chooses the scenario by the seed. The costliest scenarios give up some of their small seeds.
    pub fn choose_scenario(&self, random: &mut StdRng) -> Scenario {
        match self.seed % CYCLE {
            0 if self.is_small() && self.seed.is_multiple_of(2 * CYCLE) => Scenario::Flushes,
            1 if self.is_small() => Scenario::BusyMachine,
            2 if self.is_small() && self.seed % (4 * CYCLE) == 2 => Scenario::ConstantFlushes,
            3 if self.is_small() => Scenario::ClientCrashes,
            4 if self.is_small() && self.seed % (2 * CYCLE) == 4 => Scenario::IdleRestarts,
            5 => Scenario::Suspends,
            6 if self.masters.len() > 2 => Scenario::ReleaseByOthers,
            7 => Scenario::HighLatency,
            8 if self.is_small() && random.random_bool(0.5) => Scenario::RefusedTokens,
            9 if !self.is_small() || random.random_bool(0.3) => Scenario::TotalOutage,
            10 if self.is_small() && self.seed % (4 * CYCLE) == 10 => Scenario::IdleFlushes,
            11 if self.is_small() && random.random_bool(0.5) => Scenario::Overload,
            12 if self.is_small() && self.masters.len() > 2 => Scenario::MovingQuorum,
            13 if self.is_small() => Scenario::BlockedEventLoop,
            ROLLING_FAULTS if self.is_small() && self.masters.len() > 2 && random.random_bool(0.5) => {
                Scenario::RollingFaults
            }
            15 if self.is_small() => Scenario::SimultaneousCallers,
            16 if self.is_small() => Scenario::EmptyRestarts,
            17 => Scenario::Deletions,
            18 if self.is_small() && self.seed % (4 * CYCLE) == 18 => Scenario::FlakyNetwork,
            _ => Scenario::Random,
        }
    }

    /// Whether this is a seed of [`Scenario::BusyReaders`], which can only be chosen once the readers are drawn.
    pub fn suits_busy_readers(&self) -> bool {
        self.seed % CYCLE == 19 && self.readers > 0.0
    }

    pub fn apply_scenario(&mut self, scenario: Scenario, random: &mut StdRng) {
        self.scenario = scenario;
        match scenario {
            Scenario::Random => {}
            Scenario::BusyMachine => self.draw_busy_machine(random),
            Scenario::ClientCrashes => self.draw_client_crashes(random),
            Scenario::Suspends => self.draw_suspends(random),
            Scenario::ReleaseByOthers => self.draw_release_by_others(random),
            Scenario::HighLatency => self.draw_high_latency(random),
            Scenario::TotalOutage => self.draw_total_outage(random),
            Scenario::Overload => self.draw_overload(random),
            Scenario::BlockedEventLoop => self.block_event_loops(),
            Scenario::SimultaneousCallers => self.draw_simultaneous_callers(random),
            Scenario::Deletions => self.draw_deletions(random),
            Scenario::RefusedTokens => self.draw_refused_tokens(random),
            Scenario::BusyReaders => self.draw_busy_readers(random),
            Scenario::MovingQuorum => self.draw_moving_quorum(random),
            Scenario::RollingFaults => self.draw_rolling_faults(random),
            Scenario::EmptyRestarts => self.draw_empty_restarts(random),
            Scenario::IdleRestarts => self.draw_idle_restarts(random),
            Scenario::FlakyNetwork => self.draw_flaky_network(random),
            Scenario::Flushes => self.draw_flushes(random),
            Scenario::IdleFlushes => self.draw_idle_flushes(random),
            Scenario::ConstantFlushes => self.draw_constant_flushes(random),
        }
    }

    fn draw_busy_machine(&mut self, random: &mut StdRng) {
        const PAUSE_INTERVAL: Nanos = 10 * MS;
        self.use_fast_network(random);
        self.clients.truncate(1);
        self.clients[0].workers = random.random_range(4..=6);
        self.resources = 1;
        self.operations = 8;
        self.tick = 1;
        self.ttl_ms = 500;
        self.end = 2 * SECOND;
        self.lost_pushes = 0.0;
        self.retry_delay = 30 * MS;
        self.timeout = Some(30 * SECOND);
        for pause in 0..self.end / PAUSE_INTERVAL {
            let duration = random.random_range(MS..=8 * MS);
            self.faults.push((pause * PAUSE_INTERVAL, Fault::Pause { client: 0, duration }));
        }
    }

    fn draw_client_crashes(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients = (0..random.random_range(3..=5)).map(|_| draw_client(random)).collect();
        self.draw_delays(random);
        self.set_delays(|| random.random_range(MS / 20..=MS));
        self.resources = 1;
        self.operations = 30;
        self.timeout = Some(20 * SECOND);
        self.retry_delay = log_uniform(random, 50, 1000) * MS;
        for client in 0..random.random_range(1..self.clients.len()) {
            let crash = Fault::Crash { client, is_killed: random.random_bool(0.5) };
            self.faults.push((random.random_range(0..self.end / 2), crash));
        }
        if random.random_bool(0.5) {
            self.draw_faults(random);
        }
    }

    fn draw_suspends(&mut self, random: &mut StdRng) {
        self.ttl_ms = self.ttl_ms.max(log_uniform(random, 2000, 8000));
        self.end = 10 * SECOND;
        for client in 0..self.clients.len() {
            let duration = log_uniform(random, self.ttl_ms / 2, 4 * self.ttl_ms) * MS;
            self.faults.push((random.random_range(0..self.end), Fault::Suspend { client, duration }));
        }
    }

    fn draw_release_by_others(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.ttl_ms = self.ttl_ms.max(8000);
        self.extends = 0.0;
        self.renews = 0.0;
        for master in 0..self.largest_minority() {
            for _ in 0..3 {
                let at = random.random_range(0..self.end);
                let duration = log_uniform(random, 500, 5000) * MS;
                self.faults.push((at, Fault::Kill { master, duration, loses_data: false }));
            }
        }
        // With higher latency, the backfill of a recovered master is more likely to race with the release.
        if self.is_small() && random.random_bool(0.5) {
            self.set_delays(|| random.random_range(5 * MS..=12 * MS));
            self.jitter = 0;
            self.socket_timeout = SECOND;
        }
    }

    fn draw_high_latency(&mut self, random: &mut StdRng) {
        self.use_reliable_network();
        self.set_delays(|| random.random_range(100..=200) * MS);
        self.jitter = 0;
        self.attempts = 30;
        self.retry_delay = 200 * MS;
        self.timeout = None;
        self.ttl_ms = self.ttl_ms.max(5000);
        self.socket_timeout = as_nanos(REPLY_TIMEOUT);
    }

    fn draw_total_outage(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(2);
        self.set_workers(|| random.random_range(4..=8));
        self.attempts = random.random_range(1..=2);
        self.timeout = None;
        self.retry_delay = log_uniform(random, 2, 50) * MS;
        self.end = SECOND;
        self.freeze_all_masters(random);
        self.operations = 300;
    }

    fn draw_overload(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(random.random_range(1..=3));
        self.set_workers(|| random.random_range(4..=8));
        for master in &mut self.masters {
            master.kind = Kind::Valkey9;
        }
        self.untracked.fill(false);
        self.set_delays(|| random.random_range(4 * MS..=6 * MS));
        self.jitter = 0;
        self.lost_pushes = 0.0;
        self.late_pushes = 0.0;
        self.resources = 1;
        self.operations = 100;
        self.min_think_time = MS / 10;
        self.extends = 0.0;
        self.renews = 0.0;
        self.timeout = Some(log_uniform(random, 10, 150) * MS);
    }

    fn block_event_loops(&mut self) {
        self.renews = 1.0;
        self.mixes_ttls = 0.8;
        self.blocked_extensions = 0.8;
    }

    fn draw_simultaneous_callers(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients = (0..random.random_range(2..=5)).map(|_| draw_client(random)).collect();
        self.set_workers(|| 1);
        self.draw_delays(random);
        self.set_delays(|| random.random_range(MS..=2 * MS));
        for (client, delays) in self.delays.iter_mut().enumerate() {
            delays[client % self.masters.len()] = MS / 10;
        }
        self.resources = 1;
        self.attempts = 1;
        self.timeout = None;
        self.ttl_ms = 1000;
        self.extends = 0.0;
        self.renews = 0.0;
        self.cancels = 0.0;
        self.end = 4 * CRON_INTERVAL;
        self.operations = usize::MAX;
        for _ in 0..random.random_range(0..=self.largest_minority()) {
            let master = random.random_range(0..self.masters.len());
            self.faults.push((0, Fault::Kill { master, duration: self.end, loses_data: false }));
        }
    }

    fn draw_deletions(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        let minority = self.largest_minority();
        let failing = random.random_range(0..=minority).max(1).min(minority);
        for master in 0..failing {
            let fault = if random.random_bool(0.8) {
                Fault::Kill { master, duration: self.end, loses_data: false }
            } else {
                Fault::Freeze { master, duration: self.end }
            };
            self.faults.push((0, fault));
        }
        for _ in 0..12 {
            self.faults.push((random.random_range(0..self.end), Fault::Delete));
        }
        self.extends = 1.0;
        self.renews = random.random_range(0.0..=1.0);
        self.operations *= 2;
    }

    fn draw_refused_tokens(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.set_delays(|| random.random_range(2 * MS..=5 * MS));
        self.fenced = 1.0;
        self.end = SECOND;
        for client in 0..self.clients.len() {
            self.faults.push((0, Fault::SetWallClock { client, by: -3600 * SECOND.cast_signed() }));
        }
        for _ in 0..40 {
            self.faults.push((random.random_range(0..self.end), Fault::Delete));
        }
    }

    fn draw_busy_readers(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(2);
        self.set_workers(|| random.random_range(4..=6));
        self.resources = 1;
        self.operations = 60;
        self.readers = 0.95;
        self.extends = 0.6;
        self.mixes_ttls = 0.8;
        self.short_timeouts = 0.0;
        self.timeout = Some(20 * SECOND);
        self.retry_delay = 200 * MS;
    }

    fn draw_moving_quorum(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(2);
        self.set_workers(|| 1);
        self.ttl_ms = log_uniform(random, 1000, 3000);
        self.socket_timeout = one_of(random, &[as_nanos(REPLY_TIMEOUT), 5 * SECOND]);
        self.renews = 1.0;
        self.monitored = 1.0;

        let ttl = self.ttl_ms * MS;
        let first = random.random_range(0..self.masters.len());
        let mut at = random.random_range(0..ttl);
        for turn in 0..4 {
            let duration = random.random_range(ttl..=3 * ttl / 2);
            let is_down = random.random_bool(0.5);
            for offset in 0..self.largest_minority() {
                let master = (first + turn * self.largest_minority() + offset) % self.masters.len();
                if is_down {
                    self.faults.push((at, Fault::Kill { master, duration: duration * 8 / 9, loses_data: false }));
                } else {
                    let stall = |client| (at, Fault::Stall { client, master, duration, reset: false });
                    self.faults.extend((0..self.clients.len()).map(stall));
                }
            }
            at += duration + log_uniform(random, 10, self.ttl_ms / 2) * MS;
        }
        self.end = at;
    }

    /// How often the callers of [`Scenario::RollingFaults`] start. Each such episode has one fault, and the recovery
    /// time. With a long TTL, the fault can last for 75 s or more, which outlasts both the TTL and the longest backoff.
    pub const fn episode(&self) -> Nanos {
        if self.ttl_ms > SHORT_TTL_MS { 135 * SECOND } else { 16 * SECOND }
    }

    fn draw_rolling_faults(&mut self, random: &mut StdRng) {
        const EPISODES: u64 = 5;
        self.use_fast_network(random);
        self.masters = (0..one_of(random, &[3, 5])).map(|_| draw_master(random)).collect();
        self.untracked.resize(self.masters.len(), false);
        self.clients.truncate(2);
        self.set_workers(|| random.random_range(1..=2));
        self.draw_delays(random);
        self.set_delays(|| random.random_range(MS / 10..=2 * MS));
        self.socket_timeout = one_of(random, &[200 * MS, as_nanos(REPLY_TIMEOUT), as_nanos(REPLY_TIMEOUT), 5 * SECOND]);
        self.ttl_ms = if random.random_bool(0.25) {
            log_uniform(random, SHORT_TTL_MS, 60_000)
        } else {
            log_uniform(random, MIN_SURVIVING_TTL_MS, SHORT_TTL_MS)
        };
        self.attempts = random.random_range(1..=3);
        self.timeout = self.timeout.map(|_| SECOND);
        self.renews = 1.0;
        self.cancels = 0.0;
        self.monitored /= 5.0;
        self.operations = usize::MAX;
        let episode = self.episode();
        self.end = EPISODES * episode;

        for number in 2..=EPISODES {
            // The fault precedes the acquisitions, or follows them before the first renewal.
            let offset = random.random_range(0..self.ttl_ms * MS / 3);
            let at = if random.random_bool(0.5) { number * episode - offset } else { number * episode + offset };
            // A restarted master needs another eighth of the duration to load its data.
            let longest = (episode - RECOVERY_TIME - 2 * self.ttl_ms * MS / 3) * 8 / 9;
            let duration = random.random_range(600 * MS..longest);
            let mut masters: Vec<_> = (0..self.masters.len()).collect();
            masters.shuffle(random);
            for &master in &masters[..self.largest_minority()] {
                self.draw_outage(master, at, duration, random);
            }
        }
    }

    fn draw_empty_restarts(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(3);
        self.set_workers(|| random.random_range(1..=2));
        self.hides_identities = random.random_bool(0.3);
        let rejects_writes = random.random_bool(0.3);
        // With the longer TTLs, the next regular renewal would be too late for the grace period.
        self.ttl_ms = log_uniform(random, if rejects_writes { 12_000 } else { 3000 }, 15_000);
        self.renews = 1.0;
        self.retry_delay = log_uniform(random, 100, 1000) * MS;
        self.timeout = random.random_bool(0.9).then_some(2 * self.ttl_ms * MS);
        self.operations = 10;

        let ttl = self.ttl_ms * MS;
        // Limit (failover.md): without an identity, a restart soon after another gets no grace period, and one that no
        // connection attempt fails on is missed.
        let (waves, shortest) = if self.hides_identities { (1, 600 * MS) } else { (2, MS) };
        for _ in 0..waves {
            let mut at = self.faults.last().map_or(0, |&(at, _)| at + ttl) + random.random_range(0..ttl);
            let interval = one_of(random, &[0, 0, 100 * MS, 2 * SECOND]);
            let mut masters: Vec<_> = (0..self.masters.len()).collect();
            masters.shuffle(random);
            let count = random.random_range(1..=2 * masters.len());
            for master in masters.into_iter().take(count) {
                let duration = log_uniform(random, shortest, if rejects_writes { ttl / 8 } else { ttl / 4 });
                self.faults.push((at, Fault::Kill { master, duration, loses_data: true }));
                if rejects_writes {
                    let duration = duration + random.random_range(SECOND..4 * SECOND);
                    self.faults.push((at, Fault::NoReplicas { master, duration }));
                }
                self.end = at + ttl;
                at += interval;
            }
        }
    }

    fn draw_idle_restarts(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.masters = (0..one_of(random, &[1, 2, 3, 3, 3, 5])).map(|_| draw_master(random)).collect();
        self.untracked.resize(self.masters.len(), false);
        self.use_one_idle_client(random);
        self.set_workers(|| 1);
        self.ttl_ms = log_uniform(random, 2000, 5000);
        self.timeout = Some(one_of(random, &[SECOND, 10 * SECOND]));

        for call_at in (2..=IDLE_EPISODES + 1).map(|number| number * IDLE_INTERVAL) {
            let mut masters: Vec<_> = (0..self.masters.len()).collect();
            masters.shuffle(random);
            let (minority, others) = masters.split_at(random.random_range(0..=self.largest_minority()));
            for &master in minority {
                let at = call_at - log_uniform(random, MS, 2 * SECOND);
                let duration = 12 * SECOND;
                let kill = Fault::Kill { master, duration, loses_data: false };
                self.faults.push((at, if random.random_bool(0.5) { kill } else { Fault::Freeze { master, duration } }));
            }
            // All at once, or one after another. A restarted master needs another eighth of the duration to load its data.
            let duration = log_uniform(random, MS, SECOND / 2);
            let interval = one_of(random, &[0, 2 * duration]);
            let mut at = call_at - 2 * duration - log_uniform(random, 50 * MS, 3 * SECOND);
            for &master in others.iter().take(random.random_range(1..=2 * others.len())) {
                self.faults.push((at, Fault::Kill { master, duration, loses_data: false }));
                at -= interval;
            }
        }
    }

    fn draw_idle_flushes(&mut self, random: &mut StdRng) {
        self.queue_with_tracking(random);
        self.use_one_idle_client(random);
        self.resources = 2;
        self.ttl_ms = log_uniform(random, 3000, 15_000);
        self.renews = 1.0;
        self.timeout = Some(10 * SECOND);

        for call_at in (2..=IDLE_EPISODES + 1).map(|number| number * IDLE_INTERVAL) {
            if random.random_bool(0.5) {
                let at = call_at - random.random_range(2 * SECOND..10 * SECOND);
                self.faults.push((at, Fault::Flush { has_locks: random.random_bool(0.5) }));
            }
            let at = call_at + random.random_range(200 * MS..1200 * MS);
            self.faults.push((at, Fault::Flush { has_locks: random.random_bool(0.8) }));
        }
    }

    /// Leaves one client, whose callers start every [`IDLE_INTERVAL`]. Its round trips take between 0.2 and 60 ms.
    fn use_one_idle_client(&mut self, random: &mut StdRng) {
        self.clients.truncate(1);
        self.draw_delays(random);
        let longest = 30 * MS / (self.jitter + 1);
        self.set_delays(|| log_uniform(random, MS / 10, longest));
        self.socket_timeout = one_of(random, &[300 * MS, as_nanos(REPLY_TIMEOUT), as_nanos(REPLY_TIMEOUT), 5 * SECOND]);
        self.cancels = 0.0;
        self.operations = usize::MAX;
        self.end = (IDLE_EPISODES + 1) * IDLE_INTERVAL + SECOND;
    }

    fn draw_flaky_network(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.hides_identities = true;
        self.clients.truncate(1);
        self.set_workers(|| 1);
        self.ttl_ms = 1000;
        self.timeout = Some(SECOND);
        self.retry_delay = 100 * MS;
        self.cancels = 0.0;
        self.min_think_time = 100 * MS;
        self.operations = usize::MAX;
        self.end = 20 * SECOND;

        let duration = random.random_range(200 * MS..=400 * MS);
        let interval = random.random_range(SECOND..=2 * SECOND);
        for at in (1..self.end / interval).map(|number| number * interval) {
            self.faults.extend((0..self.masters.len()).map(|master| (at, Fault::Unreachable { master, duration })));
        }
    }

    fn draw_flushes(&mut self, random: &mut StdRng) {
        self.queue_with_tracking(random);
        // The next regular renewal would be too late for the wait after a flush.
        self.ttl_ms = log_uniform(random, 8000, 15_000);
        self.renews = 1.0;
        self.timeout = Some(2 * self.ttl_ms * MS);
        self.operations = 8;

        let mut at = 0;
        for _ in 0..3 {
            at += random.random_range(4 * SECOND..8 * SECOND);
            self.faults.push((at, Fault::Flush { has_locks: random.random_bool(0.8) }));
        }
        self.end = at + SECOND;
    }

    fn draw_constant_flushes(&mut self, random: &mut StdRng) {
        self.queue_with_tracking(random);
        self.clients.truncate(2);
        self.ttl_ms = 200;
        self.timeout = Some(60 * SECOND);
        self.min_think_time = MS;
        self.operations = 8;
        self.end = SECOND;

        let has_locks = random.random_bool(0.5);
        let interval = log_uniform(random, 50, 500) * MS;
        self.faults.extend((1..15 * SECOND / interval).map(|number| (number * interval, Fault::Flush { has_locks })));
    }

    /// Makes a few callers wait for one lock, on masters that support client tracking.
    fn queue_with_tracking(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(3);
        self.set_workers(|| random.random_range(1..=2));
        for master in &mut self.masters {
            master.kind = one_of(random, &[Kind::Redis7, Kind::Valkey9]);
        }
        self.untracked.fill(false);
        self.resources = 1;
        self.retry_delay = 200 * MS;
    }

    /// Makes `master` unavailable to all clients, in one of the tolerated ways.
    fn draw_outage(&mut self, master: usize, at: Nanos, duration: Nanos, random: &mut StdRng) {
        let clients = 0..self.clients.len();
        let reset = random.random_bool(0.5);
        let faults = match random.random_range(0..6) {
            0 | 1 => vec![Fault::Freeze { master, duration }],
            2 => vec![Fault::Kill { master, duration, loses_data: false }],
            3 => vec![Fault::PowerCut { master, duration, loses_data: false }],
            4 => clients.map(|client| Fault::Stall { client, master, duration, reset }).collect(),
            _ => clients.map(|client| Fault::HalfOpen { client, master }).collect(),
        };
        self.faults.extend(faults.into_iter().map(|fault| (at, fault)));
    }

    /// Removes all faults, late packets, fragments and small send buffers.
    fn use_reliable_network(&mut self) {
        self.faults.clear();
        self.late_per_mille = 0;
        self.max_fragment_bytes = usize::MAX;
        self.send_buffer_bytes = SEND_BUFFER_BYTES;
    }

    /// Makes the network reliable and low-latency, with enough time for every operation.
    fn use_fast_network(&mut self, random: &mut StdRng) {
        self.use_reliable_network();
        self.set_delays(|| random.random_range(MS / 20..=MS));
        self.jitter = random.random_range(0..=1);
        self.ttl_ms = self.ttl_ms.max(log_uniform(random, 500, 4000));
        self.end = run_length(self.ttl_ms);
        self.socket_timeout = log_uniform(random, 200, 1000) * MS;
        self.min_think_time = 20 * MS;
    }

    fn set_delays(&mut self, mut draw: impl FnMut() -> Nanos) {
        for delay in self.delays.iter_mut().flatten() {
            *delay = draw();
        }
    }

    fn set_workers(&mut self, mut draw: impl FnMut() -> usize) {
        for client in &mut self.clients {
            client.workers = draw();
        }
    }

    fn largest_minority(&self) -> usize {
        (self.masters.len() - 1) / 2
    }
}
