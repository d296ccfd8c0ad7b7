//! A socket pair through which another thread can wake one of an executor's tasks.

use std::io::{self, Write};
use std::net::TcpStream;

use tokio::io::AsyncReadExt;

use crate::os;
use crate::runtime::{Descriptor, Handle, Socket, Source};

/// The sending end, held by the other thread. Calling [`SocketWaker::wake`] or dropping this end wakes the task.
#[derive(Debug)]
pub struct SocketWaker(Descriptor<TcpStream>);

/// The receiving end, held by the waiting task.
#[derive(Debug)]
pub struct WakeReceiver(Socket);

/// Creates a waker and its receiver, and registers the receiver with the executor of `handle`.
///
/// # Errors
///
/// Returns an error if the process is out of file descriptors.
pub fn socket_waker(handle: &Handle) -> io::Result<(SocketWaker, WakeReceiver)> {
    let (near, far) = os::socket_pair()?;
    let waker = SocketWaker(Descriptor::new(far.into()));
    let receiver = WakeReceiver(Socket::new(Source::new(near), handle));
    Ok((waker, receiver))
}

impl SocketWaker {
    /// Wakes the task. Has no effect if the task is no longer waiting.
    pub fn wake(&self) {
        _ = (&*self.0).write(&[1]);
    }
}

impl WakeReceiver {
    /// Waits until the waker is used or dropped.
    pub async fn woken(mut self) {
        _ = self.0.read_u8().await;
    }

    /// Consumes wake-ups until the waker is dropped.
    pub async fn listen(mut self) {
        let mut bytes = [0; 64];
        while self.0.read(&mut bytes).await.is_ok_and(|count| count > 0) {}
    }
}
