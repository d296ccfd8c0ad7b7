//! Connection setup: connecting, TLS, authentication and capability detection.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use futures_util::future::{join, join4};
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, ErrorKind, ProtocolVersion, RedisConnectionInfo, RedisError, ServerError, Value, cmd,
};

use crate::error::{DENIALS, Error, TRANSIENT, is_certificate_refusal, mentions, one_line, server_text};
use crate::master::connection::Connection;
use crate::master::endpoint::{Address, Endpoint};
use crate::master::health::Health;
use crate::master::identity::{identify, refresh_topology};
use crate::master::invalidations::Invalidations;
use crate::net::bounded::{Bounded, Outstanding};
use crate::net::tls::{self, HandshakeError};
use crate::runtime::{Handle, Stream, on_heap};
use crate::wire::script::{CompareAndDelete, refuses, unexpected};

/// The maximum number of commands queued on one connection. The queue must have room to release every lock when the
/// connection is aborted.
const MAX_QUEUED: usize = 1 << 20;

/// Keywords with which a server reports that its client limit is reached.
const SERVER_FULL: [&str; 2] = ["number of clients", "connections"];

/// The commands to send during connection setup. Some servers support everything a lock needs, but respond to other
/// commands with an error or by closing the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Handshake {
    /// The full handshake, over RESP3.
    Resp3,
    /// The full handshake, over RESP2.
    Resp2,
    /// Only authentication, `SELECT` and `PING`, over RESP2. The user is assumed to have all ACL permissions.
    Minimal,
}

/// The reason a handshake failed, which determines what to try next.
enum LoginError {
    /// No other handshake would succeed either.
    Final(Error),
    /// The server rejected the password.
    Password(Arc<str>),
    /// The server does not support RESP3. Servers report this with various errors.
    Resp3Unsupported,
    /// The server closed the connection.
    Closed(Error),
}

impl From<Error> for LoginError {
    fn from(error: Error) -> Self {
        match error {
            Error::Closed => Self::Closed(Error::connect(&"the server closed the connection during the handshake")),
            other => Self::Final(other),
        }
    }
}

/// Connects to the endpoint's address and completes the handshake.
///
/// If the server closes the connection, the same handshake is retried once, since the cause may be unrelated. The next
/// attempt uses [`Handshake::Minimal`], unless a guard needs the replies of the full handshake.
pub(super) async fn connect_to(endpoint: &Endpoint, handle: &Handle, health: &Health) -> Result<Connection, Error> {
    let mut handshake = if endpoint.resp2 { Handshake::Resp2 } else { Handshake::Resp3 };
    let mut hung_up = None;
    let mut changed = None;
    loop {
        let endpoint = changed.as_ref().unwrap_or(endpoint);
        match connect_over(on_heap(|| open(endpoint, handle)).await?, handshake, endpoint, handle, health).await {
            Ok(connection) => return Ok(connection),
            Err(LoginError::Final(error)) => return Err(error),
            Err(LoginError::Password(why)) => match endpoint.with_changed_login(handle).await {
                Some(endpoint) => changed = Some(endpoint),
                // Credentials that worked before are probably being rotated, so callers keep waiting.
                None if health.is_identified() => return Err(Error::Setup(why)),
                None => return Err(Error::Denied(why)),
            },
            Err(LoginError::Resp3Unsupported) => handshake = Handshake::Resp2,
            Err(LoginError::Closed(error)) => {
                let is_again = hung_up.is_some();
                let first = hung_up.get_or_insert(error);
                if is_again && health.guards().are_on() {
                    let hint = "restart_guard needs INFO and min_replicas needs WAIT, which a proxy may not support";
                    return Err(match first {
                        Error::Connect(reason) => Error::connect(&format_args!("{reason} ({hint})")),
                        other => other.clone(),
                    });
                }
                if is_again && handshake == Handshake::Minimal {
                    return Err(first.clone());
                }
                if is_again {
                    handshake = Handshake::Minimal;
                }
            }
        }
    }
}

async fn connect_over(
    stream: Stream,
    handshake: Handshake,
    endpoint: &Endpoint,
    handle: &Handle,
    health: &Health,
) -> Result<Connection, LoginError> {
    let protocol = if handshake == Handshake::Resp3 { ProtocolVersion::RESP3 } else { ProtocolVersion::RESP2 };
    let connection = on_heap(|| log_in_over(stream, endpoint, handle, protocol)).await?;
    let greeting = async {
        match handshake {
            Handshake::Resp3 | Handshake::Resp2 => {
                on_heap(|| check_server(&connection, endpoint, handle, health)).await
            }
            Handshake::Minimal => check_server_minimally(&connection, health, handle).await,
        }
    };
    let (selected, greeted) = join(select_database(&connection, endpoint.db), greeting).await;
    selected.and(greeted)?;
    Ok(connection)
}

/// Opens a byte stream to the endpoint's address, with TLS if configured.
async fn open(endpoint: &Endpoint, handle: &Handle) -> Result<Stream, Error> {
    let opened = match open_once(endpoint, handle).await? {
        // A server sends this alert if it has no algorithm in common with rustls, but also on a transient fault.
        Err(error) if matches!(HandshakeError::of(&error), Some(HandshakeError::Alert(_))) => {
            open_once(endpoint, handle).await?
        }
        first => first,
    };
    opened.map_err(|error| {
        let message = one_line(&error.to_string()).into();
        match (error.kind(), HandshakeError::of(&error)) {
            (io::ErrorKind::Unsupported, _) => Error::UnsupportedTls(message),
            (io::ErrorKind::InvalidInput, _) | (_, Some(HandshakeError::Rejected(_))) => Error::Denied(message),
            _ => setup_error(&error.into()),
        }
    })
}

/// Runs one attempt for [`open`]. The outer error comes from connecting, and the inner one from the TLS handshake.
async fn open_once(endpoint: &Endpoint, handle: &Handle) -> Result<io::Result<Stream>, Error> {
    let stream = handle.effects().connect(&endpoint.address, &endpoint.keepalive, handle).await;
    let stream = stream.map_err(|error| setup_error(&error.into()))?;
    let (Some(tls), Address::Tcp { host, .. }) = (&endpoint.tls, &endpoint.address) else { return Ok(Ok(stream)) };
    Ok(tls::connect(tls, host, stream).await.map(|stream| Box::new(stream) as Stream))
}

/// Connects and authenticates to any kind of server, including a sentinel, preferring RESP3. Returns the connection and
/// the negotiated protocol.
pub(super) async fn log_in(endpoint: &Endpoint, handle: &Handle) -> Result<(Connection, ProtocolVersion), Error> {
    let mut protocol = ProtocolVersion::RESP3;
    loop {
        match log_in_over(open(endpoint, handle).await?, endpoint, handle, protocol).await {
            Ok(connection) => return Ok((connection, protocol)),
            Err(LoginError::Password(why)) => return Err(Error::Denied(why)),
            Err(LoginError::Resp3Unsupported) => protocol = ProtocolVersion::RESP2,
            Err(LoginError::Final(error) | LoginError::Closed(error)) => return Err(error),
        }
    }
}

async fn log_in_over(
    stream: Stream,
    endpoint: &Endpoint,
    handle: &Handle,
    protocol: ProtocolVersion,
) -> Result<Connection, LoginError> {
    let is_resp3 = protocol == ProtocolVersion::RESP3;
    let has_credentials = endpoint.password.is_some() || endpoint.credentials.is_some();
    let failed = |error: RedisError| match error.code() {
        None if error.is_io_error() && !setup_error(&error).is_denial() => LoginError::Closed(setup_error(&error)),
        Some(code) if is_resp3 && !is_final(code, error.detail()) => LoginError::Resp3Unsupported,
        _ if error.kind() == ErrorKind::RESP3NotSupported => LoginError::Resp3Unsupported,
        // Some proxies accept nothing before a separate `AUTH`, not even `HELLO 3 AUTH`.
        Some("NOAUTH") if is_resp3 && has_credentials => LoginError::Resp3Unsupported,
        Some(_) if has_credentials => auth_error(error),
        _ => LoginError::Final(setup_error(&error)),
    };
    // The engine enforces the deadlines. With its timeouts disabled, redis-rs does not need a runtime.
    let config = AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    let mut config = config.set_pipeline_buffer_size(MAX_QUEUED);
    let invalidations = is_resp3.then(Arc::<Invalidations>::default);
    if let Some(invalidations) = invalidations.clone() {
        config = config.set_push_sender(move |push| {
            invalidations.handle_push(&push);
            Ok::<(), Infallible>(())
        });
    }
    let endpoint = endpoint.with_login(handle).await.map_err(|error| failed(error.into()))?;
    let login = if is_resp3 { endpoint.resp3_login() } else { RedisConnectionInfo::default().set_skip_set_lib_name() };
    let outstanding = Outstanding::default();
    let source = stream.source();
    let stream = Bounded::new(stream, outstanding.clone());
    let (connection, driver) = MultiplexedConnection::new_with_config(&login, stream, config).await.map_err(failed)?;
    let connection = Connection::new(
        connection,
        endpoint.address.clone(),
        handle,
        endpoint.socket_timeout,
        invalidations,
        outstanding,
    );
    connection.start(driver, source);
    if !is_resp3 {
        log_in_resp2(&connection, &endpoint).await?;
    }
    Ok(connection)
}

/// Sends `AUTH` if a password is configured. redis-rs could do this, but reports every `AUTH` error as a wrong
/// password, even when the server has too many clients.
async fn log_in_resp2(connection: &Connection, endpoint: &Endpoint) -> Result<(), LoginError> {
    let Some(password) = &endpoint.password else { return Ok(()) };
    let mut username = endpoint.username.as_deref();
    loop {
        match connection.call_without_timeout(cmd("AUTH").arg(username).arg(password)).await? {
            Value::Okay => return Ok(()),
            // Redis does not support usernames before version 6.
            Value::ServerError(error)
                if username.is_some() && details_mention(&error, &["wrong number of arguments"]) =>
            {
                username = None;
            }
            Value::ServerError(error) => return Err(auth_error(error.into())),
            other => return Err(unexpected("AUTH", &other).into()),
        }
    }
}

/// Selects `db`, unless it is 0.
///
/// Each service rejects `SELECT` with different text, so an unrecognized error counts as a denial only if the server
/// responds to a `PING` and then repeats the error. Otherwise the server is failing, which may be transient.
async fn select_database(connection: &Connection, db: i64) -> Result<(), Error> {
    let select = cmd("SELECT").arg(db).take();
    let refusal = async || match connection.call_without_timeout(&select).await? {
        Value::Okay => Ok(None),
        Value::ServerError(error) => Ok(Some(RedisError::from(error))),
        other => Err(unexpected("SELECT", &other)),
    };
    let Some(error) = (if db == 0 { None } else { refusal().await? }) else { return Ok(()) };
    let is_known =
        is_final(error.code().unwrap_or_default(), error.detail()) || Error::from(error.clone()).is_transient();
    if is_known || matches!(connection.call(&cmd("PING"), None).await?, Value::ServerError(ping) if !refuses(&ping)) {
        return Err(classify_rejection(&error));
    }
    refusal().await?.map_or(Ok(()), |error| Err(Error::Denied(describe_rejection(&error))))
}

/// Classifies an authentication error. The password is considered wrong unless the server reports a transient error.
/// The server's text is omitted because it may contain the password.
fn auth_error(error: RedisError) -> LoginError {
    let wrong = |reason: &str| LoginError::Password(format!("authentication failed: {reason}").into());
    let transient = |reason: &str| Error::Setup(format!("connection setup failed: {reason}").into()).into();
    let is_full = error.detail().is_some_and(|details| mentions(details, &SERVER_FULL));
    match DENIALS.into_iter().find(|&code| Some(code) == error.code()) {
        Some(code) => wrong(&format!("{code}, the password was not accepted")),
        None if is_full => transient("the server has too many clients"),
        None if Error::from(error).is_transient() => transient("the server cannot check the password right now"),
        None => wrong("the password was not accepted"),
    }
}

fn details_mention(error: &ServerError, words: &[&str]) -> bool {
    error.details().is_some_and(|details| mentions(details, words))
}

/// Checks the server's identity and role, and whether the user may release locks, all in one round trip.
async fn check_server(
    connection: &Connection,
    endpoint: &Endpoint,
    handle: &Handle,
    health: &Health,
) -> Result<(), Error> {
    let named = name_connection(connection, endpoint);
    let (named, hello, may_eval, identified) =
        join4(named, query_hello(connection), check_eval(connection), identify(connection, health, handle)).await;
    named?;
    let hello = hello?;
    identified?;
    check_role(&hello)?;
    if hello.text("mode") == "cluster" {
        connection.learn(|server| server.is_cluster = true);
        if health.topology().is_unknown() {
            refresh_topology(connection, health, handle.now()).await?;
        }
    }
    let compare_command = CompareAndDelete::of(hello.text("server"), hello.text("version"));
    may_eval?;
    connection.learn(|server| server.compare_command = compare_command);
    Ok(())
}

/// Checks only that the server responds, and marks the connection so that optional commands are skipped later too.
async fn check_server_minimally(connection: &Connection, health: &Health, handle: &Handle) -> Result<(), Error> {
    connection.learn(|server| server.is_minimal = true);
    if !health.is_identified() {
        health.record_identity(None, handle.now());
    }
    match connection.call(&cmd("PING"), None).await? {
        Value::ServerError(error) if is_final(error.code(), error.details()) && error.code() != "NOPERM" => {
            Err(classify_rejection(&error.into()))
        }
        _ => Ok(()),
    }
}

async fn name_connection(connection: &Connection, endpoint: &Endpoint) -> Result<(), Error> {
    if let Some(name) = &endpoint.client_name {
        connection.call(cmd("CLIENT").arg("SETNAME").arg(name), None).await?;
    }
    Ok(())
}

/// The fields of a server's reply to `HELLO`, a command that needs no ACL permission.
struct Hello(HashMap<String, String>);

impl Hello {
    fn text(&self, field: &str) -> &str {
        self.0.get(field).map_or("", String::as_str)
    }
}

async fn query_hello(connection: &Connection) -> Result<Hello, Error> {
    let reply = connection.call(&cmd("HELLO"), None).await?;
    if let Value::ServerError(error) = &reply {
        // Redis before version 6 does not support `HELLO`, and neither do some compatible servers.
        let is_final = is_final(error.code(), error.details());
        return if is_final {
            Err(classify_rejection(&RedisError::from(error.clone())))
        } else {
            Ok(Hello(HashMap::new()))
        };
    }
    Ok(Hello(
        redis::from_redis_value::<HashMap<String, Value>>(reply)
            .unwrap_or_default()
            .into_iter()
            .filter_map(|(field, value)| Some((field, redis::from_redis_value(value).ok()?)))
            .collect(),
    ))
}

/// Returns whether a server that was a master during the handshake has since become a replica.
pub(super) async fn is_replica(connection: &Connection) -> Result<bool, Error> {
    Ok(check_role(&query_hello(connection).await?).is_err())
}

/// Rejects replicas and sentinels. A replica replies to a release with 0 instead of an error, and a sentinel does not
/// support `SET`. Cluster replicas are accepted because they redirect both commands to the key's master.
fn check_role(hello: &Hello) -> Result<(), Error> {
    match (hello.text("role"), hello.text("mode")) {
        (_, "sentinel") => {
            Err(Error::Denied("this address is a sentinel, not a Redis server; use a redis+sentinel:// URL".into()))
        }
        ("replica" | "slave", mode) if mode != "cluster" => {
            Err(Error::Setup("the server is a replica, not a master; connect to its master instead".into()))
        }
        _ => Ok(()),
    }
}

/// Checks before the first lock that the user may run `EVAL`: extending a lock requires a script, and on most servers
/// so does releasing one. Also checks `EVALSHA`, because the process may exit before learning that a release was
/// denied.
async fn check_eval(connection: &Connection) -> Result<(), Error> {
    let in_full = cmd("EVAL").arg("return 1").arg(0).take();
    let by_hash = cmd("EVALSHA").arg(redis::Script::new("return 1").get_hash()).arg(0).take();
    let (in_full, by_hash) = join(connection.call(&in_full, None), connection.call(&by_hash, None)).await;
    if matches!(by_hash, Ok(Value::ServerError(error)) if refuses(&error)) {
        connection.disable_script_cache();
    }
    match in_full? {
        Value::ServerError(error) if refuses(&error) => {
            let why = Error::from(error);
            Err(Error::Denied(format!("locks require EVAL; allow +eval in the user's ACL: {why}").into()))
        }
        Value::ServerError(_) | Value::Int(1) => Ok(()),
        other => Err(unexpected("EVAL", &other)),
    }
}

/// Classifies a handshake error as a connection failure or a rejection by the server.
fn setup_error(error: &RedisError) -> Error {
    if is_certificate_refusal(error) {
        error.clone().into()
    } else if error.is_io_error() {
        Error::connect(error)
    } else {
        classify_rejection(error)
    }
}

/// Returns whether an error denies this user or reflects the server's state. Any other error only means that the server
/// does not support the command.
fn is_final(code: &str, details: Option<&str>) -> bool {
    match code {
        code if DENIALS.contains(&code) || TRANSIENT.contains(&code) => true,
        _ => details.is_some_and(|details| mentions(details, &SERVER_FULL)),
    }
}

fn classify_rejection(error: &RedisError) -> Error {
    match (error.code(), error.kind()) {
        (Some(code), _) if TRANSIENT.contains(&code) => Error::from(error.clone()),
        (Some(code), _) if DENIALS.contains(&code) => Error::Denied(describe_rejection(error)),
        (None, ErrorKind::Parse) => Error::connect(&"not a Redis server: the reply is not valid RESP"),
        _ => Error::Setup(describe_rejection(error)),
    }
}

fn describe_rejection(error: &RedisError) -> Arc<str> {
    let step = if matches!(error.code(), Some("NOAUTH" | "WRONGPASS")) { "authentication" } else { "connection setup" };
    format!("{step} failed: {}", server_text(error)).into()
}
