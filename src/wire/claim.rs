//! The lock that one attempt asks for, and what is known about it at each master.

use std::sync::{Arc, Mutex};

use crate::clock::Instant;
use crate::runtime::lock;
use crate::wire::script::UnlockScript;

/// The lock that one attempt asks for, and what is needed to release it. All sessions that work on this lock share it.
#[derive(Debug)]
pub struct Claim {
    /// The resources, one or several that are locked together: the keys in Redis.
    pub resources: Vec<Vec<u8>>,
    /// The value of each of them, which proves who holds the lock.
    pub key: Vec<u8>,
    /// The script that releases it.
    pub script: Arc<UnlockScript>,
    /// Whether all commands that take the lock are known, since this claim was made for the attempt that sends them.
    knows_commands: bool,
    /// The pool of the masters that `state` is about, if that is known.
    pool: Option<PoolId>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The release has begun. No command that takes the lock is sent any more.
    has_release_begun: bool,
    /// A quorum of masters has lost it. No further master gets it.
    is_lost: bool,
    /// The key is in use for another lock. Nothing is done for this one any more.
    is_superseded: bool,
    /// When its validity ends, once it is granted.
    until: Option<Instant>,
    /// When a quorum last said that it has the lock.
    confirmed_at: Instant,
    each: Vec<AtMaster>,
}

/// Tells the masters of one pool from those of another.
pub type PoolId = usize;

/// What is known about a claim at one master.
#[derive(Debug, Clone, Copy, Default)]
struct AtMaster {
    /// A command that takes the lock was sent to the master.
    was_sent: bool,
    /// How many of these commands have no answer yet.
    unanswered: usize,
    decision: Option<Decision>,
    presence: Presence,
    /// There is already a debt for this master to get the lock, or to keep it.
    is_owed: bool,
    /// The release was sent by the session that settles debts.
    is_release_sent: bool,
}

/// What a master's last answer says about a claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Presence {
    #[default]
    Unknown,
    There,
    Released,
}

/// A connection that is given up sends the release of each claim that has no answer on it. Before that, an extension
/// over another connection may find the lock at the same master, and count it for its quorum. Whichever comes first
/// excludes the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// An extension has found the lock there. The holder relies on it, so that only the holder releases it.
    Counted,
    /// The release is on its way. The holder cannot rely on this master any more, whatever it answers.
    Withdrawn,
}

/// The first resource, for logs. The key is a secret.
impl std::fmt::Display for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some((first, others)) = self.resources.split_first() else { return Ok(()) };
        write!(f, "{:?}", String::from_utf8_lossy(first.get(..200).unwrap_or(first)))?;
        if others.is_empty() { Ok(()) } else { write!(f, " and {} more", others.len()) }
    }
}

impl State {
    fn of(&mut self, master: usize) -> &mut AtMaster {
        if self.each.len() <= master {
            self.each.resize(master + 1, AtMaster::default());
        }
        &mut self.each[master]
    }
}

impl Claim {
    /// A claim that was not sent to any master yet.
    #[must_use]
    pub fn new(resources: Vec<Vec<u8>>, key: Vec<u8>, script: Arc<UnlockScript>) -> Self {
        Self { resources, key, script, knows_commands: true, pool: None, state: Mutex::default() }
    }

    /// The same claim, to be sent only to the masters of this pool.
    #[must_use]
    pub fn in_pool(self, pool: PoolId) -> Self {
        Self { pool: Some(pool), ..self }
    }

    /// What is known about this claim at the masters of this pool. If it was sent to another pool, that is only the
    /// key: the caller may have changed its list of masters.
    #[must_use]
    pub fn seen_from(self: &Arc<Self>, pool: PoolId) -> Arc<Self> {
        if self.pool.is_none_or(|own| own == pool) {
            return Arc::clone(self);
        }
        Arc::new(Self::of_key(self.resources.clone(), self.key.clone(), Arc::clone(&self.script)))
    }

    /// A claim if only the key is known. Any master may have the lock.
    #[must_use]
    pub fn of_key(resources: Vec<Vec<u8>>, key: Vec<u8>, script: Arc<UnlockScript>) -> Self {
        Self { knows_commands: false, ..Self::new(resources, key, script) }
    }

    /// Whether both are the same lock. The key alone does not say it: a caller may use one key for all its locks.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        // There may be thousands of names, so they are compared last.
        std::ptr::eq(self, other) || self.key == other.key && self.resources == other.resources
    }

    /// Whether the release of one would also release a resource of the other.
    #[must_use]
    pub fn meets(&self, other: &Self) -> bool {
        self.key == other.key && self.resources.iter().any(|resource| other.resources.contains(resource))
    }

    fn at_master<T>(&self, master: usize, look: impl FnOnce(&mut AtMaster) -> T) -> T {
        look(lock(&self.state).of(master))
    }

    /// Decides this for a master, unless something was decided before. Returns whether `decision` is what holds.
    pub fn decide(&self, master: usize, decision: Decision) -> bool {
        self.at_master(master, |at_master| *at_master.decision.get_or_insert(decision) == decision)
    }

    /// Whether a release that the holder did not ask for is on its way to this master.
    #[must_use]
    pub fn is_withdrawn_at(&self, master: usize) -> bool {
        self.at_master(master, |at_master| at_master.decision == Some(Decision::Withdrawn))
    }

    /// Whether this is so for any master, and the lock is not released.
    #[must_use]
    pub fn is_withdrawn(&self) -> bool {
        let state = lock(&self.state);
        !state.has_release_begun && state.each.iter().any(|at_master| at_master.decision == Some(Decision::Withdrawn))
    }

    /// Notes that this master has lost the lock, and is about to get it again.
    pub fn lost_at(&self, master: usize) {
        self.at_master(master, |at_master| {
            at_master.presence = Presence::Unknown;
            at_master.decision = at_master.decision.filter(|&decision| decision == Decision::Withdrawn);
        });
    }

    /// Notes that a command that takes the lock is about to be sent to this master. Returns `false` if it must not be
    /// sent, since the release has begun.
    pub fn sent_to(&self, master: usize) -> bool {
        let mut state = lock(&self.state);
        if state.has_release_begun || state.is_lost {
            return false;
        }
        let at_master = state.of(master);
        at_master.was_sent = true;
        at_master.unanswered += 1;
        true
    }

    /// Notes that the release begins: from now on, no command that takes the lock is sent.
    pub fn begin_release(&self) {
        lock(&self.state).has_release_begun = true;
    }

    /// Notes that a quorum of masters has lost it, perhaps because another process has released it.
    pub fn lose(&self) {
        lock(&self.state).is_lost = true;
    }

    /// Whether it is released or lost, so that no further master gets it.
    #[must_use]
    pub fn is_over(&self) -> bool {
        let state = lock(&self.state);
        state.has_release_begun || state.is_lost
    }

    /// Whether its release has begun.
    #[must_use]
    pub fn has_release_begun(&self) -> bool {
        lock(&self.state).has_release_begun
    }

    /// Notes that a quorum has the lock now, and until when it is valid at least.
    pub fn confirm(&self, now: Instant, until: Instant) {
        let mut state = lock(&self.state);
        (state.confirmed_at, state.until) = (now, state.until.max(Some(until)));
    }

    /// When a quorum last said that it has the lock.
    #[must_use]
    pub fn confirmed_at(&self) -> Instant {
        lock(&self.state).confirmed_at
    }

    /// Moves the end of its validity to `until`, if that is later.
    pub fn extend_until(&self, until: Instant) {
        let mut state = lock(&self.state);
        state.until = state.until.max(Some(until));
    }

    /// When its validity ends, if it is granted and that is known.
    #[must_use]
    pub fn until(&self) -> Option<Instant> {
        lock(&self.state).until
    }

    /// Notes that its key is about to be used for another lock: no release of this one may be sent any more.
    pub fn supersede(&self) {
        lock(&self.state).is_superseded = true;
    }

    /// Whether its key is in use for another lock.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        lock(&self.state).is_superseded
    }

    /// Notes a debt: this master is to get the lock, or to keep it. Returns `false` if there is one already.
    pub fn owe(&self, master: usize) -> bool {
        self.at_master(master, |at_master| !std::mem::replace(&mut at_master.is_owed, true))
    }

    /// Notes that this debt is gone.
    pub fn stop_owing(&self, master: usize) {
        self.at_master(master, |at_master| at_master.is_owed = false);
    }

    /// Notes that it is not known any more whether this master has the lock.
    pub fn note_unknown(&self, master: usize) {
        self.at_master(master, |at_master| at_master.presence = Presence::Unknown);
    }

    /// Notes that this master has granted the lock. Returns `false` if that does not count: the connection was given up
    /// before the answer was read, so the release is on its way.
    pub fn granted_at(&self, master: usize) -> bool {
        self.at_master(master, |at_master| {
            let counts = at_master.decision != Some(Decision::Withdrawn);
            if counts {
                at_master.presence = Presence::There;
            }
            counts
        })
    }

    /// Notes that this master has the lock.
    pub fn note_at(&self, master: usize) {
        self.at_master(master, |at_master| at_master.presence = Presence::There);
    }

    /// Whether this master has the lock, by its last answer.
    #[must_use]
    pub fn is_at(&self, master: usize) -> bool {
        self.presence(master) == Presence::There
    }

    /// Notes that this master has confirmed the release.
    pub fn note_released(&self, master: usize) {
        self.at_master(master, |at_master| at_master.presence = Presence::Released);
    }

    /// Notes that the release is sent to this master now, for a caller in another session.
    pub fn note_release_sent(&self, master: usize) {
        self.at_master(master, |at_master| at_master.is_release_sent = true);
    }

    /// Whether another session has sent the release to this master.
    #[must_use]
    pub fn is_release_sent(&self, master: usize) -> bool {
        self.at_master(master, |at_master| at_master.is_release_sent)
    }

    /// Whether this master has confirmed the release.
    #[must_use]
    pub fn is_released_at(&self, master: usize) -> bool {
        self.presence(master) == Presence::Released
    }

    fn presence(&self, master: usize) -> Presence {
        lock(&self.state).each.get(master).map(|at_master| at_master.presence).unwrap_or_default()
    }

    /// Whether this master cannot have the lock, since it was never sent there.
    #[must_use]
    pub fn cannot_be_at(&self, master: usize) -> bool {
        self.knows_commands && !lock(&self.state).each.get(master).is_some_and(|at_master| at_master.was_sent)
    }

    /// Notes that one of the commands that take the lock was answered, or will not be.
    pub fn settled_at(&self, master: usize) {
        self.at_master(master, |at_master| at_master.unanswered -= 1);
    }

    /// How many commands that take the lock this master has not answered yet, in all sessions.
    #[must_use]
    pub fn unanswered_at(&self, master: usize) -> usize {
        lock(&self.state).each.get(master).map_or(0, |at_master| at_master.unanswered)
    }

    /// Whether there are any such commands.
    #[must_use]
    pub fn is_unanswered_at(&self, master: usize) -> bool {
        self.unanswered_at(master) > 0
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn claim() -> Claim {
        Claim::new(Vec::new(), Vec::new(), Arc::default())
    }

    #[test]
    fn the_first_decision_holds() {
        let claim = claim();
        assert!(claim.decide(2, Decision::Counted));
        assert!(!claim.decide(2, Decision::Withdrawn));
        assert!(claim.decide(1, Decision::Withdrawn));
        assert!(!claim.decide(1, Decision::Counted));
    }

    #[test]
    fn a_lost_lock_is_decided_again_unless_its_release_is_on_its_way() {
        let claim = claim();
        assert!(claim.decide(0, Decision::Counted));
        claim.lost_at(0);
        assert!(claim.decide(0, Decision::Withdrawn));
        claim.lost_at(0);
        assert!(!claim.decide(0, Decision::Counted));
    }

    #[test]
    fn a_master_may_have_what_was_sent_there_or_may_have_been() {
        let claim = claim();
        assert!(claim.sent_to(1));
        claim.settled_at(1);
        assert!(claim.cannot_be_at(0) && !claim.cannot_be_at(1) && claim.cannot_be_at(2));
        assert!(!Claim::of_key(Vec::new(), Vec::new(), Arc::default()).cannot_be_at(0));
    }

    #[test]
    fn what_was_sent_to_one_pool_says_nothing_about_the_masters_of_another() {
        let claim = Arc::new(Claim::new(Vec::new(), b"key".to_vec(), Arc::default()).in_pool(1));
        assert!(claim.seen_from(1).cannot_be_at(0) && !claim.seen_from(2).cannot_be_at(0));
        assert!(claim.seen_from(2).is(&claim));
    }

    #[test]
    fn a_caller_may_use_one_key_for_several_locks() {
        let claim = |key: &str, resources: &[&str]| {
            let resources = resources.iter().map(|resource| resource.as_bytes().to_vec()).collect();
            Claim::new(resources, key.into(), Arc::default())
        };
        let ours = claim("key", &["a", "b"]);
        assert!(ours.is(&claim("key", &["a", "b"])) && ours.meets(&claim("key", &["b", "c"])));
        assert!(!ours.is(&claim("key", &["b", "c"])) && !ours.meets(&claim("key", &["c"])));
        assert!(!ours.is(&claim("other", &["a", "b"])) && !ours.meets(&claim("other", &["a", "b"])));
    }

    #[test]
    fn a_master_with_a_release_on_its_way_does_not_count_until_the_holder_releases_as_well() {
        let claim = claim();
        assert!(claim.granted_at(0) && claim.decide(0, Decision::Counted) && !claim.is_withdrawn());
        assert!(claim.decide(1, Decision::Withdrawn));
        assert!(claim.is_withdrawn() && claim.is_withdrawn_at(1) && !claim.is_withdrawn_at(0));
        assert!(!claim.granted_at(1) && !claim.is_at(1));
        claim.begin_release();
        assert!(!claim.is_withdrawn() && claim.is_withdrawn_at(1));
    }

    #[test]
    fn no_master_is_asked_for_a_lock_that_is_released_or_lost() {
        for end in [Claim::begin_release, Claim::lose] {
            let claim = claim();
            assert!(!claim.is_over() && !claim.has_release_begun() && claim.sent_to(0));
            end(&claim);
            assert!(claim.is_over() && !claim.sent_to(0));
        }
        let lost = claim();
        lost.lose();
        assert!(!lost.has_release_begun(), "its holder still has to release it");
        lost.begin_release();
        assert!(lost.has_release_begun());
    }

    #[test]
    fn the_last_answer_says_whether_a_master_has_the_lock() {
        let claim = claim();
        assert!(!claim.is_at(0) && !claim.is_released_at(0));
        assert!(claim.granted_at(0) && claim.is_at(0) && !claim.is_at(1));
        claim.note_unknown(0);
        assert!(!claim.is_at(0));
        claim.note_at(0);
        assert!(claim.is_at(0));
        claim.lost_at(0);
        assert!(!claim.is_at(0));
        claim.note_released(0);
        assert!(claim.is_released_at(0) && !claim.is_at(0) && !claim.is_released_at(1));
    }

    #[test]
    fn an_extension_never_shortens_the_validity() {
        let (claim, at) = (claim(), |seconds| Instant::from_zero(Duration::from_secs(seconds)));
        assert_eq!(claim.until(), None);
        claim.confirm(at(1), at(10));
        assert_eq!((claim.confirmed_at(), claim.until()), (at(1), Some(at(10))));
        claim.extend_until(at(5));
        claim.confirm(at(2), at(5));
        assert_eq!(claim.until(), Some(at(10)));
        claim.extend_until(at(20));
        assert_eq!(claim.until(), Some(at(20)));
    }

    #[test]
    fn a_master_has_one_debt_at_a_time() {
        let claim = claim();
        assert!(claim.owe(0) && !claim.owe(0) && claim.owe(1));
        claim.stop_owing(0);
        assert!(claim.owe(0) && !claim.owe(1));
    }

    #[test]
    fn other_sessions_learn_what_was_done_with_a_lock() {
        let claim = claim();
        assert!(!claim.is_release_sent(1) && !claim.is_superseded());
        claim.note_release_sent(1);
        claim.supersede();
        assert!(claim.is_release_sent(1) && !claim.is_release_sent(0) && claim.is_superseded());
    }

    #[test]
    fn a_claim_is_unanswered_until_all_commands_are_settled() {
        let claim = claim();
        assert!(!claim.is_unanswered_at(1));
        assert!(claim.sent_to(1));
        assert!(claim.sent_to(1));
        claim.settled_at(1);
        assert!(claim.is_unanswered_at(1) && !claim.is_unanswered_at(0));
        claim.settled_at(1);
        assert!(!claim.is_unanswered_at(1));
    }
}
