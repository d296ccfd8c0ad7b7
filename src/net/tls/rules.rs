//! The certificate checks that OpenSSL performs in addition to webpki's.

use tokio_rustls::rustls::pki_types::UnixTime;
use webpki::VerifiedPath;
use x509_cert::Version;
use x509_cert::ext::pkix::KeyUsages::{CRLSign, DigitalSignature, KeyAgreement, KeyCertSign, KeyEncipherment};

use super::certificate::Certificate;

/// The verify flags of Python's `ssl` module.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    /// `VERIFY_X509_PARTIAL_CHAIN`: a chain may end at an intermediate.
    pub(super) partial_chain: bool,
    /// `VERIFY_X509_STRICT`: certificates must conform to RFC 5280.
    pub(super) strict: bool,
}

impl Rules {
    /// Checks a server certificate that is trusted directly. The certificate may also be a CA certificate, as most
    /// self-signed ones are.
    pub(super) fn check_trusted_leaf(self, leaf: &Certificate, now: UnixTime) -> Result<(), &'static str> {
        check_validity_period(leaf, now)?;
        if self.strict && leaf.is_legacy_ca() {
            return Err("strict: the certificate can sign certificates but has no basicConstraints");
        }
        if !leaf.allows_server_auth() {
            return Err("the certificate's extended key usage does not allow TLS server authentication");
        }
        check_server_usage(leaf)
    }

    /// Checks that the trusted certificate `root` can serve as a trust anchor.
    pub(super) fn check_root(self, root: &Certificate, now: UnixTime) -> Result<(), &'static str> {
        if !self.partial_chain && !root.is_self_signed() {
            return Err("the certificate is an intermediate whose root CA is missing");
        }
        check_validity_period(root, now)?;
        if !root.allows(KeyCertSign) {
            return Err("the certificate's key usage does not allow certificate signing");
        }
        let counts_as_ca = root.is_ca() || (root.is_legacy_ca() && !self.strict);
        if !counts_as_ca {
            return Err("not a CA certificate (basicConstraints lacks CA:TRUE)");
        }
        if !root.allows_server_auth() {
            return Err("the certificate's extended key usage does not allow TLS server authentication");
        }
        if root.has_unknown_critical() {
            return Err("the certificate has an unknown critical extension");
        }
        Ok(())
    }

    /// Applies the remaining checks to a chain from `leaf` to `root` that webpki has already verified.
    pub(super) fn check_chain(
        self,
        leaf: &Certificate,
        path: &VerifiedPath<'_>,
        root: Option<&Certificate>,
    ) -> Result<(), &'static str> {
        let intermediates: Option<Vec<_>> =
            path.intermediate_certificates().map(|intermediate| Certificate::parse(&intermediate.der())).collect();
        let (Some(intermediates), Some(root)) = (intermediates, root) else {
            return Err("a CA certificate in the chain is malformed");
        };
        check_server_usage(leaf)?;
        if intermediates.iter().any(|each| !each.allows(KeyCertSign)) {
            return Err("an intermediate CA's key usage does not allow certificate signing");
        }
        if root.path_length().is_some_and(|longest| intermediates.len() > longest) {
            return Err("the chain exceeds the root CA's path length constraint");
        }
        if self.strict {
            let below_root = || std::iter::once(leaf).chain(&intermediates);
            for certificate in below_root() {
                check_strict(certificate)?;
            }
            check_strict(root)?;
            for certificate in below_root() {
                check_authority_key_id(certificate)?;
            }
        }
        Ok(())
    }
}

fn check_validity_period(certificate: &Certificate, now: UnixTime) -> Result<(), &'static str> {
    let now = now.as_secs();
    let validity = certificate.validity();
    if now < validity.not_before.to_unix_duration().as_secs() {
        return Err("the certificate is not yet valid");
    }
    if now > validity.not_after.to_unix_duration().as_secs() {
        return Err("the certificate has expired");
    }
    Ok(())
}

/// Checks OpenSSL's requirements for a TLS server certificate, other than the extended key usage.
fn check_server_usage(leaf: &Certificate) -> Result<(), &'static str> {
    let is_allowed = [DigitalSignature, KeyEncipherment, KeyAgreement].into_iter().any(|usage| leaf.allows(usage));
    if !is_allowed || !leaf.allows_netscape_server() {
        return Err("the certificate's key usage does not allow use by a TLS server");
    }
    if leaf.has_unknown_critical() {
        return Err("the certificate has an unknown critical extension");
    }
    Ok(())
}

/// Applies the RFC 5280 checks that OpenSSL performs only in strict mode. Source: OpenSSL's `check_extensions`.
fn check_strict(certificate: &Certificate) -> Result<(), &'static str> {
    let explicitly_allows = |usage| certificate.key_usage.is_some() && certificate.allows(usage);
    let signs_certificates = explicitly_allows(KeyCertSign);

    // CA constraints and key usage.
    if certificate.is_ca() {
        if certificate.key_usage.is_none() {
            return Err("strict: a CA certificate in the chain has no keyUsage; recreate the CA with \
                        `openssl req -x509 ... -addext keyUsage=critical,keyCertSign`, \
                        or set ssl_exclude_verify_flags");
        }
        if !certificate.has_critical_constraints {
            return Err("strict: the basicConstraints of a CA certificate in the chain are not critical");
        }
        if certificate.key_id.is_none() {
            return Err("strict: a CA certificate in the chain has no subjectKeyIdentifier");
        }
    } else if signs_certificates {
        return Err("strict: a non-CA certificate has keyCertSign in its keyUsage");
    }
    if certificate.path_length().is_some() && !(certificate.is_ca() && signs_certificates) {
        return Err("strict: a path length constraint requires CA:TRUE and keyCertSign");
    }

    // Names.
    let names = certificate.alternative_names();
    let has_empty_subject = certificate.subject().is_empty();
    let needs_subject = certificate.is_ca() || explicitly_allows(CRLSign) || names.is_none();
    if certificate.issuer().is_empty() || (has_empty_subject && needs_subject) {
        return Err("strict: a certificate in the chain has an empty subject or issuer");
    }
    if names.is_some_and(|names| names.is_empty || (has_empty_subject && !names.is_critical)) {
        return Err("strict: subjectAltName is empty, or is not critical although the subject is empty");
    }

    // Consistency of the encoding.
    if !certificate.has_matching_algorithms() {
        return Err("strict: a certificate in the chain has mismatched signature algorithms");
    }
    if certificate.version() != Version::V3 && certificate.extensions().is_some_and(|all| !all.is_empty()) {
        return Err("strict: a certificate in the chain has extensions but is not X.509 version 3");
    }
    Ok(())
}

fn check_authority_key_id(certificate: &Certificate) -> Result<(), &'static str> {
    if certificate.authority.key_identifier.is_none() {
        return Err("strict: a certificate in the chain has no authorityKeyIdentifier");
    }
    Ok(())
}
