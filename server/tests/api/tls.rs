//! TLS as operators use it: etcdctl with mTLS, CA rotation, and a cluster whose members migrate to
//! TLS one by one.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};
use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::http::Request;
use tenure_harness::{
    CertificateAuthority, Cluster, Launch, NEW, OLD, Program, Server, eventually, free_port,
};
use tenure_proto::etcdserverpb::{MemberListRequest, MemberUpdateRequest, PutRequest};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The start of HTTP/2, with empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

pub fn path_string(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}

/// Makes a server require client certificates. Returns its URL.
pub fn require_mtls(launch: &mut Launch, [cert, key, ca_file]: [&Path; 3]) -> String {
    let url = launch.endpoint().replace("http:", "https:");
    for (flag, value) in [
        ("--listen-client-urls", url.clone()),
        ("--advertise-client-urls", url.clone()),
        ("--cert-file", path_string(cert)),
        ("--key-file", path_string(key)),
        ("--trusted-ca-file", path_string(ca_file)),
    ] {
        launch.extra_flags.extend([flag.to_owned(), value]);
    }
    url
}

/// Runs a program and returns whether it succeeded.
fn succeeds(program: &Path, arguments: &[&str]) -> bool {
    Program::start(program, arguments).finish(TIMEOUT).code() == 0
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn mtls_requires_client_certificate_and_reloads_ca() {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let first = CertificateAuthority::new(files.path(), "first");
    let second = CertificateAuthority::new(files.path(), "second");

    // The files that the server reads, which are replaced later.
    let [cert, key, ca_file] = ["server.crt", "server.key", "ca.pem"].map(|name| files.path().join(name));
    let install = |ca: &CertificateAuthority| {
        let pair = ca.issue("127.0.0.1", 1);
        fs::copy(&ca.file, &ca_file).unwrap();
        fs::copy(pair.0, &cert).unwrap();
        fs::copy(pair.1, &key).unwrap();
    };
    install(&first);

    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    let url = require_mtls(&mut launch, [&cert, &key, &ca_file]);
    let server = Server::start_as(launch, home);

    let start_put = |program: &Path, ca: &CertificateAuthority, with_certificate| {
        let (cert, key) = ca.issue("client", 2);
        let cacert = path_string(&ca.file);
        let cert = path_string(&cert);
        let key = path_string(&key);
        let mut arguments = vec!["--endpoints", url.as_str(), "--dial-timeout=2s", "--cacert", &cacert];
        if with_certificate {
            arguments.extend(["--cert", &cert, "--key", &key]);
        }
        arguments.extend(["put", "a", "b"]);
        Program::start(program, &arguments)
    };
    let put =
        |program: &Path, ca: &CertificateAuthority| start_put(program, ca, true).finish(TIMEOUT).code() == 0;

    for etcd in [OLD, NEW] {
        assert!(put(&etcd.etcdctl(), &first));
    }

    // Both attempts wait for etcdctl's timeout, so they run in parallel.
    let rejected = [start_put(&NEW.etcdctl(), &first, false), start_put(&NEW.etcdctl(), &second, true)];
    for attempt in rejected {
        assert_ne!(attempt.finish(TIMEOUT).code(), 0);
    }
    assert!(server.log().contains("rejected connection on client endpoint"), "{}", server.log());

    install(&second);
    eventually("the new CA is trusted", TIMEOUT, || put(&NEW.etcdctl(), &second).then_some(()));
    assert!(!put(&NEW.etcdctl(), &first));
}

/// Unlike etcd's, the JSON gateway knows the certificate of its own connection, so clients that
/// cannot log in, such as etcd3gw, work too.
#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn certificate_common_name_selects_the_user() {
    for etcd in [OLD, NEW] {
        assert_authenticates_by_common_name(&etcd.etcdctl());
    }
}

fn assert_authenticates_by_common_name(program: &Path) {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(files.path(), "ca");
    let (cert, key) = ca.issue("127.0.0.1", 1);
    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    let url = require_mtls(&mut launch, [&cert, &key, &ca.file]);
    launch.extra_flags.push("--client-cert-auth".to_owned());
    let server = Server::start_as(launch, home);

    let etcdctl = |user: &str, arguments: &[&str]| {
        let (cert, key) = ca.issue(user, 2);
        let cacert = path_string(&ca.file);
        let cert = path_string(&cert);
        let key = path_string(&key);
        let tls_flags = ["--endpoints", &url, "--cacert", &cacert, "--cert", &cert, "--key", &key];
        Program::start(program, &[&tls_flags[..], arguments].concat()).finish(TIMEOUT)
    };
    for setup in [
        "user add root --no-password",
        "user grant-role root root",
        "user add app --no-password",
        "role add app",
        "role grant-permission app readwrite --prefix /app/",
        "user grant-role app app",
        "auth enable",
    ] {
        assert_eq!(etcdctl("root", &setup.split(' ').collect::<Vec<_>>()).code(), 0, "{setup}");
    }

    assert_eq!(etcdctl("root", &["put", "other", "1"]).code(), 0);
    assert_eq!(etcdctl("app", &["put", "/app/a", "1"]).code(), 0);
    for (user, key) in [("app", "other"), ("stranger", "/app/a")] {
        let error = etcdctl(user, &["put", key, "1"]).stderr;
        assert!(error.contains("etcdserver: permission denied"), "{user}: {error}");
    }

    let range =
        |key: &str| post_range(server.launch.client_port, &ca, "app", &format!(r#"{{"key":"{key}"}}"#));
    let granted = range("L2FwcC9h");
    let denied = range("b3RoZXI=");
    assert!(granted.starts_with("HTTP/1.1 200 "), "{granted}");
    assert!(denied.starts_with("HTTP/1.1 403 "), "{denied}");
}

/// Requests a range over HTTPS, with the certificate of a user.
fn post_range(port: u16, ca: &CertificateAuthority, user: &str, body: &str) -> String {
    let request = Request { host: "127.0.0.1", ..Request::post("/v3/kv/range", body) }.to_string();
    send_https(port, ca, Some(ca.issue(user, 3)), &request)
}

/// Sends an HTTP request over TLS and returns the response.
pub fn send_https(
    port: u16,
    ca: &CertificateAuthority,
    pair: Option<(PathBuf, PathBuf)>,
    request: &str,
) -> String {
    let mut stream = connect(port, ca, pair);
    stream.write_all(request.as_bytes()).unwrap();

    let mut response = Vec::new();
    // The server may close the connection without `close_notify`.
    let _ = stream.read_to_end(&mut response);
    String::from_utf8(response).unwrap()
}

fn connect(
    port: u16,
    ca: &CertificateAuthority,
    pair: Option<(PathBuf, PathBuf)>,
) -> StreamOwned<ClientConnection, TcpStream> {
    connect_with(port, client_config(ca, pair))
}

fn client_config(ca: &CertificateAuthority, pair: Option<(PathBuf, PathBuf)>) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&ca.file).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(tenure_tls::crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    Arc::new(match pair {
        Some((cert, key)) => {
            let cert = CertificateDer::from_pem_file(cert);
            let key = PrivateKeyDer::from_pem_file(key);
            config.with_client_auth_cert(vec![cert.unwrap()], key.unwrap()).unwrap()
        }
        None => config.with_no_client_auth(),
    })
}

fn connect_with(port: u16, config: Arc<ClientConfig>) -> StreamOwned<ClientConnection, TcpStream> {
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let connection = ClientConnection::new(config, name).unwrap();
    StreamOwned::new(connection, TcpStream::connect(("127.0.0.1", port)).unwrap())
}

/// A resumed session would let a client in after its certificate has expired.
#[test]
fn sessions_resume_only_without_client_certificates() {
    let files = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(files.path(), "ca");
    let (cert, key) = ca.issue("127.0.0.1", 1);

    for (ca_file, version, expected) in [
        (ca.file.as_path(), "TLS1.3", HandshakeKind::Full),
        (ca.file.as_path(), "TLS1.2", HandshakeKind::Full),
        (Path::new(""), "TLS1.3", HandshakeKind::Resumed),
    ] {
        let home = tempfile::tempdir().unwrap();
        let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
        require_mtls(&mut launch, [&cert, &key, ca_file]);
        launch.extra_flags.push(format!("--tls-max-version={version}"));
        let server = Server::start_as(launch, home);

        let config = client_config(&ca, Some(ca.issue("client", 2)));
        let handshake = || {
            let mut stream = connect_with(server.launch.client_port, config.clone());
            stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").unwrap();
            stream.read_exact(&mut [0]).unwrap();
            stream.conn.handshake_kind().unwrap()
        };
        assert_eq!([handshake(), handshake()], [HandshakeKind::Full, expected], "{version}");
    }
}

#[test]
fn files_that_were_joined_without_a_newline_keep_all_their_sections() {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| CertificateAuthority::new(files.path(), name));
    let join = |name: &str, parts: [&Path; 2]| {
        let [first, second] = parts.map(|part| fs::read_to_string(part).unwrap());
        fs::write(files.path().join(name), format!("{}\u{feff}{second}", first.trim_end())).unwrap();
        files.path().join(name)
    };
    let (cert, key) = old.issue("127.0.0.1", 1);
    let pair = join("pair.pem", [&cert, &key]);
    let crls = join("both.crl", [&old.revoke(&[9]), &new.revoke(&[3])]);

    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    require_mtls(&mut launch, [&pair, &pair, &join("both.crt", [&old.file, &new.file])]);
    launch.extra_flags.push(format!("--client-crl-file={}", crls.display()));
    let server = Server::start_as(launch, home);

    for (issuer, serial, is_accepted) in [(&old, 2, true), (&new, 2, true), (&new, 3, false)] {
        let client = issuer.issue("client", serial);
        assert_eq!(accepts_certificate(server.launch.client_port, &old, client), is_accepted, "{serial}");
    }
}

/// In etcd, a revoked certificate was accepted wherever HTTP had an address of its own.
#[test]
fn revoked_certificate_is_rejected_on_every_listener() {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(files.path(), "ca");
    let (cert, key) = ca.issue("127.0.0.1", 1);
    let valid = ca.issue("127.0.0.1", 2);
    let revoked = ca.issue("127.0.0.1", 3);

    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    require_mtls(&mut launch, [&cert, &key, &ca.file]);
    let http = free_port();
    let metrics = free_port();
    let url = |port: u16| format!("https://127.0.0.1:{port}");
    let peers = url(launch.peer_port);
    let crl = path_string(&ca.revoke(&[3]));
    for (flag, value) in [
        ("--listen-client-http-urls", url(http)),
        ("--listen-metrics-urls", url(metrics)),
        ("--listen-peer-urls", peers.clone()),
        ("--initial-advertise-peer-urls", peers.clone()),
        ("--initial-cluster", format!("default={peers}")),
        ("--peer-cert-file", path_string(&cert)),
        ("--peer-key-file", path_string(&key)),
        ("--peer-trusted-ca-file", path_string(&ca.file)),
        ("--client-crl-file", crl.clone()),
        ("--peer-crl-file", crl),
    ] {
        launch.extra_flags.extend([flag.to_owned(), value]);
    }
    let server = Server::start_as(launch, home);

    for port in [server.launch.client_port, http, metrics, server.launch.peer_port] {
        assert!(accepts_certificate(port, &ca, valid.clone()), "port {port}");
        assert!(!accepts_certificate(port, &ca, revoked.clone()), "port {port}");
    }

    // A later revocation ends the open connections of that certificate, and no other.
    let open = |port, pair| {
        let mut stream = connect(port, &ca, Some(pair));
        stream.sock.set_read_timeout(Some(Duration::from_secs(8))).unwrap();
        stream.write_all(PREFACE).unwrap();
        stream.read_exact(&mut [0; 9]).unwrap();
        stream
    };
    let mut kept = open(server.launch.client_port, ca.issue("127.0.0.1", 4));
    let ended = open(server.launch.client_port, valid.clone());
    ca.revoke(&[2, 3]);

    let error = { ended }.read_to_end(&mut Vec::new()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::UnexpectedEof);
    let ping = [&[0, 0, 8, 6, 0, 0, 0, 0, 0][..], b"12345678"].concat();
    kept.write_all(&ping).unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"12345678") {
        let mut byte = [0];
        kept.read_exact(&mut byte).unwrap();
        received.extend(byte);
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn member_whose_certificate_is_revoked_receives_no_further_entries() {
    let files = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(files.path(), "ca");
    let crl = ca.revoke(&[99]);
    let mut cluster = Cluster::prepared(3, &[]);
    for (serial, member) in (1..).zip(&mut cluster.members) {
        let launch = &mut member.launch;
        let (cert, key) = ca.issue("127.0.0.1", serial);
        let url = launch.peer_url().replace("http:", "https:");
        launch.initial_cluster = launch.initial_cluster.as_ref().map(|list| list.replace("http:", "https:"));
        launch
            .extra_flags
            .extend(["listen", "initial-advertise"].map(|flag| format!("--{flag}-peer-urls={url}")));

        // The revoked member's own host has no such list.
        let files = [("cert", &cert), ("key", &key), ("trusted-ca", &ca.file), ("crl", &crl)];
        let files = &files[..if serial == 3 { 3 } else { 4 }];
        launch
            .extra_flags
            .extend(files.iter().map(|(name, path)| format!("--peer-{name}-file={}", path.display())));
    }
    cluster.start_all();

    ca.revoke(&[3]);
    let revoked = cluster.members[2].launch.client_port;
    eventually("the member is cut off", TIMEOUT, || {
        tenure_harness::get(revoked, "/metrics").1.contains("\netcd_server_has_leader 0").then_some(())
    });
    cluster.members.truncate(2);
    write_through_each_member(&cluster).await;
}

/// Returns whether a server begins to speak HTTP/2 with the owner of a certificate.
pub fn accepts_certificate(port: u16, ca: &CertificateAuthority, pair: (PathBuf, PathBuf)) -> bool {
    let mut stream = connect(port, ca, Some(pair));
    stream.write_all(PREFACE).and_then(|()| stream.read(&mut [0; 9])).is_ok_and(|count| count > 0)
}

/// In etcd, calls through the gateway once had the name in the server's own certificate.
#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn server_certificate_does_not_authenticate_gateway_calls() {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(files.path(), "ca");
    let (cert, key) = ca.issue("127.0.0.1", 1);

    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    let http = launch.endpoint();
    let https = free_port();
    for (flag, value) in [
        ("--listen-client-urls", format!("{http},https://127.0.0.1:{https}")),
        ("--cert-file", path_string(&cert)),
        ("--key-file", path_string(&key)),
    ] {
        launch.extra_flags.extend([flag.to_owned(), value]);
    }
    let server = Server::start_as(launch, home);

    let endpoints = format!("--endpoints={}", server.endpoint());
    for setup in ["user add 127.0.0.1:x", "user add root:x", "user grant-role 127.0.0.1 root", "auth enable"]
    {
        let arguments: Vec<&str> = [endpoints.as_str()].into_iter().chain(setup.split(' ')).collect();
        assert!(succeeds(&NEW.etcdctl(), &arguments), "{setup}");
    }

    let body = r#"{"key":"YQ=="}"#;
    let request = Request { host: "127.0.0.1", ..Request::post("/v3/kv/range", body) }.to_string();
    let response = send_https(https, &ca, None, &request);
    assert!(response.contains("user name is empty"), "{response}");
}

/// Each member writes through the leader, so each has a connection in one direction at least.
pub async fn write_through_each_member(cluster: &Cluster) {
    for endpoint in cluster.endpoints() {
        let mut client = KvClient::connect(endpoint.clone()).await.unwrap();
        let put = PutRequest { key: "a".into(), value: endpoint.into(), ..PutRequest::default() };
        client.put(put).await.unwrap();
    }
}

/// The steps of `docs/operations/security.md`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn cluster_migrates_to_peer_tls_without_downtime() {
    let files = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(files.path(), "ca");
    let (cert, key) = ca.issue("127.0.0.1", 1);
    let mut cluster = Cluster::start(3);
    write_through_each_member(&cluster).await;

    // Listen for peers with and without TLS.
    for member in 0..3 {
        let server = &mut cluster.members[member];
        server.stop();
        let http = server.launch.peer_url();
        let both = format!("{http},{}", http.replace("http:", "https:"));
        for (flag, value) in [
            ("--listen-peer-urls", both),
            ("--peer-cert-file", path_string(&cert)),
            ("--peer-key-file", path_string(&key)),
            ("--peer-trusted-ca-file", path_string(&ca.file)),
        ] {
            server.launch.extra_flags.extend([flag.to_owned(), value]);
        }
        server.restart();
        cluster.wait_until_caught_up(member).await;
        write_through_each_member(&cluster).await;
    }

    // Advertise the TLS addresses.
    let mut client = ClusterClient::connect(cluster.members[0].endpoint()).await.unwrap();
    let members = client.member_list(MemberListRequest::default()).await.unwrap().into_inner().members;
    for member in members {
        let urls = member.peer_urls.iter().map(|url| url.replace("http:", "https:")).collect();
        let update = MemberUpdateRequest { id: member.id, peer_urls: urls };
        client.member_update(update).await.unwrap();
        write_through_each_member(&cluster).await;
    }

    // Stop listening without TLS.
    for member in 0..3 {
        let server = &mut cluster.members[member];
        server.stop();
        let https = server.launch.peer_url().replace("http:", "https:");
        server.launch.extra_flags.extend(["--listen-peer-urls".to_owned(), https]);
        server.restart();
        cluster.wait_until_caught_up(member).await;
        write_through_each_member(&cluster).await;
    }
}
