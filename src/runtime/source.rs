//! Non-blocking sockets, shared between the tasks that use them and the host that polls them.

use std::io::{self, ErrorKind, IoSlice, Write};
use std::net::TcpStream;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use rustix::fd::OwnedFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::runtime::{Descriptor, Handle};
use crate::sync::{Mutex, lock};

/// The maximum number of bytes per read. Replies to lock commands fit in one read, and longer replies take several.
const READ_SIZE: usize = 1024;

/// The directions in which a socket has become ready.
#[derive(Debug, Clone, Copy)]
pub struct Readiness {
    /// Whether a read may make progress.
    pub readable: bool,
    /// Whether a write may make progress.
    pub writable: bool,
}

impl Readiness {
    /// Ready for reading only.
    pub const READABLE: Self = Self { readable: true, writable: false };
    /// Ready for writing only.
    pub const WRITABLE: Self = Self { readable: false, writable: true };
}

/// A socket that the host polls, and the tasks to wake when it is ready.
///
/// Readiness is cleared *before* each system call, never after. On a shared connection, another host may report new
/// readiness during the call, and an edge-triggered host reports each change only once.
#[derive(Debug)]
pub struct Source {
    socket: Descriptor<TcpStream>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    readable: bool,
    writable: bool,
    is_read_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Source {
    /// Wraps a non-blocking stream socket of any address family, or another descriptor that is only read. The source is
    /// not ready until the host calls [`Source::mark_ready`].
    #[must_use]
    pub fn new(socket: OwnedFd) -> Self {
        let state = State { readable: false, writable: false, is_read_closed: false, reader: None, writer: None };
        Self { socket: Descriptor::new(socket.into()), state: Mutex::new(state) }
    }

    /// Returns the socket. Despite the type, this may be a Unix domain socket: the standard library reads and writes
    /// both kinds in the same way.
    #[must_use]
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Closes a forked child's copy of the socket. See [`Descriptor::close_inherited`].
    pub fn close_inherited(&self) {
        self.socket.close_inherited();
    }

    /// Returns whether a task is waiting to read.
    #[must_use]
    pub fn wants_read(&self) -> bool {
        lock(&self.state).reader.is_some()
    }

    /// Returns whether a task is waiting to write.
    #[must_use]
    pub fn wants_write(&self) -> bool {
        lock(&self.state).writer.is_some()
    }

    /// Marks the socket as readable, writable or both, and wakes the waiting tasks. After an error or a hang-up, the
    /// host must report both.
    pub fn mark_ready(&self, Readiness { readable, writable }: Readiness) {
        let mut state = lock(&self.state);
        state.readable |= readable;
        state.writable |= writable;
        let reader = state.reader.take_if(|_| readable);
        let writer = state.writer.take_if(|_| writable);
        drop(state);

        if let Some(reader) = reader {
            reader.wake();
        }
        if let Some(writer) = writer {
            writer.wake();
        }
    }

    /// Records that the peer closed the connection. Unread data may still precede the EOF.
    ///
    /// An edge-triggered host must call this, because a single event may cover both the data and the EOF.
    pub fn mark_read_closed(&self) {
        lock(&self.state).is_read_closed = true;
        self.mark_ready(Readiness::READABLE);
    }

    /// Polls for write readiness, as reported by the host, without clearing it.
    pub fn poll_writable(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = lock(&self.state);
        if state.writable {
            return Poll::Ready(());
        }
        state.writer = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Polls for write readiness and clears it.
    fn take_writable(&self, cx: &Context<'_>) -> Poll<()> {
        std::task::ready!(self.poll_writable(cx));
        lock(&self.state).writable = false;
        Poll::Ready(())
    }

    /// Polls for read readiness and clears it. Returns whether the peer has closed the connection.
    fn take_readable(&self, cx: &Context<'_>) -> Poll<bool> {
        let mut state = lock(&self.state);
        if state.readable {
            state.readable = false;
            return Poll::Ready(state.is_read_closed);
        }
        state.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// A connected socket as an async byte stream. Dropping the stream closes the socket without writing any data.
#[derive(Debug)]
pub struct Socket {
    source: Arc<Source>,
    handle: Handle,
}

impl Socket {
    /// Creates a stream over `source`, which the host polls until the stream is dropped.
    #[must_use]
    pub fn new(source: impl Into<Arc<Source>>, handle: &Handle) -> Self {
        let source = source.into();
        handle.watch(Arc::clone(&source));
        Self { source, handle: handle.clone() }
    }

    /// Returns the underlying source that the host polls.
    #[must_use]
    pub const fn source(&self) -> &Arc<Source> {
        &self.source
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.handle.unwatch(&self.source);
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let capacity = buf.remaining().min(READ_SIZE);
        loop {
            let is_read_closed = std::task::ready!(self.source.take_readable(cx));
            let result = rustix::io::read(self.source.socket(), buf.initialize_unfilled_to(capacity));
            let result = result.map_err(io::Error::from);
            let is_drained = match &result {
                // After a short read, another read would only return `EAGAIN`, unless an EOF is pending.
                Ok(count) => (1..capacity).contains(count) && !is_read_closed,
                Err(error) => error.kind() == ErrorKind::WouldBlock,
            };
            if !is_drained {
                self.source.mark_ready(Readiness::READABLE);
            }

            match result {
                Ok(count) => {
                    buf.advance(count);
                    return Poll::Ready(Ok(()));
                }
                Err(error) if is_retryable(&error) => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            std::task::ready!(self.source.take_writable(cx));
            // Unlike write(2), this does not raise SIGPIPE if the peer has closed the connection.
            let result = self.source.socket().write(buf);
            let is_full = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            if !is_full {
                self.source.mark_ready(Readiness::WRITABLE);
            }

            match result {
                Err(error) if is_retryable(&error) => {}
                result => return Poll::Ready(result),
            }
        }
    }

    /// Sends all slices in one write.
    ///
    /// rustls passes each handshake record as a separate slice. A server that rejects the first record closes the
    /// connection, so a separate write of the second would fail before the server's alert is read.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // Copy the slices, because writev(2) could raise SIGPIPE.
        let slices: Vec<&[u8]> = slices.iter().map(|slice| &**slice).collect();
        self.poll_write(cx, &slices.concat())
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

// On Windows, socket pairs use TCP, so data may arrive slightly after the write returns.
#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::os;
    use crate::runtime::Executor;
    use crate::runtime::tests::executor;
    use futures_util::FutureExt;
    use std::io::Read;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Returns a socket, the peer's end, and the executor that watches the socket.
    fn connected() -> (Socket, TcpStream, Executor) {
        let (near, far) = os::socket_pair().unwrap();
        let (executor, _) = executor();
        let socket = Socket::new(Source::new(near), executor.handle());
        socket.source.socket.set_nonblocking(true).unwrap();
        (socket, far.into(), executor)
    }

    /// Returns the number of bytes from one read, or `None` if the read would block.
    fn read(socket: &mut Socket) -> Option<usize> {
        socket.read(&mut [0; 2 * READ_SIZE]).now_or_never().map(Result::unwrap)
    }

    #[test]
    fn read_waits_for_readiness() {
        let (mut socket, mut far, _executor) = connected();
        for _ in 0..2 {
            far.write_all(b"+OK").unwrap();
            assert_eq!(read(&mut socket), None);
            assert!(socket.source.wants_read() && !socket.source.wants_write());
            socket.source.mark_ready(Readiness::READABLE);
            assert!(!socket.source.wants_read());
            assert_eq!(read(&mut socket), Some(3));
        }
    }

    #[test]
    fn one_event_reads_long_reply() {
        let (mut socket, mut far, _executor) = connected();
        far.write_all(&[0; 2 * READ_SIZE]).unwrap();
        socket.source.mark_ready(Readiness::READABLE);
        assert_eq!([(); 3].map(|()| read(&mut socket)), [Some(READ_SIZE), Some(READ_SIZE), None]);
    }

    #[test]
    fn one_event_reads_last_bytes_and_eof() {
        let (mut socket, mut far, _executor) = connected();
        far.write_all(b"+OK").unwrap();
        far.shutdown(std::net::Shutdown::Write).unwrap();
        socket.source.mark_read_closed();
        assert_eq!([(); 2].map(|()| read(&mut socket)), [Some(3), Some(0)]);
    }

    #[test]
    fn write_to_full_socket_waits_for_readiness() {
        let (mut socket, _far, _executor) = connected();
        socket.source.mark_ready(Readiness::WRITABLE);
        assert!(std::iter::from_fn(|| socket.write(&[0; 4096]).now_or_never()).map(Result::unwrap).sum::<usize>() > 0);
        socket.source.mark_ready(Readiness::READABLE);
        assert!(socket.source.wants_write());
        socket.source.mark_ready(Readiness::WRITABLE);
        assert!(!socket.source.wants_write());
    }

    #[test]
    fn vectored_write_sends_all_slices() {
        let (mut socket, mut far, _executor) = connected();
        socket.source.mark_ready(Readiness::WRITABLE);
        let slices = [IoSlice::new(b"ab"), IoSlice::new(b"c")];
        assert_eq!(socket.write_vectored(&slices).now_or_never().unwrap().unwrap(), 3);
        let mut received = [0; 3];
        far.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"abc");
    }

    #[test]
    fn socket_is_watched_until_dropped() {
        let (socket, _far, executor) = connected();
        assert_eq!(executor.wait().sources.len(), 1);
        drop(socket);
        assert!(executor.wait().sources.is_empty());
    }
}
