//! Wakes the tasks that wait for a key when the server reports a change to that key.
//! redis-rs forwards the server's push messages here.
//!
//! Source: "Server-assisted client side caching" in the Redis documentation. With tracking on, the server sends one
//! notification when a key read on that connection is modified, is deleted or expires.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use redis::{PushInfo, PushKind, Value};
use tokio::sync::oneshot;

use crate::net::bounded::Expected;
use crate::runtime::lock;
use crate::wire::script::with_bulk_strings;

/// The keys being watched on one connection. The map is ordered to keep simulation runs reproducible: when the
/// connection closes, tasks are woken in key order.
#[derive(Debug, Default)]
pub struct Invalidations {
    keys: Mutex<BTreeMap<Vec<u8>, Vec<oneshot::Sender<()>>>>,
    /// The number of pushes that concern no key: a sentinel's failover messages, or a server's announcements of flushes.
    pub(super) broadcasts: AtomicUsize,
    /// A flag that each broadcast sets.
    pub(super) broadcast_flag: OnceLock<Arc<AtomicBool>>,
}

/// A pending notification that a key has changed since the last read. Dropping this value cancels the watch.
#[derive(Debug)]
pub struct KeyInvalidated {
    notified: oneshot::Receiver<()>,
    key: Vec<u8>,
    invalidations: Arc<Invalidations>,
    _expected: Expected,
}

impl Invalidations {
    /// Registers for the next change to `key`. The server sends one notification after each tracked read of the key on
    /// this connection.
    #[must_use]
    pub(super) fn watch_key(self: &Arc<Self>, key: &[u8], expected: Expected) -> KeyInvalidated {
        let (sender, notified) = oneshot::channel();
        lock(&self.keys).entry(key.to_vec()).or_default().push(sender);
        KeyInvalidated { notified, key: key.to_vec(), invalidations: Arc::clone(self), _expected: expected }
    }

    /// Handles an invalidation, a channel message or a disconnection. Other push messages are ignored.
    pub fn handle_push(&self, push: &PushInfo) {
        match (&push.kind, push.data.first()) {
            (PushKind::Disconnection, _) => lock(&self.keys).clear(),
            (PushKind::Invalidate, Some(Value::Array(keys))) => {
                for key in keys {
                    self.invalidate(key);
                }
            }
            // Some database was flushed.
            (PushKind::Invalidate, _) => {
                self.record_broadcast();
                self.invalidate_all();
            }
            (PushKind::Message, _) => self.record_broadcast(),
            _ => {}
        }
    }

    fn record_broadcast(&self) {
        self.broadcasts.fetch_add(1, Ordering::Relaxed);
        self.broadcast_flag.get().inspect(|flag| flag.store(true, Ordering::Relaxed));
    }

    fn invalidate(&self, key: &Value) {
        let Value::BulkString(key) = with_bulk_strings(key.clone()) else { return };
        let watchers = lock(&self.keys).remove(&key);
        notify(watchers.unwrap_or_default());
    }

    fn invalidate_all(&self) {
        let mut keys = lock(&self.keys);
        for watchers in std::mem::take(&mut *keys).into_values() {
            notify(watchers);
        }
    }
}

fn notify(watchers: Vec<oneshot::Sender<()>>) {
    for watcher in watchers {
        // Sending fails if the task stopped waiting and dropped its receiver.
        _ = watcher.send(());
    }
}

impl KeyInvalidated {
    /// Waits for the key to change. Returns an error if the connection closed, since no notification can arrive.
    pub async fn notified(&mut self) -> Result<(), oneshot::error::RecvError> {
        (&mut self.notified).await
    }
}

impl Drop for KeyInvalidated {
    fn drop(&mut self) {
        self.notified.close();
        let mut keys = lock(&self.invalidations.keys);
        if let Some(watchers) = keys.get_mut(&self.key) {
            watchers.retain(|watcher| !watcher.is_closed());
            if watchers.is_empty() {
                keys.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::bounded::Outstanding;
    use futures_util::FutureExt;

    fn watch_key(invalidations: &Arc<Invalidations>, key: &[u8]) -> KeyInvalidated {
        invalidations.watch_key(key, Outstanding::default().expect())
    }

    fn push(kind: PushKind, data: Vec<Value>) -> PushInfo {
        PushInfo { kind, data }
    }

    fn invalidate(keys: &[&str]) -> PushInfo {
        let keys = keys.iter().map(|key| Value::BulkString(key.as_bytes().to_vec())).collect();
        push(PushKind::Invalidate, vec![Value::Array(keys)])
    }

    #[test]
    fn notifies_all_watchers_of_key() {
        let invalidations = Arc::new(Invalidations::default());
        let mut one = watch_key(&invalidations, b"a");
        let mut two = watch_key(&invalidations, b"a");
        let mut other = watch_key(&invalidations, b"b");
        invalidations.handle_push(&invalidate(&["c", "a"]));
        assert_eq!(one.notified().now_or_never(), Some(Ok(())));
        assert_eq!(two.notified().now_or_never(), Some(Ok(())));
        assert_eq!(other.notified().now_or_never(), None);
    }

    #[test]
    fn flush_invalidates_all_keys() {
        let invalidations = Arc::new(Invalidations::default());
        let mut change = watch_key(&invalidations, b"a");
        invalidations.handle_push(&push(PushKind::Invalidate, vec![Value::Nil]));
        assert_eq!(change.notified().now_or_never(), Some(Ok(())));
    }

    #[test]
    fn disconnect_fails_watchers() {
        let invalidations = Arc::new(Invalidations::default());
        let mut change = watch_key(&invalidations, b"a");
        invalidations.handle_push(&push(PushKind::Disconnection, vec![]));
        assert!(matches!(change.notified().now_or_never(), Some(Err(_))));
    }

    #[test]
    fn dropped_watcher_is_removed() {
        let invalidations = Arc::new(Invalidations::default());
        drop(watch_key(&invalidations, b"a"));
        assert!(lock(&invalidations.keys).is_empty());
    }
}
