//! The results of operations, for Python.

use std::sync::Arc;

use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyString};

use crate::clock::{BootClock, Clock, Instant};
use crate::engine::extend::{self, Extended};
use crate::engine::inspect::{Known, MasterView};
use crate::engine::release;
use crate::engine::renew::ExtendError;
use crate::engine::request::{self, Token};
use crate::error::Error;
use crate::lease::Reason;
use crate::wire::claim::Claim;
use crate::wire::script::{Extension, Grant, Release};

/// The result of any operation.
pub(super) enum Outcome {
    Acquired(Result<request::Held, Vec<request::Vote>>),
    Released(Vec<release::Answer>),
    Extended(Result<Extended, Vec<extend::Answer>>),
    /// `Err` says why the lease was not extended.
    LeaseExtended(Result<(), ExtendError>),
    /// The answer of each master, or `None` if the lease was released before.
    LeaseReleased(Option<Vec<release::Answer>>),
    Inspected(Vec<MasterView>),
}

impl Outcome {
    pub(super) fn into_python(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        match self {
            Self::Acquired(Ok(held)) => Held::from(held).into_bound_py_any(py),
            Self::Acquired(Err(votes)) => Ok(PyList::new(py, all(&votes))?.into_any()),
            Self::Released(answers) => Ok(PyList::new(py, all(&answers))?.into_any()),
            Self::Extended(Ok(extended)) => Held::from(extended).into_bound_py_any(py),
            Self::Extended(Err(answers)) => Ok(PyList::new(py, all(&answers))?.into_any()),
            Self::LeaseExtended(Ok(())) => Ok(py.None().into_bound(py)),
            Self::LeaseExtended(Err(ExtendError::Failed(reason))) => word(reason).into_bound_py_any(py),
            Self::LeaseExtended(Err(ExtendError::NeedsScripts(ttl))) => Err(PyValueError::new_err(format!(
                "ttl {} ms: the masters forbid scripts, so a lease keeps its first ttl; allow +eval +get +pttl +pexpire",
                ttl.ms
            ))),
            Self::LeaseReleased(answers) => answers.map(|answers| all(&answers)).into_bound_py_any(py),
            Self::Inspected(master_views) => Ok(PyList::new(py, master_views.into_iter().map(master_view))?.into_any()),
        }
    }

    /// Whether the validity of the lock that was acquired or extended is over.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        match self {
            Self::Acquired(Ok(held)) => validity_ms(held.expires_at, now) == 0,
            Self::Extended(Ok(extended)) => validity_ms(extended.expires_at, now) == 0,
            _ => false,
        }
    }

    /// The outcome that says that the lock was not acquired or extended, since the answers came too late.
    pub(super) fn refused(self) -> Self {
        match self {
            Self::Acquired(Ok(held)) => Self::Acquired(Err(held.votes)),
            Self::Extended(Ok(extended)) => Self::Extended(Err(extended.answers)),
            other => other,
        }
    }

    /// The lock that was acquired. It must be released if the caller does not get the result.
    pub(super) fn taken(&self) -> Option<Arc<Claim>> {
        match self {
            Self::Acquired(Ok(held)) => Some(Arc::clone(&held.claim)),
            _ => None,
        }
    }
}

/// A lock that was acquired or extended.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Held {
    expires_at: Instant,
    claim: Arc<Claim>,
    votes: Votes,
    token: Option<Token>,
}

enum Votes {
    Granted(Vec<request::Vote>),
    Extended(Vec<extend::Answer>),
}

#[pymethods]
impl Held {
    #[getter]
    fn validity_ms(&self) -> u64 {
        validity_ms(self.expires_at, BootClock.now())
    }

    #[getter]
    pub(super) fn expires_at(&self) -> f64 {
        self.expires_at.since_zero().as_secs_f64()
    }

    #[getter]
    fn key<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.claim.key)
    }

    #[getter]
    fn token(&self) -> Option<u64> {
        self.token.map(|token| token.number)
    }

    #[getter]
    fn token_at_once(&self) -> bool {
        self.token.is_some_and(|token| token.at_once)
    }

    #[getter]
    fn votes(&self) -> Vec<Vote> {
        match &self.votes {
            Votes::Granted(votes) => all(votes),
            Votes::Extended(answers) => all(answers),
        }
    }
}

impl Held {
    /// What was taken.
    pub(super) fn claim(&self) -> Arc<Claim> {
        Arc::clone(&self.claim)
    }
}

impl From<request::Held> for Held {
    fn from(held: request::Held) -> Self {
        let request::Held { expires_at, claim, votes, token, .. } = held;
        Self { expires_at, claim, votes: Votes::Granted(votes), token }
    }
}

impl From<Extended> for Held {
    fn from(extended: Extended) -> Self {
        let Extended { expires_at, claim, answers, .. } = extended;
        Self { expires_at, claim, votes: Votes::Extended(answers), token: None }
    }
}

/// How many whole milliseconds of the validity are left.
fn validity_ms(expires_at: Instant, now: Instant) -> u64 {
    u64::try_from(expires_at.since(now).as_millis()).unwrap_or(u64::MAX)
}

/// The answer of one master: to a lock, a release or an extension, or its error.
///
/// An error is never equal to an answer, whatever its text: a server may send the error `refused`.
#[pyclass(frozen, eq, hash, module = "redlock._redlock")]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Vote(Result<VoteKind, Error>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum VoteKind {
    Granted,
    Refused,
    Released,
    Absent,
    Extended,
    Taken,
}

#[pymethods]
impl Vote {
    #[classattr]
    const GRANTED: Self = Self(Ok(VoteKind::Granted));
    #[classattr]
    const REFUSED: Self = Self(Ok(VoteKind::Refused));
    #[classattr]
    const NOT_ASKED: Self = Self(Err(Error::NotSent));
    #[classattr]
    const NOT_AWAITED: Self = Self(Err(Error::NotAwaited));
    #[classattr]
    const RELEASED: Self = Self(Ok(VoteKind::Released));
    #[classattr]
    const ABSENT: Self = Self(Ok(VoteKind::Absent));
    #[classattr]
    const EXTENDED: Self = Self(Ok(VoteKind::Extended));
    #[classattr]
    const TAKEN: Self = Self(Ok(VoteKind::Taken));

    /// An error with this text.
    #[staticmethod]
    fn failure(text: &str) -> Self {
        Self(Err(Error::Reply(text.into())))
    }

    /// The error of a master that runs no fencing scripts, with this text.
    #[staticmethod]
    fn unfenced(text: &str) -> Self {
        Self(Err(Error::Unfenced(text.into())))
    }

    /// Whether the master failed: it was asked, and gave no vote.
    #[getter]
    fn is_failure(&self) -> bool {
        self.0.as_ref().is_err_and(Error::is_failure)
    }

    /// Whether the master runs no fencing scripts.
    #[getter]
    const fn is_unfenced(&self) -> bool {
        matches!(self.0, Err(Error::Unfenced(_)))
    }

    /// An answer is the same `str` object each time, since leases keep their answers.
    fn __str__<'py>(&self, py: Python<'py>) -> Bound<'py, PyString> {
        let text = self.text();
        if self.is_failure() { PyString::new(py, &text) } else { PyString::intern(py, &text) }
    }

    fn __repr__(&self) -> String {
        format!("<Vote: {}>", self.text())
    }
}

impl Vote {
    fn text(&self) -> String {
        let word = match &self.0 {
            Ok(VoteKind::Granted) => "granted",
            Ok(VoteKind::Refused) => "refused",
            Ok(VoteKind::Released) => "released",
            Ok(VoteKind::Absent) => "absent",
            Ok(VoteKind::Extended) => "extended",
            Ok(VoteKind::Taken) => "taken",
            Err(error) => return error.to_string(),
        };
        word.to_owned()
    }
}

impl From<Grant> for VoteKind {
    fn from(grant: Grant) -> Self {
        match grant {
            Grant::Granted => Self::Granted,
            Grant::Refused => Self::Refused,
        }
    }
}

impl From<Release> for VoteKind {
    fn from(release: Release) -> Self {
        match release {
            Release::Released => Self::Released,
            Release::Absent => Self::Absent,
        }
    }
}

impl From<Extension> for VoteKind {
    fn from(extension: Extension) -> Self {
        match extension {
            Extension::Extended => Self::Extended,
            Extension::Taken => Self::Taken,
            Extension::Absent => Self::Absent,
        }
    }
}

/// Conversions to the types of the engine. An answer to another question does not count as a grant, a release or an
/// extension.
impl Vote {
    /// Whether it counts towards a quorum that holds a lock.
    pub(super) const fn agrees(&self) -> bool {
        matches!(self.0, Ok(VoteKind::Granted | VoteKind::Extended))
    }

    pub(super) fn grant(&self) -> request::Vote {
        self.0.clone().map(|answer| Grant::from(answer == VoteKind::Granted))
    }

    pub(super) fn release(&self) -> release::Answer {
        self.0.clone().map(|answer| match answer {
            VoteKind::Released => Release::Released,
            _ => Release::Absent,
        })
    }

    pub(super) fn extension(&self) -> extend::Answer {
        self.0.clone().map(|answer| match answer {
            VoteKind::Extended => Extension::Extended,
            VoteKind::Taken => Extension::Taken,
            _ => Extension::Absent,
        })
    }
}

fn all<T: Clone + Into<VoteKind>>(replies: &[Result<T, Error>]) -> Vec<Vote> {
    replies.iter().map(|one| Vote(one.clone().map(Into::into))).collect()
}

/// `(key, ttl_ms, error)`. Without key and error, the lock is free at this master.
fn master_view(master_view: MasterView) -> (Option<Vec<u8>>, Option<u64>, Option<String>, u64) {
    match master_view {
        Ok(Known { holder: Some(holder), waiting }) => (Some(holder.key), holder.ttl_ms, None, waiting),
        Ok(Known { holder: None, waiting }) => (None, None, None, waiting),
        Err(error) => (None, None, Some(error.to_string()), 0),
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

/// The reason with this name.
pub(super) fn reason_of(word: &str) -> Reason {
    match word {
        "taken over" => Reason::TakenOver,
        "unavailable" => Reason::Unavailable,
        "released" => Reason::Released,
        _ => Reason::Expired,
    }
}
