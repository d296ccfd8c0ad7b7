//! Fake masters that send arbitrary bytes over in-memory streams, in virtual time.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rand::{Rng, SeedableRng, rngs::StdRng};
use redlock::address::{Address, Keepalive};
use redlock::clock::{Clock, Instant};
use redlock::runtime::{ByteStream, Effects, Handle, HostWaker, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames;

/// A command's name and arguments.
pub(crate) type Command = Vec<Vec<u8>>;

/// All connections so far, and the current time.
#[derive(Clone)]
pub(crate) struct World(Arc<Mutex<State>>);

struct State {
    now: Instant,
    random: StdRng,
    connections: Vec<Connection>,
    /// How long each DNS lookup takes. With `None`, there are no lookups.
    lookup_time: Option<Duration>,
}

/// One connection: what was sent and received. The reference parser decides which reply belongs to which command.
pub(crate) struct Connection {
    master: usize,
    commands: Vec<Command>,
    /// The number of commands that have a reply.
    replied: usize,
    /// The number of commands that got a well-formed reply or were skipped.
    answered: usize,
    /// The lock values for which the master replied to `SET` with an exact OK, or which it returned from `GET`.
    granted: Vec<Vec<u8>>,
    /// Each lock value, and when its `SET` was written.
    sets: Vec<(Vec<u8>, Instant)>,
    /// Bytes read since the last command was written.
    read_unasked: usize,
    written: Vec<u8>,
    inbox: Vec<u8>,
    pending: Vec<u8>,
    reader: Option<Waker>,
    ended: bool,
}

impl World {
    /// Creates a `World` with no connections.
    pub(crate) fn new(seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        Self(Arc::new(Mutex::new(State {
            now: Instant::default(),
            random,
            connections: Vec::new(),
            lookup_time: None,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Advances the clock to `at`.
    pub(crate) fn advance_to(&self, at: Instant) {
        let mut state = self.state();
        state.now = state.now.max(at);
    }

    /// Advances the clock by `duration`.
    pub(crate) fn pass(&self, duration: Duration) {
        self.advance_to(self.now().after(duration));
    }

    /// Makes each new connection begin with a DNS lookup that takes `duration`.
    #[cfg(test)]
    pub(crate) fn slow_down_lookups(&self, duration: Duration) {
        self.state().lookup_time = Some(duration);
    }

    /// Calls `act` with the newest connection to a master, if it is open.
    pub(crate) fn open<T>(&self, master: usize, act: impl FnOnce(&mut Connection) -> T) -> Option<T> {
        let mut state = self.state();
        state.connections.iter_mut().rev().find(|each| each.master == master).filter(|each| !each.ended).map(act)
    }

    /// Calls `act` with the nth connection that was opened.
    #[cfg(test)]
    pub(crate) fn nth<T>(&self, number: usize, act: impl FnOnce(&mut Connection) -> T) -> T {
        act(&mut self.state().connections[number])
    }

    /// Whether a master granted the lock with this value.
    pub(crate) fn granted(&self, master: usize, lock_value: &[u8]) -> bool {
        let granted =
            |each: &Connection| each.master == master && each.granted.iter().any(|granted| granted == lock_value);
        self.state().connections.iter().any(granted)
    }

    /// Returns the time since the first `SET` with this lock value.
    pub(crate) fn asked_since(&self, lock_value: &[u8]) -> Duration {
        let state = self.state();
        let asked = state.connections.iter().flat_map(|each| &each.sets).filter(|(set, _)| set == lock_value);
        asked.map(|&(_, at)| state.now.since(at)).max().unwrap_or_default()
    }

    /// The most bytes that were read from one connection since its last command was written.
    pub(crate) fn most_unasked(&self) -> usize {
        self.state().connections.iter().map(|each| each.read_unasked).max().unwrap_or_default()
    }
}

impl Clock for World {
    fn now(&self) -> Instant {
        self.state().now
    }
}

impl Effects for World {
    fn fill_random(&self, bytes: &mut [u8]) {
        self.state().random.fill_bytes(bytes);
    }

    fn since_epoch(&self) -> Duration {
        self.state().now.since_zero()
    }

    fn host_waker(&self, _: &Handle) -> io::Result<HostWaker> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn connect(
        &self,
        address: &Address,
        _: &Keepalive,
        _: Duration,
        handle: &Handle,
    ) -> BoxFuture<'static, io::Result<Stream>> {
        let Address::Tcp { port, .. } = *address else { unreachable!("fake masters are identified by TCP port") };
        let mut state = self.state();
        let number = state.connections.len();
        state.connections.push(Connection::new(port.into()));
        let stream = Pipe { world: self.clone(), number };
        let lookup_time = state.lookup_time;
        let handle = handle.clone();
        async move {
            if let Some(duration) = lookup_time {
                let _lookup = handle.begin_lookup();
                handle.sleep(duration).await;
            }
            Ok(Box::new(stream) as Stream)
        }
        .boxed()
    }
}

impl Connection {
    fn new(master: usize) -> Self {
        Self {
            master,
            commands: Vec::new(),
            replied: 0,
            answered: 0,
            granted: Vec::new(),
            sets: Vec::new(),
            read_unasked: 0,
            written: Vec::new(),
            inbox: Vec::new(),
            pending: Vec::new(),
            reader: None,
            ended: false,
        }
    }

    /// The master sends these bytes.
    pub(crate) fn deliver(&mut self, bytes: &[u8]) {
        self.inbox.extend_from_slice(bytes);
        self.pending.extend_from_slice(bytes);
        let pending = std::mem::take(&mut self.pending);
        let mut rest = pending.as_slice();
        while let Some(end) = frames::length(rest) {
            self.attribute(frames::stripped(&rest[..end]));
            rest = &rest[end..];
        }
        self.pending = rest.to_vec();
        self.wake();
    }

    /// Returns the oldest outstanding command.
    pub(crate) fn unanswered(&self) -> Option<&Command> {
        self.all_unanswered().first()
    }

    /// Returns the outstanding commands, oldest first.
    pub(crate) fn all_unanswered(&self) -> &[Command] {
        self.commands.get(self.answered.max(self.replied)..).unwrap_or_default()
    }

    /// The names of the commands so far.
    #[cfg(test)]
    pub(crate) fn names(&self) -> Vec<String> {
        self.commands.iter().map(|command| String::from_utf8_lossy(&command[0]).into_owned()).collect()
    }

    /// The master sends this reply.
    pub(crate) fn answer(&mut self, reply: &[u8]) {
        self.answered = self.answered.max(self.replied) + 1;
        self.deliver(reply);
    }

    /// The master closes the connection.
    pub(crate) fn end(&mut self) {
        self.ended = true;
        self.wake();
    }

    fn wake(&mut self) {
        self.reader.take().into_iter().for_each(Waker::wake);
    }

    /// Matches a reply to the oldest outstanding command, if there is one.
    fn attribute(&mut self, reply: &[u8]) {
        if frames::is_push(reply) {
            return;
        }
        let Some(command) = self.commands.get(self.replied) else { return };
        self.replied += 1;
        match (command[0].as_slice(), reply) {
            (b"SET", b"+OK\r\n") => self.granted.push(command[2].clone()),
            (b"GET", [b'$', ..]) => self.granted.extend(text(reply)),
            _ => {}
        }
    }

    fn write(&mut self, bytes: &[u8], now: Instant) {
        self.read_unasked = 0;
        self.written.extend_from_slice(bytes);
        while let Some(end) = frames::length(&self.written) {
            let command: Vec<u8> = self.written.drain(..end).collect();
            let command = words(&command);
            if command[0] == b"SET" {
                self.sets.push((command[2].clone(), now));
            }
            self.commands.push(command);
        }
    }
}

/// Parses a command written by redis-rs.
fn words(command: &[u8]) -> Command {
    let head = frames_line(command);
    let mut rest = &command[head..];
    let mut words = Vec::new();
    while let Some(end) = frames::length(rest) {
        words.extend(text(&rest[..end]));
        rest = &rest[end..];
    }
    words
}

/// The content of a bulk string.
fn text(reply: &[u8]) -> Option<Vec<u8>> {
    reply.get(frames_line(reply)..reply.len() - 2).map(<[u8]>::to_vec)
}

fn frames_line(bytes: &[u8]) -> usize {
    bytes.iter().position(|&byte| byte == b'\n').map_or(bytes.len(), |at| at + 1)
}

/// The engine's end of a connection.
struct Pipe {
    world: World,
    number: usize,
}

impl Pipe {
    fn with<T>(&self, act: impl FnOnce(&mut Connection) -> T) -> T {
        act(&mut self.world.state().connections[self.number])
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.with(|connection| connection.ended = true);
    }
}

impl ByteStream for Pipe {}

impl AsyncRead for Pipe {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.with(|connection| {
            let count = connection.inbox.len().min(buf.remaining());
            if count == 0 && !connection.ended {
                connection.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
            connection.read_unasked += count;
            buf.put_slice(&connection.inbox[..count]);
            connection.inbox.drain(..count);
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(self: Pin<&mut Self>, _cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let now = self.world.now();
        self.with(|connection| {
            if connection.ended {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            connection.write(buf, now);
            Poll::Ready(Ok(buf.len()))
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
