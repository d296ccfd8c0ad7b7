//! Read-only access to the X.509 fields that OpenSSL checks and webpki does not.
//!
//! This module does not verify signatures or hostnames. A certificate that cannot be parsed is left to Python's `ssl`.

use x509_cert::Version;
use x509_cert::certificate::{CertificateInner, Raw, TbsCertificateInner};
use x509_cert::der::Decode;
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280;
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, ExtendedKeyUsage, KeyUsage, KeyUsages, SubjectKeyIdentifier,
};

/// The OID of the `nsCertType` extension. `NETSCAPE_SERVER_BIT` is the bit that permits use by a TLS server.
const NETSCAPE_TYPE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.16.840.1.113730.1.1");
const NETSCAPE_SERVER_BIT: usize = 1;

/// The extensions that OpenSSL recognizes, and which may therefore be marked critical.
const KNOWN_EXTENSIONS: [ObjectIdentifier; 11] = [
    rfc5280::ID_CE_KEY_USAGE,
    rfc5280::ID_CE_SUBJECT_ALT_NAME,
    rfc5280::ID_CE_BASIC_CONSTRAINTS,
    rfc5280::ID_CE_NAME_CONSTRAINTS,
    rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS,
    rfc5280::ID_CE_CERTIFICATE_POLICIES,
    rfc5280::ID_CE_POLICY_MAPPINGS,
    rfc5280::ID_CE_POLICY_CONSTRAINTS,
    rfc5280::ID_CE_EXT_KEY_USAGE,
    rfc5280::ID_CE_INHIBIT_ANY_POLICY,
    NETSCAPE_TYPE,
];

/// A parsed certificate, with the commonly used extensions already decoded.
#[derive(Debug)]
pub(super) struct Certificate {
    whole: CertificateInner<Raw>,
    basic_constraints: Option<BasicConstraints>,
    /// Whether the basic constraints extension is present and marked critical.
    pub(super) has_critical_constraints: bool,
    pub(super) key_usage: Option<KeyUsage>,
    pub(super) key_id: Option<SubjectKeyIdentifier>,
    pub(super) authority: AuthorityKeyIdentifier,
}

/// The subject alternative names extension.
#[derive(Clone, Copy)]
pub(super) struct AlternativeNames {
    /// Whether the list of names is empty or malformed.
    pub(super) is_empty: bool,
    pub(super) is_critical: bool,
}

impl std::ops::Deref for Certificate {
    type Target = TbsCertificateInner<Raw>;

    fn deref(&self) -> &Self::Target {
        self.whole.tbs_certificate()
    }
}

impl Certificate {
    /// Parses a DER certificate. Returns `None` if the certificate is malformed or has a duplicate extension.
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let whole = CertificateInner::<Raw>::from_der(der).ok()?;
        let body = whole.tbs_certificate();
        let mut ids = std::collections::BTreeSet::new();
        for extension in body.extensions().into_iter().flatten() {
            let is_new = ids.insert(extension.extn_id);
            if !is_new {
                return None;
            }
        }

        // `get_extension` returns the critical flag and the decoded extension.
        let basic_constraints = body.get_extension().ok()?;
        Some(Self {
            has_critical_constraints: matches!(basic_constraints, Some((true, _))),
            basic_constraints: basic_constraints.map(|(_, constraints)| constraints),
            key_usage: body.get_extension().ok()?.map(|(_, usage)| usage),
            key_id: body.get_extension().ok()?.map(|(_, id)| id),
            authority: body.get_extension().ok()?.map(|(_, authority)| authority).unwrap_or_default(),
            whole,
        })
    }

    fn extension(&self, id: ObjectIdentifier) -> Option<&Extension> {
        self.extensions()?.iter().find(|extension| extension.extn_id == id)
    }

    /// Returns whether the certificate is self-issued and does not identify a different signing key.
    ///
    /// As in OpenSSL, the signature is not checked, because a trusted certificate does not need one.
    pub(super) fn is_self_signed(&self) -> bool {
        let AuthorityKeyIdentifier { key_identifier, authority_cert_serial_number: serial, .. } = &self.authority;
        let key_matches = match (key_identifier, &self.key_id) {
            (Some(signing_key), Some(SubjectKeyIdentifier(own_key))) => signing_key == own_key,
            _ => true,
        };
        let serial_matches = serial.as_ref().is_none_or(|serial| serial.as_bytes() == self.serial_number().as_bytes());
        self.is_self_issued() && key_matches && serial_matches
    }

    /// Returns whether the issuer and the subject are the same.
    pub(super) fn is_self_issued(&self) -> bool {
        self.issuer() == self.subject()
    }

    /// Returns whether the basic constraints mark this as a CA certificate.
    pub(super) fn is_ca(&self) -> bool {
        self.basic_constraints.as_ref().is_some_and(|constraints| constraints.ca)
    }

    /// Returns the maximum number of intermediates allowed below this certificate, or `None` if there is no limit.
    pub(super) fn path_length(&self) -> Option<usize> {
        self.basic_constraints.as_ref()?.path_len_constraint.map(usize::from)
    }

    /// Returns whether this is a legacy CA certificate: one that lacks basic constraints, but that OpenSSL still
    /// accepts as a CA outside strict mode.
    pub(super) fn is_legacy_ca(&self) -> bool {
        let is_v1_root = self.version() == Version::V1 && self.is_self_signed();
        self.basic_constraints.is_none()
            && self.allows(KeyUsages::KeyCertSign)
            && (is_v1_root || self.key_usage.is_some())
    }

    /// Returns whether the key usage extension permits `usage`. A missing extension permits everything.
    pub(super) fn allows(&self, usage: KeyUsages) -> bool {
        self.key_usage.is_none_or(|allowed| allowed.0.contains(usage))
    }

    /// Returns whether the extended key usage, if present, permits use by a TLS server or by a CA for TLS servers.
    pub(super) fn allows_server_auth(&self) -> bool {
        let Ok(extension) = self.get_extension::<ExtendedKeyUsage>() else { return false };
        let Some((_, ExtendedKeyUsage(purposes))) = extension else { return true };
        purposes.contains(&rfc5280::ID_KP_SERVER_AUTH)
    }

    /// Returns whether the legacy `nsCertType` extension, if present, permits use by a TLS server. OpenSSL still checks
    /// this extension.
    pub(super) fn allows_netscape_server(&self) -> bool {
        let Some(extension) = self.extension(NETSCAPE_TYPE) else { return true };
        let Ok(types) = BitStringRef::from_der(extension.extn_value.as_bytes()) else { return false };
        types.bits().nth(NETSCAPE_SERVER_BIT) == Some(true)
    }

    /// Returns whether the certificate has a critical extension that OpenSSL does not recognize.
    pub(super) fn has_unknown_critical(&self) -> bool {
        self.extensions().into_iter().flatten().any(|each| each.critical && !KNOWN_EXTENSIONS.contains(&each.extn_id))
    }

    /// Returns the subject alternative names extension, if present.
    pub(super) fn alternative_names(&self) -> Option<AlternativeNames> {
        let extension = self.extension(rfc5280::ID_CE_SUBJECT_ALT_NAME)?;
        let encoded: &[u8] = AnyRef::from_der(extension.extn_value.as_bytes()).map_or(&[], AnyRef::value);
        Some(AlternativeNames { is_empty: encoded.is_empty(), is_critical: extension.critical })
    }

    /// Returns whether the signature algorithm inside the signed data matches the outer one.
    pub(super) fn has_matching_algorithms(&self) -> bool {
        self.signature() == self.whole.signature_algorithm()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    proptest! {
        #[test]
        fn corrupt_certificate_does_not_panic(at in 0.0..1.0, byte: u8, cut in 0.0..1.0) {
            let params = CertificateParams::new(["redis.test".to_owned()]).unwrap();
            let whole = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
            let part = |share: f64| (share * whole.len() as f64) as usize;
            prop_assert!(Certificate::parse(&whole).is_some());
            prop_assert!(Certificate::parse(&whole[..part(cut)]).is_none());
            let mut damaged = whole.clone();
            damaged[part(at)] = byte;
            if let Some(certificate) = Certificate::parse(&damaged) {
                _ = certificate.allows_server_auth();
                _ = certificate.allows_netscape_server();
                _ = certificate.is_self_signed();
            }
        }
    }
}
