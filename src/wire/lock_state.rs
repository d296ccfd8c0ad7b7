//! The lock that one attempt asks for, and what is known about it at each master.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::clock::Instant;
use crate::runtime::lock;
use crate::wire::mode::Mode;
use crate::wire::receipt::Receipt;
use crate::wire::script::{CompareAndDelete, UnlockScript};

/// The lock that one attempt asks for, and what is needed to release it. All sessions that work on this lock share it.
#[derive(Debug)]
pub struct LockState {
    /// The resources, one or several that are locked together: the keys in Redis.
    pub resources: Vec<Vec<u8>>,
    /// The value of each of them, which proves who holds the lock.
    pub key: Vec<u8>,
    /// Who has made the key.
    pub origin: KeyOrigin,
    /// How it is held.
    pub mode: Mode,
    /// The script that releases it.
    pub script: Arc<UnlockScript>,
    /// The pool of the masters that `state` is about, if that is known.
    pool: Option<PoolId>,
    state: Mutex<State>,
    release_progress: Notify,
}

/// Who has made a key, which decides what it proves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyOrigin {
    /// The engine has drawn it, or the caller names a lock by it. A master that has the key has this lock.
    Unique,
    /// An overridden `get_unique_id` has made it, so other clients may use it, too. Only a grant shows that the key on
    /// a master belongs to this lock, and each grant allows one release within the validity.
    Custom {
        /// Until when the grants of its round are sure to last.
        expires_at: Instant,
    },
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
    /// When the round began that asks for it, if it is a lease. Other locks need no [witnesses](MasterState::is_witness).
    pub leased_at: Option<Instant>,
    /// For how many milliseconds a release leaves the name taken, which is the rest of `min_hold`.
    pub min_hold_left_ms: u64,
    /// The receipt that a release writes, as long as its holder waits for the result.
    pub receipt: Option<Receipt>,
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
    /// The round that asks for it as a lease begins now.
    Leased(Instant),
    /// It is valid at least until then.
    Extended(Instant),
    /// A quorum has lost it, perhaps because another process has released it.
    Lost,
    /// From now on, a release leaves it on the masters for this many milliseconds.
    MinHoldLeft(u64),
    /// Its holder has let go, and will release it after a read. No extension that has begun is sent any more.
    LetGo,
    /// Its releases write this receipt from now on, unless they have one already.
    ReceiptWanted(Receipt),
    /// The holder knows the result, so its releases write no receipt any more.
    ReceiptDiscarded,
    /// Its release begins.
    ReleaseBegun,
    /// Its key is about to be used for another lock: no release of this one may be sent any more.
    Superseded,
}

/// What is known about a lock at one master.
#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct MasterState {
    /// The master cannot have the lock, since it was never sent there.
    pub is_untouched: bool,
    /// How many commands that take the lock have no answer yet, in all sessions.
    pub unanswered: usize,
    /// A release was sent for which no caller waits in its own session.
    pub is_release_sent: bool,
    /// How many resources the releases of all sessions have deleted there.
    pub deleted: usize,
    /// How many commands that release it are on their way there, in all sessions.
    pub open_releases: usize,
    /// Such a command has deleted a resource, or may have done so.
    pub may_be_deleted: bool,
    /// A read or the releases have shown that one of the resources was gone before them.
    pub is_gone: bool,
    /// The master is known to have had the lock without a gap, since a moment at which no other client can have held
    /// it. Only such masters show at the release that the lock was held all the time: a late `SET` or a backfill can
    /// give a master the lock after another client has come and gone.
    pub is_witness: bool,
    /// It was a witness, and still had the lock after the holder had let go.
    pub is_kept: bool,
    /// Its grant was read, and no release has followed it.
    has_grant: bool,
    /// Until when it is sure to keep the lock, if it has confirmed an extension or a repair.
    extended_until: Option<Instant>,
    /// How often it was found without the lock, or was sent the lock. While this stays the same, there is no gap.
    gaps: usize,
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
    /// The master has replied to such a command with a grant, whether or not that counts as a vote.
    GrantRead,
    /// The master keeps what it has granted until then, at least.
    GrantExtended(Instant),
    /// The master has replied that it does not have the lock.
    GrantLost,
    /// The master has granted the lock. Refused after `Withdrawn`.
    Granted,
    /// The master has become a [witness](MasterState::is_witness). Refused after `Withdrawn`.
    Witnessed,
    /// The master has extended the lock, and the holder is to rely on that. Refused after `Withdrawn`.
    Extended,
    /// A release that the holder did not ask for is about to be sent. Refused after `Extended`.
    Withdrawn,
    /// A repair has found the lock there, or has put it there.
    Found,
    /// The master has not confirmed an extension.
    Unconfirmed,
    /// A read has found the lock there after the holder had let go.
    Kept,
    /// The master has lost the lock, so the holder no longer relies on it there.
    Missing,
    /// A repair is to make the master get or keep the lock. Refused if there is such a repair already.
    RepairQueued(Need),
    /// That repair has ended.
    RepairEnded(Need),
    /// The release is sent, perhaps for a caller in another session.
    ReleaseSent,
    /// The master has confirmed the release.
    Released,
}

/// How a command that releases one resource has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeleteResult {
    /// It has found the lock.
    Found,
    /// The lock was not there.
    Absent,
    /// The master has not carried it out.
    NotExecuted,
    /// It has got no answer, but may have been carried out.
    Unknown,
}

/// What the releases of all sessions have shown about one resource at one master.
#[derive(Debug, Default)]
struct Deletion {
    open: usize,
    was_found: bool,
    was_absent: bool,
    is_in_doubt: bool,
}

#[derive(Debug, Default)]
struct State {
    status: Status,
    masters: Vec<MasterState>,
    /// The state of a master before its first event.
    initial: MasterState,
    /// By master and resource.
    deletions: HashMap<(usize, Vec<u8>), Deletion>,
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

    /// Whether it was granted, and is neither released nor lost.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.until.is_some() && !self.is_over()
    }

    /// Whether masters may still get it or keep it longer: it is not over, and its holder has not let go.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        !self.is_over() && self.releases == 0
    }

    /// Whether its release has begun.
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        self.phase == Phase::Releasing
    }

    fn apply(&mut self, event: LockEvent) {
        match event {
            LockEvent::Confirmed(now, until) => (self.confirmed_at, self.until) = (now, self.until.max(Some(until))),
            LockEvent::Extended(until) => self.until = self.until.max(Some(until)),
            LockEvent::Leased(now) => self.leased_at = Some(now),
            LockEvent::Lost => self.phase = self.phase.max(Phase::Lost),
            LockEvent::LetGo => self.releases += 1,
            LockEvent::ReceiptWanted(receipt) => self.receipt = self.receipt.or(Some(receipt)),
            LockEvent::ReceiptDiscarded => self.receipt = None,
            LockEvent::ReleaseBegun => {
                self.phase = Phase::Releasing;
                self.has_withdrawal = false;
                self.releases += 1;
            }
            LockEvent::MinHoldLeft(ms) => self.min_hold_left_ms = ms,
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

    /// Whether a release that the holder did not ask for is on its way there.
    #[must_use]
    pub fn is_withdrawn(&self) -> bool {
        self.decision == Some(Decision::Withdrawn)
    }

    /// Whether the holder relies on the lock there, so that only its own release may be sent.
    #[must_use]
    pub fn is_counted(&self) -> bool {
        self.decision == Some(Decision::Counted)
    }

    /// Whether it is known to have had all `resources` of the lock until the holder let go.
    #[must_use]
    pub fn has_kept(&self, resources: usize) -> bool {
        self.is_kept || self.is_witness && self.deleted >= resources
    }

    /// Whether it has kept the lock, or is a witness of which nothing shows that it had lost one of the `resources`.
    #[must_use]
    pub fn may_have_kept(&self, resources: usize) -> bool {
        self.has_kept(resources) || self.is_witness && !self.is_gone
    }

    /// Whether the event can happen now. If not, the engine has a bug.
    fn is_legal(&self, event: MasterEvent, status: &Status) -> bool {
        match event {
            MasterEvent::Answered => self.unanswered > 0,
            MasterEvent::Granted => !self.is_untouched,
            MasterEvent::RepairEnded(need) => self.queued_repairs[need as usize],
            MasterEvent::ReleaseSent | MasterEvent::Released => status.is_over(),
            _ => true,
        }
    }

    const fn record_gap(&mut self) {
        self.is_witness = false;
        self.gaps += 1;
    }

    fn transition(&mut self, event: MasterEvent, status: &mut Status) -> bool {
        debug_assert!(self.is_legal(event, status), "{event:?} in {self:?}, {status:?}");
        match event {
            MasterEvent::Sent if !status.is_wanted() => return false,
            MasterEvent::Sent => {
                self.is_untouched = false;
                self.unanswered += 1;
                self.record_gap();
            }
            MasterEvent::Answered => self.unanswered -= 1,
            MasterEvent::GrantRead => self.has_grant = true,
            MasterEvent::GrantExtended(until) => self.extended_until = self.extended_until.max(Some(until)),
            MasterEvent::GrantLost => self.has_grant = false,
            MasterEvent::Granted | MasterEvent::Witnessed if self.is_withdrawn() => return false,
            MasterEvent::Witnessed => self.is_witness = true,
            MasterEvent::Kept => self.is_kept |= self.is_witness,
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
                self.record_gap();
                self.presence = Presence::Unknown;
                self.decision.take_if(|decision| *decision == Decision::Counted);
            }
            MasterEvent::RepairQueued(need) => {
                return !std::mem::replace(&mut self.queued_repairs[need as usize], true);
            }
            MasterEvent::RepairEnded(need) => self.queued_repairs[need as usize] = false,
            MasterEvent::ReleaseSent => self.is_release_sent = true,
            MasterEvent::Released => self.presence = Presence::Released,
        }
        true
    }
}

/// One round that asks all masters whether they have a lock. If a quorum of witnesses confirms it, no other client can
/// have held it before that round. Then each master that had the lock already, and has kept it, becomes a witness.
#[derive(Debug)]
pub struct Check {
    before: Vec<MasterState>,
    confirmed: Vec<usize>,
}

impl Check {
    /// Begins a check, before anything is sent to the `masters`.
    #[must_use]
    pub fn new(lock_state: &LockState, masters: usize) -> Self {
        Self { before: (0..masters).map(|master| lock_state.at(master)).collect(), confirmed: Vec::new() }
    }

    /// Records that a master has said that it has the lock. Returns whether a quorum of witnesses has done so.
    pub fn confirm(&mut self, lock_state: &LockState, master: usize, quorum: usize) -> bool {
        self.confirmed.push(master);
        let is_proven = self.is_proven(lock_state, quorum);
        if is_proven {
            self.confirmed.iter().for_each(|&master| self.make_witness(lock_state, master));
        }
        is_proven
    }

    /// Whether a quorum of witnesses has said that it has the lock.
    #[must_use]
    pub fn is_proven(&self, lock_state: &LockState, quorum: usize) -> bool {
        self.confirmed.iter().filter(|&&master| lock_state.at(master).is_witness).count() >= quorum
    }

    /// Makes a master a witness, if it has had the lock since before the check. A quorum must have confirmed the lock.
    pub fn make_witness(&self, lock_state: &LockState, master: usize) {
        let mut state = lock(&lock_state.state);
        let (before, (at, status)) = (self.before[master], state.master(master));
        if before.has_lock() && before.gaps == at.gaps {
            at.transition(MasterEvent::Witnessed, status);
        }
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

    /// The same lock, as if only its key were known. If a custom key is held, each master is taken to have granted it.
    #[must_use]
    pub fn by_key(&self) -> Arc<Self> {
        let mut named = Self::of_key(self.resources.clone(), self.key.clone(), Arc::clone(&self.script));
        if let KeyOrigin::Custom { expires_at } = self.origin {
            let status = self.status();
            named.origin = KeyOrigin::Custom { expires_at: status.until.unwrap_or(expires_at) };
            lock(&named.state).initial.has_grant = status.is_held();
        }
        Arc::new(named)
    }

    /// A lock if only the key is known. Any master may have the lock.
    #[must_use]
    pub fn of_key(resources: Vec<Vec<u8>>, key: Vec<u8>, script: Arc<UnlockScript>) -> Self {
        let initial = MasterState { is_witness: true, ..MasterState::default() };
        let state = Mutex::new(State { initial, ..State::default() });
        let (mode, origin) = (Mode::of(&key), KeyOrigin::Unique);
        Self { resources, key, origin, mode, script, pool: None, state, release_progress: Notify::new() }
    }

    /// Records that another pool releases it, so that it allows no further release.
    pub fn give_up_grants(&self) {
        self.apply(LockEvent::ReleaseBegun);
        self.apply(LockEvent::Superseded);
    }

    /// Whether a caller has named it by its key, so that nothing is known about its round.
    #[must_use]
    pub const fn is_named_by_key(&self) -> bool {
        self.pool.is_none()
    }

    /// Whether its key is [custom](KeyOrigin::Custom).
    #[must_use]
    pub fn has_custom_key(&self) -> bool {
        self.origin != KeyOrigin::Unique
    }

    /// Whether its key, if this master has it, belongs to this lock. If not, it is neither counted nor released there.
    #[must_use]
    pub fn owns_key_at(&self, master: usize, now: Instant) -> bool {
        let has_grant = || self.at(master).has_grant && !self.may_be_replaced_at(master, now);
        !self.status().is_superseded && (!self.has_custom_key() || has_grant())
    }

    /// Whether a release has something to delete at this master, now or after the answer to a `SET`.
    #[must_use]
    pub fn needs_release(&self, master: usize, now: Instant) -> bool {
        let at = self.at(master);
        !at.is_untouched && (!self.has_custom_key() || at.unanswered > 0 || self.owns_key_at(master, now))
    }

    /// Whether it may have expired and another client may hold the same key. Then no release is sent.
    #[must_use]
    pub fn may_be_replaced(&self, now: Instant) -> bool {
        matches!(self.origin, KeyOrigin::Custom { expires_at } if now >= self.status().until.unwrap_or(expires_at))
    }

    /// Whether that is so at this master, which may have missed an extension.
    #[must_use]
    pub fn may_be_replaced_at(&self, master: usize, now: Instant) -> bool {
        let KeyOrigin::Custom { expires_at } = self.origin else { return false };
        now >= expires_at && self.at(master).extended_until.is_none_or(|until| now >= until)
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

    /// The command that releases one of its resources, for callers that cannot react to a `NOSCRIPT`.
    #[must_use]
    pub fn release_command(&self, way: CompareAndDelete, resource: &[u8]) -> redis::Cmd {
        let own = self.mode.release(resource, &self.key, self.status().min_hold_left_ms);
        own.unwrap_or_else(|| way.release_in_full(&self.script, resource, &self.key))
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
        if matches!(event, MasterEvent::ReleaseSent | MasterEvent::Released) {
            self.release_progress.notify_waiters();
        }
        is_accepted
    }

    /// Records that a command that releases `resource` is about to be sent to a master. Returns `false` if it must not
    /// be sent, since the key is custom and no grant is left to release.
    pub fn begin_delete(&self, master: usize, resource: &[u8]) -> bool {
        let mut state = lock(&self.state);
        if !std::mem::take(&mut state.master(master).0.has_grant) && self.has_custom_key() {
            return false;
        }
        state.deletions.entry((master, resource.to_vec())).or_default().open += 1;
        state.master(master).0.open_releases += 1;
        true
    }

    /// Records how that command has ended.
    ///
    /// Each resource counts by itself: neither a failure nor a second find of one may hide the loss of another. A
    /// release that finds nothing shows a loss only if no other release of that resource can have deleted it.
    pub fn end_delete(&self, master: usize, resource: &[u8], result: DeleteResult) {
        let mut state = lock(&self.state);
        let deletion = state.deletions.entry((master, resource.to_vec())).or_default();
        let is_first_find = result == DeleteResult::Found && !deletion.was_found;
        deletion.open -= 1;
        deletion.was_found |= result == DeleteResult::Found;
        deletion.was_absent |= result == DeleteResult::Absent;
        deletion.is_in_doubt |= result == DeleteResult::Unknown;
        let may_be_deleted = deletion.was_found || deletion.is_in_doubt;
        let is_gone = deletion.was_absent && deletion.open == 0 && !may_be_deleted;
        let (at, _) = state.master(master);
        at.open_releases -= 1;
        at.has_grant |= result == DeleteResult::NotExecuted;
        at.deleted += usize::from(is_first_find);
        at.may_be_deleted |= may_be_deleted;
        at.is_gone |= is_gone;
        drop(state);
        self.release_progress.notify_waiters();
    }

    /// Whether a master has a lease, but needs a [`Check`] to become its witness.
    #[must_use]
    pub fn needs_check(&self, master: usize) -> bool {
        let at = self.at(master);
        self.status().leased_at.is_some() && at.has_lock() && !at.is_witness
    }

    /// Waits until any session sends a release or gets a confirmation of one.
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
        for event in [Answered, Granted, RepairEnded(Need::Lock), ReleaseSent, Released] {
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
    fn a_resource_that_two_releases_find_does_not_stand_for_another() {
        let lock_state = LockState::of_key(vec![b"a".to_vec(), b"b".to_vec()], Vec::new(), Arc::default());
        for (resource, has_kept) in [(b"a", false), (b"a", false), (b"b", true)] {
            lock_state.begin_delete(0, resource);
            lock_state.end_delete(0, resource, DeleteResult::Found);
            assert_eq!(lock_state.at(0).has_kept(2), has_kept);
        }
    }

    #[test]
    fn a_release_that_finds_nothing_shows_a_loss_unless_another_may_have_deleted_that_resource() {
        use DeleteResult::{Absent, Found, NotExecuted, Unknown};
        for (resource, result, is_gone) in [
            (b"a", Some(Found), false),
            (b"a", Some(Unknown), false),
            (b"a", None, false),
            (b"a", Some(NotExecuted), true),
            (b"b", Some(Found), true),
            (b"b", Some(Unknown), true),
            (b"b", None, true),
        ] {
            let lock_state = LockState::of_key(vec![b"a".to_vec(), b"b".to_vec()], Vec::new(), Arc::default());
            lock_state.begin_delete(0, resource);
            lock_state.begin_delete(0, b"a");
            lock_state.end_delete(0, b"a", Absent);
            result.inspect(|&result| lock_state.end_delete(0, resource, result));
            assert_eq!(lock_state.at(0).may_have_kept(2), !is_gone, "{resource:?} {result:?}");
        }
    }

    #[test]
    fn only_witnesses_that_confirm_the_lock_prove_another_one() {
        for (confirming, had_it, is_witness) in
            [(&[0, 1, 2][..], true, true), (&[0, 2], true, false), (&[0, 1, 2], false, false)]
        {
            let lock_state = after(&[Witnessed]);
            assert!(
                lock_state.apply_at(0, Witnessed) && lock_state.apply_at(2, if had_it { Found } else { Unconfirmed })
            );
            let mut check = Check::new(&lock_state, 3);
            for &master in confirming {
                check.confirm(&lock_state, master, 2);
            }
            assert_eq!(lock_state.at(2).is_witness, is_witness, "{confirming:?}");
        }
    }

    #[test]
    fn only_a_lease_needs_a_check_of_a_master_that_has_got_it_late() {
        for (events, is_late) in [(&[Found][..], true), (&[Found, Witnessed], false), (&[Sent], false)] {
            let lock_state = after(events);
            assert!(!lock_state.needs_check(1));
            lock_state.apply(LockEvent::Leased(Instant::default()));
            assert_eq!(lock_state.needs_check(1), is_late, "{events:?}");
        }
    }

    #[test]
    fn a_late_answer_to_a_check_proves_nothing_about_a_lock_that_was_put_back_meanwhile() {
        for gap in [Missing, Sent] {
            let lock_state = after(&[Witnessed]);
            assert!(lock_state.apply_at(0, Witnessed) && lock_state.apply_at(2, Found));
            let mut check = Check::new(&lock_state, 3);
            let mut confirm = |master| check.confirm(&lock_state, master, 2);
            confirm(2);
            confirm(0);
            assert!(lock_state.apply_at(2, gap) && lock_state.apply_at(2, Found));
            confirm(1);
            assert!(!lock_state.at(2).is_witness, "{gap:?}");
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
    fn other_sessions_are_woken_by_each_step_of_a_release() {
        let lock_state = after(&[]);
        lock_state.apply(LockEvent::ReleaseBegun);
        for (event, is_released) in [(ReleaseSent, false), (Released, true)] {
            let mut progress = lock_state.release_progress().boxed();
            assert_eq!((&mut progress).now_or_never(), None);
            lock_state.apply_at(1, event);
            assert_eq!(progress.now_or_never(), Some(()));
            assert_eq!((lock_state.at(1).is_release_sent, lock_state.at(1).is_released()), (true, is_released));
        }
    }
}
