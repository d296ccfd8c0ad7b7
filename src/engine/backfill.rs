//! Gives a lock to a master that has missed or lost it, and checks that the lock is still held.
//!
//! The master gets the time that is left, and the fencing token unless it has lost a lease. Another process may have
//! released the lock meanwhile, and only the other masters know that. So a [repair](super::repair) asks them before, if
//! the grant is not fresh, and again afterwards. If no quorum has the lock any more, this master gets the release.

use std::sync::Arc;

use futures_util::future::join_all;
use redis::Value;

use crate::engine::Masters;
use crate::engine::delete::delete;
use crate::engine::exchange::{for_all_resources, has, take, take_error};
use crate::engine::repair_queue::Repair;
use crate::error::Error;
use crate::lock_state::{LockEvent, LockState, MasterEvent};
use crate::master::connection::{Connection, SentLock};
use crate::master::{Master, Purpose};
use crate::quorum;
use crate::runtime::Handle;
use crate::wire::script::{self, Extension, Grant};

/// Gives one resource of a lock to a master. Returns whether the master has it now.
pub(super) async fn backfill(
    handle: &Handle,
    master: &Master,
    repair: &Repair,
    token: Option<u64>,
    resource: &[u8],
) -> Result<bool, Error> {
    let lock_state = &repair.lock_state;
    // Once an extension relies on this master, no release can follow a `SET` that gets no answer. That `SET` could
    // arrive after the holder's release. So it is sent only if the lock is really missing.
    if lock_state.at(repair.master).is_counted() {
        if prolong(handle, master, repair, resource).await? {
            return Ok(true);
        }
        if lock_state.status().is_over() {
            return Ok(false); // the holder's own release may have deleted it
        }
        lock_state.apply_at(repair.master, MasterEvent::Missing);
    }
    let still_needed = || repair.is_still_needed(handle.now(), master);
    let sent_lock = || SentLock { lock_state: Arc::clone(lock_state), master: repair.master };
    let ttl_ms = || repair.left(handle.now());
    let exchange = |connection| take(connection, resource, sent_lock(), ttl_ms, token, None, still_needed);
    let reply = master.call(Purpose::Take, resource, exchange, still_needed).await?.reply;
    let (grant, _) = reply.map_err(|reply| take_error(reply, lock_state.mode, token))?;
    Ok(grant == Grant::Granted || prolong(handle, master, repair, resource).await?)
}

/// Has a master keep one resource of a lock for the time that is left, if the master has it. Returns whether it does:
/// an earlier command may have been carried out although its answer never arrived.
pub(super) async fn prolong(handle: &Handle, master: &Master, repair: &Repair, resource: &[u8]) -> Result<bool, Error> {
    let exchange = |connection| extend_or_read(connection, handle, repair, resource);
    let answer = master.call(Purpose::Ask, resource, exchange, || repair.is_still_needed(handle.now(), master)).await?;
    Ok(answer.reply? == Extension::Extended)
}

/// Extends one resource. A user that only takes locks may lack the permission for that. A read then shows whether the
/// master has the lock.
async fn extend_or_read(
    connection: Connection,
    handle: &Handle,
    repair: &Repair,
    resource: &[u8],
) -> Result<script::Reply<Extension>, Error> {
    let mode = repair.lock_state.mode;
    let key = &repair.lock_state.key;
    let mut reply = connection.call(&mode.extend(resource, key, repair.left(handle.now())), None).await?;
    if matches!(reply, Value::ServerError(_)) {
        reply = connection.call(&mode.read(resource, key), None).await?;
    }
    Ok(script::read(reply, |reply| script::extension(reply, key)))
}

/// Gives a lease once to a delegated master that has lost it. The next extension tries again.
pub(super) async fn backfill_delegated(handle: Handle, masters: Vec<Arc<Master>>, repair: Repair) {
    let master = &masters[repair.master];
    let backfill = |resource| backfill(&handle, master, &repair, None, resource);
    if for_all_resources(&repair.lock_state.resources, backfill).await.is_ok_and(|has_it| !has_it.contains(&false)) {
        repair.lock_state.apply_at(repair.master, MasterEvent::Found);
    }
    if repair.lock_state.status().is_over() {
        // Another thread's release may have come first.
        _ = delete(master, &repair.lock_state, repair.master, Purpose::ReleaseLater).await;
    }
}

/// Asks the other masters whether a lock is still held. Another process, or another event loop, may have released it,
/// and only they know that.
pub(super) async fn is_still_held(masters: &Masters, repair: &Repair) -> bool {
    loop {
        let before = presence(masters, &repair.lock_state);
        let is_held = is_held_by(&repair.lock_state, &check_others(masters, repair).await);
        // A master that has got the lock after it answered would look as if it had lost it.
        if is_held || presence(masters, &repair.lock_state) == before || repair.lock_state.status().is_over() {
            return is_held;
        }
    }
}

/// Whether each master is known to have the lock.
fn presence(masters: &Masters, lock_state: &LockState) -> Vec<bool> {
    (0..masters.len()).map(|index| lock_state.at(index).has_lock()).collect()
}

/// Asks the other masters, and returns whether each of them may have the lock.
async fn check_others(masters: &[Arc<Master>], repair: &Repair) -> Vec<(usize, Result<bool, Error>)> {
    let lock_state = &repair.lock_state;
    let ask = |index: usize| async move {
        let has_it = has(&masters[index], lock_state, Purpose::Ask).await;
        (index, has_it.map(|has_it| has_it != Some(false)))
    };
    join_all((0..masters.len()).filter(|&index| index != repair.master).map(ask)).await
}

/// Whether a lock that one master has is still held, given which of the others have it.
///
/// Returns `false` if they are no quorum together with this master, or if one of them has lost the lock: its release
/// may still be on its way to the others. If a quorum has lost the lock, this notes the loss.
fn is_held_by(lock_state: &LockState, others: &[(usize, Result<bool, Error>)]) -> bool {
    let masters = others.len() + 1;
    let quorum = quorum::majority(masters);
    let lacking: Vec<_> = others.iter().filter(|(_, has_it)| *has_it == Ok(false)).collect();
    if !quorum::is_possible(masters, lacking.len(), quorum) {
        lock_state.apply(LockEvent::Lost);
    }
    let having = 1 + others.iter().filter(|(_, has_it)| *has_it == Ok(true)).count();
    having >= quorum && !lacking.iter().any(|(index, _)| lock_state.at(*index).should_have_lock())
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
            let lock_state = LockState::new(vec![b"r".to_vec()], b"key".to_vec(), Arc::default());
            lock_state.apply_at(1, MasterEvent::Found);
            let others: Vec<_> = (1..).zip(answers.map(Clone::clone)).collect();
            assert_eq!(
                (is_held_by(&lock_state, &others), lock_state.status().is_over()),
                (is_held, is_lost),
                "{answers:?}"
            );
        }
    }

    #[test]
    fn a_master_that_gets_a_release_of_its_own_says_nothing_about_the_holder() {
        let lock_state = LockState::new(vec![b"r".to_vec()], b"key".to_vec(), Arc::default());
        lock_state.apply_at(1, MasterEvent::Found);
        assert!(lock_state.apply_at(1, MasterEvent::Withdrawn));
        assert!(is_held_by(&lock_state, &[(1, Ok(false)), (2, Ok(true))]));
    }
}
