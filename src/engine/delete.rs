//! Compare-and-delete on one master: deletes a lock's keys if they still contain the lock value.

use std::sync::Arc;

use futures_util::FutureExt;
use redis::Value;

use crate::clock::Instant;
use crate::engine::exchange::{MAX_CONCURRENCY, for_each_index};
use crate::error::Error;
use crate::lock_state::{DeleteResult, LockState, MasterEvent};
use crate::master::connection::Connection;
use crate::master::{Master, Purpose};
use crate::runtime::Handle;
use crate::timing::{RELEASE_TIMEOUT, RESEND_DELAY};
use crate::wire::script::{self, BadReply, CompareAndDelete, Release, Reply};

/// Which errors a caller retries a release after, for at most [`RELEASE_TIMEOUT`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryOn {
    Nothing,
    /// Retry if the master was demoted to a replica. Only the new master can release the lock and report whether the
    /// lock survived the failover.
    Demotion,
    /// Also retry after any other error that may be transient, because the process may exit before a repair could
    /// succeed.
    Failure,
}

/// Deletes all resources of a lock on the master at `index`, and records the results in `lock_state`.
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
                let reply = sent.map(|reply| reply.and_then(|value| script::parse(value, script::parse_release)));
                lock_state.end_delete(index, number, result_of(&reply));
                reply
            })
        };
        Ok(master.call(purpose, resource, exchange, || !lock_state.status().is_superseded).await?.reply?)
    };
    let replies: Result<Vec<Release>, Error> =
        for_each_index(lock_state.resources.len(), MAX_CONCURRENCY, delete_one).await.into_iter().collect();
    let reply = replies.map(|all| if all.contains(&Release::Absent) { Release::Absent } else { Release::Released });
    // A successful delete overrides the earlier read, which may have gone to a lagging replica. Only a custom script or
    // client can report a false success.
    if reply == Ok(Release::Released) && !lock_state.script.is_custom() && !master.is_delegated() {
        lock_state.record_read(index, true);
    }
    master.log_reply("release", lock_state, reply.as_ref());
    if reply.is_ok() {
        lock_state.apply_at(index, MasterEvent::Released);
    }
    reply
}

/// Runs [`delete`] for a waiting caller, retrying after the errors that `retry_on` selects.
pub(super) async fn delete_with_retries(
    master: Arc<Master>,
    lock_state: Arc<LockState>,
    index: usize,
    handle: Handle,
    mut retry_on: RetryOn,
) -> Result<Release, Error> {
    let until = handle.now().after(RELEASE_TIMEOUT);
    loop {
        let reply = delete(&master, &lock_state, index, Purpose::Release).await;
        if retry_on != RetryOn::Nothing && reply.as_ref().is_err_and(Error::is_read_only) {
            retry_on = RetryOn::Failure;
            lock_state.apply_at(index, MasterEvent::Demoted);
        }
        if reply == Err(Error::Timeout) {
            if master.is_connecting() {
                handle.spawn(async move { _ = delete(&master, &lock_state, index, Purpose::ReleaseLater).await });
            }
            return reply;
        }
        if retry_on != RetryOn::Failure || !may_succeed_later(&reply) || handle.now().after(RESEND_DELAY) >= until {
            return reply;
        }
        handle.sleep(RESEND_DELAY).await;
    }
}

/// Returns whether a release is worth retrying, because the command may not have reached the master or was not executed
/// yet.
pub(super) fn may_succeed_later(reply: &Result<Release, Error>) -> bool {
    match reply {
        Ok(_) | Err(Error::NotSent | Error::UnsupportedTls(_)) => false,
        Err(error @ Error::Reply(_)) => !error.is_denial() && !error.is_wrong_type(),
        Err(_) => true,
    }
}

/// Sends the release of one resource, using the cheapest command that the master supports and permits.
async fn send(
    connection: Connection,
    lock_state: &LockState,
    resource: &[u8],
    now: Instant,
) -> Result<Reply<Value>, Error> {
    loop {
        let way = connection.capabilities().compare_command;
        let release = lock_state.release_command(way, resource, now);
        match connection.call_and_parse(&release, None, |reply| lock_state.script.check(reply)).await? {
            Err(BadReply::Refused(error)) if way.is_refused_by(&error) => {
                connection.learn(|server| server.compare_command = CompareAndDelete::Eval);
            }
            reply => return Ok(reply),
        }
    }
}

/// Classifies the effect of a release command. The effect is unknown if there was no reply, or after an unrecognized
/// error.
fn result_of(reply: &Result<Reply<Release>, Error>) -> DeleteResult {
    match reply {
        Ok(Ok(Release::Released)) => DeleteResult::Found,
        Ok(Ok(Release::Absent)) => DeleteResult::Absent,
        Ok(Err(refusal)) => match Error::from(refusal.clone()) {
            error if error.is_wrong_type() => DeleteResult::Absent,
            error if error.may_have_run() => DeleteResult::Unknown,
            _ => DeleteResult::NotExecuted,
        },
        Err(error) if error.is_wrong_type() => DeleteResult::Absent,
        Err(error) if error.is_read_only() || *error == Error::NoScript => DeleteResult::NotExecuted,
        Err(_) => DeleteResult::Unknown,
    }
}
