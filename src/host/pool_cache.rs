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
struct OpenPool {
    pool: Arc<Pool>,
}

impl OpenPool {
    fn new(endpoints: Vec<Arc<Endpoint>>, guards: Guards) -> Arc<Self> {
        Arc::new(Self { pool: Arc::new(Pool::new(endpoints, guards)) })
    }
}

impl Drop for OpenPool {
    fn drop(&mut self) {
        self.pool.current().close();
    }
}

/// The open pools, most recently requested first.
#[derive(Debug, Default)]
struct Cache {
    pools: Mutex<Vec<Arc<OpenPool>>>,
}

impl Cache {
    /// Returns the matching pool, creating it if necessary, and moves it to the front.
    fn get(&self, endpoints: Vec<Arc<Endpoint>>, guards: Guards) -> Arc<OpenPool> {
        let mut pools = lock(&self.pools);
        let open = match pools.iter().position(|open| open.pool.matches(&endpoints, &guards)) {
            Some(index) => pools.remove(index),
            None => OpenPool::new(endpoints, guards),
        };
        pools.insert(0, Arc::clone(&open));
        open
    }

    /// Closes the unused pools for which `is_evicted` returns `true`.
    fn evict(&self, mut is_evicted: impl FnMut(&Arc<Pool>) -> bool) {
        let is_unused = |open: &Arc<OpenPool>| Arc::strong_count(open) == 1;
        let evicted: Vec<_> =
            lock(&self.pools).extract_if(.., |open| is_unused(open) && is_evicted(&open.pool)).collect();
        drop(evicted); // outside the mutex, because this closes connections and may call into Python
    }

    /// Closes unused pools, keeping at most `limit` of the most recently requested ones.
    fn trim(&self, limit: usize) {
        let mut unused = 0;
        self.evict(|_| {
            unused += 1;
            unused > limit
        });
    }
}

/// A manager's handle to a pool. If the handle is dropped without [`SharedPool::close`], the pool stays in the cache,
/// unless the pool uses a credential provider.
#[derive(Debug)]
pub struct SharedPool {
    pool: Arc<Pool>,
    /// The reference that keeps the pool open. `None` once this handle is closed.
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
        Self::new(OpenPool::new(endpoints, guards))
    }

    fn new(open: Arc<OpenPool>) -> Self {
        Self { pool: Arc::clone(&open.pool), open: Mutex::new(Some(open)) }
    }

    /// Closes the pool, unless another manager uses it. A closed pool still works, but does not keep idle connections.
    pub fn close(&self) {
        self.drop_reference();
        CACHE.current().evict(|pool| Arc::ptr_eq(pool, &self.pool));
    }

    fn drop_reference(&self) {
        // If the mutex is locked, another thread is already doing this, or was when the process forked.
        let Ok(mut open) = self.open.try_lock() else { return };
        let reference = open.take();
        drop(open);
        drop(reference); // outside the mutex, because this may close the pool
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
    for cache in CACHE.ancestors() {
        // A mutex that another thread held at the time of the fork can never be locked in this process.
        if let Ok(mut pools) = cache.pools.try_lock() {
            pools.clear();
        }
    }
}

/// Empties the cache, so that new managers do not share pools with existing ones.
pub fn clear() {
    let all = std::mem::take(&mut *lock(&CACHE.current().pools));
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
        let guarded = |guards| cache.get(vec![Arc::new(endpoint(1))], guards);
        let mut replicated = Guards::default();
        replicated.min_replicas = 1;
        assert!(!Arc::ptr_eq(&one, &guarded(replicated)));
        assert!(!Arc::ptr_eq(&one, &guarded(Guards::new(true, 0))));
        assert!(!Arc::ptr_eq(&guarded(Guards::new(true, 1000)), &guarded(Guards::new(true, 60_000))));
        let twice = cache.get(vec![Arc::new(endpoint(1)), Arc::new(endpoint(2))], Guards::default());
        assert!(!Arc::ptr_eq(&one, &twice));
    }

    #[test]
    fn unused_pools_are_evicted_in_lru_order() {
        let cache = Cache::default();
        let used = get(&cache, endpoint(9));
        let unused = [1, 2, 3, 1].map(|port| Arc::clone(&get(&cache, endpoint(port)).pool));
        cache.trim(2);
        assert_eq!(unused.map(|pool| pool.current().is_closed()), [false, true, false, false]);
        assert!(!used.pool.current().is_closed());
    }
}
