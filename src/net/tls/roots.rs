//! Loading of trusted certificates from the settings and from the system trust store.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use x509_cert::der::{Reader, SliceReader};

use super::certificate::Certificate;
use super::settings::{SystemStore, TlsError, TlsSettings};
use crate::os;

/// A certificate trusted by the settings or the system, and its origin for use in error messages.
#[derive(Debug)]
pub(super) struct Trusted {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) origin: Arc<str>,
}

/// Describes a file for an error message. The path is shown only if the file or its parent directory exists, because
/// the caller may have passed a private key instead of a path.
pub(super) fn describe_file(role: &str, path: &Path) -> String {
    let is_real = path.exists() || path.parent().is_some_and(Path::exists);
    if is_real {
        format!("{role} {}", path.display())
    } else {
        format!("{role} (expected a path; the value is not shown)")
    }
}

/// Reads a file, stripping any UTF-8 byte order mark.
pub(super) fn read_file(file: &Path, origin: &str) -> Result<Vec<u8>, TlsError> {
    let content = fs::read(file).map_err(|source| TlsError::Unreadable { origin: origin.to_owned(), source })?;
    Ok(content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&content).to_vec())
}

/// Loads the CA certificates specified in the settings. A malformed certificate in `ca_file` or `ca_data` is an error.
pub(super) fn load_configured(settings: &TlsSettings) -> Result<Vec<Trusted>, TlsError> {
    let mut configured = Vec::new();
    if let Some(file) = &settings.ca_file {
        let origin = describe_file("CA file", file);
        let pem = read_file(file, &origin)?;
        let certificates = parse_pem(&pem, &origin)?;
        configured.extend(require_well_formed(certificates, &origin)?);
    }
    if let Some(directory) = &settings.ca_path {
        let certificates = load_hashed_directory(directory).unwrap_or_default();
        let origin = describe_file("CA directory", directory);
        configured.extend(with_origin(certificates, &origin.into()));
    }
    if let Some(data) = &settings.ca_data {
        let certificates = parse_ca_data(data)?;
        configured.extend(require_well_formed(certificates, "CA data")?);
    }
    Ok(configured)
}

fn require_well_formed(certificates: Vec<CertificateDer<'static>>, origin: &str) -> Result<Vec<Trusted>, TlsError> {
    if certificates.iter().any(|certificate| Certificate::parse(certificate).is_none()) {
        return Err(TlsError::Unsupported { origin: origin.to_owned() });
    }
    Ok(with_origin(certificates, &origin.into()).collect())
}

fn with_origin(certificates: Vec<CertificateDer<'static>>, origin: &Arc<str>) -> impl Iterator<Item = Trusted> {
    certificates.into_iter().map(|certificate| Trusted { certificate, origin: Arc::clone(origin) })
}

/// Loads the certificates that OpenSSL would find in a directory. Like OpenSSL, reads only files named after a subject
/// hash and a sequence number, and ignores any content that is not a certificate.
fn load_hashed_directory(directory: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let mut certificates = Vec::new();
    for entry in fs::read_dir(directory)?.flatten() {
        let file = entry.path();
        // `is_file` follows the symlinks created by `openssl rehash`, and excludes pipes, which would block.
        if entry.file_name().to_str().is_some_and(is_hashed_name) && file.is_file() {
            let pem = fs::read(file).unwrap_or_default();
            certificates.extend(CertificateDer::pem_slice_iter(&pem).flatten());
        }
    }
    Ok(certificates)
}

/// Returns whether `name` is an OpenSSL hashed file name, such as `9d66eef0.0`.
fn is_hashed_name(name: &str) -> bool {
    let Some((hash, number)) = name.split_once('.') else { return false };
    let is_hash = hash.len() == 8 && hash.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    let is_number = !number.is_empty() && number.bytes().all(|digit| digit.is_ascii_digit());
    is_hash && is_number
}

/// Parses one or more PEM certificates. OpenSSL's `TRUSTED CERTIFICATE` format is reported as unsupported.
pub(super) fn parse_pem(pem: &[u8], origin: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ if String::from_utf8_lossy(pem).contains("BEGIN TRUSTED") => {
            Err(TlsError::Unsupported { origin: origin.to_owned() })
        }
        _ => Err(TlsError::NoCertificate { origin: origin.to_owned(), expected: "well-formed PEM certificates" }),
    }
}

/// Parses `ssl_ca_data`. Python treats text as PEM and bytes as DER. Here the PEM header tells them apart, since DER
/// certificates do not contain one.
fn parse_ca_data(data: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    const PEM: &[u8] = b"-----BEGIN ";
    if data.windows(PEM.len()).any(|window| window == PEM) {
        return parse_pem(data, "CA data");
    }
    split_der(data)
        .filter(|certificates| !certificates.is_empty())
        .ok_or(TlsError::NoCertificate { origin: "CA data".to_owned(), expected: "PEM or DER certificates" })
}

fn split_der(data: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    let mut certificates = Vec::new();
    let mut reader = SliceReader::new(data).ok()?;
    while !reader.is_finished() {
        certificates.push(CertificateDer::from(reader.tlv_bytes().ok()?.to_vec()));
    }
    Some(certificates)
}

/// The cached system trust store, and the state of its files when they were read. Loading the store takes milliseconds.
struct CachedStore {
    store: SystemStore,
    /// One entry per path of `store`, which is `None` if the metadata could not be read.
    stamps: Vec<Option<FileStamp>>,
    trusted: Arc<[Trusted]>,
}

/// The inode, size and modification time of a file or directory, used to detect changes.
#[derive(PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    size: u64,
    modified: SystemTime,
}

static CACHED_STORE: Mutex<Option<CachedStore>> = Mutex::new(None);

impl SystemStore {
    /// Formats the store's paths as a suffix for an error message. Returns an empty string if there are none.
    pub(super) fn searched_paths(&self) -> String {
        let searched_paths: Vec<_> =
            self.file.iter().chain(&self.directories).map(|path| path.display().to_string()).collect();
        if searched_paths.is_empty() { String::new() } else { format!(" (searched {})", searched_paths.join(", ")) }
    }

    /// Returns the certificates that the system trusts, skipping any that cannot be read.
    ///
    /// The result is cached until a file or directory changes. Never blocks on the cache's mutex, because the thread
    /// holding the mutex may not exist in a forked child. Such a child reloads the store on every call.
    pub(super) fn trusted(&self) -> Arc<[Trusted]> {
        let stamps: Vec<_> = self.file.iter().chain(&self.directories).map(|path| file_stamp(path)).collect();
        let Ok(mut cached) = CACHED_STORE.try_lock() else { return self.load() };
        if let Some(cached) = cached.as_ref().filter(|cached| cached.store == *self && cached.stamps == stamps) {
            return Arc::clone(&cached.trusted);
        }
        let trusted = self.load();
        *cached = Some(CachedStore { store: self.clone(), stamps, trusted: Arc::clone(&trusted) });
        trusted
    }

    fn load(&self) -> Arc<[Trusted]> {
        let mut certificates: Vec<_> = self.certificates.iter().cloned().map(CertificateDer::from).collect();
        if let Some(file) = &self.file {
            let pem = fs::read(file).unwrap_or_default();
            certificates.extend(CertificateDer::pem_slice_iter(&pem).flatten());
        }
        for directory in &self.directories {
            certificates.extend(load_hashed_directory(directory).unwrap_or_default());
        }
        certificates.sort_unstable_by(|one, other| one.as_ref().cmp(other.as_ref()));
        certificates.dedup();
        with_origin(certificates, &"the system trust store".into()).collect()
    }
}

fn file_stamp(path: &Path) -> Option<FileStamp> {
    let metadata = fs::metadata(path).ok()?;
    Some(FileStamp { inode: os::inode(&metadata), size: metadata.len(), modified: metadata.modified().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_openssl_hashed_names() {
        for name in ["9d66eef0.0", "00000000.12"] {
            assert!(is_hashed_name(name), "{name}");
        }
        for name in ["9d66eef0.r0", "9d66eef0", "9d66eef0.", "9D66EEF0.0", "9d66eef.0", "ca.pem", "9d66eef0.0.bak"] {
            assert!(!is_hashed_name(name), "{name}");
        }
    }
}
