//! The task that watches one master while a session renews leases, and raises the [`Alarm`] if it may have lost them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::engine::Masters;
use crate::engine::alarm::Alarm;
use crate::runtime::lock;
use crate::timing::{RECONNECT_DELAY, RESTART_WATCH_INTERVAL, SENTINEL_POLL_INTERVAL};

impl Masters {
    /// Returns the alarm that announces restarts, failovers and flushes. The masters are watched until it is dropped.
    pub(super) fn post_lookouts(&self) -> Arc<Alarm> {
        let mut current = lock(&self.alarm);
        current.upgrade().unwrap_or_else(|| {
            let alarm = Arc::new(Alarm::new(self.handle().now()));
            *current = Arc::downgrade(&alarm);
            for index in 0..self.len() {
                self.handle().spawn(watch(Weak::clone(&self.weak_self), index, Weak::clone(&current)));
                if self[index].uses_sentinel() {
                    self.handle().spawn(poll_sentinel(Weak::clone(&self.weak_self), index, Weak::clone(&current)));
                }
            }
            alarm
        })
    }
}

/// Keeps a connection to the master at `index` open that would reveal a restart or a flush, and raises `alarm` for each.
async fn watch(masters: Weak<Masters>, index: usize, alarm: Weak<Alarm>) {
    let Some(masters) = masters.upgrade() else { return };
    let (master, handle) = (&masters[index], masters.handle());
    let subscribes_at = handle.now().after(RESTART_WATCH_INTERVAL); // a shorter block costs no command
    let mut incarnation = 0;
    let mut must_reconnect = false;
    while alarm.strong_count() > 0 {
        let mut delay = RESTART_WATCH_INTERVAL;
        // The driver cannot check or restore a lock through a delegate.
        if !masters.has_delegated() {
            if handle.now() >= subscribes_at {
                master.subscribe_to_flushes();
                handle.sleep(Duration::ZERO).await; // lets that command be queued for the next step
            }
            masters.repair_queue.poll_idle_sessions(handle.now()); // an idle session does not use its sockets
            must_reconnect |= master.needs_reconnect();
        }
        if must_reconnect {
            must_reconnect = !master.reconnect().await;
            delay += RECONNECT_DELAY;
        }

        if let Some(alarm) = alarm.upgrade() {
            let now = handle.now();
            let has_restarted = std::mem::replace(&mut incarnation, master.restarts().incarnation()) != incarnation;
            let interrupted_at = master.interrupted_at().filter(|_| !must_reconnect);
            let was_interrupted = interrupted_at.is_some_and(|at| alarm.interruption.report(at, now));
            let flushed_at = if master.has_unread_push() { Some(now) } else { master.flushed_at() };
            let was_flushed = flushed_at.is_some_and(|at| alarm.flush.report(at, now));
            if has_restarted || was_interrupted || was_flushed {
                alarm.signal.notify_waiters();
            }
        }
        handle.sleep(delay).await;
    }
}

/// Replaces the announcements of a sentinel that allows no subscription. This is a task of its own, so that a sentinel
/// that stalls does not delay the notice of a flush.
async fn poll_sentinel(masters: Weak<Masters>, index: usize, alarm: Weak<Alarm>) {
    let Some(masters) = masters.upgrade() else { return };
    loop {
        masters.handle().sleep(SENTINEL_POLL_INTERVAL).await;
        if alarm.strong_count() == 0 {
            return;
        }
        if !masters.has_delegated() {
            masters[index].poll_sentinel().await;
        }
    }
}
