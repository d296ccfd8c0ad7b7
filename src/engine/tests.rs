//! Shared fixtures for the engine's unit tests.

use std::sync::Arc;
use std::time::Duration;

use crate::engine::Session;
use crate::engine::request::{Request, Retry, Target};
use crate::host::System;
use crate::master::endpoint::{Address, Endpoint};
use crate::master::shared::SharedMasters;

/// Returns a session with three unconnected masters.
pub(super) fn session() -> Session {
    let endpoint = |port| Arc::new(Endpoint::new(Address::Tcp { host: "a".into(), port }));
    let masters = SharedMasters::new(&[1, 2, 3].map(endpoint), Arc::default());
    Session::new(&masters, Arc::default(), Arc::default(), Arc::new(System::default()))
}

/// Returns a request for the single resource `r`, with a 1 s TTL and three attempts.
pub(super) fn request() -> Request {
    Request {
        target: Target::All(vec![b"r".to_vec()]),
        ttl_ms: 1000,
        drift_ms: 12,
        quorum: 2,
        retry: Retry::Count(3),
        retry_delay: Duration::from_millis(200),
        retries_if_denied: false,
        min_hold: Duration::ZERO,
        script: Arc::default(),
        holder: Vec::new(),
        fencing: false,
        progress: Arc::default(),
    }
}
