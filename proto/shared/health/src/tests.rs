//! Tests the syntax of checks, and probes against scripted servers.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tenure_proto::tenure::v1::health_check::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

const TIMEOUT: Duration = Duration::from_mins(1);

async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

async fn probe_loopback(check: &HealthCheck, port: u16) -> Verdict {
    probe(check, "127.0.0.1", port, TIMEOUT, |_| true).await
}

/// Returns the verdict on a server that gives this response, and the request that it received.
async fn exchange(check: &HealthCheck, response: &str) -> (Verdict, String) {
    let (listener, port) = listen().await;
    let server = async {
        let (mut connection, _) = listener.accept().await.unwrap();
        let mut request = [0; 1_024];
        let length = connection.read(&mut request).await.unwrap();
        connection.write_all(response.as_bytes()).await.unwrap();
        String::from_utf8(request[..length].to_vec()).unwrap().replace(&port.to_string(), "PORT")
    };
    tokio::join!(probe_loopback(check, port), server)
}

#[test]
fn check_syntax_round_trips() {
    let short = ["http:/healthz?full=1", "https:/healthz", "tcp", "grpc", "grpc:a.B"];
    let urls = ["http://[::1]:81/a?b", "https://db.example:8443/", "tcp://db:5432", "grpc://db:9000/a.B"];
    for text in short.into_iter().chain(urls) {
        assert_eq!(format_probe(&parse(text).unwrap()), text);
    }
    assert_eq!(format_probe(&parse("HTTPS://db.example").unwrap()), "https://db.example:443/");

    let invalid_urls =
        ["http://", "http://:80/", "http://a:65536/", "http://u:p@a/", "tcp://a", "ftp://a:1/"];
    for invalid in ["", "http", "http:healthz", "tcp:80", "ping"].into_iter().chain(invalid_urls) {
        assert!(parse(invalid).is_err(), "{invalid}");
    }
}

#[tokio::test]
async fn http_status_determines_health_without_redirects() {
    let check = parse("http:/healthz?token=secret").unwrap();
    let verdict = async |response: &str| exchange(&check, response).await.0;

    let many_headers = format!("HTTP/1.1 200 OK\r\n{}\r\n", "x: y\r\n".repeat(100));
    for passing in
        ["HTTP/1.1 204 No Content\r\n\r\n", "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.0 200\n\n", &many_headers]
    {
        assert_eq!(verdict(passing).await, Verdict::PASSING);
    }

    let busy = verdict("HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n").await;
    assert_eq!(busy.health, Health::Warning);

    let moved = verdict("HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1:1/\r\n\r\n").await;
    assert_eq!(moved, Verdict::critical("GET /healthz: 302 Found"));

    for (invalid, reason) in [
        ("", "without a response"),
        ("SSH-2.0-x\r\n", "invalid HTTP response"),
        ("HTTP/1.1 099 x\r\n\r\n", "invalid HTTP response"),
        ("HTTP/1.1 200 OK\r\n", "within its headers"),
    ] {
        let verdict = verdict(invalid).await;
        assert!(verdict.health == Health::Critical && verdict.reason.contains(reason), "{verdict:?}");
    }
}

#[tokio::test]
async fn failure_has_only_the_status_in_its_reason_and_the_body_in_its_detail() {
    let check = parse("http:/ready?key=sesame").unwrap();
    let long = format!("\r\n{}", "é".repeat(5_000));
    let shortened = "é".repeat(200);

    for (rest, detail) in [
        ("\r\n db:\r\n\t\x1bdown\n", "db: down"),
        ("Transfer-Encoding: chunked\r\n\r\n4\r\ndb: \r\n4\r\ndown\r\n0\r\n\r\n", "db: down"),
        ("Transfer-Encoding: chunked\r\n\r\nffffffffffffffff\r\ncut", "cut"),
        ("\r\nPK\0\0", ""),
        (&long, &shortened),
    ] {
        let (verdict, _) = exchange(&check, &format!("HTTP/1.1 103 X\r\n\r\nHTTP/1.1 503 X\r\n{rest}")).await;
        let expected = Verdict::critical("GET /ready: 503 Service Unavailable");
        assert_eq!(verdict, Verdict { detail: detail.to_owned(), ..expected });
    }
}

#[test]
fn path_that_cannot_be_sent_is_refused_when_it_is_given() {
    for text in ["http:/a?q=\"x\"", "http:/a?q=<", "http:/a`b", "http:/a b", "http:/é"] {
        assert!(parse(text).unwrap_err().contains("percent-encoded"), "{text}");
    }
    assert!(parse("http:/a%20b?q=%22x%22&f={x}").is_ok());
}

#[tokio::test]
async fn request_has_the_server_name_and_headers_of_the_check() {
    let mut check = HealthCheck { server_name: "db.example".into(), ..parse("http:/healthz").unwrap() };
    check.headers = [("User-Agent".into(), "probe".into()), ("X-Token".into(), "a b".into())].into();

    let (_, request) = exchange(&check, "HTTP/1.1 200 OK\r\n\r\n").await;
    let headers = "Host: db.example:PORT\r\nUser-Agent: probe\r\nX-Token: a b\r\nConnection: close";
    assert_eq!(request, format!("GET /healthz HTTP/1.1\r\n{headers}\r\n\r\n"));
}

#[tokio::test]
async fn body_that_never_ends_does_not_fail_the_check() {
    let (listener, port) = listen().await;
    let server = async {
        let (mut connection, _) = listener.accept().await.unwrap();
        connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n").await.unwrap();
        connection
    };

    let check = parse("http:/").unwrap();
    let (verdict, _connection) = tokio::join!(probe_loopback(&check, port), server);
    assert_eq!(verdict, Verdict::PASSING);
}

#[tokio::test]
async fn closed_port_is_critical_for_every_check_type() {
    let (listener, port) = listen().await;
    assert_eq!(probe_loopback(&parse("tcp").unwrap(), port).await, Verdict::PASSING);

    drop(listener);
    for text in ["tcp", "http:/", "https:/", "grpc"] {
        let verdict = probe_loopback(&parse(text).unwrap(), port).await;
        assert_eq!(verdict, Verdict::critical("Connection refused"), "{text}");
    }
}

#[tokio::test]
async fn check_url_cannot_bypass_the_allowed_networks() {
    let (_listener, port) = listen().await;
    let check = parse(&format!("tcp://127.0.0.1:{port}")).unwrap();

    // The URL's address would accept, but only the instance's host is ever contacted.
    let verdict = probe(&check, "127.0.0.2", 1, TIMEOUT, |ip| ip == IpAddr::from([127, 0, 0, 1])).await;
    assert_eq!(verdict.reason, "health checks of 127.0.0.2 are not allowed; see --check-networks");
}

/// Starts an HTTPS server that responds with status 200, and returns its port.
async fn serve_https(certificate: &CertificateDer<'static>, key: &KeyPair) -> u16 {
    let provider = Arc::new(tenure_tls::crypto_provider());
    let builder =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let config = builder.with_no_client_auth().with_single_cert(vec![certificate.clone()], key).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));

    let (listener, port) = listen().await;
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(connection).await else { continue };
            // A check that refuses the certificate hangs up without a request.
            let Ok(1..) = stream.read(&mut [0; 1_024]).await else { continue };
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        }
    });
    port
}

#[tokio::test]
async fn https_verifies_the_issuer_and_the_name() {
    let mut ca_params = CertificateParams::new(["ca.example".to_owned()]).unwrap();
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(ca_params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate =
        CertificateParams::new(["db.example".to_owned()]).unwrap().signed_by(&key, &ca).unwrap();
    let port = serve_https(certificate.der(), &key).await;

    let check = |name: &str, ca_pem: &str, skip_verify| HealthCheck {
        server_name: name.into(),
        tls: Some(Tls { ca_pem: ca_pem.into(), skip_verify }),
        ..parse("https:/").unwrap()
    };
    assert_eq!(probe_loopback(&check("db.example", &ca.pem(), false), port).await, Verdict::PASSING);
    assert_eq!(probe_loopback(&check("", "", true), port).await, Verdict::PASSING);

    let unknown = probe_loopback(&check("db.example", "", false), port).await;
    assert!(unknown.reason.contains("UnknownIssuer"), "{unknown:?}");
    let mut misnamed = check("web.example", &ca.pem(), false);
    let verdict = probe_loopback(&misnamed, port).await;
    assert!(verdict.reason.contains("not valid for name"), "{verdict:?}");

    misnamed.headers.insert("Host".into(), "db.example:443".into());
    assert_eq!(probe_loopback(&misnamed, port).await, Verdict::PASSING);

    let self_signed_port = serve_https(ca.der(), ca.key()).await;
    assert_eq!(
        probe_loopback(&check("ca.example", &ca.pem(), false), self_signed_port).await,
        Verdict::PASSING
    );
}

#[tokio::test]
async fn https_accepts_an_unusual_expired_certificate_only_if_listed_or_insecure() {
    // webpki cannot parse a certificate with an unknown critical extension, nor one of version 1.
    let mut extension = rcgen::CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
    extension.set_criticality(true);
    let mut params = CertificateParams::new(["db.example".to_owned()]).unwrap();
    params.custom_extensions.push(extension);
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let port = serve_https(certificate.der(), &key).await;

    for (name, ca_pem, skip_verify, expected) in [
        ("web.example", String::new(), true, Health::Passing),
        ("db.example", certificate.pem(), false, Health::Passing),
        ("web.example", certificate.pem(), false, Health::Critical),
        ("db.example", String::new(), false, Health::Critical),
    ] {
        let tls = Some(Tls { ca_pem, skip_verify });
        let check = HealthCheck { server_name: name.into(), tls, ..parse("https:/").unwrap() };
        assert_eq!(probe_loopback(&check, port).await.health, expected, "{check:?}");
    }
}

#[test]
fn runtime_stops_during_a_lookup() {
    let (finish, finished) = std::sync::mpsc::sync_channel::<()>(1);
    let (start, started) = tokio::sync::oneshot::channel();
    let (report, outcome) = std::sync::mpsc::sync_channel(1);
    let lookup = move || {
        start.send(()).unwrap();
        report.send(finished.recv_timeout(Duration::from_mins(1))).unwrap();
    };

    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.spawn(tenure_nss::lookups::run(lookup));
    runtime.block_on(started).unwrap();
    drop(runtime);

    let _ = finish.send(());
    assert_eq!(outcome.recv().unwrap(), Ok(()), "the runtime has waited for the lookup");
}
