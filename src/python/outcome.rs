//! `_redlock.Outcome`: the one result type of all operations.

use std::sync::Arc;

use pyo3::prelude::*;

use crate::clock::{BootClock, Clock, Instant};
use crate::engine::extend::{self, Extended};
use crate::engine::inspect::MasterView;
use crate::engine::release;
use crate::engine::request::{self, AcquireFailure, Held, Token, Vote};
use crate::error::Error;
use crate::lease::Reason;
use crate::wire::lock_state::LockState;
use crate::wire::script::{Extension, Grant, Release};

/// The holder's key, the milliseconds until it expires, and how many calls wait.
type View = (Option<Vec<u8>>, Option<u64>, u64);

/// How an operation has ended. `_redlock.pyi` documents the attributes.
#[pyclass(frozen, module = "redlock._redlock")]
#[derive(Clone, Default)]
pub(super) struct Outcome {
    #[pyo3(get)]
    pub(super) reason: Option<&'static str>,
    #[pyo3(get)]
    pub(super) is_timeout: bool,
    #[pyo3(get)]
    is_locked: bool,
    #[pyo3(get)]
    views: Vec<View>,
    #[pyo3(get)]
    pub(super) permits: Vec<Outcome>,
    pub(super) names: Arc<[String]>,
    pub(super) answers: Vec<Result<&'static str, Error>>,
    /// The lock that was granted.
    pub(super) lock_state: Option<Arc<LockState>>,
    /// When the validity of a grant or an extension ends.
    pub(super) expires_at: Option<Instant>,
    pub(super) token: Option<Token>,
}

#[pymethods]
impl Outcome {
    #[getter]
    pub(super) fn validity(&self) -> u64 {
        self.expires_at.map_or(0, |end| end.since(BootClock.now()).as_millis().try_into().unwrap_or(u64::MAX))
    }

    #[getter]
    fn token(&self) -> Option<u64> {
        self.token.map(|token| token.number)
    }

    #[getter]
    fn votes(&self) -> Vec<String> {
        self.answers.iter().map(|answer| answer.as_ref().map_or_else(Error::to_string, |&word| word.into())).collect()
    }

    #[getter]
    fn names(&self) -> &[String] {
        &self.names
    }

    #[getter]
    fn errors(&self) -> std::collections::BTreeMap<usize, String> {
        let errors =
            self.answers.iter().enumerate().filter_map(|(index, answer)| Some((index, answer.as_ref().err()?)));
        errors.filter(|(_, error)| error.is_failure()).map(|(index, error)| (index, error.to_string())).collect()
    }

    #[getter]
    fn answered(&self) -> Vec<usize> {
        (0..self.answers.len()).filter(|&index| self.answers[index].is_ok()).collect()
    }
}

impl Outcome {
    fn of<T>(answers: Vec<Result<T, Error>>, reason: Option<&'static str>, word: fn(T) -> &'static str) -> Self {
        Self { reason, answers: answers.into_iter().map(|answer| answer.map(word)).collect(), ..Self::default() }
    }

    /// An outcome without the answers of masters.
    pub(super) fn ended(reason: Option<Reason>) -> Self {
        Self { reason: reason.map(word), ..Self::default() }
    }

    pub(super) fn acquired(result: Result<Held, Vec<Vote>>, quorum: usize) -> Self {
        let word = |grant| if grant == Grant::Granted { "granted" } else { "refused" };
        match result {
            Ok(Held { expires_at, lock_state, votes, token, .. }) => Self {
                lock_state: Some(lock_state),
                expires_at: Some(expires_at),
                token,
                ..Self::of(votes, None, word)
            },
            Err(votes) => {
                let reason = match request::failure_reason(&votes, quorum) {
                    AcquireFailure::Contended => "contended",
                    AcquireFailure::Expired => "expired",
                    AcquireFailure::Unavailable => "unavailable",
                    AcquireFailure::Unfenced => "unfenced",
                };
                Self::of(votes, Some(reason), word)
            }
        }
    }

    pub(super) fn extended(result: Result<Extended, Vec<extend::Answer>>, quorum: usize) -> Self {
        let (reason, expires_at, answers) = match result {
            Ok(extended) => (None, Some(extended.expires_at), extended.answers),
            Err(answers) => (Some(word(extend::failure_reason(&answers, quorum))), None, answers),
        };
        let word = |answer| match answer {
            Extension::Extended => "extended",
            Extension::Taken => "taken",
            Extension::Absent => "absent",
        };
        Self { expires_at, ..Self::of(answers, reason, word) }
    }

    pub(super) fn released(answers: Vec<release::Answer>, quorum: usize) -> Self {
        let reason = release::failure_reason(&answers, quorum).map(word);
        Self::of(answers, reason, |answer| if answer == Release::Released { "released" } else { "absent" })
    }

    /// The outcome for the first name. Those for the further permits of a semaphore are in `permits`.
    pub(super) fn inspected(names: Vec<Vec<MasterView>>, quorum: usize) -> Self {
        let mut all = names.into_iter().map(|answers| Self::inspected_one(answers, quorum));
        let first = all.next().unwrap_or_default();
        Self { permits: all.collect(), ..first }
    }

    fn inspected_one(answers: Vec<MasterView>, quorum: usize) -> Self {
        let view = |answer: &MasterView| {
            let known = answer.clone().unwrap_or_default();
            let (key, ttl_ms) = known.holder.map(|holder| (holder.key, holder.ttl_ms)).unzip();
            (key, ttl_ms.flatten(), known.waiting)
        };
        let views: Vec<View> = answers.iter().map(view).collect();
        let keys = || views.iter().filter_map(|(key, ..)| key.as_ref());
        let is_locked = keys().any(|key| keys().filter(|other| *other == key).count() >= quorum);
        let reason = (answers.iter().flatten().count() < quorum).then_some("unavailable");
        Self { is_locked, views, ..Self::of(answers, reason, |_| "answered") }
    }

    /// Whether this is a grant or an extension whose validity is over.
    pub(super) fn is_late(&self) -> bool {
        self.expires_at.is_some() && self.validity() == 0
    }
}

/// The name of a reason in Python.
pub(super) const fn word(reason: Reason) -> &'static str {
    match reason {
        Reason::Expired => "expired",
        Reason::TakenOver => "taken over",
        Reason::Unavailable => "unavailable",
        Reason::Released => "released",
    }
}
