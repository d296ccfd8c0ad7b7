//! The refreshes of long leases are optional work, and must not cost any other lease.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use redlock::clock::Instant;
use redlock::engine::renew::run_renewals;
use redlock::engine::request::Target;
use redlock::engine::shared_lease::{Listener, SharedLease};
use redlock::lease::{Lease, Reason, Ttl};
use tokio::sync::{SetOnce, oneshot};

use crate::simulation::acquire::acquire;
use crate::simulation::steady::network::Network;
use crate::simulation::steady::request;
use crate::simulation::time::{MS, Nanos, SECOND, as_nanos};

struct Unheard;

impl Listener for Unheard {
    fn on_extension_attempt(&self, _: bool, _: Duration) {}

    fn on_lost(&self, _: Reason) {}

    fn on_renewal_due(&self, _: Ttl) {}

    fn on_log_event(&self) {}
}

/// One client that renews leases, and its servers.
struct Holder {
    network: Network,
    leases: Vec<Arc<SetOnce<SharedLease>>>,
}

impl Holder {
    fn new(servers: usize) -> Self {
        let mut network = Network::new(1, servers, MS, true);
        network.add_client(0);
        Self { network, leases: Vec::new() }
    }

    /// Starts to acquire and renew `count` leases, each on this many `names`.
    fn hold(&mut self, count: usize, names: usize, ttl_seconds: u64) {
        for _ in 0..count {
            let names = (0..names).map(|name| format!("r{}:{name}", self.leases.len()).into_bytes()).collect();
            let request = request(Target::All(names), self.network.servers.len(), ttl_seconds * 1000, Duration::MAX);
            let acquired = Arc::new(SetOnce::new());
            self.leases.push(Arc::clone(&acquired));
            self.network.clients[0].spawn(|context| async move {
                let (_cancel, canceled) = oneshot::channel();
                let held = acquire(&context, &request, canceled.fuse()).await.unwrap();
                let state = Lease::new(Ttl { ms: request.ttl_ms, drift_ms: request.drift_ms }, held.expires_at);
                acquired.set(SharedLease::new(held.lock_state, request.quorum, state, Arc::new(Unheard))).unwrap();
                let lease = acquired.get().unwrap();
                lease.start_renewal(context.handle().now(), None);
                run_renewals(&context, lease).await;
            });
        }
    }

    /// Lets the acquisitions finish, and then moves the servers away.
    fn set_round_trip(&mut self, round_trip: Nanos) {
        self.network.run_until(SECOND / 2);
        for server in &mut self.network.servers {
            server.delay = round_trip / 2;
        }
    }

    fn last_lease(&self) -> Lease {
        self.leases.last().unwrap().get().unwrap().with(|state| state.clone())
    }

    /// Returns the most commands that the servers run in one round trip, until the time is `end`.
    fn largest_burst(&mut self, round_trip: Nanos, end: Nanos) -> u64 {
        let count_until = |step| {
            self.network.run_until(step * round_trip);
            std::mem::take(&mut self.network.commands)
        };
        (0..=end / round_trip).map(count_until).skip(usize::try_from(SECOND / round_trip).unwrap()).max().unwrap()
    }
}

/// With `ttl=40`, the other leases' refreshes become renewals before they get a slot.
#[test]
fn crowd_of_long_leases_does_not_delay_renewal() {
    for (crowd_ttl, ttl) in [(900, 40), (40, 4)] {
        let mut holder = Holder::new(1);
        holder.hold(4000, 1, crowd_ttl);
        holder.hold(1, 1, ttl);
        holder.set_round_trip(400 * MS);
        holder.network.run_until(14 * SECOND);
        let lease = holder.last_lease();
        assert!(lease.expires_at().since_zero().as_secs() > ttl, "the lease with ttl={ttl} was not renewed");
        holder.network.run_until(17 * SECOND);
        assert_eq!(holder.last_lease().loss(), None);
    }
}

#[test]
fn names_are_refreshed_in_batches() {
    for (leases, names) in [(1, 3000), (10, 300)] {
        let mut holder = Holder::new(1);
        holder.hold(leases, names, 900);
        holder.set_round_trip(100 * MS);
        assert!((300..=1010).contains(&holder.largest_burst(100 * MS, 12 * SECOND)));
        assert!(holder.last_lease().expires_at().since_zero().as_secs() >= 900, "not refreshed");
    }
}

/// Without all servers, a round does not wait out a stall.
#[test]
fn each_batch_gets_its_timeout_while_minority_is_down() {
    let mut holder = Holder::new(3);
    holder.hold(4, 1, 2); // its frequent renewals take the probes of the failing server
    holder.hold(1, 2001, 6);
    holder.set_round_trip(300 * MS);
    holder.network.servers[0].unreachable_from = Some(0);
    for now in (1..=11).map(Duration::from_secs) {
        holder.network.run_until(as_nanos(now));
        let remaining = holder.last_lease().remaining(Instant::from_zero(now));
        assert!(remaining > Duration::from_millis(2500), "a renewal has failed: {remaining:?} left after {now:?}");
    }
}

#[test]
fn batches_do_not_cost_short_lease_when_latency_rises() {
    let mut holder = Holder::new(1);
    holder.hold(1, 4001, 3);
    holder.set_round_trip(400 * MS);
    holder.network.run_until(3 * SECOND);
    assert_eq!(holder.last_lease().loss(), None);
}

#[test]
fn abandoned_lease_costs_no_commands() {
    let mut holder = Holder::new(1);
    holder.hold(1, 1, 3600);
    holder.network.run_until(SECOND);
    holder.leases[0].get().unwrap().with(Lease::stop_renewal);
    assert_eq!(holder.largest_burst(SECOND / 2, 30 * SECOND), 0);
}
