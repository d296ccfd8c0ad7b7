//! The driver thread, and the mailbox that other threads use to start it, submit jobs and shut it down.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::clock::{BootClock, Clock, Instant};
use crate::engine::Session;
use crate::host::driver::job::{BoxedOperation, IMMEDIATELY, Job, JobKind, SessionSource};
use crate::host::driver::session::DriverSession;
use crate::host::{System, blocking};
use crate::os;
use crate::runtime::{HostWaker, Source};
use crate::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use crate::sync::thread::{self, JoinHandle};
use crate::sync::{Condvar, Mutex, lock};

/// The maximum duration of one wait. The clock may jump during a wait, and new leases that are due later are only
/// picked up when it returns, so a flush before then can go unnoticed.
///
/// Tests use a much longer value, to prove that every other event wakes the thread.
const MAX_DRIVER_WAIT: Duration = if cfg!(test) { Duration::from_secs(3600) } else { Duration::from_millis(100) };

/// How soon the thread checks the mailbox again after finding jobs. This saves a busy caller from waking the thread for
/// every job.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time allowed for releasing all leases at process exit, as a multiple of the timeout for one reply. Leases that
/// are not released by then are left to expire.
const EXIT_TIMEOUT_FACTOR: u32 = 5;

/// If a wait overruns by more than this, the process was suspended or starved of CPU time. The delay is not counted
/// against the masters.
const STALL_THRESHOLD: Duration = Duration::from_millis(20);

/// The maximum time to wait for an exited thread to disappear from `/proc`. Zero under shuttle, whose threads are never
/// listed there.
const THREAD_EXIT_TIMEOUT: Duration =
    if cfg!(all(test, feature = "schedules")) { Duration::ZERO } else { Duration::from_millis(10) };

/// The driver's stack size. The engine keeps its data on the heap, so most of the stack is for redis-rs, which parses
/// replies recursively, up to 100 levels deep. In an unoptimized build, 512 KiB is not enough for that.
const STACK_SIZE: usize = 2 * 1024 * 1024;

/// The state shared between a process's driver thread and the threads that submit jobs.
#[derive(Default)]
pub(in crate::host) struct Driver {
    mailbox: Mutex<Mailbox>,
    /// Notified when the thread exits and, during process exit, whenever the number of remaining tasks may have
    /// changed.
    progress: Condvar,
    /// Set just before the thread waits, and cleared by the first wake-up or when the wait returns.
    is_asleep: AtomicBool,
    /// The kernel's ID for the most recent driver thread. Only set on Linux.
    thread_id: AtomicI32,
    /// Set by tests to simulate a failure to start the thread.
    #[cfg(test)]
    fails_to_start: AtomicBool,
}

/// The requests to the driver thread, and what that thread publishes about itself.
#[derive(Default)]
struct Mailbox {
    jobs: VecDeque<Job>,
    /// Wakes the thread from a wait. Set when the thread starts, and cleared when it exits.
    host_waker: Option<HostWaker>,
    /// The most recently started thread, which may already have exited. Taken by [`Driver::pause`].
    thread: Option<JoinHandle<()>>,
    /// Set before a fork to make the thread exit and save unfinished work in `paused`. Cleared when the thread exits.
    is_pause_requested: bool,
    /// The unfinished work of a paused thread. Taken over by the next thread to start.
    paused: Option<DriverThread>,
    /// The descriptors that the thread polls, updated before each wait so that a forked child can close its copies.
    sources: Vec<Weak<Source>>,
    /// When the thread will next check for jobs.
    wakes_at: Instant,
    shutdown: Shutdown,
    /// The number of unfinished tasks and pending repairs. Only updated during process exit.
    remaining_tasks: usize,
}

impl Mailbox {
    fn wake(&self) {
        if let Some(host_waker) = &self.host_waker {
            host_waker();
        }
    }

    /// Returns whether the thread has exited, or the number of remaining tasks differs from `before`.
    fn has_progressed(&self, before: usize) -> bool {
        !self.is_in_use() || self.remaining_tasks != before
    }

    /// Returns whether a thread is running.
    fn is_running(&self) -> bool {
        self.host_waker.is_some()
    }

    /// Returns whether a thread is running, or a paused thread has left unfinished work.
    fn is_in_use(&self) -> bool {
        self.is_running() || self.paused.is_some()
    }
}

/// The progress of the shutdown at process exit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Shutdown {
    #[default]
    NotRequested,
    /// Shutdown was requested, but the thread has not started releasing leases yet.
    Requested,
    /// The thread is releasing all leases.
    InProgress,
}

impl Driver {
    /// Runs `operation` in the driver's session for `pool`, which all waiting callers in this process share.
    ///
    /// The operation is canceled when the sender of `cancelled` is used or dropped, or when the process exits.
    ///
    /// # Errors
    ///
    /// Returns an error if the driver thread cannot be started.
    pub(in crate::host) fn run(
        self: &Arc<Self>,
        pool: Arc<dyn SessionSource>,
        operation: BoxedOperation,
        cancelled: oneshot::Receiver<()>,
    ) -> io::Result<()> {
        self.submit(Job { pool, kind: JobKind::Run { operation, cancelled } }, IMMEDIATELY)
    }

    /// Wakes the driver thread, if one is running, to check its sessions.
    pub(in crate::host) fn wake(&self) {
        lock(&self.mailbox).wake();
    }

    /// Queues a job, starting the thread if necessary. A running thread is only woken if it would otherwise sleep past
    /// `due`.
    pub(super) fn submit(self: &Arc<Self>, job: Job, due: Instant) -> io::Result<()> {
        let mut mailbox = lock(&self.mailbox);
        if !mailbox.is_running() {
            self.start(&mut mailbox)?;
        }
        mailbox.jobs.push_back(job);
        if due < mailbox.wakes_at {
            mailbox.wakes_at = due;
            mailbox.wake();
        }
        Ok(())
    }

    /// Starts the thread, which takes over any work left by the previous one. On failure, that work is dropped, which
    /// notifies every caller waiting for a result.
    ///
    /// The thread blocks all signals, so that they are delivered to the Python threads waiting for them.
    fn start(self: &Arc<Self>, mailbox: &mut Mailbox) -> io::Result<()> {
        let thread = match mailbox.paused.take() {
            Some(thread) => thread,
            None => DriverThread::new(self)?,
        };
        #[cfg(test)]
        if self.fails_to_start.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let host_waker = Arc::clone(&thread.host_waker);
        let builder = thread::Builder::new().name("redlock-driver".into()).stack_size(STACK_SIZE);
        let spawned = os::without_signals(|| builder.spawn(move || thread.run()))?;
        mailbox.thread = Some(spawned?);
        mailbox.host_waker = Some(host_waker);
        Ok(())
    }

    /// Stops the thread before a fork, and waits until it has exited. Its unfinished work stays in the mailbox.
    pub(in crate::host) fn pause(&self) {
        let mut mailbox = lock(&self.mailbox);
        let Some(thread) = mailbox.thread.take() else { return };
        mailbox.is_pause_requested = mailbox.is_running();
        mailbox.wake();
        drop(mailbox);

        // Join even if the thread was about to exit anyway.
        _ = thread.join();
        // Linux keeps listing a thread briefly after the join, and Python counts threads using that list.
        let proc_entry = format!("/proc/self/task/{}", self.thread_id.load(Ordering::Relaxed));
        let deadline = BootClock.now().after(THREAD_EXIT_TIMEOUT);
        while Path::new(&proc_entry).exists() && BootClock.now() < deadline {
            thread::yield_now();
        }
    }

    /// Restarts the thread after a fork, if [`Self::pause`] left unfinished work.
    pub(in crate::host) fn resume(self: &Arc<Self>) -> io::Result<()> {
        let mut mailbox = lock(&self.mailbox);
        // A job that arrived during the pause has already started a thread, which took over the remaining work.
        if mailbox.paused.is_some() {
            self.start(&mut mailbox)?;
        }
        Ok(())
    }

    /// Requests the release of all leases, and waits for the thread to exit. Gives up after `reply_timeout` without
    /// progress, or after [`EXIT_TIMEOUT_FACTOR`] times that in total.
    pub(in crate::host) fn shut_down(&self, reply_timeout: Duration) {
        let mut mailbox = lock(&self.mailbox);
        if !mailbox.is_in_use() {
            return;
        }
        mailbox.shutdown = Shutdown::Requested;
        mailbox.wake();

        let deadline = BootClock.now().after(reply_timeout * EXIT_TIMEOUT_FACTOR);
        loop {
            let before = mailbox.remaining_tasks;
            let timeout = reply_timeout.min(deadline.since(BootClock.now()));
            let waited = self.progress.wait_timeout_while(mailbox, timeout, |mailbox| !mailbox.has_progressed(before));
            let (guard, wait_result) = waited.unwrap_or_else(PoisonError::into_inner);
            mailbox = guard;
            if !mailbox.is_in_use() || wait_result.timed_out() || BootClock.now() >= deadline {
                break;
            }
        }
        mailbox.shutdown = Shutdown::NotRequested;
    }

    /// Closes a forked child's copies of the connections, unless the mailbox was locked at the time of the fork.
    pub(super) fn close_inherited(&self) {
        let Ok(mut mailbox) = self.mailbox.try_lock() else { return };
        for source in mailbox.sources.drain(..).filter_map(|source| source.upgrade()) {
            source.close_inherited();
        }
    }

    /// Publishes `sources` and `deadline` in the mailbox, and returns whether the thread may sleep. Returns `false` if
    /// a job, a shutdown request or a pause request is pending.
    fn prepare_to_sleep(&self, sources: &[Arc<Source>], deadline: Instant) -> bool {
        let mut mailbox = lock(&self.mailbox);
        mailbox.sources = sources.iter().map(Arc::downgrade).collect();
        mailbox.wakes_at = deadline;
        mailbox.jobs.is_empty() && mailbox.shutdown != Shutdown::Requested && !mailbox.is_pause_requested
    }
}

/// The driver thread's state, including the sessions being driven.
struct DriverThread {
    driver: Arc<Driver>,
    host_waker: HostWaker,
    /// A session without masters, which listens on the socket that `host_waker` writes to.
    wake_session: Session,
    sessions: Vec<DriverSession>,
    /// More jobs are expected until this instant. Advanced whenever a job other than [`JobKind::Run`] arrives.
    busy_until: Instant,
}

/// What the driver thread waits for, across all of its sessions.
struct DriverWait {
    sources: Vec<Arc<Source>>,
    deadline: Instant,
}

impl DriverThread {
    fn new(driver: &Arc<Driver>) -> io::Result<Self> {
        let mut wake_session = Session::without_masters(Arc::new(System::default()));
        let socket_waker = wake_session.handle().effects().host_waker(wake_session.handle())?;
        wake_session.turn(); // start listening now, or the first wait would miss a wake-up

        // Write to the socket only while the thread is waiting, and only once per wait.
        let shared = Arc::clone(driver);
        let host_waker: HostWaker = Arc::new(move || {
            let was_asleep = shared.is_asleep.swap(false, Ordering::SeqCst);
            if was_asleep {
                socket_waker();
            }
        });
        Ok(Self {
            driver: Arc::clone(driver),
            host_waker,
            wake_session,
            sessions: Vec::new(),
            busy_until: Instant::default(),
        })
    }

    /// Runs until there is no work left or the process is about to fork. The next job then starts a new thread.
    ///
    /// After a panic, all current leases are lost, and the thread continues with later jobs.
    fn run(mut self) {
        #[cfg(target_os = "linux")]
        self.driver.thread_id.store(rustix::thread::gettid().as_raw_nonzero().get(), Ordering::Relaxed);
        let driver = Arc::clone(&self.driver);
        loop {
            let has_panicked = catch_unwind(AssertUnwindSafe(|| self.run_once())).is_err();
            if has_panicked {
                self.sessions.clear();
            }

            // Decide and exit under one lock, so that a new job either is seen here or starts a new thread.
            let mut mailbox = lock(&driver.mailbox);
            let wants_exit = mailbox.is_pause_requested || self.sessions.is_empty();
            if wants_exit && mailbox.jobs.is_empty() {
                self.exit(&mut mailbox);
                break;
            }
        }
        driver.progress.notify_all();
    }

    /// Records that the thread is no longer running, and saves any unfinished work for the next thread.
    fn exit(mut self, mailbox: &mut Mailbox) {
        // Drop idle sessions. Restarting the thread just for them would make Python warn about forking a multithreaded
        // process.
        self.sessions.retain(|driven| driven.idle_since.is_none());
        mailbox.host_waker = None;
        mailbox.is_pause_requested = false;
        mailbox.paused = if self.sessions.is_empty() { None } else { Some(self) };
    }

    /// Runs one iteration of the event loop.
    fn run_once(&mut self) {
        self.wait();
        self.start_jobs();
        self.turn_sessions();
        self.remove_idle_sessions();
    }

    fn turn_sessions(&mut self) {
        for driven in &mut self.sessions {
            driven.turn();
        }
    }

    /// Starts the queued jobs, and then the shutdown if one was requested before this call.
    fn start_jobs(&mut self) {
        let mut mailbox = lock(&self.driver.mailbox);
        let is_shutdown_requested = mailbox.shutdown == Shutdown::Requested;
        if is_shutdown_requested {
            mailbox.shutdown = Shutdown::InProgress;
        }
        drop(mailbox);

        // Pop one job at a time, so that the others stay queued if a job panics.
        let busy_until = BootClock.now().after(BUSY_POLL_INTERVAL);
        while let Some(job) = self.next_job() {
            if !matches!(job.kind, JobKind::Run { .. }) {
                self.busy_until = busy_until;
            }
            self.start_job(job);
        }

        if is_shutdown_requested {
            self.start_shutdown();
        }
    }

    /// Cancels all waits for locks, and starts releasing all leases.
    fn start_shutdown(&mut self) {
        // An operation can only be canceled once it has started.
        self.turn_sessions();
        let mut releases = Vec::new();
        for driven in &mut self.sessions {
            releases.extend(driven.shut_down());
        }
        for release in releases {
            self.start_job(release);
        }
    }

    /// Pops a job. A separate function, so that the mailbox is unlocked before the job starts.
    fn next_job(&self) -> Option<Job> {
        lock(&self.driver.mailbox).jobs.pop_front()
    }

    /// Starts a job in the driver's session for the job's pool, or in a borrowed session if the job needs a specific
    /// one.
    fn start_job(&mut self, Job { pool, mut kind }: Job) {
        let borrowed = match &mut kind {
            JobKind::Renew(renewal) if renewal.lease.with(|state| state.has_release_begun()) => return,
            JobKind::EnsureRelease { lease, .. } if lease.is_release_confirmed() => return,
            JobKind::Renew(renewal) => {
                renewal.is_active = true;
                None
            }
            JobKind::Release(lease) => pool.check_out_awaiting(&lease.lock_state().lock_value),
            JobKind::Flush(session) => session.take(),
            JobKind::Run { .. } | JobKind::EnsureRelease { .. } | JobKind::RunLater { .. } | JobKind::Repair => None,
        };

        if borrowed.is_none()
            && let Some(driven) = self.sessions.iter_mut().find(|driven| driven.serves(&pool))
        {
            driven.start_job(kind);
            return;
        }

        let mut driven = match borrowed {
            Some(session) => DriverSession::borrowed(pool, session),
            None => DriverSession::owned(pool, &self.host_waker),
        };
        driven.start_job(kind);
        self.sessions.push(driven);
    }

    /// Returns finished borrowed sessions to their pools, and closes sessions whose idle timeout has elapsed.
    fn remove_idle_sessions(&mut self) {
        let now = BootClock.now();
        let is_shutting_down = lock(&self.driver.mailbox).shutdown != Shutdown::NotRequested;
        for mut driven in std::mem::take(&mut self.sessions) {
            driven.update_idle_state(now, is_shutting_down);
            if driven.is_needed(now, is_shutting_down) {
                self.sessions.push(driven);
            } else if driven.is_borrowed {
                driven.pool.check_in(driven.session);
            }
        }
        if is_shutting_down {
            self.report_shutdown_progress();
        }
    }

    /// Publishes the number of remaining tasks to the thread that is waiting in [`Driver::shut_down`].
    fn report_shutdown_progress(&self) {
        let remaining =
            self.sessions.iter().map(|driven| driven.foreground_tasks() + driven.session.pending_repairs()).sum();
        lock(&self.driver.mailbox).remaining_tasks = remaining;
        self.driver.progress.notify_all();
    }

    /// Waits until a task can make progress. Other threads that wake a task signal the host only during this call.
    fn wait(&mut self) {
        // Set the flag before looking for work, so that new work either is seen below or interrupts the poll.
        self.driver.is_asleep.store(true, Ordering::SeqCst);
        let now = BootClock.now();
        let DriverWait { sources, deadline } = self.next_wait(now);
        let may_sleep = self.driver.prepare_to_sleep(&sources, deadline);
        let timeout = if may_sleep { deadline.since(now) } else { Duration::ZERO };

        let mark_awake = || self.driver.is_asleep.store(false, Ordering::SeqCst);
        // On failure, the next turn polls the descriptors again.
        _ = blocking::poll_then(&sources, timeout, mark_awake);

        let overrun = BootClock.now().since(now.after(timeout));
        if overrun > STALL_THRESHOLD {
            for driven in &self.sessions {
                driven.session.record_stall(overrun);
            }
        }
        self.wake_session.turn();
    }

    /// Returns the sources that the sessions are waiting for, and the deadline for the wait.
    fn next_wait(&self, now: Instant) -> DriverWait {
        let mut sources = self.wake_session.wait().sources.into_vec();
        let mut deadline = if now < self.busy_until { self.busy_until } else { now.after(MAX_DRIVER_WAIT) };
        for driven in &self.sessions {
            let wait = driven.session.wait();
            sources.extend(wait.sources);
            if let Some(next_timer) = wait.deadline {
                deadline = deadline.min(next_timer);
            }
            deadline = deadline.min(driven.closes_at());
        }
        DriverWait { sources, deadline }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::Address;
    use crate::engine::shared_lease::{Listener, SharedLease};
    use crate::host::driver::job::Renewal;
    use crate::host::pool::Pool;
    use crate::lease::{Lease, Reason, Step, Ttl};
    use crate::lock_state::LockState;
    use crate::master::endpoint::Endpoint;
    use crate::master::quarantine::Guards;
    use futures_util::FutureExt;
    use std::sync::mpsc::{Receiver, Sender, channel};

    const LONG: Duration = Duration::from_secs(60);

    /// Reports each event to the test, and runs `on_renewal` on the driver thread.
    struct Reporter {
        sender: Sender<&'static str>,
        on_renewal: fn(),
    }

    impl Listener for Reporter {
        fn on_extension_attempt(&self, _: bool, _: Duration) {}

        fn on_lost(&self, _: Reason) {
            _ = self.sender.send("lost");
        }

        fn on_renewal_due(&self, _: Ttl) {
            _ = self.sender.send("renew");
            (self.on_renewal)();
        }

        fn on_log_event(&self) {}
    }

    /// Creates a lease on a delegated master. The listener is responsible for renewing the lease, but never does.
    fn lease(ttl_ms: u64, on_renewal: fn()) -> (Arc<SharedLease>, Receiver<&'static str>) {
        let (sender, events) = channel();
        let lock_state = LockState::new(vec![b"r".to_vec()], b"k".to_vec(), Arc::default());
        let now = BootClock.now();
        let ttl = Ttl { ms: ttl_ms, drift_ms: 2 };
        let mut state = Lease::new(ttl, ttl.expires_at(now));
        state.start_renewal(now, None);
        (Arc::new(SharedLease::new(Arc::new(lock_state), 1, state, Arc::new(Reporter { sender, on_renewal }))), events)
    }

    /// Creates a lease whose renewal is almost due. Expiry is minutes away, so a busy machine cannot affect the test.
    fn due_lease(on_renewal: fn()) -> (Arc<SharedLease>, Receiver<&'static str>) {
        let (lease, events) = lease(600_000, on_renewal);
        let Step::Wait(due) = lease.with(|state| state.next_step(BootClock.now())) else { unreachable!() };
        advance_to_just_before(&lease, due);
        (lease, events)
    }

    fn advance_to_just_before(lease: &SharedLease, instant: Instant) {
        let now = BootClock.now();
        lease.advance(now, instant.since(now.after(Duration::from_millis(50))));
    }

    fn pool() -> Arc<dyn SessionSource> {
        let delegated = Endpoint::new(Address::Client("a".into()));
        Pool::new(vec![Arc::new(delegated)], Guards::default()).current().clone()
    }

    fn renew(driver: &Arc<Driver>, lease: &Arc<SharedLease>) {
        try_renew(driver, lease).unwrap();
    }

    fn try_renew(driver: &Arc<Driver>, lease: &Arc<SharedLease>) -> io::Result<()> {
        let kind = JobKind::Renew(Renewal::new(Arc::clone(lease)));
        driver.submit(Job { pool: pool(), kind }, BootClock.now())
    }

    fn wait_for_end(driver: &Driver) {
        let mailbox = lock(&driver.mailbox);
        let (mailbox, waited) =
            driver.progress.wait_timeout_while(mailbox, LONG, |mailbox| mailbox.is_in_use()).unwrap();
        assert!(!waited.timed_out() && mailbox.jobs.is_empty());
    }

    #[test]
    fn reports_renewal_then_loss() {
        let driver = Arc::default();
        let (lease, events) = due_lease(|| ());
        renew(&driver, &lease);
        assert_eq!(events.recv_timeout(LONG), Ok("renew"));
        advance_to_just_before(&lease, lease.with(|state| state.lost_at()));
        assert!(std::iter::from_fn(|| events.recv_timeout(LONG).ok()).any(|event| event == "lost"));
    }

    #[test]
    fn release_stops_renewal_and_thread() {
        let driver = Arc::default();
        let (lease, events) = lease(60_000, || ());
        renew(&driver, &lease);
        assert!(lease.with(|state| state.begin_release(BootClock.now())));
        drop(lease);
        assert!(events.recv_timeout(LONG).is_err(), "the driver should drop the lease");
        wait_for_end(&driver);
    }

    #[test]
    fn panic_loses_leases_and_driver_recovers() {
        let driver = Arc::default();
        let (other, other_events) = lease(60_000, || ());
        renew(&driver, &other);
        let (broken, _events) = due_lease(|| panic!("deliberate panic"));
        renew(&driver, &broken);
        assert_eq!(other_events.recv_timeout(LONG), Ok("lost"));
        let (next, next_events) = due_lease(|| ());
        renew(&driver, &next);
        assert_eq!(next_events.recv_timeout(LONG), Ok("renew"));
    }

    #[test]
    fn queued_job_survives_panic() {
        let driver = Arc::default();
        let (open, gate) = channel();
        call(&driver, move || gate.recv().unwrap()); // block the thread so that the next two jobs queue up
        call(&driver, || panic!("deliberate panic"));
        let (lease, events) = due_lease(|| ());
        renew(&driver, &lease);
        open.send(()).unwrap();
        assert!(events.recv_timeout(LONG).is_ok());
    }

    fn call(driver: &Arc<Driver>, work: impl FnOnce() + Send + 'static) {
        let operation = |_, _| {
            work();
            async {}.boxed()
        };
        driver.run(pool(), Box::new(operation), oneshot::channel().1).unwrap();
    }

    #[test]
    fn spawn_failure_leaves_lease_valid() {
        let driver: Arc<Driver> = Arc::default();
        let (lease, events) = lease(60_000, || ());
        driver.fails_to_start.store(true, Ordering::Relaxed);
        assert!(try_renew(&driver, &lease).is_err());
        assert_eq!(lease.with(|state| state.failure_reason(Instant::default())), None, "the lease is still valid");
        assert!(events.try_recv().is_err());
    }

    #[test]
    fn spawn_failure_after_fork_loses_leases() {
        let driver: Arc<Driver> = Arc::default();
        let (lease, events) = lease(60_000, || ());
        renew(&driver, &lease);
        driver.pause();
        driver.fails_to_start.store(true, Ordering::Relaxed);
        assert!(driver.resume().is_err());
        assert_eq!(events.recv_timeout(LONG), Ok("lost"));
        assert!(!lock(&driver.mailbox).is_in_use());
    }

    #[test]
    fn job_during_fork_starts_thread() {
        let driver: Arc<Driver> = Arc::default();
        let (lease, _events) = lease(60_000, || ());
        renew(&driver, &lease);
        driver.pause();
        let (other, other_events) = due_lease(|| ());
        renew(&driver, &other);
        assert!(other_events.recv_timeout(LONG).is_ok());
        driver.resume().unwrap();
    }

    /// The clock can jump during a wait if the machine is suspended.
    #[test]
    fn wait_is_capped() {
        let mut thread = DriverThread::new(&Arc::default()).unwrap();
        let pool = pool();
        let mut driven = DriverSession::borrowed(Arc::clone(&pool), pool.new_session());
        driven.session.spawn(|masters| async move { masters.handle().sleep(2 * MAX_DRIVER_WAIT).await });
        driven.session.turn();
        thread.sessions.push(driven);
        let now = BootClock.now();
        assert_eq!(thread.next_wait(now).deadline, now.after(MAX_DRIVER_WAIT));
    }

    /// The driver borrows a session with an outstanding command for a lock, so that the release cannot overtake that
    /// command. The session then returns to the pool, where other threads use it.
    #[test]
    fn returned_session_wakes_next_user() {
        let pool = pool();
        let mut session = DriverSession::borrowed(Arc::clone(&pool), pool.new_session()).session;
        let changed = Arc::new(tokio::sync::Notify::new());
        let change = Arc::clone(&changed);
        session.spawn(|_| async move { change.notified().await });
        session.turn();
        let sources = session.wait().sources;
        let other = thread::spawn(move || changed.notify_one());
        assert_eq!(blocking::poll(&sources, LONG), Ok(true));
        other.join().unwrap();
    }

    #[test]
    fn survives_concurrent_forks() {
        let driver: Arc<Driver> = Arc::default();
        let (lease, _events) = lease(60_000, || ());
        renew(&driver, &lease);
        let (done, all_done) = channel();
        for _ in 0..4 {
            let driver = Arc::clone(&driver);
            let done = done.clone();
            thread::spawn(move || {
                for _ in 0..50 {
                    driver.pause();
                    driver.resume().unwrap();
                }
                done.send(()).unwrap();
            });
        }
        for _ in 0..4 {
            all_done.recv_timeout(LONG).unwrap();
        }
        assert!(lock(&driver.mailbox).host_waker.is_some(), "the thread should be running after the last fork");
    }

    #[cfg(unix)]
    fn blocks_signals() -> bool {
        use nix::sys::signal::{SigSet, Signal};
        let mask = SigSet::thread_get_mask().unwrap();
        [Signal::SIGINT, Signal::SIGTERM, Signal::SIGCHLD, Signal::SIGALRM].iter().all(|&signal| mask.contains(signal))
    }

    #[cfg(unix)]
    #[test]
    fn thread_blocks_signals() {
        let driver = Arc::default();
        let (sender, receiver) = channel();
        call(&driver, move || sender.send(blocks_signals()).unwrap());
        assert_eq!(receiver.recv_timeout(LONG), Ok(true));
        assert!(!blocks_signals(), "the caller's signal mask should be unchanged");
    }

    #[test]
    fn shut_down_stops_sleeping_thread() {
        let driver = Arc::new(Driver::default());
        driver.shut_down(LONG); // returns immediately, because no thread is running
        let (lease, _events) = lease(600_000, || ());
        renew(&driver, &lease);
        while lock(&driver.mailbox).wakes_at < BootClock.now() {
            thread::yield_now(); // let the thread fall asleep, so that the very first wake-up is tested
        }
        driver.shut_down(LONG);
        wait_for_end(&driver);
    }
}
