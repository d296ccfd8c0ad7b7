//! Tests shared by both poller implementations.

use super::*;
use crate::host::System;
use crate::os;
use crate::runtime::{Executor, Handle, Socket};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// More sources than a single system call reports.
const MANY: usize = 200;

/// A stand-in for an event loop. The test runs each turn explicitly.
struct Loop {
    executor: Executor,
    poller: Poller,
    read: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Loop {
    fn new() -> Self {
        let executor = Executor::new(Arc::new(System::default()));
        Self { executor, poller: Poller::new().unwrap(), read: Arc::default() }
    }

    fn handle(&self) -> &Handle {
        self.executor.handle()
    }

    fn turn(&mut self) -> bool {
        let has_events = self.poller.read_events();
        self.executor.run_until_stalled();
        self.poller.watch(&self.executor.wait().sources);
        has_events
    }

    /// Opens a connection and returns the peer's end. A task reads from the local end until EOF.
    fn connect(&self) -> TcpStream {
        let (mut near, far) = self.pair();
        let read = Arc::clone(&self.read);
        self.handle().spawn(async move {
            let mut bytes = [0; 16];
            while let Ok(count) = near.read(&mut bytes).await {
                read.lock().unwrap().push(bytes[..count].to_vec());
                if count == 0 {
                    break;
                }
            }
        });
        far
    }

    fn pair(&self) -> (Socket, TcpStream) {
        let (near, far) = os::socket_pair().unwrap();
        let far = TcpStream::from(far);
        far.set_nonblocking(false).unwrap();
        (Socket::new(Source::new(near), self.handle()), far)
    }

    /// Returns the data read since the last call.
    fn read(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut *self.read.lock().unwrap())
    }

    /// Returns whether an event loop would see an event within `seconds`.
    fn is_readable_in(&self, seconds: i64) -> bool {
        let mut fds = [PollFd::from_borrowed_fd(self.poller.descriptor(), PollFlags::IN)];
        poll(&mut fds, Some(&Timespec { tv_sec: seconds, tv_nsec: 0 })).unwrap() > 0
    }
}

#[test]
fn reports_each_event_once() {
    let mut event_loop = Loop::new();
    let mut peers: Vec<_> = (0..MANY).map(|_| event_loop.connect()).collect();
    assert!(!event_loop.turn() && !event_loop.is_readable_in(0));
    for round in 0..3 {
        for peer in &mut peers {
            peer.write_all(&[round]).unwrap();
        }
        assert!(event_loop.is_readable_in(60));
        // One turn reads every source, so that no deadline fires ahead of a reply that has already arrived.
        assert!(event_loop.turn() && !event_loop.is_readable_in(0));
        assert_eq!(event_loop.read(), vec![vec![round]; MANY]);
    }
    assert!(!event_loop.turn());
}

#[test]
fn detects_eof_after_last_bytes() {
    let mut event_loop = Loop::new();
    let mut peer = event_loop.connect();
    event_loop.turn();
    peer.write_all(b"bye").unwrap();
    peer.shutdown(Shutdown::Write).unwrap();
    while !event_loop.executor.wait().sources.is_empty() {
        assert!(event_loop.is_readable_in(60));
        event_loop.turn();
    }
    assert_eq!(event_loop.read(), [b"bye".to_vec(), vec![]]);
}

#[test]
fn closed_source_is_unwatched_despite_duplicate() {
    let mut event_loop = Loop::new();
    let (near, mut peer) = event_loop.pair();
    event_loop.turn();
    let copy = near.source().socket().try_clone().unwrap();
    drop(near);
    event_loop.turn();
    peer.write_all(b"x").unwrap();
    assert!(!event_loop.is_readable_in(0) && !event_loop.turn());
    drop(copy);
}

#[test]
fn watches_writability_only_on_demand() {
    const LONG: usize = 1 << 22;
    let mut event_loop = Loop::new();
    let (mut near, mut far) = event_loop.pair();
    event_loop.handle().spawn(async move {
        near.write_all(b"short").await.unwrap();
        _ = near.read_u8().await;
        near.write_all(&vec![0; LONG]).await.unwrap();
    });
    event_loop.executor.run_until_stalled();
    event_loop.turn();
    assert!(event_loop.is_readable_in(60));
    event_loop.turn();
    far.read_exact(&mut [0; 5]).unwrap();
    assert!(!event_loop.is_readable_in(0));
    far.write_all(b"x").unwrap();
    let mut received = 0;
    let mut bytes = vec![0; LONG];
    far.set_nonblocking(true).unwrap();
    while received < LONG {
        assert!(event_loop.is_readable_in(60));
        event_loop.turn();
        while let Ok(count) = far.read(&mut bytes)
            && count > 0
        {
            received += count;
        }
    }
}
