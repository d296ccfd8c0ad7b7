//! The client side of a simulated connection, and the simulated host for the engine.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rand::Rng;
use rand::rngs::StdRng;
use redlock::address::{Address, Keepalive};
use redlock::clock::{Clock as EngineClock, Instant};
use redlock::runtime::{ByteStream, Effects, Handle, HostWaker, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::fencing::EPOCH;
use super::time::Clock;

/// An engine action during a turn. `World` applies the actions afterward, in order.
pub enum Action {
    /// Began to connect to a master.
    Dialled { session: usize, master: usize, wire: Wire },
    /// Wrote bytes.
    Wrote { conn: usize, bytes: Vec<u8> },
    /// Closed the connection, or gave up connecting.
    HungUp { conn: usize },
}

/// The actions of all sessions.
#[derive(Default)]
pub struct Actions {
    pub list: Vec<Action>,
    /// The sessions with a task that was woken from outside.
    pub woken: BTreeSet<usize>,
    /// The clients with drivers that must run repairs.
    pub awaiting: BTreeSet<usize>,
    /// The clients whose idle sessions must be drained.
    pub looking: BTreeSet<usize>,
    connections: usize,
}

/// One end of a connection, shared by the engine's stream and `World`.
pub type Wire = Arc<Mutex<End>>;

/// The connection state in the client's kernel.
pub struct End {
    pub conn: usize,
    pub connected: bool,
    pub inbox: VecDeque<u8>,
    pub at_eof: bool,
    pub error: Option<io::ErrorKind>,
    /// The free space in the send buffer, in bytes.
    pub room: usize,
    /// Whether the buffer was ever full. Decisions may then be written later, or never.
    pub was_full: bool,
    waiting: Vec<Waker>,
}

impl End {
    /// Returns the wakers of the tasks that wait for this connection.
    pub fn wake(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.waiting)
    }

    /// Whether the client knows that the connection is closed.
    pub fn is_over(&self) -> bool {
        self.at_eof || self.error.is_some()
    }

    fn wait<T>(&mut self, cx: &Context<'_>) -> Poll<T> {
        if !self.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
            self.waiting.push(cx.waker().clone());
        }
        Poll::Pending
    }
}

/// Locks a mutex. While it is locked, nothing runs that could panic by itself.
pub fn open<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

/// The stream that the engine uses.
struct Near {
    wire: Wire,
    actions: Arc<Mutex<Actions>>,
    conn: usize,
}

impl Near {
    fn poll_connected(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let mut end = open(&self.wire);
        match end.error {
            Some(error) => Poll::Ready(Err(error.into())),
            None if end.connected => Poll::Ready(Ok(())),
            None => end.wait(cx),
        }
    }

    fn note(&self, action: Action) {
        open(&self.actions).list.push(action);
    }
}

impl Drop for Near {
    fn drop(&mut self) {
        self.note(Action::HungUp { conn: self.conn });
    }
}

impl ByteStream for Near {}

impl AsyncRead for Near {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut end = open(&self.wire);
        let count = end.inbox.len().min(buf.remaining());
        if count > 0 {
            let (front, back) = end.inbox.as_slices();
            let split = count.min(front.len());
            buf.put_slice(&front[..split]);
            buf.put_slice(&back[..count - split]);
            end.inbox.drain(..count);
            return Poll::Ready(Ok(()));
        }
        match end.error {
            Some(error) => Poll::Ready(Err(error.into())),
            None if end.at_eof => Poll::Ready(Ok(())),
            None => end.wait(cx),
        }
    }
}

impl AsyncWrite for Near {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut end = open(&self.wire);
        if let Some(error) = end.error {
            return Poll::Ready(Err(error.into()));
        }
        end.was_full |= end.room < buf.len();
        if end.room == 0 {
            return end.wait(cx);
        }
        let count = buf.len().min(end.room);
        end.room -= count;
        self.note(Action::Wrote { conn: self.conn, bytes: buf[..count].to_vec() });
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Returns a waker, which gives a session a turn when one of its tasks is woken from outside.
pub fn host_waker(session: usize, actions: &Arc<Mutex<Actions>>) -> HostWaker {
    let actions = Arc::clone(actions);
    Arc::new(move || _ = open(&actions).woken.insert(session))
}

/// The host of one session.
pub struct Host {
    pub session: usize,
    pub clock: Arc<Clock>,
    pub wall: Arc<Clock>,
    pub random: Mutex<StdRng>,
    pub room: usize,
    /// How far each reading moves the clock, in nanoseconds.
    pub tick: i64,
    pub actions: Arc<Mutex<Actions>>,
}

impl EngineClock for Host {
    fn now(&self) -> Instant {
        self.clock.step(self.tick);
        Instant::from_zero(Duration::from_nanos(self.clock.shown()))
    }
}

impl Effects for Host {
    fn fill_random(&self, bytes: &mut [u8]) {
        open(&self.random).fill_bytes(bytes);
    }

    fn since_epoch(&self) -> Duration {
        Duration::from_nanos(EPOCH + self.wall.shown())
    }

    fn host_waker(&self, _: &Handle) -> io::Result<HostWaker> {
        Ok(host_waker(self.session, &self.actions))
    }

    fn connect(&self, address: &Address, _: &Keepalive, _: &Handle) -> BoxFuture<'static, io::Result<Stream>> {
        let Address::Tcp { port, .. } = *address else { unreachable!("all masters are on TCP") };
        let mut actions = open(&self.actions);
        let conn = actions.connections;
        actions.connections += 1;
        let end = End {
            conn,
            connected: false,
            inbox: VecDeque::new(),
            at_eof: false,
            error: None,
            room: self.room,
            was_full: false,
            waiting: Vec::new(),
        };
        let wire = Arc::new(Mutex::new(end));
        actions.list.push(Action::Dialled { session: self.session, master: port.into(), wire: Arc::clone(&wire) });
        let near = Near { wire, actions: Arc::clone(&self.actions), conn };
        async move {
            std::future::poll_fn(|cx| near.poll_connected(cx)).await?;
            Ok(Box::new(near) as Stream)
        }
        .boxed()
    }
}
