//! File descriptors that are closed only if their number has not been reused.

use std::ops::Deref;
use std::sync::Arc;

use rustix::fd::AsFd;

use crate::os::{self, Identity};

/// An open file descriptor that is closed on drop, unless the number refers to a different file by then.
///
/// A daemon typically forks and closes all unknown descriptors, and their numbers are then reused, for example for log
/// files. Inherited objects still hold the old numbers, and dropping those objects must not close the log files.
#[derive(Debug)]
pub struct Descriptor<T: AsFd> {
    /// In an `Arc` only so that `drop` can leak the descriptor without unsafe code.
    fd: Arc<T>,
    identity: Option<Identity>,
}

impl<T: AsFd> Descriptor<T> {
    /// Wraps a newly opened descriptor, or an object that owns one.
    #[must_use]
    pub fn new(fd: T) -> Self {
        let identity = Identity::of(&fd);
        Self { fd: Arc::new(fd), identity }
    }

    /// Closes a forked child's copy of the descriptor.
    ///
    /// The child must never use or drop the objects that refer to this descriptor. Dropping them could require a mutex
    /// that was locked in the parent.
    pub fn close_inherited(&self) {
        if self.is_open() {
            os::close_inherited(&*self.fd);
        }
    }

    /// Returns whether the descriptor number still refers to the original file.
    fn is_open(&self) -> bool {
        self.identity.is_some() && Identity::of(&*self.fd) == self.identity
    }

    /// Returns the wrapped object mutably. Always returns `Some`, because the `Arc` is only cloned on drop.
    pub fn get_mut(&mut self) -> Option<&mut T> {
        Arc::get_mut(&mut self.fd)
    }
}

impl<T: AsFd> Deref for Descriptor<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.fd
    }
}

impl<T: AsFd> Drop for Descriptor<T> {
    fn drop(&mut self) {
        if !self.is_open() {
            // Leak a reference, so that the number is never closed.
            std::mem::forget(Arc::clone(&self.fd));
        }
    }
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::{Errno, dup2};
    use std::io::{Read, Write};
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    fn pair() -> (Descriptor<OwnedFd>, UnixStream) {
        let (mine, peer) = UnixStream::pair().unwrap();
        (Descriptor::new(mine.into()), peer)
    }

    #[test]
    fn drop_closes_file() {
        let (descriptor, mut peer) = pair();
        drop(descriptor);
        assert_eq!(peer.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn drop_does_not_close_reused_descriptor() {
        let (mut descriptor, _peer) = pair();
        let (other, mut others_peer) = UnixStream::pair().unwrap();
        // Simulate a process that closes all descriptors and then opens other files.
        dup2(&other, descriptor.get_mut().unwrap()).unwrap();
        drop((descriptor, other));
        others_peer.set_nonblocking(true).unwrap();
        let read = others_peer.read(&mut [0]);
        assert_eq!(read.unwrap_err().raw_os_error(), Some(Errno::WOULDBLOCK.raw_os_error()));
        others_peer.write_all(b"x").unwrap();
    }
}
