//! The event queue of a session in an event loop, for systems without epoll and kqueue: a thread waits for the sources
//! of the session, and makes a socket readable when any of them is ready.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::{AsFd, BorrowedFd};

use crate::host::blocking::{interest, poll_then};
use crate::os;
use crate::runtime::{Source, lock};

/// The sources of one session, and the thread that waits for them.
///
/// The thread and the event loop have the two ends of a pair of sockets. The thread writes to its end when a source is
/// ready, and then waits until the loop has written to the other end.
#[derive(Debug)]
pub struct Poller {
    end: TcpStream,
    sources: Vec<Arc<Source>>,
    watched: Arc<Mutex<Vec<Watched>>>,
    /// Whether the thread waits for the loop.
    is_notified: bool,
}

/// A source, and what its tasks wait for.
#[derive(Debug, Clone)]
struct Watched {
    source: Arc<Source>,
    interest: PollFlags,
}

impl PartialEq for Watched {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.source, &other.source) && self.interest == other.interest
    }
}

impl Poller {
    /// A queue without sources.
    ///
    /// # Errors
    ///
    /// There are no descriptors left, or no thread can be started.
    pub fn new() -> io::Result<Self> {
        let (end, other) = os::socket_pair()?;
        let watched = Arc::default();
        let theirs = Arc::clone(&watched);
        let other = TcpStream::from(other);
        let builder = thread::Builder::new().name("redlock-loop".into());
        os::without_signals(|| builder.spawn(move || while wait(&theirs, &other) {}))??;
        Ok(Self { end: end.into(), sources: Vec::new(), watched, is_notified: false })
    }

    /// The event loop watches this descriptor for reading.
    #[must_use]
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.end.as_fd()
    }

    /// Records in the sources what they are ready for, without waiting for more. Returns whether any is.
    pub fn read_events(&mut self) -> bool {
        while (&self.end).read(&mut [0; 64]).is_ok_and(|count| count > 0) {
            self.is_notified = true;
        }
        // If this fails, the next turn looks again.
        !self.sources.is_empty() && poll_then(&self.sources, Duration::ZERO, || ()).unwrap_or(false)
    }

    /// Watches these sources from now on, and no others.
    pub fn watch(&mut self, sources: &[Arc<Source>]) {
        self.sources = sources.to_vec();
        let watched = |source: &Arc<Source>| Watched { source: Arc::clone(source), interest: interest(source) };
        let now: Vec<_> = sources.iter().map(watched).filter(|watched| !watched.interest.is_empty()).collect();
        let mut before = lock(&self.watched);
        if self.is_notified || *before != now {
            *before = now;
            self.is_notified = false;
            // Still with the lock: a thread that knows the new list would take this byte for the answer to its next
            // one.
            _ = (&self.end).write(&[1]);
        }
    }
}

/// Waits until a source is ready, and until the loop has handled that; or until the loop has changed the list. Returns
/// `false` if the queue is gone.
fn wait(watched: &Mutex<Vec<Watched>>, mut end: &TcpStream) -> bool {
    let watched = lock(watched).clone();
    let sources = watched.iter().map(|watched| PollFd::new(watched.source.socket(), watched.interest));
    let mut all: Vec<_> = [PollFd::new(end, PollFlags::IN)].into_iter().chain(sources).collect();
    let is_ready = poll(&mut all, None).is_ok_and(|ready| ready > 0) && all[0].revents().is_empty();
    if is_ready {
        _ = end.write(&[1]);
        _ = poll(&mut all[..1], None);
    }
    match end.read(&mut [0; 64]) {
        Ok(count) => count > 0,
        Err(error) => error.kind() == ErrorKind::WouldBlock,
    }
}

#[cfg(test)]
#[allow(clippy::duplicate_mod, reason = "both kinds of queues must do the same")]
#[path = "poller_tests.rs"]
mod tests;
