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
use redlock::net::socket::MAX_CONNECT_AGE;
use redlock::runtime::{ByteStream, Effects, Handle, HostWaker, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::simulation::server::fence_script::EPOCH;
use crate::simulation::time::Clock;

/// An engine action during a turn. `World` applies the actions afterward, in order.
pub enum Action {
    /// Began to connect to a master.
    Connect { session: usize, master: usize, socket: Socket },
    /// Wrote bytes.
    Write { conn: usize, bytes: Vec<u8> },
    /// Closed the connection, or gave up connecting.
    Close { conn: usize },
}

/// The actions of all sessions.
#[derive(Default)]
pub struct Actions {
    pub list: Vec<Action>,
    /// The sessions with a task that was woken from outside.
    pub woken: BTreeSet<usize>,
    /// The clients with drivers that must run repairs.
    pub needs_repairs: BTreeSet<usize>,
    /// The clients whose idle sessions must be drained.
    pub needs_drain: BTreeSet<usize>,
    connections: usize,
}

/// One end of a connection, shared by the engine's stream and `World`.
pub type Socket = Arc<Mutex<SocketState>>;

/// The connection state in the client's kernel.
pub struct SocketState {
    pub conn: usize,
    pub connected: bool,
    pub inbox: VecDeque<u8>,
    pub at_eof: bool,
    pub error: Option<io::ErrorKind>,
    /// The free space in the send buffer, in bytes.
    pub send_buffer_space: usize,
    /// Whether the buffer was ever full. Decisions may then be written later, or never.
    pub was_full: bool,
    waiting: Vec<Waker>,
}

impl SocketState {
    /// Returns the wakers of the tasks that wait for this connection.
    pub fn wake(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.waiting)
    }

    /// Whether the client knows that the connection is closed.
    pub fn is_closed(&self) -> bool {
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
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

/// The stream that the engine uses.
struct SimStream {
    socket: Socket,
    actions: Arc<Mutex<Actions>>,
    conn: usize,
}

impl SimStream {
    fn poll_connected(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = lock(&self.socket);
        match socket.error {
            Some(error) => Poll::Ready(Err(error.into())),
            None if socket.connected => Poll::Ready(Ok(())),
            None => socket.wait(cx),
        }
    }

    fn record(&self, action: Action) {
        lock(&self.actions).list.push(action);
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        self.record(Action::Close { conn: self.conn });
    }
}

impl ByteStream for SimStream {}

impl AsyncRead for SimStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut socket = lock(&self.socket);
        let count = socket.inbox.len().min(buf.remaining());
        if count > 0 {
            let (front, back) = socket.inbox.as_slices();
            let split = count.min(front.len());
            buf.put_slice(&front[..split]);
            buf.put_slice(&back[..count - split]);
            socket.inbox.drain(..count);
            return Poll::Ready(Ok(()));
        }
        match socket.error {
            Some(error) => Poll::Ready(Err(error.into())),
            None if socket.at_eof => Poll::Ready(Ok(())),
            None => socket.wait(cx),
        }
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut socket = lock(&self.socket);
        if let Some(error) = socket.error {
            return Poll::Ready(Err(error.into()));
        }
        socket.was_full |= socket.send_buffer_space < buf.len();
        if socket.send_buffer_space == 0 {
            return socket.wait(cx);
        }
        let count = buf.len().min(socket.send_buffer_space);
        socket.send_buffer_space -= count;
        self.record(Action::Write { conn: self.conn, bytes: buf[..count].to_vec() });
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
    Arc::new(move || _ = lock(&actions).woken.insert(session))
}

/// The host of one session.
pub struct Host {
    pub session: usize,
    pub clock: Arc<Clock>,
    pub wall: Arc<Clock>,
    pub random: Mutex<StdRng>,
    pub send_buffer_bytes: usize,
    /// How far each reading moves the clock, in nanoseconds.
    pub tick: i64,
    pub actions: Arc<Mutex<Actions>>,
}

impl EngineClock for Host {
    fn now(&self) -> Instant {
        self.clock.step(self.tick);
        Instant::from_zero(Duration::from_nanos(self.clock.read()))
    }
}

impl Effects for Host {
    fn fill_random(&self, bytes: &mut [u8]) {
        lock(&self.random).fill_bytes(bytes);
    }

    fn since_epoch(&self) -> Duration {
        Duration::from_nanos(EPOCH + self.wall.read())
    }

    fn host_waker(&self, _: &Handle) -> io::Result<HostWaker> {
        Ok(host_waker(self.session, &self.actions))
    }

    fn connect(
        &self,
        address: &Address,
        _: &Keepalive,
        timeout: Duration,
        handle: &Handle,
    ) -> BoxFuture<'static, io::Result<Stream>> {
        let Address::Tcp { port, .. } = *address else { unreachable!("all masters are on TCP") };
        let mut actions = lock(&self.actions);
        let conn = actions.connections;
        actions.connections += 1;
        let socket = SocketState {
            conn,
            connected: false,
            inbox: VecDeque::new(),
            at_eof: false,
            error: None,
            send_buffer_space: self.send_buffer_bytes,
            was_full: false,
            waiting: Vec::new(),
        };
        let socket = Arc::new(Mutex::new(socket));
        actions.list.push(Action::Connect { session: self.session, master: port.into(), socket: Arc::clone(&socket) });
        let stream = SimStream { socket, actions: Arc::clone(&self.actions), conn };
        let handle = handle.clone();
        async move {
            let connected = std::future::poll_fn(|cx| stream.poll_connected(cx));
            // The same two limits as in `connect_any`.
            let connected = handle.timeout_while_driven(timeout, connected);
            handle
                .timeout(timeout.max(MAX_CONNECT_AGE), connected)
                .await
                .flatten()
                .ok_or(io::ErrorKind::TimedOut)??;
            Ok(Box::new(stream) as Stream)
        }
        .boxed()
    }
}
