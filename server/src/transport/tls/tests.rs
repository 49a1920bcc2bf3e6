//! Handshakes over pipes.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use tenure_harness::Authority;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::reload::Reloaded;
use super::{Acceptor, Connector, Schemes, callers, files, self_signed};
use crate::config::{Identity, KeyPair, Protocol, Tls, Trust};

const BOTH: Schemes = Schemes { plain: true, tls: true };
const ONLY_TLS: Schemes = Schemes { plain: false, tls: true };

fn pair(authority: &Authority, host: &str, serial: u64) -> KeyPair {
    let (certificate, key) = authority.pair(host, serial);
    KeyPair { certificate, key }
}

fn settings(pair: KeyPair, trust: Trust) -> Tls {
    Tls {
        prefix: "peer-",
        identity: Identity::Files(pair),
        caller: None,
        trust,
        crl_file: None,
        allowed_hostnames: Vec::new(),
        allowed_names: Vec::new(),
        names_users: false,
        checks_addresses: false,
        protocol: Protocol { tls12: true, tls13: true, cipher_suites: Vec::new() },
    }
}

fn acceptor(tls: &Tls) -> Arc<Acceptor> {
    Arc::new(Acceptor::new(tls, Path::new("/nonexistent"), &[]).unwrap())
}

fn connector(pair: KeyPair, authority: &Authority) -> Connector {
    let tls = settings(pair, Trust::Authorities(authority.file.clone()));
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

/// Says hello by TLS and returns the answer.
async fn call(acceptor: &Arc<Acceptor>, connector: &Connector) -> io::Result<[u8; 5]> {
    let mut stream = connector.connect("member", echo(acceptor, ONLY_TLS)).await?;
    stream.write_all(b"hello").await?;
    let mut answer = [0; 5];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

#[tokio::test]
async fn one_address_serves_callers_with_and_without_tls() {
    let folder = TempDir::new().unwrap();
    let authority = Authority::new(folder.path(), "ca");
    let acceptor = acceptor(&settings(pair(&authority, "member", 1), Trust::Anyone));
    let connector = connector(pair(&authority, "caller", 2), &authority);
    for schemes in [BOTH, ONLY_TLS] {
        let mut plain = echo(&acceptor, schemes);
        plain.write_all(b"hello").await.unwrap();
        let mut answer = Vec::new();
        plain.read_to_end(&mut answer).await.unwrap();
        assert_eq!(answer, if schemes.plain { b"hello".as_slice() } else { b"" });
        let mut stream = connector.connect("member", echo(&acceptor, schemes)).await.unwrap();
        stream.write_all(b"hello").await.unwrap();
        stream.read_exact(&mut [0; 5]).await.unwrap();
    }
}

#[tokio::test]
async fn callers_need_a_certificate_of_the_authority() {
    let folder = TempDir::new().unwrap();
    let authority = Authority::new(folder.path(), "ca");
    let stranger = Authority::new(folder.path(), "stranger");
    let acceptor =
        acceptor(&settings(pair(&authority, "member", 1), Trust::Authorities(authority.file.clone())));
    let known = connector(pair(&authority, "caller", 2), &authority);
    assert_eq!(call(&acceptor, &known).await.unwrap(), *b"hello");
    let unknown = connector(pair(&stranger, "caller", 2), &authority);
    assert!(call(&acceptor, &unknown).await.is_err());
    // The caller checks the member likewise.
    let sceptic = connector(pair(&authority, "caller", 3), &stranger);
    assert!(call(&acceptor, &sceptic).await.is_err());
}

#[tokio::test]
async fn a_revoked_certificate_is_refused() {
    let folder = TempDir::new().unwrap();
    let authority = Authority::new(folder.path(), "ca");
    let mut tls = settings(pair(&authority, "member", 1), Trust::Authorities(authority.file.clone()));
    tls.crl_file = Some(authority.revoke(&[7]));
    let acceptor = acceptor(&tls);
    assert!(call(&acceptor, &connector(pair(&authority, "caller", 6), &authority)).await.is_ok());
    assert!(call(&acceptor, &connector(pair(&authority, "caller", 7), &authority)).await.is_err());
}

#[tokio::test]
async fn only_allowed_names_may_call() {
    let folder = TempDir::new().unwrap();
    let authority = Authority::new(folder.path(), "ca");
    let tls = settings(pair(&authority, "member", 1), Trust::Authorities(authority.file.clone()));
    let by_hostname = Tls { allowed_hostnames: vec!["a".into(), "b".into()], ..tls.clone() };
    let by_common_name = Tls { allowed_names: vec!["b".into()], ..tls };
    let b = pair(&authority, "b", 2);
    let c = pair(&authority, "c", 3);
    for tls in [by_hostname, by_common_name] {
        let acceptor = acceptor(&tls);
        assert!(call(&acceptor, &connector(b.clone(), &authority)).await.is_ok());
        assert!(call(&acceptor, &connector(c.clone(), &authority)).await.is_err());
    }
}

#[tokio::test]
async fn members_call_from_the_addresses_of_their_certificates() {
    let folder = TempDir::new().unwrap();
    let authority = Authority::new(folder.path(), "ca");
    let cases = [
        ("127.0.0.1", "127.0.0.1", true),
        ("127.0.0.1", "::ffff:127.0.0.1", true),
        ("127.0.0.1", "127.0.0.2", false),
        ("localhost", "127.0.0.1", true),
        // The address resolves to a name that the wildcard does not cover.
        ("*.example.com", "127.0.0.1", false),
    ];
    for (serial, (host, address, expected)) in (1..).zip(cases) {
        let certificate = files::chain(&pair(&authority, host, serial).certificate).unwrap().remove(0);
        let may_call = callers::may_call_from(&certificate, address.parse().unwrap()).await;
        assert_eq!(may_call, expected, "{host} from {address}");
    }
    assert!(!callers::may_call_from(&b"no certificate".to_vec().into(), [127, 0, 0, 1].into()).await);
}

#[test]
fn changed_authorities_are_read_again_and_unusable_ones_are_not_taken() {
    let folder = TempDir::new().unwrap();
    let file = Authority::new(folder.path(), "ca").file;
    let path = file.clone();
    let load = move || Ok(files::chain(&path)?.len());
    let loaded = Reloaded::new(vec![file.clone()], Box::new(load)).unwrap();
    let now = || *loaded.get_after(Duration::ZERO);
    assert_eq!(now(), 1);
    let one = fs::read_to_string(&file).unwrap();
    // Editors on Windows write another mark and other line ends.
    fs::write(&file, format!("\u{feff}{one}{}", one.replace('\n', "\r\n"))).unwrap();
    assert_eq!(now(), 2);
    fs::write(&file, "no certificate").unwrap();
    assert_eq!(now(), 2);
    fs::write(&file, one).unwrap();
    assert_eq!(now(), 1);
}

#[tokio::test(start_paused = true)]
async fn callers_who_say_nothing_keep_nobody_out() {
    let folder = TempDir::new().unwrap();
    let authority = Authority::new(folder.path(), "ca");
    let acceptor = acceptor(&settings(pair(&authority, "member", 1), Trust::Anyone));
    let mut silent: Vec<DuplexStream> = (0..600).map(|_| echo(&acceptor, ONLY_TLS)).collect();
    tokio::task::yield_now().await;
    assert!(call(&acceptor, &connector(pair(&authority, "caller", 2), &authority)).await.is_ok());
    // The oldest made room for the others.
    assert_eq!(silent[0].read(&mut [0]).await.unwrap(), 0);
    let last = silent.last_mut().unwrap();
    let waiting = tokio::time::timeout(Duration::from_secs(9), last.read(&mut [0])).await;
    assert!(waiting.is_err(), "a handshake has ten seconds");
    assert_eq!(last.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn self_signed_certificates_are_kept_and_renewed() {
    let folder = TempDir::new().unwrap();
    let hosts = ["127.0.0.1".to_owned(), "member".to_owned()];
    let pair = self_signed::pair(folder.path(), &hosts, 1).unwrap();
    let first = fs::read(&pair.certificate).unwrap();
    assert_eq!(self_signed::pair(folder.path(), &hosts, 1).unwrap(), pair);
    assert_eq!(fs::read(&pair.certificate).unwrap(), first);
    fs::remove_file(&pair.key).unwrap();
    self_signed::pair(folder.path(), &hosts, 1).unwrap();
    assert_ne!(fs::read(&pair.certificate).unwrap(), first);
    // Members with such certificates accept each other.
    let tls = Tls { identity: Identity::SelfSigned { years: 1 }, ..settings(pair, Trust::Anyone) };
    let member = |name| folder.path().join(name);
    let acceptor = Arc::new(Acceptor::new(&tls, &member("a"), &hosts).unwrap());
    let connector = Connector::new(&tls, &member("b"), &hosts).unwrap();
    assert_eq!(call(&acceptor, &connector).await.unwrap(), *b"hello");
}

#[test]
fn unusable_files_are_explained() {
    let folder = TempDir::new().unwrap();
    let authority = Authority::new(folder.path(), "ca");
    let one = pair(&authority, "a", 1);
    let other = pair(&authority, "b", 2);
    let refused = |pair: KeyPair| {
        Acceptor::new(&settings(pair, Trust::Anyone), folder.path(), &[]).err().unwrap().to_string()
    };
    let mixed = KeyPair { key: other.key.clone(), ..one.clone() };
    assert!(refused(mixed).ends_with("the key is not that of the certificate"));
    let swapped = KeyPair { certificate: one.key.clone(), key: one.certificate.clone() };
    assert!(refused(swapped).contains("it has no certificate; write it as PEM"));
    let missing = KeyPair { certificate: folder.path().join("missing"), key: one.key };
    assert!(refused(missing).contains("missing: "));
}
