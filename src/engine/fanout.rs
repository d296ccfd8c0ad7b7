//! Asks all masters at once. Their answers are taken until a quorum decides.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use futures_util::future::{BoxFuture, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use crate::error::Error;
use crate::quorum::{self, Verdict};
use crate::runtime::Sleep;

/// The answers of all masters to one question, as they arrive.
pub(super) struct Fanout<T> {
    /// What each master has answered. Before that, it is [`Error::NotAwaited`], or [`Error::NotSent`] if the master was
    /// not asked.
    pub(super) answers: Vec<Result<T, Error>>,
    /// The answers that are still to come.
    pub(super) rest: FuturesUnordered<BoxFuture<'static, (usize, Result<T, Error>)>>,
    /// Which masters the verdict still waits for.
    open: Vec<bool>,
    pub(super) quorum: usize,
    agrees: fn(&T) -> bool,
}

impl<T> Fanout<T> {
    /// A question that no master was asked yet. The verdict waits for the masters that are `awaited`. `quorum` of them
    /// must give an answer that `agrees`.
    pub(super) fn new(quorum: usize, awaited: Vec<bool>, agrees: fn(&T) -> bool) -> Self {
        let answers = awaited.iter().map(|_| Err(Error::NotSent)).collect();
        Self { answers, rest: FuturesUnordered::new(), open: awaited, quorum, agrees }
    }

    /// Asks one master.
    pub(super) fn ask(&mut self, index: usize, answer: impl Future<Output = Result<T, Error>> + Send + 'static) {
        self.answers[index] = Err(Error::NotAwaited);
        self.rest.push(answer.map(move |answer| (index, answer)).boxed());
    }

    /// Takes answers until `is_enough` returns `true`, or all masters that were asked have answered.
    pub(super) async fn take_until(&mut self, is_enough: impl Fn(&Self) -> bool) {
        poll_fn(|cx| {
            while !is_enough(self) {
                match self.rest.poll_next_unpin(cx) {
                    Poll::Ready(Some((index, answer))) => {
                        self.answers[index] = answer;
                        self.open[index] = false;
                    }
                    Poll::Ready(None) => break,
                    Poll::Pending if is_enough(self) => break,
                    Poll::Pending => return Poll::Pending,
                }
            }
            Poll::Ready(())
        })
        .await;
    }

    /// Takes answers until they decide.
    pub(super) async fn decide(&mut self) -> Verdict {
        self.take_until(|answers| answers.verdict() != Verdict::Open).await;
        self.verdict()
    }

    /// Takes the answers of all masters that were asked.
    pub(super) async fn take_all(&mut self) {
        self.take_until(|_| false).await;
    }

    /// Takes answers until the verdict waits for none of these `masters`, or until the `timeout`.
    pub(super) async fn take_from(&mut self, masters: &[usize], timeout: Sleep) {
        let answered = self.take_until(|fanout| !masters.iter().any(|&index| fanout.awaits(index)));
        select(pin!(answered), timeout).await;
    }

    /// Whether the verdict waits for this master.
    pub(super) fn awaits(&self, index: usize) -> bool {
        self.open[index]
    }

    /// How many masters the verdict waits for.
    pub(super) fn open(&self) -> usize {
        self.open.iter().filter(|&&is_open| is_open).count()
    }

    /// Whether only silence keeps the question open: no master has disagreed.
    pub(super) fn is_stalled(&self) -> bool {
        self.verdict() == Verdict::Open && self.answers.iter().flatten().all(self.agrees)
    }

    /// What the answers so far decide.
    pub(super) fn verdict(&self) -> Verdict {
        let agreed = self.answers.iter().flatten().filter(|answer| (self.agrees)(answer)).count();
        quorum::verdict(agreed, self.open(), self.quorum)
    }
}
