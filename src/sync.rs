//! What threads share: mutexes, atomics, the threads themselves, and their wait for descriptors.
//!
//! In tests with the feature `schedules`, these are shuttle's. Then a test decides at each step which thread goes on,
//! and tries thousands of orders (`host/schedules.rs`).

use std::sync::{Arc, PoisonError};

#[cfg(not(all(test, feature = "schedules")))]
pub(crate) use {
    rustix::event::poll,
    std::sync::{Condvar, Mutex, MutexGuard, atomic},
    std::thread,
};

#[cfg(all(test, feature = "schedules"))]
pub(crate) use shuttle::{
    sync::{Condvar, Mutex, MutexGuard, atomic},
    thread,
};

/// Waits until another thread has made a descriptor ready. There is no time limit, but if `timeout` is zero, this does
/// not wait.
#[cfg(all(test, feature = "schedules"))]
pub(crate) fn poll(
    fds: &mut [rustix::event::PollFd<'_>],
    timeout: Option<&rustix::event::Timespec>,
) -> rustix::io::Result<usize> {
    let at_once = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
    loop {
        let ready = rustix::event::poll(fds, Some(&at_once))?;
        if ready > 0 || timeout == Some(&at_once) {
            return Ok(ready);
        }
        thread::yield_now();
    }
}

/// Counts the tasks or threads that are at work. Each of them holds a guard.
#[derive(Debug, Default)]
pub(crate) struct TaskCounter(Arc<()>);

impl TaskCounter {
    /// Counts one more, until the guard is dropped.
    pub(crate) fn enter(&self) -> impl Send + use<> {
        Arc::clone(&self.0)
    }

    /// How many guards there are.
    pub(crate) fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// Locks a mutex, even if a thread has panicked while it held it: each critical section leaves the data consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
