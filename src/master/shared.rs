//! The state that the sessions of a pool share. A forked child starts afresh, except for the guards.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Semaphore;

use crate::address::Address;
use crate::clock::Instant;
use crate::master::connection_set::ConnectionSet;
use crate::master::duplicates::Duplicates;
use crate::master::endpoint::Endpoint;
use crate::master::event_log::{EventLog, MasterLog};
use crate::master::flushes::Flushes;
use crate::master::health::{Health, Summary};
use crate::master::quarantine::{Guards, Quarantines};
use crate::master::restart_detection::{Restarts, ServerIdentity};
use crate::master::sentinel_epoch::SentinelEpoch;
use crate::master::tls_fallback::TlsFallback;
use crate::master::topology::Topology;
use crate::runtime::lock;

/// The masters of one pool, and the state that concerns all of them.
#[derive(Debug, Default)]
pub struct SharedMasters {
    /// In the order of the connection list.
    pub list: Vec<Arc<SharedMaster>>,
    /// The events that are waiting to be logged.
    pub event_log: Arc<EventLog>,
    /// The `restart_guard` and `min_replicas` settings.
    pub guards: Arc<Guards>,
    duplicates: Arc<Duplicates>,
}

impl SharedMasters {
    /// Creates the state for masters that have not been contacted yet, without a connection limit.
    #[must_use]
    pub fn new(endpoints: &[Arc<Endpoint>], guards: Arc<Guards>) -> Self {
        Self::with_limits(endpoints, guards, |_| Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)))
    }

    /// Like [`Self::new`], but `limit` returns each master's connection limit.
    pub fn with_limits(
        endpoints: &[Arc<Endpoint>],
        guards: Arc<Guards>,
        limit: fn(&Endpoint) -> Arc<Semaphore>,
    ) -> Self {
        let mut pool = Self { guards, ..Self::default() };
        for endpoint in endpoints {
            let log = MasterLog { name: endpoint.to_string(), events: Arc::clone(&pool.event_log) };
            pool.list.push(Arc::new(SharedMaster {
                endpoint: Arc::clone(endpoint),
                health: Health::new(log.clone()),
                connections: ConnectionSet::new(limit(endpoint)),
                tls_fallback: TlsFallback::new(log.clone()),
                restarts: Restarts::new(log.clone()),
                flushes: Arc::default(),
                quarantines: Quarantines::new(log.clone(), Arc::clone(&pool.guards)),
                has_authenticated: AtomicBool::new(false),
                sentinel_epoch: SentinelEpoch::default(),
                has_failover_message: Arc::default(),
                sentinel_to_poll: Mutex::default(),
                subscriptions: ConnectionSet::new(Arc::new(Semaphore::new(0))), // never reserved
                topology: Mutex::default(),
                log,
                guards: Arc::clone(&pool.guards),
                duplicates: Arc::clone(&pool.duplicates),
            }));
        }
        pool
    }
}

/// What a pool knows about one master. The parts synchronize independently.
#[derive(Debug)]
pub struct SharedMaster {
    /// The address and settings that the caller configured.
    pub endpoint: Arc<Endpoint>,
    /// The master's failures.
    pub health: Health,
    /// The connections of all sessions.
    pub connections: ConnectionSet,
    /// Whether the master is reached through redis-py.
    pub tls_fallback: TlsFallback,
    pub(super) restarts: Restarts,
    pub(super) flushes: Arc<Flushes>,
    pub(super) quarantines: Quarantines,
    /// Set by the first handshake that gets past authentication. Never cleared.
    has_authenticated: AtomicBool,
    pub(super) sentinel_epoch: SentinelEpoch,
    /// Set when any session reads a sentinel's failover message.
    pub(super) has_failover_message: Arc<AtomicBool>,
    /// The sentinel that a session last relied on. `None` if that session could subscribe to its messages.
    pub(super) sentinel_to_poll: Mutex<Option<Address>>,
    /// The connections of all sessions to the sentinels.
    pub(super) subscriptions: ConnectionSet,
    topology: Mutex<Topology>,
    pub(super) log: MasterLog,
    pub(super) guards: Arc<Guards>,
    pub(super) duplicates: Arc<Duplicates>,
}

impl SharedMaster {
    /// Locks and returns this master's cluster topology.
    pub fn topology(&self) -> MutexGuard<'_, Topology> {
        lock(&self.topology)
    }

    /// Returns this master's statistics at `now`.
    pub fn summary(&self, now: Instant) -> Summary {
        self.health.summary(self.quarantines.active(|| now), now)
    }

    /// Records the server's identity, which is `None` if the query is not permitted.
    pub(super) fn record_identity(&self, server: Option<&ServerIdentity>, now: Instant) {
        self.has_authenticated.store(true, Ordering::SeqCst);
        if let Some(server) = server {
            self.duplicates.register_server(&server.run_id, &self.log);
            self.quarantines.check_server(server, now);
        }
    }

    /// Returns whether a handshake has ever got past authentication, which shows that the settings can work.
    pub(super) fn has_authenticated(&self) -> bool {
        self.has_authenticated.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn duplicate_server_is_logged_once() {
        let endpoint =
            |(host, db): (&str, i64)| Endpoint { db, ..Endpoint::new(Address::Tcp { host: host.into(), port: 1 }) };
        let pool = SharedMasters::new(&[("a", 0), ("a", 1), ("alias", 0)].map(endpoint).map(Arc::new), Arc::default());
        let server = ServerIdentity { run_id: "run".into(), uptime: Duration::from_secs(9), promotion: None };
        for master in [0, 0, 1] {
            pool.list[master].record_identity(Some(&server), Instant::default());
        }
        assert_eq!(pool.event_log.drain(), []);
        pool.list[2].record_identity(Some(&server), Instant::default());
        pool.list[2].record_identity(None, Instant::default());
        assert_eq!(pool.event_log.drain().len(), 1);
        assert!(pool.list[2].has_authenticated());
    }
}
