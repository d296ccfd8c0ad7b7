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

/// How often a key is read if no notification can show its change: a key whose slot moves, or the queue of a lock that
/// a process takes again and again without waiting. redis-py's `Lock` polls at the same rate.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After this time, a call for a lease finds out whether it waits for something that never expires. Most waits end
/// before, and save that read.
pub const LONG_WAIT: Duration = Duration::from_millis(1200);

/// How long contention is remembered. The other clients may be in other processes, so its end cannot be seen.
pub const CONTENTION_MEMORY: Duration = Duration::from_secs(10);

/// How long a split of the votes is remembered. This is short, since each try meanwhile takes a second round trip.
pub const SPLIT_MEMORY: Duration = Duration::from_secs(1);

// ---- The queue and the gate ----

/// How long a waiter that has died keeps its place, in milliseconds.
///
/// In 3,000 simulated worlds, a quarter of this cost 7 % more commands, and four times this 7 % longer waits.
pub const TICKET_TTL_MS: u64 = 3000;

/// How often a waiter refreshes its ticket, or tries to get one. It can miss one refresh.
pub const TICKET_REFRESH_INTERVAL: Duration = Duration::from_millis(TICKET_TTL_MS / 3);

/// How long the list of tickets stays after its last waiter has died, in milliseconds. It must outlive each ticket.
pub const LIST_TTL_MS: u64 = 2 * TICKET_TTL_MS;

/// How much earlier than the second waiter the first one may ask for the lock, at least.
///
/// Measured with four processes: without a minimum, a grant costs 30 commands. With 5 ms or 25 ms it costs 26. With
/// 5 ms, the second waiter passes the first whenever a busy machine delays one answer.
pub const MIN_HEAD_START: Duration = Duration::from_millis(25);

/// The longest head start. With [`QUEUE_CHECK_INTERVAL`] and [`QUEUE_STALL_TIME`], it adds up to a second. So a waiter
/// gets an idle lock within that time, however many others have died.
pub const MAX_HEAD_START: Duration = Duration::from_millis(500);

/// How often a waiter that is further behind looks whether the lock is idle.
pub const QUEUE_CHECK_INTERVAL: Duration = Duration::from_millis(400);

/// How long the queue of an idle lock must stand still before such a waiter passes the others.
pub const QUEUE_STALL_TIME: Duration = Duration::from_millis(100);

/// How long a writer that has died stops readers with its gate, in milliseconds. They go on within a second.
pub const GATE_TTL_MS: u64 = 900;

/// How often a writer refreshes its gate, or tries to set it while it belongs to another. It can miss one refresh.
pub const GATE_REFRESH_INTERVAL: Duration = Duration::from_millis(GATE_TTL_MS / 3);

/// A gate compares whole milliseconds of two clocks. A read understates its wait by one, so that a gate that it finds open
/// is also open to the try that follows. Otherwise a caller as old as the gate's owner would ask in vain without a pause.
pub const GATE_PRECISION: Duration = Duration::from_millis(1);
