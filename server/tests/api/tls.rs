//! TLS as operators use it: etcdctl at a port that requires certificates, authorities that are
//! replaced, and a cluster whose members change to TLS one by one.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::http::Request;
use tenure_harness::{Authority, Cluster, Launch, NEW, OLD, Program, Server, eventually, free_port};
use tenure_proto::etcdserverpb::{MemberListRequest, MemberUpdateRequest, PutRequest};

const BOUND: Duration = Duration::from_secs(30);

fn text(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}

/// Lets a server require certificates of its clients. Returns its URL.
fn use_tls(launch: &mut Launch, [cert, key, authorities]: [&Path; 3]) -> String {
    let url = launch.endpoint().replace("http:", "https:");
    for (flag, value) in [
        ("--listen-client-urls", url.clone()),
        ("--advertise-client-urls", url.clone()),
        ("--cert-file", text(cert)),
        ("--key-file", text(key)),
        ("--trusted-ca-file", text(authorities)),
    ] {
        launch.extra.extend([flag.to_owned(), value]);
    }
    url
}

/// Runs a program and returns whether it succeeded.
fn succeeds(program: &Path, arguments: &[&str]) -> bool {
    Program::start(program, arguments).finish(BOUND).code() == 0
}

#[test]
fn etcdctl_needs_a_certificate_and_notices_new_authorities() {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let first = Authority::new(files.path(), "first");
    let second = Authority::new(files.path(), "second");
    // The files that the server reads, which are replaced later.
    let [cert, key, authorities] = ["server.crt", "server.key", "ca.pem"].map(|name| files.path().join(name));
    let install = |authority: &Authority| {
        let pair = authority.pair("127.0.0.1", 1);
        fs::copy(&authority.file, &authorities).unwrap();
        fs::copy(pair.0, &cert).unwrap();
        fs::copy(pair.1, &key).unwrap();
    };
    install(&first);
    let mut launch = Launch::alone(Launch::program_under_test(), home.path());
    let url = use_tls(&mut launch, [&cert, &key, &authorities]);
    let server = Server::start_as(launch, home);

    let put = |program: &Path, authority: &Authority, with_certificate| {
        let (cert, key) = authority.pair("client", 2);
        let cacert = text(&authority.file);
        let cert = text(&cert);
        let key = text(&key);
        let mut arguments = vec!["--endpoints", url.as_str(), "--dial-timeout=2s", "--cacert", &cacert];
        if with_certificate {
            arguments.extend(["--cert", &cert, "--key", &key]);
        }
        arguments.extend(["put", "a", "b"]);
        succeeds(program, &arguments)
    };
    for etcd in [OLD, NEW] {
        assert!(put(&etcd.etcdctl(), &first, true));
    }
    assert!(!put(&NEW.etcdctl(), &first, false));
    assert!(!put(&NEW.etcdctl(), &second, true));
    assert!(server.log().contains("rejected connection on client endpoint"), "{}", server.log());

    install(&second);
    eventually("the new authority counts", BOUND, || put(&NEW.etcdctl(), &second, true).then_some(()));
    assert!(!put(&NEW.etcdctl(), &first, true));
}

/// Unlike etcd's, the JSON gateway knows the certificate of its own connection, so clients that
/// cannot log in, such as etcd3gw, work too.
#[test]
fn a_certificate_names_its_user() {
    for etcd in [OLD, NEW] {
        grants_by_common_name(&etcd.etcdctl());
    }
}

fn grants_by_common_name(program: &Path) {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let authority = Authority::new(files.path(), "ca");
    let (cert, key) = authority.pair("127.0.0.1", 1);
    let mut launch = Launch::alone(Launch::program_under_test(), home.path());
    let url = use_tls(&mut launch, [&cert, &key, &authority.file]);
    launch.extra.push("--client-cert-auth".to_owned());
    let server = Server::start_as(launch, home);
    let etcdctl = |user: &str, arguments: &[&str]| {
        let (cert, key) = authority.pair(user, 2);
        let cacert = text(&authority.file);
        let cert = text(&cert);
        let key = text(&key);
        let all = ["--endpoints", &url, "--cacert", &cacert, "--cert", &cert, "--key", &key];
        succeeds(program, &[&all[..], arguments].concat())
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
        assert!(etcdctl("root", &setup.split(' ').collect::<Vec<_>>()), "{setup}");
    }
    assert!(etcdctl("root", &["put", "other", "1"]));
    assert!(etcdctl("app", &["put", "/app/a", "1"]));
    assert!(!etcdctl("app", &["put", "other", "1"]));
    assert!(!etcdctl("stranger", &["put", "/app/a", "1"]));
    let range =
        |key: &str| post(server.launch.client_port, &authority, "app", &format!(r#"{{"key":"{key}"}}"#));
    let granted = range("L2FwcC9h");
    let refused = range("b3RoZXI=");
    assert!(granted.starts_with("HTTP/1.1 200 "), "{granted}");
    assert!(refused.starts_with("HTTP/1.1 403 "), "{refused}");
}

/// Asks for a range over HTTPS, with the certificate of a user.
fn post(port: u16, authority: &Authority, user: &str, body: &str) -> String {
    let request = Request { host: "127.0.0.1", ..Request::post("/v3/kv/range", body) }.to_string();
    ask(port, authority, Some(authority.pair(user, 3)), &request)
}

/// Sends an HTTP request over TLS and returns the response.
fn ask(port: u16, authority: &Authority, pair: Option<(PathBuf, PathBuf)>, request: &str) -> String {
    let mut stream = connect(port, authority, pair);
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = Vec::new();
    // The server may close the connection without a farewell.
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8(answer).unwrap()
}

fn connect(
    port: u16,
    authority: &Authority,
    pair: Option<(PathBuf, PathBuf)>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&authority.file).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match pair {
        Some((cert, key)) => {
            let cert = CertificateDer::from_pem_file(cert);
            let key = PrivateKeyDer::from_pem_file(key);
            config.with_client_auth_cert(vec![cert.unwrap()], key.unwrap()).unwrap()
        }
        None => config.with_no_client_auth(),
    };
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let connection = ClientConnection::new(Arc::new(config), name).unwrap();
    StreamOwned::new(connection, TcpStream::connect(("127.0.0.1", port)).unwrap())
}

/// In etcd, a revoked certificate was accepted wherever HTTP had an address of its own.
#[test]
fn a_revoked_certificate_is_refused_at_every_address() {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let authority = Authority::new(files.path(), "ca");
    let (cert, key) = authority.pair("127.0.0.1", 1);
    let good = authority.pair("127.0.0.1", 2);
    let revoked = authority.pair("127.0.0.1", 3);
    let mut launch = Launch::alone(Launch::program_under_test(), home.path());
    use_tls(&mut launch, [&cert, &key, &authority.file]);
    let http = free_port();
    let metrics = free_port();
    let url = |port: u16| format!("https://127.0.0.1:{port}");
    let peers = url(launch.peer_port);
    let list = text(&authority.revoke(&[3]));
    for (flag, value) in [
        ("--listen-client-http-urls", url(http)),
        ("--listen-metrics-urls", url(metrics)),
        ("--listen-peer-urls", peers.clone()),
        ("--initial-advertise-peer-urls", peers.clone()),
        ("--initial-cluster", format!("default={peers}")),
        ("--peer-cert-file", text(&cert)),
        ("--peer-key-file", text(&key)),
        ("--peer-trusted-ca-file", text(&authority.file)),
        ("--client-crl-file", list.clone()),
        ("--peer-crl-file", list),
    ] {
        launch.extra.extend([flag.to_owned(), value]);
    }
    let server = Server::start_as(launch, home);
    for port in [server.launch.client_port, http, metrics, server.launch.peer_port] {
        assert!(greets(port, &authority, good.clone()), "port {port}");
        assert!(!greets(port, &authority, revoked.clone()), "port {port}");
    }
}

/// Returns whether a server begins to speak HTTP/2 with the owner of a certificate.
fn greets(port: u16, authority: &Authority, pair: (PathBuf, PathBuf)) -> bool {
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let hello = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &settings[..]].concat();
    let mut stream = connect(port, authority, Some(pair));
    stream.write_all(&hello).and_then(|()| stream.read(&mut [0; 9])).is_ok_and(|count| count > 0)
}

/// In etcd, calls through the gateway once had the name in the server's own certificate.
#[test]
fn the_servers_certificate_names_no_caller() {
    let home = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let authority = Authority::new(files.path(), "ca");
    let (cert, key) = authority.pair("127.0.0.1", 1);
    let mut launch = Launch::alone(Launch::program_under_test(), home.path());
    let http = launch.endpoint();
    let https = free_port();
    for (flag, value) in [
        ("--listen-client-urls", format!("{http},https://127.0.0.1:{https}")),
        ("--cert-file", text(&cert)),
        ("--key-file", text(&key)),
    ] {
        launch.extra.extend([flag.to_owned(), value]);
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
    let answer = ask(https, &authority, None, &request);
    assert!(answer.contains("user name is empty"), "{answer}");
}

/// Each member writes through the leader, so each has a connection in one direction at least.
async fn all_write(cluster: &Cluster) {
    for endpoint in cluster.endpoints() {
        let mut client = KvClient::connect(endpoint.clone()).await.unwrap();
        let put = PutRequest { key: "a".into(), value: endpoint.into(), ..PutRequest::default() };
        client.put(put).await.unwrap();
    }
}

/// The steps of `docs/tls.md`.
#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_changes_to_tls_member_by_member() {
    let files = tempfile::tempdir().unwrap();
    let authority = Authority::new(files.path(), "ca");
    let (cert, key) = authority.pair("127.0.0.1", 1);
    let mut cluster = Cluster::start(3);
    all_write(&cluster).await;
    for member in 0..3 {
        let server = &mut cluster.members[member];
        server.stop();
        let http = server.launch.peer_url();
        let both = format!("{http},{}", http.replace("http:", "https:"));
        for (flag, value) in [
            ("--listen-peer-urls", both),
            ("--peer-cert-file", text(&cert)),
            ("--peer-key-file", text(&key)),
            ("--peer-trusted-ca-file", text(&authority.file)),
        ] {
            server.launch.extra.extend([flag.to_owned(), value]);
        }
        server.restart();
        cluster.caught_up(member).await;
        all_write(&cluster).await;
    }
    let mut client = ClusterClient::connect(cluster.members[0].endpoint()).await.unwrap();
    let members = client.member_list(MemberListRequest::default()).await.unwrap().into_inner().members;
    for member in members {
        let urls = member.peer_urls.iter().map(|url| url.replace("http:", "https:")).collect();
        let update = MemberUpdateRequest { id: member.id, peer_urls: urls };
        client.member_update(update).await.unwrap();
        all_write(&cluster).await;
    }
    for member in 0..3 {
        let server = &mut cluster.members[member];
        server.stop();
        let https = server.launch.peer_url().replace("http:", "https:");
        server.launch.extra.extend(["--listen-peer-urls".to_owned(), https]);
        server.restart();
        cluster.caught_up(member).await;
        all_write(&cluster).await;
    }
}
