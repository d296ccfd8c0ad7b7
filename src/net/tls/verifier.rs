//! Server certificate verification that matches Python's `ssl` module, including its verify flags.
//!
//! rustls's stock verifier behaves differently: it accepts expired roots and roots that are not CAs, and does not check
//! key usage. The stock verifier also rejects a directly trusted self-signed certificate, which is what most Redis
//! servers have. This module therefore uses webpki, as the stock verifier does, to build the chain and check
//! signatures, validity periods and names, and [`Rules`] adds the remaining checks.

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{DigitallySignedStruct, Error, SignatureScheme};

use super::chain::Chain;
use super::roots::Trusted;
use super::rules::Rules;
use super::settings::SystemStore;

/// A verifier that checks what Python's `ssl` would: the chain and, if `check_name` is set, the hostname.
#[derive(Debug)]
pub(super) struct Verifier {
    /// The CA certificates specified in the settings.
    pub(super) configured: Vec<Trusted>,
    pub(super) system: SystemStore,
    pub(super) check_name: bool,
    pub(super) rules: Rules,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

/// A verifier that accepts any certificate, including those that webpki cannot parse or verify: X.509 version 1, P-521
/// and short keys.
///
/// The handshake signature is therefore not checked either. That signature would prove that the peer has the
/// certificate's key, but not who the peer is, since anyone can create a certificate.
#[derive(Debug)]
pub(super) struct Unverified {
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

/// Returns the signature schemes to advertise: those that the crypto provider can verify, plus P-521. A server with a
/// P-521 key would not send its certificate otherwise.
fn advertised_schemes(algorithms: &WebPkiSupportedAlgorithms) -> Vec<SignatureScheme> {
    [algorithms.supported_schemes(), vec![SignatureScheme::ECDSA_NISTP521_SHA512]].concat()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = Chain { leaf, intermediates, name, now, rules: self.rules, algorithms: self.algorithms };
        // Consult the system trust store only if the CAs from the settings do not verify the chain.
        if self.configured.is_empty() || chain.check_trust(&self.configured, &[]).is_err() {
            chain.check_trust(&self.configured, &self.system.trusted())?;
        }
        if self.check_name {
            chain.check_name()?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        advertised_schemes(&self.algorithms)
    }
}

impl ServerCertVerifier for Unverified {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _sent: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        advertised_schemes(&self.algorithms)
    }
}
