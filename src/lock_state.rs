//! The lock that one attempt asks for, and what is known about it at each master.
//!
//! These rules keep the commands on different connections from conflicting:
//!
//! - A release never overtakes its `SET`. While a master has not answered the `SET`, it gets the release over the
//!   same connection. If another thread or an event loop is using this connection, the release waits for the answer.
//! - A released lock is not sent to any other master.
//! - A release never undoes an extension. When a connection is closed, each `SET` without an answer is followed by
//!   its release. But an extension over another connection may have found the lock on that master, and counted the
//!   master for its quorum. Whichever came first wins: either the master is not counted, or the release is not sent.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::clock::Instant;
use crate::quorum::{self, Ownership};
use crate::runtime::lock;
use crate::wire::mode::Mode;
use crate::wire::script::{CompareAndDelete, Release, UnlockScript};

/// The lock that one attempt asks for, and what is needed to release it. All sessions that work on this lock share it.
#[derive(Debug)]
pub struct LockState {
    /// The resources, one or several that are locked together: the keys in Redis.
    pub resources: Vec<Vec<u8>>,
    /// The value of each of them, which proves who holds the lock.
    pub key: Vec<u8>,
    /// Whether an overridden `get_unique_id` has made the key, so that others may use it, too.
    pub has_custom_key: bool,
    /// How it is held.
    pub mode: Mode,
    /// The script that releases it.
    pub script: Arc<UnlockScript>,
    /// The pool of the masters that `state` is about, if that is known.
    pool: Option<PoolId>,
    state: Mutex<State>,
    release_progress: Notify,
}

/// Tells the masters of one pool from those of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolId(pub u64);

/// Each default is a new id.
impl Default for PoolId {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// What is known about a lock as a whole.
#[derive(Debug, Clone, Copy, Default)]
pub struct Status {
    phase: Phase,
    /// The key is in use for another lock. Nothing is done for this one any more.
    pub is_superseded: bool,
    /// A release is on its way to a master, although the holder has not begun one.
    pub has_withdrawal: bool,
    /// How often a release has begun. The loss of a lease counts as one, too.
    pub releases: usize,
    /// When its validity ends, if it is granted and that is known.
    pub until: Option<Instant>,
    /// When a quorum last said that it has the lock.
    pub confirmed_at: Instant,
    /// The end of `min_hold`. Until then, a release leaves the name taken.
    pub taken_until: Instant,
}

/// A lock only moves down this list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Active,
    Lost,
    Releasing,
}

/// What changes a [`Status`].
#[derive(Debug, Clone, Copy)]
pub enum LockEvent {
    /// A quorum has the lock at the first instant. It is valid at least until the second.
    Confirmed(Instant, Instant),
    /// It is valid at least until then.
    Extended(Instant),
    /// A quorum has lost it, perhaps because another process has released it.
    Lost,
    /// From now on, a release leaves it on the masters until then.
    TakenUntil(Instant),
    /// Its release begins.
    ReleaseBegun,
    /// Its key is about to be used for another lock: no release of this one may be sent any more.
    Superseded,
}

/// What is known about a lock at one master.
#[derive(Debug, Clone, Copy, Default)]
pub struct MasterState {
    /// The master cannot have the lock, since it was never sent there.
    is_untouched: bool,
    /// How many commands that take the lock have no answer yet, in all sessions.
    unanswered: usize,
    /// Whether the read before the release has found the lock, if it was answered.
    read: Option<bool>,
    presence: Presence,
    decision: Option<Decision>,
    /// For each [`Need`], whether a repair is queued.
    queued_repairs: [bool; 2],
}

/// What a repair gives to a master. An extension cannot stand in for the lock, since it sets no key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// The lock itself.
    Lock,
    /// An extension, if it has the lock.
    Extension,
}

/// What a master's last answer says about a lock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Presence {
    #[default]
    Unknown,
    Present,
    Released,
}

/// A connection that is given up sends the release of each lock that has no answer on it. Before that, an extension
/// over another connection may find the lock at the same master, and count it for its quorum. Whichever comes first
/// excludes the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Counted,
    Withdrawn,
}

/// What changes a [`MasterState`]. If an event is refused, the caller must not act on it.
#[derive(Debug, Clone, Copy)]
pub enum MasterEvent {
    /// A command that takes the lock is about to be sent. Refused if the lock is lost, or its holder has let go.
    Sent,
    /// Such a command was answered, or will not be.
    Answered,
    /// The master has granted the lock. Refused after `Withdrawn`.
    Granted,
    /// The master has extended the lock, and the holder is to rely on that. Refused after `Withdrawn`.
    Extended,
    /// A release that the holder did not ask for is about to be sent. Refused after `Extended`.
    Withdrawn,
    /// A repair has found the lock there, or has put it there.
    Found,
    /// The master has not confirmed an extension.
    Unconfirmed,
    /// The master has lost the lock, so the holder no longer relies on it there.
    Missing,
    /// A repair is to make the master get or keep the lock. Refused if there is such a repair already.
    RepairQueued(Need),
    /// That repair has ended.
    RepairEnded(Need),
    /// The master has turned out to be a replica, so its read confirms nothing.
    Demoted,
    /// The master has confirmed the release.
    Released,
}

/// How a command that releases one resource has ended. Of several such commands, the result that is last here counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeleteResult {
    /// The master has not carried it out.
    NotExecuted,
    /// The lock was not there.
    Absent,
    /// It has got no answer, but may have been carried out.
    Unknown,
    /// It has found the lock.
    Found,
}

/// What the releases of all sessions have shown about one resource at one master.
#[derive(Debug, Clone, Copy, Default)]
struct Deletion {
    /// How many of them are on their way.
    open: usize,
    /// The greatest of their results.
    result: Option<DeleteResult>,
}

impl Deletion {
    const fn is_sent(&self) -> bool {
        self.open > 0 || self.result.is_some()
    }

    fn was_found(&self) -> bool {
        self.result == Some(DeleteResult::Found)
    }

    /// A release that finds nothing shows a loss only if no other release can have deleted the resource.
    fn was_gone(&self) -> bool {
        self.result == Some(DeleteResult::Absent) && self.open == 0
    }
}

#[derive(Debug, Default)]
struct State {
    status: Status,
    masters: Vec<MasterState>,
    /// The state of a master before its first event.
    initial: MasterState,
    /// By master and resource.
    deletions: Vec<Deletion>,
}

impl State {
    fn master(&mut self, index: usize) -> (&mut MasterState, &mut Status) {
        self.masters.resize(self.masters.len().max(index + 1), self.initial);
        (&mut self.masters[index], &mut self.status)
    }
}

impl Status {
    /// Whether the lock is released or lost, so that no further master gets it.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.phase != Phase::Active
    }

    /// Whether its release has begun.
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        self.phase == Phase::Releasing
    }

    /// For how many milliseconds a release that is sent `now` leaves the name taken.
    #[must_use]
    pub fn min_hold_left_ms(&self, now: Instant) -> u64 {
        u64::try_from(self.taken_until.since(now).as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
    }

    fn apply(&mut self, event: LockEvent) {
        match event {
            LockEvent::Confirmed(now, until) => (self.confirmed_at, self.until) = (now, self.until.max(Some(until))),
            LockEvent::Extended(until) => self.until = self.until.max(Some(until)),
            LockEvent::Lost => self.phase = self.phase.max(Phase::Lost),
            LockEvent::ReleaseBegun => {
                self.phase = Phase::Releasing;
                self.has_withdrawal = false;
                self.releases += 1;
            }
            LockEvent::TakenUntil(until) => self.taken_until = until,
            LockEvent::Superseded => self.is_superseded = true,
        }
    }
}

impl MasterState {
    /// Whether the master has the lock, by its last answer.
    #[must_use]
    pub fn has_lock(&self) -> bool {
        self.presence == Presence::Present
    }

    /// Whether it has confirmed the release.
    #[must_use]
    pub fn is_released(&self) -> bool {
        self.presence == Presence::Released
    }

    /// Whether the lock was sent there, or may have been.
    #[must_use]
    pub const fn was_asked(&self) -> bool {
        !self.is_untouched
    }

    /// Whether another session waits for an answer to the lock, if this one waits for `own` answers. A command of this
    /// session could then overtake the lock.
    #[must_use]
    pub const fn is_pending_elsewhere(&self, own: usize) -> bool {
        self.unanswered > own
    }

    /// Whether a release may still find the lock there.
    #[must_use]
    pub fn needs_release(&self) -> bool {
        self.was_asked() && !self.is_released()
    }

    /// Whether the master should have the lock: it had it, and this client has not withdrawn it.
    #[must_use]
    pub fn should_have_lock(&self) -> bool {
        self.has_lock() && !self.is_withdrawn()
    }

    /// Whether the holder relies on the lock there, so that only its own release may be sent.
    #[must_use]
    pub fn is_counted(&self) -> bool {
        self.decision == Some(Decision::Counted)
    }

    fn is_withdrawn(&self) -> bool {
        self.decision == Some(Decision::Withdrawn)
    }

    /// Whether the master had the lock until its release. Each resource counts by itself: neither a failure nor a second
    /// find of one may hide the loss of another.
    fn ownership(&self, deletions: &[Deletion]) -> Ownership {
        match self.read {
            Some(true) => Ownership::Held,
            Some(false) => Ownership::Lost,
            None if deletions.iter().all(Deletion::was_found) => Ownership::Held,
            None if self.is_untouched || deletions.iter().any(Deletion::was_gone) => Ownership::Lost,
            None => Ownership::Unknown,
        }
    }

    /// Whether the event can happen now. If not, the engine has a bug.
    fn is_legal(&self, event: MasterEvent, status: &Status) -> bool {
        match event {
            MasterEvent::Answered => self.unanswered > 0,
            MasterEvent::Granted => !self.is_untouched,
            MasterEvent::RepairEnded(need) => self.queued_repairs[need as usize],
            MasterEvent::Released => status.is_over(),
            _ => true,
        }
    }

    fn transition(&mut self, event: MasterEvent, status: &mut Status) -> bool {
        debug_assert!(self.is_legal(event, status), "{event:?} in {self:?}, {status:?}");
        match event {
            MasterEvent::Sent if status.is_over() => return false,
            MasterEvent::Sent => {
                self.is_untouched = false;
                self.unanswered += 1;
            }
            MasterEvent::Answered => self.unanswered -= 1,
            MasterEvent::Granted if self.is_withdrawn() => return false,
            MasterEvent::Granted | MasterEvent::Found => self.presence = Presence::Present,
            MasterEvent::Extended => {
                self.presence = Presence::Present;
                return *self.decision.get_or_insert(Decision::Counted) == Decision::Counted;
            }
            MasterEvent::Withdrawn if self.decision == Some(Decision::Counted) => return false,
            MasterEvent::Withdrawn => {
                self.decision = Some(Decision::Withdrawn);
                status.has_withdrawal = !status.is_releasing();
            }
            MasterEvent::Unconfirmed => self.presence = Presence::Unknown,
            MasterEvent::Missing => {
                self.presence = Presence::Unknown;
                self.decision.take_if(|decision| *decision == Decision::Counted);
            }
            MasterEvent::RepairQueued(need) => {
                return !std::mem::replace(&mut self.queued_repairs[need as usize], true);
            }
            MasterEvent::RepairEnded(need) => self.queued_repairs[need as usize] = false,
            MasterEvent::Demoted => self.read = None,
            MasterEvent::Released => self.presence = Presence::Released,
        }
        true
    }
}

/// The first resource, for logs. The key is a secret.
impl std::fmt::Display for LockState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some((first, others)) = self.resources.split_first() else { return Ok(()) };
        write!(f, "{:?}", String::from_utf8_lossy(first.get(..200).unwrap_or(first)))?;
        if others.is_empty() { Ok(()) } else { write!(f, " and {} more", others.len()) }
    }
}

impl LockState {
    /// A lock that was not sent to any master yet.
    #[must_use]
    pub fn new(resources: Vec<Vec<u8>>, key: Vec<u8>, script: Arc<UnlockScript>) -> Self {
        let initial = MasterState { is_untouched: true, ..MasterState::default() };
        Self { state: Mutex::new(State { initial, ..State::default() }), ..Self::of_key(resources, key, script) }
    }

    /// The same lock, to be sent only to the masters of this pool.
    #[must_use]
    pub fn in_pool(self, pool: PoolId) -> Self {
        Self { pool: Some(pool), ..self }
    }

    /// What is known about this lock at the masters of this pool. If it was sent to another pool, that is only the
    /// key: the caller may have changed its list of masters.
    #[must_use]
    pub fn seen_from(self: &Arc<Self>, pool: PoolId) -> Arc<Self> {
        if self.pool.is_none_or(|own| own == pool) {
            return Arc::clone(self);
        }
        self.by_key()
    }

    /// The same lock, as if only its key were known.
    #[must_use]
    pub fn by_key(&self) -> Arc<Self> {
        Arc::new(Self::of_key(self.resources.clone(), self.key.clone(), Arc::clone(&self.script)))
    }

    /// A lock if only the key is known. Any master may have the lock.
    #[must_use]
    pub fn of_key(resources: Vec<Vec<u8>>, key: Vec<u8>, script: Arc<UnlockScript>) -> Self {
        let state = Mutex::default();
        let mode = Mode::of(&key);
        Self { resources, key, has_custom_key: false, mode, script, pool: None, state, release_progress: Notify::new() }
    }

    /// Whether both are the same lock. The key alone does not say it: a caller may use one key for all its locks.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        // There may be thousands of names, so they are compared last.
        std::ptr::eq(self, other) || self.key == other.key && self.resources == other.resources
    }

    /// Whether the release of one would also release a resource of the other.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.key == other.key && self.resources.iter().any(|resource| other.resources.contains(resource))
    }

    /// The command that releases one of its resources in this `way`, unless its mode or `min_hold` needs a script.
    #[must_use]
    pub fn release_command(&self, way: CompareAndDelete, resource: &[u8], now: Instant) -> redis::Cmd {
        let own = self.mode.release(resource, &self.key, self.status().min_hold_left_ms(now));
        own.unwrap_or_else(|| way.release(&self.script, resource, &self.key))
    }

    /// What is known about the lock now.
    #[must_use]
    pub fn status(&self) -> Status {
        lock(&self.state).status
    }

    /// What is known about it at the master with this index now.
    #[must_use]
    pub fn at(&self, master: usize) -> MasterState {
        let state = lock(&self.state);
        *state.masters.get(master).unwrap_or(&state.initial)
    }

    /// Applies an event of the whole lock.
    pub fn apply(&self, event: LockEvent) {
        lock(&self.state).status.apply(event);
    }

    /// Applies an event at one master. Returns `false` if it is refused.
    pub fn apply_at(&self, master: usize, event: MasterEvent) -> bool {
        let is_accepted = {
            let mut state = lock(&self.state);
            let (at, status) = state.master(master);
            at.transition(event, status)
        };
        if matches!(event, MasterEvent::Released) {
            self.release_progress.notify_waiters();
        }
        is_accepted
    }

    /// Reads or changes in one step what is known about a master, and about the release of each resource there.
    fn with_deletions<T>(&self, master: usize, work: impl FnOnce(&mut MasterState, &mut [Deletion]) -> T) -> T {
        let state = &mut *lock(&self.state);
        let range = master * self.resources.len()..(master + 1) * self.resources.len();
        state.master(master);
        state.deletions.resize(state.deletions.len().max(range.end), Deletion::default());
        work(&mut state.masters[master], &mut state.deletions[range])
    }

    /// Records that the release of the resource with this index is about to be sent to a master.
    pub fn begin_delete(&self, master: usize, resource: usize) {
        self.with_deletions(master, |_, deletions| deletions[resource].open += 1);
    }

    /// Records how that command has ended.
    pub fn end_delete(&self, master: usize, resource: usize, result: DeleteResult) {
        self.with_deletions(master, |_, deletions| {
            let deletion = &mut deletions[resource];
            deletion.open -= 1;
            deletion.result = deletion.result.max(Some(result));
        });
        self.release_progress.notify_waiters();
    }

    /// Records a read before the release. A missing lock shows nothing if a release was sent there meanwhile.
    pub fn record_read(&self, master: usize, has_it: bool) {
        self.with_deletions(master, |at, deletions| {
            if has_it || !deletions.iter().any(Deletion::is_sent) {
                at.read = at.read.max(Some(has_it));
            }
        });
    }

    /// Whether any session has sent a master the release of each resource.
    #[must_use]
    pub fn is_release_sent(&self, master: usize) -> bool {
        self.with_deletions(master, |_, deletions| deletions.iter().rev().all(Deletion::is_sent))
    }

    /// Whether any session waits for a master's answer to a release.
    #[must_use]
    pub fn is_deleting(&self, master: usize) -> bool {
        self.with_deletions(master, |_, deletions| deletions.iter().any(|deletion| deletion.open > 0))
    }

    /// What a master has answered to the releases of all sessions together, if it has answered.
    #[must_use]
    pub fn release_answer(&self, master: usize) -> Option<Release> {
        self.with_deletions(master, |at, deletions| {
            let was_found = deletions.iter().all(Deletion::was_found);
            at.is_released().then_some(if was_found { Release::Released } else { Release::Absent })
        })
    }

    /// How many masters have answered its release.
    #[must_use]
    pub fn released_masters(&self) -> usize {
        lock(&self.state).masters.iter().filter(|at| at.is_released()).count()
    }

    /// Whether a `quorum` of this many `masters` had the lock until its release, by their answers so far.
    #[must_use]
    pub fn ownership(&self, masters: usize, quorum: usize) -> Ownership {
        let shown = (0..masters).map(|master| self.with_deletions(master, |at, deletions| at.ownership(deletions)));
        quorum::ownership(&shown.collect::<Vec<_>>(), quorum)
    }

    /// Waits until any session gets an answer to a release, or gives up on one.
    pub async fn release_progress(&self) {
        self.release_progress.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::MasterEvent::*;
    use super::*;

    /// A lock after these events at master 1.
    fn after(events: &[MasterEvent]) -> LockState {
        let lock_state = LockState::new(Vec::new(), Vec::new(), Arc::default());
        assert!(events.iter().all(|&event| lock_state.apply_at(1, event)));
        lock_state
    }

    #[test]
    fn some_events_exclude_others_at_the_same_master() {
        for (before, event, is_accepted) in [
            (&[Extended][..], Withdrawn, false),
            (&[Extended, Unconfirmed], Withdrawn, false),
            (&[Extended, Missing], Withdrawn, true),
            (&[Withdrawn], Extended, false),
            (&[Withdrawn, Missing], Extended, false),
            (&[Sent, Withdrawn], Granted, false),
            (&[RepairQueued(Need::Lock)], RepairQueued(Need::Lock), false),
            (&[RepairQueued(Need::Extension)], RepairQueued(Need::Lock), true),
            (&[RepairQueued(Need::Lock), RepairEnded(Need::Lock)], RepairQueued(Need::Lock), true),
        ] {
            let lock_state = after(before);
            assert_eq!(lock_state.apply_at(1, event), is_accepted, "{event:?} after {before:?}");
            assert!(lock_state.apply_at(0, Sent) && lock_state.apply_at(0, event));
        }
    }

    #[test]
    fn an_answer_needs_a_command_and_a_release_needs_the_end_of_the_lock() {
        let lock_state = after(&[]);
        for event in [Answered, Granted, RepairEnded(Need::Lock), Released] {
            assert!(!lock_state.at(1).is_legal(event, &lock_state.status()), "{event:?}");
        }
    }

    #[test]
    fn the_last_answer_says_whether_a_master_has_the_lock() {
        for (yes, no) in [(Granted, Unconfirmed), (Found, Missing), (Extended, Missing)] {
            assert!(after(&[Sent, no, yes]).at(1).has_lock() && !after(&[Sent, yes, no]).at(1).has_lock());
        }
    }

    #[test]
    fn a_master_may_have_what_was_sent_there_or_may_have_been() {
        let lock_state = after(&[Sent, Sent, Answered]);
        let states = [0, 1, 2].map(|master| (lock_state.at(master).is_untouched, lock_state.at(master).unanswered));
        assert_eq!(states, [(true, 0), (false, 1), (true, 0)]);
        assert!(!LockState::of_key(Vec::new(), Vec::new(), Arc::default()).at(0).is_untouched);
    }

    #[test]
    fn what_was_sent_to_one_pool_says_nothing_about_the_masters_of_another() {
        let lock_state = Arc::new(LockState::new(Vec::new(), b"key".to_vec(), Arc::default()).in_pool(PoolId(1)));
        assert!(
            lock_state.seen_from(PoolId(1)).at(0).is_untouched && !lock_state.seen_from(PoolId(2)).at(0).is_untouched
        );
        assert!(lock_state.seen_from(PoolId(2)).is(&lock_state));
    }

    #[test]
    fn a_release_that_finds_nothing_shows_a_loss_unless_another_may_have_deleted_that_resource() {
        use DeleteResult::{Absent, Found, NotExecuted, Unknown};
        // The first result is that of resource 0. `None` stands for a release that is still on its way.
        for (first, resource, second, expected) in [
            (Found, 1, Some(Found), Ownership::Held),
            (Found, 0, Some(Found), Ownership::Unknown),
            (Absent, 0, Some(Found), Ownership::Unknown),
            (Absent, 0, Some(Unknown), Ownership::Unknown),
            (Absent, 0, None, Ownership::Unknown),
            (Absent, 0, Some(NotExecuted), Ownership::Lost),
            (Absent, 1, Some(Found), Ownership::Lost),
            (Absent, 1, Some(Unknown), Ownership::Lost),
            (Absent, 1, None, Ownership::Lost),
        ] {
            let lock_state = LockState::of_key(vec![b"a".to_vec(), b"b".to_vec()], Vec::new(), Arc::default());
            lock_state.begin_delete(0, resource);
            lock_state.begin_delete(0, 0);
            lock_state.end_delete(0, 0, first);
            if let Some(result) = second {
                lock_state.end_delete(0, resource, result);
            }
            assert_eq!(lock_state.ownership(1, 1), expected, "{first:?} {resource} {second:?}");
        }
    }

    #[test]
    fn a_read_decides_unless_a_release_may_have_come_first_or_a_replica_has_answered() {
        for (is_deleting, has_it, is_demoted, expected) in [
            (false, true, false, Ownership::Held),
            (false, false, false, Ownership::Lost),
            (true, true, false, Ownership::Held),
            (true, false, false, Ownership::Unknown),
            (false, true, true, Ownership::Unknown),
        ] {
            let lock_state = LockState::of_key(vec![b"a".to_vec()], Vec::new(), Arc::default());
            if is_deleting {
                lock_state.begin_delete(0, 0);
            }
            lock_state.record_read(0, has_it);
            if is_demoted {
                lock_state.apply_at(0, Demoted);
            }
            assert_eq!(lock_state.ownership(1, 1), expected, "{is_deleting} {has_it} {is_demoted}");
        }
    }

    #[test]
    fn a_caller_may_use_one_key_for_several_locks() {
        let lock_state = |key: &str, resources: &[&str]| {
            let resources = resources.iter().map(|resource| resource.as_bytes().to_vec()).collect();
            LockState::new(resources, key.into(), Arc::default())
        };
        let ours = lock_state("key", &["a", "b"]);
        assert!(ours.is(&lock_state("key", &["a", "b"])) && ours.overlaps(&lock_state("key", &["b", "c"])));
        assert!(!ours.is(&lock_state("key", &["b", "c"])) && !ours.overlaps(&lock_state("key", &["c"])));
        assert!(!ours.is(&lock_state("other", &["a", "b"])) && !ours.overlaps(&lock_state("other", &["a", "b"])));
    }

    #[test]
    fn no_master_is_asked_for_a_lock_that_is_released_or_lost() {
        let lock_state = after(&[Withdrawn]);
        for (event, is_releasing) in
            [(LockEvent::Lost, false), (LockEvent::ReleaseBegun, true), (LockEvent::Lost, true)]
        {
            lock_state.apply(event);
            assert!(!lock_state.apply_at(0, Sent));
            assert_eq!(
                (lock_state.status().is_releasing(), lock_state.status().has_withdrawal),
                (is_releasing, !is_releasing)
            );
        }
    }

    #[test]
    fn an_extension_never_shortens_the_validity() {
        let (lock_state, at) = (after(&[]), |seconds| Instant::from_zero(Duration::from_secs(seconds)));
        for (event, confirmed_at, until) in [
            (LockEvent::Confirmed(at(1), at(10)), 1, 10),
            (LockEvent::Extended(at(5)), 1, 10),
            (LockEvent::Confirmed(at(2), at(5)), 2, 10),
            (LockEvent::Extended(at(20)), 2, 20),
        ] {
            lock_state.apply(event);
            assert_eq!(
                (lock_state.status().confirmed_at, lock_state.status().until),
                (at(confirmed_at), Some(at(until)))
            );
        }
    }

    #[test]
    fn other_sessions_are_woken_by_the_answer_to_a_release() {
        let lock_state = after(&[]);
        lock_state.apply(LockEvent::ReleaseBegun);
        let mut progress = lock_state.release_progress().boxed();
        assert_eq!((&mut progress).now_or_never(), None);
        lock_state.apply_at(1, Released);
        assert_eq!(progress.now_or_never(), Some(()));
    }
}
