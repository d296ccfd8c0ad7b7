//! Non-blocking sockets. Connecting does not block: the host waits for it.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use mio::net::TcpStream;
use rustix::fd::OwnedFd;
use rustix::net::sockopt;

use crate::address::Keepalive;
use crate::os;
use crate::runtime::{Handle, Socket, Source, lock, race};

/// How long one address is tried alone before the next is tried as well ("Happy Eyeballs", RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);

/// How many addresses are remembered. Names whose addresses change all the time must not fill the memory.
const MAX_REMEMBERED: usize = 1000;

/// The addresses to which the last attempt to connect failed, for all names.
#[derive(Debug, Default)]
pub struct Unreached(Mutex<HashSet<SocketAddr>>);

impl Unreached {
    /// The order in which `addresses` are tried: IPv6 and IPv4 in turn (RFC 8305, section 4), and at the end those to
    /// which the last attempt failed.
    fn sorted(&self, addresses: &[SocketAddr]) -> Vec<SocketAddr> {
        let is_first =
            |address: &&SocketAddr| addresses.first().is_some_and(|first| first.is_ipv6() == address.is_ipv6());
        let (some, others): (Vec<&SocketAddr>, Vec<&SocketAddr>) = addresses.iter().partition(is_first);
        let turns = some.into_iter().enumerate().map(|(turn, address)| (2 * turn, *address));
        let turns = turns.chain(others.into_iter().enumerate().map(|(turn, address)| (2 * turn + 1, *address)));
        let unreached = lock(&self.0);
        let mut sorted: Vec<_> = turns.map(|(turn, address)| (unreached.contains(&address), turn, address)).collect();
        drop(unreached);
        sorted.sort_unstable();
        sorted.into_iter().map(|(_, _, address)| address).collect()
    }

    /// Records whether an attempt succeeded. The mutex is never waited for: a forked child drops the attempts of its
    /// parent, and the thread that held the mutex may be missing there.
    fn record(&self, address: SocketAddr, is_reached: bool) {
        let Ok(mut unreached) = self.0.try_lock() else { return };
        if is_reached {
            unreached.remove(&address);
        } else if unreached.len() < MAX_REMEMBERED {
            unreached.insert(address);
        }
    }
}

/// An attempt to connect to one address. Its result is noted when it is dropped, even if it was stopped.
struct ConnectAttempt<'a> {
    address: SocketAddr,
    unreached: &'a Unreached,
    is_reached: bool,
}

impl Drop for ConnectAttempt<'_> {
    fn drop(&mut self) {
        self.unreached.record(self.address, self.is_reached);
    }
}

/// Connects to the first of `addresses` that accepts. They are tried side by side: one that does not answer delays the
/// next by `HEAD_START` at most, and is tried last the next time.
pub async fn connect_any(
    addresses: &[SocketAddr],
    unreached: &Unreached,
    keepalive: &Keepalive,
    handle: &Handle,
) -> io::Result<Socket> {
    let connect = |address| async move {
        let mut attempt = ConnectAttempt { address, unreached, is_reached: false };
        let socket = connect_tcp(address, keepalive, handle).await?;
        attempt.is_reached = true;
        Ok(socket)
    };
    let no_address = || io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    race(unreached.sorted(addresses).into_iter().map(connect), HEAD_START, handle)
        .await
        .unwrap_or_else(|| Err(no_address()))
}

/// Connects to a Unix domain socket.
pub async fn connect_unix(path: &Path, handle: &Handle) -> io::Result<Socket> {
    connected(os::connect_unix(path)?, handle).await
}

async fn connect_tcp(address: SocketAddr, keepalive: &Keepalive, handle: &Handle) -> io::Result<Socket> {
    let socket = connected(TcpStream::connect(address)?.into(), handle).await?;
    // A command is one small packet. It must not wait for the acknowledgement of the one before.
    socket.source().socket().set_nodelay(true)?;
    match set_keepalive(&socket, keepalive) {
        // redis-py tunes keep-alive by default, and no lock depends on it. A system without these options keeps its
        // own.
        Ok(()) | Err(rustix::io::Errno::NOPROTOOPT) => Ok(socket),
        Err(error) => Err(error.into()),
    }
}

/// Waits until a socket that connects has done so.
async fn connected(socket: OwnedFd, handle: &Handle) -> io::Result<Socket> {
    let socket = Socket::new(Source::new(socket), handle);
    std::future::poll_fn(|cx| socket.source().poll_writable(cx)).await;
    match socket.source().socket().take_error()? {
        Some(error) => Err(error),
        None => Ok(socket),
    }
}

fn set_keepalive(socket: &Socket, keepalive: &Keepalive) -> rustix::io::Result<()> {
    let socket = socket.source().socket();
    sockopt::set_socket_keepalive(socket, keepalive.enabled)?;
    if let Some(idle) = keepalive.idle {
        sockopt::set_tcp_keepidle(socket, idle)?;
    }
    if let Some(interval) = keepalive.interval {
        sockopt::set_tcp_keepintvl(socket, interval)?;
    }
    if let Some(count) = keepalive.count {
        sockopt::set_tcp_keepcnt(socket, count)?;
    }
    #[cfg(target_os = "linux")]
    if let Some(timeout) = keepalive.user_timeout {
        sockopt::set_tcp_user_timeout(socket, timeout)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn both_families_are_tried_in_turn() {
        let (unreached, mixed) = (Unreached::default(), addresses(&["[::1]:1", "[::2]:1", "1.1.1.1:1", "2.2.2.2:1"]));
        assert_eq!(unreached.sorted(&mixed), addresses(&["[::1]:1", "1.1.1.1:1", "[::2]:1", "2.2.2.2:1"]));
        assert_eq!(unreached.sorted(&mixed[2..]), mixed[2..]);
        assert_eq!(unreached.sorted(&[]), []);
    }

    #[test]
    fn the_end_of_an_attempt_waits_for_no_other_thread() {
        let (unreached, all) = (Unreached::default(), addresses(&["1.1.1.1:1", "2.2.2.2:1"]));
        let held = lock(&unreached.0);
        drop(ConnectAttempt { address: all[0], unreached: &unreached, is_reached: false });
        drop(held);
        assert_eq!(unreached.sorted(&all), all);
    }

    #[test]
    fn an_address_that_failed_is_tried_last_until_it_connects() {
        let (unreached, all) = (Unreached::default(), addresses(&["1.1.1.1:1", "2.2.2.2:1", "3.3.3.3:1"]));
        let attempt =
            |index: usize, is_reached| drop(ConnectAttempt { address: all[index], unreached: &unreached, is_reached });
        attempt(0, false);
        attempt(1, true);
        assert_eq!(unreached.sorted(&all), [all[1], all[2], all[0]]);
        attempt(0, true);
        assert_eq!(unreached.sorted(&all), all);
    }
}
