//! The queue of those who wait for a lock. It only advises when to ask. A quorum still decides who holds the lock.
//!
//! Without a queue, each release would wake all waiters, each of them would ask all masters, and all but one would be
//! refused. Here a waiter watches only the one ahead of it, so a hand-over costs the same for any number of waiters.
//! Source: the recipe "Locks" of Apache `ZooKeeper`.
//!
//! The queue is a list of tickets on one master. The first in line is at the left end. Each ticket also has a key with
//! a short TTL, which shows that its owner is alive.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, join, join4, pending, select};
use redis::{Cmd, FromRedisValue, Value, cmd};
use tokio::sync::oneshot;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::engine::contention::Probe;
use crate::engine::exchange::tolerate_error;
use crate::engine::masters::queue_name;
use crate::engine::request::Request;
use crate::engine::watch::KeyWatch;
use crate::error::Error;
use crate::key;
use crate::master::connection::Connection;
use crate::master::{Master, Purpose};
use crate::runtime::Handle;
use crate::wire::script;

/// How long a waiter that has died keeps its place. A waiter that is alive can miss one refresh.
///
/// In 3,000 simulated worlds, a quarter of this cost 7 % more commands, and four times this 7 % longer waits.
const TICKET_TTL_MS: u64 = 3000;

/// How long the list stays after the last waiter has died. If the last waiter leaves, the list is gone at once.
const LIST_TTL_MS: u64 = 2 * TICKET_TTL_MS;

/// How often a waiter refreshes its ticket.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How much later than the first waiter the second one asks for the lock: this many round trips of the slower of both.
///
/// Measured by the benchmark `waiters`: without a minimum, a grant costs 30 commands. With 5 ms or 25 ms it costs 26.
const DELAY_ROUND_TRIPS: u32 = 4;
const MIN_DELAY: Duration = Duration::from_millis(5);
const MAX_DELAY: Duration = Duration::from_millis(500);

/// By how many places a ticket may move up while the queue is searched for it. If it moves farther, the search begins
/// again.
const MAX_MOVED: isize = 100;

/// The queue for one resource, and the master that keeps it.
#[derive(Debug, Clone)]
struct WaitQueue {
    master: Arc<Master>,
    list: Vec<u8>,
}

/// The place of one waiter in the queue. The waiter leaves the queue when this is dropped.
#[derive(Debug)]
pub(super) struct QueueEntry {
    queue: WaitQueue,
    handle: Handle,
    ticket: Vec<u8>,
    /// How many waiters were ahead at the last look. Only the first two know this exactly.
    rank: usize,
    /// The ticket directly ahead of this one. The first in line has none.
    predecessor: Vec<u8>,
    watch: Option<KeyWatch>,
    /// When to refresh the ticket.
    refresh_at: Instant,
}

/// The rank of a ticket, and the ticket directly ahead of it.
type Found = (usize, Vec<u8>);

/// A watch of one ticket, and the first two tickets of the queue.
type Seen = Result<(KeyWatch, Vec<Vec<u8>>), Error>;

impl WaitQueue {
    /// The queue with this name; see [`queue_name`].
    fn new(master: &Arc<Master>, name: &[u8]) -> Self {
        Self { master: Arc::clone(master), list: [name, b"::rlqueue"].concat() }
    }

    /// The key that shows that the owner of a ticket is alive.
    fn key_of(&self, ticket: &[u8]) -> Vec<u8> {
        [&*self.list, b":", ticket].concat()
    }

    async fn range(&self, first: isize, last: isize) -> Result<Vec<Vec<u8>>, Error> {
        self.ask(&self.list, cmd("LRANGE").arg(&self.list).arg(first).arg(last)).await
    }

    /// Finds a ticket. Returns `None` if it is not in the queue.
    async fn find(&self, ticket: &[u8]) -> Result<Option<Found>, Error> {
        loop {
            let rank: Option<isize> = self.ask(&self.list, cmd("LPOS").arg(&self.list).arg(ticket)).await?;
            let Some(rank) = rank else { return Ok(None) };
            // The ticket may have moved up between the two commands.
            let first = (rank - MAX_MOVED).max(0);
            let mut around = self.range(first, rank).await?;
            match around.iter().position(|other| other == ticket) {
                Some(0) if first == 0 => return Ok(Some((0, Vec::new()))),
                Some(index @ 1..) => {
                    return Ok(Some((first.unsigned_abs() + index, around.swap_remove(index - 1))));
                }
                _ => {}
            }
        }
    }

    /// Watches the key of a ticket, and reads the front of the queue.
    ///
    /// A server tracks each key that was read until it is written, even if it does not exist and the reader is gone.
    /// Nobody would write a ticket that has left, so this does. It runs as a task, since the waiter may leave first.
    async fn watch(self, key: Vec<u8>, handle: Handle, done: oneshot::Sender<Seen>) {
        let subscribe = async {
            let watch = KeyWatch::subscribe(&self.master, &key, &handle).await;
            (watch.as_ref().is_ok_and(|watch| watch.is_gone(handle.now())), watch)
        };
        let ((is_gone, watch), front) = join(subscribe, self.range(0, 1)).await;
        _ = done.send(watch.and_then(|watch| Ok((watch, front?))));
        if is_gone {
            _ = self.ask::<Value>(&key, cmd("PSETEX").arg(&key).arg(1).arg("")).await;
        }
    }

    /// Refreshes a ticket. Returns `false` if it has expired.
    async fn keep(&self, ticket: &[u8]) -> Result<bool, Error> {
        let key = self.key_of(ticket);
        let ticket = cmd("PEXPIRE").arg(&key).arg(TICKET_TTL_MS).take();
        let list = cmd("PEXPIRE").arg(&self.list).arg(LIST_TTL_MS).take();
        let (ticket, list) = join(self.ask(&key, &ticket), self.ask::<bool>(&self.list, &list)).await;
        list.and(ticket)
    }

    /// Removes a ticket. The entry in the list goes first, so that a waiter that is notified of the deleted key finds
    /// the list without it.
    async fn remove(&self, ticket: &[u8]) -> Result<(), Error> {
        let key = self.key_of(ticket);
        let (list, ticket) = (cmd("LREM").arg(&self.list).arg(1).arg(ticket).take(), cmd("DEL").arg(&key).take());
        let (list, ticket) = join(self.ask::<u64>(&self.list, &list), self.ask::<u64>(&key, &ticket)).await;
        list.and(ticket).map(drop)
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

/// How many calls wait for `resource` in the queue on this master. 0 if the master does not say.
pub(super) async fn length(master: &Arc<Master>, resource: &[u8]) -> u64 {
    let queue = WaitQueue::new(master, resource);
    queue.ask(&queue.list, cmd("LLEN").arg(&queue.list)).await.unwrap_or_default()
}

/// Asks now and then whether others wait for a lock that was granted at once. No caller waits for the answer: it is for
/// the next call, which then joins the queue. Otherwise a loop would always win, since it needs no notification.
pub(super) fn probe(masters: &Masters, request: &Request) {
    let name = queue_name(&request.resources);
    if !masters.contention.is_probe_due(&name, masters.handle().now()) {
        return;
    }
    let first = masters.first_master(&request.resources, request.quorum, 0).map(|index| &masters[index]);
    let Some(master) = first.filter(|master| master.can_queue()) else { return };
    let (queue, name, contention) = (WaitQueue::new(master, &name), name.into_owned(), Arc::clone(&masters.contention));
    masters.handle().spawn(async move {
        // Not a command that reads, or the server could track a list that is never written.
        match queue.ask(&queue.list, cmd("PEXPIRE").arg(&queue.list).arg(LIST_TTL_MS)).await {
            Ok(true) => contention.record_probe(name, Probe::Waiters),
            Err(error @ Error::Reply(_)) if !error.is_transient() => contention.record_probe(name, Probe::Refused),
            _ => {}
        }
    });
}

impl QueueEntry {
    /// Joins the end of the queue for `resources`, which `master` keeps.
    ///
    /// # Errors
    ///
    /// The master did not answer, or it keeps no queue for this user.
    pub(super) async fn join(masters: &Masters, master: &Arc<Master>, resources: &[Vec<u8>]) -> Result<Self, Error> {
        let handle = masters.handle().clone();
        let mut entry = Self {
            queue: WaitQueue::new(master, &queue_name(resources)),
            ticket: Vec::new(),
            rank: usize::MAX,
            predecessor: Vec::new(),
            watch: None,
            refresh_at: handle.now(),
            handle,
        };
        entry.enqueue().await?;
        Ok(entry)
    }

    /// The master that keeps the queue.
    pub(super) fn master(&self) -> &Master {
        &self.queue.master
    }

    /// How many waiters are ahead of this one, as far as known.
    pub(super) const fn rank(&self) -> usize {
        self.rank
    }

    /// How much later than the first waiter the second one asks for the lock. It asks in case the first is dead or
    /// stopped. A first one that is only far away must have enough time, or it would never get the lock.
    pub(super) fn delay(&self) -> Duration {
        let round_trip = self.queue.master.round_trip_time().max(round_trip_of(&self.predecessor));
        (round_trip * DELAY_ROUND_TRIPS).clamp(MIN_DELAY, MAX_DELAY)
    }

    /// Waits until the rank has changed, and refreshes the ticket meanwhile.
    pub(super) async fn advance(&mut self) -> Result<(), Error> {
        let rank = self.rank;
        while self.rank == rank {
            if self.rank > 0 && self.watch.is_none() {
                self.look().await?;
                continue;
            }
            let changed = self.change_or_refresh().await.transpose()?.is_some();
            if !changed {
                self.refresh().await?;
            }
            // Look again even without a notification, since a server may lose one.
            self.watch = None;
        }
        if self.rank == 0 {
            // The refresh notifies the next waiter, which then finds that it is the second.
            self.refresh_at = self.handle.now();
        }
        Ok(())
    }

    /// Waits until the ticket ahead has changed. Returns `None` if this waiter must refresh its own ticket before that.
    async fn change_or_refresh(&mut self) -> Option<Result<(), Error>> {
        let changed = match &mut self.watch {
            Some(watch) => Either::Left(watch.changed(&self.handle)),
            None => Either::Right(pending()),
        };
        match select(pin!(changed), self.handle.sleep_until(self.refresh_at)).await {
            Either::Left((changed, _)) => Some(changed),
            Either::Right(_) => None,
        }
    }

    /// Takes a new ticket, and a place at the end of the queue.
    ///
    /// No ticket is used twice. Otherwise a waiter could come back behind one that still watches its ticket, and the
    /// two would wait for each other.
    async fn enqueue(&mut self) -> Result<(), Error> {
        if self.queue.master.round_trip_time().is_zero() {
            self.queue.range(0, 0).await?; // the first connection shows how far away the master is
        }
        let start = self.handle.now();
        self.ticket = self.new_ticket();
        let (queue, key) = (&self.queue, self.queue.key_of(&self.ticket));
        // Not `SET`, which stands for a lock in the statistics and the log of a server.
        let set = cmd("PSETEX").arg(&key).arg(TICKET_TTL_MS).arg("").take();
        let push = cmd("RPUSH").arg(&queue.list).arg(&self.ticket).take();
        let keep = cmd("PEXPIRE").arg(&queue.list).arg(LIST_TTL_MS).take();
        let (set, length, kept, last) = join4(
            queue.ask::<Value>(&key, &set),
            queue.ask::<usize>(&queue.list, &push),
            queue.ask::<bool>(&queue.list, &keep),
            queue.range(-2, -1),
        )
        .await;
        set?;
        kept?;
        let (length, mut last) = (length?, last?);
        self.refresh_at = start.after(REFRESH_INTERVAL);
        let found = if last.pop().as_ref() == Some(&self.ticket) {
            Some((length.saturating_sub(1), last.pop().unwrap_or_default()))
        } else {
            self.queue.find(&self.ticket).await? // others joined at the same time
        };
        self.set_position(found.ok_or(Error::NotSent)?);
        Ok(())
    }

    /// A random name, and how many milliseconds a round trip of this client takes.
    fn new_ticket(&self) -> Vec<u8> {
        let name = key::generate(|bytes| self.handle.effects().fill_random(bytes));
        let round_trip = self.queue.master.round_trip_time().as_millis();
        [&name[..], b"-", round_trip.to_string().as_bytes()].concat()
    }

    fn set_position(&mut self, (rank, predecessor): Found) {
        (self.rank, self.predecessor, self.watch) = (rank, predecessor, None);
    }

    /// Looks at the ticket directly ahead of this one, and at the front of the queue.
    async fn look(&mut self) -> Result<(), Error> {
        let (queue, (done, seen)) = (&self.queue, oneshot::channel());
        self.handle.spawn(queue.clone().watch(queue.key_of(&self.predecessor), self.handle.clone(), done));
        let (watch, mut front) = seen.await.unwrap_or(Err(Error::Closed))?;
        let rank = front.iter().position(|ticket| *ticket == self.ticket);
        match rank {
            Some(0) => self.set_position((0, Vec::new())),
            _ if watch.is_gone(self.handle.now()) => {
                // If its owner has died, the ticket is still in the list.
                queue.remove(&self.predecessor).await?;
                match queue.find(&self.ticket).await? {
                    Some(found) => self.set_position(found),
                    None => self.enqueue().await?,
                }
            }
            _ if !watch.is_notified() => return Err(Error::Setup("it does not tell of changes".into())),
            Some(1) if front[0] != self.predecessor => self.set_position((1, front.swap_remove(0))),
            _ => (self.rank, self.watch) = (rank.unwrap_or(self.rank), Some(watch)),
        }
        Ok(())
    }

    async fn refresh(&mut self) -> Result<(), Error> {
        self.refresh_at = self.handle.now().after(REFRESH_INTERVAL);
        if !self.queue.keep(&self.ticket).await? {
            self.enqueue().await?; // the process was stopped for longer than the TTL of the ticket
        }
        Ok(())
    }
}

/// How long a round trip of the owner of a ticket takes. Zero if the ticket does not say so.
fn round_trip_of(ticket: &[u8]) -> Duration {
    let millis = ticket.rsplit(|&byte| byte == b'-').next().and_then(|millis| std::str::from_utf8(millis).ok());
    Duration::from_millis(millis.and_then(|millis| millis.parse().ok()).unwrap_or_default())
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let (queue, ticket) = (self.queue.clone(), std::mem::take(&mut self.ticket));
        if !ticket.is_empty() {
            self.handle.spawn(async move { _ = queue.remove(&ticket).await });
        }
    }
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
    fn a_waiter_asks_after_the_one_ahead_of_it_had_time() {
        let (session, _) = session();
        let handle = session.masters.handle().clone();
        let queue = WaitQueue::new(&session.masters[0], b"r");
        let (ticket, refresh_at) = (Vec::new(), handle.now());
        let mut entry = QueueEntry { queue, handle, ticket, rank: 0, predecessor: Vec::new(), watch: None, refresh_at };
        for (predecessor, millis) in [("near-0", 5), ("far-50", 200), ("farther-900", 500)] {
            entry.set_position((2, predecessor.into()));
            assert_eq!((entry.rank(), entry.delay()), (2, Duration::from_millis(millis)));
        }
    }
}
