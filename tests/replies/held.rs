//! A held lock is never released or given up while its quorum moves from some masters to others.

use std::ops::Range;

use redlock::clock::Instant;
use redlock::engine::renew::run_renewals;
use redlock::engine::shared_lease::SharedLease;
use redlock::lease::{Lease, Reason, Ttl};
use redlock::lock_state::LockEvent;
use redlock::quorum::Ownership;
use redlock::timing::{BACKFILL_CHECK_DELAY, DRAIN_INTERVAL, REPLY_TIMEOUT};

use super::dialogs::Dialog;
use super::safety::Attempts;
use super::*;

const EXTENSION_TTL: Ttl = Ttl { ms: 60_000, drift_ms: 602 };

impl Dialog {
    /// Starts a call that leaves no work to the background, like a thread whose late replies stay unread.
    fn without_repairs(masters: usize) -> Self {
        let harness = Harness::unfinished(masters);
        let request = harness.request();
        Self::start(harness, request)
    }

    /// Creates a lease for the lock that the call has acquired.
    fn lease(&mut self) -> Arc<SharedLease> {
        let held = self.result.try_recv().unwrap().unwrap();
        let state = Lease::new(Ttl { ms: TTL_MS, drift_ms: DRIFT_MS }, held.expires_at);
        Arc::new(SharedLease::new(held.lock_state, self.request.quorum, state, Arc::<Attempts>::default()))
    }

    /// Starts an extension of `lease`.
    fn extend(&mut self, lease: &Arc<SharedLease>) -> oneshot::Receiver<Result<(), Reason>> {
        let lease = Arc::clone(lease);
        let result = self.harness.session.start(|masters| async move { lease.extend(&masters, EXTENSION_TTL).await });
        self.harness.turn();
        result
    }

    /// Starts a check of `lease`, as `owned()` does.
    fn check(&mut self, lease: &Arc<SharedLease>) -> oneshot::Receiver<Ownership> {
        let lease = Arc::clone(lease);
        let result = self.harness.session.start(|masters| async move { lease.check(&masters).await.0 });
        self.harness.turn();
        result
    }

    /// Closes the connections to `masters`. Later handshakes show another run ID.
    fn restart_masters(&mut self, masters: Range<usize>) {
        self.harness.run_id += 1;
        for master in masters {
            self.harness.world.open(master, Connection::end);
        }
        self.harness.turn();
    }

    /// Starts renewing `lease`, and advances the clock to when the first renewal is sent.
    fn renew(&mut self, lease: &Arc<SharedLease>) {
        lease.start_renewal(self.harness.world.now(), None);
        let lease = Arc::clone(lease);
        self.harness.session.spawn(|masters| async move { run_renewals(&masters, &lease).await });
        self.harness.world.advance_to(Instant::from_zero(Duration::from_millis(TTL_MS / 3 + 1)));
        self.harness.turn();
    }

    /// Returns the names of all commands on the nth connection, apart from the handshake.
    fn commands_on(&self, connection: usize) -> Vec<String> {
        let mut names = self.harness.world.nth(connection, |connection| connection.names());
        names.split_off(names.iter().position(|name| name == "SET").unwrap())
    }
}

// ---- Withdrawals ----

/// A release could undo an extension by another process, of which this one knows nothing.
#[test]
fn timed_out_set_of_held_lock_is_not_withdrawn() {
    for age in [REPLY_TIMEOUT, Duration::from_millis(2 * TTL_MS)] {
        let mut dialog = Dialog::without_repairs(3);
        (0..2).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
        let held = dialog.result.try_recv().unwrap().unwrap();
        dialog.harness.pass(age);
        assert!(!held.lock_state.at(2).is_pending_elsewhere(0), "the connection was closed");
        assert_eq!(dialog.commands_on(2), ["SET"]);
    }
}

#[test]
fn master_counts_again_after_its_set_timed_out() {
    let mut dialog = Dialog::new(3);
    (0..2).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
    let lease = dialog.lease();
    dialog.harness.pass(REPLY_TIMEOUT);
    (0..2).for_each(|master| dialog.expect(master, &[("GET r", "VALUE")]));
    dialog.expect(2, &[("SET r", "OK")]);

    let mut result = dialog.extend(&lease);
    (1..3).for_each(|master| dialog.expect(master, &[("EVAL", "VALUE")]));
    assert_eq!(result.try_recv().unwrap(), Ok(()));
}

/// Makes master 2 send a reply that closes its connection, and the others grant the lock and confirm its rollback.
fn withdraw_round(dialog: &mut Dialog) {
    dialog.expect(2, &[("SET r", "1")]);
    (0..2).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
    (0..3).for_each(|master| dialog.expect(master, &[("EVAL", "1")]));
}

#[test]
fn withdrawn_round_is_rerun_with_new_value() {
    let mut dialog = Dialog::with(3, |request| request.retry = Retry::Count(1));
    withdraw_round(&mut dialog);
    assert_eq!(dialog.commands_on(2), ["SET", "EVAL"]);
    let withdrawn = dialog.lock_value.clone();

    (0..2).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
    let held = dialog.result.try_recv().unwrap().unwrap();
    assert_ne!(held.lock_state.lock_value, withdrawn.as_bytes());
}

#[test]
fn reruns_are_limited_and_blame_no_healthy_master() {
    let mut dialog = Dialog::with(3, |request| request.retry = Retry::Never);
    (0..=3).for_each(|_| withdraw_round(&mut dialog));
    let votes = dialog.result.try_recv().unwrap().unwrap_err();
    assert!(matches!(votes[..], [Ok(Grant::Granted), Ok(Grant::Granted), Err(_)]), "{votes:?}");
}

// ---- Suspect masters ----

/// Without a repair, a master that recovers would lack the lock until the next renewal, a third of the TTL later.
#[test]
fn renewal_repairs_suspect_master() {
    let mut dialog = Dialog::new(3);
    (0..3).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
    let lease = dialog.lease();
    dialog.harness.world.pass(Duration::from_millis(TTL_MS / 3).saturating_sub(REPLY_TIMEOUT));

    // Master 2 hangs. Another call finds that out just before the renewal, which does not wait for that master.
    dialog.harness.holds_handshake[2] = true;
    let _check = dialog.check(&lease);
    (0..2).for_each(|master| dialog.expect(master, &[("GET r", "VALUE")]));
    dialog.harness.pass(REPLY_TIMEOUT);
    dialog.renew(&lease);
    (0..2).for_each(|master| dialog.expect(master, &[("EVAL", "VALUE")]));
    dialog.harness.pass(REPLY_TIMEOUT);

    // The renewal's own command has timed out by the time that master 2 recovers, without the key.
    dialog.harness.holds_handshake[2] = false;
    dialog.harness.pass(DRAIN_INTERVAL);
    (0..2).for_each(|master| dialog.expect(master, &[("GET r", "VALUE")]));
    dialog.expect(2, &[("EVAL", "nil"), ("SET r", "OK")]);
}

// ---- Late replies ----

/// Masters 0 to 2 grant the lock, and master 3 is backfilled. Master 4 lacks the lock when it is read, but may get it
/// afterward. By the deadline, another process may therefore have extended the lock on masters 2 to 4. So may this
/// process, whose new deadline does not make the old replies count.
#[test]
fn repair_releases_only_if_replies_arrive_before_deadline() {
    for (is_late, is_extended_here) in [(false, false), (true, false), (true, true)] {
        let mut dialog = Dialog::new(5);
        (3..5).for_each(|master| dialog.expect(master, &[("SET r", "nil")]));
        (0..3).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
        let held = dialog.result.try_recv().unwrap().unwrap();
        dialog.expect(3, &[("SET r", "OK")]);
        dialog.expect(4, &[("SET r", "nil"), ("EVAL", "another")]);

        // Both repairs read the other masters.
        dialog.harness.pass(BACKFILL_CHECK_DELAY);
        dialog.expect(4, &[("GET r", "nil")]);
        dialog.expect(3, &[("GET r", "VALUE")]);
        dialog.expect(2, &[("GET r", "VALUE"), ("GET r", "VALUE")]);
        if is_extended_here {
            held.lock_state.apply(LockEvent::Extended(held.expires_at.after(Duration::from_millis(TTL_MS))));
        }
        if is_late {
            dialog.harness.world.advance_to(held.expires_at);
        }
        for master in 0..2 {
            dialog.harness.world.open(master, |connection| answer_all(connection, Says::No));
        }
        dialog.harness.turn();

        let is_released = dialog.commands_on(3).contains(&"EVAL".to_owned());
        assert_eq!(is_released, !is_late, "extended by this process: {is_extended_here}");
    }
}

/// Acquires a lease that master 2 refuses.
fn lease_on_first_two_masters() -> (Dialog, Arc<SharedLease>) {
    let mut dialog = Dialog::without_repairs(3);
    dialog.expect(2, &[("SET r", "nil")]);
    (0..2).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
    let lease = dialog.lease();
    (dialog, lease)
}

/// Extends `lease` on masters 1 and 2, and lets its previous deadline pass while the process is paused.
fn move_lease(dialog: &mut Dialog, lease: &Arc<SharedLease>) {
    let previous_deadline = lease.with(|state| state.expires_at());
    let mut result = dialog.extend(lease);
    (1..3).for_each(|master| dialog.expect(master, &[("EVAL", "VALUE")]));
    assert_eq!(result.try_recv().unwrap(), Ok(()));
    dialog.harness.world.advance_to(previous_deadline);
}

#[test]
fn owned_asks_again_if_replies_arrive_after_previous_deadline() {
    let (mut dialog, lease) = lease_on_first_two_masters();
    let mut result = dialog.check(&lease);
    dialog.expect(1, &[("GET r", "VALUE")]);
    dialog.expect(2, &[("GET r", "nil")]);
    move_lease(&mut dialog, &lease);
    dialog.expect(0, &[("GET r", "nil")]);
    assert_eq!(lease.with(|state| state.loss()), None);

    (1..3).for_each(|master| dialog.expect(master, &[("GET r", "VALUE")]));
    assert_eq!(result.try_recv().unwrap(), Ownership::Held);
}

#[test]
fn extension_reports_no_loss_if_replies_arrive_after_previous_deadline() {
    let (mut dialog, lease) = lease_on_first_two_masters();
    let mut result = dialog.extend(&lease);
    dialog.expect(1, &[("EVAL", "VALUE")]);
    dialog.expect(2, &[("EVAL", "another")]);
    move_lease(&mut dialog, &lease);
    dialog.expect(0, &[("EVAL", "nil")]);
    assert!(result.try_recv().is_ok());
    assert_eq!(lease.with(|state| state.loss()), None);
}

#[test]
fn check_keeps_lock_that_was_restored_after_reply() {
    let mut dialog = Dialog::without_repairs(3);
    (0..3).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
    let lease = dialog.lease();
    lease.start_renewal(dialog.harness.world.now(), None);
    dialog.restart_masters(0..3);
    let _first_check = dialog.check(&lease);
    (0..3).for_each(|master| dialog.expect(master, &[("GET r", "nil")]));
    assert!(lease.with(|state| state.is_restoring()));

    // Master 0 gets the lock back between its reply and the one that decides the check.
    let _second_check = dialog.check(&lease);
    let _extension = dialog.extend(&lease);
    dialog.expect(0, &[("GET r", "nil"), ("SET r", "OK")]);
    dialog.expect(1, &[("GET r", "nil")]);
    assert!(lease.with(|state| state.is_restoring()));
}

#[test]
fn loss_is_due_to_restarts_although_reply_predates_backfill() {
    let mut dialog = Dialog::new(3);
    (0..3).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
    let lease = dialog.lease();
    lease.start_renewal(dialog.harness.world.now(), None);
    dialog.restart_masters(0..1);
    let _first_extension = dialog.extend(&lease);
    dialog.expect(0, &[("EVAL", "nil")]);

    // The extension backfills master 0 after its reply to the check. The other two restart before they reply.
    let _check = dialog.check(&lease);
    (1..3).for_each(|master| dialog.expect(master, &[("EVAL", "VALUE")]));
    dialog.expect(0, &[("GET r", "nil"), ("SET r", "OK")]);
    dialog.restart_masters(1..3);
    (1..3).for_each(|master| dialog.expect(master, &[("GET r", "nil")]));
    assert!(lease.with(|state| state.is_restoring()));

    let _second_extension = dialog.extend(&lease);
    dialog.expect(1, &[("SET r", "OK")]);
}

// ---- Masters that missed the acquisition ----

#[test]
fn extension_backfills_master_that_completes_quorum() {
    for is_hung in [false, true] {
        let (mut dialog, lease) = lease_on_first_two_masters();
        let mut result = dialog.extend(&lease);
        dialog.expect(1, &[("EVAL", "VALUE")]);
        dialog.expect(2, &[("EVAL", "nil")]);
        if is_hung {
            dialog.harness.pass(REPLY_TIMEOUT);
        } else {
            dialog.expect(0, &[("EVAL", "-LOADING Redis is loading the dataset in memory")]);
        }

        dialog.expect(2, &[("SET r", "OK"), ("EVAL", "VALUE")]);
        dialog.expect(1, &[("EVAL", "VALUE")]);
        assert_eq!(result.try_recv().unwrap(), Ok(()));
    }
}

#[test]
fn renewal_backfills_as_many_masters_as_quorum_needs() {
    let mut dialog = Dialog::without_repairs(5);
    (3..5).for_each(|master| dialog.expect(master, &[("SET r", "nil")]));
    (0..3).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
    let lease = dialog.lease();
    let first_deadline = lease.with(|state| state.expires_at());

    dialog.renew(&lease);
    dialog.expect(2, &[("EVAL", "VALUE")]);
    (3..5).for_each(|master| dialog.expect(master, &[("EVAL", "nil")]));
    (0..2).for_each(|master| dialog.expect(master, &[("EVAL", "-LOADING Redis is loading the dataset in memory")]));

    (3..5).for_each(|master| dialog.expect(master, &[("SET r", "OK")]));
    (2..5).for_each(|master| dialog.expect(master, &[("EVAL", "VALUE")]));
    assert!(lease.with(|state| state.expires_at()) > first_deadline);
}

/// A renewal and an explicit extension may both be waiting for the same hung master.
#[test]
fn extension_succeeds_if_concurrent_backfill_completes_quorum() {
    let (mut dialog, lease) = lease_on_first_two_masters();
    let results = [dialog.extend(&lease), dialog.extend(&lease)];
    dialog.expect(1, &[("EVAL", "VALUE"), ("EVAL", "VALUE")]);
    dialog.expect(2, &[("EVAL", "nil"), ("EVAL", "nil")]);
    dialog.harness.pass(REPLY_TIMEOUT);

    dialog.expect(2, &[("SET r", "OK"), ("SET r", "nil")]);
    (1..3).for_each(|master| dialog.expect(master, &[("EVAL", "VALUE"), ("EVAL", "VALUE")]));
    for mut result in results {
        assert_eq!(result.try_recv().unwrap(), Ok(()));
    }
}

#[test]
fn failed_extension_backfills_nothing_that_could_hide_loss() {
    for (replies, reason) in [
        (["VALUE", "nil", "nil"], Reason::Expired),
        (["-ERR failure", "-ERR failure", "nil"], Reason::Unavailable),
        (["VALUE", "nil", "-ERR failure"], Reason::Unavailable),
    ] {
        let (mut dialog, lease) = lease_on_first_two_masters();
        let mut result = dialog.extend(&lease);
        for (master, reply) in replies.into_iter().enumerate() {
            dialog.expect(master, &[("EVAL", reply)]);
        }
        assert_eq!(result.try_recv().unwrap(), Err(reason), "{replies:?}");
        assert_eq!((0..3).find_map(|master| dialog.next(master)), None, "{replies:?}");
    }
}
