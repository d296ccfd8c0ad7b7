//! Watches a lock, or the permits of a semaphore, on all masters, so that a waiter asks only when it can succeed.
//!
//! Each master notifies of a change, and the keys that have changed are read again. A master that cannot notify is
//! polled, with one command after each pause.

use std::iter;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, join, join_all, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::Notify;

use crate::backoff::jittered;
use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::read::{self, KeyStatus, Tracking};
use crate::engine::request::{Role, Target};
use crate::engine::waiting::monitor::{Monitor, Shared};
use crate::error::Error;
use crate::timing::{GATE_PRECISION, NOTIFICATION_TIMEOUT};
use crate::wire::shared::gate_of;

/// What is known about one name at one master. The state of several names is the least of their states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum KeyState {
    Held,
    /// The master has not answered, or it gives no votes at present.
    Unknown,
    Free,
}

/// Whether a round could succeed now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Availability {
    Held,
    /// Masters that have said nothing would decide.
    Unknown,
    /// These permits are free at a quorum. A lock has the one permit 0.
    Free(Vec<usize>),
}

/// What is known about a target at all masters.
#[derive(Debug)]
pub(super) struct View {
    target: Arc<Target>,
    /// By master and name.
    states: Vec<Vec<KeyState>>,
    /// When a name last became free or was asked for, or when the watch began.
    pub(super) changed_at: Instant,
    pub(super) tracking: Tracking,
}

impl View {
    pub(super) fn availability(&self, quorum: usize) -> Availability {
        let state = |states: &[KeyState], permit: usize| match *self.target {
            Target::All(_) | Target::Side(..) => states.iter().min().copied().unwrap_or(KeyState::Free),
            Target::Any(_) => states[permit],
        };
        let has_quorum = |permit, least| self.states.iter().filter(|at| state(at, permit) >= least).count() >= quorum;
        let mut permits = 0..self.target.capacity();
        let free: Vec<_> = permits.clone().filter(|&permit| has_quorum(permit, KeyState::Free)).collect();
        if !free.is_empty() {
            Availability::Free(free)
        } else if permits.any(|permit| has_quorum(permit, KeyState::Unknown)) {
            Availability::Unknown
        } else {
            Availability::Held
        }
    }

    /// Records that a caller asks for this permit, so that the next caller chooses another.
    pub(super) fn reserve(&mut self, permit: usize, now: Instant) {
        self.changed_at = now;
        self.states.iter_mut().for_each(|states| states[permit] = KeyState::Held);
    }
}

/// Begins to watch `target` for callers that wait `since` then. `released` says that this process has just sent the
/// release of the lock. `pause` is the longest time between two reads of a master that is polled.
pub(super) fn start(
    masters: Arc<Masters>,
    target: &Arc<Target>,
    since: Instant,
    released: Arc<Notify>,
    tracking: Tracking,
    pause: Duration,
) -> Monitor<View> {
    let handle = masters.handle().clone();
    let states = vec![vec![KeyState::Unknown; target.names().len()]; masters.len()];
    let view = View { target: Arc::clone(target), states, changed_at: handle.now(), tracking };
    let target = Arc::clone(target);
    let released = released.notified_owned();
    Monitor::spawn(&handle, view, |view| async move {
        let watch = Watch { masters, target, since, view, tracking, pause };
        // The next `SET` can follow the release at once. The notification would come a round trip later.
        let hand_over = released.map(|()| {
            if let Target::All(_) | Target::Side(..) = *watch.target {
                (0..watch.masters.len()).for_each(|index| watch.publish_all(index, KeyState::Free));
            }
        });
        join(hand_over, join_all((0..watch.masters.len()).map(|index| watch.run(index)))).await;
    })
}

/// The background task of a watch.
struct Watch {
    masters: Arc<Masters>,
    target: Arc<Target>,
    since: Instant,
    view: Arc<Shared<View>>,
    tracking: Tracking,
    pause: Duration,
}

/// A server tracks a key until it is written. A waiter takes a single name that is free, but nobody may ever take the
/// other permits of a semaphore, or the free names of a list. A reader's last reads may find the gate gone, or
/// arrive after its own release.
impl Drop for Watch {
    fn drop(&mut self) {
        let keys: Arc<[_]> = match &*self.target {
            Target::Side(name, Role::Reader) => [name.clone(), gate_of(name)].into(),
            target if target.names().len() > 1 => target.names().into(),
            _ => return,
        };
        if self.tracking == Tracking::On {
            for master in self.masters.iter().filter(|master| master.is_healthy() && master.can_queue()) {
                let master = Arc::clone(master);
                let keys = Arc::clone(&keys);
                self.masters.handle().spawn(async move { read::untrack(&master, &keys).await });
            }
        }
    }
}

impl Watch {
    /// Watches the master with this index for ever.
    async fn run(&self, index: usize) {
        let master = &self.masters[index];
        loop {
            // A key that is free at a master that gives no vote is no reason to ask.
            let may_vote = master.failure().is_none() && master.quarantine().is_none();
            if !may_vote || self.follow(index).await.is_err() {
                self.publish_all(index, KeyState::Unknown);
                self.masters.handle().sleep(self.pause.min(NOTIFICATION_TIMEOUT)).await;
            }
        }
    }

    /// Reads all names, and then each one that changes, until it is time to read all of them again.
    async fn follow(&self, index: usize) -> Result<(), Error> {
        let handle = self.masters.handle();
        let mut timeout = handle.sleep(NOTIFICATION_TIMEOUT);
        let mut changes = FuturesUnordered::new();
        let mut stale = self.all_names();
        loop {
            let reading = self.read(index, &stale).await?;
            if !reading.statuses.iter().all(KeyStatus::is_tracked) {
                return self.poll(index, reading).await;
            }
            changes.extend(
                iter::zip(stale, reading.statuses).map(|(name, mut status)| async move {
                    status.changed(handle).await.map(|()| (name, status.exists))
                }),
            );
            let Either::Right((first, _)) = select(&mut timeout, changes.next()).await else { return Ok(()) };
            stale = Vec::new();
            for change in first.into_iter().chain(iter::from_fn(|| changes.next().now_or_never().flatten())) {
                let (name, existed) = change?;
                // A change of a held lock is a release or a renewal. To ask at once saves a round trip after a release.
                // The permits of a semaphore are renewed too often for that, and too many readers would ask in vain.
                let is_released = existed && self.target.is_exclusive();
                if !self.target.is_shared() {
                    self.publish(index, name, if is_released { KeyState::Free } else { KeyState::Held });
                }
                stale.push(name);
            }
        }
    }

    /// Sends one command after each pause, or when a key expires. If that cannot read all names, they take turns.
    async fn poll(&self, index: usize, mut reading: Reading) -> Result<(), Error> {
        let handle = self.masters.handle();
        let count = self.target.names().len();
        let mut last = 0;
        loop {
            let end = handle.now().after(handle.with_random(|random| jittered(self.pause, random)));
            let expiries = reading.statuses.iter().filter_map(|status| status.expires_at);
            handle.sleep_until(expiries.fold(end, Instant::min)).await;
            let is_held = |&name: &usize| self.view.with(|view| view.states[index][name] != KeyState::Free);
            last = (1..=count).map(|step| (last + step) % count).find(is_held).unwrap_or(last);
            let names = if reading.is_batch { self.all_names() } else { vec![last] };
            reading = self.read(index, &names).await?;
            // The names of one lock are usually released together.
            if matches!(*self.target, Target::All(_)) && count > 1 && !is_held(&last) {
                reading = self.read(index, &self.all_names()).await?;
            }
        }
    }

    /// Reads some names, and publishes their states.
    async fn read(&self, index: usize, names: &[usize]) -> Result<Reading, Error> {
        let master = &self.masters[index];
        let handle = self.masters.handle();
        let keys: Vec<&[u8]> = names.iter().map(|&name| &self.target.names()[name][..]).collect();
        // To `MGET`, a key of another type looks free. A lock with such a name would be asked for without a pause.
        let batch = match *self.target {
            Target::All(_) | Target::Side(..) => None,
            Target::Any(_) => read::together(master, &keys, self.tracking).await?,
        };
        let is_batch = batch.is_some();
        let waited = || self.target.meets_gate().then(|| handle.now().since(self.since).saturating_sub(GATE_PRECISION));
        let statuses = match (batch, self.target.role()) {
            (Some(statuses), _) => statuses,
            (None, None | Some(Role::Writer)) => read::each(master, &keys, self.tracking, handle).await?,
            (None, Some(_)) => vec![read::for_reader(master, keys[0], waited, self.tracking, handle).await?],
        };
        for (&name, status) in names.iter().zip(&statuses) {
            self.publish(index, name, if status.exists { KeyState::Held } else { KeyState::Free });
        }
        Ok(Reading { statuses, is_batch })
    }

    fn all_names(&self) -> Vec<usize> {
        (0..self.target.names().len()).collect()
    }

    fn publish_all(&self, index: usize, state: KeyState) {
        (0..self.target.names().len()).for_each(|name| self.publish(index, name, state));
    }

    fn publish(&self, index: usize, name: usize, state: KeyState) {
        if self.view.with(|view| view.states[index][name] != state) {
            self.view.publish(|view| {
                view.states[index][name] = state;
                if state == KeyState::Free {
                    view.changed_at = self.masters.handle().now();
                }
            });
        }
    }
}

/// What a master has said about some names.
struct Reading {
    statuses: Vec<KeyStatus>,
    /// Whether one command has read them all.
    is_batch: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use KeyState::{Free, Held, Unknown};

    fn availability(target: fn(Vec<Vec<u8>>) -> Target, states: [[KeyState; 2]; 3]) -> Availability {
        let target = Arc::new(target(vec![b"a".to_vec(), b"b".to_vec()]));
        let states = states.map(Vec::from).into();
        View { target, states, changed_at: Instant::default(), tracking: Tracking::On }.availability(2)
    }

    #[test]
    fn a_lock_needs_all_names_at_the_same_masters_and_a_semaphore_any_name() {
        let scattered = [[Free, Held], [Free, Free], [Held, Free]];
        assert_eq!(availability(Target::All, scattered), Availability::Held);
        assert_eq!(availability(Target::Any, scattered), Availability::Free(vec![0, 1]));
        assert_eq!(availability(Target::All, [[Free; 2], [Held; 2], [Free; 2]]), Availability::Free(vec![0]));
    }

    #[test]
    fn a_silent_master_matters_only_if_it_would_decide() {
        for target in [Target::All, Target::Any] {
            assert_eq!(availability(target, [[Unknown; 2], [Free; 2], [Held; 2]]), Availability::Unknown);
            assert_eq!(availability(target, [[Unknown; 2], [Held; 2], [Held; 2]]), Availability::Held);
        }
    }
}
