//! The connections that all sessions of a pool have to one master: how many there may be, and which can be shared.

use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::address::Address;
use crate::clock::Instant;
use crate::master::connection::{Connection, WeakConnection};
use crate::runtime::{Handle, lock};

/// One master's open connections, and their limit.
#[derive(Debug)]
pub struct ConnectionSet {
    /// Newest last. Closed connections are removed whenever one is added.
    open: Mutex<Vec<WeakConnection>>,
    coverage: Mutex<Coverage>,
    /// One permit for each connection that `max_connections` allows.
    limit: Arc<Semaphore>,
    _driver_reservation: Option<OwnedSemaphorePermit>,
}

/// The servers that have an open connection. Such a server has not restarted since that connection was opened.
#[derive(Debug, Default)]
struct Coverage {
    /// Each address, and since when it has always had a connection.
    addresses: Vec<(Address, Instant)>,
    /// When an address was last removed.
    interrupted_at: Option<Instant>,
}

impl ConnectionSet {
    /// Creates an empty set, and reserves one connection for the driver. Other pools may share `limit`.
    pub(super) fn new(limit: Arc<Semaphore>) -> Self {
        let reservation = Arc::clone(&limit).try_acquire_owned().ok();
        Self { open: Mutex::default(), coverage: Mutex::default(), limit, _driver_reservation: reservation }
    }

    /// Reserves one connection until the permit is dropped. Returns `None` unless that leaves room for `spare` more.
    #[must_use]
    pub fn reserve(&self, spare: u32) -> Option<OwnedSemaphorePermit> {
        let mut permits = Arc::clone(&self.limit).try_acquire_many_owned(1 + spare).ok()?;
        permits.split(1) // dropping `permits` returns the spare ones
    }

    /// Registers a new connection so that other sessions can share it.
    pub(super) fn add(&self, connection: &Connection, handle: &Handle) {
        let mut coverage = self.update_coverage(handle);
        if coverage.addresses.iter().all(|(address, _)| address != connection.address()) {
            coverage.addresses.push((connection.address().clone(), handle.now()));
        }
        let mut open = lock(&self.open);
        open.retain(|other| other.upgrade(handle).is_some());
        open.push(connection.downgrade());
    }

    /// Returns when the last connection to some server was most recently found closed.
    pub(super) fn interrupted_at(&self, handle: &Handle) -> Option<Instant> {
        self.update_coverage(handle).interrupted_at
    }

    /// Returns whether `server`, or any server, has had a connection from `time` to the last [`Self::interrupted_at`].
    pub(super) fn has_covered(&self, server: Option<&Address>, time: Instant) -> bool {
        let is_covered =
            |(address, since): &(Address, Instant)| *since <= time && server.is_none_or(|it| it == address);
        lock(&self.coverage).addresses.iter().any(is_covered)
    }

    fn update_coverage(&self, handle: &Handle) -> MutexGuard<'_, Coverage> {
        let mut coverage = lock(&self.coverage);
        let open = self.open(handle);
        let before = coverage.addresses.len();
        coverage
            .addresses
            .retain(|(address, _)| open.iter().any(|each| each.address() == address && !each.has_hung_up()));
        if coverage.addresses.len() < before {
            coverage.interrupted_at = Some(handle.now());
        }
        coverage
    }

    /// Returns the open connections of all sessions, bound to the session of `handle`, most recent reply first.
    pub(super) fn open(&self, handle: &Handle) -> Vec<Connection> {
        let mut open: Vec<_> = lock(&self.open).iter().filter_map(|connection| connection.upgrade(handle)).collect();
        // Cache the keys: other threads update these times concurrently, and a sort can panic if its keys change.
        open.sort_by_cached_key(|connection| std::cmp::Reverse(connection.last_reply_at()));
        open
    }
}
