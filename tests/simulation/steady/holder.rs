//! A client that renews many leases, for the tests of how their renewals affect each other.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use redlock::engine::renew::run_renewals;
use redlock::engine::request::Target;
use redlock::engine::shared_lease::{Listener, SharedLease};
use redlock::lease::{Lease, Reason, Ttl};
use tokio::sync::{SetOnce, oneshot};

use crate::simulation::acquire::acquire;
use crate::simulation::steady::network::Network;
use crate::simulation::steady::request;
use crate::simulation::time::{MS, Nanos, SECOND};

struct Unheard;

impl Listener for Unheard {
    fn on_extension_attempt(&self, _: bool, _: Duration) {}

    fn on_lost(&self, _: Reason) {}

    fn on_renewal_due(&self, _: Ttl) {}

    fn on_log_event(&self) {}
}

/// One client that renews leases, and its servers.
pub struct Holder {
    pub network: Network,
    pub leases: Vec<Arc<SetOnce<SharedLease>>>,
}

impl Holder {
    pub fn new(servers: usize) -> Self {
        Self::on(Network::new(1, servers, MS, true))
    }

    pub fn on(mut network: Network) -> Self {
        network.add_client(0);
        Self { network, leases: Vec::new() }
    }

    /// Starts to acquire and renew `count` leases, each on this many `names`.
    pub fn hold(&mut self, count: usize, names: usize, ttl_seconds: u64) {
        for _ in 0..count {
            let names = (0..names).map(|name| format!("r{}:{name}", self.leases.len()).into_bytes()).collect();
            self.hold_names(names, ttl_seconds);
        }
    }

    /// Starts to acquire and renew one lease.
    pub fn hold_names(&mut self, names: Vec<Vec<u8>>, ttl_seconds: u64) {
        let request = request(Target::All(names), self.network.master_count(), ttl_seconds * 1000, Duration::MAX);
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

    /// Lets the acquisitions finish, and then moves the servers away.
    pub fn set_round_trip(&mut self, round_trip: Nanos) {
        self.network.run_until(SECOND / 2);
        for server in &mut self.network.servers {
            server.delay = round_trip / 2;
        }
    }

    pub fn last_lease(&self) -> Lease {
        self.leases.last().unwrap().get().unwrap().with(|state| state.clone())
    }

    /// Returns the first name of each lease that is lost.
    pub fn lost_names(&self) -> Vec<&[u8]> {
        let leases = self.leases.iter().map(|lease| lease.get().unwrap());
        let lost = leases.filter(|lease| lease.with(|state| state.loss().is_some()));
        lost.map(|lease| &lease.lock_state().resources[0][..]).collect()
    }

    /// Returns the messages that were logged since the last call.
    pub fn take_log(&self) -> Vec<String> {
        self.network.event_logs[0].drain().into_iter().map(|event| event.message).collect()
    }

    /// Returns the most commands that the servers run in one round trip, until the time is `end`.
    pub fn largest_burst(&mut self, round_trip: Nanos, end: Nanos) -> u64 {
        let count_until = |step| {
            self.network.run_until(step * round_trip);
            std::mem::take(&mut self.network.commands)
        };
        (0..=end / round_trip).map(count_until).skip(usize::try_from(SECOND / round_trip).unwrap()).max().unwrap()
    }
}
