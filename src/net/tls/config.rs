//! Builds the rustls client configuration from [`TlsSettings`].

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::client::{ResolvesClientCert, Resumption};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, DEFAULT_VERSIONS, SignatureScheme, SupportedProtocolVersion};
use x509_cert::der::Encode;

use super::certificate::Certificate;
use super::roots::{self, describe_file, parse_pem, read_file};
use super::rules::Rules;
use super::settings::{TlsError, TlsSettings};
use super::verifier::{Unverified, Verifier};

/// The client certificate resolver used when no client certificate is configured.
#[derive(Debug, Default)]
pub(super) struct NoCertificate {
    /// Set when the server requests a client certificate.
    pub(super) was_requested: AtomicBool,
}

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.was_requested.store(true, Ordering::Relaxed);
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

/// Returns the cryptography that rustls uses. See "Design decisions" in `docs/design.md` for why this is ring.
#[expect(deprecated, reason = "with aws-lc-rs, a child can hang if it is forked while TLS connections are opening")]
pub(super) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

impl TlsSettings {
    /// Reads the files specified in the settings, and builds the configuration for one connection.
    ///
    /// Session resumption is disabled, as in Python's `ssl`. A session cache would need a mutex, which another thread
    /// might hold when the process forks.
    pub(super) fn client_config(&self, no_certificate: Arc<NoCertificate>) -> Result<Arc<ClientConfig>, TlsError> {
        let provider = crypto_provider();
        let verifier = self.verifier(&provider)?;
        let client_certificate = self.load_client_certificate(&provider)?;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(self.versions())
            .map_err(TlsError::Provider)?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match client_certificate {
            None => builder.with_client_cert_resolver(no_certificate),
            Some(client_certificate) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_certificate)))
            }
        };
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        static NEWEST: &[&SupportedProtocolVersion] = &[&TLS13];
        if self.tls13_only { NEWEST } else { DEFAULT_VERSIONS }
    }

    /// Builds the server certificate verifier.
    ///
    /// The CAs from the settings are trusted in addition to the system's, as in redis-py, which calls
    /// `load_verify_locations` on a default context. They are loaded even if verification is disabled, so that a wrong
    /// path is always an error, as in Python.
    fn verifier(&self, provider: &CryptoProvider) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
        let configured = roots::load_configured(self)?;
        let algorithms = provider.signature_verification_algorithms;
        if !self.verify {
            return Ok(Arc::new(Unverified { algorithms }));
        }
        if configured.is_empty() && self.system.trusted().is_empty() {
            return Err(TlsError::NoRoots { searched_paths: self.system.searched_paths() });
        }
        Ok(Arc::new(Verifier {
            configured,
            system: self.system.clone(),
            check_name: self.check_hostname,
            rules: Rules { partial_chain: self.partial_chain, strict: self.strict },
            algorithms,
        }))
    }

    /// Loads the client certificate chain and its private key. Returns `None` if neither is configured.
    fn load_client_certificate(&self, provider: &CryptoProvider) -> Result<Option<CertifiedKey>, TlsError> {
        let Some(cert_file) = &self.cert_file else {
            return match &self.key_file {
                Some(file) => Err(TlsError::KeyWithoutCertificate { origin: describe_file("client key file", file) }),
                None => Ok(None),
            };
        };
        let origin = describe_file("client certificate file", cert_file);
        let pem = read_file(cert_file, &origin)?;
        let chain = parse_pem(&pem, &origin)?;
        let key = load_private_key(self.key_file.as_ref().unwrap_or(cert_file))?;
        let Ok(key) = provider.key_provider.load_private_key(key) else {
            return Err(TlsError::Unsupported { origin });
        };
        let Some(leaf) = Certificate::parse(&chain[0]) else {
            return Err(TlsError::Unsupported { origin });
        };

        // Compare the keys here, because rustls's check rejects X.509 version 1 client certificates, which servers
        // accept.
        if let Some(public_key) = key.public_key()
            && leaf.subject_public_key_info().to_der().as_deref() != Ok(public_key.as_ref())
        {
            return Err(TlsError::KeyMismatch { origin });
        }
        Ok(Some(CertifiedKey::new(chain, key)))
    }
}

fn load_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    // PKCS#8 has this word in the header (`BEGIN ENCRYPTED PRIVATE KEY`). Older formats have it on a separate line.
    const ENCRYPTED: &[u8] = b"ENCRYPTED";
    let origin = describe_file("client key file", file);
    let pem = read_file(file, &origin)?;
    PrivateKeyDer::from_pem_slice(&pem).map_err(|_| {
        if pem.windows(ENCRYPTED.len()).any(|window| window == ENCRYPTED) {
            TlsError::EncryptedKey { origin }
        } else {
            TlsError::NoKey { origin }
        }
    })
}
