//! The event queue of a session in an event loop: one descriptor that is readable when any source of the session is
//! ready.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use mio::event::Event;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Registry, Token};

use crate::runtime::{Descriptor, Source};

/// How many events are read at once.
const AT_ONCE: usize = 64;

/// The system's event queue for the sources of one session: epoll or kqueue. It reports each change once.
///
/// It belongs to the process that made it. A forked child must not even remove a source from it.
#[derive(Debug)]
pub struct Poller {
    poll: Descriptor<Own>,
    events: Events,
    watched: Vec<Watched>,
    last_token: usize,
}

#[derive(Debug)]
struct Own(Poll);

impl AsFd for Own {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.registry().as_fd()
    }
}

/// A source that the system watches. It stays open until the system watches it no longer: a forked child may have a
/// copy of it, for which the system would go on to report events.
#[derive(Debug)]
struct Watched {
    source: Arc<Source>,
    token: Token,
    to_write: bool,
}

impl Poller {
    /// A queue without sources.
    ///
    /// # Errors
    ///
    /// There are no descriptors left.
    pub fn new() -> io::Result<Self> {
        let poll = Descriptor::new(Own(Poll::new()?));
        Ok(Self { poll, events: Events::with_capacity(AT_ONCE), watched: Vec::new(), last_token: 0 })
    }

    /// The event loop watches this descriptor for reading.
    #[must_use]
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.poll.as_fd()
    }

    /// Reads all events, without waiting for more, and notes them in the sources. Returns whether there were any.
    pub fn read_events(&mut self) -> bool {
        let mut anything = false;
        // If it fails, the next turn reads the events.
        while let Some(Own(poll)) = self.poll.get_mut()
            && poll.poll(&mut self.events, Some(Duration::ZERO)).is_ok()
        {
            for event in &self.events {
                // The token identifies the source. The number of its descriptor may have belonged to another one
                // before.
                if let Some(watched) = self.watched.iter().find(|watched| watched.token == event.token()) {
                    watched.notify(event);
                    anything = true;
                }
            }
            if self.events.iter().count() < AT_ONCE {
                break;
            }
        }
        anything
    }

    /// Watches these sources from now on, and no others. If one cannot be watched, the next call tries again.
    pub fn watch(&mut self, sources: &[Arc<Source>]) {
        let Some(Own(poll)) = self.poll.get_mut() else { return };
        let registry = poll.registry();
        self.watched.retain(|old| {
            let stays = sources.iter().any(|source| Arc::ptr_eq(source, &old.source));
            if !stays {
                _ = registry.deregister(&mut SourceFd(&old.fd()));
            }
            stays
        });
        for source in sources {
            if let Some(known) = self.watched.iter_mut().find(|watched| Arc::ptr_eq(source, &watched.source)) {
                known.follow(registry);
                continue;
            }
            self.last_token += 1;
            let fresh = Watched::new(Arc::clone(source), Token(self.last_token));
            if registry.register(&mut SourceFd(&fresh.fd()), fresh.token, interest(fresh.to_write)).is_ok() {
                self.watched.push(fresh);
            }
        }
    }
}

impl Watched {
    fn new(source: Arc<Source>, token: Token) -> Self {
        let to_write = source.wants_write();
        Self { source, token, to_write }
    }

    fn fd(&self) -> RawFd {
        self.source.socket().as_raw_fd()
    }

    /// Watches it for writing only while a task waits to write. For a Unix socket, there is an event for each message
    /// that the other side reads.
    fn follow(&mut self, registry: &Registry) {
        let to_write = self.source.wants_write();
        if to_write != self.to_write
            && registry.reregister(&mut SourceFd(&self.fd()), self.token, interest(to_write)).is_ok()
        {
            self.to_write = to_write;
        }
    }

    fn notify(&self, event: &Event) {
        if event.is_read_closed() {
            self.source.ended();
        }
        let broken = event.is_error();
        self.source.ready(event.is_readable() || broken, event.is_writable() || event.is_write_closed() || broken);
    }
}

/// It is always watched for reading: a change is reported once, whether a task waits for it or not.
fn interest(to_write: bool) -> Interest {
    if to_write { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE }
}

#[cfg(test)]
#[path = "poller_tests.rs"]
mod tests;
