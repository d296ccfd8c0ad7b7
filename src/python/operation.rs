//! `_redlock.Operation`: one call of a manager or a lease, for a thread or for an event loop.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::clock::{BootClock, Clock, Instant};
use crate::engine::Masters;
use crate::engine::acquire::acquire;
use crate::engine::extend::{self, extend};
use crate::engine::inspect::inspect;
use crate::engine::release::release;
use crate::engine::renew::{ExtendError, SharedLease};
use crate::engine::request::{Cancel, Request, UNLIMITED_TRIES};
use crate::lease::{Reason, Ttl};
use crate::python::arguments::{Object, Settings, duration, milliseconds, tries};
use crate::python::counters::Counts;
use crate::python::lease::LeaseState;
use crate::python::outcome::Outcome;
use crate::runtime::lock;
use crate::wire::lock_state::{LockEvent, LockState};

/// One call. It keeps its outcome, so that a grant can be undone whenever an exception comes.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Operation {
    /// The caller's own objects: hooks and clients get these.
    #[pyo3(get)]
    resources: Vec<Py<PyAny>>,
    permits: Vec<Py<PyAny>>,
    /// The TTL for extensions, and `min_hold`, if there is one.
    pub(super) min_hold: Option<(Ttl, Duration)>,
    key: Mutex<Option<Py<PyAny>>>,
    pub(super) job: Arc<Job>,
}

/// The part of an operation without Python objects.
pub(super) struct Job {
    pub(super) kind: Kind,
    pub(super) quorum: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    start: Option<Instant>,
    /// How many grants have expired before the caller got them.
    late_grants: u64,
    outcome: Outcome,
    needs_scripts: bool,
    is_counted: bool,
}

pub(super) enum Kind {
    Acquire(Arc<Request>),
    Release(Arc<LockState>),
    Extend(extend::ExtendRequest),
    ReleaseLease(Arc<SharedLease>),
    ExtendLease(Arc<SharedLease>, Ttl),
    Inspect(Vec<Vec<u8>>),
}

#[pymethods]
impl Operation {
    #[staticmethod]
    pub(super) fn lock(manager: &Bound<'_, PyAny>, resource: Py<PyAny>, ttl: &Bound<'_, PyAny>) -> PyResult<Self> {
        let tries = tries(&manager.getattr(intern!(manager.py(), "retry_count"))?)?;
        let (ttl, resources) = (Settings(manager).ttl(milliseconds(ttl)?)?, vec![resource]);
        let request = Request { tries, full_pauses: true, ..request(manager, &resources, ttl, None)? };
        Ok(Self::new(request.quorum, Kind::Acquire(Arc::new(request)), resources, None))
    }

    #[staticmethod]
    #[pyo3(signature = (
        manager, resources, ttl, timeout, retry_count, retry_delay, owner,
        fencing = false, max_hold = None, min_hold = None, permits = None,
    ))]
    #[expect(clippy::too_many_arguments, reason = "those of Redlock.acquire")]
    fn acquire(
        manager: &Bound<'_, PyAny>,
        resources: Vec<Py<PyAny>>,
        ttl: &Bound<'_, PyAny>,
        timeout: Option<&Bound<'_, PyAny>>,
        retry_count: Option<&Bound<'_, PyAny>>,
        retry_delay: Option<&Bound<'_, PyAny>>,
        owner: Vec<u8>,
        fencing: bool,
        max_hold: Option<&Bound<'_, PyAny>>,
        min_hold: Option<&Bound<'_, PyAny>>,
        permits: Option<Vec<Py<PyAny>>>,
    ) -> PyResult<Self> {
        let mut ttl = Settings(manager).usable_ttl("ttl", ttl, milliseconds(ttl)?)?;
        let min_hold = min_hold.map(|min_hold| duration("min_hold", min_hold)).transpose()?;
        if let Some(max_hold) = max_hold {
            if let Some(least) = min_hold
                && least > duration("max_hold", max_hold)?
            {
                return Err(PyValueError::new_err(format!(
                    "min_hold must be at most max_hold ({max_hold}), not {least:?}"
                )));
            }
            let longest = u64::try_from(duration("max_hold", max_hold)?.as_millis())?;
            ttl = Settings(manager).usable_ttl("max_hold", max_hold, ttl.ms.min(longest))?;
        }
        let min_hold = min_hold.map(|min_hold| (ttl, min_hold));
        if let Some((_, min_hold)) = min_hold {
            let least = Settings(manager).ttl(u64::try_from(min_hold.as_millis())?)?;
            ttl = Settings(manager).ttl(ttl.ms.max(least.ms + least.drift_ms))?;
        }
        let tries = retry_count.map_or(Ok(UNLIMITED_TRIES), tries)?;
        if let (0, Some(count)) = (tries, retry_count) {
            return Err(PyValueError::new_err(format!("retry_count must be at least 1, not {count:?}")));
        }
        let (tries, timeout) = match timeout.map(|timeout| duration("timeout", timeout)).transpose()? {
            Some(Duration::ZERO) => (1, None), // one try needs more time than zero
            timeout => (tries, timeout),
        };
        let (is_conclusive, permits) = (permits.is_some(), permits.unwrap_or_default());
        let request = Request { tries, timeout, owner, fencing, ..request(manager, &resources, ttl, retry_delay)? };
        let request = Request { is_conclusive, permits: Settings(manager).names(&permits)?, ..request };
        Ok(Self { permits, min_hold, ..Self::new(request.quorum, Kind::Acquire(Arc::new(request)), resources, None) })
    }

    #[staticmethod]
    pub(super) fn release(manager: &Bound<'_, PyAny>, resource: Py<PyAny>, key: Bound<'_, PyAny>) -> PyResult<Self> {
        let resources = vec![resource];
        let kind = Kind::Release(lock_state(manager, &resources, &key)?);
        Ok(Self::new(Settings(manager).quorum()?, kind, resources, Some(key.unbind())))
    }

    #[staticmethod]
    fn extend(
        manager: &Bound<'_, PyAny>,
        resource: Py<PyAny>,
        key: Bound<'_, PyAny>,
        ttl: &Bound<'_, PyAny>,
    ) -> PyResult<Self> {
        let Ttl { ms: ttl_ms, drift_ms } = Settings(manager).usable_ttl("ttl", ttl, milliseconds(ttl)?)?;
        let (resources, quorum) = (vec![resource], Settings(manager).quorum()?);
        let lock_state = lock_state(manager, &resources, &key)?;
        let request =
            extend::ExtendRequest { lock_state, ttl_ms, drift_ms, quorum, valid_until: None, fixed_ttl_ms: None };
        Ok(Self::new(quorum, Kind::Extend(request), resources, Some(key.unbind())))
    }

    #[staticmethod]
    fn release_lease(lease: &LeaseState, resources: Vec<Py<PyAny>>, key: Py<PyAny>) -> Self {
        Self::new(lease.lease().quorum(), Kind::ReleaseLease(Arc::clone(lease.lease())), resources, Some(key))
    }

    #[staticmethod]
    fn extend_lease(
        manager: &Bound<'_, PyAny>,
        lease: &LeaseState,
        resources: Vec<Py<PyAny>>,
        key: Py<PyAny>,
        ttl: &Bound<'_, PyAny>,
    ) -> PyResult<Self> {
        let ttl = Settings(manager).usable_ttl("ttl", ttl, milliseconds(ttl)?)?;
        Ok(Self::new(lease.lease().quorum(), Kind::ExtendLease(Arc::clone(lease.lease()), ttl), resources, Some(key)))
    }

    #[staticmethod]
    #[pyo3(signature = (manager, *resources))]
    fn inspect(manager: &Bound<'_, PyAny>, resources: Vec<Py<PyAny>>) -> PyResult<Self> {
        let settings = Settings(manager);
        Ok(Self::new(settings.quorum()?, Kind::Inspect(settings.names(&resources)?), resources, None))
    }

    #[getter]
    fn name(&self) -> &'static str {
        match self.job.kind {
            Kind::Acquire(_) => "acquire",
            Kind::Release(_) | Kind::ReleaseLease(_) => "release",
            Kind::Extend(_) | Kind::ExtendLease(..) => "extend",
            Kind::Inspect(_) => "inspect",
        }
    }

    #[getter]
    fn names(&self) -> &[Vec<u8>] {
        match &self.job.kind {
            Kind::Acquire(request) => &request.resources,
            Kind::Inspect(names) => names,
            _ => self.job.lock_state().map_or(&[], |lock_state| &lock_state.resources),
        }
    }

    #[getter]
    fn ttl(&self) -> Option<u64> {
        match &self.job.kind {
            Kind::Acquire(request) => Some(request.ttl_ms),
            Kind::Extend(request) => Some(request.ttl_ms),
            Kind::ExtendLease(_, ttl) => Some(ttl.ms),
            _ => None,
        }
    }

    #[getter]
    fn owner(&self) -> &[u8] {
        self.job.request().map_or(&[], |request| &request.owner)
    }

    #[getter]
    fn key(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        let own = lock(&self.key).as_ref().map(|key| key.clone_ref(py));
        own.or_else(|| self.job.grant().map(|lock_state| PyBytes::new(py, &lock_state.key).into_any().unbind()))
    }

    #[getter]
    fn permit(&self) -> Option<&Py<PyAny>> {
        let (request, granted) = (self.job.request()?, self.job.grant()?);
        self.permits.get(request.permits.iter().position(|permit| granted.resources.contains(permit))?)
    }

    fn use_key(&self, key: Py<PyAny>) {
        let _old = lock(&self.key).replace(key);
    }

    #[getter]
    fn progress(&self) -> (u64, u64) {
        let progress = self.job.request().map(|request| &request.progress);
        progress.map_or((0, 0), |progress| {
            (progress.rounds.load(Ordering::Relaxed), progress.queue_position.load(Ordering::Relaxed))
        })
    }

    pub(super) fn is_late(&self) -> bool {
        lock(&self.job.state).outcome.is_late()
    }

    /// Takes back the grant, if there is one, and returns its release.
    pub(super) fn undo(&self, py: Python<'_>) -> Option<Self> {
        let (key, resources) = (self.key(py), self.permit().map_or(&self.resources[..], std::slice::from_ref));
        let lock_state = lock(&self.job.state).outcome.lock_state.take()?;
        lock_state.apply(LockEvent::Linger(0));
        let resources = resources.iter().map(|resource| resource.clone_ref(py)).collect();
        let release = Self::new(self.job.quorum, Kind::Release(lock_state), resources, key);
        lock(&release.job.state).is_counted = true;
        Some(release)
    }

    /// Records that the grant has expired before the caller got it. Returns whether a try and time are left.
    pub(super) fn retry(&self) -> bool {
        lock(&self.job.state).late_grants += 1;
        self.job.rest().is_some()
    }
}

impl Operation {
    fn new(quorum: usize, kind: Kind, resources: Vec<Py<PyAny>>, key: Option<Py<PyAny>>) -> Self {
        Self {
            resources,
            permits: Vec::new(),
            min_hold: None,
            key: Mutex::new(key),
            job: Arc::new(Job { kind, quorum, state: Mutex::default() }),
        }
    }
}

impl Job {
    pub(super) const fn request(&self) -> Option<&Arc<Request>> {
        if let Kind::Acquire(request) = &self.kind { Some(request) } else { None }
    }

    /// The lock, if this is about one that was taken before.
    pub(super) fn lock_state(&self) -> Option<&LockState> {
        match &self.kind {
            Kind::Release(lock_state) => Some(lock_state),
            Kind::Extend(request) => Some(&request.lock_state),
            Kind::ReleaseLease(lease) | Kind::ExtendLease(lease, _) => Some(lease.lock_state()),
            Kind::Acquire(_) | Kind::Inspect(_) => None,
        }
    }

    /// The lock that was granted.
    pub(super) fn grant(&self) -> Option<Arc<LockState>> {
        lock(&self.state).outcome.lock_state.clone()
    }

    /// The time since it was first run.
    pub(super) fn elapsed(&self) -> Duration {
        let now = BootClock.now();
        now.since(*lock(&self.state).start.get_or_insert(now))
    }

    /// The request with the tries and the time that are left. `None` if it allows no round.
    pub(super) fn rest(&self) -> Option<Arc<Request>> {
        let (mut request, elapsed) = (Arc::clone(self.request()?), self.elapsed());
        let late_grants = lock(&self.state).late_grants;
        if late_grants > 0 {
            let rest = Arc::make_mut(&mut request);
            rest.tries = rest.tries.saturating_sub(late_grants);
            rest.timeout = rest.timeout.map(|timeout| timeout.saturating_sub(elapsed));
        }
        (request.tries > 0 && request.ttl_ms > request.drift_ms && request.timeout != Some(Duration::ZERO))
            .then_some(request)
    }

    /// Asks the masters, and keeps the outcome.
    pub(super) async fn perform(self: Arc<Self>, masters: Arc<Masters>, cancel: Cancel) {
        let quorum = self.quorum;
        lock(&self.state).start.get_or_insert_with(|| BootClock.now());
        // Boxed, so that a release does not move a future as large as that of a wait.
        let outcome = match (&self.kind, self.rest()) {
            (Kind::Acquire(_), None) => Outcome::ended(Some(Reason::Expired)),
            (Kind::Acquire(_), Some(request)) => {
                Outcome::acquired(Box::pin(acquire(&masters, &request, cancel)).await, quorum)
            }
            (Kind::Release(lock_state), _) => Outcome::released(release(&masters, lock_state).await, quorum),
            (Kind::Extend(request), _) => Outcome::extended(extend(&masters, request).await, quorum),
            (Kind::Inspect(names), _) => {
                Outcome::inspected(join_all(names.iter().map(|name| inspect(&masters, name))).await, quorum)
            }
            (Kind::ReleaseLease(lease), _) => match lease.release(&masters).await {
                Some(answers) => Outcome::released(answers, quorum),
                None => Outcome::ended(Some(Reason::Released)),
            },
            (Kind::ExtendLease(lease, ttl), _) => {
                Outcome::ended(lease.extend(&masters, *ttl).await.err().map(|error| match error {
                    ExtendError::Failed(reason) => reason,
                    ExtendError::NeedsScripts(_) => {
                        lock(&self.state).needs_scripts = true;
                        Reason::Unavailable
                    }
                }))
            }
        };
        self.finish(outcome);
    }

    pub(super) fn finish(&self, outcome: Outcome) {
        lock(&self.state).outcome = outcome;
    }

    /// Returns the outcome as it is now, and counts it once. A grant or an extension fails if its validity is over.
    pub(super) fn outcome(&self, names: &Arc<[String]>, counts: &Counts) -> PyResult<Outcome> {
        let elapsed = self.elapsed();
        let mut state = lock(&self.state);
        if let (Kind::ExtendLease(_, Ttl { ms, .. }), true) = (&self.kind, state.needs_scripts) {
            let why = "the masters forbid scripts, so a lease keeps its first ttl; allow +eval +get +pttl +pexpire";
            return Err(PyValueError::new_err(format!("ttl {ms} ms: {why}")));
        }
        let mut outcome = state.outcome.clone();
        outcome.names = Arc::clone(names);
        outcome.permits.iter_mut().for_each(|permit| permit.names = Arc::clone(names));
        if outcome.is_late() {
            outcome.reason = Some(if self.request().is_some() { "expired" } else { "unavailable" });
        }
        outcome.is_timeout = self.request().is_some_and(|request| {
            request.timeout.is_some_and(|timeout| request.tries == UNLIMITED_TRIES || elapsed >= timeout)
        });
        if !std::mem::replace(&mut state.is_counted, true) && !outcome.answers.is_empty() {
            self.count(&outcome, elapsed, counts);
        }
        Ok(outcome)
    }

    fn count(&self, outcome: &Outcome, elapsed: Duration, counts: &Counts) {
        match (&self.kind, outcome.reason) {
            (Kind::Acquire(_), None) => {
                counts.acquired.add(true);
                counts.fenced.add(outcome.token.is_some());
                counts.fenced_at_once.add(outcome.token.is_some_and(|token| token.at_once));
            }
            (Kind::Acquire(_), Some("contended")) => counts.contended.add(true),
            (Kind::Acquire(_), _) => counts.unavailable.add(true),
            (Kind::Release(_), _) => counts.released.add(outcome.answers.contains(&Ok("released"))),
            (Kind::Extend(_), reason) => {
                counts.extended.add(reason.is_none());
                counts.round_trip.record(elapsed);
            }
            (Kind::ReleaseLease(_), _) => counts.round_trip.record(elapsed),
            (Kind::ExtendLease(..) | Kind::Inspect(_), _) => {}
        }
    }
}

/// A request with one try.
fn request(
    manager: Object<'_, '_>,
    resources: &[Py<PyAny>],
    ttl: Ttl,
    delay: Option<Object<'_, '_>>,
) -> PyResult<Request> {
    let (py, settings) = (manager.py(), Settings(manager));
    if manager.getattr(intern!(py, "_is_closed"))?.is_truthy()? {
        return Err(PyRuntimeError::new_err(format!("{manager:?} is closed: make a new manager to take a lock")));
    }
    let retry_delay = match delay {
        Some(delay) => duration("retry_delay", delay)?,
        None => duration("retry_delay", &manager.getattr(intern!(py, "retry_delay"))?)?,
    };
    Ok(Request {
        resources: settings.names(resources)?,
        ttl_ms: ttl.ms,
        drift_ms: ttl.drift_ms,
        quorum: settings.quorum()?,
        tries: 1,
        retry_delay,
        full_pauses: false,
        permits: Vec::new(),
        is_conclusive: false,
        timeout: None,
        script: settings.script()?,
        key: None,
        owner: Vec::new(),
        fencing: false,
        progress: Arc::default(),
    })
}

fn lock_state(manager: Object<'_, '_>, resources: &[Py<PyAny>], key: Object<'_, '_>) -> PyResult<Arc<LockState>> {
    let settings = Settings(manager);
    Ok(Arc::new(LockState::of_key(settings.names(resources)?, settings.encode("key", key)?, settings.script()?)))
}
