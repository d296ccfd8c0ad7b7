//! TLS to one master, with the meaning that redis-py's `ssl_*` arguments have.
//!
//! rustls does the handshake, on the I/O traits of tokio, without a runtime and without a process-wide crypto provider.
//!
//! - `settings`: what callers ask for
//! - `config`: the configuration of rustls for it
//! - `roots`: which certificates are trusted, and where they are
//! - `verifier`: whether a master's certificate is accepted, by `chain` and `rules`
//! - `certificate`: what is in one certificate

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

use crate::runtime::{ByteStream, Source, Stream};

pub use settings::{SystemStore, TlsError, TlsSettings};

/// Does the TLS handshake over `stream`, with a master called `server_name`: a DNS name or an IP address without
/// brackets.
///
/// The files of the settings are read now. If one cannot be used, the error has the kind `InvalidInput`, and names it.
/// If the certificate is refused, the error has the kind `InvalidData`, and says why. If rustls cannot judge it or load
/// a key, the kind is `Unsupported`.
///
/// Nothing is sent when the result is dropped, or this future before it ends. So a forked child can drop its parent's
/// sessions. (Neither tokio-rustls's `TlsStream` and `Connect` nor rustls's `ClientConnection` implement `Drop`, and
/// only `AsyncWrite::poll_shutdown` queues a `close_notify`.)
pub async fn connect<S>(tls: &TlsSettings, server_name: &str, stream: S) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let invalid = |message| io::Error::new(io::ErrorKind::InvalidInput, message);
    let name = ServerName::try_from(server_name.to_owned())
        .map_err(|_| invalid(format!("TLS server name {server_name:?}: expected a DNS name or an IP address")))?;
    let no_certificate = Arc::default();
    let config = tls.config(Arc::clone(&no_certificate)).map_err(|error| match error {
        TlsError::Unsupported { .. } => io::Error::new(io::ErrorKind::Unsupported, error),
        _ => invalid(error.to_string()),
    })?;
    TlsConnector::from(config)
        .connect(name, stream)
        .await
        .map_err(|error| explained(&error, no_certificate.is_missed.load(Ordering::Relaxed)).unwrap_or(error))
}

impl ByteStream for TlsStream<Stream> {
    fn source(&self) -> Weak<Source> {
        self.get_ref().0.source()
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

/// Gives the verifier's own reasons their text, and tells what rustls does not support from what it refuses.
fn explained(error: &io::Error, lacks_certificate: bool) -> Option<io::Error> {
    let rejected = |why| io::Error::new(error.kind(), HandshakeError::Rejected(why));
    let unsupported = || format!("rustls does not support the form or an algorithm of its certificate ({error})");
    match error.get_ref()?.downcast_ref::<Error>()? {
        // TLS 1.2 has no alert of its own for this.
        Error::AlertReceived(AlertDescription::HandshakeFailure) if lacks_certificate => {
            Some(rejected("the server demands a client certificate: set ssl_certfile".into()))
        }
        Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            Some(io::Error::new(io::ErrorKind::Unsupported, HandshakeError::Alert(unsupported())))
        }
        Error::Other(refusal) => Some(rejected(format!("invalid peer certificate: {refusal}"))),
        Error::InvalidCertificate(
            CertificateError::BadEncoding
            | CertificateError::Other(_)
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )
        | Error::PeerMisbehaved(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme) => {
            Some(io::Error::new(io::ErrorKind::Unsupported, unsupported()))
        }
        _ => None,
    }
}
