//! Chooses which semaphore permit a round tries to acquire.
//! The choice is only advisory: each permit is an ordinary lock.
//!
//! A counter on each master would not implement a semaphore. With masters A, B and C and two permits, three clients
//! could hold AB, BC and AC.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::{FutureExt, StreamExt, stream};
use rand::seq::SliceRandom;

use crate::engine::Masters;
use crate::engine::exchange::MAX_CONCURRENCY;
use crate::engine::fanout::{Fanout, PerMaster};
use crate::engine::read::{self, Tracking};
use crate::engine::request::{Request, Retry};
use crate::error::Error;
use crate::master::Master;
use crate::quorum;
use crate::runtime::Handle;
use crate::timing::{HEDGE_DELAY, REPLY_TIMEOUT};

/// How many permits are read first. The rest are read only if all of these are held, so the cost of a call does not
/// grow with the size of an unsaturated semaphore.
const SAMPLE_SIZE: usize = 64;

/// Returns the index of the permit most likely to be granted, or `None` if all that were read are held. Ties are broken at
/// random, so that callers rarely collide. Permits in `attempted` are chosen last.
pub(super) async fn choose(masters: &Masters, request: &Request, attempted: &[usize]) -> Option<usize> {
    let mut permits: Vec<usize> = (0..request.target.permits().len()).collect();
    masters.handle().with_random(|random| permits.shuffle(random));
    permits.sort_by_key(|permit| attempted.contains(permit));
    let (sample, rest) = permits.split_at(permits.len().min(SAMPLE_SIZE));
    // A burst of calls leaves the rest to the wait queue, where one read serves them all.
    let has_time = matches!(request.retry, Retry::Until(timeout) if timeout >= REPLY_TIMEOUT);
    let may_wait = has_time && masters.may_queue(request);
    let can_defer = || may_wait && masters.contention.is_burst(&request.target.queue_name());
    match choose_among(masters, request, sample, attempted).await {
        None if !rest.is_empty() && !can_defer() => choose_among(masters, request, rest, attempted).await,
        best => best,
    }
}

/// Returns the best candidate among `permits`: one that was not `attempted` if possible, and held on the fewest
/// masters.
async fn choose_among(masters: &Masters, request: &Request, permits: &[usize], attempted: &[usize]) -> Option<usize> {
    let replies = read_on_quorum(masters, request, permits).await;
    let refusals = |index: usize| replies.iter().flatten().filter(|held| held[index]).count();

    let candidates =
        (0..permits.len()).filter(|&index| quorum::is_possible(masters.len(), refusals(index), request.quorum));
    let best = candidates.min_by_key(|&index| (attempted.contains(&permits[index]), refusals(index)))?;
    Some(permits[best])
}

/// Reads `permits` in one round trip, and returns for each master which of them are held. Waits only for a quorum,
/// because the following round covers the other masters and detects an outage.
async fn read_on_quorum(masters: &Masters, request: &Request, permits: &[usize]) -> Vec<Result<Vec<bool>, Error>> {
    let names: Arc<[_]> = permits.iter().map(|&permit| request.target.permits()[permit].clone()).collect();
    let mut fanout = Fanout::new(request.quorum, PerMaster::from_elem(true, masters.len()), |_| true);
    let read = |index: usize| read_held(Arc::clone(&masters[index]), Arc::clone(&names), masters.handle().clone());

    let needs_suspects = masters.needs_suspects(request.quorum);
    let (first, suspects): (Vec<_>, Vec<_>) =
        (0..masters.len()).partition(|&index| needs_suspects || masters[index].is_healthy());
    for index in first {
        fanout.push(index, || read(index));
    }

    // A healthy master may have just failed, and the suspect masters may have recovered.
    if !suspects.is_empty() {
        let verdict = masters.handle().timeout_while_driven(HEDGE_DELAY, pin!(fanout.decide())).await;
        if verdict.is_none() {
            for index in suspects {
                fanout.push(index, || read(index));
            }
        }
    }
    fanout.decide().await;
    fanout.replies
}

/// Returns whether each name is held on this master. In a cluster, a name counts as held if its shard does not respond.
async fn read_held(master: Arc<Master>, names: Arc<[Vec<u8>]>, handle: Handle) -> Result<Vec<bool>, Error> {
    let start = handle.now();
    let keys: Vec<&[u8]> = names.iter().map(Vec::as_slice).collect();
    if let Some(statuses) = read::batch_status(&master, &keys, Tracking::Off).await? {
        return Ok(statuses.iter().map(|status| status.exists).collect());
    }

    // Without `MGET`, read the keys individually.
    let read = |(index, key)| read::status(&master, key, Tracking::Off, &handle).map(move |status| (index, status));
    let reads: Vec<_> = keys.iter().copied().enumerate().map(read).collect();
    let mut statuses = stream::iter(reads).buffer_unordered(MAX_CONCURRENCY);

    let mut held = vec![true; keys.len()];
    let mut has_free_permit = false;
    let mut failure = None;
    let mut timeout = handle.sleep(Duration::MAX);
    while let Either::Left((Some((index, status)), _)) = select(statuses.next(), &mut timeout).await {
        match status {
            Ok(status) if status.exists => {}
            Ok(_) => {
                // After the first free permit, wait for the other shards only as long as this reply took.
                if master.is_cluster() && !has_free_permit {
                    timeout = handle.sleep(handle.now().since(start));
                }
                held[index] = false;
                has_free_permit = true;
            }
            Err(error) => failure = Some(error),
        }
    }

    match failure {
        Some(error) if !has_free_permit => Err(error),
        _ => Ok(held),
    }
}
