//! Staggered concurrent attempts, of which the first success wins.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::runtime::Handle;

/// Returns the first success among `attempts`, the last failure if all of them fail, or `None` if there are none.
///
/// The next attempt starts when a running one fails or `head_start` elapses. Earlier attempts keep running
/// concurrently.
pub(crate) async fn race<T, E, F>(
    attempts: impl IntoIterator<Item = F>,
    head_start: Duration,
    handle: &Handle,
) -> Option<Result<T, E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut attempts = attempts.into_iter().fuse();
    let mut running = FuturesUnordered::new();
    let mut last_failure = None;
    loop {
        let finished = if let Some(attempt) = attempts.next() {
            running.push(attempt);
            let Some(finished) = handle.timeout(head_start, running.next()).await else { continue };
            finished
        } else {
            running.next().await
        };
        match finished {
            Some(Ok(success)) => return Some(Ok(success)),
            Some(failure) => last_failure = Some(failure),
            None => return last_failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::System;
    use crate::runtime::Executor;
    use std::future::{pending, ready};
    use std::sync::Arc;
    use std::sync::mpsc;

    /// Races attempts with the given results. An attempt of `None` never completes.
    fn run_race(attempts: Vec<Option<Result<u8, u8>>>) -> Option<Result<u8, u8>> {
        let mut executor = Executor::new(Arc::new(System::default()));
        let handle = executor.handle().clone();
        let (done, result) = mpsc::channel();
        executor.handle().spawn(async move {
            let attempt = |end: Option<Result<u8, u8>>| async move {
                match end {
                    Some(end) => ready(end).await,
                    None => pending().await,
                }
            };
            done.send(race(attempts.into_iter().map(attempt), Duration::from_millis(1), &handle).await).unwrap();
        });
        loop {
            executor.run_until_stalled();
            if let Ok(result) = result.try_recv() {
                return result;
            }
        }
    }

    #[test]
    fn first_success_wins() {
        assert_eq!(run_race(vec![None, Some(Err(1)), None, Some(Ok(2)), Some(Ok(3))]), Some(Ok(2)));
        assert_eq!(run_race(vec![Some(Ok(1)), Some(Ok(2))]), Some(Ok(1)));
    }

    #[test]
    fn returns_last_error_if_all_fail() {
        assert_eq!(run_race(vec![Some(Err(1)), Some(Err(2))]), Some(Err(2)));
        assert_eq!(run_race(vec![]), None);
    }
}
