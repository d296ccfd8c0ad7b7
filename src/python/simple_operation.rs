//! An operation that runs once and acquires nothing: a release, an extension or a read.
//!
//! ```text
//! Due --begin--> Running --perform--> Finished --restart_for_delegate--> Due
//! ```

use std::sync::{Arc, Mutex};

use futures_util::future::select;

use crate::engine::SessionContext;
use crate::engine::extend::{self, ExtendRequest, extend};
use crate::engine::inspect::{Permits, inspect};
use crate::engine::release::{self, Subject, release};
use crate::engine::repair::release_delegated;
use crate::engine::request::Cancel;
use crate::engine::scan::{self, Scan};
use crate::engine::shared_lease::SharedLease;
use crate::error::Error;
use crate::lease::{Reason, Ttl};
use crate::lock_state::LockState;
use crate::python::outcome::{Outcome, validity_ms};
use crate::quorum::Ownership;
use crate::runtime::{lock, on_heap};

/// One release, extension or read, and its outcome once it has run.
pub(super) struct SimpleOperation {
    pub(super) kind: Kind,
    quorum: usize,
    phase: Mutex<Phase>,
}

/// What a [`SimpleOperation`] does.
pub(super) enum Kind {
    /// Releases a lock that has no lease.
    Release(Arc<LockState>),
    /// Extends a lock that has no lease.
    Extend(ExtendRequest),
    ReleaseLease(Arc<SharedLease>),
    /// Retries a release on the delegated masters that did not respond.
    RetryRelease(Arc<LockState>),
    ExtendLease(Arc<SharedLease>, Ttl),
    /// Checks whether a quorum still has the lease.
    CheckLease(Arc<SharedLease>),
    /// Reads who holds these locks.
    Inspect {
        names: Vec<Vec<u8>>,
        permits: Permits,
    },
    /// Scans one batch of keys for those that match a glob pattern.
    Scan {
        pattern: Vec<u8>,
        /// Where the previous batch stopped on each master. Empty for the first batch.
        progress: Vec<Result<Scan, Error>>,
    },
}

enum Phase {
    Due,
    Running,
    Finished(Outcome),
}

impl SimpleOperation {
    pub(super) const fn new(kind: Kind, quorum: usize) -> Self {
        Self { kind, quorum, phase: Mutex::new(Phase::Due) }
    }

    pub(super) fn is_due(&self) -> bool {
        matches!(*lock(&self.phase), Phase::Due)
    }

    pub(super) fn begin(&self) {
        *lock(&self.phase) = Phase::Running;
    }

    /// Makes the operation due again if it failed because a master needs a delegate. A lease release is not rerun: the
    /// lease has already ended, and the holder retries that release in the background.
    pub(super) fn restart_for_delegate(&self) {
        let mut phase = lock(&self.phase);
        if let Phase::Finished(outcome) = &*phase
            && outcome.needs_delegate()
            && !matches!(self.kind, Kind::ReleaseLease(_))
        {
            *phase = Phase::Due;
        }
    }

    pub(super) const fn is_release(&self) -> bool {
        matches!(self.kind, Kind::Release(_) | Kind::ReleaseLease(_) | Kind::RetryRelease(_))
    }

    /// Returns the existing lock that this operation releases, extends or checks, if any.
    pub(super) fn lock_state(&self) -> Option<&LockState> {
        match &self.kind {
            Kind::Release(lock_state) | Kind::RetryRelease(lock_state) => Some(lock_state),
            Kind::Extend(request) => Some(&request.lock_state),
            Kind::CheckLease(lease) | Kind::ReleaseLease(lease) | Kind::ExtendLease(lease, _) => {
                Some(lease.lock_state())
            }
            Kind::Inspect { .. } | Kind::Scan { .. } => None,
        }
    }

    /// Runs the operation on the masters and stores the outcome.
    pub(super) async fn perform(&self, context: SessionContext, cancel: Cancel) {
        let outcome = match &self.kind {
            Kind::Release(lock_state) => {
                let replies = on_heap(|| release(&context, lock_state, Subject::Lock)).await;
                self.release_outcome(replies)
            }
            Kind::ReleaseLease(lease) => match on_heap(|| lease.release(&context)).await {
                Some(replies) => self.release_outcome(replies),
                None => Outcome::NoReplies { failure: Some(Reason::Released) },
            },
            Kind::RetryRelease(lock_state) => {
                select(on_heap(|| release_delegated(&context, lock_state)), cancel).await;
                Outcome::NoReplies { failure: None }
            }
            Kind::Extend(request) => match on_heap(|| extend(&context, request)).await {
                Ok(extended) => Outcome::Extended(extended),
                Err(replies) => {
                    let failure = extend::failure_reason(&replies, self.quorum);
                    Outcome::NotExtended { failure, replies }
                }
            },
            Kind::ExtendLease(lease, ttl) => {
                let result = on_heap(|| lease.extend(&context, *ttl)).await;
                Outcome::NoReplies { failure: result.err() }
            }
            Kind::CheckLease(lease) => {
                let (ownership, replies) = on_heap(|| lease.check(&context)).await;
                let failure = (ownership == Ownership::Unknown).then_some(Reason::Unavailable);
                Outcome::Checked { failure, replies }
            }
            Kind::Inspect { names, permits } => {
                let replies = on_heap(|| inspect(&context, names, permits)).await;
                let complete = replies.iter().flatten().filter(|inspection| inspection.failure.is_none()).count();
                Outcome::Inspected { failure: self.failure_unless_quorum(complete), replies }
            }
            Kind::Scan { pattern, progress } => {
                let replies = on_heap(|| scan::next_batch(&context, pattern, progress)).await;
                let responded = replies.iter().flatten().count();
                Outcome::Scanned { failure: self.failure_unless_quorum(responded), replies }
            }
        };
        *lock(&self.phase) = Phase::Finished(outcome);
    }

    fn release_outcome(&self, replies: Vec<release::ReleaseReply>) -> Outcome {
        let failure = release::failure_reason(&replies, self.quorum);
        Outcome::Released { failure, replies }
    }

    /// Returns the failure of a read to which `responded` masters replied, or `None` if they are a quorum.
    fn failure_unless_quorum(&self, responded: usize) -> Option<Reason> {
        (responded < self.quorum).then_some(Reason::Unavailable)
    }

    /// Returns the outcome, or `None` until there is one. An extension whose validity has elapsed is a failure.
    pub(super) fn outcome(&self) -> Option<Outcome> {
        match &*lock(&self.phase) {
            Phase::Due | Phase::Running => None,
            Phase::Finished(Outcome::Extended(extended)) if validity_ms(extended.expires_at) == 0 => {
                Some(Outcome::NotExtended { failure: Reason::Unavailable, replies: extended.replies.clone() })
            }
            Phase::Finished(outcome) => Some(outcome.clone()),
        }
    }
}
