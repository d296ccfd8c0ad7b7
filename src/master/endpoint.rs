//! Where a master is, and how to log in there.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::{ProtocolVersion, RedisConnectionInfo};

pub use crate::address::{Address, Keepalive};
use crate::net::tls::TlsSettings;
use crate::runtime::Handle;
use crate::timing::DEFAULT_TIMEOUT;

/// How long making a connection may take, if the caller does not set a timeout. It may take longer than a round.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The user who logs in, and the password.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Login {
    /// The ACL user; `None` is the default user.
    pub username: Option<String>,
    /// The password, if any.
    pub password: Option<String>,
}

/// Provides a login for each connection: a password may be a token that expires.
pub trait Credentials: Send + Sync {
    /// Asks for a login. The error is logged, so it must not contain a secret.
    fn ask(&self, handle: &Handle) -> BoxFuture<'static, io::Result<Login>>;

    /// Identifies the caller's provider. Two that exist at the same time have different numbers.
    fn id(&self) -> usize;
}

/// One Redis master. Immutable; its `Debug` shows no secret.
#[derive(Clone)]
pub struct Endpoint {
    /// Where the master listens.
    pub address: Address,
    /// Host and port of further nodes of its cluster, which are asked if that one fails.
    pub seeds: Vec<(String, u16)>,
    /// How many connections a process may have to the server, or to each node of a cluster. It is at least 1.
    pub max_connections: usize,
    /// The database.
    pub db: i64,
    /// The ACL user; `None` is the default user.
    pub username: Option<String>,
    /// The password, if any.
    pub password: Option<String>,
    /// Provides user and password instead, whenever a connection is made.
    pub credentials: Option<Arc<dyn Credentials>>,
    /// Provides them if the server has refused the password. The caller may have changed its settings, or `credentials`
    /// may have repeated an expired token because the new one was late.
    pub current_login: Option<Arc<dyn Credentials>>,
    /// The user at the sentinels. They do not get the login of the master.
    pub sentinel_username: Option<String>,
    /// The password at the sentinels.
    pub sentinel_password: Option<String>,
    /// Shown in `CLIENT LIST`.
    pub client_name: Option<String>,
    /// Whether to use RESP2 only. Otherwise RESP3 is tried first.
    pub resp2: bool,
    /// How long one answer is waited for, in place of the engine's 500 ms.
    pub socket_timeout: Option<Duration>,
    /// How long making a connection may take, with its handshake, in place of the engine's 5 s.
    pub connect_timeout: Option<Duration>,
    /// TCP keep-alive.
    pub keepalive: Keepalive,
    /// A connection that has been idle for longer is asked `PING` before it is used.
    pub health_check_interval: Option<Duration>,
    /// The TLS settings. `None` is a connection without TLS.
    pub tls: Option<Arc<TlsSettings>>,
}

impl Endpoint {
    /// A master without login, TLS or timeouts, with database 0.
    #[must_use]
    pub fn new(address: Address) -> Self {
        Self {
            address,
            seeds: Vec::new(),
            max_connections: usize::MAX,
            db: 0,
            username: None,
            password: None,
            credentials: None,
            current_login: None,
            sentinel_username: None,
            sentinel_password: None,
            client_name: None,
            resp2: false,
            socket_timeout: None,
            connect_timeout: None,
            keepalive: Keepalive::default(),
            health_check_interval: None,
            tls: None,
        }
    }

    /// Whether both are the same server, with the same user and the same settings, so that they may share connections.
    /// Two providers of credentials are the same only if they are one object.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let Self {
            address,
            seeds,
            max_connections,
            db,
            username,
            password,
            credentials,
            current_login: _,
            sentinel_username,
            sentinel_password,
            client_name,
            resp2,
            socket_timeout,
            connect_timeout,
            keepalive,
            health_check_interval,
            tls,
        } = self;
        let credentials = match (credentials, &other.credentials) {
            (Some(mine), Some(others)) => mine.id() == others.id(),
            (mine, others) => mine.is_none() && others.is_none(),
        };
        credentials
            && *max_connections == other.max_connections
            && (address, db, username, password) == (&other.address, &other.db, &other.username, &other.password)
            && (sentinel_username, sentinel_password) == (&other.sentinel_username, &other.sentinel_password)
            && (client_name, resp2, keepalive) == (&other.client_name, &other.resp2, &other.keepalive)
            && (socket_timeout, connect_timeout) == (&other.socket_timeout, &other.connect_timeout)
            && (health_check_interval, tls, seeds) == (&other.health_check_interval, &other.tls, &other.seeds)
    }

    /// The same settings for a server at another address.
    #[must_use]
    pub fn at(&self, host: String, port: u16) -> Self {
        Self { address: Address::Tcp { host, port }, seeds: Vec::new(), ..self.clone() }
    }

    /// Its own address, and then these further nodes of its cluster.
    #[must_use]
    pub fn seeds_with(&self, nodes: &[(String, u16)]) -> Vec<Address> {
        let others = nodes.iter().map(|(host, port)| Address::Tcp { host: host.clone(), port: *port });
        std::iter::once(self.address.clone()).chain(others.filter(|other| *other != self.address)).collect()
    }

    /// The endpoint of one of its sentinels.
    #[must_use]
    pub fn sentinel(&self, host: String, port: u16) -> Self {
        Self {
            db: 0,
            username: self.sentinel_username.clone(),
            password: self.sentinel_password.clone(),
            credentials: None,
            ..self.at(host, port)
        }
    }

    /// How long the answer to one command is waited for.
    #[must_use]
    pub fn answer_timeout(&self) -> Duration {
        self.socket_timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    /// How long making a connection may take, from resolving the name to the end of the handshake. A call that waits
    /// for it may end earlier.
    #[must_use]
    pub fn connection_timeout(&self) -> Duration {
        self.connect_timeout.unwrap_or(DEFAULT_CONNECT_TIMEOUT)
    }

    /// How long one command waits for a connection. After that, the connection is still made, for the next command.
    #[must_use]
    pub fn connection_wait(&self) -> Duration {
        self.connection_timeout().min(self.answer_timeout().max(DEFAULT_TIMEOUT))
    }

    /// The same endpoint with the login for one connection, which the credentials provide, if there are any.
    pub async fn with_login(&self, handle: &Handle) -> io::Result<Self> {
        let mut endpoint = self.clone();
        if let Some(credentials) = endpoint.credentials.take() {
            Login { username: endpoint.username, password: endpoint.password } = credentials.ask(handle).await?;
        }
        Ok(endpoint)
    }

    /// The same endpoint with the login that `current_login` provides, unless that is the endpoint's own.
    pub async fn with_changed_login(&self, handle: &Handle) -> Option<Self> {
        let Login { username, password } = self.current_login.as_ref()?.ask(handle).await.ok()?;
        let has_changed = password.is_some() && (&username, &password) != (&self.username, &self.password);
        has_changed.then(|| Self { username, password, credentials: None, current_login: None, ..self.clone() })
    }

    /// Whether it stands for a client that the engine cannot replace.
    #[must_use]
    pub const fn is_client(&self) -> bool {
        matches!(self.address, Address::Client(_))
    }

    /// The settings of redis-rs's handshake in RESP3. `CLIENT SETINFO` is skipped: users with few rights may not run
    /// it, and each refusal would fill the server's ACL log.
    #[must_use]
    pub fn resp3_login(&self) -> RedisConnectionInfo {
        let mut info = RedisConnectionInfo::default().set_protocol(ProtocolVersion::RESP3).set_skip_set_lib_name();
        if let Some(username) = &self.username {
            info = info.set_username(username);
        }
        if let Some(password) = &self.password {
            info = info.set_password(password);
        }
        info
    }
}

/// `host:port/db`, `path/db` or `sentinel(service)@host:port,host:port/db`, as in the log.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            Address::Client(name) => f.write_str(name),
            address => write!(f, "{address}/{}", self.db),
        }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str) -> Endpoint {
        Endpoint::new(Address::Tcp { host: host.into(), port: 6379 })
    }

    #[test]
    fn an_endpoint_is_shown_without_secrets() {
        let mut endpoint = at("::1");
        endpoint.password = Some("canary".into());
        endpoint.username = Some("user".into());
        assert_eq!(endpoint.to_string(), "[::1]:6379/0");
        assert_eq!(format!("{endpoint:?}"), "Endpoint([::1]:6379/0)");
        assert!(!format!("{:?}", endpoint.resp3_login()).contains("canary"));
    }

    #[test]
    fn a_service_is_shown_with_its_sentinels() {
        let sentinels = vec![("a".into(), 1), ("::1".into(), 2)];
        let mut endpoint = Endpoint::new(Address::Sentinel { service: "main".into(), sentinels });
        endpoint.sentinel_password = Some("canary".into());
        assert_eq!(endpoint.to_string(), "sentinel(main)@a:1,[::1]:2/0");
        assert!(!format!("{endpoint:?}").contains("canary"));
    }

    #[test]
    fn sentinels_have_a_login_of_their_own() {
        let mut endpoint = at("redis");
        (endpoint.username, endpoint.password, endpoint.db) = (Some("user".into()), Some("secret".into()), 3);
        let open = endpoint.sentinel("a".into(), 1);
        assert_eq!((open.username, open.password, open.db), (None, None, 0));
        endpoint.sentinel_password = Some("theirs".into());
        assert_eq!(endpoint.sentinel("a".into(), 1).password.as_deref(), Some("theirs"));
    }

    #[test]
    fn the_timeouts_of_an_endpoint_replace_the_defaults() {
        let (short, long) = (Some(Duration::from_millis(100)), Some(Duration::from_secs(30)));
        let timeouts = |socket_timeout, connect_timeout| {
            let endpoint = Endpoint { socket_timeout, connect_timeout, ..at("redis") };
            (endpoint.answer_timeout(), endpoint.connection_timeout(), endpoint.connection_wait())
        };
        assert_eq!(timeouts(None, None), (DEFAULT_TIMEOUT, DEFAULT_CONNECT_TIMEOUT, DEFAULT_TIMEOUT));
        assert_eq!(
            timeouts(short, short),
            (Duration::from_millis(100), Duration::from_millis(100), Duration::from_millis(100))
        );
        assert_eq!(timeouts(short, long), (Duration::from_millis(100), Duration::from_secs(30), DEFAULT_TIMEOUT));
        assert_eq!(timeouts(long, long), (Duration::from_secs(30), Duration::from_secs(30), Duration::from_secs(30)));
    }
}
