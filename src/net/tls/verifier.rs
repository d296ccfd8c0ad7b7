//! Whether a master's certificate is accepted: as Python's `ssl` decides, with its flags.
//!
//! rustls's own verifier decides differently. It accepts roots that have expired or do not belong to a CA, and does not
//! check the key usage. It also refuses a self-signed certificate that is itself trusted, and most Redis servers have
//! one of these. So webpki, which that verifier uses as well, builds the chain here and checks signatures, times and
//! names, and [`Rules`] adds the rest.

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{DigitallySignedStruct, Error, SignatureScheme};

use super::chain::Chain;
use super::roots::Trusted;
use super::rules::Rules;
use super::settings::SystemStore;

/// Verifies what Python's `ssl` would: chain and name, or the chain alone.
#[derive(Debug)]
pub(super) struct Verifier {
    /// The certificates that the settings name.
    pub(super) named: Vec<Trusted>,
    pub(super) system: SystemStore,
    pub(super) check_name: bool,
    pub(super) rules: Rules,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

/// Accepts any certificate, also one that webpki cannot read or whose signature it cannot verify: X.509 version 1,
/// P-521, short keys. So the signature of the handshake is not checked either. It would show that the other side has
/// the key of the certificate, but not who that is, since everyone can make a certificate.
#[derive(Debug)]
pub(super) struct Unverified {
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

/// What the crypto provider can verify, and P-521: a server with such a key would not send its certificate otherwise.
fn offered(algorithms: &WebPkiSupportedAlgorithms) -> Vec<SignatureScheme> {
    [algorithms.supported_schemes(), vec![SignatureScheme::ECDSA_NISTP521_SHA512]].concat()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = Chain { leaf, sent, name, now, rules: self.rules, algorithms: self.algorithms };
        // The system's store is read only if the chain does not end at what the settings name.
        if self.named.is_empty() || chain.check_trust(&self.named, &[]).is_err() {
            chain.check_trust(&self.named, &self.system.trusted())?;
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
        offered(&self.algorithms)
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
        offered(&self.algorithms)
    }
}
