//! Values that each process has for itself.

use std::sync::OnceLock;

use crate::os::{Pid, getpid};

/// One value for each process. A forked child gets a new one and never touches that of its parent: another thread may
/// have held a mutex in it at the fork.
#[derive(Debug)]
pub(crate) struct PerProcess<T> {
    first: OnceLock<Box<Link<T>>>,
}

#[derive(Debug)]
struct Link<T> {
    pid: Pid,
    value: T,
    child: PerProcess<T>,
}

impl<T> PerProcess<T> {
    /// No process has a value yet.
    #[must_use]
    pub(crate) const fn new() -> Self {
        Self { first: OnceLock::new() }
    }

    /// The values of the processes that this one was forked from.
    pub(crate) fn before(&self) -> impl Iterator<Item = &T> {
        let pid = getpid();
        let links = std::iter::successors(self.first.get(), |link| link.child.first.get());
        links.take_while(move |link| link.pid != pid).map(|link| &link.value)
    }

    /// The value of this process. The first call makes it.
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
