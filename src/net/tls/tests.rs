//! In-memory TLS handshakes that cover every setting, against valid and invalid servers.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use futures_util::future::join;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ALL_VERSIONS, RootCertStore, ServerConfig, SupportedProtocolVersion};
use tokio_rustls::server::TlsStream as ServerStream;

use super::config::crypto_provider;
use super::*;

type Ca = CertifiedIssuer<'static, KeyPair>;
type Outcome = (io::Result<TlsStream<DuplexStream>>, io::Result<ServerStream<DuplexStream>>);

/// A temporary directory that is removed on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn new() -> Self {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let name = format!("redlock-tls-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.0.join(name);
        fs::write(&path, content).unwrap();
        path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

struct Leaf {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

impl Leaf {
    fn key_der(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::try_from(self.key.serialize_der()).unwrap()
    }
}

fn ca(name: &str) -> Ca {
    let mut params = CertificateParams::new([]).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn leaf(ca: &Ca, names: &[&str]) -> Leaf {
    leaf_until(ca, names, 2999)
}

fn leaf_until(ca: &Ca, names: &[&str], year: i32) -> Leaf {
    let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.not_after = rcgen::date_time_ymd(year, 1, 1);
    let key = KeyPair::generate().unwrap();
    Leaf { certificate: params.signed_by(&key, ca).unwrap(), key }
}

/// Polls `future` to completion. No waker is needed, because only the two ends drive an in-memory pipe. The iteration
/// limit detects a hang.
fn run<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..10_000 {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
    }
    panic!("the handshake did not complete");
}

fn server(leaf: &Leaf) -> ServerConfig {
    server_of(leaf, ALL_VERSIONS)
}

fn server_of(leaf: &Leaf, versions: &[&'static SupportedProtocolVersion]) -> ServerConfig {
    let chain = vec![leaf.certificate.der().clone()];
    ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(versions)
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, leaf.key_der())
        .unwrap()
}

/// Returns a server that presents `certificate`, but signs the handshake with the key of `signer`.
fn server_presenting(
    certificate: CertificateDer<'static>,
    signer: &Leaf,
    version: &'static SupportedProtocolVersion,
) -> ServerConfig {
    let key = crypto_provider().key_provider.load_private_key(signer.key_der()).unwrap();
    let mut server = server_of(signer, &[version]);
    server.cert_resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::new(vec![certificate], key)));
    server
}

fn handshake(settings: &TlsSettings, name: &str, server: ServerConfig) -> Outcome {
    let (near, far) = tokio::io::duplex(1 << 16);
    let acceptor = TlsAcceptor::from(Arc::new(server));
    run(join(connect(settings, name, near), acceptor.accept(far)))
}

fn rejection(settings: &TlsSettings, name: &str, server: ServerConfig) -> String {
    let error = handshake(settings, name, server).0.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    error.to_string()
}

fn trusting(ca: &Ca) -> TlsSettings {
    TlsSettings { ca_data: Some(ca.pem().into_bytes()), ..TlsSettings::default() }
}

fn failure(settings: &TlsSettings) -> String {
    run(connect(settings, "redis.test", tokio::io::duplex(1).0)).unwrap_err().to_string()
}

#[test]
fn empty_trust_store_is_reported() {
    let error = failure(&TlsSettings::default());
    assert!(error.contains("no CA certificates found"), "{error}");
}

#[test]
fn unknown_ca_is_rejected() {
    let ours = ca("ours");
    let theirs = ca("theirs");
    for check_hostname in [true, false] {
        let settings = TlsSettings { check_hostname, ..trusting(&ours) };
        let error = rejection(&settings, "redis.test", server(&leaf(&theirs, &["redis.test"])));
        assert!(error.contains("UnknownIssuer"), "{error}");
    }
}

#[test]
fn loads_ca_from_file_directory_or_data() {
    let scratch = Scratch::new();
    let other = ca("other");
    let ca = ca("ours");
    let directory = scratch.0.join("directory");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("README"), "no certificate").unwrap();
    fs::write(directory.join("00000000.0"), "-----BEGIN CERTIFICATE-----\n").unwrap();
    fs::write(directory.join("00000000.1"), ca.pem()).unwrap();
    let file = scratch.write("ca.pem", other.pem() + &ca.pem());
    let der = [other.der().as_ref(), ca.der().as_ref()].concat();
    let none = TlsSettings::default;
    for settings in [
        TlsSettings { ca_file: Some(file), ..none() },
        TlsSettings { ca_path: Some(directory), ..none() },
        TlsSettings { ca_data: Some(ca.pem().into_bytes()), ..none() },
        TlsSettings { ca_data: Some(der), ..none() },
    ] {
        let (client, _) = handshake(&settings, "redis.test", server(&leaf(&ca, &["redis.test"])));
        assert!(client.is_ok(), "{settings:?}: {client:?}");
    }
}

/// Returns `settings` with `file` as the system trust store.
fn with_system_store(settings: TlsSettings, file: PathBuf) -> TlsSettings {
    let system = SystemStore { file: Some(file), directories: Vec::new(), certificates: Vec::new() };
    TlsSettings { system, ..settings }
}

#[test]
fn custom_cas_extend_system_store() {
    let scratch = Scratch::new();
    let ours = ca("ours");
    let theirs = ca("theirs");
    let unknown = ca("unknown");
    let tls = with_system_store(trusting(&ours), scratch.write("system.pem", theirs.pem()));
    for (ca, accepted) in [(&ours, true), (&theirs, true), (&unknown, false)] {
        let (client, _) = handshake(&tls, "redis.test", server(&leaf(ca, &["redis.test"])));
        assert_eq!(client.is_ok(), accepted, "{client:?}");
    }
}

#[test]
fn replaced_files_are_reloaded() {
    let scratch = Scratch::new();
    let system = scratch.write("system.pem", ca("first").pem());
    let file = scratch.write("ca.pem", ca("second").pem());
    let settings = TlsSettings { ca_file: Some(file.clone()), ..TlsSettings::default() };
    let tls = with_system_store(settings, system.clone());
    for path in [file, system] {
        let ca = ca("a longer name, so that the length of the file differs");
        let served = || server(&leaf(&ca, &["redis.test"]));
        assert!(handshake(&tls, "redis.test", served()).0.is_err());
        fs::write(path, ca.pem()).unwrap();
        assert!(handshake(&tls, "redis.test", served()).0.is_ok());
    }
}

#[test]
fn corrupted_file_fails_connection() {
    let scratch = Scratch::new();
    let ca = ca("ours");
    let own = leaf(&ca, &["client.test"]);
    let tls = TlsSettings {
        ca_file: Some(scratch.write("ca.pem", ca.pem())),
        cert_file: Some(scratch.write("client.pem", own.certificate.pem())),
        key_file: Some(scratch.write("client.key", own.key.serialize_pem())),
        ..TlsSettings::default()
    };
    let served = || server(&leaf(&ca, &["redis.test"]));
    for name in ["ca.pem", "client.pem", "client.key"] {
        let path = scratch.0.join(name);
        let whole = fs::read(&path).unwrap();
        for broken in [Some("-----BEGIN"), Some(""), None] {
            broken.map_or_else(|| fs::remove_file(&path), |text| fs::write(&path, text)).unwrap();
            let (near, _far) = tokio::io::duplex(1);
            let error = run(connect(&tls, "redis.test", near)).unwrap_err();
            assert!(error.to_string().contains(&path.display().to_string()), "{error}");
        }
        fs::write(&path, whole).unwrap();
        assert!(handshake(&tls, "redis.test", served()).0.is_ok());
    }
}

#[test]
fn hostname_mismatch_is_rejected_if_checked() {
    let ca = ca("ours");
    let other = leaf(&ca, &["other.test"]);
    let strict = trusting(&ca);
    assert!(rejection(&strict, "redis.test", server(&other)).contains("not valid for name"));
    let lax = TlsSettings { check_hostname: false, ..strict };
    assert!(handshake(&lax, "redis.test", server(&other)).0.is_ok());
}

#[test]
fn copied_certificate_is_rejected_without_its_key() {
    let ca = ca("ours");
    let genuine = leaf(&ca, &["redis.test"]);
    let impostor = leaf(&ca, &["impostor.test"]);
    for version in [&TLS12, &TLS13] {
        let server = server_presenting(genuine.certificate.der().clone(), &impostor, version);
        let error = handshake(&trusting(&ca), "redis.test", server).0.unwrap_err();
        assert!(error.to_string().contains("BadSignature"), "{error}");
    }
}

#[test]
fn expired_certificate_is_rejected() {
    let ca = ca("ours");
    for check_hostname in [true, false] {
        let settings = TlsSettings { check_hostname, ..trusting(&ca) };
        let error = rejection(&settings, "redis.test", server(&leaf_until(&ca, &["redis.test"], 2001)));
        assert!(error.contains("expired"), "{error}");
    }
}

/// Creates a certificate like the one from `openssl req -x509`: both a server certificate and a self-signed CA.
fn self_signed(names: &[&str], year: i32) -> Leaf {
    let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(year, 1, 1);
    let key = KeyPair::generate().unwrap();
    Leaf { certificate: params.self_signed(&key).unwrap(), key }
}

#[test]
fn trusted_self_signed_certificate_is_accepted() {
    let scratch = Scratch::new();
    let made = self_signed(&["redis.test"], 2999);
    let pem = made.certificate.pem();
    let file = Some(scratch.write("made.pem", &pem));
    let directory = scratch.write("00000000.0", &pem).parent().unwrap().to_owned();
    let none = TlsSettings::default;
    for settings in [
        TlsSettings { ca_data: Some(pem.clone().into_bytes()), ..none() },
        TlsSettings { ca_file: file, ..none() },
        TlsSettings { ca_path: Some(directory), ..none() },
        TlsSettings { ca_data: Some(pem.into_bytes()), check_hostname: false, ..none() },
    ] {
        let (client, _) = handshake(&settings, "redis.test", server(&made));
        assert!(client.is_ok(), "{settings:?}: {client:?}");
    }
}

#[test]
fn self_signed_certificate_is_still_verified() {
    let settings = |leaf: &Leaf, check_hostname| {
        let ca_data = Some(leaf.certificate.pem().into_bytes());
        TlsSettings { check_hostname, ca_data, ..TlsSettings::default() }
    };
    let made = self_signed(&["redis.test"], 2999);
    let other = self_signed(&["redis.test"], 2999);
    let expired = self_signed(&["redis.test"], 2001);
    for check_hostname in [true, false] {
        let error = rejection(&settings(&made, check_hostname), "redis.test", server(&other));
        assert!(error.contains("UnknownIssuer"), "another: {error}");
        let error = rejection(&settings(&expired, check_hostname), "redis.test", server(&expired));
        assert!(error.contains("expired"), "{error}");
    }
    assert!(rejection(&settings(&made, true), "other.test", server(&made)).contains("not valid for name"));
}

#[test]
fn ip_addresses_are_verified() {
    let ca = ca("ours");
    let certificate = leaf(&ca, &["127.0.0.1", "::1"]);
    for name in ["127.0.0.1", "::1"] {
        assert!(handshake(&trusting(&ca), name, server(&certificate)).0.is_ok(), "{name}");
    }
    assert!(rejection(&trusting(&ca), "127.0.0.2", server(&certificate)).contains("not valid for name"));
}

#[test]
fn invalid_hostname_is_reported() {
    let tls = trusting(&ca("ours"));
    let error = run(connect(&tls, "not a name", tokio::io::duplex(1).0)).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    assert!(error.to_string().contains("\"not a name\""), "{error}");
}

#[test]
fn no_verify_accepts_any_certificate() {
    let settings = TlsSettings { verify: false, ..TlsSettings::default() };
    let expired = leaf_until(&ca("unknown"), &["other.test"], 2001);
    assert!(handshake(&settings, "redis.test", server(&expired)).0.is_ok());
}

#[test]
fn no_verify_does_not_parse_certificate() {
    let settings = TlsSettings { verify: false, ..TlsSettings::default() };
    let held = leaf(&ca("unknown"), &["redis.test"]);
    for version in [&TLS12, &TLS13] {
        let server = server_presenting(CertificateDer::from(b"anything".to_vec()), &held, version);
        let (client, _) = handshake(&settings, "redis.test", server);
        assert!(client.is_ok(), "{client:?}");
    }
}

#[test]
fn minimum_version_is_enforced() {
    let ca = ca("ours");
    let certificate = leaf(&ca, &["redis.test"]);
    let old = || server_of(&certificate, &[&TLS12]);
    for tls13_only in [false, true] {
        let settings = TlsSettings { tls13_only, ..trusting(&ca) };
        assert_eq!(handshake(&settings, "redis.test", old()).0.is_ok(), !tls13_only);
    }
}

fn server_requiring_certificates(ca: &Ca) -> ServerConfig {
    let provider = crypto_provider();
    let mut roots = RootCertStore::empty();
    roots.add(ca.der().clone()).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build().unwrap();
    let own = leaf(ca, &["redis.test"]);
    ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(ALL_VERSIONS)
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![own.certificate.der().clone()], own.key_der())
        .unwrap()
}

#[test]
fn client_certificate_is_presented() {
    let scratch = Scratch::new();
    let ca = ca("ours");
    let own = leaf(&ca, &["client.test"]);
    let certificate = own.certificate.pem();
    let key = own.key.serialize_pem();
    let apart = scratch.write("client.pem", &certificate);
    let key_file = scratch.write("client.key", &key);
    let together = scratch.write("both.pem", key + &certificate);
    for (cert_file, key_file, accepted) in
        [(None, None, false), (Some(apart), Some(key_file), true), (Some(together), None, true)]
    {
        let settings = TlsSettings { cert_file, key_file, ..trusting(&ca) };
        let (_, served) = handshake(&settings, "redis.test", server_requiring_certificates(&ca));
        assert_eq!(served.is_ok(), accepted, "{settings:?}: {served:?}");
    }
}

#[test]
fn missing_file_is_reported() {
    let path = Some(PathBuf::from("/nowhere.pem"));
    let none = || TlsSettings { verify: false, ..TlsSettings::default() };
    for (settings, origin) in [
        (TlsSettings { ca_file: path.clone(), ..none() }, "CA file /nowhere.pem: cannot be read"),
        (TlsSettings { cert_file: path.clone(), ..none() }, "client certificate file /nowhere.pem: cannot"),
        (TlsSettings { key_file: path, ..none() }, "client key file /nowhere.pem: expected a client"),
    ] {
        let error = failure(&settings);
        assert!(error.starts_with(origin), "{error}");
    }
}

#[test]
fn malformed_ca_is_reported() {
    let scratch = Scratch::new();
    let none = || TlsSettings { verify: false, ..TlsSettings::default() };
    for (settings, message) in [
        (TlsSettings { ca_file: Some(scratch.write("text", "text")), ..none() }, "text: expected well-formed PEM"),
        (TlsSettings { ca_data: Some(b"text".to_vec()), ..none() }, "CA data: expected PEM or DER certificates"),
        (TlsSettings { ca_data: Some(Vec::new()), ..none() }, "CA data: expected PEM or DER certificates"),
    ] {
        let error = failure(&settings);
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn invalid_key_is_reported_but_not_leaked() {
    let scratch = Scratch::new();
    let ca = ca("ours");
    let own = leaf(&ca, &["client.test"]);
    let cert_file = Some(scratch.write("client.pem", own.certificate.pem()));
    let one_line = own.key.serialize_pem().replace(['\r', '\n'], "");
    let pkcs8 = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nc2VjcmV0\n-----END ENCRYPTED PRIVATE KEY-----\n";
    let pkcs1 = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nc2VjcmV0\n\
                 -----END RSA PRIVATE KEY-----\n";
    for (content, message) in [
        ("text", "expected an unencrypted PEM private key"),
        (&one_line, "expected an unencrypted PEM private key"),
        (pkcs8, "the private key is encrypted, but ssl_password is not set"),
        (pkcs1, "the private key is encrypted"),
        (&KeyPair::generate().unwrap().serialize_pem(), "the certificate does not match the client key"),
    ] {
        let key_file = Some(scratch.write("client.key", content));
        let settings = TlsSettings { cert_file: cert_file.clone(), key_file, ..trusting(&ca) };
        let error = run(connect(&settings, "redis.test", tokio::io::duplex(1).0)).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
        let shown = format!("{error} {error:?}");
        let leaks = content.lines().filter(|line| line.len() > 5).any(|line| shown.contains(line));
        assert!(!leaks && !shown.contains("45, 45"), "{shown}"); // nor as a byte list: 45 is ASCII for a dash
    }
}

#[test]
fn debug_hides_ca_data() {
    let settings = TlsSettings { ca_data: Some(b"secret".to_vec()), ..TlsSettings::default() };
    let shown = format!("{settings:?}");
    assert!(!shown.contains("secret") && !shown.contains("115"), "{shown}");
}

#[test]
fn transfers_data_and_drops_without_close_notify() {
    let ca = ca("ours");
    let (client, served) = handshake(&trusting(&ca), "redis.test", server(&leaf(&ca, &["redis.test"])));
    let mut client = client.unwrap();
    let mut served = served.unwrap();
    let mut buffer = [0; 4];
    run(client.write_all(b"PING")).unwrap();
    run(client.flush()).unwrap();
    run(served.read_exact(&mut buffer)).unwrap();
    assert_eq!(&buffer, b"PING");
    drop(client);
    // If the client had sent a close_notify, this would be a clean EOF, `Ok(0)`.
    assert_eq!(run(served.read(&mut buffer)).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}
