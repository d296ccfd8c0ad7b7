//! Compare-and-delete on one master: deletes a lock's keys if they still contain the lock value.

use std::sync::Arc;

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
    /// Make a single attempt.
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
    let delete_one = |resource_index| delete_resource(master, lock_state, index, resource_index, purpose);
    let replies = for_each_index(lock_state.resources.len(), MAX_CONCURRENCY, delete_one).await;
    let reply = combine_replies(replies);

    // A successful delete overrides the earlier read, which may have gone to a lagging replica. Only a custom script or
    // client can report a false success.
    let proves_ownership = reply == Ok(Release::Released) && !lock_state.script.is_custom() && !master.is_delegated();
    if proves_ownership {
        lock_state.record_read(index, true);
    }
    master.log_reply("release", lock_state, reply.as_ref());
    if reply.is_ok() {
        lock_state.apply_at(index, MasterEvent::Released);
    }
    reply
}

/// Spawns a task that runs [`delete`] once, as soon as a connection is available.
pub(super) fn delete_in_background(master: Arc<Master>, lock_state: Arc<LockState>, index: usize, handle: &Handle) {
    handle.spawn(async move { _ = delete(&master, &lock_state, index, Purpose::ReleaseLater).await });
}

/// Runs [`delete`] for a waiting caller, retrying after the errors that `retry_on` selects.
pub(super) async fn delete_with_retries(
    master: Arc<Master>,
    lock_state: Arc<LockState>,
    index: usize,
    handle: Handle,
    mut retry_on: RetryOn,
) -> Result<Release, Error> {
    let deadline = handle.now().after(RELEASE_TIMEOUT);
    loop {
        let reply = delete(&master, &lock_state, index, Purpose::Release).await;

        let is_demoted = reply.as_ref().is_err_and(Error::is_read_only);
        if is_demoted && retry_on != RetryOn::Nothing {
            // A failover is in progress, so expect other errors until the new master is ready.
            retry_on = RetryOn::Failure;
            lock_state.apply_at(index, MasterEvent::Demoted);
        }

        if reply == Err(Error::Timeout) {
            // The caller has waited long enough, but a connection that is still opening can deliver the release.
            if master.is_connecting() {
                delete_in_background(master, lock_state, index, &handle);
            }
            return reply;
        }

        let is_retryable = retry_on == RetryOn::Failure && may_succeed_later(&reply);
        if !is_retryable || handle.now().after(RESEND_DELAY) >= deadline {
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

/// Deletes one resource of a lock on the master at `index`, and records each attempt in `lock_state`.
async fn delete_resource(
    master: &Master,
    lock_state: &LockState,
    index: usize,
    resource_index: usize,
    purpose: Purpose,
) -> Result<Release, Error> {
    let resource = &lock_state.resources[resource_index];
    // `Master::call` runs the exchange once it has a connection, and again if the command has to be resent.
    let exchange = |connection: Connection| {
        connection.pending().record_release(lock_state);
        lock_state.begin_delete(index, resource_index);
        let now = master.now();
        async move {
            let result = send_release(connection, lock_state, resource, now).await;
            lock_state.end_delete(index, resource_index, classify(&result));
            result
        }
    };
    let still_needed = || !lock_state.status().is_superseded;
    let response = master.call(purpose, resource, exchange, still_needed).await?;
    Ok(response.reply?)
}

/// Combines one master's replies for all resources of a lock. The first error wins, and then any missing resource.
fn combine_replies(replies: Vec<Result<Release, Error>>) -> Result<Release, Error> {
    let mut combined = Release::Released;
    for reply in replies {
        if reply? == Release::Absent {
            combined = Release::Absent;
        }
    }
    Ok(combined)
}

/// Sends the release of one resource, using the cheapest command that the master supports and permits.
async fn send_release(
    connection: Connection,
    lock_state: &LockState,
    resource: &[u8],
    now: Instant,
) -> Result<Reply<Release>, Error> {
    loop {
        let method = connection.capabilities().compare_command;
        let command = lock_state.release_command(method, resource, now);
        let reply = connection.call_and_parse(&command, None, |reply| lock_state.script.check(reply)).await?;
        match reply {
            Err(BadReply::Rejected(error)) if method.is_rejected_by(&error) => {
                connection.learn(|server| server.compare_command = CompareAndDelete::Eval);
            }
            reply => return Ok(reply.and_then(|value| script::parse(value, script::parse_release))),
        }
    }
}

/// Classifies the effect of a release command. The effect is unknown if there was no reply, or after an unrecognized
/// error.
fn classify(result: &Result<Reply<Release>, Error>) -> DeleteResult {
    let reply = match result {
        Ok(reply) => reply,
        Err(error) if error.is_wrong_type() => return DeleteResult::Absent,
        Err(error) if error.is_read_only() || *error == Error::NoScript => return DeleteResult::NotExecuted,
        Err(_) => return DeleteResult::Unknown,
    };
    match reply.clone().map_err(Error::from) {
        Ok(Release::Released) => DeleteResult::Found,
        Ok(Release::Absent) => DeleteResult::Absent,
        Err(error) if error.is_wrong_type() => DeleteResult::Absent,
        Err(error) if error.may_have_run() => DeleteResult::Unknown,
        Err(_) => DeleteResult::NotExecuted,
    }
}
