//! Fuzzes endpoint settings: no input may cause a panic or leak a secret into logs or errors.
//!
//! URLs are parsed by redis-py and covered by `tests/security/test_acl_and_keys.py`. This target covers the input that
//! Rust parses: names, and certificates and keys in PEM or DER format.

#![no_main]

use futures_util::FutureExt;
use libfuzzer_sys::fuzz_target;
use redlock::master::endpoint::{Address, Endpoint};
use redlock::net::tls::{self, TlsSettings};

const SECRET: &str = "canary-of-the-fuzzer";

fuzz_target!(|data: &[u8]| {
    let split = data.first().map_or(0, |&at| usize::from(at).min(data.len()));
    let (name, pem) = data.split_at(split);
    let host = String::from_utf8_lossy(name).into_owned();
    show(&host);
    encrypt(&host, TlsSettings { ca_data: Some(pem.to_vec()), ..TlsSettings::default() }, pem);
    let own = std::env::temp_dir().join(format!("redlock-fuzz-{}.pem", std::process::id()));
    if std::fs::write(&own, pem).is_ok() {
        encrypt(&host, TlsSettings { cert_file: Some(own), verify: false, ..TlsSettings::default() }, pem);
    }
});

/// Formats an endpoint as logs and reprs do.
fn show(host: &str) {
    let mut endpoint = Endpoint::new(Address::Tcp { host: host.to_owned(), port: 6379 });
    endpoint.username = Some(format!("user-{SECRET}"));
    endpoint.password = Some(SECRET.to_owned());
    let shown = format!("{endpoint} {endpoint:?} {:?}", endpoint.address);
    assert!(!shown.contains(SECRET), "{shown}");
}

/// Connects with certificates in any encoding to a server with any name. The connection ends at once.
fn encrypt(host: &str, settings: TlsSettings, pem: &[u8]) {
    let (near, far) = tokio::io::duplex(1 << 16);
    drop(far);
    // An error quotes the name, so the first name does not come from the input.
    if let Some(Err(error)) = tls::connect(&settings, "h", near).now_or_never() {
        quotes_nothing(&format!("{error} {error:?}"), pem);
    }
    _ = tls::connect(&settings, host, tokio::io::duplex(1).0).now_or_never();
}

/// Checks that an error quotes no line of a file, since the file may contain a private key.
fn quotes_nothing(error: &str, pem: &[u8]) {
    for line in String::from_utf8_lossy(pem).lines().filter(|line| line.len() >= 16) {
        assert!(!error.contains(line), "{error}");
    }
}
