//! How another thread wakes a task of an executor.

use std::io::{self, Write};
use std::net::TcpStream;

use tokio::io::AsyncReadExt;

use crate::os;
use crate::runtime::{Descriptor, Handle, Socket, Source};

/// The end for the other thread, which wakes the task or drops this when its work is done.
#[derive(Debug)]
pub struct SocketWaker(Descriptor<TcpStream>);

/// The end for the task that waits.
#[derive(Debug)]
pub struct WakeReceiver(Socket);

/// Makes a waker. The executor of `handle` watches for it.
///
/// # Errors
///
/// There are no descriptors left.
pub fn socket_waker(handle: &Handle) -> io::Result<(SocketWaker, WakeReceiver)> {
    let (near, far) = os::socket_pair()?;
    Ok((SocketWaker(Descriptor::new(far.into())), WakeReceiver(Socket::new(Source::new(near), handle))))
}

impl SocketWaker {
    /// Wakes the task. The task may have stopped waiting for it.
    pub fn wake(&self) {
        _ = (&*self.0).write(&[1]);
    }
}

impl WakeReceiver {
    /// Waits until the waker was used or dropped.
    pub async fn woken(mut self) {
        _ = self.0.read_u8().await;
    }

    /// Reads each wake-up, until the waker is dropped.
    pub async fn listen(mut self) {
        let mut bytes = [0; 64];
        while self.0.read(&mut bytes).await.is_ok_and(|count| count > 0) {}
    }
}
