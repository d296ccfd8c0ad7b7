//! Sends a request to all masters in parallel, and collects replies until a quorum decides.

use std::future::poll_fn;
use std::task::Poll;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use crate::error::Error;
use crate::quorum::{self, Verdict};
use crate::runtime::on_heap;

/// A list with an item for each master.
pub(super) type PerMaster<T> = SmallVec<[T; 8]>;

/// One request to all masters, and the replies received so far.
pub(super) struct Fanout<T> {
    /// Each master's reply. Starts as [`Error::NotSent`], becomes [`Error::NotAwaited`] when the request is started,
    /// and is overwritten when the reply is collected.
    pub(super) replies: Vec<Result<T, Error>>,
    /// The outstanding requests. Each resolves to a master's index and reply. With so few, polling all of them is
    /// cheaper than a `FuturesUnordered`, which also wakes its task once more after it has polled every future.
    pub(super) outstanding: Vec<BoxFuture<'static, (usize, Result<T, Error>)>>,
    /// Whether the verdict still waits for each master. Cleared when the master's reply is collected.
    awaited: PerMaster<bool>,
    pub(super) quorum: usize,
    /// Returns whether a reply counts toward the quorum.
    agrees: fn(&T) -> bool,
}

impl<T> Fanout<T> {
    /// Creates a fanout with no requests started yet. The verdict waits for the `awaited` masters, and needs `quorum`
    /// replies that satisfy `agrees`.
    pub(super) fn new(quorum: usize, awaited: PerMaster<bool>, agrees: fn(&T) -> bool) -> Self {
        let replies = awaited.iter().map(|_| Err(Error::NotSent)).collect();
        Self { replies, outstanding: Vec::with_capacity(awaited.len()), awaited, quorum, agrees }
    }

    /// Adds the request to the master at `index`. The future makes progress while replies are being collected.
    pub(super) fn push<F>(&mut self, index: usize, request: impl FnOnce() -> F)
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.replies[index] = Err(Error::NotAwaited);
        self.outstanding.push(on_heap(|| request().map(move |reply| (index, reply))));
    }

    /// Collects replies until `is_enough` returns `true` or no request is outstanding.
    pub(super) async fn collect_until(&mut self, is_enough: impl Fn(&Self) -> bool) {
        poll_fn(|cx| {
            let mut pending = 0;
            // `is_enough` may also depend on what polling a request did, such as writing a command.
            while !self.outstanding.is_empty() && !is_enough(self) {
                let request = self.outstanding.get_mut(pending);
                match request.map(|request| request.poll_unpin(cx)) {
                    Some(Poll::Ready((index, reply))) => {
                        drop(self.outstanding.remove(pending));
                        self.replies[index] = reply;
                        self.awaited[index] = false;
                    }
                    Some(Poll::Pending) => pending += 1,
                    None => return Poll::Pending,
                }
            }
            Poll::Ready(())
        })
        .await;
    }

    /// Collects replies until the verdict is decided or no request is outstanding, and returns the verdict.
    pub(super) async fn decide(&mut self) -> Verdict {
        self.collect_until(|fanout| fanout.verdict() != Verdict::Open).await;
        self.verdict()
    }

    /// Collects the replies to all outstanding requests.
    pub(super) async fn collect_all(&mut self) {
        self.collect_until(|_| false).await;
    }

    /// Collects replies until the verdict no longer waits for any of `masters`.
    pub(super) async fn collect_from(&mut self, masters: &[usize]) {
        self.collect_until(|fanout| !masters.iter().any(|&index| fanout.awaits(index))).await;
    }

    /// Returns whether the verdict still waits for the master at `index`.
    pub(super) fn awaits(&self, index: usize) -> bool {
        self.awaited[index]
    }

    /// Returns how many masters the verdict still waits for.
    pub(super) fn awaited_count(&self) -> usize {
        self.awaited.iter().filter(|&&is_awaited| is_awaited).count()
    }

    /// Returns whether any master has sent a reply that does not count toward the quorum.
    pub(super) fn has_refusal(&self) -> bool {
        !self.replies.iter().flatten().all(self.agrees)
    }

    /// Returns whether the verdict is open only because replies are missing, with no master having disagreed.
    pub(super) fn is_stalled(&self) -> bool {
        self.verdict() == Verdict::Open && !self.has_refusal()
    }

    /// Returns the verdict based on the replies so far.
    pub(super) fn verdict(&self) -> Verdict {
        let agreed = self.replies.iter().flatten().filter(|reply| (self.agrees)(reply)).count();
        quorum::verdict(agreed, self.awaited_count(), self.quorum)
    }
}
