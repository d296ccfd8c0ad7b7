//! Deletes the keys of a lock on one master, if they still have its value.

use std::sync::Arc;

use futures_util::FutureExt;
use redis::Value;

use crate::clock::Instant;
use crate::engine::exchange::{MAX_AT_ONCE, for_each_index};
use crate::error::Error;
use crate::lock_state::{DeleteResult, LockState, MasterEvent};
use crate::master::connection::Connection;
use crate::master::{Master, Purpose};
use crate::runtime::Handle;
use crate::timing::{RELEASE_TIMEOUT, RETRY_PAUSE};
use crate::wire::script::{self, BadReply, CompareAndDelete, Release, Reply};

/// After which errors a caller tries a release again, for [`RELEASE_TIMEOUT`] at most.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryOn {
    Nothing,
    /// The master has become a replica. Only its successor can release the lock, and knows whether it has survived.
    Demotion,
    /// Also any other error that may pass, since the process may end before a repair could succeed.
    Failure,
}

/// Deletes all resources of a lock on the master with this `index`, and records the results in `lock_state`.
pub(super) async fn delete(
    master: &Master,
    lock_state: &LockState,
    index: usize,
    purpose: Purpose,
) -> Result<Release, Error> {
    let delete_one = |number: usize| async move {
        let resource = &lock_state.resources[number];
        let exchange = |connection: Connection| {
            connection.record_release(lock_state);
            lock_state.begin_delete(index, number);
            send(connection, lock_state, resource, master.now()).map(move |sent| {
                let reply = sent.map(|reply| reply.and_then(|value| script::read(value, script::release)));
                lock_state.end_delete(index, number, result_of(&reply));
                reply
            })
        };
        Ok(master.call(purpose, resource, exchange, || !lock_state.status().is_superseded).await?.reply?)
    };
    let answers: Result<Vec<Release>, Error> =
        for_each_index(lock_state.resources.len(), MAX_AT_ONCE, delete_one).await.into_iter().collect();
    let answer = answers.map(|all| if all.contains(&Release::Absent) { Release::Absent } else { Release::Released });
    // A read may have gone to a replica that lags. Only the caller's own script or client can invent a release.
    if answer == Ok(Release::Released) && !lock_state.script.is_custom() && !master.is_delegated() {
        lock_state.record_read(index, true);
    }
    master.log_answer("release", lock_state, answer.as_ref());
    if answer.is_ok() {
        lock_state.apply_at(index, MasterEvent::Released);
    }
    answer
}

/// Does [`delete`] for a caller that waits.
pub(super) async fn delete_with_retries(
    master: Arc<Master>,
    lock_state: Arc<LockState>,
    index: usize,
    handle: Handle,
    mut retry_on: RetryOn,
) -> Result<Release, Error> {
    let until = handle.now().after(RELEASE_TIMEOUT);
    loop {
        let answer = delete(&master, &lock_state, index, Purpose::Release).await;
        if retry_on != RetryOn::Nothing && answer.as_ref().is_err_and(Error::is_read_only) {
            retry_on = RetryOn::Failure;
            lock_state.apply_at(index, MasterEvent::Demoted);
        }
        if answer == Err(Error::Timeout) {
            if master.is_connecting() {
                handle.spawn(async move { _ = delete(&master, &lock_state, index, Purpose::ReleaseLater).await });
            }
            return answer;
        }
        if retry_on != RetryOn::Failure || !may_succeed_later(&answer) || handle.now().after(RETRY_PAUSE) >= until {
            return answer;
        }
        handle.sleep(RETRY_PAUSE).await;
    }
}

/// Whether the release may not have arrived at a master, or was not carried out yet.
pub(super) fn may_succeed_later(answer: &Result<Release, Error>) -> bool {
    match answer {
        Ok(_) | Err(Error::NotSent | Error::UnsupportedTls(_)) => false,
        Err(error) if error.is_reply() => !error.is_denial() && !error.is_wrong_type(),
        Err(_) => true,
    }
}

/// Sends the release of one resource, in the cheapest form that the master has and allows.
async fn send(
    connection: Connection,
    lock_state: &LockState,
    resource: &[u8],
    now: Instant,
) -> Result<Reply<Value>, Error> {
    loop {
        let way = connection.capabilities().compare_command;
        let release = lock_state.release_command(way, resource, now);
        match connection.ask(&release, None, |reply| lock_state.script.check(reply)).await? {
            Err(BadReply::Refused(error)) if way.is_refused_by(&error) => {
                connection.learn(|server| server.compare_command = CompareAndDelete::Eval);
            }
            reply => return Ok(reply),
        }
    }
}

/// What a release has done. That is not known without an answer, or after an error of unknown meaning.
fn result_of(reply: &Result<Reply<Release>, Error>) -> DeleteResult {
    match reply {
        Ok(Ok(Release::Released)) => DeleteResult::Found,
        Ok(Ok(Release::Absent)) => DeleteResult::Absent,
        Ok(Err(refusal)) => match Error::from(refusal.clone()) {
            error if error.is_wrong_type() => DeleteResult::Absent,
            error if error.may_be_executed() => DeleteResult::Unknown,
            _ => DeleteResult::NotExecuted,
        },
        Err(error) if error.is_wrong_type() => DeleteResult::Absent,
        Err(error) if error.is_read_only() || *error == Error::NoScript => DeleteResult::NotExecuted,
        Err(_) => DeleteResult::Unknown,
    }
}
