//! The queue of the processes that wait for a lock. It only advises when to ask. A quorum still decides who holds it.
//!
//! Without a queue, each release would wake all waiters, each of them would ask all masters, and all but one would be
//! refused. Here a waiter watches only the two tickets ahead of its own, so a hand-over costs the same for any number
//! of waiters. Source: the recipe "Locks" of Apache `ZooKeeper`, which watches one. With two, a waiter learns a whole
//! turn early that it is the second. When the first one leaves, it can then ask without reading anything.
//!
//! The queue is a list of tickets on one master. The first in line is at the left end. Each ticket also has a key with
//! a short TTL, which shows that its owner is alive.
//!
//! - The second process asks if the lock stays free for four round trips, in case the first one is dead. The ticket
//!   says how far away the first one is, so that the second gives it enough time.
//! - A process further behind looks at the lock every 0.4 s. If that is free and the queue stands still, it acts as
//!   the second.
//! - A process that finds no quorum gives up its place, so that it does not delay those that can reach one.
//! - There are only plain commands and no scripts, so the nodes of a cluster can store the keys wherever they belong.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, join, join_all, join4, select, select_all};
use redis::{Cmd, FromRedisValue, Value, cmd};
use tokio::sync::oneshot;

use crate::engine::Masters;
use crate::engine::contention::Probe;
use crate::engine::exchange::tolerate_error;
use crate::engine::read::{self, KeyStatus, Tracking};
use crate::engine::request::{Request, Target};
use crate::engine::waiting::monitor::{Monitor, Shared};
use crate::error::Error;
use crate::key;
use crate::master::connection::Connection;
use crate::master::{Master, Purpose};
use crate::runtime::Handle;
use crate::timing::{
    LIST_TTL_MS, MAX_HEAD_START, MIN_HEAD_START, NOTIFICATION_TIMEOUT, QUEUE_CHECK_INTERVAL, QUEUE_STALL_TIME,
    TICKET_REFRESH_INTERVAL, TICKET_TTL_MS,
};
use crate::wire::script;

/// How much later than the first waiter the second one asks for the lock: this many round trips of the slower of both.
const DELAY_ROUND_TRIPS: u32 = 4;

/// Where a waiter stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rank {
    /// Its place is not known yet.
    Joining,
    /// At least two others are ahead.
    Behind,
    /// One other is ahead. That one may be dead or stopped, so this one asks if the lock stays free for this time.
    Second(Duration),
    /// Nobody is ahead, or the only one seems to have left.
    First,
    /// No master keeps a queue for this client.
    NoQueue,
}

/// What a waiter knows about its place.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    pub(super) rank: Rank,
    /// How long the queue was after it had joined. 0 before that.
    pub(super) joined_as: u64,
    /// If the queue stands still although the lock seems free: after which delay a waiter that is behind asks for it.
    pub(super) stall_delay: Option<Duration>,
}

/// Joins the end of the queue for `target`, and stays in it until the result is dropped.
pub(super) fn join_queue(masters: Arc<Masters>, target: Arc<Target>, quorum: usize) -> Monitor<Place> {
    let handle = masters.handle().clone();
    let wanted = Arc::clone(&target);
    let keeper = move || WaitQueue::of(&masters, &target, quorum);
    let rank = if keeper().is_some() { Rank::Joining } else { Rank::NoQueue };
    Monitor::spawn(&handle.clone(), Place { rank, joined_as: 0, stall_delay: None }, |place| async move {
        loop {
            let mut may_join = false;
            if let Some(queue) = keeper() {
                let result = Box::pin(queue.stand(&wanted, &place)).await;
                let result = result.inspect_err(|why| queue.master.record_queue_refusal(why));
                may_join = result.is_ok() || keeper().is_some_and(|next| !Arc::ptr_eq(&next.master, &queue.master));
            }
            place.publish(|place| place.rank = if may_join { Rank::Joining } else { Rank::NoQueue });
            if !may_join {
                handle.sleep(TICKET_REFRESH_INTERVAL).await;
            }
        }
    })
}

/// How many processes wait for `resource` in the queue on this master. 0 if the master does not say.
pub(in crate::engine) async fn length(master: &Arc<Master>, resource: &[u8], handle: &Handle) -> u64 {
    let queue = WaitQueue::new(master, resource, handle);
    queue.ask(&queue.list, cmd("LLEN").arg(&queue.list)).await.unwrap_or_default()
}

/// Whether a new call has to expect others ahead of it. Without a queue, only those of this process count.
pub(in crate::engine) fn has_waiters(masters: &Masters, request: &Request) -> bool {
    let name = request.target.queue_name();
    masters.contention.is_contended(&name, masters.handle().now())
        && (masters.contention.released(&name).is_some()
            || WaitQueue::of(masters, &request.target, request.quorum).is_some())
}

/// Asks now and then whether others wait for a lock that was granted at once. No caller waits for the answer: it is for
/// the next call, which then joins the queue. Otherwise a loop would always win, since it needs no notification.
pub(in crate::engine) fn probe(masters: &Masters, request: &Request) {
    let name = request.target.queue_name();
    if !masters.contention.claim_queue_probe(&name, masters.handle().now()) {
        return;
    }
    let Some(queue) = WaitQueue::of(masters, &request.target, request.quorum) else { return };
    let name = name.into_owned();
    let contention = Arc::clone(&masters.contention);
    masters.handle().spawn(async move {
        // `PEXPIRE` shows whether the list exists, and needs no permission that a waiter does not have anyway.
        match queue.ask(&queue.list, cmd("PEXPIRE").arg(&queue.list).arg(LIST_TTL_MS)).await {
            Ok(true) => contention.record_probe(name, Probe::Waiters),
            Err(error @ Error::Reply(_)) if !error.is_transient() => contention.record_probe(name, Probe::Refused),
            _ => {}
        }
    });
}

/// The queue for one name, and the master that keeps it.
#[derive(Debug, Clone)]
struct WaitQueue {
    master: Arc<Master>,
    list: Vec<u8>,
    handle: Handle,
}

/// A random name, and how many milliseconds a round trip of its owner takes.
type Ticket = Vec<u8>;

/// Removes a ticket from its queue when it is dropped.
struct TicketGuard<'a>(&'a WaitQueue, Ticket);

impl Drop for TicketGuard<'_> {
    fn drop(&mut self) {
        let queue = self.0.clone();
        let ticket = std::mem::take(&mut self.1);
        self.0.handle.spawn(async move { _ = queue.remove(&ticket).await });
    }
}

impl WaitQueue {
    fn new(master: &Arc<Master>, name: &[u8], handle: &Handle) -> Self {
        Self { master: Arc::clone(master), list: [name, b"::rlqueue"].concat(), handle: handle.clone() }
    }

    /// The queue on the master that all contenders ask first, if that master keeps one.
    fn of(masters: &Masters, target: &Target, quorum: usize) -> Option<Self> {
        let master = &masters[masters.first_master(target.resources(), quorum, 0)?];
        master.can_queue().then(|| Self::new(master, &target.queue_name(), masters.handle()))
    }

    /// Stands in the queue, and publishes each new rank. Returns `Ok` if the ticket is gone, for example because the
    /// process was stopped.
    ///
    /// No ticket is used twice. Otherwise a waiter could come back behind one that still watches its ticket, and the
    /// two would wait for each other.
    async fn stand(&self, target: &Target, place: &Shared<Place>) -> Result<(), Error> {
        self.track().await?;
        if self.master.round_trip_time().is_zero() {
            self.range(0, 0).await?; // the first answer shows how far away the master is
        }
        let name = key::generate(|bytes| self.handle.effects().fill_random(bytes));
        let round_trip = self.master.round_trip_time().as_millis().to_string();
        let TicketGuard(_, ticket) = &TicketGuard(self, [&name[..], b"-", round_trip.as_bytes()].concat());
        let (length, ahead) = self.push(ticket).await?;
        place.with(|place| (place.joined_as, place.stall_delay) = (length, None));
        let tasks = [
            self.refresh(ticket).boxed(),
            self.advance(ticket, ahead, place).boxed(),
            self.detect_stalls(target, place).boxed(),
        ];
        select_all(tasks).await.0
    }

    /// Publishes whether the waiters at the head seem to be dead. Their tickets would stop all others until they expire.
    async fn detect_stalls(&self, target: &Target, place: &Shared<Place>) -> Result<(), Error> {
        loop {
            self.handle.sleep(QUEUE_CHECK_INTERVAL).await;
            if target.is_shared() || place.with(|place| place.rank) != Rank::Behind || !self.seems_free(target).await {
                continue;
            }
            let Some(head) = self.range(0, 0).await?.pop() else { continue };
            self.handle.sleep(QUEUE_STALL_TIME).await;
            while self.range(0, 0).await?.contains(&head) {
                place.publish(|place| place.stall_delay = Some(self.delay_behind(&head) + QUEUE_STALL_TIME));
                self.handle.sleep(QUEUE_CHECK_INTERVAL).await;
            }
            place.publish(|place| place.stall_delay = None);
        }
    }

    /// Whether this master would grant the lock, or a permit.
    async fn seems_free(&self, target: &Target) -> bool {
        let names: Vec<&[u8]> = target.names().iter().map(Vec::as_slice).collect();
        let statuses = match read::together(&self.master, &names, Tracking::Off).await {
            Ok(Some(statuses)) => statuses,
            _ => read::each(&self.master, &names, Tracking::Off, &self.handle).await.unwrap_or_default(),
        };
        statuses.iter().filter(|status| !status.exists).count() >= target.resources().len()
    }

    /// Fails if the master does not notify of changes. Nobody can stand in a queue without that.
    async fn track(&self) -> Result<(), Error> {
        let track = |connection: Connection| async move { Ok(Ok(connection.track().await)) };
        self.master.call(Purpose::Ask, &self.list, track, || true).await?.reply?
    }

    /// Adds a ticket to the end. Returns the length of the queue, and the two tickets ahead of it.
    async fn push(&self, ticket: &[u8]) -> Result<(u64, Vec<Ticket>), Error> {
        let key = self.key_of(ticket);
        // This avoids `SET`, so that each `SET` in the statistics and the log of a server stands for a lock.
        let set = cmd("PSETEX").arg(&key).arg(TICKET_TTL_MS).arg("").take();
        let push = cmd("RPUSH").arg(&self.list).arg(ticket).take();
        let keep = cmd("PEXPIRE").arg(&self.list).arg(LIST_TTL_MS).take();
        let (set, length, kept, end) = join4(
            self.ask::<Value>(&key, &set),
            self.ask::<u64>(&self.list, &push),
            self.ask::<bool>(&self.list, &keep),
            self.range(-3, -1),
        )
        .await;
        set.and(kept)?;
        let mut end = end?;
        if end.iter().position(|other| other == ticket).is_none_or(|place| place + 1 < end.len()) {
            // Others have joined at the same time, or the `RPUSH` was repeated after its connection had closed.
            end = self.range(0, -1).await?;
        }
        Ok((length?, ahead_of(ticket, &end).ok_or(Error::NotSent)?))
    }

    /// Refreshes a ticket until it has expired.
    async fn refresh(&self, ticket: &[u8]) -> Result<(), Error> {
        let key = self.key_of(ticket);
        let keep_ticket = cmd("PEXPIRE").arg(&key).arg(TICKET_TTL_MS).take();
        let keep_list = cmd("PEXPIRE").arg(&self.list).arg(LIST_TTL_MS).take();
        loop {
            self.handle.sleep(TICKET_REFRESH_INTERVAL).await;
            let (ticket, list) = join(self.ask::<bool>(&key, &keep_ticket), self.ask(&self.list, &keep_list)).await;
            if !(ticket? && list?) {
                return Ok(());
            }
        }
    }

    /// Watches the tickets `ahead`, and moves up when they leave. Returns when its own `ticket` is not in the list.
    async fn advance(&self, ticket: &[u8], mut ahead: Vec<Ticket>, place: &Shared<Place>) -> Result<(), Error> {
        let mut watched: Vec<(Ticket, KeyStatus)> = Vec::new();
        loop {
            place.publish(|place| place.rank = self.rank(&ahead));
            if ahead.is_empty() {
                return pending().await;
            }
            watched.retain(|(other, _)| ahead.contains(other));
            let missing = ahead.iter().filter(|other| watched.iter().all(|(known, _)| known != *other));
            for status in join_all(missing.map(|other| self.watch(other))).await {
                watched.push(status?);
            }
            let gone = watched.iter().position(|(_, status)| !status.exists);
            let changed = if gone.is_some() { gone } else { self.next_change(&mut watched).await };
            if ahead.len() == 1 && changed.is_some_and(|index| !self.may_be_refresh(&watched[index].1)) {
                place.publish(|place| place.rank = Rank::First);
            }
            match changed.map(|index| watched.swap_remove(index)) {
                Some((other, _)) if gone.is_some() => {
                    // If its owner has died, the ticket is still in the list.
                    let (removed, all) = join(self.remove(&other), self.range(0, -1)).await;
                    let Some(found) = ahead_of(ticket, &removed.and(all)?) else { return Ok(()) };
                    ahead = found;
                }
                _ => ahead = ahead_of(ticket, &self.range(0, 2).await?).unwrap_or(ahead),
            }
        }
    }

    /// Waits until one of the tickets changes, and returns its index. If none does for a while, all are forgotten.
    async fn next_change(&self, watched: &mut Vec<(Ticket, KeyStatus)>) -> Option<usize> {
        let changes = select_all(watched.iter_mut().map(|(_, status)| status.changed(&self.handle).boxed()));
        if let Either::Left(((Ok(()), index, _), _)) = select(changes, self.handle.sleep(NOTIFICATION_TIMEOUT)).await {
            return Some(index);
        }
        watched.clear();
        None
    }

    /// Whether a ticket that has just changed was due for its refresh. Otherwise its owner has left.
    fn may_be_refresh(&self, ticket: &KeyStatus) -> bool {
        let left_at_refresh = Duration::from_millis(TICKET_TTL_MS).saturating_sub(TICKET_REFRESH_INTERVAL * 9 / 10);
        ticket.expires_at.is_some_and(|at| at.since(self.handle.now()) < left_at_refresh)
    }

    /// The rank of a waiter with these tickets directly ahead.
    fn rank(&self, ahead: &[Ticket]) -> Rank {
        match ahead {
            [] => Rank::First,
            [first] => Rank::Second(self.delay_behind(first)),
            _ => Rank::Behind,
        }
    }

    /// How long the `first` waiter has for its try. One that is only far away must have enough time.
    fn delay_behind(&self, first: &[u8]) -> Duration {
        (self.master.round_trip_time().max(round_trip_of(first)) * DELAY_ROUND_TRIPS)
            .clamp(MIN_HEAD_START, MAX_HEAD_START)
    }

    /// Reads the key of a ticket, and has the master notify of its next change.
    ///
    /// A server tracks each key that was read until it is written, even if it does not exist and the reader is gone.
    /// Nobody would write a ticket that has left, so this does. It runs as a task, since the waiter may leave first.
    async fn watch(&self, ticket: &[u8]) -> Result<(Ticket, KeyStatus), Error> {
        let queue = self.clone();
        let key = self.key_of(ticket);
        let (done, status) = oneshot::channel();
        self.handle.spawn(async move {
            let status = read::one(&queue.master, &key, Tracking::On, &queue.handle).await;
            let is_gone = status.as_ref().is_ok_and(|status| !status.exists);
            _ = done.send(status);
            if is_gone {
                _ = queue.ask::<Value>(&key, cmd("PSETEX").arg(&key).arg(1).arg("")).await;
            }
        });
        let status = status.await.unwrap_or(Err(Error::Closed))?;
        if !status.is_tracked() {
            return Err(Error::Setup("it does not notify of changes".into()));
        }
        Ok((ticket.to_vec(), status))
    }

    /// Removes a ticket. The entry in the list goes first, so that a waiter that is notified of the deleted key finds
    /// the list without it.
    async fn remove(&self, ticket: &[u8]) -> Result<(), Error> {
        let key = self.key_of(ticket);
        let unlist = cmd("LREM").arg(&self.list).arg(0).arg(ticket).take();
        let delete = cmd("DEL").arg(&key).take();
        let (unlisted, deleted) = join(self.ask::<u64>(&self.list, &unlist), self.ask::<u64>(&key, &delete)).await;
        unlisted.and(deleted).map(drop)
    }

    /// The key that shows that the owner of a ticket is alive.
    fn key_of(&self, ticket: &[u8]) -> Vec<u8> {
        [&*self.list, b":", ticket].concat()
    }

    async fn range(&self, first: isize, last: isize) -> Result<Vec<Ticket>, Error> {
        self.ask(&self.list, cmd("LRANGE").arg(&self.list).arg(first).arg(last)).await
    }

    async fn ask<T: FromRedisValue + Send>(&self, key: &[u8], command: &Cmd) -> Result<T, Error> {
        let read =
            |reply| redis::from_redis_value(reply).map_err(|_| Error::Reply("unexpected reply about a queue".into()));
        let exchange = |connection: Connection| async move {
            Ok(tolerate_error(script::read(connection.call(command, None).await?, read)))
        };
        Ok(self.master.call(Purpose::Ask, key, exchange, || true).await?.reply??)
    }
}

/// The two tickets directly ahead of `ticket` in `tickets`, or as many as there are. `None` if it is not among them.
fn ahead_of(ticket: &[u8], tickets: &[Ticket]) -> Option<Vec<Ticket>> {
    let place = tickets.iter().position(|other| other == ticket)?;
    let mut ahead = tickets[place.saturating_sub(2)..place].to_vec();
    ahead.dedup(); // an `RPUSH` that was repeated may have added a ticket twice
    Some(ahead)
}

/// How long a round trip of the owner of a ticket takes. Zero if the ticket does not say so.
fn round_trip_of(ticket: &[u8]) -> Duration {
    let millis = ticket.rsplit(|&byte| byte == b'-').next().and_then(|millis| std::str::from_utf8(millis).ok());
    Duration::from_millis(millis.and_then(|millis| millis.parse().ok()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::session;

    #[test]
    fn a_ticket_says_how_far_away_its_owner_is() {
        for (ticket, millis) in [(&b"name-12"[..], 12), (b"na-me-0", 0), (b"name", 0), (b"name-x", 0), (b"", 0)] {
            assert_eq!(round_trip_of(ticket), Duration::from_millis(millis), "{ticket:?}");
        }
    }

    #[test]
    fn a_ticket_that_was_added_twice_is_one_waiter() {
        assert_eq!(ahead_of(b"b", &["a", "a", "b"].map(Ticket::from)), Some(vec![b"a".to_vec()]));
    }

    #[test]
    fn a_waiter_asks_after_the_one_ahead_of_it_had_time() {
        let (session, _) = session();
        let queue = WaitQueue::new(&session.masters[0], b"r", session.handle());
        for (first, millis) in [("near-0", 25), ("far-50", 200), ("farther-900", 500)] {
            assert_eq!(queue.rank(&[first.into()]), Rank::Second(Duration::from_millis(millis)));
        }
    }
}
