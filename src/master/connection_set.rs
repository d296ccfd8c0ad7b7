//! The connections that all sessions of a pool have to one master: how many there may be, and which can be shared.

use std::sync::{Arc, Mutex};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::master::connection::{Connection, WeakConnection};
use crate::runtime::{Handle, lock};

/// One master's open connections, and their limit.
#[derive(Debug)]
pub struct ConnectionSet {
    /// Newest last. Closed connections are removed whenever one is added.
    open: Mutex<Vec<WeakConnection>>,
    /// One permit for each connection that `max_connections` allows.
    limit: Arc<Semaphore>,
    _driver_reservation: Option<OwnedSemaphorePermit>,
}

impl ConnectionSet {
    /// Creates an empty set, and reserves one connection for the driver. Other pools may share `limit`.
    pub(super) fn new(limit: Arc<Semaphore>) -> Self {
        let reservation = Arc::clone(&limit).try_acquire_owned().ok();
        Self { open: Mutex::default(), limit, _driver_reservation: reservation }
    }

    /// Reserves one connection until the permit is dropped. Returns `None` unless that leaves room for `spare` more.
    #[must_use]
    pub fn reserve(&self, spare: u32) -> Option<OwnedSemaphorePermit> {
        let mut permits = Arc::clone(&self.limit).try_acquire_many_owned(1 + spare).ok()?;
        permits.split(1) // dropping `permits` returns the spare ones
    }

    /// Registers a new connection so that other sessions can share it.
    pub(super) fn add(&self, connection: &Connection, handle: &Handle) {
        let mut open = lock(&self.open);
        open.retain(|other| other.upgrade(handle).is_some());
        open.push(connection.downgrade());
    }

    /// Returns the open connections of all sessions, bound to the session of `handle`, most recent reply first.
    pub(super) fn open(&self, handle: &Handle) -> Vec<Connection> {
        let mut open: Vec<_> = lock(&self.open).iter().filter_map(|connection| connection.upgrade(handle)).collect();
        // Cache the keys: other threads update these times concurrently, and a sort can panic if its keys change.
        open.sort_by_cached_key(|connection| std::cmp::Reverse(connection.last_reply_at()));
        open
    }
}
