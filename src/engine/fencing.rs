//! Asks the masters in the two rounds of a fencing token.

use std::sync::Arc;

use crate::engine::exchange::for_all_resources;
use crate::engine::fanout::Fanout;
use crate::error::Error;
use crate::master::connection::{Connection, SentClaim};
use crate::master::{Master, Purpose};
use crate::quorum::Verdict;
use crate::wire::claim::Claim;
use crate::wire::fence::{self, Call, Reply};
use crate::wire::script::{self, BadReply};

/// Sends `call` over `connection`, in the form that the master accepts. `sent_claim` is the claim that the call takes,
/// if it takes one. `still_needed` says whether to try another form after the master has refused one.
pub(super) async fn run(
    connection: Connection,
    call: &Call<'_>,
    sent_claim: Option<SentClaim>,
    still_needed: impl Fn() -> bool,
) -> Result<script::Reply<Reply>, Error> {
    loop {
        let form = connection.fencing_form();
        let reply = script::read(connection.call(&call.command(form), sent_claim.clone()).await?, fence::reply);
        let fallback = match &reply {
            Err(BadReply::Refused(error)) => form.fallback(error),
            _ => None,
        };
        connection.set_fencing_form(fallback.unwrap_or_else(|| form.next()));
        if fallback.is_none() || !still_needed() {
            return Ok(reply);
        }
    }
}

/// Combines the answers of one master for all resources of a claim.
pub(super) fn together(replies: Vec<Reply>) -> Option<Reply> {
    replies.into_iter().reduce(Reply::and)
}

/// Runs the second round: proposes `token` to the masters that may have granted `claim` in the first. Returns whether a
/// quorum accepted it. Source: `docs/fencing.md`.
pub(super) async fn bump(
    masters: Vec<Arc<Master>>,
    claim: &Arc<Claim>,
    ttl_ms: u64,
    token: u64,
    quorum: usize,
) -> bool {
    let is_accepted = |reply: &Option<Reply>| reply.is_some_and(|reply| reply.accepted);
    let mut answers = Fanout::new(quorum, vec![true; masters.len()], is_accepted);
    for (index, master) in masters.into_iter().enumerate() {
        answers.ask(index, ask(master, Arc::clone(claim), ttl_ms, token));
    }
    answers.decide().await == Verdict::Granted
}

async fn ask(master: Arc<Master>, claim: Arc<Claim>, ttl_ms: u64, token: u64) -> Result<Option<Reply>, Error> {
    let ask_for = |resource| {
        let (master, key) = (&master, &claim.key);
        async move {
            let call = Call::bump(resource, key, ttl_ms, token);
            let exchange = |connection: Connection| run(connection, &call, None, || true);
            master.call(Purpose::Ask, resource, exchange, || true).await?.reply.map_err(fence::why_not)
        }
    };
    Ok(together(for_all_resources(&claim.resources, ask_for).await?))
}
