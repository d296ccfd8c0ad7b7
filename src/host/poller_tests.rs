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
        let anything = self.poller.read_events();
        self.executor.run_until_stalled();
        self.poller.watch(&self.executor.wait().sources);
        anything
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
    let mut one = Loop::new();
    let mut peers: Vec<_> = (0..MANY).map(|_| one.connect()).collect();
    assert!(!one.turn() && !one.is_readable_in(0));
    for round in 0..3 {
        for peer in &mut peers {
            peer.write_all(&[round]).unwrap();
        }
        assert!(one.is_readable_in(60));
        // One turn reads every source, so that no deadline fires ahead of a reply that has already arrived.
        assert!(one.turn() && !one.is_readable_in(0));
        assert_eq!(one.read(), vec![vec![round]; MANY]);
    }
    assert!(!one.turn());
}

#[test]
fn detects_eof_after_last_bytes() {
    let mut one = Loop::new();
    let mut peer = one.connect();
    one.turn();
    peer.write_all(b"bye").unwrap();
    peer.shutdown(Shutdown::Write).unwrap();
    while !one.executor.wait().sources.is_empty() {
        assert!(one.is_readable_in(60));
        one.turn();
    }
    assert_eq!(one.read(), [b"bye".to_vec(), vec![]]);
}

#[test]
fn closed_source_is_unwatched_despite_duplicate() {
    let mut one = Loop::new();
    let (near, mut peer) = one.pair();
    one.turn();
    let copy = near.source().socket().try_clone().unwrap();
    drop(near);
    one.turn();
    peer.write_all(b"x").unwrap();
    assert!(!one.is_readable_in(0) && !one.turn());
    drop(copy);
}

#[test]
fn watches_writability_only_on_demand() {
    const LONG: usize = 1 << 22;
    let mut one = Loop::new();
    let (mut near, mut far) = one.pair();
    one.handle().spawn(async move {
        near.write_all(b"short").await.unwrap();
        _ = near.read_u8().await;
        near.write_all(&vec![0; LONG]).await.unwrap();
    });
    one.executor.run_until_stalled();
    one.turn();
    assert!(one.is_readable_in(60));
    one.turn();
    far.read_exact(&mut [0; 5]).unwrap();
    assert!(!one.is_readable_in(0));
    far.write_all(b"x").unwrap();
    let (mut received, mut bytes) = (0, vec![0; LONG]);
    far.set_nonblocking(true).unwrap();
    while received < LONG {
        assert!(one.is_readable_in(60));
        one.turn();
        while let Ok(count) = far.read(&mut bytes)
            && count > 0
        {
            received += count;
        }
    }
}
