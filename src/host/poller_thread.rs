//! The event loop poller for systems without epoll or kqueue.
//! A helper thread polls the session's sources, and makes one socket readable when any of them is ready.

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

/// One session's sources, and the helper thread that polls them.
///
/// The thread and the event loop each hold one end of a socket pair. When a source is ready, the thread writes a byte
/// and waits for the loop to write one back.
#[derive(Debug)]
pub struct Poller {
    /// The event loop's end of the socket pair.
    socket: TcpStream,
    sources: Vec<Arc<Source>>,
    /// The sources that a task is waiting for, shared with the helper thread.
    watched: Arc<Mutex<Vec<Watched>>>,
    /// Set when the loop reads the thread's notification, and cleared when [`Poller::watch`] acknowledges it.
    is_notified: bool,
}

/// A source, and the events that its tasks are waiting for.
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
    /// Creates a poller with no sources, and starts the helper thread.
    ///
    /// # Errors
    ///
    /// Returns an error if the process is out of file descriptors or the thread cannot be started.
    pub fn new() -> io::Result<Self> {
        let (socket, thread_socket) = os::socket_pair()?;
        let thread_socket = TcpStream::from(thread_socket);
        let watched = Arc::default();
        let thread_watched = Arc::clone(&watched);
        let run = move || while notify_when_ready(&thread_watched, &thread_socket) {};
        let builder = thread::Builder::new().name("redlock-loop".into());
        os::without_signals(|| builder.spawn(run))??;
        Ok(Self { socket: socket.into(), sources: Vec::new(), watched, is_notified: false })
    }

    /// Returns the descriptor that the event loop should watch for readability.
    #[must_use]
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Updates the readiness of each source without blocking. Returns whether any source is ready.
    pub fn read_events(&mut self) -> bool {
        while (&self.socket).read(&mut [0; 64]).is_ok_and(|count| count > 0) {
            self.is_notified = true;
        }
        if self.sources.is_empty() {
            return false;
        }
        // If polling fails, the next turn polls again.
        poll_then(&self.sources, Duration::ZERO, || ()).unwrap_or(false)
    }

    /// Replaces the set of watched sources.
    pub fn watch(&mut self, sources: &[Arc<Source>]) {
        self.sources = sources.to_vec();
        let watched = |source: &Arc<Source>| Watched { source: Arc::clone(source), interest: interest(source) };
        let wanted: Vec<_> = sources.iter().map(watched).filter(|watched| !watched.interest.is_empty()).collect();
        let mut current = lock(&self.watched);
        if self.is_notified || *current != wanted {
            *current = wanted;
            self.is_notified = false;
            // Write while holding the mutex. If the thread saw the new list first, it would mistake this byte for the
            // acknowledgment of its next notification.
            _ = (&self.socket).write(&[1]);
        }
    }
}

/// Waits until a source is ready and the loop has acknowledged the notification, or until the loop changes the list of
/// sources. Returns `false` once the [`Poller`] has been dropped.
fn notify_when_ready(watched: &Mutex<Vec<Watched>>, mut socket: &TcpStream) -> bool {
    let watched = lock(watched).clone();
    let sources = watched.iter().map(|watched| PollFd::new(watched.source.socket(), watched.interest));
    let mut fds: Vec<_> = [PollFd::new(socket, PollFlags::IN)].into_iter().chain(sources).collect();
    let has_events = poll(&mut fds, None).is_ok_and(|ready| ready > 0);
    let is_woken_by_loop = !fds[0].revents().is_empty();
    if has_events && !is_woken_by_loop {
        // Notify the loop, and wait for nothing but its acknowledgment.
        _ = socket.write(&[1]);
        _ = poll(&mut fds[..1], None);
    }

    // Consume what the loop wrote. EOF means that the poller was dropped.
    match socket.read(&mut [0; 64]) {
        Ok(count) => count > 0,
        Err(error) => error.kind() == ErrorKind::WouldBlock,
    }
}

#[cfg(test)]
#[allow(clippy::duplicate_mod, reason = "both pollers must pass the same tests")]
#[path = "poller_tests.rs"]
mod tests;
