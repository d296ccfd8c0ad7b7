//! The plan generated from a seed: masters, clients, network latencies and faults.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redlock::timing::{REPLY_TIMEOUT, STALL_TIMEOUT};

use crate::simulation::faults::{Fault, ViolatedAssumption};
use crate::simulation::scenarios::Scenario;
use crate::simulation::server::master::Kind;
use crate::simulation::time::{MS, Nanos, RATE_BOUND_PPM, SECOND, as_nanos};

/// Most seeds from here on generate small runs, so that many fit in a short time. `make soak` uses such seeds.
pub const FIRST_SMALL_SEED: u64 = 1 << 40;

/// The usual size of a send buffer.
pub const SEND_BUFFER_BYTES: usize = 1 << 16;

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

#[derive(Debug, Clone)]
pub struct MasterPlan {
    pub kind: Kind,
    /// The rate error of its clock, in parts per million.
    pub ppm: i64,
}

/// A process, and its callers.
#[derive(Debug, Clone)]
pub struct ClientPlan {
    /// The rate error of its clock, in parts per million.
    pub ppm: i64,
    /// What its clock reads at the start.
    pub zero: Nanos,
    pub sharing: Sharing,
    pub workers: usize,
}

/// Everything that is decided before the run starts.
#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub scenario: Scenario,
    pub masters: Vec<MasterPlan>,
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
    /// Whether the masters deny `INFO`.
    pub hides_identities: bool,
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
    /// The fraction of callers that want a fencing token.
    pub fenced: f64,
    /// The fraction of callers that lock several resources together.
    pub multi_resource: f64,
    /// The fraction of holders that extend explicitly, and the fraction that use automatic renewal.
    pub extends: f64,
    pub renews: f64,
    /// The fraction of locks without renewal that another client extends by value, if they are extended at all.
    pub extended_by_others: f64,
    /// The fraction of renewed leases for which `owned()` is called periodically.
    pub monitored: f64,
    /// The fraction of extensions that request a different TTL.
    pub mixes_ttls: f64,
    /// The fraction of extensions of renewed leases whose caller stops reading replies, like a blocked event loop.
    pub blocked_extensions: f64,
    /// The fraction of calls that are canceled, unless the run is fault-free.
    pub cancels: f64,
    pub ttl_ms: u64,
    pub attempts: u64,
    pub retry_delay: Nanos,
    /// The acquisition timeout. If set, `attempts` does not apply.
    pub timeout: Option<Nanos>,
    pub socket_timeout: Nanos,
    /// A caller's minimum delay between two locks.
    pub min_think_time: Nanos,
    /// No operation begins after this time, or after this many operations.
    pub end: Nanos,
    pub operations: usize,
    pub faults: Vec<(Nanos, Fault)>,
    pub violated_assumption: Option<ViolatedAssumption>,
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

    /// Generates the plan for `seed`, independently of the mutant. Reordering any two draws changes every run.
    pub fn new(seed: u64, violated_assumption: Option<ViolatedAssumption>) -> Self {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut plan = Self::draw_basics(seed, random);
        if plan.is_small() {
            plan.shrink(random);
        }
        plan.draw_delays(random);
        plan.draw_timeout(random);

        if let Some(assumption) = violated_assumption {
            plan.violate_assumption(assumption, random);
        } else if random.random_bool(0.8) {
            plan.draw_faults(random);
        }
        plan.mixes_ttls = plan.mixes_ttls.max(one_of(random, &[0.0, 0.0, 0.5]));

        if plan.assumptions_hold() {
            if !plan.faults.is_empty() && random.random_bool(0.15) {
                plan.freeze_all_masters(random);
            }
            let scenario = plan.choose_scenario(random);
            plan.apply_scenario(scenario, random);
        }
        if plan.is_small()
            && let Some(timeout) = plan.timeout
        {
            plan.retry_delay = plan.retry_delay.max(timeout / 10);
        }
        if plan.assumptions_hold() && plan.scenario != Scenario::SimultaneousCallers {
            plan.draw_lock_kinds(random);
        }
        plan
    }

    /// Draws a fault-free plan for plain locks, without latencies.
    fn draw_basics(seed: u64, random: &mut StdRng) -> Self {
        let masters: Vec<_> = (0..random.random_range(1..=7)).map(|_| draw_master(random)).collect();
        let untracked = masters.iter().map(|_| random.random_bool(0.1)).collect();
        let clients = (0..random.random_range(2..=6)).map(|_| draw_client(random)).collect();
        let ttl_ms = log_uniform(random, 30, 4000);
        Self {
            seed,
            scenario: Scenario::Random,
            masters,
            clients,
            delays: Vec::new(),
            jitter: random.random_range(0..=5),
            late_per_mille: 0,
            max_fragment_bytes: if random.random_bool(0.2) { random.random_range(1..=9) } else { usize::MAX },
            send_buffer_bytes: if random.random_bool(0.1) { random.random_range(20..=200) } else { SEND_BUFFER_BYTES },
            has_spurious_pushes: random.random_bool(0.2),
            untracked,
            hides_identities: false,
            lost_pushes: one_of(random, &[0.0, 0.0, 0.1, 0.5, 1.0]),
            late_pushes: 0.1,
            resources: random.random_range(1..=3),
            is_semaphore: false,
            readers: 0.0,
            short_timeouts: 0.0,
            min_holds: 0.0,
            fenced: one_of(random, &[0.0, 0.0, 0.5, 1.0]),
            multi_resource: one_of(random, &[0.0, 0.0, 0.5]),
            extends: one_of(random, &[0.0, 0.6]),
            renews: one_of(random, &[0.0, 0.0, 0.5]),
            extended_by_others: one_of(random, &[0.0, 0.5]),
            monitored: one_of(random, &[0.0, 0.5]),
            mixes_ttls: 0.0,
            blocked_extensions: 0.0,
            cancels: one_of(random, &[0.05, 0.05, 0.3]),
            ttl_ms,
            attempts: log_uniform(random, 1, 20),
            retry_delay: log_uniform(random, 2, 200) * MS,
            timeout: None,
            socket_timeout: match log_uniform(random, 20, 1000) {
                250..700 => as_nanos(REPLY_TIMEOUT),
                other => other * MS,
            },
            min_think_time: 1000,
            end: run_length(ttl_ms),
            operations: random.random_range(15..=45),
            faults: Vec::new(),
            violated_assumption: None,
            tick: 0,
        }
    }

    /// Usually picks fewer callers, fewer operations and larger fragments.
    fn shrink(&mut self, random: &mut StdRng) {
        self.max_fragment_bytes = self.max_fragment_bytes.saturating_mul(random.random_range(1..=30));
        if self.has_tiny_fragments() {
            self.operations = 3;
            self.attempts = self.attempts.min(3);
        } else if random.random_bool(0.01) {
            return;
        }
        self.operations = self.operations.min(random.random_range(3..=7));
        self.clients.truncate(random.random_range(2..=3));
        for client in &mut self.clients {
            client.workers = client.workers.min(random.random_range(1..=3));
        }
        if random.random_bool(0.7) {
            self.masters.truncate(3);
        }
    }

    pub const fn is_small(&self) -> bool {
        self.seed >= FIRST_SMALL_SEED
    }

    /// Whether one script takes hundreds of events to arrive. Such runs dominate the total time.
    pub const fn has_tiny_fragments(&self) -> bool {
        self.max_fragment_bytes < 10
    }

    pub const fn assumptions_hold(&self) -> bool {
        self.violated_assumption.is_none()
    }

    /// Whether the run is fault-free.
    pub fn is_fault_free(&self) -> bool {
        self.faults.is_empty() && self.late_per_mille == 0 && self.assumptions_hold()
    }

    /// Whether send buffers are so small that decisions may be written much later.
    pub const fn has_small_send_buffer(&self) -> bool {
        self.send_buffer_bytes < 1024
    }

    /// The longest delay of a packet that is not late, with 2 ms for the gaps between fragments.
    pub fn longest_delay(&self) -> Nanos {
        let longest = self.delays.iter().flatten().max().copied().unwrap_or(0);
        longest * (self.jitter + 1) + 2 * MS
    }

    pub fn draw_delays(&mut self, random: &mut StdRng) {
        let most = log_uniform(random, 50, 15_000) * 1000;
        let mut row = || (0..self.masters.len()).map(|_| random.random_range(most / 4..=most)).collect();
        self.delays = (0..self.clients.len()).map(|_| row()).collect();
    }

    /// Draws the features that callers use besides plain locks.
    fn draw_lock_kinds(&mut self, random: &mut StdRng) {
        if !matches!(self.scenario, Scenario::HighLatency | Scenario::ReleaseByOthers) {
            if random.random_bool(0.2) {
                self.is_semaphore = true;
                self.resources = self.resources.max(2);
            }
            let fractions = if self.scenario == Scenario::IdleRestarts { [0.5, 1.0, 1.0] } else { [0.0, 0.0, 0.5] };
            self.short_timeouts = one_of(random, &fractions);
            if self.scenario != Scenario::Overload {
                self.min_holds = one_of(random, &[0.0, 0.0, 0.5]);
            }
        }
        if !self.is_semaphore {
            self.readers = one_of(random, &[0.0, 0.0, 0.0, 0.5, 0.8]);
        }
        if self.suits_busy_readers() {
            self.apply_scenario(Scenario::BusyReaders, random);
        }
    }

    /// Whether each master notifies of each change.
    pub fn always_notifies(&self) -> bool {
        let all_speak_resp3 = self.masters.iter().all(|master| master.kind != Kind::Redis5);
        self.lost_pushes == 0.0 && !self.untracked.contains(&true) && all_speak_resp3
    }

    /// Sometimes lets callers wait until a timeout, with retry delays long enough to expose a missed notification.
    fn draw_timeout(&mut self, random: &mut StdRng) {
        if !random.random_bool(0.4) {
            return;
        }
        self.ttl_ms = self.ttl_ms.max(log_uniform(random, 30, 6000));
        self.retry_delay = log_uniform(random, 5, 2000) * MS;
        self.timeout = Some(log_uniform(random, self.ttl_ms / 2, 6 * self.ttl_ms + 2000) * MS);
        // These runs are long, so a turn for each byte would take too much time.
        self.max_fragment_bytes = self.max_fragment_bytes.max(8);
        if random.random_bool(0.25) {
            self.lost_pushes = 1.0;
            self.ttl_ms = self.ttl_ms.max(5000);
            self.timeout = Some(2 * self.ttl_ms * MS);
        }
    }
}

/// The names of this many locks.
pub fn resource_names(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|name| format!("lock-{name}").into_bytes()).collect()
}

/// For how long operations may begin: long enough for several locks to expire.
pub fn run_length(ttl_ms: u64) -> Nanos {
    (8 * ttl_ms * MS).clamp(2 * SECOND, 10 * SECOND)
}

pub fn draw_master(random: &mut StdRng) -> MasterPlan {
    MasterPlan { kind: one_of(random, &Kind::ALL), ppm: draw_clock_rate(random) }
}

/// The extremes are as likely as everything between them.
fn draw_clock_rate(random: &mut StdRng) -> i64 {
    let any = random.random_range(-RATE_BOUND_PPM..=RATE_BOUND_PPM);
    one_of(random, &[-RATE_BOUND_PPM, RATE_BOUND_PPM, any, any])
}

pub fn draw_client(random: &mut StdRng) -> ClientPlan {
    let sharing = one_of(random, &[Sharing::Loop, Sharing::Own, Sharing::Pool]);
    ClientPlan {
        ppm: draw_clock_rate(random),
        zero: random.random_range(0..1000 * SECOND),
        sharing,
        workers: if sharing == Sharing::Pool { random.random_range(1..=4) } else { one_of(random, &[1, 1, 2, 3, 6]) },
    }
}

/// Small and large numbers are equally likely, on a logarithmic scale.
pub fn log_uniform(random: &mut StdRng, low: u64, high: u64) -> u64 {
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let drawn = ((low as f64).ln() + random.random::<f64>() * (high as f64 / low as f64).ln()).exp() as u64;
    drawn.clamp(low, high)
}

/// Draws one of `choices`. Repeat a choice to make it more likely.
pub fn one_of<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(random).unwrap()
}

/// Returns `true` with this probability. Draws nothing for a feature that is switched off.
pub fn chance(random: &mut StdRng, probability: f64) -> bool {
    probability > 0.0 && random.random_bool(probability)
}
