//! Per-process values that are not inherited across a fork.

use std::sync::OnceLock;

use crate::os::{Pid, getpid};

/// A lazily initialized value, one per process.
///
/// A forked child gets a new value instead of its parent's, which may contain a mutex that another thread held at the
/// time of the fork.
#[derive(Debug)]
pub(crate) struct PerProcess<T> {
    first: OnceLock<Box<Link<T>>>,
}

/// One process's value. The links form a chain from the oldest ancestor that used the cell to the current process.
#[derive(Debug)]
struct Link<T> {
    pid: Pid,
    value: T,
    child: PerProcess<T>,
}

impl<T> PerProcess<T> {
    /// Creates an uninitialized cell.
    #[must_use]
    pub(crate) const fn new() -> Self {
        Self { first: OnceLock::new() }
    }

    /// Returns the values of the processes that this one was forked from, oldest first.
    pub(crate) fn ancestors(&self) -> impl Iterator<Item = &T> {
        let pid = getpid();
        let links = std::iter::successors(self.first.get(), |link| link.child.first.get());
        links.take_while(move |link| link.pid != pid).map(|link| &link.value)
    }

    /// Returns the current process's value, initializing it on the first call.
    pub(crate) fn current(&self) -> &T
    where
        T: Default,
    {
        let pid = getpid();
        let mut chain = self;
        loop {
            let link =
                chain.first.get_or_init(|| Box::new(Link { pid: getpid(), value: T::default(), child: Self::new() }));
            if link.pid == pid {
                return &link.value;
            }
            chain = &link.child;
        }
    }
}
