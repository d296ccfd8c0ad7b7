//! A lock on thousands of names is renewed in batches, which must neither look like a hang nor hide one.

use crate::simulation::steady::holder::Holder;
use crate::simulation::time::{MS, Nanos, SECOND};

const ROUND_TRIP: Nanos = 90 * MS;
/// Shortly before the first renewal, which takes nine round trips.
const BEFORE_RENEWAL: Nanos = 9600 * MS;

fn holder_of_many_names(servers: usize) -> Holder {
    let mut holder = Holder::new(servers);
    holder.hold(1, 9000, 30);
    holder.set_round_trip(ROUND_TRIP);
    holder.network.run_until(BEFORE_RENEWAL);
    holder
}

/// Returns the warnings of an extension that are logged until the time is `end`.
fn warnings_until(holder: &mut Holder, end: Nanos) -> Vec<String> {
    holder.network.run_until(end);
    holder.take_log().into_iter().filter(|message| message.contains("still waiting to extend")).collect()
}

#[test]
fn answered_batches_cause_no_warning() {
    for (servers, is_minority_hung) in [(1, false), (3, true)] {
        let mut holder = holder_of_many_names(servers);
        holder.network.servers[0].unreachable_from = is_minority_hung.then_some(0);
        assert_eq!(warnings_until(&mut holder, 12 * SECOND), [""; 0]);
        assert!(holder.last_lease().expires_at().since_zero().as_secs() > 30, "not renewed");
    }
}

#[test]
fn hang_is_logged_within_a_second() {
    for hangs_at in [BEFORE_RENEWAL, BEFORE_RENEWAL + 500 * MS] {
        let mut holder = holder_of_many_names(1);
        assert_eq!(warnings_until(&mut holder, hangs_at), [""; 0]);
        holder.network.servers[0].frozen_until = hangs_at + 4 * SECOND;
        assert_eq!(warnings_until(&mut holder, hangs_at + SECOND).len(), 1);
    }
}

#[test]
fn warning_names_only_hung_servers() {
    let mut holder = holder_of_many_names(3);
    for server in &mut holder.network.servers[1..] {
        server.frozen_until = BEFORE_RENEWAL + 4 * SECOND;
    }
    let warnings = warnings_until(&mut holder, BEFORE_RENEWAL + SECOND);
    let servers: Vec<_> = warnings.iter().map(|message| message.split(' ').nth(2).unwrap()).collect();
    assert_eq!(servers, ["master:1/0", "master:2/0"]);
}

/// A larger batch would delay the renewal of a short lease on the same connection.
#[test]
fn batches_stay_small_even_after_stall() {
    let mut holder = holder_of_many_names(1);
    holder.network.servers[0].frozen_until = BEFORE_RENEWAL + 4 * SECOND;
    assert!((1000..=1010).contains(&holder.largest_burst(ROUND_TRIP / 2, 28 * SECOND)));
    assert!(holder.last_lease().expires_at().since_zero().as_secs() > 45, "not renewed twice");
}
