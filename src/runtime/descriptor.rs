//! Descriptors that are closed only if their numbers still belong to them.

use std::ops::Deref;
use std::sync::Arc;

use rustix::fd::AsFd;

use crate::os::{self, Identity};

/// An open descriptor that is closed when it is dropped, unless its number belongs to another file by then.
///
/// A daemon forks, and closes all descriptors that it does not know. Their numbers go to its log files. The objects
/// that it has inherited still have these numbers. When they are dropped, they must not close the log files.
#[derive(Debug)]
pub struct Descriptor<T: AsFd> {
    fd: Arc<T>,
    identity: Option<Identity>,
}

impl<T: AsFd> Descriptor<T> {
    /// Takes a descriptor that was just opened, or an object that has one.
    #[must_use]
    pub fn new(fd: T) -> Self {
        let identity = Identity::of(&fd);
        Self { fd: Arc::new(fd), identity }
    }

    /// Closes the copy of a forked child, which will never use or drop any of the objects that refer to it. Their
    /// parent may have locked a mutex that it would need to drop them.
    pub fn close_inherited(&self) {
        if self.is_open() {
            os::close_inherited(&*self.fd);
        }
    }

    /// Whether its number still belongs to it.
    fn is_open(&self) -> bool {
        self.identity.is_some() && Identity::of(&*self.fd) == self.identity
    }

    /// The object that has the descriptor. It is always there.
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
    fn a_dropped_descriptor_closes_its_file() {
        let (descriptor, mut peer) = pair();
        drop(descriptor);
        assert_eq!(peer.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn a_number_that_belongs_to_another_file_stays_open() {
        let (mut descriptor, _peer) = pair();
        let (other, mut others_peer) = UnixStream::pair().unwrap();
        // This happens when all descriptors are closed, and other files are opened.
        dup2(&other, descriptor.get_mut().unwrap()).unwrap();
        drop((descriptor, other));
        others_peer.set_nonblocking(true).unwrap();
        let read = others_peer.read(&mut [0]);
        assert_eq!(read.unwrap_err().raw_os_error(), Some(Errno::WOULDBLOCK.raw_os_error()));
        others_peer.write_all(b"x").unwrap();
    }
}
