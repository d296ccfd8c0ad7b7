//! What masters are still owed when a call has its result: a lock that they do not have yet, or a release that they
//! have not confirmed.
//!
//! A session makes progress only while a caller drives it. So what a call leaves undone is written down here, and one
//! task settles it, in a session of the driver or in that of the event loop.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::Instant;
use crate::master::Master;
use crate::runtime::lock;
use crate::wire::claim::{Claim, LockEvent, MasterEvent};

/// The shortest time between two reads of the answers in sessions that no caller uses. Each read goes through all of
/// these sessions, so all debts share it. A debt waits this long for what a read has found.
pub(super) const READ_INTERVAL: Duration = Duration::from_millis(10);

/// Something that one master is owed.
#[derive(Debug, Clone)]
pub struct Debt {
    /// The lock.
    pub claim: Arc<Claim>,
    /// The index of the master.
    pub master: usize,
    /// What the master is to get.
    pub kind: DebtKind,
    /// Whether this was already sent to the master, so that the caller's own session may still receive the answer.
    pub is_sent: bool,
    /// When the debt ends. By then the master has forgotten the lock by itself, or the holder may no longer rely on it.
    pub until: Instant,
    /// How much longer than that the master keeps the lock, since the clocks may drift apart.
    pub drift: Duration,
}

/// The kind of a debt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DebtKind {
    /// The lock with its fencing token, for the rest of its validity.
    Lock(Option<u64>),
    /// An extension: a master that has the lock keeps it for the rest of its validity.
    Extension,
    /// The release of the lock.
    Release,
}

impl Debt {
    /// Until when the debt exists. A lock is owed for as long as its holder may rely on it.
    pub(super) fn until(&self) -> Instant {
        match self.kind {
            DebtKind::Lock(_) | DebtKind::Extension => self.claim.status().until.unwrap_or(self.until),
            DebtKind::Release => self.until,
        }
    }

    /// How long the master is to keep the lock from now on, in milliseconds.
    pub(super) fn left(&self, now: Instant) -> u64 {
        u64::try_from(self.until().since(now).saturating_add(self.drift).as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether the master should still get the lock, and its vote counts.
    pub(super) fn is_still_needed(&self, now: Instant, master: &Master) -> bool {
        !self.is_settled(now) && master.quarantine().is_none()
    }

    /// Whether this must be done before the process ends: it is a lock that is held, or a release that was not sent.
    fn is_pending(&self) -> bool {
        if self.kind == DebtKind::Release { !self.is_sent } else { !self.claim.status().is_over() }
    }

    pub(super) fn is_settled(&self, now: Instant) -> bool {
        now >= self.until()
            || self.claim.status().is_superseded
            || match self.kind {
                DebtKind::Lock(_) | DebtKind::Extension => {
                    self.claim.status().is_over() || self.claim.at(self.master).has_lock()
                }
                DebtKind::Release => {
                    self.claim.at(self.master).is_released() || self.claim.at(self.master).is_untouched
                }
            }
    }
}

/// Runs the sessions of a process for [`Owed`]. Some of them are driven only while a caller uses them.
pub trait Background: Send + Sync {
    /// Starts a task that runs [`settle`](super::settle::settle), in a session of its own. Returns whether that was
    /// possible.
    fn settle(&self) -> bool;

    /// Has the sessions that no caller uses read what has arrived.
    fn drain(&self);
}

/// The debts of one manager in one process, or in one event loop.
#[derive(Default)]
pub struct Owed {
    ledger: Mutex<Ledger>,
    /// Notifies the task that settles debts of urgent new ones.
    pub(super) news: Notify,
    background: Option<Box<dyn Background>>,
}

#[derive(Default)]
struct Ledger {
    fresh: Vec<(Debt, Unfinished)>,
    /// The unfinished locks by key, and how many [`Unfinished`] each has. A key has one lock, unless the caller uses
    /// its own key for several.
    ///
    /// A lock stays here until its end if a release that its holder did not ask for is on its way to a master. An
    /// extension by key learns from this that it must not rely on that master.
    claims: HashMap<Vec<u8>, Vec<(Arc<Claim>, usize)>>,
    is_worked_on: bool,
    /// The debts that are not finished, by their numbers.
    open: BTreeMap<u64, Debt>,
    drained_at: Instant,
}

/// A lock about which something is still to be done or to be heard. While this exists, a release finds the lock by its
/// key. Otherwise the release could not stop what is still to be done.
pub(super) struct Unfinished {
    claim: Arc<Claim>,
    owed: Weak<Owed>,
    /// When this was written down. The task that settles debts may find it later.
    pub(super) since: Instant,
    /// The number of its debt in the ledger, if it is one.
    number: Option<u64>,
    /// The master that is owed the lock or its extension, if this is such a debt.
    gets: Option<usize>,
}

impl Ledger {
    /// Removes the locks that have ended. Called now and then, since it looks at all of them.
    fn tidy(&mut self, now: Instant) {
        let goes_on =
            |claim: &Claim| !claim.status().is_over() && claim.status().until.is_some_and(|until| now < until);
        self.claims.retain(|_, claims| {
            claims.retain(|(claim, count)| *count > 0 || goes_on(claim));
            !claims.is_empty()
        });
    }
}

impl Unfinished {
    /// Notes that the master has what it was owed.
    pub(super) fn stop_owing(&mut self) {
        if let Some(master) = self.gets.take() {
            self.claim.apply_at(master, MasterEvent::RepairEnded);
        }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.stop_owing();
        let Some(owed) = self.owed.upgrade() else { return };
        let mut ledger = lock(&owed.ledger);
        self.number.and_then(|number| ledger.open.remove(&number));
        let Some(claims) = ledger.claims.get_mut(&self.claim.key) else { return };
        if let Some(place) = claims.iter().position(|(claim, _)| Arc::ptr_eq(claim, &self.claim)) {
            claims[place].1 -= 1;
            if claims[place].1 == 0 && !self.claim.status().has_withdrawal {
                claims.swap_remove(place);
            }
        }
        if claims.is_empty() {
            ledger.claims.remove(&self.claim.key);
        }
    }
}

impl std::fmt::Debug for Owed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Owed").finish_non_exhaustive()
    }
}

impl Owed {
    /// Starts without debts. `background` has them settled in another session.
    #[must_use]
    pub fn new(background: Box<dyn Background>) -> Self {
        Self { background: Some(background), ..Self::default() }
    }

    /// Returns the same lock as another caller knows it, if it is unfinished.
    #[must_use]
    pub fn known(&self, claim: &Claim) -> Option<Arc<Claim>> {
        let ledger = lock(&self.ledger);
        let mut known = ledger.claims.get(&claim.key)?.iter().rev().map(|(known, _)| known);
        known.find(|known| known.is(claim)).map(Arc::clone)
    }

    /// The locks and releases that masters must get before the process ends.
    #[must_use]
    pub fn pending(&self) -> Vec<Debt> {
        lock(&self.ledger).open.values().filter(|debt| debt.is_pending()).cloned().collect()
    }

    /// Whether no thread holds the mutex of the ledger at this moment.
    #[must_use]
    pub fn is_free(&self) -> bool {
        self.ledger.try_lock().is_ok()
    }

    /// Stops all work on earlier locks with this key and a name in common, since another lock is about to use the key.
    pub fn supersede(&self, another: &Claim) {
        let mut ledger = lock(&self.ledger);
        let Some(claims) = ledger.claims.get_mut(&another.key) else { return };
        claims
            .extract_if(.., |(claim, _)| claim.meets(another))
            .for_each(|(claim, _)| claim.apply(LockEvent::Superseded));
        if claims.is_empty() {
            ledger.claims.remove(&another.key);
        }
    }

    /// Keeps the lock in the ledger while the result exists, so that a release finds it by its key.
    pub(super) fn unfinished(self: &Arc<Self>, claim: &Arc<Claim>, now: Instant) -> Unfinished {
        self.unfinished_with(claim, now, None)
    }

    fn unfinished_with(self: &Arc<Self>, claim: &Arc<Claim>, now: Instant, debt: Option<&Debt>) -> Unfinished {
        let mut ledger = lock(&self.ledger);
        if ledger.claims.len() == ledger.claims.capacity() {
            ledger.tidy(now);
        }
        let gets = debt.filter(|debt| debt.kind != DebtKind::Release).map(|debt| debt.master);
        let number = debt.map(|debt| {
            let number = ledger.open.last_key_value().map_or(0, |(last, _)| last + 1);
            ledger.open.insert(number, debt.clone());
            number
        });
        let claims = ledger.claims.entry(claim.key.clone()).or_default();
        match claims.iter_mut().find(|(known, _)| Arc::ptr_eq(known, claim)) {
            Some((_, count)) => *count += 1,
            None => claims.push((Arc::clone(claim), 1)),
        }
        Unfinished { claim: Arc::clone(claim), owed: Arc::downgrade(self), since: now, number, gets }
    }

    /// Writes down debts. Returns whether the caller must start a task in this session that settles them.
    pub(super) fn add(self: &Arc<Self>, mut debts: Vec<Debt>, now: Instant) -> bool {
        // If the master is already owed this lock, one debt is enough: the master gets the lock for the time that is
        // left then.
        debts.retain(|debt| {
            debt.kind == DebtKind::Release || debt.claim.apply_at(debt.master, MasterEvent::RepairQueued)
        });
        if debts.is_empty() {
            return false;
        }
        let unfinished = |debt: &Debt| self.unfinished_with(&debt.claim, now, Some(debt));
        let unfinished: Vec<_> = debts.iter().map(unfinished).collect();
        let is_urgent = debts.iter().any(|debt| !debt.is_sent);
        let mut ledger = lock(&self.ledger);
        ledger.fresh.extend(debts.into_iter().zip(unfinished));
        let is_first = !std::mem::replace(&mut ledger.is_worked_on, true);
        drop(ledger);
        if is_urgent {
            self.news.notify_one();
        }
        match &self.background {
            Some(background) if is_first => {
                if !background.settle() {
                    lock(&self.ledger).is_worked_on = false;
                }
                false
            }
            Some(_) => false,
            None => is_first,
        }
    }

    /// Has the sessions that no caller uses read their answers, unless that was just done.
    pub(super) fn drain(&self, now: Instant) {
        let Some(background) = &self.background else { return };
        let mut ledger = lock(&self.ledger);
        let is_due = now.since(ledger.drained_at) > READ_INTERVAL;
        if is_due {
            ledger.drained_at = now;
        }
        drop(ledger);
        if is_due {
            background.drain();
        }
    }

    pub(super) fn take(&self) -> Vec<(Debt, Unfinished)> {
        std::mem::take(&mut lock(&self.ledger).fresh)
    }

    /// Whether a task settles debts now.
    pub(super) fn is_worked_on(&self) -> bool {
        lock(&self.ledger).is_worked_on
    }
}

/// The task that settles debts. It ends when there are none left, or when it is dropped. Then the next debt starts
/// another one.
pub(super) struct AtWork {
    owed: Arc<Owed>,
    is_over: bool,
}

impl AtWork {
    pub(super) fn new(owed: &Arc<Owed>) -> Self {
        Self { owed: Arc::clone(owed), is_over: false }
    }

    /// Ends the task if there are no new debts.
    pub(super) fn is_over(&mut self) -> bool {
        let mut ledger = lock(&self.owed.ledger);
        self.is_over = ledger.fresh.is_empty();
        ledger.is_worked_on = !self.is_over;
        self.is_over
    }
}

impl Drop for AtWork {
    fn drop(&mut self) {
        if !self.is_over {
            lock(&self.owed.ledger).is_worked_on = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const START: Instant = Instant::from_zero(Duration::from_secs(100));

    fn claim(key: &str) -> Arc<Claim> {
        let claim = Claim::new(vec![b"name".to_vec()], key.as_bytes().to_vec(), Arc::default());
        claim.apply(LockEvent::Confirmed(START, START.after(Duration::from_secs(1))));
        Arc::new(claim)
    }

    #[test]
    fn a_lock_is_known_until_all_is_done() {
        let (owed, claim) = (Arc::new(Owed::default()), claim("key"));
        let (one, another) = (owed.unfinished(&claim, START), owed.unfinished(&claim, START));
        drop(one);
        lock(&owed.ledger).tidy(START.after(Duration::from_secs(2)));
        assert!(owed.known(&claim).is_some());
        drop(another);
        assert!(owed.known(&claim).is_none());
    }

    #[test]
    fn a_lock_stays_known_while_a_release_is_on_its_way_to_a_master() {
        let (owed, claims) = (Arc::new(Owed::default()), ["released", "held"].map(claim));
        for claim in &claims {
            assert!(claim.apply_at(1, MasterEvent::Withdrawn));
            drop(owed.unfinished(claim, START));
            assert!(owed.known(claim).is_some());
        }
        claims[0].apply(LockEvent::ReleaseBegun);
        lock(&owed.ledger).tidy(START);
        assert!(owed.known(&claims[0]).is_none() && owed.known(&claims[1]).is_some());
        lock(&owed.ledger).tidy(START.after(Duration::from_secs(2)));
        assert!(owed.known(&claims[1]).is_none());
    }

    /// Counts what it is asked for.
    #[derive(Default)]
    struct Counting {
        settled: Arc<AtomicUsize>,
        drained: Arc<AtomicUsize>,
        can_settle: bool,
    }

    impl Background for Counting {
        fn settle(&self) -> bool {
            self.settled.fetch_add(1, Ordering::Relaxed);
            self.can_settle
        }

        fn drain(&self) {
            self.drained.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn debt(claim: &Arc<Claim>, kind: DebtKind, is_sent: bool) -> Vec<Debt> {
        let until = START.after(Duration::from_secs(9));
        vec![Debt { claim: Arc::clone(claim), master: 1, kind, is_sent, until, drift: Duration::ZERO }]
    }

    #[test]
    fn only_the_first_debt_needs_a_task() {
        let (owed, claim) = (Arc::new(Owed::default()), claim("key"));
        assert!(owed.add(debt(&claim, DebtKind::Release, true), START));
        assert!(!owed.add(debt(&claim, DebtKind::Release, true), START));
        let mut at_work = AtWork::new(&owed);
        assert!(!at_work.is_over() && owed.is_worked_on());
        assert_eq!(owed.take().len(), 2);
        assert!(at_work.is_over() && !owed.is_worked_on());
        assert!(owed.add(debt(&claim, DebtKind::Release, true), START));
        drop(at_work); // it is over, so the new debt has a task of its own
        assert!(owed.is_worked_on());
        drop(AtWork::new(&owed));
        assert!(!owed.is_worked_on());
    }

    #[test]
    fn a_master_is_owed_a_lock_once() {
        let (owed, claim) = (Arc::new(Owed::default()), claim("key"));
        assert!(owed.add(debt(&claim, DebtKind::Lock(None), false), START));
        assert!(!owed.add(debt(&claim, DebtKind::Extension, false), START));
        let mut debts = owed.take();
        assert_eq!(debts.len(), 1);
        debts[0].1.stop_owing();
        owed.add(debt(&claim, DebtKind::Extension, false), START);
        assert_eq!(owed.take().len(), 1);
    }

    #[test]
    fn held_locks_and_unsent_releases_are_pending() {
        let (owed, claim) = (Arc::new(Owed::default()), claim("key"));
        for (kind, is_sent, pending) in [
            (DebtKind::Release, false, 1),
            (DebtKind::Release, true, 1),
            (DebtKind::Lock(None), false, 2),
            (DebtKind::Release, false, 3),
        ] {
            owed.add(debt(&claim, kind, is_sent), START);
            assert_eq!(owed.pending().len(), pending);
        }
        claim.apply(LockEvent::ReleaseBegun);
        assert_eq!(owed.pending().len(), 2);
        drop(owed.take());
        assert!(owed.pending().is_empty());
    }

    #[test]
    fn a_debt_ends_with_its_reason() {
        let at = |kind| debt(&claim("key"), kind, false).remove(0);
        let (held, gone) = (START, START.after(Duration::from_secs(2)));
        for kind in [DebtKind::Lock(None), DebtKind::Extension] {
            assert!(!at(kind).is_settled(held) && at(kind).is_settled(gone));
            for settle in [
                |claim: &Claim| claim.apply(LockEvent::ReleaseBegun),
                |claim: &Claim| claim.apply(LockEvent::Superseded),
                |claim: &Claim| _ = claim.apply_at(1, MasterEvent::Found),
            ] {
                let debt = at(kind);
                settle(&debt.claim);
                assert!(debt.is_settled(held));
            }
        }
        let release = at(DebtKind::Release);
        release.claim.apply_at(1, MasterEvent::Sent);
        release.claim.apply_at(1, MasterEvent::Found);
        release.claim.apply(LockEvent::ReleaseBegun);
        assert!(!release.is_settled(gone) && release.is_settled(START.after(Duration::from_secs(9))));
        release.claim.apply_at(1, MasterEvent::Released);
        assert!(release.is_settled(held));
    }

    #[test]
    fn the_next_lock_with_the_same_key_ends_all_work_on_the_last_one() {
        let owed = Arc::new(Owed::default());
        let (last, other) = (claim("key"), claim("other"));
        let _unfinished = [&last, &other].map(|claim| owed.unfinished(claim, START));
        owed.supersede(&claim("key"));
        assert!(last.status().is_superseded && owed.known(&last).is_none());
        assert!(!other.status().is_superseded && owed.known(&other).is_some());
    }

    #[test]
    fn idle_sessions_are_drained_once_in_an_interval() {
        let background = Counting::default();
        let drained = Arc::clone(&background.drained);
        let owed = Owed::new(Box::new(background));
        for (millis, count) in [(0, 1), (10, 1), (11, 2), (15, 2), (30, 3)] {
            owed.drain(START.after(Duration::from_millis(millis)));
            assert_eq!(drained.load(Ordering::Relaxed), count, "{millis} ms");
        }
        assert!(owed.is_free());
        let _ledger = lock(&owed.ledger);
        assert!(!owed.is_free());
    }

    #[test]
    fn the_background_is_asked_again_if_it_had_no_task() {
        for (can_settle, asked) in [(true, 1), (false, 2)] {
            let background = Counting { can_settle, ..Counting::default() };
            let settled = Arc::clone(&background.settled);
            let (owed, claim) = (Arc::new(Owed::new(Box::new(background))), claim("key"));
            for _ in 0..2 {
                assert!(!owed.add(debt(&claim, DebtKind::Release, true), START));
            }
            assert_eq!(settled.load(Ordering::Relaxed), asked);
        }
    }
}
