//! `_redlock.LoopSession`: the part of the asyncio host that is in Rust. The other part is in `_asyncio/loop_host.py`: it has the
//! event loop watch one descriptor and one deadline.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use pyo3::prelude::*;
use rustix::fd::{AsRawFd, RawFd};
use tokio::sync::oneshot;

use crate::clock::{BootClock, Clock, Instant};
use crate::engine::release::{Subject, release};
use crate::engine::{Session, SessionContext};
use crate::host::driver::SessionSource;
use crate::host::poller::Poller;
use crate::host::pool::ProcessPool;
use crate::python::credentials;
use crate::python::debug_log;
use crate::python::delegate::{ClientCall, Outbox, PyDelegate};
use crate::python::engine::Engine;
use crate::python::operation::{NativeOperation, Operation};
use crate::runtime::{Source, lock};

/// If a turn is late by more than this, the event loop was busy with something else.
const STALL_THRESHOLD: Duration = Duration::from_millis(20);

/// One session of one event loop, and the operations in progress on it.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct LoopSession {
    pool: Arc<ProcessPool>,
    state: Mutex<State>,
    outbox: Arc<Outbox>,
}

struct State {
    session: Session,
    finished: Arc<Mutex<Finished>>,
    /// The operations in progress, and what cancels each of them.
    running: HashMap<u64, (Arc<NativeOperation>, Option<oneshot::Sender<()>>)>,
    last_operation: u64,
    last_turn: Instant,
    due: Option<Instant>,
    /// It is made with the first connection, if there are descriptors left.
    poller: Option<Poller>,
}

/// The operations that have ended, and whether they have panicked.
type Finished = Vec<(u64, bool)>;

/// The operations that have ended and whether they have panicked, the calls for delegates, the descriptor that the loop
/// is to watch, the seconds until the next turn, and whether there is something to log.
type Report = (Finished, Vec<ClientCall>, Option<RawFd>, Option<f64>, bool);

#[pymethods]
impl LoopSession {
    #[new]
    fn new(engine: &Engine) -> Self {
        let pool = Arc::clone(engine.pool.current());
        let outbox = Arc::default();
        Self { state: Mutex::new(State::new(&pool, &outbox)), outbox, pool }
    }

    fn is_closed(&self) -> bool {
        self.pool.is_closed() && !self.is_inherited()
    }

    fn disconnect(&self) {
        let mut state = lock(&self.state);
        let new = State { last_operation: state.last_operation, ..State::new(&self.pool, &self.outbox) };
        let old = std::mem::replace(&mut *state, new);
        drop(state);
        drop(old); // without the mutex: this may call Python
    }

    fn start(&self, py: Python<'_>, operation: &Operation, delegate: Option<Py<PyAny>>) -> PyResult<u64> {
        debug_log::sync(py)?;
        if self.is_inherited() {
            return Ok(0);
        }
        operation.native.begin(&self.pool);
        let delegate = delegate.map(|object| PyDelegate::new(object, Arc::clone(&self.outbox)));
        Ok(lock(&self.state).start(&self.pool, Arc::clone(&operation.native), delegate))
    }

    fn turn(&self) -> Report {
        if self.is_inherited() {
            return Report::default();
        }
        let (finished, poller, pause) = lock(&self.state).turn();
        credentials::start_greenlets();
        let has_records = self.pool.event_log().has_events() || debug_log::has_waited(Duration::ZERO);
        (finished, self.outbox.take(), poller, pause, has_records)
    }

    fn cancel(&self, operation: u64) {
        if !self.is_inherited() {
            lock(&self.state).cancel(operation);
        }
    }

    fn is_busy(&self) -> bool {
        !self.is_inherited() && (lock(&self.state).session.is_busy() || !self.outbox.is_empty())
    }

    fn write_log(&self, py: Python<'_>) -> PyResult<()> {
        debug_log::write_all(py, self.pool.event_log())
    }
}

impl LoopSession {
    /// Whether this is a forked child. It must not send anything on the connections of its parent. If it leaves the
    /// parent's loop by an exception, the loop runs once more, to end its tasks.
    fn is_inherited(&self) -> bool {
        !self.pool.is_current()
    }
}

/// The event loop was closed. The operations in progress are cancelled, and the releases are sent, but their answers
/// are not waited for. The driver sends the locks that masters still have to get.
impl Drop for LoopSession {
    fn drop(&mut self) {
        if !self.is_inherited() {
            let mut state = lock(&self.state);
            state.abandon();
            std::mem::replace(&mut state.session, self.pool.new_session()).hand_over(&state.session);
        }
    }
}

impl State {
    fn new(pool: &ProcessPool, outbox: &Arc<Outbox>) -> Self {
        let session = pool.loop_session();
        if !session.has_masters() {
            session.spawn(|_| Arc::clone(outbox).wake_host());
        }
        Self {
            session,
            finished: Arc::default(),
            running: HashMap::new(),
            last_operation: 0,
            last_turn: BootClock.now(),
            due: None,
            poller: None,
        }
    }

    fn start(
        &mut self,
        pool: &Arc<ProcessPool>,
        native: Arc<NativeOperation>,
        delegate: Option<Arc<PyDelegate>>,
    ) -> u64 {
        self.last_operation += 1;
        let number = self.last_operation;
        let (cancel, cancelled) = oneshot::channel();
        self.running.insert(number, (Arc::clone(&native), Some(cancel)));
        let finished = Arc::clone(&self.finished);
        let finish = move |has_ended: bool| lock(&finished).push((number, !has_ended));
        let perform = |context: SessionContext, cancel| {
            native.perform(delegate.map(|delegate| context.with_delegate(delegate)).unwrap_or(context), cancel)
        };
        if self.session.has_masters() {
            let work = |context| AssertUnwindSafe(perform(context, cancelled.fuse())).catch_unwind();
            self.session.spawn(|context| work(context).map(move |ended| finish(ended.is_ok())));
        } else {
            self.session.spawn(|_| pool.share(perform, cancelled.fuse()).map(move |ended| finish(ended.is_some())));
        }
        number
    }

    /// Cancels an operation, unless it has ended.
    fn cancel(&mut self, operation: u64) {
        if let Some(cancel) = self.running.get_mut(&operation).and_then(|(_, cancel)| cancel.take()) {
            _ = cancel.send(());
        }
    }

    /// Answers that have arrived are read first. When the loop was busy for long, deadlines have passed, too, but an
    /// answer that is there comes before its deadline.
    fn turn(&mut self) -> (Finished, Option<RawFd>, Option<f64>) {
        self.session.handle().end_wait();
        let anything = self.poller.as_mut().is_some_and(Poller::read_events);
        let now = BootClock.now();
        if anything && self.due.is_some_and(|due| now.since(due) > STALL_THRESHOLD) {
            self.session.record_stall(now.since(self.last_turn));
        }
        self.last_turn = now;
        self.session.turn();
        let finished = std::mem::take(&mut *lock(&self.finished));
        for (operation, _) in &finished {
            self.running.remove(operation);
        }
        let wait = self.session.wait();
        self.due = wait.deadline;
        let pause = wait.deadline.map(|deadline| deadline.since(BootClock.now()).as_secs_f64());
        (finished, self.watch(&wait.sources), pause)
    }

    fn watch(&mut self, sources: &[Arc<Source>]) -> Option<RawFd> {
        if self.poller.is_none() && !sources.is_empty() {
            // If it cannot be made, the next turn tries again.
            self.poller = Poller::new().ok();
        }
        let poller = self.poller.as_mut()?;
        poller.watch(sources);
        Some(poller.descriptor().as_raw_fd())
    }

    fn abandon(&mut self) {
        // Each operation is cancelled when its sender is dropped.
        let operations: Vec<_> = self.running.drain().map(|(_, (native, _))| native).collect();
        self.session.handle().deferrals().clear();
        self.session.turn();
        for native in operations {
            if !self.session.has_masters() {
                native.abandon();
            } else if let Some(lock_state) = native.take_grant() {
                self.session.spawn(|context| async move { drop(release(&context, &lock_state, Subject::Lock).await) });
            }
        }
        self.session.turn();
    }
}
