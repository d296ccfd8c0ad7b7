//! A master that sentinels name. After a failover, the old master takes writes for ten more seconds or longer, and only
//! the sentinels know that it was replaced.
//!
//! Source: "Sentinel client spec" in the Redis documentation.

use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use redis::{ProtocolVersion, Value, cmd};
use tokio::sync::Mutex as AsyncMutex;

use crate::clock::Instant;
use crate::error::Error;
use crate::master::connect::{connect_to, log_in};
use crate::master::connection::Connection;
use crate::master::endpoint::{Address, Endpoint};
use crate::master::health::Health;
use crate::runtime::{Handle, lock, race};

/// How long one sentinel is asked alone before the next is asked as well. One that hangs must not use up the deadline.
const HEAD_START: Duration = Duration::from_millis(100);

/// How long the answer of a sentinel is used if it announces nothing. Its connection may be dead without a sign.
const MAX_AGE: Duration = Duration::from_millis(250);

/// The announcements of a failover. The sentinel that leads it sends `+switch-master` only when all replicas follow.
const CHANNELS: [&str; 2] = ["+switch-master", "+promoted-slave"];

/// The sentinels of one master, and the last answer of one of them.
#[derive(Debug)]
pub(super) struct Sentinels {
    service: String,
    endpoints: Vec<Endpoint>,
    handle: Handle,
    last: Mutex<Option<Answer>>,
    /// Held while they are asked again, so that many commands share one question.
    refreshing: AsyncMutex<()>,
}

/// Where a sentinel has said that the master is.
#[derive(Debug, Clone)]
struct Answer {
    master: Address,
    sentinel: Connection,
    asked_at: Instant,
    /// How many announcements had come before.
    messages: usize,
    is_subscribed: bool,
}

impl Answer {
    fn is_valid_at(&self, time: Instant) -> bool {
        let is_listening = self.is_subscribed && self.sentinel.is_open();
        let max_age = if is_listening { MAX_AGE } else { Duration::ZERO };
        self.sentinel.messages() == self.messages && time <= self.asked_at.after(max_age)
    }
}

impl Sentinels {
    /// The sentinels of `endpoint`, if it has any.
    pub(super) fn of(endpoint: &Endpoint, handle: &Handle) -> Option<Self> {
        let Address::Sentinel { service, sentinels } = &endpoint.address else { return None };
        Some(Self {
            service: service.clone(),
            endpoints: sentinels.iter().map(|(host, port)| endpoint.sentinel(host.clone(), *port)).collect(),
            handle: handle.clone(),
            last: Mutex::default(),
            refreshing: AsyncMutex::default(),
        })
    }

    /// Connects to the first server that a sentinel names and that is a master. A sentinel that has missed a failover
    /// names a replica. If all attempts fail, the error of a server that was named says more than that of a sentinel.
    pub(super) async fn connect(&self, endpoint: &Endpoint, health: &Health) -> Result<Connection, Error> {
        let master_error = &Mutex::new(None);
        let through = |sentinel| async move {
            let answer = self.subscribe(sentinel).await.map_err(|error| said_by(sentinel, error))?;
            let master = Endpoint { address: answer.master.clone(), ..endpoint.clone() };
            let connection = connect_to(&master, &self.handle, health).await;
            if let Err(error) = &connection {
                *lock(master_error) = Some(error.clone());
            }
            let connection = connection?;
            *lock(&self.last) = Some(answer);
            Ok(connection)
        };
        let attempts: Vec<_> = self.endpoints.iter().map(through).collect();
        let connection = race(attempts, HEAD_START, &self.handle).await.unwrap_or(Err(Error::Timeout));
        connection.map_err(|error| lock(master_error).take().unwrap_or(error))
    }

    /// Where the master is now. `None` if no sentinel says so within `timeout`.
    pub(super) async fn master(&self, timeout: Duration) -> Option<Address> {
        let now = self.handle.now();
        let refresh = pin!(async {
            let _refreshing = self.refreshing.lock().await;
            let last = lock(&self.last).clone();
            let mut attempts = match last {
                Some(last) if last.is_valid_at(now) => return Some(last.master),
                Some(last) => vec![self.ask(last.sentinel, last.is_subscribed).boxed()],
                None => Vec::new(),
            };
            attempts.extend(self.endpoints.iter().map(|sentinel| self.subscribe(sentinel).boxed()));
            let answer = race(attempts, HEAD_START, &self.handle).await?.ok()?;
            Some(lock(&self.last).insert(answer).master.clone())
        });
        self.handle.within(timeout, refresh).await?
    }

    /// Connects to a sentinel, subscribes to failovers if it allows that, and then asks it. Only in RESP3 can one
    /// connection do both.
    async fn subscribe(&self, sentinel: &Endpoint) -> Result<Answer, Error> {
        let (connection, protocol) = log_in(sentinel, &self.handle).await?;
        if protocol == ProtocolVersion::RESP2 {
            return self.ask(connection, false).await;
        }
        let commands = CHANNELS.map(|channel| cmd("SUBSCRIBE").arg(channel).take());
        let subscribed = join_all(commands.iter().map(|command| connection.call(command, None)));
        let (replies, answer) = join(subscribed, self.ask(connection.clone(), false)).await;
        Ok(Answer { is_subscribed: replies.iter().all(|reply| matches!(reply, Ok(Value::Push { .. }))), ..answer? })
    }

    async fn ask(&self, sentinel: Connection, is_subscribed: bool) -> Result<Answer, Error> {
        let service = &self.service;
        let asked_at = self.handle.now();
        let messages = sentinel.messages();
        let (host, port) =
            match sentinel.call(cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(service), None).await? {
                Value::ServerError(error) => Err(Error::Setup(format!("master lookup failed: {error}").into())),
                Value::Nil => Err(Error::Setup(format!("unknown master name {service:?}").into())),
                address => redis::from_redis_value(address).map_err(|_| Error::Setup("invalid master address".into())),
            }?;
        Ok(Answer { master: Address::Tcp { host, port }, sentinel, asked_at, messages, is_subscribed })
    }
}

/// Adds the address of the sentinel to an error.
fn said_by(sentinel: &Endpoint, error: Error) -> Error {
    let address = &sentinel.address;
    match error {
        Error::Connect(reason) => Error::Connect(format!("sentinel {address}: {reason}").into()),
        Error::Setup(reason) => Error::Setup(format!("sentinel {address}: {reason}").into()),
        Error::Denied(reason) => Error::Denied(format!("sentinel {address}: {reason}").into()),
        other => other,
    }
}
