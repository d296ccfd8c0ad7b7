//! DNS resolution that does not block the engine.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};

use crate::runtime::{Handle, lock, socket_waker};

/// Resolves `host` to socket addresses. An IP address is returned directly, without starting a thread.
///
/// `getaddrinfo` has no timeout and no descriptor to poll, so the lookup runs on a separate thread. That thread signals
/// completion through a socket pair, which the host polls like any other descriptor. The caller may stop waiting at any
/// time.
pub(super) async fn resolve(host: String, port: u16, handle: &Handle) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let (done, receiver) = socket_waker(handle)?;
    let found = Arc::new(Mutex::new(Err(io::ErrorKind::NotFound.into())));
    let result = Arc::clone(&found);
    std::thread::Builder::new().name("redlock-dns".into()).spawn(move || {
        *lock(&result) = (host, port).to_socket_addrs().map(Iterator::collect);
        done.wake();
    })?;
    receiver.woken().await;
    std::mem::replace(&mut *lock(&found), Err(io::ErrorKind::NotFound.into()))
}
