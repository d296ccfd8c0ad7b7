//! Settles what masters are [owed](super::owed), with as many tries as that takes.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, join_all, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use redis::Value;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

use crate::engine::Masters;
use crate::engine::exchange::{ask_holder, for_all_resources, release_unawaited, take, tolerate_error, why_not_taken};
use crate::engine::owed::{AtWork, Debt, DebtKind, READ_INTERVAL, Unfinished};
use crate::error::Error;
use crate::master::connection::{Connection, SentClaim};
use crate::master::{Master, Purpose};
use crate::quorum;
use crate::runtime::Handle;
use crate::wire::claim::{Claim, LockEvent, MasterEvent};
use crate::wire::script::{self, Extension, Grant};

/// How many debts to one master are worked on at the same time, at most.
const MAX_DEBTS: usize = 10_000;

/// How many of them are tried at the same time, at most. When a master comes back, thousands may be due at once, and
/// the last answer must arrive in time.
const MAX_TRIES: usize = 256;

/// How long the caller's own session has for an answer. After that, the master is asked once more.
///
/// The value is not critical: a measurement with one distant master showed no clear difference with 10 ms.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);

/// How often the task looks for new debts that are not urgent.
///
/// The value is not critical: a measurement with one distant master showed no difference with 1 ms.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

/// When to ask whether a lock is still held, after a master has got it.
const CHECK_DELAY: Duration = Duration::from_millis(50);

/// The first and the longest pause before a master is tried again.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);

impl Masters {
    /// Has these debts settled.
    pub(super) fn owe(&self, mut debts: Vec<Debt>) {
        debts.retain(|debt| !self[debt.master].is_delegated()); // only the caller can ask these
        if !debts.is_empty()
            && self.owed.add(debts, self.handle().now())
            && let Some(masters) = self.me.upgrade()
        {
            self.handle().spawn(settle(masters));
        }
    }

    /// Takes the remaining answers about a lock, for which the caller does not wait. For each of them, `owes` returns
    /// what the master is owed: a lock that was granted or extended, and that this master does not have.
    pub(super) fn read_remaining<A: Send + 'static>(
        &self,
        claim: &Arc<Claim>,
        mut rest: FuturesUnordered<BoxFuture<'static, (usize, A)>>,
        owes: impl Fn(usize, A) -> Option<Debt> + Send + 'static,
    ) {
        if rest.is_empty() {
            return;
        }
        let (me, unfinished) = (Weak::clone(&self.me), self.owed.unfinished(claim, self.handle().now()));
        self.handle().spawn(async move {
            while let Some((index, answer)) = rest.next().await {
                let debt = owes(index, answer).filter(|debt| !debt.claim.status().is_over());
                if let (Some(debt), Some(masters)) = (debt, me.upgrade()) {
                    masters.owe(vec![debt]);
                }
            }
            drop(unfinished);
        });
    }
}

/// Settles all debts until there are none left.
pub async fn settle(masters: Arc<Masters>) {
    let owed = &masters.owed;
    let mut at_work = AtWork::new(owed);
    let gates: Vec<Gate> = masters.iter().map(|_| Gate::default()).collect();
    let mut counts = vec![0; masters.len()];
    let mut unpaid = FuturesUnordered::new();
    loop {
        for (debt, unfinished) in owed.take() {
            let master = debt.master;
            // Drop the debts above the limit: the master forgets those locks by itself when they expire.
            if counts[master] < MAX_DEBTS {
                counts[master] += 1;
                unpaid.push(pay(&masters, debt, unfinished, &gates[master]).map(move |()| master));
            }
        }
        if unpaid.is_empty() && at_work.is_over() {
            return;
        }
        // Debts whose command was already sent are picked up only now and then. To wake another thread for each would
        // cost more than the call.
        let mut news = pin!(owed.news.notified());
        let news = select(&mut news, masters.handle().sleep(SWEEP_INTERVAL));
        if let Either::Left((Some(master), _)) = select(unpaid.next(), news).await {
            counts[master] -= 1;
        }
    }
}

/// Lets one debt at a time try a master that has no connection or that answers with errors, and [`MAX_TRIES`] try one
/// that is healthy.
struct Gate {
    /// How long to pause after the next failed try. The debt that holds this mutex is the one that tries.
    pause: AsyncMutex<Duration>,
    /// Whether the master answered with an error the last time.
    refuses: AtomicBool,
    tries: Semaphore,
}

impl Default for Gate {
    fn default() -> Self {
        Self { pause: AsyncMutex::new(FIRST_PAUSE), refuses: AtomicBool::new(false), tries: Semaphore::new(MAX_TRIES) }
    }
}

/// Settles one debt, with as many tries as that takes.
async fn pay(masters: &Masters, mut debt: Debt, mut unfinished: Unfinished, gate: &Gate) {
    let handle = masters.handle();
    if debt.is_sent {
        handle.sleep(unfinished.since.after(ANSWER_TIMEOUT).since(handle.now())).await;
        if !debt.is_settled(handle.now()) {
            masters.owed.drain(handle.now());
            handle.sleep(READ_INTERVAL).await;
        }
    }
    let is_paid = try_until_paid(masters, &debt, gate).await;
    if debt.kind == DebtKind::Release {
        return;
    }
    if is_paid {
        unfinished.stop_owing(); // a later extension is a new debt
        watch_late_grant(masters, &debt, gate).await;
    }
    if debt.claim.status().is_over() {
        // The release left this master to us, since our connection may have carried the lock there.
        debt.kind = DebtKind::Release;
        debt.until = handle.now().after(masters.longest_ttl());
        try_until_paid(masters, &debt, gate).await;
    }
}

/// Tries until the debt is settled. Returns `false` if that was not by one of these tries.
async fn try_until_paid(masters: &Masters, debt: &Debt, gate: &Gate) -> bool {
    let (handle, master, claim) = (masters.handle(), &masters[debt.master], &debt.claim);
    let is_open = || {
        !gate.refuses.load(Ordering::Relaxed) && claim.resources.iter().all(|resource| master.is_connected(resource))
    };
    let mut own_pause = FIRST_PAUSE;
    while !debt.is_settled(handle.now()) {
        // If the lock itself has no answer yet, its release follows on the same connection at once.
        let follows = debt.kind == DebtKind::Release && master.unanswered(claim) > 0;
        let mut turn = if follows || is_open() { None } else { Some(gate.pause.lock().await) };
        let permit = gate.tries.acquire().await;
        if debt.is_settled(handle.now()) {
            break;
        }
        if is_open() {
            turn = None;
        }
        // A release must not overtake what another session has sent. A lock must not be sent twice either, since the
        // second `SET` could arrive after the release. The answer may have arrived already, and only has to be read.
        let is_early = debt.kind != DebtKind::Extension && claim.at(debt.master).unanswered > master.unanswered(claim);
        let mut is_paid = false;
        if is_early {
            masters.owed.drain(handle.now());
        } else if may_be_sent(masters, debt).await {
            let result = try_once(masters, debt).await;
            let operation = if debt.kind == DebtKind::Release { "repair release" } else { "repair lock" };
            master.log_answer(operation, claim, result.as_ref().map(|()| format_args!("done")));
            let error = result.as_ref().err().filter(|error| matches!(error, Error::Reply(_)));
            gate.refuses.store(error.is_some(), Ordering::Relaxed);
            is_paid =
                result.is_ok() || debt.kind == DebtKind::Release && error.is_some_and(|error| !error.is_passing());
        } else {
            turn = None; // another debt may try the master meanwhile
        }
        drop(permit);
        if is_open()
            && let Some(mut pause) = turn.take()
        {
            *pause = FIRST_PAUSE; // for the next time that the master is away
        }
        if is_paid {
            return true;
        }
        let pause = turn.as_deref_mut().unwrap_or(&mut own_pause);
        handle.sleep(*pause).await;
        *pause = (*pause * 2).min(MAX_PAUSE);
    }
    false
}

/// Whether a master may get what it is owed now. That is always so for a release. For a lock, its vote must count, and
/// the lock must still be held.
async fn may_be_sent(masters: &Masters, debt: &Debt) -> bool {
    let confirmed = masters.handle().now().since(debt.claim.status().confirmed_at);
    debt.kind == DebtKind::Release
        || masters[debt.master].quarantine().is_none()
            && (confirmed < CHECK_DELAY || is_still_held(masters, debt).await)
}

/// Watches a lock that a master got late, until it is clear whether another process has released it meanwhile.
async fn watch_late_grant(masters: &Masters, debt: &Debt, gate: &Gate) {
    let (handle, claim, mut pause) = (masters.handle(), &debt.claim, CHECK_DELAY);
    while !claim.status().is_over() {
        handle.sleep(pause.min(debt.until().since(handle.now()))).await;
        let _permit = gate.tries.acquire().await;
        let is_over = handle.now() >= debt.until() || claim.status().is_over() || claim.status().is_superseded;
        if is_over || is_still_held(masters, debt).await {
            return;
        }
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// Asks the other masters whether a lock is still held. Another process, or another event loop, may have released it,
/// and only they know that.
async fn is_still_held(masters: &Masters, debt: &Debt) -> bool {
    let (claim, others) = (&debt.claim, (0..masters.len()).filter(|&index| index != debt.master));
    let answers = join_all(others.map(|index| has(&masters[index], claim).map(move |has_it| (index, has_it)))).await;
    is_held_by(claim, &answers)
}

/// Whether a lock that one master has is still held, given which of the others have it.
///
/// Returns `false` if they are no quorum together with this master, or if one of them has lost the lock: its release
/// may still be on its way to the others. If a quorum has lost the lock, this notes the loss.
fn is_held_by(claim: &Claim, others: &[(usize, Result<bool, Error>)]) -> bool {
    let masters = others.len() + 1;
    let quorum = quorum::majority(masters);
    let lacking: Vec<_> = others.iter().filter(|(_, has_it)| *has_it == Ok(false)).collect();
    if !quorum::is_possible(masters, lacking.len(), quorum) {
        claim.apply(LockEvent::Lost);
    }
    let has_lost = |index| claim.at(index).has_lock() && !claim.at(index).is_withdrawn();
    let having = 1 + others.iter().filter(|(_, has_it)| *has_it == Ok(true)).count();
    having >= quorum && !lacking.iter().any(|(index, _)| has_lost(*index))
}

/// Sends a master once what it is owed.
async fn try_once(masters: &Masters, debt: &Debt) -> Result<(), Error> {
    let (claim, until, master) = (&debt.claim, debt.until(), &masters[debt.master]);
    let has_it = match debt.kind {
        DebtKind::Release => return release_unawaited(Arc::clone(master), Arc::clone(claim), debt.master).await,
        DebtKind::Lock(token) => {
            for_all_resources(&claim.resources, |resource| give(masters.handle(), master, debt, token, resource))
                .await?
        }
        DebtKind::Extension => {
            for_all_resources(&claim.resources, |resource| prolong(masters.handle(), master, debt, resource)).await?
        }
    };
    match (debt.kind, has_it.iter().all(|&has_it| has_it)) {
        (_, true) if debt.until() > until => return Err(Error::NotSent), // the lock was extended meanwhile
        (_, true) => _ = claim.apply_at(debt.master, MasterEvent::Found),
        (DebtKind::Extension, false) => {}
        (_, false) => return Err(Error::NotSent),
    }
    Ok(())
}

/// Gives a lease once to a delegated master that has lost it. The next extension tries again.
pub(super) async fn backfill_delegated(handle: Handle, master: Arc<Master>, debt: Debt) {
    _ = for_all_resources(&debt.claim.resources, |resource| give(&handle, &master, &debt, None, resource)).await;
    if debt.claim.status().is_over() {
        _ = release_unawaited(master, debt.claim, debt.master).await; // another thread's release may have come first
    }
}

/// Whether a master has all resources of a lock.
async fn has(master: &Master, claim: &Claim) -> Result<bool, Error> {
    let has_one = |resource| async move {
        let exchange = |connection| async move { Ok(tolerate_error(ask_holder(connection, resource).await?)) };
        let holder = master.call(Purpose::Ask, resource, exchange, || true).await?.reply?;
        match holder.map_err(Error::from) {
            Ok(holder) => Ok(holder.as_ref() == Some(&claim.key)),
            Err(error) if error.is_passing() => Err(error),
            // A user that may only take and release locks cannot ask. So nothing speaks against the lock.
            Err(_) => Ok(true),
        }
    };
    Ok(for_all_resources(&claim.resources, has_one).await?.iter().all(|&has_it| has_it))
}

/// Gives one resource of a lock to a master. Returns whether the master has it now.
async fn give(
    handle: &Handle,
    master: &Master,
    debt: &Debt,
    token: Option<u64>,
    resource: &[u8],
) -> Result<bool, Error> {
    let claim = &debt.claim;
    let still_needed = || debt.is_still_needed(handle.now(), master);
    let sent_claim = || SentClaim { claim: Arc::clone(claim), master: debt.master };
    let ttl_ms = || debt.left(handle.now());
    let exchange = |connection| take(connection, resource, sent_claim(), ttl_ms, token, still_needed);
    let reply = master.call(Purpose::Take, resource, exchange, still_needed).await?.reply;
    let (grant, _) = reply.map_err(|reply| why_not_taken(reply, token))?;
    Ok(grant == Grant::Granted || prolong(handle, master, debt, resource).await?)
}

/// Has a master keep one resource of a lock for the time that is left, if the master has it. Returns whether it does:
/// an earlier command may have been carried out although its answer never arrived.
async fn prolong(handle: &Handle, master: &Master, debt: &Debt, resource: &[u8]) -> Result<bool, Error> {
    let key = &debt.claim.key;
    let exchange = |connection: Connection| async move {
        let mut reply = connection.call(&script::extend(resource, key, debt.left(handle.now())), None).await?;
        // A user that only takes locks may lack the permission to extend them. `GET` shows whether the master has the
        // lock.
        if matches!(reply, Value::ServerError(_)) {
            reply = connection.call(&script::get(resource), None).await?;
        }
        Ok(script::read(reply, |reply| script::extension(reply, key)))
    };
    let answer = master.call(Purpose::Ask, resource, exchange, || debt.is_still_needed(handle.now(), master)).await?;
    Ok(answer.reply? == Extension::Extended)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_masters_know_whether_a_lock_is_still_held() {
        let (yes, no, silent) = (Ok(true), Ok(false), Err(Error::Timeout));
        // Master 0 has the lock. The others are asked, and master 1 had it.
        for (answers, is_held, is_lost) in [
            ([&yes, &yes, &yes, &yes], true, false),
            ([&yes, &yes, &silent, &silent], true, false),
            ([&yes, &silent, &silent, &silent], false, false),
            ([&yes, &yes, &no, &no], true, false),
            ([&no, &yes, &yes, &yes], false, false),
            ([&yes, &no, &no, &no], false, true),
            ([&no; 4], false, true),
        ] {
            let claim = Claim::new(vec![b"r".to_vec()], b"key".to_vec(), Arc::default());
            claim.apply_at(1, MasterEvent::Found);
            let others: Vec<_> = (1..).zip(answers.map(Clone::clone)).collect();
            assert_eq!((is_held_by(&claim, &others), claim.status().is_over()), (is_held, is_lost), "{answers:?}");
        }
    }

    #[test]
    fn a_master_that_gets_a_release_of_its_own_says_nothing_about_the_holder() {
        let claim = Claim::new(vec![b"r".to_vec()], b"key".to_vec(), Arc::default());
        claim.apply_at(1, MasterEvent::Found);
        assert!(claim.apply_at(1, MasterEvent::Withdrawn));
        assert!(is_held_by(&claim, &[(1, Ok(false)), (2, Ok(true))]));
    }
}
