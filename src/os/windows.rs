//! Windows. It has no fork and no signals.

use std::fs::Metadata;
use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rustix::fd::{AsFd, OwnedFd};

/// The number of a process.
pub type Pid = u32;

/// The number of this process.
#[must_use]
pub fn getpid() -> Pid {
    std::process::id()
}

/// Does nothing, since no process forks.
pub const fn on_fork() {}

/// What the clock shows when it is first read. The standard library does not say how long the machine has been running.
/// But servers may have started long before this process, and their start must not come before the zero of the clock.
const FIRST: Duration = Duration::from_secs(365 * 24 * 3600);

/// A clock that cannot be set, and that goes on while the machine is suspended: the performance counter.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "on Windows, this clock does not stop")]
pub fn since_boot() -> Duration {
    static START: OnceLock<Instant> = OnceLock::new();
    FIRST + START.get_or_init(Instant::now).elapsed()
}

/// How many sockets the process may have. There is no limit.
#[must_use]
pub const fn max_descriptors() -> u64 {
    u64::MAX
}

/// Whether signals must be able to end the wait of this thread. Windows has no such signals: Ctrl-C starts a new
/// thread, which only makes a note for the interpreter.
#[must_use]
pub const fn is_signalled() -> bool {
    false
}

/// Calls `start`, which starts a thread.
///
/// # Errors
///
/// None.
pub fn without_signals<T>(start: impl FnOnce() -> T) -> io::Result<T> {
    Ok(start())
}

/// Makes two sockets that are connected with each other, in non-blocking mode.
///
/// # Errors
///
/// There are no ports left.
pub fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let far = loop {
        let (far, peer) = listener.accept()?;
        if peer == near.local_addr()? {
            break far;
        } // otherwise another program was faster
    };
    for end in [&near, &far] {
        end.set_nonblocking(true)?;
        end.set_nodelay(true)?;
    }
    Ok((near.into(), far.into()))
}

/// Does nothing, since no process inherits sockets.
pub const fn close_inherited(_: &impl AsFd) {}

/// Unix domain sockets are not supported here.
///
/// # Errors
///
/// Always.
pub fn connect_unix(_: &Path) -> io::Result<OwnedFd> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "Unix sockets are not supported on Windows; use a host and port"))
}

/// The inode of a file. The standard library does not say it.
#[must_use]
pub const fn inode(_: &Metadata) -> u64 {
    0
}

/// What identifies an open socket. This is empty, since no other code of the program closes our sockets.
#[derive(Debug, PartialEq, Eq)]
pub struct Identity;

impl Identity {
    /// The identity of a socket.
    #[must_use]
    pub fn of(_: &impl AsFd) -> Option<Self> {
        Some(Self)
    }
}
