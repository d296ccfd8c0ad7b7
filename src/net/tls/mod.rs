//! TLS connections to a master, following the semantics of redis-py's `ssl_*` arguments.
//!
//! rustls performs the handshake over tokio's I/O traits, without a runtime or a process-wide crypto provider.
//!
//! - `settings`: the caller's TLS settings, and configuration errors
//! - `config`: builds the rustls configuration from the settings
//! - `roots`: loads the trusted certificates
//! - `verifier`: verifies a master's certificate, using `chain` and `rules`
//! - `certificate`: parses a single certificate

mod certificate;
mod chain;
mod config;
mod roots;
mod rules;
mod settings;
mod verifier;

#[cfg(test)]
mod tests;

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, PeerMisbehaved};

use self::config::NoCertificate;
use crate::runtime::{ByteStream, Source, Stream};

pub use settings::{SystemStore, TlsError, TlsSettings};

/// Performs the TLS handshake over `stream`. `server_name` is a DNS name, or an IP address without brackets. The files
/// named in `tls` are read on every call.
///
/// Dropping the returned stream, or this future before completion, sends nothing, so a forked child can safely drop its
/// parent's sessions. (Neither tokio-rustls's `TlsStream` and `Connect` nor rustls's `ClientConnection` implement
/// `Drop`, and only `AsyncWrite::poll_shutdown` queues a `close_notify`.)
///
/// # Errors
///
/// - `InvalidInput` if a file or setting is unusable. The message identifies which.
/// - `InvalidData` if the certificate is rejected. The message gives the reason.
/// - `Unsupported` if rustls cannot verify this kind of certificate or load this kind of key.
pub async fn connect<S>(tls: &TlsSettings, server_name: &str, stream: S) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let invalid = |message| io::Error::new(io::ErrorKind::InvalidInput, message);
    let name = ServerName::try_from(server_name.to_owned())
        .map_err(|_| invalid(format!("TLS server name {server_name:?}: expected a DNS name or an IP address")))?;
    let no_certificate = Arc::<NoCertificate>::default();
    let config = tls.client_config(Arc::clone(&no_certificate)).map_err(|error| match error {
        TlsError::Unsupported { .. } => io::Error::new(io::ErrorKind::Unsupported, error),
        _ => invalid(error.to_string()),
    })?;

    let handshake = TlsConnector::from(config).connect(name, stream).await;
    handshake.map_err(|error| classify_handshake_error(error, &no_certificate))
}

impl ByteStream for TlsStream<Stream> {
    fn source(&self) -> Weak<Source> {
        let (stream, _) = self.get_ref();
        stream.source()
    }
}

/// The cause inside an error from [`connect`], for the handshake failures that callers handle specially.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The verifier rejected the server's certificate, or the server requires a client certificate.
    #[error("{0}")]
    Rejected(String),
    /// The server sent a `handshake_failure` alert. The error's kind is `Unsupported`, but the cause may be transient.
    #[error("{0}")]
    Alert(String),
}

impl HandshakeError {
    /// Returns the cause inside `error`, or `None` if `error` is any other failure.
    pub(crate) fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

/// Separates handshakes that were rejected from those that rustls does not support, for which the caller may fall back
/// to redis-py. Gives both a more useful message, and returns any other error unchanged.
fn classify_handshake_error(error: io::Error, no_certificate: &NoCertificate) -> io::Error {
    let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) else { return error };
    let lacks_certificate = no_certificate.was_requested.load(Ordering::Relaxed);
    let rejected = |reason| io::Error::new(error.kind(), HandshakeError::Rejected(reason));
    let unsupported = || format!("rustls does not support the server certificate's format or algorithm ({error})");
    match cause {
        // TLS 1.2 has no dedicated alert for a missing client certificate.
        Error::AlertReceived(AlertDescription::HandshakeFailure) if lacks_certificate => {
            rejected("the server requires a client certificate: set ssl_certfile".into())
        }
        Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            io::Error::new(io::ErrorKind::Unsupported, HandshakeError::Alert(unsupported()))
        }
        // A rejection by our own verifier.
        Error::Other(reason) => rejected(format!("invalid peer certificate: {reason}")),
        Error::InvalidCertificate(
            CertificateError::BadEncoding
            | CertificateError::Other(_)
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )
        | Error::PeerMisbehaved(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme) => {
            io::Error::new(io::ErrorKind::Unsupported, unsupported())
        }
        _ => error,
    }
}
