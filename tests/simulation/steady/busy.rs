//! A semaphore's waiters must notice a free permit quickly, without polling a permit that only looks free in a busy loop.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use redlock::engine::release::{Subject, release};
use redlock::engine::request::Target;
use tokio::sync::oneshot;

use crate::simulation::acquire::acquire;
use crate::simulation::steady::network::Network;
use crate::simulation::steady::request;
use crate::simulation::time::{MS, SECOND};

/// Returns a network with one server that is so close that an empty block fits between two polls.
fn local_server() -> Network {
    Network::new(1, 1, MS / 10, true)
}

fn semaphore(permits: usize) -> Target {
    Target::Any((0..permits).map(|permit| format!("r{permit}").into_bytes()).collect())
}

/// Returns a network with one server that rejects the queue script.
fn server_without_queue() -> Network {
    let mut network = Network::new(1, 1, MS, true);
    network.servers[0].denies_queue = true;
    network
}

/// Adds a client whose `callers` each run a `block` in a loop. Returns the number of blocks so far.
fn start_loops(network: &mut Network, target: &Target, callers: usize, block: Duration) -> Arc<AtomicU64> {
    let blocks = Arc::<AtomicU64>::default();
    let session = network.add_client(0);
    for _ in 0..callers {
        let (request, blocks) = (request(target.clone(), 1, 30_000, Duration::MAX), Arc::clone(&blocks));
        session.spawn(|context| async move {
            loop {
                let (_cancel, canceled) = oneshot::channel();
                let held = acquire(&context, &request, canceled.fuse()).await.unwrap();
                blocks.fetch_add(1, Ordering::Relaxed);
                context.handle().sleep(block).await;
                release(&context, &held.lock_state, Subject::Lock).await;
            }
        });
    }
    blocks
}

#[test]
fn busy_semaphore_keeps_up_with_mutex() {
    for denies_queue in [false, true] {
        let [of_mutex, of_semaphore] = [Target::All(vec![b"r0".to_vec()]), semaphore(3)].map(|target| {
            let mut network = local_server();
            network.servers[0].denies_queue = denies_queue;
            let blocks = start_loops(&mut network, &target, 200, Duration::ZERO);
            network.run_until(100 * MS);
            blocks.load(Ordering::Relaxed)
        });
        assert!(of_semaphore >= of_mutex / 2, "{of_semaphore} blocks against {of_mutex}; queue denied: {denies_queue}");
    }
}

#[test]
fn busy_process_leaves_permit_for_others_without_queue() {
    let mut network = server_without_queue();
    start_loops(&mut network, &semaphore(3), 10, Duration::from_millis(20));
    network.run_until(SECOND / 2);
    let blocks = start_loops(&mut network, &semaphore(3), 1, Duration::ZERO);
    network.run_until(2 * SECOND);
    assert!(blocks.load(Ordering::Relaxed) > 0);
}

/// The long job gets the permit that the busy process leaves to the polls, so another must take its place.
#[test]
fn long_job_does_not_starve_others_without_queue() {
    for busy_callers in [4, 15, 50] {
        let mut network = server_without_queue();
        start_loops(&mut network, &semaphore(3), busy_callers, Duration::from_millis(20));
        network.run_until(SECOND / 2);
        let long_jobs = start_loops(&mut network, &semaphore(3), 1, Duration::from_secs(20));
        network.run_until(2 * SECOND);
        assert_eq!(long_jobs.load(Ordering::Relaxed), 1);

        let blocks = start_loops(&mut network, &semaphore(3), 1, Duration::ZERO);
        network.run_until(5 * SECOND);
        assert!(blocks.load(Ordering::Relaxed) > 0, "starved beside {busy_callers} busy callers");
    }
}

/// The smaller semaphore can't use a substitute beyond its size, so the first permit must be left to the polls again.
#[test]
fn smaller_semaphore_is_served_without_queue() {
    for busy_callers in [8, 15, 50] {
        let mut network = server_without_queue();
        for permit in [b"r0", b"r1"] {
            network.servers[0].master.store(permit, b"a long job", 1500);
        }
        start_loops(&mut network, &semaphore(4), busy_callers, Duration::from_millis(20));
        network.run_until(3 * SECOND);
        let blocks = start_loops(&mut network, &semaphore(2), 1, Duration::ZERO);
        network.run_until(5 * SECOND);
        assert!(blocks.load(Ordering::Relaxed) > 0, "starved beside {busy_callers} busy callers");
    }
}

/// The second process can only get the permit that the first leaves to the polls, and must not poll for it in each call.
#[test]
fn second_busy_process_hands_over_its_only_permit_without_queue() {
    let mut network = server_without_queue();
    start_loops(&mut network, &semaphore(4), 8, Duration::from_millis(20));
    network.run_until(SECOND / 2);
    let blocks = start_loops(&mut network, &semaphore(4), 8, Duration::from_millis(20));
    network.run_until(10 * SECOND);
    let blocks = blocks.load(Ordering::Relaxed);
    assert!(blocks > 75, "{blocks} blocks; a process that polls in each call completes about 20");
}

/// Without `MGET`, each poll reads a single permit, so every permit that is left to the polls stands idle for long.
#[test]
fn only_one_permit_is_left_idle_without_queue_and_mget() {
    let mut network = server_without_queue();
    network.servers[0].denies_mget = true;
    let blocks = start_loops(&mut network, &semaphore(4), 8, Duration::from_millis(20));
    network.run_until(4 * SECOND);
    blocks.store(0, Ordering::Relaxed);
    network.run_until(8 * SECOND);
    let blocks_per_permit = 4000 / 23; // a block and its round trips take 23 ms
    let blocks = blocks.load(Ordering::Relaxed);
    assert!(blocks > 3 * blocks_per_permit, "{blocks} blocks, at {blocks_per_permit} for each permit");
}

/// Long jobs hold all permits but the last, so leaving that one at each release would make every call wait for a poll.
#[test]
fn only_usable_permit_is_mostly_handed_over_without_queue() {
    for (permits, denies_mget, min_blocks) in [(3, false, 350), (8, true, 150)] {
        let mut network = server_without_queue();
        network.servers[0].denies_mget = denies_mget;
        for permit in 0..permits - 1 {
            network.servers[0].master.store(format!("r{permit}").as_bytes(), b"a long job", 60_000);
        }
        let blocks = start_loops(&mut network, &semaphore(permits), 10, Duration::from_millis(20));
        network.run_until(10 * SECOND);
        let blocks = blocks.load(Ordering::Relaxed);
        assert!(blocks > min_blocks, "{blocks} blocks of at most 450, with {permits} permits");

        let others = start_loops(&mut network, &semaphore(permits), 1, Duration::ZERO);
        network.run_until(20 * SECOND);
        assert!(others.load(Ordering::Relaxed) > 0, "another process starves with {permits} permits");
    }
}

#[test]
fn permit_of_another_type_causes_no_busy_loop() {
    let mut network = local_server();
    let master = &mut network.servers[0].master;
    master.store_other_type(b"r0", 60_000);
    master.store(b"r1", b"another", 60_000);
    let blocks = start_loops(&mut network, &semaphore(2), 1, Duration::ZERO);
    network.run_until(2 * SECOND);
    assert_eq!(blocks.load(Ordering::Relaxed), 0);
    assert!(network.commands < 200, "{} commands", network.commands);
}
