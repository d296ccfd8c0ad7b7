//! A stream that fails if the server sends more data than the pending requests can account for.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::net::framing::Framing;

/// The number of bytes that a server may always send. The longest expected reply is the one to `INFO server`.
const BASE_BYTES: u64 = 64 * 1024;

/// The additional bytes allowed for each expected value: a command's reply, an element of one, or a key's invalidation.
const BYTES_PER_VALUE: u64 = 1024;

/// The number of RESP values that a server may always send. The longest legitimate reply has a quarter of that.
const BASE_VALUES: u64 = 1 << 21;

/// The additional RESP values allowed for each expected one. redis-rs needs about [`BYTES_PER_VALUE`] to store these.
const VALUES_PER_VALUE: u64 = 16;

/// A stream wrapper that limits incoming data based on the outstanding requests, so that no reply can exhaust memory.
/// Legitimate replies are short, except where the engine calls [`Expected::allow_kib`].
///
/// Nothing is read before the first write. A server at its client limit sends an error unprompted, and redis-rs would
/// discard that error if no command were pending.
#[derive(Debug)]
pub(crate) struct Bounded<S> {
    inner: S,
    /// The number of bytes that may still be read. Reduced by each read, and topped up by each write. A write never
    /// lowers it, because a reply still arrives after its caller has left.
    allowance: u64,
    framing: Framing,
    outstanding: Outstanding,
    /// The reader's waker. The first write wakes the reader and clears this field.
    before_first_write: Option<Waker>,
}

/// A shared count of the messages expected on one connection: command replies and key invalidations.
#[derive(Debug, Clone, Default)]
pub struct Outstanding {
    count: Arc<AtomicU64>,
    extra_kib: Arc<AtomicU64>,
}

/// A guard that counts expected values until dropped.
#[derive(Debug)]
pub(crate) struct Expected {
    outstanding: Outstanding,
    count: u64,
}

impl Outstanding {
    /// Increments the count until the returned guard is dropped.
    pub(crate) fn expect(&self) -> Expected {
        self.expect_values(1)
    }

    /// Adds `count` until the returned guard is dropped.
    pub(crate) fn expect_values(&self, count: u64) -> Expected {
        self.count.fetch_add(count, Ordering::Relaxed);
        Expected { outstanding: self.clone(), count }
    }

    /// Returns whether no messages are expected.
    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Relaxed) == 0
    }

    fn allowance(&self) -> u64 {
        let base = BASE_BYTES + 1024 * self.extra_kib.load(Ordering::Relaxed);
        base.saturating_add(BYTES_PER_VALUE.saturating_mul(self.count.load(Ordering::Relaxed)))
    }

    fn allowed_values(&self) -> u64 {
        BASE_VALUES.saturating_add(VALUES_PER_VALUE.saturating_mul(self.count.load(Ordering::Relaxed)))
    }
}

impl Expected {
    /// Allows `kib` more for as long as the connection is open: a reply or a notification still arrives after its
    /// caller has left. The largest amount applies.
    pub(crate) fn allow_kib(&self, kib: u64) {
        self.outstanding.extra_kib.fetch_max(kib, Ordering::Relaxed);
    }
}

impl Drop for Expected {
    fn drop(&mut self) {
        self.outstanding.count.fetch_sub(self.count, Ordering::Relaxed);
    }
}

impl<S> Bounded<S> {
    /// Wraps `inner` with a read limit that scales with `outstanding`.
    pub(crate) fn new(inner: S, outstanding: Outstanding) -> Self {
        Self {
            inner,
            allowance: BASE_BYTES,
            framing: Framing::default(),
            outstanding,
            before_first_write: Some(Waker::noop().clone()),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Bounded<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(reader) = &mut self.before_first_write {
            reader.clone_from(cx.waker());
            return Poll::Pending;
        }
        let before = buf.filled().len();
        std::task::ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        let data = &buf.filled()[before..];
        let Some(remaining) = self.allowance.checked_sub(data.len() as u64).filter(|_| self.framing.accepts(data))
        else {
            buf.set_filled(before);
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the server sent more data than expected",
            )));
        };
        self.allowance = remaining;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Bounded<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.allowance = self.allowance.max(self.outstanding.allowance());
        let values = self.outstanding.allowed_values();
        self.framing.allow_values(values);
        if let Some(reader) = self.before_first_write.take() {
            reader.wake();
        }
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Returns how many bytes a stream accepts from a flooding server while `commands` commands are outstanding.
    fn bytes_accepted(commands: usize) -> usize {
        let (near, mut far) = tokio::io::duplex(1 << 22);
        far.write_all(&vec![b'\n'; 1 << 22]).now_or_never().unwrap().unwrap();
        let outstanding = Outstanding::default();
        let mut near = Bounded::new(near, outstanding.clone());
        let _expected: Vec<_> = (0..commands).map(|_| outstanding.expect()).collect();
        near.write_all(b"?").now_or_never().unwrap().unwrap();
        let mut flood = Vec::new();
        let error = near.read_to_end(&mut flood).now_or_never().unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        flood.len()
    }

    #[test]
    fn reads_only_after_first_write() {
        let (near, mut far) = tokio::io::duplex(64);
        far.write_all(b"-").now_or_never().unwrap().unwrap();
        let mut near = Bounded::new(near, Outstanding::default());
        assert!(near.read_u8().now_or_never().is_none());
        near.write_all(b"?").now_or_never().unwrap().unwrap();
        assert_eq!(near.read_u8().now_or_never().unwrap().unwrap(), b'-');
    }

    #[test]
    fn flood_aborts_connection() {
        assert!(bytes_accepted(0) <= 1 << 16);
    }

    #[test]
    fn allowance_grows_with_outstanding_commands() {
        assert!((200 * 1024..=(1 << 16) + (1 << 20)).contains(&bytes_accepted(1000)), "{}", bytes_accepted(1000));
    }

    #[test]
    fn requested_values_are_accepted_after_their_caller_has_left() {
        let values = 3 << 20;
        let (near, mut far) = tokio::io::duplex(1 << 24);
        let outstanding = Outstanding::default();
        let mut near = Bounded::new(near, outstanding.clone());
        let expected = outstanding.expect_values(values as u64);
        near.write_all(b"?").now_or_never().unwrap().unwrap();
        drop(expected);
        near.write_all(b"?").now_or_never().unwrap().unwrap();

        let mut replies = b"_\r\n".repeat(values);
        far.write_all(&replies).now_or_never().unwrap().unwrap();
        near.read_exact(&mut replies).now_or_never().unwrap().unwrap();
    }

    #[test]
    fn completed_command_adds_no_allowance() {
        let outstanding = Outstanding::default();
        drop(outstanding.expect());
        assert_eq!(outstanding.allowance(), BASE_BYTES);
    }
}
