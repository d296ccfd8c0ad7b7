//! The settings that redis-py's `ssl_*` arguments stand for, and what can be wrong with them.

use std::fmt;
use std::io;
use std::path::PathBuf;

use tokio_rustls::rustls::Error;

/// The TLS settings of one master, each with the argument of redis-py that it comes from.
///
/// The files are read for each connection and not before, as in redis-py: they are mounted and replaced while programs run.
#[derive(Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is an argument of redis-py")]
pub struct TlsSettings {
    /// Whether the master's certificate must lead to a trusted CA (`ssl_cert_reqs`). If not, any certificate is
    /// accepted: the connection is encrypted, but it is not known who is at the other end.
    pub verify: bool,
    /// Whether the certificate must name the host (`ssl_check_hostname`). Without effect unless `verify` is set.
    pub check_hostname: bool,
    /// The system's trust store.
    pub system: SystemStore,
    /// A file of PEM certificates to trust beside the system's (`ssl_ca_certs`).
    pub ca_file: Option<PathBuf>,
    /// A directory of PEM files to trust beside the system's (`ssl_ca_path`), named as `openssl rehash` names them.
    pub ca_path: Option<PathBuf>,
    /// Certificates to trust beside the system's (`ssl_ca_data`): PEM text, or DER one after another.
    pub ca_data: Option<Vec<u8>>,
    /// Whether a chain may end at any trusted certificate, and not only at a self-signed one: Python's
    /// `VERIFY_X509_PARTIAL_CHAIN`.
    pub partial_chain: bool,
    /// Whether certificates must keep to RFC 5280 where OpenSSL is otherwise lenient: Python's `VERIFY_X509_STRICT`.
    pub strict: bool,
    /// The client's own PEM certificate, with its intermediates after it (`ssl_certfile`).
    pub cert_file: Option<PathBuf>,
    /// The client's PEM private key, unencrypted (`ssl_keyfile`); by default it is looked for in `cert_file`.
    pub key_file: Option<PathBuf>,
    /// Whether TLS 1.2 is refused (`ssl_min_version`).
    pub tls13_only: bool,
    /// Whether the caller can use redis-py's client where rustls fails.
    pub has_fallback: bool,
}

/// The certificates that Python's `ssl` trusts by default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SystemStore {
    /// A file of PEM certificates.
    pub file: Option<PathBuf>,
    /// Directories of PEM files, named as `openssl rehash` names them.
    pub directories: Vec<PathBuf>,
    /// DER certificates that are in no file, as those of Windows.
    pub certificates: Vec<Vec<u8>>,
}

/// Why settings cannot be used.
///
/// No variant has the PEM reader's own error in it: that quotes the line that it cannot read, which may be a part of
/// the key.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file or directory cannot be read.
    #[error("{place}: cannot be read: {source}")]
    Unreadable {
        /// What was being read, and its path.
        place: String,
        /// The operating system's reason.
        source: io::Error,
    },
    /// There are no certificates where they were expected, or they are malformed.
    #[error("{place}: expected {expected}")]
    NoCertificate {
        /// What was being read, and its path.
        place: String,
        /// What was expected.
        expected: &'static str,
    },
    /// rustls does not support the form or the algorithm of a certificate or a key.
    #[error("{place}: rustls does not support its form or its algorithm")]
    Unsupported {
        /// What was being read, and its path.
        place: String,
    },
    /// The client's key does not belong to its certificate.
    #[error("{place}: expected the certificate of the client key")]
    KeyMismatch {
        /// What was being read, and its path.
        place: String,
    },
    /// No private key was found.
    #[error("{place}: expected an unencrypted PEM private key (PKCS#8, PKCS#1 or SEC1)")]
    NoKey {
        /// What was being read, and its path.
        place: String,
    },
    /// The private key is behind a password.
    #[error("{place}: the private key is encrypted, which is not supported: expected an unencrypted one")]
    EncryptedKey {
        /// What was being read, and its path.
        place: String,
    },
    /// There is a key, but no certificate that it belongs to.
    #[error("{place}: expected a client certificate file to go with the key")]
    KeyWithoutCertificate {
        /// What was given, and its path.
        place: String,
    },
    /// Neither the system nor the settings trust any certificate.
    #[error("expected CA certificates in the system's trust store or in the settings, found none{places}")]
    NoRoots {
        /// Where the system's store was looked for.
        places: String,
    },
    /// The crypto provider cannot do what was asked.
    #[error("TLS cannot be set up: {0}")]
    Provider(Error),
}

impl Default for TlsSettings {
    fn default() -> Self {
        Self {
            verify: true,
            check_hostname: true,
            system: SystemStore::default(),
            ca_file: None,
            ca_path: None,
            ca_data: None,
            partial_chain: false,
            strict: false,
            cert_file: None,
            key_file: None,
            tls13_only: false,
            has_fallback: true,
        }
    }
}

impl fmt::Debug for TlsSettings {
    /// Shows no setting: a caller may have put a key into `ca_data`, or in the place of a path.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsSettings").finish_non_exhaustive()
    }
}
