//! Chooses the permit of a semaphore that a round asks for. This only advises: each permit is an ordinary lock.
//!
//! A counter on each master would be no semaphore. With masters A, B and C and two permits, three clients could hold
//! AB, BC and AC.

use std::sync::Arc;

use rand::seq::SliceRandom;

use crate::engine::Masters;
use crate::engine::exchange::{for_all_resources, tolerate_error};
use crate::engine::fanout::Fanout;
use crate::engine::request::Request;
use crate::error::Error;
use crate::master::connection::Connection;
use crate::master::{Master, Purpose};
use crate::quorum;
use crate::wire::script;

/// Reads all permits in one round trip, and returns the one that is most likely to be granted. Among equal ones it
/// chooses at random, so that callers rarely collide. Returns `None` if all are held.
///
/// This waits only for a quorum. The round finds out about the other masters, and about an outage.
pub(super) async fn choose<'a>(masters: &Masters, request: &'a Request, tried: &[&[u8]]) -> Option<&'a [u8]> {
    let mut fanout = Fanout::new(request.quorum, vec![true; masters.len()], |_| true);
    let asks_suspects = masters.needs_suspects(request.quorum);
    for (index, master) in masters.iter().enumerate().filter(|(_, master)| asks_suspects || master.is_healthy()) {
        fanout.ask(index, held_at(Arc::clone(master), request.permits.clone()));
    }
    fanout.decide().await;
    let refusals = |permit: usize| fanout.answers.iter().flatten().filter(|held| held[permit]).count();
    let mut open: Vec<_> =
        request.permits.iter().enumerate().map(|(index, name)| (&name[..], refusals(index))).collect();
    open.retain(|&(_, refusals)| quorum::is_possible(masters.len(), refusals, request.quorum));
    masters.handle().with_random(|random| open.shuffle(random));
    open.into_iter().min_by_key(|(name, refusals)| (tried.contains(name), *refusals)).map(|(name, _)| name)
}

/// Which permits are held at this master. One that it refuses to tell about counts as free.
async fn held_at(master: Arc<Master>, permits: Vec<Vec<u8>>) -> Result<Vec<bool>, Error> {
    let master = &master;
    let is_held = |permit| async move {
        let exchange = |connection: Connection| async move {
            Ok(tolerate_error(script::read(connection.call(&script::pttl(permit), None).await?, script::ttl)))
        };
        Ok(master.call(Purpose::Ask, permit, exchange, || true).await?.reply?.is_ok_and(|ttl| ttl != -2))
    };
    for_all_resources(&permits, is_held).await
}
