//! Runs the driver, the pool and parked threads in thousands of schedules. No wait has a time limit here. So after a
//! lost wake-up there is a deadlock, or a thread checks its descriptors without end. shuttle reports both.

use std::sync::Arc;
use std::time::Duration;

use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::{Config, MaxSteps, Runner};
use tokio::sync::oneshot;

use crate::engine::SessionContext;
use crate::engine::request::Cancel;
use crate::host::blocking::{self, Completion, host_waker, poll};
use crate::host::driver::Driver;
use crate::host::pool::{Pool, ProcessPool};
use crate::os::getpid;
use crate::runtime::{HostWaker, Source};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::thread;

const SCHEDULES: usize = 3000;
const LONG: Duration = Duration::from_secs(3600);

/// Runs `work` in many schedules. It fails if a thread panics, or if some threads wait and no other can wake them.
fn explore(work: impl Fn() + Send + Sync + 'static) {
    let mut config = Config::new();
    config.stack_size = 1 << 20;
    config.max_steps = MaxSteps::FailAfter(100_000);
    // This must not run in the main thread, which is never parked.
    let all = std::thread::spawn(move || {
        let work = Arc::new(work);
        let (ranked, random) = (Arc::clone(&work), work);
        // Schedules with priorities delay one thread for long. Random schedules rarely do that.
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

/// Has the driver run an operation, and parks this thread meanwhile.
fn call(driver: &Arc<Driver>, pool: &Arc<ProcessPool>, number: u32) {
    let operation = move |_: SessionContext, _: Cancel| async move { number };
    let ended = pool.run_on_driver(driver, host_waker, operation, wait);
    assert!(matches!(ended, Some(Completion::Finished(result)) if result == number));
}

/// Waits in this thread until another thread has sent a value. That thread calls `host_waker`.
fn receive(host_waker: Option<HostWaker>, wait: impl FnMut(&[Arc<Source>], Duration) -> Result<(), rustix::io::Errno>) {
    let (send, receiver) = oneshot::channel();
    let mut session = pool().wake_session();
    session.handle().enable_remote_wake(host_waker);
    let other = thread::spawn(move || send.send(()));
    let ended = blocking::run(&mut session, getpid(), |_, _| receiver, wait);
    assert!(matches!(ended, Completion::Finished(Ok(()))));
    other.join().unwrap().unwrap();
}

#[test]
fn a_parked_thread_is_woken() {
    explore(|| receive(host_waker(), wait));
}

/// The thread notes that it waits only when it is about to do so. A wake-up that comes before that is lost.
#[test]
#[should_panic(expected = "deadlock")]
fn a_lost_wake_up_is_found() {
    explore(|| {
        let waits = Arc::new(AtomicBool::new(false));
        let (is_waiting, wake) = (Arc::clone(&waits), host_waker().unwrap());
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
fn each_caller_gets_its_result_from_the_driver() {
    explore(|| {
        let (driver, pool) = (Arc::default(), pool());
        let work = |number| {
            let (driver, pool) = (Arc::clone(&driver), Arc::clone(&pool));
            thread::spawn(move || call(&driver, &pool, number))
        };
        let callers: Vec<_> = (0..3).map(work).collect();
        for caller in callers {
            caller.join().unwrap();
        }
        driver.finish(LONG);
    });
}

#[test]
fn the_driver_ends_and_starts_again_while_threads_fork_and_call() {
    explore(|| {
        let (driver, pool) = (Arc::<Driver>::default(), pool());
        let fork = || {
            let driver = Arc::clone(&driver);
            thread::spawn(move || {
                driver.pause();
                driver.resume().unwrap();
            })
        };
        let forks = [fork(), fork()];
        call(&driver, &pool, 1);
        driver.finish(LONG);
        for fork in forks {
            fork.join().unwrap();
        }
        call(&driver, &pool, 2);
        driver.finish(LONG);
    });
}

#[test]
fn the_driver_starts_again_for_a_call_during_a_fork() {
    explore(|| {
        let (driver, pool) = (Arc::<Driver>::default(), pool());
        call(&driver, &pool, 1);
        driver.finish(LONG);
        let forking = Arc::clone(&driver);
        let fork = thread::spawn(move || {
            forking.pause();
            forking.resume().unwrap();
        });
        call(&driver, &pool, 2);
        driver.finish(LONG);
        fork.join().unwrap();
    });
}
