//! The poller for a session that runs in an event loop.
//! It is a single descriptor that becomes readable when any of the session's sources is ready.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use mio::event::Event;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Registry, Token};

use crate::runtime::{Descriptor, Readiness, Source};

/// The maximum number of events read per system call.
const EVENTS_PER_POLL: usize = 64;

/// An edge-triggered epoll or kqueue instance that watches one session's sources.
///
/// A poller belongs to the process that created it. A forked child must not use the poller, not even to deregister a
/// source.
#[derive(Debug)]
pub struct Poller {
    poll: Descriptor<MioPoll>,
    events: Events,
    watched: Vec<Watched>,
    last_token: usize,
}

/// Implements [`AsFd`] for mio's [`Poll`], as [`Descriptor`] requires.
#[derive(Debug)]
struct MioPoll(Poll);

impl AsFd for MioPoll {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.registry().as_fd()
    }
}

/// A registered source. Keeps the socket open until deregistration, because the kernel would otherwise continue to
/// report events for a copy held by a forked child.
#[derive(Debug)]
struct Watched {
    source: Arc<Source>,
    token: Token,
    /// Whether the current registration includes writability.
    wants_write: bool,
}

impl Poller {
    /// Creates a poller with no sources.
    ///
    /// # Errors
    ///
    /// Returns an error if the process is out of file descriptors.
    pub fn new() -> io::Result<Self> {
        let poll = Descriptor::new(MioPoll(Poll::new()?));
        Ok(Self { poll, events: Events::with_capacity(EVENTS_PER_POLL), watched: Vec::new(), last_token: 0 })
    }

    /// Returns the descriptor that the event loop should watch for readability.
    #[must_use]
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.poll.as_fd()
    }

    /// Reads all pending events without blocking, and marks their sources as ready. Returns whether there were any.
    pub fn read_events(&mut self) -> bool {
        let Some(MioPoll(poll)) = self.poll.get_mut() else { return false };
        let mut has_events = false;
        // If polling fails, the next turn reads the events.
        while poll.poll(&mut self.events, Some(Duration::ZERO)).is_ok() {
            for event in &self.events {
                // Identify the source by token, because descriptor numbers are reused.
                if let Some(watched) = self.watched.iter().find(|watched| watched.token == event.token()) {
                    watched.notify(event);
                    has_events = true;
                }
            }
            if self.events.iter().count() < EVENTS_PER_POLL {
                break;
            }
        }
        has_events
    }

    /// Replaces the set of watched sources. A source that cannot be registered is retried on the next call.
    pub fn watch(&mut self, sources: &[Arc<Source>]) {
        let Some(MioPoll(poll)) = self.poll.get_mut() else { return };
        let registry = poll.registry();

        let is_wanted = |watched: &Watched| sources.iter().any(|source| Arc::ptr_eq(source, &watched.source));
        for removed in self.watched.extract_if(.., |watched| !is_wanted(watched)) {
            _ = registry.deregister(&mut SourceFd(&removed.fd()));
        }

        for source in sources {
            if let Some(known) = self.watched.iter_mut().find(|watched| Arc::ptr_eq(source, &watched.source)) {
                known.update_interest(registry);
                continue;
            }
            self.last_token += 1;
            let fresh = Watched::new(Arc::clone(source), Token(self.last_token));
            if registry.register(&mut SourceFd(&fresh.fd()), fresh.token, interest(fresh.wants_write)).is_ok() {
                self.watched.push(fresh);
            }
        }
    }
}

impl Watched {
    fn new(source: Arc<Source>, token: Token) -> Self {
        let wants_write = source.wants_write();
        Self { source, token, wants_write }
    }

    fn fd(&self) -> RawFd {
        self.source.socket().as_raw_fd()
    }

    /// Updates the registration to include writability only while a task is waiting to write. Otherwise a Unix socket
    /// would report an event for every message that the peer reads.
    fn update_interest(&mut self, registry: &Registry) {
        let wants_write = self.source.wants_write();
        if wants_write == self.wants_write {
            return;
        }
        if registry.reregister(&mut SourceFd(&self.fd()), self.token, interest(wants_write)).is_ok() {
            self.wants_write = wants_write;
        }
    }

    fn notify(&self, event: &Event) {
        if event.is_read_closed() {
            self.source.mark_read_closed();
        }
        let broken = event.is_error();
        self.source.mark_ready(Readiness {
            readable: event.is_readable() || broken,
            writable: event.is_writable() || event.is_write_closed() || broken,
        });
    }
}

/// Returns the events to register for. Readability is always included, because an edge is reported only once, whether
/// or not a task is waiting.
fn interest(wants_write: bool) -> Interest {
    if wants_write { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE }
}

#[cfg(test)]
#[path = "poller_tests.rs"]
mod tests;
