//! Runs both steps of an acquisition in one session. Shared by the Rust tests.

use redlock::engine::SessionContext;
use redlock::engine::acquire::{AttemptResult, Call};
use redlock::engine::request::{Cancel, Held, Request, Vote};

/// Acquires a lock, waiting and retrying for as long as `request.retry` allows.
pub(crate) async fn acquire(
    context: &SessionContext,
    request: &Request,
    mut cancel: Cancel,
) -> Result<Held, Vec<Vote>> {
    let mut call = Call::new(context, request);
    match call.begin(context, request, &mut cancel).await {
        AttemptResult::Acquired(held) => Ok(held),
        AttemptResult::Failed(votes) => Err(votes),
        AttemptResult::MayRetry => call.wait(context, request, cancel).await,
    }
}
