//! The safety rules of a round. Each rule is checked on every [`Path`] that gives a holder a new deadline, because
//! acquisitions and extensions do not share their code. Releases have their own section at the end.

use std::pin::pin;

use futures_util::future::{AbortHandle, Abortable, select};
use redlock::clock::Instant;
use redlock::engine::extend::{ExtendRequest, extend};
use redlock::engine::renew::run_renewals;
use redlock::engine::request::Role;
use redlock::engine::shared_lease::{Listener, SharedLease};
use redlock::lease::{Lease, Reason, Ttl};
use redlock::timing::{MAX_RESEND_DELAY, RELEASE_TIMEOUT};
use tokio::sync::Notify;

use super::dialogs::Dialog;
use super::*;

/// The TTL with which an extended lock was acquired, and with which a lease is renewed.
const SHORT: Ttl = Ttl { ms: 2000, drift_ms: 22 };
/// The TTL of every other round under test. Its drift allowance differs too.
const LONG: Ttl = Ttl { ms: 60_000, drift_ms: 602 };
/// The age of a lock when it is extended: just over a third of [`SHORT`], so that a renewal is due.
const AGE: Duration = Duration::from_millis(700);
/// How long a slow reply takes.
const DELAY: Duration = Duration::from_millis(300);

/// A way for a holder to get a new deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Path {
    Acquisition,
    /// `Redlock.extend()`, which does not know the lock's current deadline.
    LockExtension,
    /// `Lease.extend()`.
    LeaseExtension,
    Renewal,
}

const PATHS: [Path; 4] = [Path::Acquisition, Path::LockExtension, Path::LeaseExtension, Path::Renewal];
const LEASE_PATHS: [Path; 2] = [Path::LeaseExtension, Path::Renewal];

/// A master's reply to one command of a round.
#[derive(Debug, Clone, Copy)]
enum Vote {
    Yes,
    /// The key is missing. An acquisition gets the same reply, nil, for a held lock.
    Nil,
    /// Another client has the key.
    Taken,
    Error,
}

const NOT_YES: [Vote; 3] = [Vote::Nil, Vote::Taken, Vote::Error];

/// The lock and the masters of a test.
#[derive(Clone)]
struct Setup {
    masters: usize,
    target: Target,
    min_replicas: u32,
    max_hold: Option<Duration>,
}

impl Setup {
    fn with_masters(masters: usize) -> Self {
        Self { masters, target: Target::All(vec![b"r".to_vec()]), min_replicas: 0, max_hold: None }
    }

    /// The same masters with an exclusive lock, and with a read lock.
    fn in_both_modes(masters: usize) -> [Self; 2] {
        let exclusive = Self::with_masters(masters);
        let shared = Self { target: Target::Side(b"r".to_vec(), Role::Reader), ..exclusive.clone() };
        [exclusive, shared]
    }
}

/// A listener that signals the end of each extension attempt.
#[derive(Default)]
pub(super) struct Attempts(Notify);

impl Listener for Attempts {
    fn on_extension_attempt(&self, _: bool, _: Duration) {
        self.0.notify_one();
    }

    fn on_lost(&self, _: Reason) {}

    fn on_renewal_due(&self, _: Ttl) {}

    fn on_log_event(&self) {}
}

/// A round whose commands have been sent to all masters.
struct Round {
    dialog: Dialog,
    path: Path,
    guards: Arc<Guards>,
    start: Instant,
    ttl: Ttl,
    /// Set on the paths that extend a lease.
    lease: Option<Arc<SharedLease>>,
    /// The holder's new deadline, if any. `None` for an acquisition, whose result is the dialog's.
    extension: Option<oneshot::Receiver<Option<Instant>>>,
}

impl Round {
    #[expect(clippy::print_stdout, reason = "names the case if the test fails")]
    fn begin(path: Path, setup: &Setup) -> Self {
        println!("{path:?} of {:?} on {} masters", setup.target, setup.masters);
        let mut guards = Guards::default();
        guards.min_replicas = setup.min_replicas;
        let guards = Arc::new(guards);
        let harness = Harness::awaiting(setup.masters, &[], Arc::default(), &guards);

        let ttl = if path == Path::Acquisition { LONG } else { SHORT };
        let request = Request {
            target: setup.target.clone(),
            ttl_ms: ttl.ms,
            drift_ms: ttl.drift_ms,
            retry: Retry::Never,
            ..harness.request()
        };
        let start = harness.world.now();
        let dialog = Dialog::start(harness, request);
        let mut round = Self { dialog, path: Path::Acquisition, guards, start, ttl, lease: None, extension: None };
        if path != Path::Acquisition {
            let held = round.grant_everywhere(setup);
            round.dialog.harness.world.pass(AGE);
            round.begin_extension(path, setup, &held);
        }
        round
    }

    fn grant_everywhere(&mut self, setup: &Setup) -> Held {
        for master in 0..setup.masters {
            for _ in setup.target.names() {
                self.reply(master, Vote::Yes);
            }
            if setup.min_replicas > 0 {
                self.dialog.expect(master, &[("WAIT", &setup.min_replicas.to_string())]);
            }
        }
        self.dialog.result.try_recv().unwrap().unwrap()
    }

    fn begin_extension(&mut self, path: Path, setup: &Setup, held: &Held) {
        let lock_state = Arc::clone(&held.lock_state);
        let quorum = majority(setup.masters);
        self.dialog.lock_value = String::from_utf8(lock_state.lock_value.clone()).unwrap();
        self.path = path;
        self.ttl = if path == Path::Renewal { SHORT } else { LONG };
        self.start = self.dialog.harness.world.now();

        let session = &self.dialog.harness.session;
        let extension = if path == Path::LockExtension {
            let request =
                ExtendRequest { lock_state, ttl_ms: LONG.ms, drift_ms: LONG.drift_ms, quorum, valid_until: None };
            session.start(|masters| extend_lock(masters, request))
        } else {
            let attempts = Arc::<Attempts>::default();
            let listener = Arc::clone(&attempts) as Arc<dyn Listener>;
            let lease = Arc::new(SharedLease::new(lock_state, quorum, Lease::new(SHORT, held.expires_at), listener));
            if path == Path::Renewal || setup.max_hold.is_some() {
                lease.start_renewal(self.start.before(AGE), setup.max_hold);
            }
            self.lease = Some(Arc::clone(&lease));
            session.start(|masters| extend_lease(masters, lease, path, attempts))
        };
        self.extension = Some(extension);
        self.dialog.harness.turn();
    }

    /// The master replies to its oldest outstanding command.
    #[track_caller]
    fn reply(&mut self, master: usize, vote: Vote) {
        let reply = match (vote, self.path) {
            (Vote::Yes, Path::Acquisition) => "OK",
            (Vote::Yes, _) => "VALUE",
            (Vote::Nil, _) | (Vote::Taken, Path::Acquisition) => "nil",
            (Vote::Taken, _) => "another",
            (Vote::Error, _) => "-ERR failure",
        };
        let is_set = self.path == Path::Acquisition && !self.dialog.request.target.is_reader();
        self.dialog.expect(master, &[(if is_set { "SET" } else { "EVAL" }, reply)]);
    }

    /// Lets time pass while the process is paused. Replies are then read before any timeout is noticed.
    fn pause(&self, duration: Duration) {
        self.dialog.harness.world.pass(duration);
    }

    /// The only master closes its connection, and the engine resends the command on a new one.
    fn drop_connection(&mut self) {
        self.dialog.harness.world.open(0, Connection::end);
        self.dialog.harness.turn();
    }

    /// Runs the round to its end without any more replies, and returns the holder's new deadline, if any.
    fn finish(&mut self) -> Option<Instant> {
        loop {
            let result = match &mut self.extension {
                Some(extension) => extension.try_recv(),
                None => self.dialog.result.try_recv().map(|held| held.ok().map(|held| held.expires_at)),
            };
            if let Ok(deadline) = result {
                return deadline;
            }
            self.dialog.harness.advance();
            self.dialog.harness.turn();
        }
    }

    /// Returns the deadline that the holder gets if the round succeeds.
    fn expected_deadline(&self) -> Instant {
        self.start.after(Duration::from_millis(self.ttl.ms - self.ttl.drift_ms))
    }

    /// Returns the arguments of the oldest outstanding command to the first master.
    fn arguments(&self) -> Vec<String> {
        self.dialog.next(0).unwrap().split_off(2)
    }
}

/// Extends a plain lock, and checks that the reported validity ends at the new deadline.
async fn extend_lock(masters: SessionContext, request: ExtendRequest) -> Option<Instant> {
    let extended = extend(&masters, &request).await.ok()?;
    assert_eq!(masters.handle().now().after(Duration::from_millis(extended.validity_ms)), extended.expires_at);
    Some(extended.expires_at)
}

/// Makes one attempt to extend or renew a lease, and returns its deadline if that has changed.
async fn extend_lease(
    masters: SessionContext,
    lease: Arc<SharedLease>,
    path: Path,
    attempts: Arc<Attempts>,
) -> Option<Instant> {
    let previous = lease.with(|state| state.expires_at());
    let new_deadline = || Some(lease.with(|state| state.expires_at())).filter(|&deadline| deadline != previous);
    if path == Path::Renewal {
        select(pin!(run_renewals(&masters, &lease)), pin!(attempts.0.notified())).await;
    } else {
        let result = lease.extend(&masters, LONG).await;
        assert_eq!(result.is_ok(), new_deadline().is_some(), "{result:?}");
    }
    new_deadline()
}

// ---- Drift, and where the validity starts ----

#[test]
fn deadline_counts_from_request_and_allows_for_drift() {
    for path in PATHS {
        for setup in Setup::in_both_modes(1) {
            let mut round = Round::begin(path, &setup);
            assert!(round.arguments().contains(&round.ttl.ms.to_string()), "{:?}", round.arguments());
            round.pause(DELAY);
            round.reply(0, Vote::Yes);
            assert_eq!(round.finish(), Some(round.expected_deadline()));
        }
    }
}

#[test]
fn reply_after_new_deadline_does_not_count() {
    for path in PATHS {
        let mut round = Round::begin(path, &Setup::with_masters(1));
        round.pause(round.expected_deadline().since(round.start));
        round.reply(0, Vote::Yes);
        assert_eq!(round.finish(), None);
    }
}

#[test]
fn reply_after_previous_deadline_does_not_revive_lease() {
    for path in LEASE_PATHS {
        let mut round = Round::begin(path, &Setup::with_masters(1));
        round.pause(round.lease.as_ref().unwrap().with(|state| state.remaining(round.start)));
        round.reply(0, Vote::Yes);
        assert_eq!(round.finish(), None);
    }
}

#[test]
fn reply_after_release_began_does_not_extend_lease() {
    for path in LEASE_PATHS {
        let mut round = Round::begin(path, &Setup::with_masters(1));
        round.lease.as_ref().unwrap().begin_release(round.start);
        round.reply(0, Vote::Yes);
        assert_eq!(round.finish(), None);
    }
}

#[test]
fn max_hold_caps_ttl_and_keeps_drift_allowance() {
    for path in LEASE_PATHS {
        let setup = Setup { max_hold: Some(AGE + Duration::from_millis(1500)), ..Setup::with_masters(1) };
        let mut round = Round::begin(path, &setup);
        assert_eq!(round.arguments().last().unwrap(), "1500");
        round.reply(0, Vote::Yes);
        let validity_ms = round.finish().unwrap().since(round.start).as_millis();
        assert!(validity_ms <= 1500 - 17, "the drift allowance is 1% plus 2 ms, but the validity is {validity_ms} ms");
    }
}

// ---- The quorum ----

#[test]
fn majority_is_enough() {
    for path in PATHS {
        for setup in (1..=5).flat_map(Setup::in_both_modes) {
            let mut round = Round::begin(path, &setup);
            (0..=setup.masters / 2).for_each(|master| round.reply(master, Vote::Yes));
            assert_eq!(round.finish(), Some(round.expected_deadline()));
        }
    }
}

#[test]
fn half_is_not_enough_if_others_time_out() {
    for path in PATHS {
        for setup in (1..=5).flat_map(Setup::in_both_modes) {
            let mut round = Round::begin(path, &setup);
            (0..setup.masters / 2).for_each(|master| round.reply(master, Vote::Yes));
            assert_eq!(round.finish(), None);
        }
    }
}

#[test]
fn half_is_not_enough_if_others_disagree() {
    for (path, vote) in PATHS.into_iter().flat_map(|path| NOT_YES.map(|vote| (path, vote))) {
        for setup in (1..=5).flat_map(Setup::in_both_modes) {
            let mut round = Round::begin(path, &setup);
            for master in 0..setup.masters {
                round.reply(master, if master < setup.masters / 2 { Vote::Yes } else { vote });
            }
            assert_eq!(round.finish(), None, "{vote:?}");
        }
    }
}

#[test]
fn lease_is_lost_only_if_replies_rule_out_quorum() {
    for path in LEASE_PATHS {
        for (votes, loss) in [
            ([Vote::Nil, Vote::Nil], Some(Reason::Expired)),
            ([Vote::Nil, Vote::Taken], Some(Reason::TakenOver)),
            ([Vote::Nil, Vote::Error], None),
            ([Vote::Error, Vote::Error], None),
        ] {
            let mut round = Round::begin(path, &Setup::with_masters(3));
            for (master, vote) in [Vote::Yes, votes[0], votes[1]].into_iter().enumerate() {
                round.reply(master, vote);
            }
            assert_eq!(round.finish(), None);
            assert_eq!(round.lease.unwrap().with(|state| state.loss()), loss, "{votes:?}");
        }
    }
}

// ---- Several names ----

#[test]
fn master_counts_only_with_every_name() {
    let setup = Setup { target: Target::All(vec![b"r".to_vec(), b"s".to_vec()]), ..Setup::with_masters(3) };
    for path in PATHS {
        for vote in [Vote::Yes, Vote::Nil, Vote::Taken, Vote::Error] {
            // Each name is on a majority, but unless `vote` is a yes, only master 0 has both.
            let mut round = Round::begin(path, &setup);
            for (master, votes) in [[Vote::Yes, Vote::Yes], [Vote::Yes, vote], [vote, Vote::Yes]].iter().enumerate() {
                round.reply(master, votes[0]);
                round.reply(master, votes[1]);
            }
            assert_eq!(round.finish().is_some(), matches!(vote, Vote::Yes), "{vote:?}");
        }
    }
}

// ---- The guards ----

/// A renewal never has a longer TTL than its acquisition.
#[test]
fn restart_guard_learns_ttl_before_any_reply() {
    for path in [Path::Acquisition, Path::LockExtension, Path::LeaseExtension] {
        for setup in Setup::in_both_modes(1) {
            let round = Round::begin(path, &setup);
            assert_eq!(round.guards.longest_ttl(), LONG.duration());
        }
    }
}

#[test]
fn vote_counts_only_with_enough_replicas() {
    for path in PATHS {
        for setup in Setup::in_both_modes(1) {
            for wait_reply in [Some("2"), Some("1"), Some("-ERR failure"), None] {
                let mut round = Round::begin(path, &Setup { min_replicas: 2, ..setup.clone() });
                round.reply(0, Vote::Yes);
                if let Some(reply) = wait_reply {
                    round.pause(DELAY);
                    round.dialog.expect(0, &[("WAIT 2 ", reply)]);
                }
                let expected = (wait_reply == Some("2")).then(|| round.expected_deadline());
                assert_eq!(round.finish(), expected, "{wait_reply:?}");
            }
        }
    }
}

// ---- Resent commands ----

/// The first command may have set the TTL, and only its reply was lost.
#[test]
fn resent_command_counts_from_first_request() {
    for path in PATHS {
        for setup in Setup::in_both_modes(1) {
            let mut round = Round::begin(path, &setup);
            round.pause(DELAY);
            round.drop_connection();
            round.reply(0, Vote::Yes);
            assert_eq!(round.finish(), Some(round.expected_deadline()));
        }
    }
}

#[test]
fn resent_extension_counts_only_with_own_value() {
    for path in [Path::LockExtension, Path::LeaseExtension, Path::Renewal] {
        for vote in NOT_YES {
            let mut round = Round::begin(path, &Setup::with_masters(1));
            round.drop_connection();
            round.reply(0, vote);
            assert_eq!(round.finish(), None, "{vote:?}");
        }
    }
}

#[test]
fn refused_resent_set_counts_only_with_own_value() {
    for stored in ["VALUE", "another", "nil", "-ERR failure"] {
        let mut round = Round::begin(Path::Acquisition, &Setup::with_masters(1));
        round.drop_connection();
        round.dialog.expect(0, &[("SET r", "nil"), ("GET r", stored)]);
        assert_eq!(round.finish().is_some(), stored == "VALUE", "{stored}");
    }
}

#[test]
fn resent_command_needs_replicas_on_new_connection() {
    for path in PATHS {
        for replicas in ["0", "1"] {
            let mut round = Round::begin(path, &Setup { min_replicas: 1, ..Setup::with_masters(1) });
            round.drop_connection();
            round.reply(0, Vote::Yes);
            round.dialog.expect(0, &[("WAIT 1 ", replicas)]);
            assert_eq!(round.finish().is_some(), replicas == "1");
        }
    }
}

// ---- Fencing tokens ----

/// The replies of the fencing scripts: whether the lock is ours, whether the token was accepted, and the fence.
const ACCEPTED: &str = "[1 1 $901]";
const TOKEN_TOO_LOW: &str = "[1 0 $900]";
const LOCK_LOST: &str = "[0 0 $900]";

/// Runs a fenced acquisition in which each master sends its replies, one per name, to the `first` token and then to the
/// `second`. Returns the token that the caller gets. The wall clock reads zero, so the first token is 1.
fn fenced_token(names: &[&str], first: &[&[&str]], second: &[&[&str]]) -> Option<u64> {
    let harness = Harness::new(first.len(), &[]);
    let target = Target::All(names.iter().map(|name| name.as_bytes().to_vec()).collect());
    let request = Request { target, fencing: true, retry: Retry::Never, ..harness.request() };
    let mut dialog = Dialog::start(harness, request);
    for round in [first, second] {
        for (master, replies) in round.iter().enumerate() {
            for reply in *replies {
                dialog.expect(master, &[("EVAL", reply)]);
            }
        }
    }
    loop {
        if let Ok(result) = dialog.result.try_recv() {
            return result.ok().map(|held| held.token.unwrap().number);
        }
        dialog.harness.advance();
        dialog.harness.turn();
    }
}

/// Like [`fenced_token`], if every master grants the lock but refuses the first token.
fn token_after_second_round(names: &[&str], replies: &[&[&str]]) -> Option<u64> {
    let refusals = vec![TOKEN_TOO_LOW; names.len()];
    fenced_token(names, &vec![refusals.as_slice(); replies.len()], replies)
}

#[test]
fn first_token_must_be_accepted_for_every_name() {
    let (accepted, already_used) = ("[1 1 $1]", "[1 0 $1]");
    assert_eq!(fenced_token(&["r", "s"], &[&[accepted, accepted]], &[]), Some(1));
    for replies in [[accepted, already_used], [already_used, accepted]] {
        assert_eq!(fenced_token(&["r", "s"], &[&replies], &[&["[1 1 $2]"; 2]]), Some(2), "{replies:?}");
    }
}

#[test]
fn second_token_exceeds_fence_of_every_name() {
    for replies in [[TOKEN_TOO_LOW, "[1 0 $5]"], ["[1 0 $5]", TOKEN_TOO_LOW]] {
        assert_eq!(fenced_token(&["r", "s"], &[&replies], &[&[ACCEPTED; 2]]), Some(901), "{replies:?}");
    }
}

/// A master rejects a first token that is far ahead of its clock, and reports a lower fence. Falling back to that fence
/// looks like a defense against a fast client, but the master's clock may be the wrong one. After a failover to a slow
/// master that lacks the fence, tokens would then go backward, just when they matter most.
#[test]
fn second_token_exceeds_rejected_first_token() {
    let too_far_ahead = "[1 0 $0]";
    assert_eq!(fenced_token(&["r"], &[&[too_far_ahead]], &[&["[1 1 $2]"]]), Some(2));
}

#[test]
fn second_token_needs_majority_of_acceptances() {
    for refusal in [TOKEN_TOO_LOW, LOCK_LOST, "-ERR failure"] {
        assert_eq!(token_after_second_round(&["r"], &[&[refusal], &[ACCEPTED], &[ACCEPTED]]), Some(901));
        assert_eq!(token_after_second_round(&["r"], &[&[ACCEPTED], &[refusal], &[refusal]]), None, "{refusal}");
    }
    assert_eq!(token_after_second_round(&["r"], &[&[ACCEPTED], &[], &[]]), None);
}

#[test]
fn second_round_does_not_wait_for_hung_minority() {
    let mut dialog = Dialog::with(3, |request| request.fencing = true);
    for reply in [TOKEN_TOO_LOW, ACCEPTED] {
        (0..2).for_each(|master| dialog.expect(master, &[("EVAL", reply)]));
    }
    assert!(dialog.result.try_recv().unwrap().is_ok());
}

#[test]
fn second_token_must_be_accepted_for_every_name() {
    assert_eq!(token_after_second_round(&["r", "s"], &[&[ACCEPTED, ACCEPTED]]), Some(901));
    assert_eq!(token_after_second_round(&["r", "s"], &[&[ACCEPTED, TOKEN_TOO_LOW]]), None);
    assert_eq!(token_after_second_round(&["r", "s"], &[&[LOCK_LOST, ACCEPTED]]), None);
}

// ---- Releases ----

/// The holder of a lease that every master has granted with the [`LONG`] TTL.
struct Holder {
    dialog: Dialog,
    lease: Arc<SharedLease>,
}

impl Holder {
    /// Acquires the lease, and lets `age` pass.
    fn after(age: Duration, setup: &Setup) -> Self {
        let mut round = Round::begin(Path::Acquisition, setup);
        let held = round.grant_everywhere(setup);
        round.pause(age);
        let state = Lease::new(LONG, held.expires_at);
        let lease = SharedLease::new(held.lock_state, majority(setup.masters), state, Arc::<Attempts>::default());
        Self { dialog: round.dialog, lease: Arc::new(lease) }
    }

    /// Starts the release. The returned handle stops it, as when the holder's event loop is closed.
    fn release(&mut self) -> AbortHandle {
        let lease = Arc::clone(&self.lease);
        let (handle, registration) = AbortHandle::new_pair();
        let session = &self.dialog.harness.session;
        session.spawn(|masters| async move { _ = Abortable::new(lease.release(&masters), registration).await });
        self.dialog.harness.turn();
        handle
    }

    /// Lets time pass without any reply, and fires the engine's timers as they become due.
    fn run_for(&mut self, duration: Duration) {
        let end = self.now().after(duration);
        let harness = &mut self.dialog.harness;
        harness.turn();
        while harness.world.now() < end {
            harness.world.advance_to(harness.session.wait().deadline.map_or(end, |deadline| deadline.min(end)));
            harness.turn();
        }
    }

    fn now(&self) -> Instant {
        self.dialog.harness.world.now()
    }

    fn loss(&self) -> Option<Reason> {
        self.lease.with(|state| state.loss())
    }
}

#[test]
fn release_waits_for_slow_master_that_decides_loss() {
    for setup in Setup::in_both_modes(3) {
        for (last_reply, loss) in [("0", Some(Reason::Expired)), ("1", None)] {
            let mut holder = Holder::after(Duration::ZERO, &setup);
            holder.release();
            holder.dialog.expect(0, &[("EVAL", "0")]);
            holder.dialog.expect(1, &[("EVAL", "1")]);
            holder.run_for(DELAY);
            holder.dialog.expect(2, &[("EVAL", last_reply)]);
            assert_eq!(holder.loss(), loss, "{last_reply}");
        }
    }
}

#[test]
fn read_from_demoted_master_does_not_hide_loss() {
    let mut holder = Holder::after(AGE, &Setup::with_masters(1));
    holder.release();
    holder.dialog.expect(0, &[("GET r", "VALUE"), ("EVAL", "-READONLY You can't write against a read only replica.")]);
    holder.run_for(DELAY);
    holder.dialog.expect(0, &[("EVAL", "0")]);
    assert_eq!(holder.loss(), Some(Reason::Expired));
}

#[test]
fn release_is_retried_until_key_expires() {
    let mut holder = Holder::after(Duration::ZERO, &Setup::with_masters(1));
    let start = holder.now();
    let mut last_attempt = start;
    holder.release();
    while holder.now().since(start) < LONG.duration() {
        if holder.dialog.next(0).is_some() {
            holder.dialog.expect(0, &[("EVAL", "-LOADING Redis is loading the dataset in memory")]);
            last_attempt = holder.now();
        }
        holder.run_for(DELAY);
    }
    assert!(holder.now().since(last_attempt) < 2 * MAX_RESEND_DELAY, "gave up after {:?}", last_attempt.since(start));
    assert_eq!(holder.loss(), None);
}

#[test]
fn driver_resends_release_that_holder_abandoned() {
    let mut holder = Holder::after(Duration::ZERO, &Setup::with_masters(1));
    holder.release().abort();
    holder.dialog.harness.world.open(0, Connection::end);
    let (lease, due) = (Arc::clone(&holder.lease), holder.now());
    holder.dialog.harness.session.spawn(|masters| async move { lease.ensure_release(&masters, due).await });
    holder.run_for(RELEASE_TIMEOUT + DELAY);
    holder.dialog.expect(0, &[("EVAL", "1")]);
}
