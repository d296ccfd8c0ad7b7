//! Keeps other clients out after a restart or a failover has lost the lock of a renewed lease.
//!
//! 1. **Notice.** The [lookout](super::data_loss) keeps one connection to each master open, whose handshake reveals a
//!    [new incarnation](crate::master::restart_detection). The leases are then renewed immediately. Where no identity would
//!    reveal one, they are also renewed after the last connection to a server has closed.
//! 2. **Restore.** If no quorum has the lock, the lease is reported lost, because another client may have come and gone.
//!    If only restarted masters lack the lock, they are backfilled with the same value. The renewal task then keeps the
//!    lock while a `with` block is open, but for only one TTL once the
//!    [holder was told](crate::lease::Lease::record_holder_told), unless an earlier extension lasts longer. The
//!    lease's release removes the lock as usual.
//! 3. **Wait.** In the meantime, other calls wait for the [grace period](crate::timing::GRACE_PERIOD) to end.
//!
//! Source: the grace period of an NFS server, in section 9.6.2 of RFC 7530.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::engine::Masters;
use crate::engine::backfill::backfill_once;
use crate::engine::repair_queue::{Repair, RepairKind};
use crate::lock_state::LockState;

/// Sets the lock again, until its current deadline, on each master that is known to have lost it in a restart.
pub(super) async fn restore(masters: &Masters, lock_state: &Arc<LockState>, drift: Duration) {
    let status = lock_state.status();
    let Some(until) = status.valid_until else { return };
    let drift = drift.max(status.min_hold_until.since(until)); // the key must also outlast `min_hold`
    let has_lost =
        |&index: &usize| masters.has_restarted(lock_state, index) && !lock_state.at(index).probably_has_lock();
    let backfill = |master: usize| {
        let kind = RepairKind::Lock(status.token);
        let repair = Repair { lock_state: Arc::clone(lock_state), master, kind, is_sent: false, until, drift };
        backfill_once(masters.handle().clone(), Arc::clone(&masters[master]), repair)
    };
    join_all((0..masters.len()).filter(has_lost).map(backfill)).await;
}
