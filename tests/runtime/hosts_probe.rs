//! Smoke test for the hosts that the Python package uses: acquires and releases locks, waits for a lock, and renews a
//! lease.
//!
//! `make test-musl` runs this program against real servers. The first failed check panics.
//!
//! ```text
//! TEST_MASTERS="HOST:PORT ..." hosts_probe
//! ```
#![allow(clippy::print_stdout, reason = "the program's output")]
#![allow(clippy::disallowed_methods, reason = "a holder that works for a while")]
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test")]

#[path = "../support/acquire.rs"]
mod acquire;

use std::env;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use acquire::acquire;
use redlock::address::Address;
use redlock::clock::{BootClock, Clock};
use redlock::engine::SessionContext;
use redlock::engine::release::{self, Subject, release};
use redlock::engine::request::{Cancel, Held, Progress, Request, Retry, Target, Vote};
use redlock::engine::shared_lease::{Listener, SharedLease};
use redlock::host::blocking::{self, Completion};
use redlock::host::driver;
use redlock::host::pool::Pool;
use redlock::lease::{Lease, Reason, Ttl};
use redlock::lock_state::LockState;
use redlock::master::endpoint::Endpoint;
use redlock::master::quarantine::Guards;
use redlock::quorum;
use redlock::timing::REPLY_TIMEOUT;

const TTL: Ttl = Ttl { ms: 10_000, drift_ms: 102 };
const SHORT_TTL: Ttl = Ttl { ms: 900, drift_ms: 11 };
const PAIRS: u32 = 200;
const WAITING: u32 = 16;

/// A client with one thread for each caller, as in the Python package.
struct Client {
    pool: Pool,
    quorum: usize,
}

impl Client {
    fn new(addresses: &[String]) -> Self {
        let endpoint = |address: &String| {
            let (host, port) = address.rsplit_once(':').expect("HOST:PORT");
            let address = Address::Tcp { host: host.to_owned(), port: port.parse().expect("a port") };
            Arc::new(Endpoint::new(address))
        };
        let pool = Pool::new(addresses.iter().map(endpoint).collect(), Guards::default());
        Self { pool, quorum: quorum::majority(addresses.len()) }
    }

    /// Makes one attempt, or retries until the timeout.
    fn acquire(&self, name: &str, ttl: Ttl, timeout: Option<Duration>) -> Result<Held, Vec<Vote>> {
        let request = Arc::new(Request {
            target: Target::All(vec![name.as_bytes().to_vec()]),
            ttl_ms: ttl.ms,
            drift_ms: ttl.drift_ms,
            quorum: self.quorum,
            retry: timeout.map_or(Retry::Never, Retry::Until),
            retry_delay: Duration::from_millis(200),
            retries_if_denied: false,
            min_hold: Duration::ZERO,
            script: Arc::default(),
            holder: Vec::new(),
            fencing: false,
            progress: Arc::<Progress>::default(),
        });
        let wait = |sources: &[_], timeout| blocking::poll(sources, timeout).map(drop);
        let (pool, waits) = (self.pool.current(), timeout.is_some());
        let work = |masters: SessionContext, cancel| async move { acquire(&masters, &request, cancel).await };
        finished(if waits {
            pool.wait_for_lock(blocking::WakeBy::Thread, work, wait)
        } else {
            pool.run_operation(None, Duration::ZERO, blocking::WakeBy::Thread, work, wait)
        })
    }

    fn release(&self, lock_state: &Arc<LockState>) {
        let (lock_value, lock_state) = (lock_state.lock_value.clone(), Arc::clone(lock_state));
        let work =
            |masters: SessionContext, _: Cancel| async move { release(&masters, &lock_state, Subject::Lock).await };
        let wait = |sources: &[_], timeout| blocking::poll(sources, timeout).map(drop);
        let answers = finished(self.pool.current().run_ignoring_limits(Some(&lock_value), REPLY_TIMEOUT, work, wait));
        assert_eq!(release::failure_reason(&answers, self.quorum), None, "{answers:?}");
    }
}

fn finished<T, E>(completion: Completion<T, E>) -> T {
    match completion {
        Completion::Finished(value) => value,
        Completion::Interrupted(..) | Completion::Abandoned(_) => panic!("unexpected interruption"),
    }
}

/// The listener for the renewed lease.
struct Holder;

impl Listener for Holder {
    fn on_extension_attempt(&self, _: bool, _: Duration) {}
    fn on_lost(&self, reason: Reason) {
        println!("the lease is lost: {reason:?}");
    }
    fn on_renewal_due(&self, _: Ttl) {}
    fn on_log_event(&self) {}
}

fn main() {
    let addresses: Vec<String> = env::var("TEST_MASTERS").expect("addresses").split(' ').map(String::from).collect();
    let client = Arc::new(Client::new(&addresses));
    lock_and_unlock(&client);
    wait_in_turn(&client);
    renew(&client);
    driver::shut_down(Duration::from_secs(1));
}

fn lock_and_unlock(client: &Client) {
    let start = BootClock.now();
    for _ in 0..PAIRS {
        let held = client.acquire("pairs", TTL, None).expect("the lock should be free");
        assert!(client.acquire("pairs", TTL, None).is_err(), "the lock should be held");
        client.release(&held.lock_state);
    }
    println!("locked and unlocked {PAIRS} times, {:?} each", BootClock.now().since(start) / PAIRS);
}

/// All threads wait for a held lock, and then acquire it sequentially.
fn wait_in_turn(client: &Arc<Client>) {
    let held = client.acquire("crowd", TTL, None).expect("the lock should be free");
    let (got, all) = channel();
    for _ in 0..WAITING {
        let (client, got) = (Arc::clone(client), got.clone());
        thread::spawn(move || {
            let held = client.acquire("crowd", TTL, Some(Duration::from_secs(60))).expect("timed out in the queue");
            got.send(BootClock.now()).unwrap();
            client.release(&held.lock_state);
        });
    }
    thread::sleep(Duration::from_millis(500)); // let all threads start waiting
    assert!(all.try_recv().is_err(), "the lock should be held");
    let start = BootClock.now();
    client.release(&held.lock_state);
    let last = (0..WAITING).map(|_| all.recv().expect("a waiter panicked")).max().unwrap_or_default();
    println!("{WAITING} threads waited, {:?} each", last.since(start) / WAITING);
}

/// A lease is held for much longer than its TTL.
fn renew(client: &Client) {
    let held = client.acquire("lease", SHORT_TTL, None).expect("the lock should be free");
    let state = Lease::new(SHORT_TTL, held.expires_at);
    let lease = Arc::new(SharedLease::new(held.lock_state, client.quorum, state, Arc::new(Holder)));
    lease.start_renewal(BootClock.now(), None);
    driver::renew(client.pool.current().clone(), Arc::clone(&lease)).expect("a thread");
    thread::sleep(SHORT_TTL.duration() * 4);
    assert_eq!(lease.with(|state| state.failure_reason(BootClock.now())), None);
    assert!(client.acquire("lease", TTL, None).is_err(), "the lock should be held");
    let (lock_value, shared) = (lease.lock_state().lock_value.clone(), Arc::clone(&lease));
    let work = |masters: SessionContext, _: Cancel| async move { shared.release(&masters).await };
    let wait = |sources: &[_], timeout| blocking::poll(sources, timeout).map(drop);
    finished(client.pool.current().run_ignoring_limits(Some(&lock_value), REPLY_TIMEOUT, work, wait));
    let next = client.acquire("lease", TTL, None).expect("the lock should be released");
    client.release(&next.lock_state);
    println!("renewed a lease for 4 times its TTL");
}
