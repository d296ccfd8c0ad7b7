//! Verification of the certificate chain from a master to a trusted CA.

use std::cell::Cell;
use std::sync::Arc;

use tokio_rustls::rustls::crypto::WebPkiSupportedAlgorithms;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error, OtherError};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};

use super::certificate::Certificate;
use super::roots::Trusted;
use super::rules::Rules;

/// A reason for rejecting a chain that has no matching rustls error.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ChainError(String);

fn rejection(reason: impl Into<String>) -> Error {
    Error::Other(OtherError(Arc::new(ChainError(reason.into()))))
}

/// The certificates that a master presented, and the parameters for verifying them.
pub(super) struct Chain<'a> {
    /// The master's own certificate.
    pub(super) leaf: &'a CertificateDer<'a>,
    /// The intermediate certificates that the master sent.
    pub(super) intermediates: &'a [CertificateDer<'a>],
    pub(super) name: &'a ServerName<'a>,
    pub(super) now: UnixTime,
    pub(super) rules: Rules,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Chain<'_> {
    /// Checks that the chain ends at a certificate trusted by the settings (`configured`) or by the system.
    pub(super) fn check_trust(&self, configured: &[Trusted], system: &[Trusted]) -> Result<(), Error> {
        let leaf = Certificate::parse(self.leaf).ok_or(CertificateError::BadEncoding)?;
        let trusted = || configured.iter().chain(system);
        let is_trusted = trusted().any(|trusted| trusted.certificate.as_ref() == self.leaf.as_ref());
        if is_trusted && (self.rules.partial_chain || leaf.is_self_signed()) {
            return self.rules.check_trusted_leaf(&leaf, self.now).map_err(rejection);
        }
        let end_entity = EndEntityCert::try_from(self.leaf).map_err(to_rustls_error)?;
        let mut intermediates: Vec<_> =
            self.intermediates.iter().map(|intermediates| CertificateDer::from(intermediates.as_ref())).collect();
        let mut anchors = Vec::new();
        let mut roots = Vec::new();
        let mut rejected = Vec::new();
        for trusted in trusted() {
            // Only the system store can contain unparsable certificates. In the settings, they cause an earlier error.
            let Some(root) = Certificate::parse(&trusted.certificate) else { continue };
            let anchor = anchor_from_trusted_cert(&trusted.certificate).map_err(|_| "the certificate is malformed");
            match self.rules.check_root(&root, self.now).and(anchor) {
                Ok(anchor) => {
                    anchors.push(anchor);
                    roots.push(root);
                }
                Err(reason) => {
                    if !root.is_self_issued() {
                        intermediates.push(CertificateDer::from(trusted.certificate.as_ref()));
                    }
                    rejected.push((root, reason, &trusted.origin));
                }
            }
        }
        let objection = Cell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            let root = anchors.iter().zip(&roots).find(|(anchor, _)| std::ptr::eq(*anchor, path.anchor()));
            self.rules.check_chain(&leaf, path, root.map(|(_, root)| root)).map_err(|reason| {
                objection.set(Some(reason));
                webpki::Error::EndEntityUsedAsCa
            })
        };
        let usage = KeyUsage::server_auth();
        let verified = end_entity.verify_for_usage(
            self.algorithms.all,
            &anchors,
            &intermediates,
            self.now,
            usage,
            None,
            Some(&check),
        );
        let Err(error) = verified else { return Ok(()) };
        if let Some(reason) = objection.take() {
            return Err(rejection(reason));
        }
        // If the issuer is among the trusted certificates but was rejected as a root, report the reason.
        let issuers: Vec<_> =
            intermediates.iter().filter_map(|der| Certificate::parse(der)).map(|each| each.issuer().clone()).collect();
        let rejected =
            rejected.iter().find(|(root, ..)| root.subject() == leaf.issuer() || issuers.contains(root.subject()));
        match (error, rejected) {
            (webpki::Error::UnknownIssuer, Some((_, reason, origin))) => {
                Err(rejection(format!("UnknownIssuer: the issuer in {origin} is not trusted: {reason}")))
            }
            (webpki::Error::CaUsedAsEndEntity, _) if leaf.is_self_signed() => {
                Err(CertificateError::UnknownIssuer.into())
            }
            (error, _) => Err(to_rustls_error(error)),
        }
    }

    /// Checks that the certificate is valid for the configured hostname or IP address.
    pub(super) fn check_name(&self) -> Result<(), Error> {
        let end_entity = EndEntityCert::try_from(self.leaf).map_err(to_rustls_error)?;
        end_entity.verify_is_valid_for_subject_name(self.name).map_err(to_rustls_error)
    }
}

/// Converts a webpki error into a rustls error. [`CertificateError::Other`] means that OpenSSL may decide differently.
fn to_rustls_error(error: webpki::Error) -> Error {
    use webpki::Error as E;
    Error::from(match error {
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before },
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        // If the subject alternative names include no DNS name, OpenSSL falls back to the common name.
        E::CertNotValidForName(names)
            if matches!(names.expected, ServerName::IpAddress(_))
                || names.presented.iter().any(|name| name.starts_with("DnsName")) =>
        {
            CertificateError::NotValidForNameContext { expected: names.expected, presented: names.presented }
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}
