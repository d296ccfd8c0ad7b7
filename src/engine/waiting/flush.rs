//! Holds back a queued call after a flush, until the holder of the lock has had time to stop.
//!
//! An announcement names no database, and a busy lock's key is often missing anyway. The ticket tells instead: if a
//! refresh finds that it has vanished, the flush may have been of this database. A ticket that could also have expired
//! counts, because a large flush blocks the server for that long. Calls without a ticket are not held back.

use crate::clock::Instant;
use crate::master::flushes::FlushCount;
use crate::timing::FLUSH_WAIT;

/// What one ticket knows about flushes.
#[derive(Debug)]
pub(super) struct FlushWait {
    /// The announcements that the last refresh covers, on each master that has the ticket.
    covered: Vec<Option<FlushCount>>,
    /// Set when a flush has deleted the ticket. Further flushes change nothing until [`Self::end_wait`].
    wait_ends_at: Option<Instant>,
}

/// Whether a flush keeps a call from starting a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clearance {
    Granted,
    /// A flush was announced, and only a refresh shows whose database it hit.
    AfterRefresh,
    /// The ticket's own database may have been flushed.
    At(Instant),
}

impl FlushWait {
    pub(super) fn new(masters: usize) -> Self {
        Self { covered: vec![None; masters], wait_ends_at: None }
    }

    /// Returns whether `master` has announced a flush that no refresh covers.
    pub(super) fn needs_refresh(&self, master: usize) -> bool {
        self.covered[master].as_ref().is_some_and(FlushCount::is_outdated)
    }

    /// Records a refresh on `master`, with the announcements that it has `covered`. `is_new` is set if the queue did not
    /// have the ticket. Returns whether a wait has begun.
    pub(super) fn record_refresh(&mut self, master: usize, covered: FlushCount, is_new: bool, now: Instant) -> bool {
        let was_flushed = is_new && self.needs_refresh(master);
        let begins_wait = was_flushed && self.wait_ends_at.is_none();
        if begins_wait {
            self.wait_ends_at = Some(now.after(FLUSH_WAIT));
        }
        self.covered[master] = Some(covered);
        begins_wait
    }

    /// Records that `master` no longer has the ticket, because a refresh failed.
    pub(super) fn record_failure(&mut self, master: usize) {
        self.covered[master] = None;
    }

    /// Returns whether a round may start. It needs a flushed master in every `quorum`, so a slow minority is not awaited.
    pub(super) fn clearance(&self, quorum: usize, now: Instant) -> Clearance {
        let up_to_date = (0..self.covered.len()).filter(|&master| !self.needs_refresh(master)).count();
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
