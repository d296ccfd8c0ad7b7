//! Resolving names without blocking the engine.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};

use crate::runtime::{Handle, lock, socket_waker};

/// Returns the addresses of `host`. `getaddrinfo` has no deadline and no descriptor to wait for, so it runs in a thread
/// of its own. The caller waits for a socket pair, as for any other descriptor, and may stop waiting. No thread is
/// started for an IP address.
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
