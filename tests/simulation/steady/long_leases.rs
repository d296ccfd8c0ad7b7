//! The refreshes of long leases are optional work, and must not cost any other lease.

use std::time::Duration;

use redlock::clock::Instant;
use redlock::lease::Lease;

use crate::simulation::steady::holder::Holder;
use crate::simulation::time::{MS, SECOND, as_nanos};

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
