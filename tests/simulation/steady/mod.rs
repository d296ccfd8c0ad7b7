//! The steady-state scenario: clients loop on one lock, first without a fault and then with one.
//!
//! The other scenarios check each call. This one checks what only shows over many calls, with three rules that compare
//! the two runs of a seed: no client starves, throughput holds up, and the cost per acquisition stays bounded. In
//! addition, no lock may have two holders, and the first client's lease on another lock must survive the fault.

mod busy;
mod cluster;
mod holder;
mod hung_shard;
mod long_leases;
mod many_names;
mod network;

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redlock::engine::release::{Subject, release};
use redlock::engine::request::{Held, Request, Retry, Role, Target};
use redlock::engine::shared_lease::{Listener, SharedLease};
use redlock::engine::{SessionContext, renew};
use redlock::lease::{Lease, Reason, Ttl};
use redlock::quorum::majority;
use strum::{EnumIter, IntoEnumIterator};
use tokio::sync::oneshot;

use crate::simulation::acquire::acquire;
use crate::simulation::client::driver::drift_ms;
use crate::simulation::host::lock;
use crate::simulation::plan::{log_uniform, one_of};
use crate::simulation::server::master::OOM;
use crate::simulation::steady::network::Network;
use crate::simulation::time::{MS, Nanos, SECOND, as_nanos};

/// When the fault is present, unless it is a short one.
const FAULT: Range<Nanos> = SECOND..6 * SECOND;
/// When a short fault ends.
const SHORT_FAULT_END: Nanos = 1800 * MS;

/// The TTL of the lease. It is shorter than the time for which a waiting call can defer a timeout.
const LEASE_TTL: Ttl = Ttl { ms: 3000, drift_ms: drift_ms(3000) };

/// A period of measurement, and its limits as multiples of the fault-free run.
struct Window {
    name: &'static str,
    time: Range<Nanos>,
    min_throughput: f64,
    max_cost: f64,
}

/// The limits leave room for chance: the order of readers and writers alone changes throughput by a third.
const WINDOWS: [Window; 2] = [
    Window { name: "during the fault", time: 3 * SECOND..FAULT.end, min_throughput: 0.4, max_cost: 5.0 },
    Window { name: "after the fault", time: 8 * SECOND..11 * SECOND, min_throughput: 0.5, max_cost: 1.5 },
];

/// The fewest acquisitions that any one client may get, as a multiple of its number in the fault-free run. Tuned: one
/// client's count varies more than the total, so this is below the limits for throughput.
const MIN_SHARE: f64 = 0.3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumIter)]
enum Lock {
    Mutex,
    /// A semaphore with fewer permits than callers.
    FullSemaphore,
    /// A semaphore with many more permits than callers.
    LargeSemaphore,
    /// Every other client is a reader.
    ReadWrite,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumIter)]
enum SteadyFault {
    SlowMinority,
    FrozenMinority,
    DiskFullMinority,
    /// The first client cannot reach one server. It is the only writer, and the other clients are readers.
    Partition,
    /// A short fault: all open connections are dropped silently, and new ones work.
    DroppedConnections,
    /// Each client lists the servers in another order, for the whole run.
    ServerOrder,
    /// A short fault on all servers.
    OutOfMemory,
    DeniedWakeKeys,
    /// A short fault: one client keeps the lock, or every permit, until [`SHORT_FAULT_END`].
    SlowTurn,
    /// More calls arrive than the lock can serve, each with a timeout.
    OverloadWithTimeouts,
    /// The same, but the callers cancel instead, as with `asyncio.wait_for`.
    OverloadWithCancellations,
}

impl SteadyFault {
    const fn needs_several_servers(self) -> bool {
        matches!(
            self,
            Self::SlowMinority | Self::FrozenMinority | Self::DiskFullMinority | Self::Partition | Self::ServerOrder
        )
    }

    const fn is_overload(self) -> bool {
        matches!(self, Self::OverloadWithTimeouts | Self::OverloadWithCancellations)
    }
}

/// The parameters of one seed.
#[derive(Debug, Clone, Copy)]
pub struct SteadyPlan {
    seed: u64,
    fault: SteadyFault,
    lock: Lock,
    has_tracking: bool,
    servers: usize,
    /// The server that a fault of a minority affects.
    victim: usize,
    clients: usize,
    callers_per_client: usize,
    round_trip: Nanos,
    /// The mean duration of a block.
    block: Nanos,
}

/// What happened within one [`Window`].
#[derive(Debug, Clone)]
struct Counts {
    /// Indexed by client.
    acquisitions: Vec<u64>,
    commands: u64,
    /// Whether the first client still had its lease at the end.
    has_lease: bool,
    /// Describes the first lock with two holders since the start of the run, if any.
    two_holders: Option<String>,
}

impl Counts {
    fn throughput(&self) -> f64 {
        self.acquisitions.iter().sum::<u64>().max(1) as f64
    }

    fn cost(&self) -> f64 {
        self.commands as f64 / self.throughput()
    }
}

impl Window {
    /// Describes each rule that the runs without and with the fault violate.
    fn compare(&self, normal: &Counts, faulty: &Counts) -> Vec<String> {
        let by_client = faulty.acquisitions.iter().zip(&normal.acquisitions);
        let share = by_client.map(|(&faulty, &normal)| faulty as f64 / normal as f64).fold(f64::INFINITY, f64::min);
        let throughput = faulty.throughput() / normal.throughput();
        let cost = faulty.cost() / normal.cost();

        let mut violations = Vec::new();
        violations.extend(normal.two_holders.iter().chain(&faulty.two_holders).cloned());
        if !faulty.has_lease {
            violations.push("the lease is lost".to_owned());
        }
        if share < MIN_SHARE || normal.acquisitions.contains(&0) {
            violations.push(format!("share is {share:.2} times normal"));
        }
        if throughput < self.min_throughput {
            violations.push(format!("throughput is {throughput:.2} times normal"));
        }
        if cost > self.max_cost {
            violations.push(format!("cost is {cost:.2} times normal"));
        }
        violations
    }
}

/// The check of mutual exclusion. The TTL outlasts the run, so a caller holds its lock throughout its block.
///
/// The check exempts the first client's lease, which has no rival, and canceled calls, which run no block.
#[derive(Default)]
struct Holders {
    /// Whether each holder is a reader, by lock or permit and then by lock value.
    by_resource: BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, bool>>,
    /// Describes the first time that a lock had two holders.
    first_conflict: Option<String>,
}

impl Holders {
    fn enter(&mut self, target: &Target, held: &Held) {
        let resource = &held.lock_state.resources[0];
        assert!(target.names().contains(resource), "{} was not requested", resource.escape_ascii());
        let is_reader = target.role() == Some(Role::Reader);
        let holders = self.by_resource.entry(resource.clone()).or_default();
        if let Some((rival, _)) = holders.iter().find(|&(_, &other_is_reader)| !(is_reader && other_is_reader)) {
            let [name, rival, lock_value] =
                [resource, rival, &held.lock_state.lock_value].map(|bytes| bytes.escape_ascii());
            self.first_conflict
                .get_or_insert_with(|| format!("{name} had two holders, with values {rival} and {lock_value}"));
        }
        holders.insert(held.lock_state.lock_value.clone(), is_reader);
    }

    fn exit(&mut self, held: &Held) {
        self.by_resource.get_mut(&held.lock_state.resources[0]).unwrap().remove(&held.lock_state.lock_value);
    }
}

impl SteadyPlan {
    /// This many consecutive seeds cover every combination of fault, lock and tracking.
    pub fn combination_count() -> u64 {
        Self::combinations().len() as u64
    }

    fn combinations() -> Vec<(SteadyFault, Lock, bool)> {
        let mut combinations = Vec::new();
        for has_tracking in [true, false] {
            for lock in Lock::iter() {
                combinations.extend(SteadyFault::iter().map(|fault| (fault, lock, has_tracking)));
            }
        }
        combinations
    }

    pub fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let index = usize::try_from(seed % Self::combination_count()).unwrap();
        let (fault, lock, has_tracking) = Self::combinations()[index];
        let servers = if fault.needs_several_servers() { 3 } else { one_of(&mut random, &[1, 3]) };
        // Limit (design.md): among exclusive waiters, a client that reaches fewer servers gets fewer turns.
        let lock = if fault == SteadyFault::Partition { Lock::ReadWrite } else { lock };
        // Where many calls run at once, a long round trip keeps their number, and so the cost of a run, small.
        let is_crowded = lock == Lock::LargeSemaphore || fault.is_overload();
        let round_trip = if is_crowded { 40 * MS } else { log_uniform(&mut random, 2 * MS, 20 * MS) };
        let (clients, callers_per_client) = match lock {
            Lock::LargeSemaphore => (2, 6),
            _ if is_crowded => (2, 1),
            _ => (random.random_range(4..=6), random.random_range(1..=2)),
        };
        let victim = random.random_range(0..servers);
        let block = log_uniform(&mut random, 3 * MS, 20 * MS);
        Self { seed, fault, lock, has_tracking, servers, victim, clients, callers_per_client, round_trip, block }
    }

    /// Runs the scenario with and without its fault, and describes each violated rule.
    pub fn violations(self) -> Vec<String> {
        let replay = format!("STEADY_SEED={} STEADY_SEEDS=1 cargo test --test simulation steady_state", self.seed);
        let mut violations = Vec::new();
        for ((window, normal), faulty) in WINDOWS.iter().zip(self.run(None)).zip(self.run(Some(self.fault))) {
            for violation in window.compare(&normal, &faulty) {
                let details = format!("{self:?}, {faulty:?}");
                violations.push(format!("{violation} (measured {}): {details}\nreplay: {replay}", window.name));
            }
        }
        violations
    }

    fn run(self, fault: Option<SteadyFault>) -> [Counts; 2] {
        let mut network = Network::new(self.seed, self.servers, self.round_trip / 2, self.has_tracking);
        let holders = Arc::<Mutex<Holders>>::default();
        let mut clients = Vec::new();
        for index in 0..self.clients {
            let session = network.add_client(if fault == Some(SteadyFault::ServerOrder) { index } else { 0 });
            let client = Arc::new(Client {
                scenario: self,
                fault,
                index,
                acquisitions: 0.into(),
                has_lease: false.into(),
                holders: Arc::clone(&holders),
            });
            if index == 0 {
                session.spawn(|context| Arc::clone(&client).hold_lease(context));
            }
            session.spawn(|context| Arc::clone(&client).run(Arc::new(context)));
            clients.push(client);
        }
        let measure = |network: &mut Network, window: &Window| {
            let mut count_until = |end| {
                network.run_until(end);
                let acquisitions = clients.iter().map(|each| each.acquisitions.swap(0, Ordering::Relaxed)).collect();
                let has_lease = clients[0].has_lease.load(Ordering::Relaxed);
                Counts {
                    acquisitions,
                    commands: std::mem::take(&mut network.commands),
                    has_lease,
                    two_holders: lock(&holders).first_conflict.clone(),
                }
            };
            count_until(window.time.start);
            count_until(window.time.end)
        };
        network.run_until(FAULT.start);
        self.set_fault(&mut network, fault);
        network.run_until(SHORT_FAULT_END);
        if fault == Some(SteadyFault::OutOfMemory) {
            self.set_fault(&mut network, None);
        }
        let during = measure(&mut network, &WINDOWS[0]);
        self.set_fault(&mut network, None);
        [during, measure(&mut network, &WINDOWS[1])]
    }

    fn set_fault(self, network: &mut Network, fault: Option<SteadyFault>) {
        for server in &mut network.servers {
            server.master.write_rejection = (fault == Some(SteadyFault::OutOfMemory)).then_some(OOM);
            server.master.denies_wake_keys = fault == Some(SteadyFault::DeniedWakeKeys);
        }
        let victim = &mut network.servers[self.victim];
        victim.delay = if fault == Some(SteadyFault::SlowMinority) { 100 * MS } else { self.round_trip / 2 };
        victim.frozen_until = if fault == Some(SteadyFault::FrozenMinority) { FAULT.end } else { 0 };
        victim.is_disk_full = fault == Some(SteadyFault::DiskFullMinority);
        victim.unreachable_from = (fault == Some(SteadyFault::Partition)).then_some(0);
        if fault == Some(SteadyFault::DroppedConnections) {
            network.drop_connections();
        }
    }

    const fn permits(self) -> usize {
        match self.lock {
            Lock::Mutex | Lock::ReadWrite => 1,
            Lock::FullSemaphore => 2,
            Lock::LargeSemaphore => 32,
        }
    }
}

/// One process in one run.
struct Client {
    scenario: SteadyPlan,
    fault: Option<SteadyFault>,
    index: usize,
    acquisitions: AtomicU64,
    has_lease: AtomicBool,
    /// Shared by all clients.
    holders: Arc<Mutex<Holders>>,
}

impl Listener for Client {
    fn on_extension_attempt(&self, _: bool, _: Duration) {}

    fn on_lost(&self, _: Reason) {
        self.has_lease.store(false, Ordering::Relaxed);
    }

    fn on_renewal_due(&self, _: Ttl) {}

    fn on_log_event(&self) {}
}

impl Client {
    /// Acquires a lease on another lock, and renews it over the connections that the callers keep busy.
    async fn hold_lease(self: Arc<Self>, context: SessionContext) {
        let request = Request {
            target: Target::All(vec![b"leased".to_vec()]),
            ttl_ms: LEASE_TTL.ms,
            drift_ms: LEASE_TTL.drift_ms,
            ..self.request(Duration::MAX)
        };
        let (_cancel, canceled) = oneshot::channel();
        let held = acquire(&context, &request, canceled.fuse()).await.unwrap();
        self.has_lease.store(true, Ordering::Relaxed);
        let lease = SharedLease::new(held.lock_state, request.quorum, Lease::new(LEASE_TTL, held.expires_at), self);
        lease.start_renewal(context.handle().now(), None);
        renew::run_renewals(&context, &lease).await;
    }

    fn role(&self) -> Role {
        let is_writer =
            if self.scenario.fault == SteadyFault::Partition { self.index == 0 } else { self.index.is_multiple_of(2) };
        if is_writer { Role::Writer } else { Role::Reader }
    }

    /// Starts the callers that loop, and then the additional calls that the fault needs.
    async fn run(self: Arc<Self>, context: Arc<SessionContext>) {
        let SteadyPlan { callers_per_client, round_trip, .. } = self.scenario;
        let spawn = |calls: u64, hold_until: Nanos| {
            let client = Arc::clone(&self);
            let own = Arc::clone(&context);
            context.handle().spawn(async move {
                for _ in 0..calls {
                    client.call(&own, hold_until).await;
                }
            });
        };
        for _ in 0..callers_per_client {
            spawn(u64::MAX, 0);
        }
        context.handle().sleep(Duration::from_nanos(FAULT.start)).await;
        if self.fault == Some(SteadyFault::SlowTurn) && self.index == 0 {
            for _ in 0..self.scenario.permits() {
                spawn(1, SHORT_FAULT_END);
            }
        }
        while self.overload(&context).is_some() {
            spawn(1, 0);
            context.handle().sleep(around(round_trip / 3, &context)).await;
        }
    }

    /// Returns the fault if it is an overload that is present now.
    fn overload(&self, context: &SessionContext) -> Option<SteadyFault> {
        self.fault.filter(|fault| fault.is_overload() && FAULT.contains(&now(context)))
    }

    /// Acquires the lock, runs a block that lasts at least until `hold_until`, and releases the lock.
    async fn call(&self, context: &SessionContext, hold_until: Nanos) {
        const PATIENCE: Duration = Duration::from_millis(300);
        let (timeout, cancel_after) = match self.overload(context) {
            Some(SteadyFault::OverloadWithTimeouts) => (PATIENCE, Duration::MAX),
            Some(_) => (Duration::MAX, PATIENCE),
            None => (Duration::MAX, Duration::MAX),
        };
        let request = self.request(timeout);
        let (cancel, canceled) = oneshot::channel();
        let call = pin!(acquire(context, &request, canceled.fuse()));
        let result = match select(call, context.handle().sleep(cancel_after)).await {
            Either::Left((Ok(held), _)) => {
                self.acquisitions.fetch_add(1, Ordering::Relaxed);
                lock(&self.holders).enter(&request.target, &held);
                let least = Duration::from_nanos(hold_until.saturating_sub(now(context)));
                context.handle().sleep(around(self.scenario.block, context).max(least)).await;
                lock(&self.holders).exit(&held);
                Ok(held)
            }
            Either::Left((failure, _)) => failure,
            Either::Right(((), call)) => {
                _ = cancel.send(());
                call.await
            }
        };
        if let Ok(held) = result {
            release(context, &held.lock_state, Subject::Lock).await;
        }
    }

    fn request(&self, timeout: Duration) -> Request {
        let names: Vec<_> = (0..self.scenario.permits()).map(|permit| format!("r{permit}").into_bytes()).collect();
        let target = match self.scenario.lock {
            Lock::Mutex => Target::All(names),
            Lock::FullSemaphore | Lock::LargeSemaphore => Target::Any(names.into()),
            Lock::ReadWrite => Target::Side(names.concat(), self.role()),
        };
        request(target, self.scenario.servers, 30_000, timeout)
    }
}

fn request(target: Target, servers: usize, ttl_ms: u64, timeout: Duration) -> Request {
    Request {
        target,
        ttl_ms,
        drift_ms: drift_ms(ttl_ms),
        quorum: majority(servers),
        retry: Retry::Until(timeout),
        retry_delay: Duration::from_millis(200),
        retries_if_denied: false,
        min_hold: Duration::ZERO,
        script: Arc::default(),
        holder: Vec::new(),
        fencing: false,
        progress: Arc::default(),
    }
}

fn now(context: &SessionContext) -> Nanos {
    as_nanos(context.handle().now().since_zero())
}

/// Returns a random duration with this mean.
fn around(mean: Nanos, context: &SessionContext) -> Duration {
    Duration::from_nanos(context.handle().with_random(|random| random.random_range(0..=2 * mean)))
}

#[test]
fn degraded_run_violates_the_rules() {
    let normal = Counts { acquisitions: vec![50, 50], commands: 400, has_lease: true, two_holders: None };
    let degraded = Counts { acquisitions: vec![9, 1], has_lease: false, ..normal.clone() };
    for window in &WINDOWS {
        assert!(window.compare(&normal, &normal).is_empty());
        assert_eq!(
            window.compare(&normal, &degraded),
            [
                "the lease is lost",
                "share is 0.02 times normal",
                "throughput is 0.10 times normal",
                "cost is 10.00 times normal"
            ]
        );
    }
}

#[cfg(feature = "mutants")]
#[test]
fn mutant_leads_to_two_holders() {
    redlock::mutants::activate(Some(redlock::mutants::Mutant::UnlockWithoutCompare));
    let mut violations = (0..SteadyPlan::combination_count()).flat_map(|seed| SteadyPlan::new(seed).violations());
    let has_two_holders = violations.any(|violation| violation.contains("two holders"));
    redlock::mutants::activate(None);
    assert!(has_two_holders);
}
