//! The scenario generated from a seed: masters, clients, network latencies and faults.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redlock::timing::{REPLY_TIMEOUT, STALL_TIMEOUT};

use crate::simulation::faults::{Fault, ViolatedAssumption};
use crate::simulation::server::master::Kind;
use crate::simulation::time::{MS, Nanos, RATE_BOUND_PPM, SECOND, as_nanos};

/// The seeds of `make soak` start here. Most generate small scenarios, so that many can run.
const FIRST_SMALL_SEED: u64 = 1 << 40;

/// The maximum delay of a notification.
pub const MAX_PUSH_DELAY: Nanos = 300 * MS;

/// How a client's callers share its sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// All callers use one session, as tasks in one event loop.
    Loop,
    /// Each caller has its own session, as threads with their own managers.
    Own,
    /// Each caller takes the most recently returned session, like threads that share a manager and its pool.
    Pool,
}

/// A process, and its callers.
#[derive(Debug, Clone)]
pub struct ClientPlan {
    pub ppm: i64,
    pub zero: Nanos,
    pub sharing: Sharing,
    pub workers: usize,
}

/// A scenario: everything that is decided before the run starts.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent choices")]
pub struct Plan {
    pub seed: u64,
    pub masters: Vec<(Kind, i64)>,
    pub clients: Vec<ClientPlan>,
    /// The minimum one-way latency, by client and master.
    pub delays: Vec<Vec<Nanos>>,
    /// The maximum additional latency, as a multiple of the minimum.
    pub jitter: u64,
    /// How many packets in a thousand are late, by up to half a second.
    pub late_per_mille: u32,
    /// The maximum fragment size, in bytes.
    pub max_fragment_bytes: usize,
    pub send_buffer_bytes: usize,
    pub has_spurious_pushes: bool,
    /// Which masters send no notifications of changed keys.
    pub untracked: Vec<bool>,
    /// The fraction of notifications that are lost.
    pub lost_pushes: f64,
    /// The fraction of notifications that are late, by up to [`MAX_PUSH_DELAY`].
    pub late_pushes: f64,
    pub resources: usize,
    /// Whether the resources are the permits of one semaphore.
    pub is_semaphore: bool,
    /// The fraction of callers that are readers. If there are any, most others are writers.
    pub readers: f64,
    /// The fraction of callers with a single attempt or a timeout of a few round trips, if the others have a timeout.
    pub short_timeouts: f64,
    /// The fraction of holders that use `min_hold`.
    pub min_holds: f64,
    /// Whether callers hold the lock only briefly and reacquire it immediately.
    pub is_overloaded: bool,
    /// The fraction of callers that want a fencing token.
    pub fenced: f64,
    /// The fraction of callers that lock several resources together.
    pub multi_resource: f64,
    /// The fraction of holders that extend explicitly, and the fraction that use automatic renewal.
    pub extends: f64,
    pub renews: f64,
    /// The fraction of extensions that request a different TTL.
    pub mixes_ttls: f64,
    /// The fraction of extensions of renewed leases whose caller stops reading replies, like a blocked event loop.
    pub blocked_extensions: f64,
    pub cancels: f64,
    pub ttl_ms: u64,
    pub attempts: u64,
    pub retry_delay: Nanos,
    /// The acquisition timeout. If set, the number of attempts is unlimited.
    pub timeout: Option<Nanos>,
    pub socket_timeout: Nanos,
    /// A caller's minimum delay between two locks.
    pub min_think_time: Nanos,
    /// No operation begins after this time, or after this many operations.
    pub end: Nanos,
    pub operations: usize,
    pub faults: Vec<(Nanos, Fault)>,
    pub violated_assumption: Option<ViolatedAssumption>,
    /// Whether latency is so high that opening a connection takes longer than a round.
    pub has_high_latency: bool,
    /// Whether each lock is released by another client, which knows only the lock value.
    pub is_released_by_others: bool,
    /// How far each reading moves the clock of a client, in nanoseconds. With 0, no time passes within a turn.
    pub tick: i64,
}

impl Plan {
    /// The additional time a call may wait for unresponsive masters. A 500 ms `socket_timeout` stands for the default.
    pub fn stall_timeout(&self) -> Nanos {
        if self.socket_timeout == as_nanos(REPLY_TIMEOUT) { as_nanos(STALL_TIMEOUT) } else { 0 }
    }

    /// The longest TTL that an extension requests, in milliseconds.
    pub fn longest_ttl_ms(&self) -> u64 {
        if self.mixes_ttls > 0.0 { 4 * self.ttl_ms } else { self.ttl_ms }
    }

    /// Generates the scenario for `seed`, independently of the mutant.
    pub fn new(seed: u64, violated_assumption: Option<ViolatedAssumption>) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let masters: Vec<_> =
            (0..random.random_range(1..=7)).map(|_| (draw_kind(&mut random), draw_clock_rate(&mut random))).collect();
        let is_released_by_others = violated_assumption.is_none() && seed % 20 == 6 && masters.len() > 2;
        let untracked = masters.iter().map(|_| random.random_bool(0.1)).collect();
        let clients = (0..random.random_range(2..=6)).map(|_| draw_client(&mut random)).collect();
        let ttl_ms = log_uniform(&mut random, 30, 4000);
        let end = (8 * ttl_ms * MS).clamp(2 * SECOND, 10 * SECOND);
        let mut plan = Self {
            seed,
            masters,
            clients,
            delays: Vec::new(),
            jitter: random.random_range(0..=5),
            late_per_mille: 0,
            max_fragment_bytes: if random.random_bool(0.2) { random.random_range(1..=9) } else { usize::MAX },
            send_buffer_bytes: if random.random_bool(0.1) { random.random_range(20..=200) } else { 1 << 16 },
            has_spurious_pushes: random.random_bool(0.2),
            untracked,
            lost_pushes: *[0.0, 0.0, 0.1, 0.5, 1.0].choose(&mut random).unwrap(),
            late_pushes: 0.1,
            resources: random.random_range(1..=3),
            is_semaphore: false,
            readers: 0.0,
            short_timeouts: 0.0,
            min_holds: 0.0,
            is_overloaded: false,
            fenced: *[0.0, 0.0, 0.5, 1.0].choose(&mut random).unwrap(),
            multi_resource: *[0.0, 0.0, 0.5].choose(&mut random).unwrap(),
            extends: *[0.0, 0.6].choose(&mut random).unwrap(),
            renews: *[0.0, 0.0, 0.5].choose(&mut random).unwrap(),
            mixes_ttls: 0.0,
            blocked_extensions: 0.0,
            cancels: *[0.05, 0.05, 0.3].choose(&mut random).unwrap(),
            ttl_ms,
            attempts: log_uniform(&mut random, 1, 20),
            retry_delay: log_uniform(&mut random, 2, 200) * MS,
            timeout: None,
            socket_timeout: match log_uniform(&mut random, 20, 1000) {
                250..700 => as_nanos(REPLY_TIMEOUT),
                other => other * MS,
            },
            min_think_time: 1000,
            end,
            operations: random.random_range(15..=45),
            faults: Vec::new(),
            violated_assumption,
            has_high_latency: violated_assumption.is_none() && seed % 20 == 7,
            is_released_by_others,
            tick: 0,
        };
        let is_small = seed >= FIRST_SMALL_SEED;
        if is_small {
            plan.shrink(&mut random);
        }
        plan.draw_delays(&mut random);
        plan.draw_timeout(&mut random);
        if violated_assumption.is_some() {
            plan.violate_assumption(&mut random);
        } else if random.random_bool(0.8) {
            plan.late_per_mille = *[0, 0, 1, 10].choose(&mut random).unwrap();
            plan.draw_faults(&mut random);
        }
        plan.mixes_ttls = *[0.0, 0.0, 0.5].choose(&mut random).unwrap();
        if !plan.faults.is_empty() && violated_assumption.is_none() && random.random_bool(0.15) {
            plan.freeze_all_masters(&mut random);
        }
        match seed % 20 {
            7 if plan.has_high_latency => plan.draw_distance(&mut random),
            3 if violated_assumption.is_none() && is_small => plan.draw_deaths(&mut random),
            5 if violated_assumption.is_none() => plan.draw_suspends(&mut random),
            6 if plan.is_released_by_others => plan.draw_restarts(&mut random),
            9 if violated_assumption.is_none() && (!is_small || random.random_bool(0.3)) => {
                plan.draw_silence(&mut random);
            }
            1 if violated_assumption.is_none() && is_small => plan.draw_load(&mut random),
            11 if violated_assumption.is_none() && is_small && random.random_bool(0.5) => {
                plan.draw_overload(&mut random);
            }
            13 if violated_assumption.is_none() && is_small => {
                (plan.renews, plan.mixes_ttls, plan.blocked_extensions) = (1.0, 0.8, 0.8);
            }
            17 if violated_assumption.is_none() => plan.draw_deletions(&mut random),
            _ => {}
        }
        if is_small {
            let timeout = plan.timeout.unwrap_or(0);
            plan.retry_delay = plan.retry_delay.max(timeout / 10);
        }
        if violated_assumption.is_none() && !plan.has_high_latency && !plan.is_released_by_others {
            plan.draw_calls(&mut random);
        }
        if violated_assumption.is_none() && !plan.is_semaphore {
            plan.readers = *[0.0, 0.0, 0.0, 0.5, 0.8].choose(&mut random).unwrap();
            if seed % 20 == 19 && plan.readers > 0.0 {
                plan.draw_busy_readers(&mut random);
            }
        }
        plan
    }

    /// Usually picks fewer callers, fewer operations and larger fragments. Single-byte fragments dominate the run time.
    fn shrink(&mut self, random: &mut StdRng) {
        self.max_fragment_bytes = self.max_fragment_bytes.saturating_mul(random.random_range(1..=30));
        if self.max_fragment_bytes < 10 {
            (self.operations, self.attempts) = (3, self.attempts.min(3));
        } else if random.random_bool(0.01) {
            return;
        }
        self.operations = self.operations.min(random.random_range(3..=7));
        self.clients.truncate(random.random_range(2..=3));
        self.clients.iter_mut().for_each(|client| client.workers = client.workers.min(random.random_range(1..=3)));
        self.masters.truncate(if random.random_bool(0.7) { 3 } else { 7 });
    }

    /// Whether the scenario is fault-free.
    pub fn is_fault_free(&self) -> bool {
        self.faults.is_empty() && self.late_per_mille == 0 && self.violated_assumption.is_none()
    }

    /// Whether send buffers are so small that decisions may be written much later.
    pub const fn has_small_send_buffer(&self) -> bool {
        self.send_buffer_bytes < 1024
    }

    /// Whether a new connection is ready well before the connect timeout.
    pub fn timeouts_cover_latency(&self) -> bool {
        self.socket_timeout.min(as_nanos(REPLY_TIMEOUT)) > 16 * self.longest_delay()
    }

    /// The longest delay of a packet that is not late.
    pub fn longest_delay(&self) -> Nanos {
        let longest = self.delays.iter().flatten().max().copied().unwrap_or(0);
        longest * (self.jitter + 1) + 2 * MS
    }

    fn draw_delays(&mut self, random: &mut StdRng) {
        let most = log_uniform(random, 50, 15_000) * 1000;
        let mut row = || (0..self.masters.len()).map(|_| random.random_range(most / 4..=most)).collect();
        self.delays = (0..self.clients.len()).map(|_| row()).collect();
    }

    /// Scenario: high latency is the only problem, and callers have enough attempts to overcome it.
    fn draw_distance(&mut self, random: &mut StdRng) {
        let mut delay = || random.random_range(100..=200) * MS;
        self.delays.iter_mut().flatten().for_each(|each| *each = delay());
        (self.jitter, self.late_per_mille) = (0, 0);
        (self.max_fragment_bytes, self.send_buffer_bytes) = (usize::MAX, 1 << 16);
        (self.attempts, self.retry_delay, self.timeout) = (30, 200 * MS, None);
        self.ttl_ms = self.ttl_ms.max(5000);
        self.socket_timeout = as_nanos(REPLY_TIMEOUT);
        self.faults.clear();
    }

    /// Whether a machine is sometimes suspended.
    pub fn has_suspends(&self) -> bool {
        self.faults.iter().any(|(_, fault)| matches!(fault, Fault::Suspend { .. }))
    }

    /// Scenario: the clients' machines are suspended, for half a TTL or for several.
    fn draw_suspends(&mut self, random: &mut StdRng) {
        self.ttl_ms = self.ttl_ms.max(log_uniform(random, 2000, 8000));
        self.end = 10 * SECOND;
        for client in 0..self.clients.len() {
            let duration = log_uniform(random, self.ttl_ms / 2, 4 * self.ttl_ms) * MS;
            self.faults.push((random.random_range(0..self.end), Fault::Suspend { client, duration }));
        }
    }

    /// Scenario: all masters become unresponsive to busy clients, and callers make only one or two attempts.
    fn draw_silence(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(2);
        self.clients.iter_mut().for_each(|client| client.workers = random.random_range(4..=8));
        (self.attempts, self.timeout) = (random.random_range(1..=2), None);
        self.retry_delay = log_uniform(random, 2, 50) * MS;
        self.end = SECOND;
        self.freeze_all_masters(random);
        self.operations = 300;
    }

    /// Scenario: a minority of the masters is down, and the locks are deleted on all others.
    fn draw_deletions(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        let duration = self.end;
        let minority = (self.masters.len() - 1) / 2;
        for master in 0..random.random_range(0..=minority).max(1).min(minority) {
            let dies = random.random_bool(0.8);
            let killed = Fault::Kill { master, duration, loses_data: false };
            self.faults.push((0, if dies { killed } else { Fault::Freeze { master, duration } }));
        }
        self.faults.extend((0..12).map(|_| (random.random_range(0..self.end), Fault::Delete)));
        (self.extends, self.renews) = (1.0, random.random_range(0.0..=1.0));
        self.operations *= 2;
    }

    /// Scenario: many clients wait for one lock, and some of them die.
    fn draw_deaths(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients = (0..random.random_range(3..=5)).map(|_| draw_client(random)).collect();
        self.draw_delays(random);
        self.delays.iter_mut().flatten().for_each(|delay| *delay = random.random_range(MS / 20..=MS));
        (self.resources, self.operations) = (1, 30);
        (self.attempts, self.timeout) = (u64::MAX, Some(20 * SECOND));
        self.retry_delay = log_uniform(random, 50, 1000) * MS;
        for client in 0..random.random_range(1..self.clients.len()) {
            let died = Fault::Crash { client, is_killed: random.random_bool(0.5) };
            self.faults.push((random.random_range(0..self.end / 2), died));
        }
    }

    /// Scenario: one client's callers wait for one lock on a busy machine. Time passes within a turn, and the process
    /// is often descheduled for a few milliseconds, so replies and timers become due together.
    fn draw_load(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(1);
        self.clients[0].workers = random.random_range(4..=6);
        (self.resources, self.operations, self.tick) = (1, 8, 1);
        (self.ttl_ms, self.end, self.lost_pushes) = (500, 2 * SECOND, 0.0);
        (self.attempts, self.retry_delay, self.timeout) = (u64::MAX, 30 * MS, Some(30 * SECOND));
        for at in (0..self.end / (10 * MS)).map(|step| step * 10 * MS) {
            self.faults.push((at, Fault::Pause { client: 0, duration: random.random_range(MS..=8 * MS) }));
        }
    }

    /// Scenario: far more calls want one lock than it can serve, and each waits only for a few round trips.
    fn draw_overload(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(random.random_range(1..=3));
        self.clients.iter_mut().for_each(|client| client.workers = random.random_range(4..=8));
        self.masters.iter_mut().for_each(|(kind, _)| *kind = Kind::Valkey9);
        self.untracked.fill(false);
        self.delays.iter_mut().flatten().for_each(|delay| *delay = random.random_range(4 * MS..=6 * MS));
        (self.jitter, self.lost_pushes, self.late_pushes) = (0, 0.0, 0.0);
        (self.resources, self.operations, self.min_think_time) = (1, 100, MS / 10);
        (self.extends, self.renews) = (0.0, 0.0);
        (self.attempts, self.timeout) = (u64::MAX, Some(log_uniform(random, 10, 150) * MS));
        self.is_overloaded = true;
    }

    /// Scenario: the reads of one lock overlap all the time, with different TTLs, and few callers write.
    fn draw_busy_readers(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.clients.truncate(2);
        self.clients.iter_mut().for_each(|client| client.workers = random.random_range(4..=6));
        (self.resources, self.operations, self.readers) = (1, 60, 0.95);
        (self.extends, self.mixes_ttls, self.short_timeouts) = (0.6, 0.8, 0.0);
        (self.attempts, self.timeout, self.retry_delay) = (u64::MAX, Some(20 * SECOND), 200 * MS);
    }

    /// Picks the features that callers use besides plain locks.
    fn draw_calls(&mut self, random: &mut StdRng) {
        if random.random_bool(0.2) {
            (self.is_semaphore, self.resources) = (true, self.resources.max(2));
        }
        self.short_timeouts = *[0.0, 0.0, 0.5].choose(random).unwrap();
        self.min_holds = if self.is_overloaded { 0.0 } else { *[0.0, 0.0, 0.5].choose(random).unwrap() };
    }

    /// Whether each master notifies of each change.
    pub fn always_notifies(&self) -> bool {
        let is_old = |(kind, _): &(Kind, i64)| *kind == Kind::Redis5;
        self.lost_pushes == 0.0 && !self.untracked.contains(&true) && !self.masters.iter().any(is_old)
    }

    /// Whether the only fault is a busy machine.
    pub const fn is_machine_busy(&self) -> bool {
        self.tick > 0
    }

    /// Scenario: a minority of masters goes down periodically, while other clients release the locks.
    fn draw_restarts(&mut self, random: &mut StdRng) {
        self.use_fast_network(random);
        self.ttl_ms = self.ttl_ms.max(8000);
        (self.extends, self.renews) = (0.0, 0.0);
        for master in (0..(self.masters.len() - 1) / 2).flat_map(|master| [master; 3]) {
            let (at, duration) = (random.random_range(0..self.end), log_uniform(random, 500, 5000) * MS);
            self.faults.push((at, Fault::Kill { master, duration, loses_data: false }));
        }
        // With higher latency, the backfill of a recovered master is more likely to race with the release.
        if self.seed >= FIRST_SMALL_SEED && random.random_bool(0.5) {
            self.delays.iter_mut().flatten().for_each(|delay| *delay = random.random_range(5 * MS..=12 * MS));
            (self.jitter, self.socket_timeout) = (0, SECOND);
        }
    }

    /// Makes the network reliable and low-latency, with enough time for every operation.
    fn use_fast_network(&mut self, random: &mut StdRng) {
        self.delays.iter_mut().flatten().for_each(|delay| *delay = random.random_range(MS / 20..=MS));
        (self.jitter, self.late_per_mille) = (random.random_range(0..=1), 0);
        (self.max_fragment_bytes, self.send_buffer_bytes) = (usize::MAX, 1 << 16);
        self.ttl_ms = self.ttl_ms.max(log_uniform(random, 500, 4000));
        self.end = (8 * self.ttl_ms * MS).clamp(2 * SECOND, 10 * SECOND);
        self.socket_timeout = log_uniform(random, 200, 1000) * MS;
        self.min_think_time = 20 * MS;
        self.faults.clear();
    }

    /// Scenario: callers wait until a timeout. Their retry delays may be long enough to expose a missed notification.
    fn draw_timeout(&mut self, random: &mut StdRng) {
        if random.random_bool(0.4) {
            self.ttl_ms = self.ttl_ms.max(log_uniform(random, 30, 6000));
            self.attempts = u64::MAX;
            self.retry_delay = log_uniform(random, 5, 2000) * MS;
            self.timeout = Some(log_uniform(random, self.ttl_ms / 2, 6 * self.ttl_ms + 2000) * MS);
            // Callers need time to oversleep, but a turn for each byte would take too long.
            self.max_fragment_bytes = self.max_fragment_bytes.max(8);
            if random.random_bool(0.25) {
                (self.lost_pushes, self.ttl_ms) = (1.0, self.ttl_ms.max(5000));
                self.timeout = Some(2 * self.ttl_ms * MS);
            }
        }
    }
}

/// The names of this many locks.
pub fn resource_names(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|name| format!("lock-{name}").into_bytes()).collect()
}

fn draw_kind(random: &mut StdRng) -> Kind {
    *Kind::ALL.choose(random).unwrap()
}

/// The extremes are as likely as everything between them.
fn draw_clock_rate(random: &mut StdRng) -> i64 {
    let any = random.random_range(-RATE_BOUND_PPM..=RATE_BOUND_PPM);
    *[-RATE_BOUND_PPM, RATE_BOUND_PPM, any, any].choose(random).unwrap()
}

fn draw_client(random: &mut StdRng) -> ClientPlan {
    let sharing = *[Sharing::Loop, Sharing::Own, Sharing::Pool].choose(random).unwrap();
    ClientPlan {
        ppm: draw_clock_rate(random),
        zero: random.random_range(0..1000 * SECOND),
        sharing,
        workers: if sharing == Sharing::Pool {
            random.random_range(1..=4)
        } else {
            *[1, 1, 2, 3, 6].choose(random).unwrap()
        },
    }
}

/// Small and large numbers are equally likely, on a logarithmic scale.
pub fn log_uniform(random: &mut StdRng, low: u64, high: u64) -> u64 {
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let drawn = ((low as f64).ln() + random.random::<f64>() * (high as f64 / low as f64).ln()).exp() as u64;
    drawn.clamp(low, high)
}
