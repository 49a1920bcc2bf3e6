//! Handshakes over pipes.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use tenure_harness::CertificateAuthority;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::reload::Reloadable;
use super::{Acceptor, Connector, Schemes, callers, files, self_signed};
use crate::config::{Identity, KeyPair, Protocol, Tls, Trust};

const BOTH: Schemes = Schemes { plain: true, tls: true };
const ONLY_TLS: Schemes = Schemes { plain: false, tls: true };

fn pair(ca: &CertificateAuthority, host: &str, serial: u64) -> KeyPair {
    let (certificate, key) = ca.issue(host, serial);
    KeyPair { certificate, key }
}

fn settings(pair: KeyPair, trust: Trust) -> Tls {
    Tls {
        prefix: "peer-",
        identity: Identity::Files(pair),
        client_key_pair: None,
        trust,
        crl_file: None,
        allowed_hostnames: Vec::new(),
        allowed_names: Vec::new(),
        common_name_is_user: false,
        checks_addresses: false,
        protocol: Protocol { tls12: true, tls13: true, cipher_suites: Vec::new() },
    }
}

fn acceptor(tls: &Tls) -> Arc<Acceptor> {
    Arc::new(Acceptor::new(tls, Path::new("/nonexistent"), &[]).unwrap())
}

fn connector(pair: KeyPair, ca: &CertificateAuthority) -> Connector {
    let tls = settings(pair, Trust::CaFile(ca.file.clone()));
    Connector::new(&tls, Path::new("/nonexistent"), &[]).unwrap()
}

/// Sends back what the caller writes, in a task of its own.
fn echo(acceptor: &Arc<Acceptor>, schemes: Schemes) -> DuplexStream {
    let (caller, socket) = duplex(1 << 16);
    let mut accepted = acceptor.accept(socket, None, schemes);
    tokio::spawn(async move {
        let mut bytes = [0; 5];
        accepted.read_exact(&mut bytes).await?;
        accepted.write_all(&bytes).await?;
        accepted.flush().await
    });
    caller
}

/// Sends a message over TLS and returns the response.
async fn call(acceptor: &Arc<Acceptor>, connector: &Connector) -> io::Result<[u8; 5]> {
    let mut stream = connector.connect("member", echo(acceptor, ONLY_TLS)).await?;
    stream.write_all(b"hello").await?;
    let mut response = [0; 5];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

async fn assert_refused(acceptor: &Arc<Acceptor>, connector: &Connector, reason: &str) {
    let error = call(acceptor, connector).await.unwrap_err();
    assert!(error.to_string().contains(reason), "{error}");
}

#[tokio::test]
async fn address_serves_both_plain_and_tls_connections() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let acceptor = acceptor(&settings(pair(&ca, "member", 1), Trust::Anyone));
    let connector = connector(pair(&ca, "caller", 2), &ca);

    for schemes in [BOTH, ONLY_TLS] {
        let mut plain = echo(&acceptor, schemes);
        plain.write_all(b"hello").await.unwrap();
        let mut response = Vec::new();
        plain.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, if schemes.plain { b"hello".as_slice() } else { b"" });

        let mut stream = connector.connect("member", echo(&acceptor, schemes)).await.unwrap();
        stream.write_all(b"hello").await.unwrap();
        stream.read_exact(&mut [0; 5]).await.unwrap();
    }
}

#[tokio::test]
async fn certificates_must_be_signed_by_the_trusted_ca() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let other_ca = CertificateAuthority::new(dir.path(), "stranger");
    let acceptor = acceptor(&settings(pair(&ca, "member", 1), Trust::CaFile(ca.file.clone())));

    let trusted = connector(pair(&ca, "caller", 2), &ca);
    assert_eq!(call(&acceptor, &trusted).await.unwrap(), *b"hello");

    let untrusted = connector(pair(&other_ca, "caller", 2), &ca);
    assert_refused(&acceptor, &untrusted, "UnknownCA").await;

    // The caller also verifies the member's certificate.
    let distrusting = connector(pair(&ca, "caller", 3), &other_ca);
    assert_refused(&acceptor, &distrusting, "UnknownIssuer").await;
}

#[tokio::test]
async fn revoked_certificate_is_rejected() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let mut tls = settings(pair(&ca, "member", 1), Trust::CaFile(ca.file.clone()));
    tls.crl_file = Some(ca.revoke(&[7]));
    let acceptor = acceptor(&tls);

    assert!(call(&acceptor, &connector(pair(&ca, "caller", 6), &ca)).await.is_ok());
    assert_refused(&acceptor, &connector(pair(&ca, "caller", 7), &ca), "CertificateRevoked").await;
}

#[tokio::test]
async fn revoked_ca_in_the_ca_file_revokes_everything_below_it() {
    let dir = TempDir::new().unwrap();
    let root = CertificateAuthority::new(dir.path(), "root");
    let policy = root.delegate("policy", 7);
    let issuing = policy.delegate("issuing", 8);
    let sibling = root.delegate("sibling", 9);

    let chain = dir.path().join("chain.pem");
    let pems = [&root, &policy, &issuing, &sibling].map(|ca| fs::read_to_string(&ca.file).unwrap());
    fs::write(&chain, pems.concat()).unwrap();
    let mut tls = settings(pair(&root, "member", 1), Trust::CaFile(chain));
    tls.crl_file = Some(root.revoke(&[7]));
    let acceptor = acceptor(&tls);

    assert!(call(&acceptor, &connector(pair(&sibling, "caller", 2), &root)).await.is_ok());
    assert_refused(&acceptor, &connector(pair(&issuing, "caller", 3), &root), "CertificateRevoked").await;
}

#[tokio::test]
async fn only_allowed_certificate_names_are_accepted() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let tls = settings(pair(&ca, "member", 1), Trust::CaFile(ca.file.clone()));
    let by_hostname = Tls { allowed_hostnames: vec!["a".into(), "b".into()], ..tls.clone() };
    let by_common_name = Tls { allowed_names: vec!["b".into()], ..tls };
    let b = pair(&ca, "b", 2);
    let c = pair(&ca, "c", 3);

    for tls in [by_hostname, by_common_name] {
        let acceptor = acceptor(&tls);
        assert!(call(&acceptor, &connector(b.clone(), &ca)).await.is_ok());
        assert_refused(&acceptor, &connector(c.clone(), &ca), "AccessDenied").await;
    }
}

#[tokio::test]
async fn peer_address_must_match_its_certificate() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let cases = [
        ("127.0.0.1", "127.0.0.1", true),
        ("127.0.0.1", "::ffff:127.0.0.1", true),
        ("127.0.0.1", "127.0.0.2", false),
        ("localhost", "127.0.0.1", true),
        // The address resolves to a name that the wildcard does not cover.
        ("*.example.com", "127.0.0.1", false),
    ];

    for (serial, (host, address, expected)) in (1..).zip(cases) {
        let certificate = files::read_cert_chain(&pair(&ca, host, serial).certificate).unwrap().remove(0);
        let may_call =
            callers::Callers::default().allows_address(&certificate, address.parse().unwrap()).await;
        assert_eq!(may_call, expected, "{host} from {address}");
    }
    assert!(
        !callers::Callers::default()
            .allows_address(&b"no certificate".to_vec().into(), [127, 0, 0, 1].into())
            .await
    );
}

#[test]
fn reload_applies_valid_ca_files_and_ignores_invalid_ones() {
    let dir = TempDir::new().unwrap();
    let file = CertificateAuthority::new(dir.path(), "ca").file;
    let path = file.clone();
    let load = move || Ok(files::read_cert_chain(&path)?.len());
    let mut loaded = Reloadable::new(vec![file.clone()], Box::new(load)).unwrap();
    let mut certificate_count = || {
        loaded.refresh();
        **loaded.value()
    };
    assert_eq!(certificate_count(), 1);

    let pem = fs::read_to_string(&file).unwrap();
    // Editors on Windows write a byte-order mark and CRLF.
    fs::write(&file, format!("\u{feff}{pem}{}", pem.replace('\n', "\r\n"))).unwrap();
    assert_eq!(certificate_count(), 2);

    fs::write(&file, "no certificate").unwrap();
    assert_eq!(certificate_count(), 2);

    fs::write(&file, pem).unwrap();
    assert_eq!(certificate_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn idle_connections_do_not_block_new_handshakes() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let acceptor = acceptor(&settings(pair(&ca, "member", 1), Trust::Anyone));
    let mut idle: Vec<DuplexStream> = (0..600).map(|_| echo(&acceptor, ONLY_TLS)).collect();
    tokio::task::yield_now().await;

    assert!(call(&acceptor, &connector(pair(&ca, "caller", 2), &ca)).await.is_ok());

    // The oldest connection was evicted.
    assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0);
    let last = idle.last_mut().unwrap();
    let waiting = tokio::time::timeout(Duration::from_secs(9), last.read(&mut [0])).await;
    assert!(waiting.is_err(), "the handshake timed out before ten seconds");
    assert_eq!(last.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn self_signed_certificate_is_reused_unless_its_key_is_missing() {
    let dir = TempDir::new().unwrap();
    let hosts = ["127.0.0.1".to_owned(), "member".to_owned()];
    let pair = self_signed::load_or_create(dir.path(), &hosts, 1).unwrap();
    let first = fs::read(&pair.certificate).unwrap();

    assert_eq!(self_signed::load_or_create(dir.path(), &hosts, 1).unwrap(), pair);
    assert_eq!(fs::read(&pair.certificate).unwrap(), first);

    fs::remove_file(&pair.key).unwrap();
    self_signed::load_or_create(dir.path(), &hosts, 1).unwrap();
    assert_ne!(fs::read(&pair.certificate).unwrap(), first);

    // Members with such certificates accept each other.
    let tls = Tls { identity: Identity::SelfSigned { years: 1 }, ..settings(pair, Trust::Anyone) };
    let member = |name| dir.path().join(name);
    let acceptor = Arc::new(Acceptor::new(&tls, &member("a"), &hosts).unwrap());
    let connector = Connector::new(&tls, &member("b"), &hosts).unwrap();
    assert_eq!(call(&acceptor, &connector).await.unwrap(), *b"hello");
}

#[test]
fn invalid_key_pair_errors_state_the_cause() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let first = pair(&ca, "a", 1);
    let second = pair(&ca, "b", 2);
    let error_for = |pair: KeyPair| {
        Acceptor::new(&settings(pair, Trust::Anyone), dir.path(), &[]).err().unwrap().to_string()
    };

    let mixed = KeyPair { key: second.key.clone(), ..first.clone() };
    assert!(error_for(mixed).ends_with("the key does not match the certificate"));
    let swapped = KeyPair { certificate: first.key.clone(), key: first.certificate.clone() };
    assert!(error_for(swapped).contains("no certificate found; the file must be in PEM format"));
    let missing = KeyPair { certificate: dir.path().join("missing"), key: first.key };
    assert!(error_for(missing).contains("missing: "));
}
