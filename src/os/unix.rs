//! Linux, macOS, and systems like them.

use std::fs::Metadata;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mio::net::UnixStream;
use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::fs::{FileType, fstat};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// Identifies a process: the lower half is its number, the upper half its generation.
///
/// The system gives the number of a process that has ended to another one. That may be a descendant, which still has
/// the values of its ancestor in its memory. So each forked process that forks starts a new generation.
pub type Pid = u64;

/// The last process that has forked: this one, or one that it was forked from. 0 if there is none.
static LAST_FORKED: AtomicU64 = AtomicU64::new(0);

/// The process that calls.
#[must_use]
pub fn getpid() -> Pid {
    identify(std::process::id(), LAST_FORKED.load(Ordering::Relaxed))
}

/// Records that this process is about to fork.
pub fn on_fork() {
    LAST_FORKED.store(getpid(), Ordering::Relaxed);
}

fn identify(number: u32, last_forked: Pid) -> Pid {
    let generation = last_forked >> 32;
    let same = generation << 32 | Pid::from(number);
    if last_forked == same { same } else { same + (1 << 32) }
}

/// The time since the machine was started, with the time in which it was suspended.
///
/// On Linux, `CLOCK_BOOTTIME` includes that time. `CLOCK_MONOTONIC`, which `std::time::Instant` reads, does not. On
/// Apple systems, `CLOCK_MONOTONIC` includes it.
#[must_use]
pub fn since_boot() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: ClockId = ClockId::Monotonic;
    let now = clock_gettime(CLOCK);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// How many descriptors the process may have.
#[must_use]
pub fn max_descriptors() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Whether signals must be able to end the wait of this thread. The interpreter handles signals in the main thread. If
/// the system does not say which thread that is, this is `true` for every thread.
#[must_use]
pub fn is_signalled() -> bool {
    #[cfg(target_os = "linux")]
    return rustix::thread::gettid() == rustix::process::getpid();
    #[cfg(not(target_os = "linux"))]
    return true;
}

/// Calls `start`, which starts a thread. No signal is ever delivered to that thread.
///
/// # Errors
///
/// The signal mask cannot be changed.
pub fn without_signals<T>(start: impl FnOnce() -> T) -> io::Result<T> {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    let started = start();
    before.thread_set_mask()?;
    Ok(started)
}

/// Makes two sockets that are connected with each other, in non-blocking mode.
///
/// # Errors
///
/// There are no descriptors left.
pub fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let (near, far) = UnixStream::pair()?;
    // A write after the other end was closed must not end a program that has restored the default for SIGPIPE.
    #[cfg(target_vendor = "apple")]
    for socket in [&near, &far] {
        rustix::net::sockopt::set_socket_nosigpipe(socket, true)?;
    }
    Ok((near.into(), far.into()))
}

/// Closes a descriptor that this process has inherited. The objects that have it must not be used or dropped any more.
pub fn close_inherited(fd: &impl AsFd) {
    _ = nix::unistd::close(fd.as_fd().as_raw_fd());
}

/// Starts to connect to a Unix domain socket.
///
/// # Errors
///
/// No server listens there.
pub fn connect_unix(path: &Path) -> io::Result<OwnedFd> {
    Ok(UnixStream::connect(path)?.into())
}

/// The inode of a file, which changes when the file is replaced.
#[must_use]
pub fn inode(metadata: &Metadata) -> u64 {
    metadata.ino()
}

/// What the system says about the identity of an open file.
#[derive(Debug, PartialEq, Eq)]
pub struct Identity {
    device: u64,
    inode: u64,
    /// The process that opened it, if files may share one inode, as all epoll descriptors do. Then only this process
    /// may close it.
    process: Option<Pid>,
}

impl Identity {
    /// The identity of the file that a descriptor belongs to now.
    #[must_use]
    #[allow(clippy::unnecessary_cast, clippy::cast_lossless, clippy::cast_sign_loss, reason = "types differ by system")]
    pub fn of(fd: &impl AsFd) -> Option<Self> {
        let stat = fstat(fd).ok()?;
        let is_unique = FileType::from_raw_mode(stat.st_mode) == FileType::Socket && stat.st_ino != 0;
        let process = (!is_unique).then(getpid);
        Some(Self { device: stat.st_dev as u64, inode: stat.st_ino as u64, process })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_another_one_than_an_ancestor_with_its_number() {
        let launcher = identify(7, 0);
        assert_eq!(identify(7, launcher), launcher, "it stays the same when it has forked");
        let daemon = identify(8, launcher);
        assert_eq!(identify(8, daemon), daemon);
        let worker = identify(7, daemon);
        assert!(daemon != launcher && worker != launcher && worker != daemon);
    }

    #[test]
    fn files_that_share_an_inode_are_closed_by_the_process_that_opened_them() {
        let file = std::fs::File::open("Cargo.toml").unwrap();
        assert_eq!(Identity::of(&file).unwrap().process, Some(getpid()));
        assert_eq!(Identity::of(&socket_pair().unwrap().0).unwrap().process, None);
    }
}
