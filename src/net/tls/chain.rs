//! Verification of the certificate chain from a master to a trusted CA.

use std::cell::Cell;
use std::sync::Arc;

use tokio_rustls::rustls::crypto::WebPkiSupportedAlgorithms;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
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

/// The certificates from which webpki may build a path to the master's certificate.
#[derive(Default)]
struct Candidates<'a> {
    /// The trusted certificates at which a path may end.
    anchors: Vec<TrustAnchor<'a>>,
    /// The parsed form of each of `anchors`, in the same order.
    roots: Vec<Certificate>,
    /// The intermediates that the master sent, and the trusted certificates that can only serve as intermediates.
    intermediates: Vec<CertificateDer<'a>>,
    rejected_roots: Vec<RejectedRoot<'a>>,
}

/// A trusted certificate at which no path may end. Used only for error messages.
struct RejectedRoot<'a> {
    certificate: Certificate,
    reason: &'static str,
    origin: &'a str,
}

impl Candidates<'_> {
    /// Returns the root at which `path` ends.
    fn root_of(&self, path: &VerifiedPath<'_>) -> Option<&Certificate> {
        let index = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()))?;
        self.roots.get(index)
    }

    /// Returns the first rejected root that is the issuer of `leaf` or of an intermediate.
    fn rejected_issuer(&self, leaf: &Certificate) -> Option<&RejectedRoot<'_>> {
        let intermediates: Vec<_> = self.intermediates.iter().filter_map(|der| Certificate::parse(der)).collect();
        self.rejected_roots.iter().find(|root| {
            let subject = root.certificate.subject();
            leaf.issuer() == subject || intermediates.iter().any(|intermediate| intermediate.issuer() == subject)
        })
    }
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
        let candidates = self.collect_candidates(trusted());
        self.check_path(&end_entity, &leaf, &candidates)
    }

    /// Sorts the `trusted` certificates by the role that they may have in a path.
    fn collect_candidates<'a>(&'a self, trusted: impl Iterator<Item = &'a Trusted>) -> Candidates<'a> {
        let mut candidates = Candidates::default();
        candidates.intermediates.extend(self.intermediates.iter().map(|der| CertificateDer::from(der.as_ref())));
        for Trusted { certificate: der, origin } in trusted {
            // Only the system store can contain unparsable certificates. In the settings, they cause an earlier error.
            let Some(certificate) = Certificate::parse(der) else { continue };
            let anchor = anchor_from_trusted_cert(der).map_err(|_| "the certificate is malformed");
            match self.rules.check_root(&certificate, self.now).and(anchor) {
                Ok(anchor) => {
                    candidates.anchors.push(anchor);
                    candidates.roots.push(certificate);
                }
                Err(reason) => {
                    if !certificate.is_self_issued() {
                        candidates.intermediates.push(CertificateDer::from(der.as_ref()));
                    }
                    candidates.rejected_roots.push(RejectedRoot { certificate, reason, origin });
                }
            }
        }
        candidates
    }

    /// Checks that some path through `candidates` satisfies both webpki and the [`Rules`]. `end_entity` and `leaf` are
    /// the master's certificate, as parsed for each of the two.
    fn check_path(
        &self,
        end_entity: &EndEntityCert<'_>,
        leaf: &Certificate,
        candidates: &Candidates<'_>,
    ) -> Result<(), Error> {
        // The callback can only return one of webpki's errors, so it returns a placeholder and stores the real reason.
        let violated_rule = Cell::new(None);
        let check_rules = |path: &VerifiedPath<'_>| {
            if let Err(reason) = self.rules.check_chain(leaf, path, candidates.root_of(path)) {
                violated_rule.set(Some(reason));
                return Err(webpki::Error::EndEntityUsedAsCa);
            }
            Ok(())
        };
        let verified = end_entity.verify_for_usage(
            self.algorithms.all,
            &candidates.anchors,
            &candidates.intermediates,
            self.now,
            KeyUsage::server_auth(),
            None,
            Some(&check_rules),
        );
        let Err(error) = verified else { return Ok(()) };

        // There is no valid path. Report the most specific reason.
        if let Some(reason) = violated_rule.take() {
            return Err(rejection(reason));
        }
        if matches!(error, webpki::Error::UnknownIssuer)
            && let Some(RejectedRoot { reason, origin, .. }) = candidates.rejected_issuer(leaf)
        {
            return Err(rejection(format!("UnknownIssuer: the issuer in {origin} is not trusted: {reason}")));
        }
        if matches!(error, webpki::Error::CaUsedAsEndEntity) && leaf.is_self_signed() {
            return Err(CertificateError::UnknownIssuer.into());
        }
        Err(to_rustls_error(error))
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
