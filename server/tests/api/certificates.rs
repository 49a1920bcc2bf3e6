//! One table of certificates, chains and CRLs, as `certificates/make.sh` creates them with openssl
//! and cfssl. Tenure must decide as the table says, and so must etcd 3.7.4, as Go 1.27 builds it,
//! except in the rows that say otherwise. `docs/operations/security.md` lists those.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection};
use tempfile::TempDir;
use tenure_harness::{CertificateAuthority, Launch, NEWEST, Server, cfssl_dir, eventually};
use tenure_tls::{Certificate, Revocations, TrustStore, Verifier};

use Verdict::*;

const TIMEOUT: Duration = Duration::from_mins(1);
/// The start of an HTTP/2 connection, with an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The places where a certificate is accepted. The text is part of Tenure's reason for a refusal.
#[derive(Clone, Copy, Debug)]
enum Verdict {
    Accepted,
    Refused(&'static str),
    /// Accepted from callers, on both ports.
    CallerOnly(&'static str),
    /// Accepted on the client port.
    ClientOnly(&'static str),
    /// Accepted from a member that is called.
    ServerOnly(&'static str),
    /// Refused by Tenure, whereas etcd accepts it from callers at least.
    Unsupported(&'static str),
}

const CERTIFICATES: &[(&str, Verdict)] = &[
    ("ordinary", Accepted),
    ("expired", Refused("certificate expired on Jan")),
    ("future", Refused("not valid yet: it is valid from Jan")),
    ("client-usage", CallerOnly("extended key usage")),
    ("server-usage", ServerOnly("extended key usage")),
    ("any-usage", Accepted),
    ("no-names", CallerOnly("not valid for any names")),
    ("other-address", ClientOnly("only valid for 127.0.0.2")),
    ("critical-policy", Accepted),
    ("critical-unknown", Refused("unknown critical extension 1.3.6.1.4.1.32473.2")),
    ("stranger", Refused("no trusted CA signed it")),
    ("untrusted", Refused("no trusted CA signed it")),
    ("impostor", Refused("has a different key")),
    ("impostor-version-1", Refused("has a different key")),
    ("version-1", CallerOnly("not valid for any names")),
    ("negative-serial", Refused("negative serial number")),
    ("ca-as-leaf", Accepted),
    // Certificates that are trusted themselves.
    ("self-signed", Accepted),
    ("pinned", Accepted),
    ("pinned-expired", Refused("certificate expired")),
    ("pinned-server-usage", ServerOnly("extended key usage")),
    ("signed-by-pinned", Refused("\"CN=pinned\" is not a CA")),
    ("version-1-by-pinned", Refused("\"CN=pinned\" is not a CA")),
    // Keys and hashes.
    ("key-P-384", Accepted),
    ("key-P-521", Accepted),
    ("key-ed25519", Accepted),
    ("key-2048", Accepted),
    ("key-1024", Unsupported("RSA key below 2048 bits")),
    ("ca-key-P-384", Accepted),
    ("ca-key-P-521", Accepted),
    ("ca-key-ed25519", Accepted),
    ("ca-key-2048", Accepted),
    ("ca-key-1024", Unsupported("RSA key below 2048 bits")),
    ("sha1", Refused("unsupported signature algorithm")),
    ("sha512", Accepted),
    ("P-384-sha512", Accepted),
    ("P-521-sha384", Accepted),
    ("P-521-sha512", Accepted),
    ("rsa-pss", Accepted),
    ("impostor-P-521", Refused("has a different key")),
    // Roots.
    ("root-expired", Refused("\"CN=root-expired-ca\" expired on")),
    ("version-1-root-expired", Refused("\"CN=root-expired-ca\" expired on")),
    ("root-future", Refused("\"CN=root-future-ca\" is not valid before")),
    ("root-renewed", Accepted),
    ("root-no-constraints", Refused("is not a CA")),
    ("root-no-cert-sign", Refused("lacks keyCertSign")),
    ("root-server-usage", ServerOnly("extended key usage")),
    ("root-critical-unknown", Refused("unknown critical extension")),
    ("root-permits", Accepted),
    ("root-excludes", Refused("name constraints")),
    ("ca-as-leaf-excluded", Refused("name constraints")),
    ("root-path-0", Accepted),
    ("root-version-1", Accepted),
    // Intermediates.
    ("chain", Accepted),
    ("chain-missing", Refused("an intermediate certificate is missing")),
    ("chain-of-two", Accepted),
    ("chain-expired", Refused("\"CN=chain-expired-ca\" expired on")),
    ("chain-future", Refused("\"CN=chain-future-ca\" is not valid before")),
    ("chain-root-expired", Refused("\"CN=root-expired-ca\" expired on")),
    ("chain-not-ca", Refused("is not a CA")),
    ("chain-no-cert-sign", Refused("lacks keyCertSign")),
    ("chain-server-usage", ServerOnly("extended key usage")),
    ("chain-too-long", Refused("path length")),
    ("chain-critical-policy", Accepted),
    ("chain-explicit-policy", Unsupported("requires an explicit policy")),
    ("chain-version-1", CallerOnly("not valid for any names")),
    ("chain-ca-as-leaf", Accepted),
    ("chain-renewed", Accepted),
    ("chain-by-version-1", Refused("\"CN=version-1\" is not a CA")),
    ("chain-impostor", Refused("has a different key")),
    ("chain-forged", Refused("has a different key")),
    ("chain-trusted", Accepted),
    // Name constraints.
    ("names-permitted", Accepted),
    ("dns-outside", Refused("do not permit \"DNSName(evilcorp.test)")),
    ("dns-excluded", Refused("exclude \"DNSName(a.HR.corp.test)")),
    ("dns-wildcard", Refused("exclude \"DNSName(*.corp.test)")),
    ("dns-final-dot", Refused("cannot be checked against")),
    ("uri-outside", Refused("do not permit \"URI(")),
    ("uri-parent", Refused("do not permit \"URI(")),
    ("uri-excluded", Refused("exclude \"URI(")),
    ("uri-without-host", Refused("cannot be checked against")),
    ("email-outside", Refused("do not permit \"RFC822Name(")),
    ("email-excluded", Refused("exclude \"RFC822Name(")),
    ("ip-excluded", Refused("exclude \"10.1.2.3")),
    ("ip-mapped", Refused("exclude \"10.1.2.3")),
    ("names-below-two", Refused("\"CN=names-ca\" do not permit")),
    ("names-malformed", Refused("are malformed")),
    ("other-name-absent", Accepted),
    ("other-name", Unsupported("cannot be checked against \"OtherName(")),
    ("directory-permitted", Accepted),
    ("directory-outside", Unsupported("do not permit \"DirectoryName(O=other")),
    // String types.
    ("name-t61", Accepted),
    ("name-bmp", Accepted),
    // cfssl.
    ("cfssl-256", Accepted),
    ("cfssl-521", Accepted),
    ("cfssl-2048", Accepted),
];

/// A CRL file, a caller, and whether Tenure and etcd accept that caller.
const REVOCATIONS: &[(&str, &str, bool, bool)] = &[
    ("der", "ordinary", true, true),
    ("der", "revoked", false, false),
    ("der", "revoked-chain", false, false),
    // etcd compares only serial numbers.
    ("der", "same-serial", true, false),
    ("outdated", "ordinary", true, true),
    ("outdated", "revoked", false, false),
    ("foreign", "ordinary", true, true),
    ("foreign", "revoked", false, false),
    ("cfssl", "ordinary", true, true),
    ("cfssl", "revoked", false, false),
    // etcd cannot read the following forms, and then refuses everyone.
    ("cfssl-base64", "ordinary", true, false),
    ("cfssl-base64", "revoked", false, false),
    ("version-1", "ordinary", true, false),
    ("version-1", "revoked", false, false),
    ("appended", "ordinary", true, false),
    ("appended", "revoked", false, false),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    ClientPort,
    PeerPort,
    CalledMember,
}

impl Verdict {
    fn is_accepted(self, place: Place, by_etcd: bool) -> bool {
        match self {
            Accepted => true,
            Refused(_) => false,
            CallerOnly(_) => place != Place::CalledMember,
            ClientOnly(_) => place == Place::ClientPort,
            ServerOnly(_) => place == Place::CalledMember,
            Unsupported(_) => by_etcd,
        }
    }
}

#[test]
#[ignore = "needs cfssl from .ci/peers.sh, and openssl"]
fn tenure_accepts_and_rejects_the_expected_certificates() {
    assert_table(&Files::create(), &Launch::program_under_test(), false);
}

#[test]
#[ignore = "needs cfssl from .ci/peers.sh, and openssl"]
fn library_reads_all_forms_and_explains_its_refusals() {
    let files = Files::create();
    assert_reasons(&files);
    assert_encodings_are_read(&files);
    assert_search_is_bounded(&files);
}

fn assert_encodings_are_read(files: &Files) {
    for name in ["name-t61", "name-bmp"] {
        let pair = files.key_pair(name);
        assert_eq!(Certificate::parse(&pair.cert[0]).unwrap().common_name().as_deref(), Some("zoë_1"));
    }

    for name in ["ordinary", "key-P-384"] {
        for form in ["bare-sec1", "bare-pkcs8", "compressed"] {
            let key = files.read(&format!("{name}.{form}"));
            assert!(tenure_tls::parse_key_pair(files.key_pair(name).cert, &key).is_ok(), "{name}.{form}");
            assert!(tenure_tls::parse_key_pair(files.key_pair("chain").cert, &key).is_err());
        }
    }
}

fn assert_search_is_bounded(files: &Files) {
    let verifier = Verifier::new(Arc::new(TrustStore::from_pem(&files.read("trusted.pem")).unwrap()));
    let chain = files.key_pair("chain-forged").cert;

    let intermediates: Vec<_> = chain[1..].iter().cycle().take(200).cloned().collect();
    let error = verifier.verify_client_cert(&chain[0], &intermediates, UnixTime::now()).unwrap_err();
    assert!(tenure_tls::explain(&error).contains("too many CAs"), "{error}");
}

#[test]
#[ignore = "needs etcd 3.7.4 from .ci/fetch/etcd-newest.sh"]
fn etcd_accepts_and_rejects_the_expected_certificates() {
    assert_table(&Files::create(), &NEWEST.server(), true);
}

#[test]
fn crl_file_is_refused_if_a_list_would_be_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let pem = fs::read(CertificateAuthority::new(dir.path(), "ca").revoke(&[1])).unwrap();
    let der = CertificateRevocationListDer::from_pem_slice(&pem).unwrap();
    let parse = |parts: [&[u8]; 2]| Revocations::parse(&parts.concat());

    assert!(parse([&pem, &pem]).is_ok());
    assert!(parse([pem.trim_ascii(), &pem]).is_ok());
    assert!(parse([&der, &der]).is_ok());
    for parts in [
        [&b""[..], b""],
        [&[&pem[..], b"text"].concat(), &pem],
        [&pem, &pem[..pem.len() / 2]],
        [&der, &der[..der.len() / 2]],
        [&pem, &der],
        [&der, &pem],
    ] {
        assert!(parse(parts).is_err(), "{parts:?}");
    }
}

fn assert_table(files: &Files, program: &Path, is_etcd: bool) {
    let mut wrong = Vec::new();
    let mut compare = |name: &str, place: Place, accepted: bool, expected: bool| {
        if accepted != expected {
            wrong.push(format!("{name} at {place:?}: accepted is {accepted}"));
        }
    };

    // The two ports also cover the two versions of TLS.
    let ports = |server: &Server| {
        [
            (Place::ClientPort, server.launch.client_port, "-tls1_2"),
            (Place::PeerPort, server.launch.peer_port, "-tls1_3"),
        ]
    };
    let server = files.start(program, &[]);
    for (name, verdict) in CERTIFICATES {
        for (place, port, version) in ports(&server) {
            compare(name, place, files.is_accepted(name, port, version), verdict.is_accepted(place, is_etcd));
        }
    }
    drop(server);

    for rows in REVOCATIONS.chunk_by(|first, second| first.0 == second.0) {
        let crl = files.path(&format!("{}.crl", rows[0].0));
        let server =
            files.start(program, &[format!("--client-crl-file={crl}"), format!("--peer-crl-file={crl}")]);
        for (crl, name, by_tenure, by_etcd) in rows {
            for (place, port, version) in ports(&server) {
                let expected = if is_etcd { *by_etcd } else { *by_tenure };
                compare(
                    &format!("{name} with {crl}.crl"),
                    place,
                    files.is_accepted(name, port, version),
                    expected,
                );
            }
        }
    }

    // A new member keeps calling the other founders, which present one certificate after the other.
    let founders: Vec<_> = (0..4).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let _caller = files.start_founder(program, &founders);
    for (name, verdict) in CERTIFICATES {
        // This test cannot sign with that key.
        if *name == "key-1024" {
            continue;
        }
        let accepted = is_accepted_by_caller(&founders, files.key_pair(name));
        compare(name, Place::CalledMember, accepted, verdict.is_accepted(Place::CalledMember, is_etcd));
    }

    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Checks the reasons with the verifier itself, because a server logs only one in a second.
fn assert_reasons(files: &Files) {
    let verifier = Verifier::new(Arc::new(TrustStore::from_pem(&files.read("trusted.pem")).unwrap()));
    let host = ServerName::try_from("127.0.0.1").unwrap();

    let mut wrong = Vec::new();
    for (name, verdict) in CERTIFICATES {
        let chain = tenure_tls::parse_pem_chain(&files.read(&format!("{name}.crt"))).unwrap();
        let (error, reason) = match verdict {
            Accepted => continue,
            Refused(reason) | ServerOnly(reason) | Unsupported(reason) => {
                (verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).err(), reason)
            }
            CallerOnly(reason) | ClientOnly(reason) => (
                verifier.verify_server_cert(&chain[0], &chain[1..], &host, &[], UnixTime::now()).err(),
                reason,
            ),
        };
        let text = error.as_ref().map(tenure_tls::explain).unwrap_or_default();
        if !text.contains(reason) {
            wrong.push(format!("{name}: {text}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Presents a certificate to the next caller, and returns whether it completes the handshake.
fn is_accepted_by_caller(listeners: &[TcpListener], pair: CertifiedKey) -> bool {
    let resolver = Arc::new(SingleCertAndKey::from(pair));
    let builder = ServerConfig::builder_with_provider(Arc::new(tenure_tls::crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(builder.with_no_client_auth().with_cert_resolver(resolver));

    let handshake = |mut socket: TcpStream| {
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut connection = ServerConnection::new(config.clone()).unwrap();
        while connection.is_handshaking() {
            match connection.complete_io(&mut socket) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::InvalidData => return Some(false),
                // The caller gave up without an alert, which is no decision.
                Err(_) => return None,
            }
        }
        Some(true)
    };
    eventually("a member calls", TIMEOUT, || {
        listeners.iter().find_map(|listener| handshake(listener.accept().ok()?.0))
    })
}

/// The directory that `make.sh` has filled.
struct Files(TempDir);

impl Files {
    fn create() -> Files {
        let dir = tempfile::tempdir().unwrap();
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/api/certificates/make.sh");
        let output = Command::new(script).arg(cfssl_dir()).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Files(dir)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    fn key_pair(&self, name: &str) -> CertifiedKey {
        let chain = tenure_tls::parse_pem_chain(&self.read(&format!("{name}.crt"))).unwrap();
        tenure_tls::parse_key_pair(chain, &self.read(&format!("{name}.key"))).unwrap()
    }

    /// Prepares a member that requires certificates on both ports. `others` continues the list of
    /// founders.
    fn prepare(&self, program: &Path, others: &str) -> Server {
        let home = tempfile::tempdir().unwrap();
        let mut launch = Launch::single_member(PathBuf::from(program), home.path());
        let client = launch.endpoint().replace("http:", "https:");
        let peer = launch.peer_url().replace("http:", "https:");

        launch.initial_cluster = Some(format!("default={peer}{others}"));
        launch.extra_flags.extend([
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
        ]);
        for prefix in ["", "peer-"] {
            launch.extra_flags.extend([
                format!("--{prefix}cert-file={}", self.path("ordinary.crt")),
                format!("--{prefix}key-file={}", self.path("ordinary.key")),
                format!("--{prefix}trusted-ca-file={}", self.path("trusted.pem")),
            ]);
        }
        Server::prepared(launch, home)
    }

    fn start(&self, program: &Path, flags: &[String]) -> Server {
        let mut server = self.prepare(program, "");
        server.launch.extra_flags.extend_from_slice(flags);
        server.restart();
        server
    }

    fn start_founder(&self, program: &Path, others: &[TcpListener]) -> Server {
        let mut list = String::new();
        for (index, listener) in others.iter().enumerate() {
            listener.set_nonblocking(true).unwrap();
            list += &format!(",other{index}=https://{}", listener.local_addr().unwrap());
        }

        let mut server = self.prepare(program, &list);
        server.spawn();
        server
    }

    /// Returns whether a port sends any data to the owner of a certificate.
    fn is_accepted(&self, name: &str, port: u16, version: &str) -> bool {
        let certificate = format!("{name}.crt");
        let chain = String::from_utf8(self.read(&certificate)).unwrap();
        let (_, intermediates) = chain.split_once("-----END CERTIFICATE-----\n").unwrap();

        let mut command = Command::new("openssl");
        command.args(["s_client", "-quiet", "-alpn", "h2", "-cipher", "DEFAULT:@SECLEVEL=0", version]);
        command.args([
            "-connect",
            &format!("127.0.0.1:{port}"),
            "-cert",
            &certificate,
            "-key",
            &format!("{name}.key"),
        ]);
        if !intermediates.is_empty() {
            fs::write(self.path("intermediates.pem"), intermediates).unwrap();
            command.args(["-cert_chain", "intermediates.pem"]);
        }
        command.current_dir(&self.0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let mut client = command.spawn().unwrap();
        // The write fails if the handshake has failed already.
        let _ = client.stdin.take().unwrap().write_all(HTTP2_PREFACE);
        let received = client.stdout.take().unwrap().read(&mut [0]).unwrap();
        client.kill().unwrap();

        // openssl prints the server's certificate, unless it could not even load its own.
        let log = String::from_utf8(client.wait_with_output().unwrap().stderr).unwrap();
        assert!(log.contains("depth=0"), "{name}: {log}");
        received > 0
    }
}
