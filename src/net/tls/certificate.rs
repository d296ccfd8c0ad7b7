//! What a certificate says where OpenSSL checks more than webpki does. X.509 is read here and never written.
//!
//! This module checks no signature and no name. A certificate that it cannot read is refused.

use super::der::{BIT_STRING, BOOLEAN, INTEGER, OBJECT_ID, OCTET_STRING, Reader, SEQUENCE, bits, seconds};

/// Bits of the key usage extension's first byte.
pub(super) mod usage {
    /// What a TLS server does with its key: sign, encipher a key, or agree on one.
    pub(in super::super) const SERVER: u8 = 0x80 | 0x20 | 0x08;
    /// Sign certificates.
    pub(in super::super) const SIGN_CERTIFICATES: u8 = 0x04;
    /// Sign revocation lists.
    pub(in super::super) const SIGN_REVOCATIONS: u8 = 0x02;
}

/// The bit of Netscape's old extension that allows a TLS server.
const NETSCAPE_SERVER: u8 = 0x40;
/// 1.3.132.0.35, `secp521r1`, with its tag and length.
const P521: &[u8] = &[OBJECT_ID, 5, 0x2b, 0x81, 0x04, 0, 0x23];
/// 1.3.6.1.5.5.7.3.1, `serverAuth`.
const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
/// 2.16.840.1.113730.1.1, `nsCertType`.
const NETSCAPE_TYPE: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x86, 0xf8, 0x42, 0x01, 0x01];
/// The last number of 2.5.29.x.
const SUBJECT_KEY_ID: u8 = 14;
const KEY_USAGE: u8 = 15;
const ALTERNATIVE_NAMES: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const AUTHORITY_KEY_ID: u8 = 35;
const EXTENDED_KEY_USAGE: u8 = 37;
/// The extensions that OpenSSL knows, so that they may be critical: those above without the two key ids, and those for
/// name constraints, revocation lists and policies.
const KNOWN: &[u8] = &[KEY_USAGE, ALTERNATIVE_NAMES, BASIC_CONSTRAINTS, 30, 31, 32, 33, 36, EXTENDED_KEY_USAGE, 54];

/// One certificate.
#[derive(Debug)]
pub(super) struct Certificate<'a> {
    /// The version of X.509, 1 to 3.
    pub(super) version: u8,
    /// The name of its issuer, as encoded.
    pub(super) issuer: &'a [u8],
    /// Its own name, as encoded.
    pub(super) subject: &'a [u8],
    /// Its public key, with the algorithm.
    pub(super) key: &'a [u8],
    /// The first second in which it is valid, since 1970.
    pub(super) not_before: i64,
    /// The last second in which it is valid.
    pub(super) not_after: i64,
    /// Whether it names the same signature algorithm inside and outside of what is signed.
    pub(super) one_algorithm: bool,
    /// Its basic constraints.
    pub(super) basic: Option<BasicConstraints>,
    /// What its key may be used for ([`usage`]), if that is restricted.
    pub(super) key_usage: Option<u8>,
    serial: &'a [u8],
    authority: Authority<'a>,
    extensions: Vec<Extension<'a>>,
}

/// Whether a certificate belongs to a CA.
#[derive(Debug, Clone, Copy)]
pub(super) struct BasicConstraints {
    /// Whether it may issue certificates.
    pub(super) ca: bool,
    /// How many intermediates may follow it.
    pub(super) path_length: Option<usize>,
    /// Whether a program that does not know this extension must refuse the certificate.
    pub(super) critical: bool,
}

/// Which key has signed a certificate, as the certificate says.
#[derive(Debug, Default)]
struct Authority<'a> {
    key_id: Option<&'a [u8]>,
    serial: Option<&'a [u8]>,
}

#[derive(Debug)]
struct Extension<'a> {
    id: &'a [u8],
    critical: bool,
    value: &'a [u8],
}

impl<'a> Certificate<'a> {
    /// Reads a certificate; `None` if any part that is read here is malformed.
    pub(super) fn read(der: &'a [u8]) -> Option<Self> {
        let mut all = Reader(der);
        let mut outer = Reader(all.expect(SEQUENCE)?);
        let mut body = Reader(outer.expect(SEQUENCE)?);
        let outer_algorithm = outer.element()?.whole;
        outer.expect(BIT_STRING)?;
        let version = match body.optional(0xa0) {
            Some(version) => Reader(version).expect(INTEGER)?.last()?.saturating_add(1),
            None => 1,
        };
        let serial = body.expect(INTEGER)?;
        let algorithm = body.element()?.whole;
        let issuer = body.expect(SEQUENCE)?;
        let mut validity = Reader(body.expect(SEQUENCE)?);
        let (not_before, not_after) = (seconds(&validity.element()?)?, seconds(&validity.element()?)?);
        let subject = body.expect(SEQUENCE)?;
        let key = body.element()?.whole;
        // Unique ids, which have not been in use since 1996.
        _ = (body.optional(0x81), body.optional(0x82));
        let extensions = body.optional(0xa3).map_or(Some(Vec::new()), extensions)?;
        if !(all.is_at_end() && outer.is_at_end() && body.is_at_end()) {
            return None;
        }
        let mut certificate = Self {
            version,
            issuer,
            subject,
            key,
            not_before,
            not_after,
            one_algorithm: algorithm == outer_algorithm,
            basic: None,
            key_usage: None,
            serial,
            authority: Authority::default(),
            extensions,
        };
        if let Some(extension) = certificate.extension(BASIC_CONSTRAINTS) {
            certificate.basic = Some(basic_constraints(extension)?);
        }
        if let Some(extension) = certificate.extension(KEY_USAGE) {
            certificate.key_usage = Some(bits(extension.value)?);
        }
        if let Some(extension) = certificate.extension(AUTHORITY_KEY_ID) {
            certificate.authority = authority(extension.value)?;
        }
        Some(certificate)
    }

    fn extension(&self, number: u8) -> Option<&Extension<'a>> {
        self.extensions.iter().find(|extension| extension.id == [0x55, 0x1d, number])
    }

    /// The id of its key.
    pub(super) fn key_id(&self) -> Option<&'a [u8]> {
        Reader(self.extension(SUBJECT_KEY_ID)?.value).expect(OCTET_STRING)
    }

    /// The id of the key that signed it.
    pub(super) fn authority_key_id(&self) -> Option<&'a [u8]> {
        self.authority.key_id
    }

    /// Whether it names itself as its issuer, and no other key as the one that signed it. The signature is not checked:
    /// OpenSSL does not check it either, since a certificate that is trusted needs no signature.
    pub(super) fn is_self_signed(&self) -> bool {
        let other = |theirs: Option<&[u8]>, own: Option<&[u8]>| theirs.is_some() && own.is_some() && theirs != own;
        self.is_self_issued()
            && !other(self.authority.key_id, self.key_id())
            && !other(self.authority.serial, Some(self.serial))
    }

    /// Whether it names itself as its issuer.
    pub(super) fn is_self_issued(&self) -> bool {
        self.issuer == self.subject
    }

    /// Whether its basic constraints say that it belongs to a CA.
    pub(super) fn is_ca(&self) -> bool {
        self.basic.is_some_and(|basic| basic.ca)
    }

    /// Whether it has no basic constraints, and OpenSSL accepts it as a CA's all the same, unless it is strict.
    pub(super) fn is_old_ca(&self) -> bool {
        let old = self.version == 1 && self.is_self_signed();
        self.basic.is_none() && self.allows(usage::SIGN_CERTIFICATES) && (old || self.key_usage.is_some())
    }

    /// Whether its key may be used in one of these ways.
    pub(super) fn allows(&self, ways: u8) -> bool {
        self.key_usage.is_none_or(|allowed| allowed & ways != 0)
    }

    /// Whether its key is on the curve P-521.
    pub(super) fn is_p521(&self) -> bool {
        self.key.windows(P521.len()).any(|part| part == P521)
    }

    /// Whether it may be used for TLS servers, or by a CA of such servers.
    pub(super) fn serves(&self) -> bool {
        let Some(purposes) = self.extension(EXTENDED_KEY_USAGE) else { return true };
        let mut purposes = Reader(Reader(purposes.value).expect(SEQUENCE).unwrap_or_default());
        std::iter::from_fn(|| purposes.expect(OBJECT_ID)).any(|purpose| purpose == SERVER_AUTH)
    }

    /// Whether Netscape's old extension, which OpenSSL still reads, allows it for TLS servers.
    pub(super) fn serves_netscape(&self) -> bool {
        let old = self.extensions.iter().find(|extension| extension.id == NETSCAPE_TYPE);
        old.is_none_or(|extension| bits(extension.value).is_some_and(|types| types & NETSCAPE_SERVER != 0))
    }

    /// Whether it has a critical extension that OpenSSL does not know.
    pub(super) fn has_unknown_critical(&self) -> bool {
        self.extensions.iter().any(|extension| {
            let known = matches!(*extension.id, [0x55, 0x1d, number] if KNOWN.contains(&number));
            extension.critical && !known && extension.id != NETSCAPE_TYPE
        })
    }

    /// Its alternative names, as encoded, and whether they are critical.
    pub(super) fn alternative_names(&self) -> Option<(&'a [u8], bool)> {
        let extension = self.extension(ALTERNATIVE_NAMES)?;
        Some((Reader(extension.value).expect(SEQUENCE).unwrap_or_default(), extension.critical))
    }

    /// Whether it has any extensions.
    pub(super) fn has_extensions(&self) -> bool {
        !self.extensions.is_empty()
    }
}

fn extensions(wrapped: &[u8]) -> Option<Vec<Extension<'_>>> {
    let mut list = Reader(Reader(wrapped).expect(SEQUENCE)?);
    let mut extensions = Vec::<Extension<'_>>::new();
    while !list.is_at_end() {
        let mut extension = Reader(list.expect(SEQUENCE)?);
        let id = extension.expect(OBJECT_ID)?;
        let critical = extension.optional(BOOLEAN).is_some_and(|value| value != [0]);
        let value = extension.expect(OCTET_STRING)?;
        if extensions.iter().any(|other| other.id == id) {
            return None;
        }
        extensions.push(Extension { id, critical, value });
    }
    Some(extensions)
}

fn basic_constraints(extension: &Extension<'_>) -> Option<BasicConstraints> {
    let mut constraints = Reader(Reader(extension.value).expect(SEQUENCE)?);
    let ca = constraints.optional(BOOLEAN).is_some_and(|value| value != [0]);
    let path_length = match constraints.optional(INTEGER) {
        Some(&[length]) if length < 0x80 => Some(usize::from(length)),
        Some(_) => return None,
        None => None,
    };
    constraints.is_at_end().then_some(BasicConstraints { ca, path_length, critical: extension.critical })
}

fn authority(value: &[u8]) -> Option<Authority<'_>> {
    let mut fields = Reader(Reader(value).expect(SEQUENCE)?);
    let key_id = fields.optional(0x80);
    _ = fields.optional(0xa1);
    let serial = fields.optional(0x82);
    fields.is_at_end().then_some(Authority { key_id, serial })
}

/// The length in bytes of the first certificate in `data`, with its header.
pub(super) fn first_length(data: &[u8]) -> Option<usize> {
    Reader(data).element().filter(|element| element.tag == SEQUENCE).map(|element| element.whole.len())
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
