//! Keeps a release from overtaking its acquisition.
//! It tracks the acquire commands that one connection has sent and that have no reply yet.
//!
//! A server runs one connection's commands in order. While an acquisition is pending, its release must therefore use
//! the same connection, or wait for the reply. If the connection is closed first, the acquisition is *withdrawn*: a
//! release is sent behind it. [`LockState`] decides which of these commands may be sent, and `choose_deliveries` in
//! `engine/release.rs` which session sends a release.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

use redis::Cmd;
use rustc_hash::FxBuildHasher;

use crate::error::Error;
use crate::lock_state::{LockState, MasterEvent};
use crate::runtime::{Handle, lock};
use crate::wire::script::CompareAndDelete;

/// The lock that a command acquires, and the master that receives the command.
#[derive(Debug, Clone)]
pub struct SentLock {
    /// The state of the lock being acquired.
    pub lock_state: Arc<LockState>,
    /// The master's index in the connection list.
    pub master: usize,
}

/// Identifies a [`PendingAcquire`]. Sorting by this ID finds one lock's commands without scanning the thousands in a
/// burst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PendingId {
    /// A hash of the lock value.
    value_hash: u64,
    /// The command's sequence number on the connection.
    sequence: usize,
}

impl PendingId {
    fn new(lock_value: &[u8], sequence: usize) -> Self {
        Self { value_hash: FxBuildHasher.hash_one(lock_value), sequence }
    }

    /// Returns the range that contains all commands with `lock_value`. Another value may have the same hash.
    fn range_for(lock_value: &[u8]) -> RangeInclusive<Self> {
        let first = Self::new(lock_value, 0);
        first..=Self { sequence: usize::MAX, ..first }
    }
}

/// An acquire command that is awaiting its reply.
#[derive(Debug)]
struct PendingAcquire {
    sent_lock: SentLock,
    /// Set once a release follows the command on the same connection.
    is_released: bool,
    /// Whether the command was preceded by `ASKING`, in which case the release must be too.
    is_asking: bool,
}

/// The acquire commands that are awaiting a reply on one connection.
#[derive(Debug, Default)]
pub struct PendingAcquires(Mutex<BTreeMap<PendingId, PendingAcquire>>);

impl PendingAcquires {
    /// Records that the acquire command with this `sequence` number is about to be sent, and returns the guard to hold
    /// until its reply. Fails with [`Error::NotSent`] if the lock's release has begun.
    pub(super) fn register(
        &self,
        sent_lock: SentLock,
        sequence: usize,
        is_asking: bool,
    ) -> Result<PendingGuard<'_>, Error> {
        let id = PendingId::new(&sent_lock.lock_state.lock_value, sequence);
        // Insert first, so that a release on another thread can find the session that sent the command.
        lock(&self.0).insert(id, PendingAcquire { sent_lock: sent_lock.clone(), is_released: false, is_asking });
        if !sent_lock.lock_state.apply_at(sent_lock.master, MasterEvent::Sent) {
            lock(&self.0).remove(&id);
            return Err(Error::NotSent);
        }
        Ok(PendingGuard { pending: self, id, sent_lock })
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    /// Returns whether any of the commands acquires `resource`.
    pub(super) fn has_resource(&self, resource: &[u8]) -> bool {
        lock(&self.0).values().any(|pending| pending.sent_lock.lock_state.resources.iter().any(|name| name == resource))
    }

    /// Returns whether an acquisition is not followed by a release yet: the one with `lock_value`, or any if that is
    /// `None`.
    #[must_use]
    pub fn has_unreleased(&self, lock_value: Option<&[u8]>) -> bool {
        let pending = lock(&self.0);
        let Some(lock_value) = lock_value else { return pending.values().any(|pending| !pending.is_released) };
        let mut candidates = pending.range(PendingId::range_for(lock_value));
        candidates.any(|(_, pending)| !pending.is_released && pending.sent_lock.lock_state.lock_value == lock_value)
    }

    /// Returns how many of the commands are for this lock.
    pub(super) fn count(&self, lock_state: &LockState) -> usize {
        let ids = PendingId::range_for(&lock_state.lock_value);
        lock(&self.0).range(ids).filter(|(_, pending)| pending.sent_lock.lock_state.is_same_lock(lock_state)).count()
    }

    /// Records that a release of `lock_state` is about to be sent on this connection, where the release cannot overtake
    /// the `SET`.
    pub fn record_release(&self, lock_state: &LockState) {
        for (_, pending) in lock(&self.0).range_mut(PendingId::range_for(&lock_state.lock_value)) {
            if pending.sent_lock.lock_state.is_same_lock(lock_state) {
                pending.is_released = true;
            }
        }
    }

    /// Withdraws all pending acquisitions. `close` must send the withdrawals and close the connection.
    ///
    /// Commands already sent may still be in the master's socket buffer and run later. The releases use the same
    /// connection, so they cannot overtake the `SET`, but after packet loss the `SET` may arrive without them. A held
    /// lock gets no release, because that could undo an extension.
    pub fn withdraw_all(&self, method: CompareAndDelete, handle: &Handle, close: impl FnOnce(Vec<Cmd>)) {
        // Another thread may have just received a grant here. That thread blocks on this mutex until the connection is
        // closed, and then sees that the lock was withdrawn.
        let mut pending = lock(&self.0);
        let mut acquires: Vec<_> = std::mem::take(&mut *pending).into_values().collect();
        // A lock with several resources has one command for each. If any needed `ASKING`, all releases get one.
        acquires.dedup_by(|later, kept| {
            let is_same_lock = Arc::ptr_eq(&later.sent_lock.lock_state, &kept.sent_lock.lock_state);
            kept.is_asking |= is_same_lock && later.is_asking;
            is_same_lock
        });

        let mut withdrawals = Vec::new();
        for PendingAcquire { sent_lock: SentLock { lock_state, master }, is_asking, .. } in &acquires {
            let is_withdrawn = lock_state.try_withdraw(*master);
            for resource in lock_state.resources.iter().filter(|_| is_withdrawn) {
                withdrawals.extend(is_asking.then(|| redis::cmd("ASKING")));
                withdrawals.push(lock_state.release_command(method, resource, handle.now()));
            }
        }
        close(withdrawals);
    }
}

/// A guard that counts an acquire command as pending until dropped.
pub(super) struct PendingGuard<'a> {
    pending: &'a PendingAcquires,
    id: PendingId,
    sent_lock: SentLock,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        // This removes only one resource. Replies for the lock's other resources may still be pending.
        lock(&self.pending.0).remove(&self.id);
        self.sent_lock.lock_state.apply_at(self.sent_lock.master, MasterEvent::Completed);
    }
}
