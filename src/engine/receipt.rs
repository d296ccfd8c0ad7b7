//! When and how the release of a lease writes a [`Receipt`].

use std::time::Duration;

use rand::Rng;
use redis::Value;

use crate::clock::Instant;
use crate::engine::Masters;
use crate::error::{Error, is_redirection};
use crate::master::connection::Connection;
use crate::runtime::Handle;
use crate::wire::lock_state::{LockEvent, LockState};
use crate::wire::receipt::{NOT_WRITTEN, Receipt};
use crate::wire::script::{BadReply, CompareAndDelete, Reply};

/// A lease that ends this soon after its grant gets a receipt. After a longer time, one more round trip matters little.
const SHORT_BLOCK: Duration = Duration::from_millis(250);

/// Whether a lease is released at once and with a receipt, instead of being read first. That saves a short block a
/// round trip, but it needs a script of our own on each master.
pub(super) fn replaces_read(masters: &Masters, lock_state: &LockState) -> bool {
    lock_state.status().leased_at.is_some_and(|start| masters.handle().now().since(start) < SHORT_BLOCK)
        && !lock_state.script.is_custom()
        && !masters.iter().any(|master| master.is_delegated() || master.refuses_receipts())
}

/// Has each release of the lock write a receipt, which lasts `until` the holder stops waiting for it.
pub(super) fn request(handle: &Handle, lock_state: &LockState, until: Instant) {
    let id = handle.with_random(Rng::next_u64);
    let ttl_ms = u64::try_from(until.since(handle.now()).as_millis()).unwrap_or(u64::MAX).max(1);
    lock_state.apply(LockEvent::ReceiptWanted(Receipt { id, ttl_ms }));
}

/// Releases one resource with a receipt. Returns `None` if a plain release has to be sent instead, because no receipt is
/// wanted or the master refuses the script.
pub(super) async fn release(
    connection: &Connection,
    lock_state: &LockState,
    resource: &[u8],
) -> Result<Option<Reply<Value>>, Error> {
    // No caller waits for the deletion, so it could not follow a redirection to a slot that is moving.
    let is_possible = |_: &Receipt| connection.capabilities().allows_receipts() && !connection.is_asking();
    let Some(receipt) = lock_state.status().receipt.filter(is_possible) else {
        return Ok(None);
    };
    let command = receipt.add_to(&lock_state.release_command(CompareAndDelete::Eval, resource), resource);
    let reply = connection.ask(&command, None, |reply| lock_state.script.check(reply)).await?;
    let is_refused = reply.as_ref().is_err_and(refuses_script);
    if is_refused || reply.as_ref().is_ok_and(|reply| *reply == NOT_WRITTEN) {
        connection.learn(|server| server.refuses_receipts = true);
    }
    Ok((!is_refused).then_some(reply))
}

/// Whether a master has refused a script for good. It may still accept a release in another form.
fn refuses_script(reply: &BadReply) -> bool {
    let BadReply::Refused(refusal) = reply else { return false };
    let error = Error::from(refusal.clone());
    !(is_redirection(refusal) || error.is_transient() || error.is_wrong_type())
}
