//! Runs all steps of an acquisition in one session. Shared by the Rust tests.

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
    let mut result = call.begin(context, request, &mut cancel).await;
    loop {
        match result {
            AttemptResult::Acquired(held) => return Ok(held),
            AttemptResult::Failed(votes) => return Err(votes),
            AttemptResult::MayRetry => result = call.resume(context, request, &mut cancel).await,
        }
    }
}
