//! Where a server listens, and how a connection to it is kept alive.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// Where a server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// TCP to a name or an IP address.
    Tcp {
        /// A DNS name or an IP address, IPv6 without brackets.
        host: String,
        /// The TCP port.
        port: u16,
    },
    /// A Unix domain socket.
    Unix(PathBuf),
    /// The address of the master that sentinels name.
    Sentinel {
        /// What the sentinels call the master.
        service: String,
        /// Host and port of each sentinel.
        sentinels: Vec<(String, u16)>,
    },
    /// Only a client of the caller reaches it. This is its name in logs.
    Client(String),
}

/// TCP keep-alive, off by default as in redis-py.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Keepalive {
    /// Whether to probe idle connections.
    pub enabled: bool,
    /// How long a connection is idle before the first probe.
    pub idle: Option<Duration>,
    /// The time between two probes.
    pub interval: Option<Duration>,
    /// How many probes may stay without an answer before the connection is closed.
    pub count: Option<u32>,
    /// How long sent data may stay without an acknowledgement, in milliseconds. Only on Linux.
    pub user_timeout: Option<u32>,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } => f.write_str(&host_and_port(host, *port)),
            Self::Client(name) => f.write_str(name),
            Self::Unix(path) => write!(f, "{}", path.display()),
            Self::Sentinel { service, sentinels } => {
                let sentinels: Vec<_> = sentinels.iter().map(|(host, port)| host_and_port(host, *port)).collect();
                write!(f, "sentinel({service})@{}", sentinels.join(","))
            }
        }
    }
}

fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
