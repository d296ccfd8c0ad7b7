//! What a certificate says where OpenSSL checks more than webpki does. X.509 is read here and never written.
//!
//! This module checks no signature and no name. A certificate that it cannot read is left to Python's `ssl`.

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

/// `nsCertType`, and its bit that allows a TLS server.
const NETSCAPE_TYPE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.16.840.1.113730.1.1");
const NETSCAPE_SERVER_BIT: usize = 1;

/// The extensions that OpenSSL knows, so that they may be critical.
const KNOWN: [ObjectIdentifier; 11] = [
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

/// One certificate, with the extensions that most rules read.
#[derive(Debug)]
pub(super) struct Certificate {
    whole: CertificateInner<Raw>,
    /// Whether its basic constraints are critical, and what they are.
    pub(super) basic: Option<(bool, BasicConstraints)>,
    pub(super) key_usage: Option<KeyUsage>,
    pub(super) key_id: Option<SubjectKeyIdentifier>,
    pub(super) authority: AuthorityKeyIdentifier,
}

impl std::ops::Deref for Certificate {
    type Target = TbsCertificateInner<Raw>;

    fn deref(&self) -> &Self::Target {
        self.whole.tbs_certificate()
    }
}

impl Certificate {
    /// Reads a certificate; `None` if it is malformed, or has an extension twice.
    pub(super) fn read(der: &[u8]) -> Option<Self> {
        let whole = CertificateInner::<Raw>::from_der(der).ok()?;
        let body = whole.tbs_certificate();
        let mut ids = std::collections::BTreeSet::new();
        body.extensions().into_iter().flatten().all(|extension| ids.insert(extension.extn_id)).then_some(Self {
            basic: body.get_extension().ok()?,
            key_usage: body.get_extension().ok()?.map(|(_, usage)| usage),
            key_id: body.get_extension().ok()?.map(|(_, id)| id),
            authority: body.get_extension().ok()?.map(|(_, authority)| authority).unwrap_or_default(),
            whole,
        })
    }

    fn extension(&self, id: ObjectIdentifier) -> Option<&Extension> {
        self.extensions()?.iter().find(|extension| extension.extn_id == id)
    }

    /// Whether it names itself as its issuer, and no other key as the one that signed it. The signature is not checked:
    /// OpenSSL does not check it either, since a certificate that is trusted needs no signature.
    pub(super) fn is_self_signed(&self) -> bool {
        let AuthorityKeyIdentifier { key_identifier, authority_cert_serial_number: serial, .. } = &self.authority;
        self.is_self_issued()
            && key_identifier.as_ref().zip(self.key_id.as_ref()).is_none_or(|(theirs, own)| *theirs == own.0)
            && serial.as_ref().is_none_or(|serial| serial.as_bytes() == self.serial_number().as_bytes())
    }

    /// Whether it names itself as its issuer.
    pub(super) fn is_self_issued(&self) -> bool {
        self.issuer() == self.subject()
    }

    /// Whether its basic constraints say that it belongs to a CA.
    pub(super) fn is_ca(&self) -> bool {
        self.basic.as_ref().is_some_and(|(_, basic)| basic.ca)
    }

    /// How many intermediates may follow it.
    pub(super) fn path_length(&self) -> Option<usize> {
        self.basic.as_ref()?.1.path_len_constraint.map(usize::from)
    }

    /// Whether it has no basic constraints, and OpenSSL accepts it as a CA's all the same, unless it is strict.
    pub(super) fn is_old_ca(&self) -> bool {
        let old = self.version() == Version::V1 && self.is_self_signed();
        self.basic.is_none() && self.allows(KeyUsages::KeyCertSign) && (old || self.key_usage.is_some())
    }

    /// Whether its key may be used in this way.
    pub(super) fn allows(&self, usage: KeyUsages) -> bool {
        self.key_usage.is_none_or(|allowed| allowed.0.contains(usage))
    }

    /// Whether it may be used for TLS servers, or by a CA of such servers.
    pub(super) fn serves(&self) -> bool {
        self.get_extension::<ExtendedKeyUsage>()
            .is_ok_and(|found| found.is_none_or(|(_, purposes)| purposes.0.contains(&rfc5280::ID_KP_SERVER_AUTH)))
    }

    /// Whether Netscape's old extension, which OpenSSL still reads, allows it for TLS servers.
    pub(super) fn serves_netscape(&self) -> bool {
        self.extension(NETSCAPE_TYPE).is_none_or(|extension| {
            BitStringRef::from_der(extension.extn_value.as_bytes())
                .is_ok_and(|types| types.bits().nth(NETSCAPE_SERVER_BIT) == Some(true))
        })
    }

    /// Whether it has a critical extension that OpenSSL does not know.
    pub(super) fn has_unknown_critical(&self) -> bool {
        self.extensions().into_iter().flatten().any(|each| each.critical && !KNOWN.contains(&each.extn_id))
    }

    /// Its alternative names, as encoded, and whether they are critical.
    pub(super) fn alternative_names(&self) -> Option<(&[u8], bool)> {
        let extension = self.extension(rfc5280::ID_CE_SUBJECT_ALT_NAME)?;
        Some((AnyRef::from_der(extension.extn_value.as_bytes()).map_or(&[], AnyRef::value), extension.critical))
    }

    /// Whether it names the same signature algorithm inside and outside of what is signed.
    pub(super) fn has_one_algorithm(&self) -> bool {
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
        fn a_damaged_certificate_is_read_or_refused(at in 0.0..1.0, byte: u8, cut in 0.0..1.0) {
            let params = CertificateParams::new(["redis.test".to_owned()]).unwrap();
            let whole = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
            let part = |share: f64| (share * whole.len() as f64) as usize;
            prop_assert!(Certificate::read(&whole).is_some());
            prop_assert!(Certificate::read(&whole[..part(cut)]).is_none());
            let mut damaged = whole.clone();
            damaged[part(at)] = byte;
            if let Some(certificate) = Certificate::read(&damaged) {
                _ = (certificate.serves(), certificate.serves_netscape(), certificate.is_self_signed());
            }
        }
    }
}
