//! Holds back a queued call after a flush, until the holder of the lock has had time to stop.
//!
//! An announcement names no database, and a busy lock's key is often missing anyway. The ticket tells instead: if a
//! refresh finds that it has vanished before its expiry, the flush was of this database. Calls without a ticket are not
//! held back.

use crate::clock::Instant;
use crate::master::flushes::FlushCount;
use crate::timing::{FLUSH_WAIT, TICKET_TTL};

/// What one ticket knows about flushes.
#[derive(Debug)]
pub(super) struct FlushGuard {
    /// The last refresh on each master that has the ticket.
    refreshes: Vec<Option<Refresh>>,
    /// Set when a flush has deleted the ticket. Further flushes change nothing until [`Self::end_wait`].
    wait_ends_at: Option<Instant>,
}

/// One refresh of the ticket on one master.
#[derive(Debug, Clone)]
pub(super) struct Refresh {
    pub(super) sent_at: Instant,
    /// The announcements that the refresh covers.
    pub(super) covered: FlushCount,
}

/// Whether a flush keeps a call from starting a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clearance {
    Granted,
    /// A flush was announced, and only a refresh shows whose database it hit.
    AfterRefresh,
    /// The ticket's own database was flushed.
    At(Instant),
}

impl FlushGuard {
    pub(super) fn new(masters: usize) -> Self {
        Self { refreshes: vec![None; masters], wait_ends_at: None }
    }

    /// Returns whether `master` has announced a flush that no refresh covers.
    pub(super) fn needs_refresh(&self, master: usize) -> bool {
        self.refreshes[master].as_ref().is_some_and(|last| last.covered.is_outdated())
    }

    /// Records a `refresh` on `master`. `is_new` is set if the queue did not have the ticket. Returns whether a wait
    /// has begun.
    pub(super) fn record_refresh(&mut self, master: usize, refresh: Refresh, is_new: bool, now: Instant) -> bool {
        let was_alive = self.refreshes[master].as_ref().is_some_and(|last| now.since(last.sent_at) < TICKET_TTL);
        let was_flushed = is_new && was_alive && self.needs_refresh(master);
        let begins_wait = was_flushed && self.wait_ends_at.is_none();
        if begins_wait {
            self.wait_ends_at = Some(now.after(FLUSH_WAIT));
        }
        self.refreshes[master] = Some(refresh);
        begins_wait
    }

    /// Records that `master` no longer has the ticket, because a refresh failed.
    pub(super) fn record_failure(&mut self, master: usize) {
        self.refreshes[master] = None;
    }

    /// Returns whether a round may start. It needs a flushed master in every `quorum`, so a slow minority is not awaited.
    pub(super) fn clearance(&self, quorum: usize, now: Instant) -> Clearance {
        let up_to_date = (0..self.refreshes.len()).filter(|&master| !self.needs_refresh(master)).count();
        match self.wait_ends_at {
            Some(end) if now < end => Clearance::At(end),
            None if up_to_date < quorum => Clearance::AfterRefresh,
            // A finished wait permits one attempt despite further flushes, or constant ones would starve the call.
            Some(_) | None => Clearance::Granted,
        }
    }

    /// Uses up a finished wait, so that the next flush starts another.
    pub(super) fn end_wait(&mut self, now: Instant) {
        self.wait_ends_at.take_if(|end| now >= *end);
    }
}
