//! Records which caller acquired a lease: a thread, task or greenlet, and a `contextvars` context.
//!
//! Each context has a [`Record`] of the leases acquired there. A copy of the context, such as a child task's, inherits
//! the record. The acquiring context drops a lease from the record when the last hold ends. If a `with` block loses its
//! lease, a copy keeps that entry for as long as the mutex exists, so code that outlives the block never sees a later
//! lease.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::{self, ThreadId};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{IntoPyDict, PyDict, PyString};
use pyo3::{PyTraverseError, PyVisit, intern};
use rpds::RedBlackTreeMapSync;

use crate::python::collector::{is_collecting, is_thread_exiting};
use crate::runtime::lock;

/// Python objects that must stay available while the interpreter shuts down.
pub(super) struct Globals {
    /// `sys.modules`.
    pub(super) modules: Py<PyDict>,
    /// The methods of the context variable that holds the [`Record`], or `None` by default.
    get_record: Py<PyAny>,
    set_record: Py<PyAny>,
    /// The context variable that issues each [`ContextToken`].
    context: Py<PyAny>,
}

/// Returns the [`Globals`]. The first call must come before the interpreter shuts down.
pub(super) fn globals(py: Python<'_>) -> PyResult<&Globals> {
    static GLOBALS: PyOnceLock<Globals> = PyOnceLock::new();
    GLOBALS.get_or_try_init(py, || {
        let default = [("default", py.None())].into_py_dict(py)?;
        let variable = |name| py.import("contextvars")?.call_method("ContextVar", (name,), Some(&default));
        let record = variable("redlock.holds")?;
        Ok(Globals {
            modules: py.import("sys")?.getattr("modules")?.extract()?,
            get_record: record.getattr("get")?.unbind(),
            set_record: record.getattr("set")?.unbind(),
            context: variable("redlock.context")?.unbind(),
        })
    })
}

/// A [sweep](Record::sweep) stops after visiting this many entries that are still needed. Any number above one makes
/// sweeps advance faster than entries are added.
const SWEEP_LENGTH: usize = 3;

/// What a [`Record`] can be searched for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    /// The leases acquired through the slot with this address.
    Slot(usize),
    /// The open blocks on the read lock with this ID.
    ReadLock(isize),
}

/// Identifies an entry in a [`Record`]. The entries of a topic sort next to each other, oldest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EntryId {
    topic: Topic,
    owner_number: u64,
}

impl Topic {
    const fn entry_id(self, owner_number: u64) -> EntryId {
        EntryId { topic: self, owner_number }
    }
}

/// The leases that a context acquired or inherited. Every change creates a new record that shares most of its memory
/// with the old one, so a change takes logarithmic time and does not affect copies of the context.
#[pyclass(frozen, module = "redlock._redlock")]
#[derive(Clone, Default)]
pub(super) struct Record {
    entries: RedBlackTreeMapSync<EntryId, Arc<Owner>>,
    /// Where the last sweep stopped.
    sweep_cursor: Option<EntryId>,
}

#[pymethods]
impl Record {
    fn __len__(&self) -> usize {
        self.entries.size()
    }
}

impl Record {
    /// Returns the record of the current context.
    pub(super) fn current(py: Python<'_>) -> PyResult<Self> {
        let record = globals(py)?.get_record.bind(py).call0()?;
        Ok(record.cast::<Self>().map(|record| record.get().clone()).unwrap_or_default())
    }

    /// Makes this the record of the current context. A [finalizer](super::collector) cannot, so it leaves an ended
    /// lease to the next [sweep](Self::sweep).
    fn store(self, py: Python<'_>) -> PyResult<()> {
        if is_collecting(py) {
            return Ok(());
        }
        globals(py)?.set_record.call1(py, (self,)).map(drop)
    }

    /// Returns the owners recorded under `topic`, oldest first.
    pub(super) fn owners(&self, topic: Topic) -> impl DoubleEndedIterator<Item = &Arc<Owner>> {
        self.entries.range(topic.entry_id(0)..=topic.entry_id(u64::MAX)).map(|(_, owner)| owner)
    }

    /// Adds `owner` to the record of the current context.
    fn add(py: Python<'_>, topic: Topic, owner: &Arc<Owner>) -> PyResult<()> {
        let mut record = Self::current(py)?;
        record.sweep();
        record.entries.insert_mut(topic.entry_id(owner.number), Arc::clone(owner));
        record.store(py)
    }

    /// Removes entries of leases that ended in another context. Continues where the last sweep stopped, and stops
    /// after a few entries that are still needed, so that the cost does not grow with the record.
    fn sweep(&mut self) {
        let mut kept = 0;
        while kept < SWEEP_LENGTH {
            let after_cursor = self.sweep_cursor.map_or(Unbounded, Excluded);
            let next = self.entries.range((after_cursor, Unbounded)).next();
            // After the last entry, wrap around to the first.
            let Some((&id, owner)) = next.or_else(|| self.entries.first()) else { return };
            if self.is_needed(id, owner) {
                kept += 1;
            } else {
                self.entries.remove_mut(&id);
            }
            self.sweep_cursor = Some(id);
        }
    }

    /// Returns whether an entry is for a held lease, or for the first of consecutive lost blocks of a live mutex.
    fn is_needed(&self, id: EntryId, owner: &Owner) -> bool {
        if owner.is_held() {
            return true;
        }
        let is_of_live_mutex = matches!(id.topic, Topic::Slot(_)) && owner.slot.strong_count() > 0;
        if !is_of_live_mutex {
            return false;
        }

        // One entry is enough to hide later leases from this context.
        let mut older_entries = self.entries.range(id.topic.entry_id(0)..id);
        let previous = older_entries.next_back().map(|(_, previous)| previous.as_ref());
        owner.is_exited_lost_block() && !previous.is_some_and(Owner::is_exited_lost_block)
    }
}

/// Returns whether the current context, or one that it was copied from, has a block open on the read lock `lock_id`.
#[pyfunction]
pub(super) fn is_in_read_block(py: Python<'_>, lock_id: isize) -> PyResult<bool> {
    Ok(Record::current(py)?.owners(Topic::ReadLock(lock_id)).any(|owner| owner.is_held()))
}

/// The thread, task or greenlet that runs the caller's code.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Runner {
    Thread(ThreadId),
    /// An asyncio task, identified by address.
    Task(usize),
    /// A greenlet, identified by address.
    Greenlet(usize),
}

impl Runner {
    pub(super) fn current(py: Python<'_>) -> PyResult<Self> {
        let modules = globals(py)?.modules.bind(py);

        let asyncio = intern!(py, "asyncio");
        let running_loop = call_if_imported(modules, asyncio, intern!(py, "_get_running_loop"))?;
        if running_loop.is_some()
            && let Some(task) = call_if_imported(modules, asyncio, intern!(py, "current_task"))?
        {
            return Ok(Self::Task(task.as_ptr().addr()));
        }

        if !is_thread_exiting()
            && let Some(greenlet) = call_if_imported(modules, intern!(py, "greenlet"), intern!(py, "getcurrent"))?
        {
            let is_main_greenlet = greenlet.getattr(intern!(py, "parent"))?.is_none();
            if !is_main_greenlet {
                return Ok(Self::Greenlet(greenlet.as_ptr().addr()));
            }
        }

        Ok(Self::Thread(thread::current().id()))
    }
}

/// Returns the address of the current task or greenlet, or 0 in a plain thread.
#[pyfunction]
pub(super) fn current_runner_id(py: Python<'_>) -> PyResult<usize> {
    Ok(match Runner::current(py)? {
        Runner::Thread(_) => 0,
        Runner::Task(address) | Runner::Greenlet(address) => address,
    })
}

/// Returns `module.name`, or `None` if the module is not in `modules` or has no such attribute. Never imports anything.
pub(super) fn attribute_if_imported<'py>(
    modules: &Bound<'py, PyDict>,
    module: &Bound<'py, PyString>,
    name: &Bound<'py, PyString>,
) -> PyResult<Option<Bound<'py, PyAny>>> {
    let Some(module) = modules.get_item(module)? else { return Ok(None) };
    module.getattr_opt(name)
}

/// Returns `module.function()`, or `None` if the function is not imported or returns Python's `None`.
fn call_if_imported<'py>(
    modules: &Bound<'py, PyDict>,
    module: &Bound<'py, PyString>,
    function: &Bound<'py, PyString>,
) -> PyResult<Option<Bound<'py, PyAny>>> {
    let Some(function) = attribute_if_imported(modules, module, function)? else { return Ok(None) };
    let result = function.call0()?;
    Ok(if result.is_none() { None } else { Some(result) })
}

/// The caller that acquired a lease. Does not keep the lease or the mutex alive.
pub(super) struct Owner {
    pub(super) runner: Runner,
    thread: ThreadId,
    /// Increases with each acquisition in this process.
    number: u64,
    /// Identifies the slot of the mutex or semaphore. The address is not reused while this reference exists.
    slot: Weak<()>,
    /// The IDs of the read lock. Set when a block on a read lease begins.
    read_lock: OnceLock<Vec<isize>>,
    /// Cleared when the last hold ends, or the lease is garbage-collected.
    pub(super) is_held: AtomicBool,
    /// Whether a `with` block has a hold on the lease.
    pub(super) is_in_block: AtomicBool,
    /// Set when a block exits, and cleared when the release finishes without showing a loss.
    pub(super) may_be_lost: AtomicBool,
}

impl Owner {
    /// Creates an owner for the current caller, and adds it to the record of the current context.
    pub(super) fn register(py: Python<'_>, slot: &Arc<()>) -> PyResult<Arc<Self>> {
        static LAST_NUMBER: AtomicU64 = AtomicU64::new(0);
        let owner = Arc::new(Self {
            runner: Runner::current(py)?,
            thread: thread::current().id(),
            number: LAST_NUMBER.fetch_add(1, Relaxed) + 1,
            slot: Arc::downgrade(slot),
            read_lock: OnceLock::new(),
            is_held: AtomicBool::new(true),
            is_in_block: AtomicBool::new(false),
            may_be_lost: AtomicBool::new(false),
        });
        Record::add(py, owner.topic(), &owner)?;
        Ok(owner)
    }

    /// Records that the current context has opened a block on the read lock with these IDs.
    pub(super) fn record_read_block(self: &Arc<Self>, py: Python<'_>, lock_ids: Vec<isize>) -> PyResult<()> {
        for &lock_id in self.read_lock.get_or_init(|| lock_ids) {
            Record::add(py, Topic::ReadLock(lock_id), self)?;
        }
        Ok(())
    }

    fn topic(&self) -> Topic {
        Topic::Slot(self.slot.as_ptr().addr())
    }

    /// Records that the last hold ended, and removes this owner from the record of the current context.
    pub(super) fn unregister(&self, py: Python<'_>) -> PyResult<()> {
        self.is_held.store(false, Relaxed);
        let mut record = Record::current(py)?;
        let mut has_changed = record.entries.remove_mut(&self.topic().entry_id(self.number));
        for &lock_id in self.read_lock.get().into_iter().flatten() {
            has_changed |= record.entries.remove_mut(&Topic::ReadLock(lock_id).entry_id(self.number));
        }
        if has_changed { record.store(py) } else { Ok(()) }
    }

    fn is_held(&self) -> bool {
        self.is_held.load(Relaxed)
    }

    /// Returns whether this owner's block has exited, and may have lost its lease.
    fn is_exited_lost_block(&self) -> bool {
        self.may_be_lost() && !self.is_held()
    }

    pub(super) fn may_be_lost(&self) -> bool {
        self.may_be_lost.load(Relaxed)
    }

    /// Returns whether this owner is the current caller. Checks the context too, because web requests share threads but
    /// not contexts.
    pub(super) fn is_current(&self, py: Python<'_>) -> PyResult<bool> {
        let is_recorded = Record::current(py)?.entries.contains_key(&self.topic().entry_id(self.number));
        Ok(is_recorded && self.runner == Runner::current(py)?)
    }

    /// Returns whether this owner appears unable to make progress while the current caller waits. `blocks` is whether
    /// that wait blocks the thread. Used only to decide whether to warn, and whether to give up a restored lock.
    pub(super) fn is_blocked_by_caller(&self, py: Python<'_>, blocks: bool) -> PyResult<bool> {
        let is_same_thread = self.thread == thread::current().id();
        Ok(match (self.runner, Runner::current(py)?) {
            // The owner is the current caller, or invoked the current caller in a copied context.
            (own, current) if own == current => self.is_current(py)?,
            (Runner::Thread(_), Runner::Task(_)) => is_same_thread, // the owner runs the event loop
            (Runner::Task(_), _) => is_same_thread && blocks,
            _ => false,
        })
    }
}

/// Identifies one context, as distinct from any copies. Relies on Python accepting a `contextvars.Token` only in the
/// context that created the token.
pub(super) struct ContextToken(Mutex<Py<PyAny>>);

impl ContextToken {
    pub(super) fn current(py: Python<'_>) -> PyResult<Self> {
        let token = globals(py)?.context.call_method1(py, intern!(py, "set"), (true,))?;
        Ok(Self(Mutex::new(token)))
    }

    /// Returns whether the token belongs to the current context. Only the runner that created the token may call this
    /// method, because each call replaces the token.
    pub(super) fn is_current(&self, py: Python<'_>) -> PyResult<bool> {
        let variable = &globals(py)?.context;
        let token = lock(&self.0).clone_ref(py);
        match variable.call_method1(py, intern!(py, "reset"), (&token,)) {
            Ok(_) => {
                // A token can be used only once. `token` keeps the old one alive until the mutex is unlocked.
                let new_token = variable.call_method1(py, intern!(py, "set"), (true,))?;
                *lock(&self.0) = new_token;
                Ok(true)
            }
            Err(error) if error.is_instance_of::<PyValueError>(py) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(super) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.0.try_lock().map_or(Ok(()), |token| visit.call(&*token))
    }
}
