//! All fixed times of the engine, with their reasons.
//!
//! None of them decides who holds a lock: only the validity in [`quorum`](crate::quorum) does. The times of connections
//! and of threads stand beside their code, in `src/master` and `src/host`.

use std::time::Duration;

// ---- Answers ----

/// How long a call waits for one answer of one master, unless the caller sets a timeout.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a call waits for silent masters without which it cannot decide, unless the caller sets a timeout.
/// Source: the default `socket_timeout` of redis-py 8.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a call that has its result still waits for answers that it can do without: those of a minority that is
/// slow or still connecting, and the name of a holder for an error message.
pub const OPTIONAL_ANSWER_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a request may be unanswered before a second one is sent, over another connection or to suspect masters.
/// The value is not critical: a measurement with one distant master showed no clear difference with 10 ms.
pub const HEDGE_DELAY: Duration = Duration::from_millis(100);

/// How long a call waits for silent masters before it logs that. With the delay of the hosts, that is within a second.
pub const SILENCE_WARNING: Duration = Duration::from_millis(700);

// ---- Retries ----

/// The least `retry_delay`. Without any, a call would ask as fast as the processor can, and nothing else could run.
pub const MIN_RETRY_DELAY: Duration = Duration::from_millis(2);

/// The pause after `TRYAGAIN`. A slot with few keys moves within milliseconds.
pub const TRY_AGAIN_PAUSE: Duration = Duration::from_millis(10);

/// The pause before a failed release or repair is tried again. Many such tries fit into [`RELEASE_TIMEOUT`].
pub const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The longest pause between two tries of a renewal or a repair, so that a master that is back is soon used again.
pub const MAX_RETRY_PAUSE: Duration = Duration::from_secs(1);

// ---- Leases ----

/// How long before the end of its validity a holder is told of a loss at least, so that it has time to stop.
pub const MIN_NOTICE: Duration = Duration::from_millis(50);

/// A lease that was held for longer than this is read before its release. For a shorter one, that round trip would
/// lower the rate of grants, and a failover hardly fits into it.
pub const LONG_HOLD: Duration = Duration::from_millis(250);

/// How long the release of a lease waits for silent masters, unless their own timeout is longer. With the delay of the
/// hosts, the end of a block takes less than a second.
pub const RELEASE_TIMEOUT: Duration = Duration::from_millis(900);

/// How long a release has at least after its read, even if a delegate has blocked the thread beyond the deadline.
pub const MIN_RELEASE_TIMEOUT: Duration = Duration::from_millis(10);

// ---- Repairs ----

/// How often repairs that are not urgent are picked up. The value is not critical: a measurement with one distant
/// master showed no difference with 1 ms.
pub const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

/// The shortest time between two reads of the answers in sessions that no caller uses. Each read goes through all of
/// these sessions, so all repairs share it. A repair waits this long for what a read has found.
pub const DRAIN_INTERVAL: Duration = Duration::from_millis(10);

/// How long after a grant or a backfill the masters are asked whether the lock is still held. By then, a release by
/// another process has usually reached them.
pub const BACKFILL_CHECK_DELAY: Duration = Duration::from_millis(50);

// ---- Waiting for a lock ----

/// How long a waiter relies on notifications before it reads again, since a server may lose one.
pub const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a process that keeps acquiring a lock without waiting checks whether there is a queue, and how often waiters
/// far behind the head check for expired tickets, at most. redis-py's `Lock` polls at the same rate.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After this time, a call for a lease finds out whether it waits for something that never expires. Most waits end
/// before, and save that read.
pub const LONG_WAIT: Duration = Duration::from_millis(1200);

/// How long contention is remembered. The other clients may be in other processes, so its end cannot be seen.
pub const CONTENTION_MEMORY: Duration = Duration::from_secs(10);

/// How long a split of the votes is remembered. This is short, since each try meanwhile takes a second round trip.
pub const SPLIT_MEMORY: Duration = Duration::from_secs(1);

// ---- The queue and the gate ----

/// The longest time between two refreshes of a ticket. A ticket expires after a second (`queue.lua`), so any number of
/// dead waiters are gone by then, and a live one may be 250 ms late.
pub const TICKET_REFRESH_INTERVAL: Duration = Duration::from_millis(750);

/// The shortest delay between two polls of a waiter in the queue. An event loop's timers are no more precise.
pub const MIN_POLL_DELAY: Duration = Duration::from_millis(1);

/// The longest delay between two polls of a waiter in the queue. With the refreshes of its ticket, a long-waiting call
/// then sends fewer than 6 requests/s. It is independent of `retry_delay`, because a slow head would delay all others.
pub const MAX_POLL_DELAY: Duration = Duration::from_millis(250);

/// The minimum time that the head has to acquire a free lock. A shorter time would reorder waiters on a busy machine.
pub const MIN_RESPONSE_TIME: Duration = Duration::from_millis(50);

/// The maximum time that the head has to react to a notification, regardless of latency.
pub const MAX_RESPONSE_TIME: Duration = Duration::from_millis(500);

/// Below this round-trip time, even an empty `with` block outlasts the delay of a speculative round.
pub const MIN_SPECULATION_ROUND_TRIP: Duration = Duration::from_millis(1);

/// How long a writer that has died stops readers with its gate, in milliseconds. They go on within a second.
pub const GATE_TTL_MS: u64 = 900;

/// How often a writer refreshes its gate, or tries to set it while it belongs to another. It can miss one refresh.
pub const GATE_REFRESH_INTERVAL: Duration = Duration::from_millis(GATE_TTL_MS / 3);
