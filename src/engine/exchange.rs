//! The exchanges with one master that several operations have in common.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, join, join_all, ready};
use redis::{Cmd, Value};

use crate::engine::receipt;
use crate::error::{Error, is_redirection};
use crate::master::connection::{Connection, SentLock};
use crate::master::{Master, Purpose};
use crate::wire::lock_state::{DeleteResult, LockState, MasterEvent};
use crate::wire::mode::Mode;
use crate::wire::receipt::Receipt;
use crate::wire::script::{self, BadReply, CompareAndDelete, Grant, Release, Reply};
use crate::wire::{fence, shared};

/// How many resources of one lock are asked for at once, at most. The rest follows only after these have answered, so
/// the deadline of a round limits how much is sent.
pub(super) const MAX_AT_ONCE: usize = 1000;

/// Calls `ask` for each resource, for up to `at_once` of them at the same time, and returns all results.
pub(super) async fn for_each_resource<'a, F: Future>(
    resources: &'a [impl AsRef<[u8]>],
    at_once: usize,
    ask: impl Fn(&'a [u8]) -> F,
) -> Vec<F::Output> {
    if let [only] = resources {
        return vec![ask(only.as_ref()).await];
    }
    let mut results = Vec::with_capacity(resources.len());
    for some in resources.chunks(at_once) {
        results.extend(join_all(some.iter().map(|resource| ask(resource.as_ref()))).await);
    }
    results
}

/// Does [`for_each_resource`], and returns all answers or the first error. It waits for every answer, even after an
/// error: if a grant arrived after this had returned, it would not be undone.
pub(super) fn for_all_resources<'a, T, F: Future<Output = Result<T, Error>>>(
    resources: &'a [impl AsRef<[u8]>],
    ask: impl Fn(&'a [u8]) -> F,
) -> impl Future<Output = Result<Vec<T>, Error>> {
    for_each_resource(resources, MAX_AT_ONCE, ask).map(|results| results.into_iter().collect())
}

/// Makes an error of the server the answer of an exchange, so that it does not count against the health of the master.
/// A master that may not be asked about a key still votes as well as any other. A redirection stays as it is, since it
/// says where to ask instead.
pub(super) fn tolerate_error<T>(reply: Reply<T>) -> Reply<Reply<T>> {
    match reply {
        Err(BadReply::Refused(error)) if is_redirection(&error) => Err(BadReply::Refused(error)),
        other => Ok(other),
    }
}

/// Asks whether a master has one resource of a lock, or the receipt of its release.
pub(super) async fn ask_has(
    connection: Connection,
    lock_state: &LockState,
    resource: &[u8],
) -> Result<Reply<bool>, Error> {
    let reply = connection.call(&lock_state.mode.read(resource, &lock_state.key), None).await?;
    let has_it = script::read(reply, script::holder).map(|holder| holder.as_ref() == Some(&lock_state.key));
    // A release may arrive between the two reads, so the receipt is read last.
    let (Ok(false), Some(receipt)) = (&has_it, lock_state.status().receipt) else { return Ok(has_it) };
    let reply = connection.call(&receipt.read(resource), None).await?;
    Ok(script::read(reply, script::release).map(|found| found == Release::Released))
}

/// Whether a master has all resources of a lock. `None` if it does not say: a user may be allowed only to take and
/// release locks.
pub(super) async fn has(master: &Master, lock_state: &LockState, purpose: Purpose) -> Result<Option<bool>, Error> {
    let has_one = |resource| async move {
        let exchange = |connection| async move { Ok(tolerate_error(ask_has(connection, lock_state, resource).await?)) };
        match master.call(purpose, resource, exchange, || true).await?.reply?.map_err(Error::from) {
            Ok(has_it) => Ok(Some(has_it)),
            Err(error) if error.is_wrong_type() => Ok(Some(false)),
            Err(error) if error.is_transient() => Err(error),
            Err(_) => Ok(None),
        }
    };
    let answers = for_each_resource(&lock_state.resources, MAX_AT_ONCE, has_one).await;
    // If one resource is gone, this master has lost the lock, even if the other resources could not be read.
    if answers.contains(&Ok(Some(false))) {
        return Ok(Some(false));
    }
    let answers: Vec<_> = answers.into_iter().collect::<Result<_, _>>()?;
    Ok((!answers.contains(&None)).then_some(true))
}

/// The vote of a master, and its reply to the token if one was proposed.
pub(super) type FencedGrant = (Grant, Option<fence::Reply>);

/// Takes a resource for `ttl_ms` milliseconds: by [`Mode::take`], or by a script that also proposes the fencing `token`.
/// A script may have to be sent again later, so the TTL is computed for each command.
pub(super) async fn take(
    connection: Connection,
    resource: &[u8],
    sent_lock: SentLock,
    ttl_ms: impl Fn() -> u64,
    token: Option<u64>,
    waited: Option<Duration>,
    still_needed: impl Fn() -> bool,
) -> Result<Reply<FencedGrant>, Error> {
    let key = &sent_lock.lock_state.key;
    let Some(token) = token else {
        let set = sent_lock.lock_state.mode.take(resource, key, ttl_ms(), waited);
        // The grant is recorded while the command still counts as unanswered, so that no release misses both.
        let read = |reply| {
            let grant = script::grant(reply)?;
            if grant == Grant::Granted {
                sent_lock.lock_state.apply_at(sent_lock.master, MasterEvent::GrantRead);
            }
            Ok(grant)
        };
        return Ok(match connection.ask(&set, Some(sent_lock.clone()), read).await? {
            Err(error) if Error::from(error.clone()).is_wrong_type() => Ok((Grant::Refused, None)),
            reply => reply.map(|grant| (grant, None)),
        });
    };
    let command = |form| fence::Invocation::acquire(resource, key, ttl_ms(), token).command(form);
    let reply = run_fencing(connection, command, Some(&sent_lock), still_needed).await?;
    Ok(reply.map(|reply| (reply.granted.into(), Some(reply))))
}

/// Checks the readers' gate together with `take`, for a writer that has `waited` for so long. If the gate stops it, a
/// grant counts as a refusal, so that a failed round releases it. The gate only advises, so its errors are ignored.
pub(super) async fn unless_gated(
    connection: Connection,
    resource: &[u8],
    key: &[u8],
    waited: Option<Duration>,
    take: impl Future<Output = Result<Reply<FencedGrant>, Error>>,
) -> Result<Reply<FencedGrant>, Error> {
    let check = shared::Action::CheckGate.command(resource, key, 0, waited);
    match join(connection.call(&check, None), take).await {
        (Ok(Value::Int(0..)), Ok(Ok((Grant::Granted, fence)))) => Ok(Ok((Grant::Refused, fence))),
        (_, reply) => reply,
    }
}

/// The error of a master that gave no vote in reply to [`take`] with this `token`.
pub(super) fn take_error(reply: BadReply, mode: Mode, token: Option<u64>) -> Error {
    match (mode, token) {
        (Mode::Shared, _) => shared::failure_reason(reply),
        (Mode::Exclusive, Some(_)) => fence::failure_reason(reply),
        (Mode::Exclusive, None) => reply.into(),
    }
}

/// Sends the `command` of a fencing script in the form that the master accepts. `sent_lock` is the lock that it
/// takes, if any. `still_needed` says whether to try another form after the master has refused one.
pub(super) async fn run_fencing(
    connection: Connection,
    command: impl Fn(fence::Form) -> Cmd,
    sent_lock: Option<&SentLock>,
    still_needed: impl Fn() -> bool,
) -> Result<Reply<fence::Reply>, Error> {
    loop {
        let form = connection.capabilities().fencing_form;
        let reply = script::read(connection.call(&command(form), sent_lock.cloned()).await?, fence::reply);
        let fallback = match &reply {
            Err(BadReply::Refused(error)) => form.fallback(error),
            _ => None,
        };
        connection.learn(|server| server.fencing_form = fallback.unwrap_or_else(|| form.next()));
        if fallback.is_none() || !still_needed() {
            return Ok(reply);
        }
    }
}

/// Sends `command` in the cheapest form that the master has and allows, starting with `compare_command`. Stops when
/// `still_needed` returns `false`. `read` reads the reply.
pub(super) async fn compare_and<T>(
    connection: Connection,
    mut compare_command: CompareAndDelete,
    still_needed: impl Fn() -> bool,
    command: impl Fn(CompareAndDelete) -> Cmd,
    read: impl Fn(Value) -> Result<T, Error>,
) -> Result<Reply<T>, Error> {
    loop {
        if !still_needed() {
            return Err(Error::NotSent);
        }
        let reply = connection.ask(&command(compare_command), None, &read).await?;
        let Err(BadReply::Refused(error)) = &reply else { return Ok(reply) };
        let Some(next) = compare_command.fallback(error) else { return Ok(reply) };
        if error.code() != "NOSCRIPT" {
            connection.learn(|server| server.compare_command = next);
        }
        compare_command = next;
    }
}

/// Releases the lock on one master when no caller waits for the answer. This always sends the whole script, since no
/// caller could react to a `NOSCRIPT`.
pub(super) async fn release_unawaited(
    master: Arc<Master>,
    lock_state: Arc<LockState>,
    index: usize,
) -> Result<(), Error> {
    let receipt = lock_state.status().receipt;
    let answers =
        for_all_resources(&lock_state.resources, |resource| release_resource(resource, &master, &lock_state, index))
            .await;
    master.log_answer("release", &lock_state, answers.as_ref().map(|_| format_args!("done")));
    record_releases(&lock_state, index, answers)?;
    // The holder deletes the receipts too, but on another connection, where it may have overtaken this release.
    let has_found_all = lock_state.at(index).deleted >= lock_state.resources.len();
    let is_discarded = lock_state.status().receipt.is_none();
    if (has_found_all || is_discarded)
        && let Some(receipt) = receipt
    {
        delete_receipts(master, lock_state, receipt).boxed().await;
    }
    Ok(())
}

/// Runs `send`, which releases one resource, and records whether its effect is known. It is not known without an
/// answer, or after the error of a proxy that has given up on its server.
///
/// This is no `async fn`, which would store `send` twice: thousands of releases may be in progress at once.
pub(super) fn track_delete(
    lock_state: &LockState,
    index: usize,
    resource: &[u8],
    send: impl Future<Output = Result<Reply<Release>, Error>>,
) -> impl Future<Output = Result<Reply<Release>, Error>> {
    if !lock_state.begin_delete(index, resource) {
        return Either::Left(ready(Err(Error::NotSent)));
    }
    Either::Right(send.inspect(move |reply| {
        let result = match reply {
            Ok(Ok(Release::Released)) => DeleteResult::Found,
            Ok(Ok(Release::Absent)) => DeleteResult::Absent,
            Ok(Err(refusal)) => match Error::from(refusal.clone()) {
                error if error.is_wrong_type() => DeleteResult::Absent,
                error if error.is_from_proxy() => DeleteResult::Unknown,
                _ => DeleteResult::NotExecuted,
            },
            Err(error) if error.is_wrong_type() => DeleteResult::Absent,
            Err(Error::NotSent) => DeleteResult::NotExecuted,
            Err(_) => DeleteResult::Unknown,
        };
        lock_state.end_delete(index, resource, result);
    }))
}

/// Records that a master has answered the release of each resource, and returns its answer for all of them.
pub(super) fn record_releases(
    lock_state: &LockState,
    index: usize,
    answers: Result<Vec<Release>, Error>,
) -> Result<Release, Error> {
    let answers = answers?;
    lock_state.apply_at(index, MasterEvent::Released);
    Ok(if answers.contains(&Release::Absent) { Release::Absent } else { Release::Released })
}

async fn release_resource(
    resource: &[u8],
    master: &Master,
    lock_state: &LockState,
    index: usize,
) -> Result<Release, Error> {
    let exchange = |connection: Connection| {
        connection.record_release(lock_state);
        lock_state.apply_at(index, MasterEvent::ReleaseSent);
        let send = async move {
            let plain = || lock_state.release_command(connection.capabilities().compare_command, resource);
            let reply = match receipt::release(&connection, lock_state, resource).boxed().await? {
                Some(reply) => reply,
                None => Ok(connection.call(&plain(), None).await?),
            };
            Ok(reply.and_then(|reply| script::read(reply, script::release)))
        };
        track_delete(lock_state, index, resource, send)
    };
    Ok(master
        .call(Purpose::ReleaseLater, resource, exchange, || lock_state.owns_key_at(index, master.now()))
        .await?
        .reply?)
}

/// Deletes the receipts at one master. If it is down, they expire.
pub(super) async fn delete_receipts(master: Arc<Master>, lock_state: Arc<LockState>, receipt: Receipt) {
    let master = &master;
    let delete = |resource| async move {
        let exchange = |connection: Connection| async move {
            Ok(tolerate_error(connection.ask(&receipt.delete(resource), None, Ok).await?))
        };
        if master.is_healthy() || master.is_connected(resource) {
            _ = master.call(Purpose::Release, resource, exchange, || true).await;
        }
    };
    // All are written at once, since the caller may not drive its session again.
    for_each_resource(&lock_state.resources, usize::MAX, delete).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::server_error;

    #[test]
    fn only_a_redirection_is_not_tolerated() {
        let tolerated = |text| tolerate_error::<()>(Err(BadReply::Refused(server_error(text))));
        assert!(matches!(tolerated("NOPERM no lists"), Ok(Err(_))));
        assert!(tolerated("MOVED 1 host:1").is_err());
    }
}
