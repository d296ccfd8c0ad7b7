//! Synchronization primitives: mutexes, atomics, threads and `poll`.
//!
//! In tests with the `schedules` feature, these come from shuttle, which lets a test choose the thread that runs at
//! each step and explore thousands of interleavings (`host/schedules.rs`).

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

/// Yields to other threads until a descriptor is ready. A zero `timeout` returns immediately, and any other timeout is
/// ignored.
#[cfg(all(test, feature = "schedules"))]
pub(crate) fn poll(
    fds: &mut [rustix::event::PollFd<'_>],
    timeout: Option<&rustix::event::Timespec>,
) -> rustix::io::Result<usize> {
    let zero = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
    loop {
        let ready = rustix::event::poll(fds, Some(&zero))?;
        if ready > 0 || timeout == Some(&zero) {
            return Ok(ready);
        }
        thread::yield_now();
    }
}

/// Counts active tasks or threads, each of which holds a guard.
#[derive(Debug, Default)]
pub(crate) struct TaskCounter(Arc<()>);

/// Counts as one task in a [`TaskCounter`] until dropped.
pub(crate) struct TaskGuard {
    _counter: Arc<()>,
}

impl TaskCounter {
    /// Increments the count until the returned guard is dropped.
    pub(crate) fn enter(&self) -> TaskGuard {
        TaskGuard { _counter: Arc::clone(&self.0) }
    }

    /// Returns the number of live guards.
    pub(crate) fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// Locks a mutex, ignoring poisoning. This is safe because every critical section leaves the data consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
