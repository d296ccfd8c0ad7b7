//! `_redlock.Endpoint`: validated connection settings, with the same names and meanings as in redis-py.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::master::endpoint::{self, Address, Keepalive};
use crate::net::tls::TlsSettings;
use crate::python::credentials::CredentialProvider;

/// The address, credentials and connection settings of one Redis server. See `_redlock.pyi` for the arguments.
#[pyclass(frozen, module = "redlock._redlock")]
pub(super) struct Endpoint(pub(super) Arc<endpoint::Endpoint>);

#[pymethods]
impl Endpoint {
    #[new]
    #[pyo3(signature = (*, host = "localhost", port = 6379, path = None, db = 0, username = None, password = None,
        credentials = None, current_login = None, client_name = None, protocol = None, socket_timeout = None,
        socket_connect_timeout = None, socket_keepalive = false, socket_keepalive_options = None,
        health_check_interval = None, tls = None, service = None, sentinels = None, sentinel_username = None,
        sentinel_password = None, seeds = None, max_connections = None, credentials_id = None))]
    #[expect(clippy::too_many_arguments, reason = "redis-py's own keyword arguments")]
    fn new(
        host: &str,
        port: i64,
        path: Option<PathBuf>,
        db: i64,
        username: Option<String>,
        password: Option<String>,
        credentials: Option<Py<PyAny>>,
        current_login: Option<Py<PyAny>>,
        client_name: Option<String>,
        protocol: Option<i64>,
        socket_timeout: Option<f64>,
        socket_connect_timeout: Option<f64>,
        socket_keepalive: bool,
        socket_keepalive_options: Option<HashMap<String, i64>>,
        health_check_interval: Option<f64>,
        tls: Option<&Bound<'_, PyDict>>,
        service: Option<String>,
        sentinels: Option<Vec<(String, i64)>>,
        sentinel_username: Option<String>,
        sentinel_password: Option<String>,
        seeds: Option<Vec<(String, u16)>>,
        max_connections: Option<i64>,
        credentials_id: Option<usize>,
    ) -> PyResult<Self> {
        let address = match (path, service) {
            (Some(path), _) => Address::Unix(path),
            (None, Some(service)) => parse_sentinels(service, sentinels.unwrap_or_default())?,
            (None, None) => Address::Tcp { host: parse_host(host)?, port: parse_port(port)? },
        };
        let provider =
            |function| Arc::new(CredentialProvider::new(function, credentials_id)) as Arc<dyn endpoint::Credentials>;
        Ok(Self(Arc::new(endpoint::Endpoint {
            address,
            seeds: seeds.unwrap_or_default(),
            max_connections: max_connections.map_or(Ok(usize::MAX), parse_connection_limit)?,
            db: parse_database(db)?,
            username,
            password,
            credentials: credentials.map(provider),
            current_login: current_login.map(provider),
            sentinel_username,
            sentinel_password,
            client_name,
            resp2: is_resp2(protocol)?,
            socket_timeout: parse_seconds("socket_timeout", socket_timeout)?,
            connect_timeout: parse_seconds("socket_connect_timeout", socket_connect_timeout)?,
            keepalive: parse_keepalive(socket_keepalive, socket_keepalive_options.unwrap_or_default())?,
            health_check_interval: parse_seconds("health_check_interval", health_check_interval)?,
            tls: tls.map(parse_tls_settings).transpose()?.map(Arc::new),
        })))
    }

    #[staticmethod]
    fn delegated(name: String, socket_timeout: &Bound<'_, PyAny>) -> Self {
        // A mock's `socket_timeout` can be any object.
        let socket_timeout = parse_seconds("socket_timeout", socket_timeout.extract().ok()).unwrap_or_default();
        Self(Arc::new(endpoint::Endpoint { socket_timeout, ..endpoint::Endpoint::new(Address::Client(name)) }))
    }

    #[getter]
    fn address(&self) -> String {
        self.0.to_string()
    }

    fn __repr__(&self) -> String {
        format!("{:?}", self.0)
    }
}

fn parse_host(host: &str) -> PyResult<String> {
    if host.contains(['@', '=']) {
        return Err(PyValueError::new_err(
            "host: expected a hostname or IP address, not a URL with credentials or options",
        ));
    }
    if host.is_empty() || host.contains(['\0', ',', ';', ' ']) {
        return Err(PyValueError::new_err(format!("host {host:?}: expected a hostname or IP address")));
    }
    Ok(host.to_owned())
}

fn parse_port(port: i64) -> PyResult<u16> {
    u16::try_from(port)
        .ok()
        .filter(|&port| port > 0)
        .ok_or_else(|| PyValueError::new_err(format!("port {port}: expected 1 to 65535")))
}

fn parse_sentinels(service: String, sentinels: Vec<(String, i64)>) -> PyResult<Address> {
    if service.is_empty() || sentinels.is_empty() {
        let message = format!("service {service:?}: expected a service name and at least one sentinel");
        return Err(PyValueError::new_err(message));
    }
    let checked = |(host, port): (String, i64)| Ok((parse_host(&host)?, parse_port(port)?));
    let sentinels = sentinels.into_iter().map(checked).collect::<PyResult<_>>()?;
    Ok(Address::Sentinel { service, sentinels })
}

fn parse_connection_limit(limit: i64) -> PyResult<usize> {
    let checked = usize::try_from(limit).ok().filter(|&limit| limit > 0);
    checked.ok_or_else(|| PyValueError::new_err(format!("max_connections {limit}: expected 1 or more")))
}

fn parse_database(db: i64) -> PyResult<i64> {
    if db < 0 { Err(PyValueError::new_err(format!("db {db}: expected 0 or more"))) } else { Ok(db) }
}

fn is_resp2(protocol: Option<i64>) -> PyResult<bool> {
    match protocol {
        None | Some(3) => Ok(false),
        Some(2) => Ok(true),
        Some(other) => Err(PyValueError::new_err(format!("protocol {other}: expected 2 or 3"))),
    }
}

fn parse_seconds(name: &str, value: Option<f64>) -> PyResult<Option<Duration>> {
    let Some(value) = value else { return Ok(None) };
    match Duration::try_from_secs_f64(value) {
        Ok(duration) if !duration.is_zero() => Ok(Some(duration)),
        _ => Err(PyValueError::new_err(format!("{name} {value}: expected more than 0 seconds"))),
    }
}

/// Parses the TCP keepalive options. Options are passed by name because their numbers differ between platforms.
/// `TCP_KEEPALIVE` is Apple's name for `TCP_KEEPIDLE`.
fn parse_keepalive(enabled: bool, options: HashMap<String, i64>) -> PyResult<Keepalive> {
    let mut keepalive = Keepalive { enabled, ..Keepalive::default() };
    for (option, value) in options {
        let allows_zero = option == "TCP_USER_TIMEOUT";
        let checked = u32::try_from(value).ok().filter(|&value| value > 0 || allows_zero);
        let value = checked.ok_or_else(|| {
            PyValueError::new_err(format!("socket_keepalive_options {option}: {value}: expected more than 0"))
        })?;
        match option.as_str() {
            "TCP_KEEPIDLE" | "TCP_KEEPALIVE" => keepalive.idle = Some(Duration::from_secs(value.into())),
            "TCP_KEEPINTVL" => keepalive.interval = Some(Duration::from_secs(value.into())),
            "TCP_KEEPCNT" => keepalive.count = Some(value),
            "TCP_USER_TIMEOUT" if cfg!(target_os = "linux") => keepalive.user_timeout = Some(value),
            _ => {
                return Err(PyValueError::new_err(format!(
                    "socket_keepalive_options {option}: expected TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT or, \
                     on Linux, TCP_USER_TIMEOUT"
                )));
            }
        }
    }
    Ok(keepalive)
}

fn parse_tls_settings(settings: &Bound<'_, PyDict>) -> PyResult<TlsSettings> {
    let mut tls = TlsSettings::default();
    for (name, value) in settings {
        match name.extract::<&str>()? {
            "cert_reqs" => tls.verify = is_verified(&value.extract::<String>()?)?,
            "check_hostname" => tls.check_hostname = value.extract()?,
            "ca_certs" => tls.ca_file = value.extract()?,
            "ca_path" => tls.ca_path = value.extract()?,
            "ca_data" => tls.ca_data = Some(parse_ca_data(&value)?),
            "default_file" => tls.system.file = value.extract()?,
            "default_directories" => tls.system.directories = value.extract()?,
            "default_certificates" => tls.system.certificates = value.extract()?,
            "partial_chain" => tls.partial_chain = value.extract()?,
            "strict" => tls.strict = value.extract()?,
            "certfile" => tls.cert_file = value.extract()?,
            "keyfile" => tls.key_file = value.extract()?,
            "has_fallback" => tls.has_fallback = value.extract()?,
            "min_version" => tls.tls13_only = is_tls13(value.extract::<Option<String>>()?.as_deref())?,
            other => return Err(PyTypeError::new_err(format!("unknown tls setting {other:?}"))),
        }
    }
    Ok(tls)
}

/// Extracts CA certificates from a `str` (PEM) or from `bytes` (DER).
fn parse_ca_data(value: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
    match value.extract::<String>() {
        Ok(text) => Ok(text.into_bytes()),
        Err(_) => value.extract(),
    }
}

/// Returns whether `cert_reqs` requires verification. A TLS server always sends a certificate, so Python's `ssl`
/// clients verify under `CERT_OPTIONAL` too.
fn is_verified(cert_reqs: &str) -> PyResult<bool> {
    match cert_reqs {
        "required" | "optional" => Ok(true),
        "none" => Ok(false),
        other => {
            Err(PyValueError::new_err(format!("cert_reqs {other:?}: expected \"required\", \"optional\" or \"none\"")))
        }
    }
}

fn is_tls13(min_version: Option<&str>) -> PyResult<bool> {
    match min_version {
        None | Some("1.2") => Ok(false),
        Some("1.3") => Ok(true),
        Some(other) => Err(PyValueError::new_err(format!("min_version {other:?}: expected \"1.2\" or \"1.3\""))),
    }
}
