//! Concurrency tests that run the hosts under thousands of thread schedules.
//! They cover the driver, the pool, parked threads and shared connections.
//!
//! Waits have no timeout here, so a lost wake-up causes either a deadlock or a thread that polls forever. shuttle
//! reports both.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisConnectionInfo, Value};
use rustix::event::{PollFd, PollFlags};
use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::{Config, MaxSteps, Runner};
use tokio::io::AsyncReadExt;
use tokio::sync::oneshot;

use crate::address::Address;
use crate::engine::SessionContext;
use crate::engine::request::Cancel;
use crate::host::blocking::{self, Completion, host_waker, poll};
use crate::host::driver::Driver;
use crate::host::poller::Poller;
use crate::host::pool::{Pool, ProcessPool};
use crate::master::connection::Connection;
use crate::net::bounded::Outstanding;
use crate::os::{getpid, socket_pair};
use crate::runtime::{Handle, HostWaker, Readiness, Socket, Source};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{self, thread};

const SCHEDULES: usize = 3000;
const LONG: Duration = Duration::from_secs(3600);

/// Runs `work` under many schedules. Fails if a thread panics or the threads deadlock.
fn explore(work: impl Fn() + Send + Sync + 'static) {
    let mut config = Config::new();
    config.stack_size = 1 << 20;
    config.max_steps = MaxSteps::FailAfter(100_000);
    // Run on a separate thread, because the main thread is never parked.
    let all = std::thread::spawn(move || {
        let work = Arc::new(work);
        let ranked = Arc::clone(&work);
        let random = work;
        // Priority-based schedules can delay one thread for a long time, which random schedules rarely do.
        Runner::new(PctScheduler::new(3, SCHEDULES), config.clone()).run(move || ranked());
        Runner::new(RandomScheduler::new(SCHEDULES), config).run(move || random());
    });
    if let Err(panic) = all.join() {
        std::panic::resume_unwind(panic);
    }
}

fn pool() -> Arc<ProcessPool> {
    Arc::clone(Pool::default().current())
}

fn wait(sources: &[Arc<Source>], timeout: Duration) -> Result<(), rustix::io::Errno> {
    poll(sources, timeout).map(drop)
}

/// Runs an operation on the driver while the calling thread is parked.
fn call(driver: &Arc<Driver>, pool: &Arc<ProcessPool>, number: u32) {
    let operation = move |_: SessionContext, _: Cancel| async move { number };
    let completion = pool.run_on_driver(driver, blocking::WakeBy::Thread, operation, wait);
    assert!(matches!(completion, Some(Completion::Finished(result)) if result == number));
}

/// Blocks until another thread sends a value, which calls `host_waker`.
fn receive(host_waker: Option<HostWaker>, wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), rustix::io::Errno>) {
    let (send, receiver) = oneshot::channel();
    let mut session = pool().wake_session();
    session.handle().enable_remote_wake(host_waker);
    let other = thread::spawn(move || send.send(()));
    let completion = blocking::run(&mut session, getpid(), |_, _| receiver, wait);
    assert!(matches!(completion, Completion::Finished(Ok(()))));
    other.join().unwrap().unwrap();
}

#[test]
fn parked_thread_is_woken() {
    explore(|| receive(host_waker(), wait));
}

/// Checks that shuttle detects a lost wake-up. The thread sets its flag only just before waiting, so an earlier wake-up
/// is lost.
#[test]
#[should_panic(expected = "deadlock")]
fn lost_wake_up_is_detected() {
    explore(|| {
        let waits = Arc::new(AtomicBool::new(false));
        let is_waiting = Arc::clone(&waits);
        let wake = host_waker().unwrap();
        let careless = move || {
            if is_waiting.load(Ordering::SeqCst) {
                wake();
            }
        };
        receive(Some(Arc::new(careless)), |sources, timeout| {
            waits.store(true, Ordering::SeqCst);
            wait(sources, timeout)
        });
    });
}

#[test]
fn concurrent_callers_get_own_results() {
    explore(|| {
        let driver = Arc::default();
        let pool = pool();
        let work = |number| {
            let driver = Arc::clone(&driver);
            let pool = Arc::clone(&pool);
            thread::spawn(move || call(&driver, &pool, number))
        };
        let callers: Vec<_> = (0..3).map(work).collect();
        for caller in callers {
            caller.join().unwrap();
        }
        driver.shut_down(LONG);
    });
}

#[test]
fn driver_survives_concurrent_forks_and_calls() {
    explore(|| {
        let driver = Arc::<Driver>::default();
        let pool = pool();
        let fork = || {
            let driver = Arc::clone(&driver);
            thread::spawn(move || {
                driver.pause();
                driver.resume().unwrap();
            })
        };
        let forks = [fork(), fork()];
        call(&driver, &pool, 1);
        driver.shut_down(LONG);
        for fork in forks {
            fork.join().unwrap();
        }
        call(&driver, &pool, 2);
        driver.shut_down(LONG);
    });
}

#[test]
fn call_during_fork_restarts_driver() {
    explore(|| {
        let driver = Arc::<Driver>::default();
        let pool = pool();
        call(&driver, &pool, 1);
        driver.shut_down(LONG);
        let forking = Arc::clone(&driver);
        let fork = thread::spawn(move || {
            forking.pause();
            forking.resume().unwrap();
        });
        call(&driver, &pool, 2);
        driver.shut_down(LONG);
        fork.join().unwrap();
    });
}

/// Replies `:1` to each command, with one write per reply, until the connection closes.
fn serve(mut socket: TcpStream) {
    let mut bytes = [0; 256];
    while sync::poll(&mut [PollFd::new(&socket, PollFlags::IN)], None).is_ok()
        && let Ok(count @ 1..) = socket.read(&mut bytes)
    {
        for _ in bytes[..count].iter().filter(|&&byte| byte == b'*') {
            _ = socket.write_all(b":1\r\n");
            thread::yield_now();
        }
    }
}

/// Opens a connection in the session of `handle`, and starts a server thread for the other end.
fn connect(handle: &Handle) -> Connection {
    let (near, far) = socket_pair().unwrap();
    thread::spawn(|| serve(far.into()));
    let socket = Socket::new(Source::new(near), handle);
    socket.source().socket().set_nonblocking(true).unwrap();
    socket.source().mark_ready(Readiness::WRITABLE);
    let source = Arc::downgrade(socket.source());
    let config = AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    let login = RedisConnectionInfo::default().set_skip_set_lib_name();
    let (inner, driver) =
        MultiplexedConnection::new_with_config(&login, socket, config).now_or_never().unwrap().unwrap();
    let connection =
        Connection::new(inner, Address::Unix("s".into()), handle, Some(LONG), None, Outstanding::default());
    connection.start(driver, source);
    connection
}

/// A thread sends a command and a `WAIT`, and stops running its session after the first reply. An edge-triggered event
/// loop shares the connection and must still receive its own replies.
#[test]
fn shared_connection_works_while_owner_is_idle() {
    explore(|| {
        let mut owner = pool().wake_session();
        let mut sharer = pool().wake_session();
        let own = connect(owner.handle());
        let shared = own.downgrade().upgrade(sharer.handle()).unwrap();
        owner.handle().enable_remote_wake(None);
        let caller = thread::spawn(move || {
            let operation = |_, _| async move {
                drop(own.wait_for_replicas(1));
                own.call(&redis::cmd("SET"), None).await
            };
            assert!(matches!(blocking::run(&mut owner, getpid(), operation, wait), Completion::Finished(Ok(_))));
            owner
        });

        let mut poller = Poller::new().unwrap();
        let edge_triggered = |sources: &[Arc<Source>], timeout: Duration| {
            poller.watch(sources);
            if !timeout.is_zero() {
                sync::poll(&mut [PollFd::new(&poller.descriptor(), PollFlags::IN)], None)?;
            }
            poller.read_events();
            Ok::<_, rustix::io::Errno>(())
        };
        let operation = |_, _| async move {
            shared.share().await.unwrap();
            shared.wait_for_replicas(1).await
        };
        let completion = blocking::run(&mut sharer, getpid(), operation, edge_triggered);
        assert!(matches!(completion, Completion::Finished(Ok(Ok(Value::Int(1))))));
        drop(caller.join().unwrap());
    });
}

/// One session reads a shared socket while the edge-triggered host of another reports the next reply.
#[test]
fn readiness_during_read_is_not_lost() {
    explore(|| {
        let (near, far) = socket_pair().unwrap();
        let session = pool().wake_session();
        let mut socket = Socket::new(Source::new(near), session.handle());
        let far = TcpStream::from(far);
        socket.source().socket().set_nonblocking(true).unwrap();
        let source = Arc::clone(socket.source());
        let reply = move || {
            (&far).write_all(b"+").unwrap();
            source.mark_ready(Readiness::READABLE);
        };
        reply();
        let other_host = thread::spawn(move || {
            reply();
            reply // keeps the socket open
        });
        let mut read = || socket.read(&mut [0; 8]).now_or_never().map_or(0, Result::unwrap);
        let first = read();
        let _open = other_host.join().unwrap();
        assert_eq!(first + read(), 2);
    });
}
