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

fn refusal(reason: impl Into<String>) -> Error {
    Error::Other(OtherError(Arc::new(ChainError(reason.into()))))
}

/// The certificates that a master presented, and the parameters for verifying them.
pub(super) struct Chain<'a> {
    /// The master's own certificate.
    pub(super) leaf: &'a CertificateDer<'a>,
    /// The intermediate certificates that the master sent.
    pub(super) sent: &'a [CertificateDer<'a>],
    pub(super) name: &'a ServerName<'a>,
    pub(super) now: UnixTime,
    pub(super) rules: Rules,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Chain<'_> {
    /// Checks that the chain ends at a certificate trusted by the settings (`named`) or by the system.
    pub(super) fn check_trust(&self, named: &[Trusted], system: &[Trusted]) -> Result<(), Error> {
        let leaf = Certificate::read(self.leaf).ok_or(CertificateError::BadEncoding)?;
        let trusted = || named.iter().chain(system);
        let is_trusted = trusted().any(|trusted| trusted.certificate.as_ref() == self.leaf.as_ref());
        if is_trusted && (self.rules.partial_chain || leaf.is_self_signed()) {
            return self.rules.accept_trusted(&leaf, self.now).map_err(refusal);
        }
        let shown = EndEntityCert::try_from(self.leaf).map_err(convert)?;
        let mut intermediates: Vec<_> = self.sent.iter().map(|sent| CertificateDer::from(sent.as_ref())).collect();
        let mut anchors = Vec::new();
        let mut roots = Vec::new();
        let mut rejected = Vec::new();
        for trusted in trusted() {
            // Only the system store can contain unparsable certificates. In the settings, they cause an earlier error.
            let Some(root) = Certificate::read(&trusted.certificate) else { continue };
            let anchor = anchor_from_trusted_cert(&trusted.certificate).map_err(|_| "the certificate is malformed");
            match self.rules.accept_root(&root, self.now).and(anchor) {
                Ok(anchor) => {
                    anchors.push(anchor);
                    roots.push(root);
                }
                Err(why) => {
                    if !root.is_self_issued() {
                        intermediates.push(CertificateDer::from(trusted.certificate.as_ref()));
                    }
                    rejected.push((root, why, &trusted.place));
                }
            }
        }
        let objection = Cell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            let root = anchors.iter().zip(&roots).find(|(anchor, _)| std::ptr::eq(*anchor, path.anchor()));
            self.rules.accept_chain(&leaf, path, root.map(|(_, root)| root)).map_err(|why| {
                objection.set(Some(why));
                webpki::Error::EndEntityUsedAsCa
            })
        };
        let usage = KeyUsage::server_auth();
        let verified =
            shown.verify_for_usage(self.algorithms.all, &anchors, &intermediates, self.now, usage, None, Some(&check));
        let Err(error) = verified else { return Ok(()) };
        if let Some(why) = objection.take() {
            return Err(refusal(why));
        }
        // If the issuer is among the trusted certificates but was rejected as a root, report the reason.
        let issuers: Vec<_> =
            intermediates.iter().filter_map(|der| Certificate::read(der)).map(|each| each.issuer().clone()).collect();
        let rejected =
            rejected.iter().find(|(root, ..)| root.subject() == leaf.issuer() || issuers.contains(root.subject()));
        match (error, rejected) {
            (webpki::Error::UnknownIssuer, Some((_, why, place))) => {
                Err(refusal(format!("UnknownIssuer: the issuer in {place} is not trusted: {why}")))
            }
            (webpki::Error::CaUsedAsEndEntity, _) if leaf.is_self_signed() => {
                Err(CertificateError::UnknownIssuer.into())
            }
            (error, _) => Err(convert(error)),
        }
    }

    /// Checks that the certificate is valid for the configured hostname or IP address.
    pub(super) fn check_name(&self) -> Result<(), Error> {
        let shown = EndEntityCert::try_from(self.leaf).map_err(convert)?;
        shown.verify_is_valid_for_subject_name(self.name).map_err(convert)
    }
}

/// Converts a webpki error into a rustls error. [`CertificateError::Other`] means that OpenSSL may decide differently.
fn convert(error: webpki::Error) -> Error {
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
