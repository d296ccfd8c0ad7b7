//! The pool cache. Managers with the same masters and settings share a pool.
//!
//! Threads, the driver and event loops all follow the same rule: idle connections are kept only while their pool is
//! open. A pool stays open as long as a manager or this cache references it.

use std::ops::Deref;
use std::sync::{Arc, Mutex};

use crate::host::per_process::PerProcess;
use crate::host::pool::Pool;
use crate::master::endpoint::Endpoint;
use crate::master::quarantine::Guards;
use crate::runtime::lock;

/// The maximum number of cached pools that no manager uses. Some programs create and drop a manager for every request
/// or task.
const MAX_UNUSED: usize = 8;

static CACHE: PerProcess<Cache> = PerProcess::new();

/// A guard that closes the pool when dropped.
#[derive(Debug)]
struct OpenPool(Arc<Pool>);

impl Drop for OpenPool {
    fn drop(&mut self) {
        self.0.current().close();
    }
}

/// The open pools, most recently requested first.
#[derive(Debug, Default)]
struct Cache(Mutex<Vec<Arc<OpenPool>>>);

impl Cache {
    fn get(&self, endpoints: Vec<Arc<Endpoint>>, guards: Guards) -> Arc<OpenPool> {
        let mut pools = lock(&self.0);
        let known = pools.extract_if(.., |open| open.0.matches(&endpoints, &guards)).next();
        let open = known.unwrap_or_else(|| Arc::new(OpenPool(Arc::new(Pool::new(endpoints, guards)))));
        pools.insert(0, Arc::clone(&open));
        open
    }

    /// Closes the unused pools for which `is_evicted` returns `true`.
    fn evict(&self, mut is_evicted: impl FnMut(&Arc<Pool>) -> bool) {
        let evicted: Vec<_> =
            lock(&self.0).extract_if(.., |open| Arc::strong_count(open) == 1 && is_evicted(&open.0)).collect();
        drop(evicted); // outside the mutex, because this closes connections and may call into Python
    }

    /// Closes unused pools, keeping at most `limit` of the most recently requested ones.
    fn trim(&self, limit: usize) {
        let mut kept = 0..limit;
        self.evict(|_| kept.next().is_none());
    }
}

/// A manager's handle to a pool. If the handle is dropped without [`SharedPool::close`], the pool stays in the cache,
/// unless the pool uses a credential provider.
#[derive(Debug)]
pub struct SharedPool {
    pool: Arc<Pool>,
    open: Mutex<Option<Arc<OpenPool>>>,
}

impl SharedPool {
    /// Returns the cached pool for these masters, creating one if this process has none.
    #[must_use]
    pub fn cached(endpoints: Vec<Arc<Endpoint>>, guards: Guards) -> Self {
        Self::new(CACHE.current().get(endpoints, guards))
    }

    /// Creates a private pool that bypasses the cache.
    #[must_use]
    pub fn private(endpoints: Vec<Arc<Endpoint>>, guards: Guards) -> Self {
        Self::new(Arc::new(OpenPool(Arc::new(Pool::new(endpoints, guards)))))
    }

    fn new(open: Arc<OpenPool>) -> Self {
        Self { pool: Arc::clone(&open.0), open: Mutex::new(Some(open)) }
    }

    /// Closes the pool, unless another manager uses it. A closed pool still works, but does not keep idle connections.
    pub fn close(&self) {
        self.drop_reference();
        CACHE.current().evict(|pool| Arc::ptr_eq(pool, &self.pool));
    }

    fn drop_reference(&self) {
        // If the mutex is locked, another thread is already leaving, or was doing so when the process forked.
        drop(self.open.try_lock().map(|mut open| open.take()));
    }
}

impl Deref for SharedPool {
    type Target = Arc<Pool>;

    fn deref(&self) -> &Self::Target {
        &self.pool
    }
}

impl Drop for SharedPool {
    fn drop(&mut self) {
        self.drop_reference();
        // The cache must not keep the caller's credential provider alive.
        CACHE.current().evict(|pool| pool.has_credentials());
        CACHE.current().trim(MAX_UNUSED);
    }
}

/// Closes all pools that no manager uses, so that a forked child does not keep their connections open.
pub fn close_all_unused() {
    CACHE.current().trim(0);
}

/// Clears the cache inherited from the parent. Call this in the child, right after a fork. Inherited managers keep
/// their pools.
pub fn clear_inherited() {
    // A mutex that another thread held at the time of the fork can never be locked in this process.
    CACHE.ancestors().filter_map(|cache| cache.0.try_lock().ok()).for_each(|mut pools| pools.clear());
}

/// Empties the cache, so that new managers do not share pools with existing ones.
pub fn clear() {
    let all = std::mem::take(&mut *lock(&CACHE.current().0));
    drop(all); // outside the mutex, because this closes connections and may call into Python
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::driver::SessionSource;
    use crate::master::endpoint::Address;
    use std::time::Duration;

    fn endpoint(port: u16) -> Endpoint {
        Endpoint::new(Address::Tcp { host: "a".into(), port })
    }

    fn get(cache: &Cache, endpoint: Endpoint) -> Arc<OpenPool> {
        cache.get(vec![Arc::new(endpoint)], Guards::default())
    }

    #[test]
    fn pool_is_shared_only_for_equal_settings() {
        let cache = Cache::default();
        let one = get(&cache, endpoint(1));
        assert!(Arc::ptr_eq(&one, &get(&cache, endpoint(1))));
        let others = [
            Endpoint { password: Some("other".into()), ..endpoint(1) },
            Endpoint { username: Some("other".into()), ..endpoint(1) },
            Endpoint { db: 1, ..endpoint(1) },
            Endpoint { socket_timeout: Some(Duration::from_secs(1)), ..endpoint(1) },
            endpoint(2),
        ];
        for other in others {
            assert!(!Arc::ptr_eq(&one, &get(&cache, other)));
        }
        let guarded = cache.get(vec![Arc::new(endpoint(1))], Guards::new(true, 0));
        assert!(!Arc::ptr_eq(&one, &guarded));
        let twice = cache.get(vec![Arc::new(endpoint(1)), Arc::new(endpoint(2))], Guards::default());
        assert!(!Arc::ptr_eq(&one, &twice));
    }

    #[test]
    fn unused_pools_are_evicted_in_lru_order() {
        let cache = Cache::default();
        let used = get(&cache, endpoint(9));
        let unused = [1, 2, 3, 1].map(|port| Arc::clone(&get(&cache, endpoint(port)).0));
        cache.trim(2);
        assert_eq!(unused.map(|pool| pool.current().is_closed()), [false, true, false, false]);
        assert!(!used.0.current().is_closed());
    }
}
