//! Model checking of the fencing protocol. Each test explores every state within its bounds, up to [`MAX_STATES`]
//! states. See `docs/internals/fencing-protocol.md`.
//!
//! `LARGE=1` selects larger bounds, which take minutes to check (`make model`).
#![allow(clippy::print_stdout, reason = "a report")]

#[allow(unreachable_pub, reason = "only this test uses these modules")]
mod model {
    pub mod protocol;
}

use std::ops::RangeInclusive;

use model::protocol::{GRANT_ORDER, Protocol, REAL_TIME, Rule, UNIQUE};
use stateright::{Checker, Expectation, HasDiscoveries, Model};

/// The protocol as it is implemented. Any token may be proposed, and the network may do anything.
const fn protocol(attempts: u8, hints: RangeInclusive<u8>) -> Protocol {
    Protocol { attempts, quorum: 2, hints, rule: Rule::Propose, timely: false, forgets: 0 }
}

fn is_large() -> bool {
    std::env::var_os("LARGE").is_some()
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The maximum number of states per check. That many fit in 4 GiB, and take minutes.
const MAX_STATES: usize = 200_000_000;

/// Checks that all properties hold in every state, in breadth-first order.
fn holds(what: &str, model: &Protocol) {
    let checker = model.clone().checker().threads(threads()).target_state_count(MAX_STATES).spawn_bfs().join();
    let is_whole = checker.state_count() < MAX_STATES;
    let which = if is_whole { "all" } else { "the first" };
    println!("model: {what}: holds in {which} {} states ({model:?})", checker.unique_state_count());
    for property in checker.model().properties() {
        match property.expectation {
            // The state may be beyond the limit of the search.
            Expectation::Sometimes if !is_whole => {}
            Expectation::Sometimes => _ = checker.assert_any_discovery(property.name),
            Expectation::Always | Expectation::Eventually => checker.assert_no_discovery(property.name),
        }
    }
}

/// Checks that `property` fails.
fn is_refuted(what: &str, property: &'static str, model: &Protocol) {
    let only = HasDiscoveries::AllOf([property].into());
    let checker = model.clone().checker().threads(threads()).finish_when(only).spawn_bfs().join();
    let states = checker.unique_state_count();
    let steps = checker.discovery(property).map(|path| path.into_actions().len());
    assert!(steps.is_some(), "{what}: {property} holds in all {states} states: {model:?}");
    println!("model: {what}: refuted in {} steps, {states} states: {property}", steps.unwrap_or_default());
}

#[test]
fn tokens_are_unique_and_increase_in_real_time() {
    holds("any expiry, two attempts", &protocol(2, 1..=2));
    if is_large() {
        holds("any expiry, three attempts", &protocol(3, 1..=3));
    }
}

#[test]
fn tokens_follow_acquisition_order() {
    let timely = |attempts, hints| Protocol { timely: true, ..protocol(attempts, hints) };
    holds("timely expiry, two attempts", &timely(2, 1..=3));
    holds("timely expiry, three attempts", &timely(3, 1..=2));
    if is_large() {
        holds("timely expiry, three attempts", &timely(3, 1..=3));
    }
}

#[test]
fn larger_quorum_tolerates_data_loss() {
    let all_of_three = |attempts, hints| Protocol { quorum: 3, forgets: 1, ..protocol(attempts, hints) };
    holds("one of three loses data, quorum of three", &all_of_three(2, 1..=1));
    if is_large() {
        holds("one of three loses data, quorum of three", &all_of_three(3, 1..=1));
    }
}

/// Shows what goes wrong without each rule of the protocol.
#[test]
fn every_protocol_rule_is_necessary() {
    let counting = |hints| Protocol { rule: Rule::MaximumOfCounters, ..protocol(2, hints) };
    is_refuted("INCR on each, maximum of a quorum", UNIQUE, &counting(0..=0));
    is_refuted("INCR on each, maximum of a quorum", REAL_TIME, &counting(0..=0));
    is_refuted("TIME and the maximum of a quorum, not written back", REAL_TIME, &counting(1..=2));
    let any = |rule| Protocol { rule, ..protocol(2, 1..=2) };
    is_refuted("accept an equal token", UNIQUE, &any(Rule::AcceptEqual));
    is_refuted("not a majority", UNIQUE, &Protocol { quorum: 1, ..any(Rule::Propose) });
    let unguarded = Protocol { timely: true, ..any(Rule::Unguarded) };
    is_refuted("a second round that does not check the lock", GRANT_ORDER, &unguarded);
}

#[test]
fn counters_do_not_tolerate_data_loss() {
    let counter = Protocol { forgets: 1, ..protocol(2, 1..=1) };
    is_refuted("counter hints, one of three loses data", UNIQUE, &counter);
    is_refuted("counter hints, one of three loses data", REAL_TIME, &counter);
}
