//! Compares the HTTP gateway with recordings of etcd's. All recorded requests are sent in order to
//! a new member, which must answer like etcd 3.5.1 (and 3.4.23).
//!
//! `alike.rs` defines what differs between any two clusters and is not compared. `differences.md`
//! lists intentional differences with their reasons, and the test also fails if one of them no
//! longer exists.

mod compare;
mod console;
mod hints;
mod holder_protocol;
mod hosts;
mod http;
mod keys;
mod leftovers;
pub mod reference;
mod transcript;
mod users;
mod v2;

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::{SinkExt, StreamExt};
use tenure_harness::Server;
use tenure_harness::http::{Request, send_raw};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use transcript::Exchange;

#[test]
fn gateway_matches_etcd_3_5_recording() {
    let reasons = differences(include_str!("gateway/differences.md"));
    let stale = replay(transcript::parse(include_str!("gateway/etcd-3.5.1.txt")), "/v3/", &reasons);
    assert!(stale.is_empty(), "listed differences that no longer occur: {stale:?}");
}

/// Sends the requests below `/v3beta`, the second prefix that etcd 3.4 serves.
#[test]
fn gateway_matches_etcd_3_4_recording() {
    let mut exchanges = transcript::parse(include_str!("gateway/etcd-3.4.23.txt"));
    for exchange in exchanges.iter_mut().filter(|exchange| exchange.status == 412) {
        exchange.status = 400;
    }

    let version_specific = differences(include_str!("gateway/differences-3.4.23.md"));
    let mut reasons = version_specific.clone();
    reasons.extend(differences(include_str!("gateway/differences.md")));

    let stale = replay(exchanges, "/v3beta/", &reasons);
    let stale: Vec<_> = stale.iter().filter(|title| version_specific.contains_key(*title)).collect();
    assert!(stale.is_empty(), "listed differences that no longer occur: {stale:?}");
}

/// Repeats the recorded requests and compares the responses. Returns the listed differences that
/// did not occur.
fn replay(exchanges: Vec<Exchange>, prefix: &str, reasons: &BTreeMap<String, String>) -> Vec<String> {
    let server = Server::start_configured(|launch| launch.name = "n1".to_owned());
    let port = server.launch.client_port;

    assert!(exchanges.len() > 140, "the transcript is complete");
    let exchanges = transcript::without_users(exchanges);
    let mut mismatches = Vec::new();
    let mut known_differences = Vec::new();

    for exchange in exchanges.iter().filter(|exchange| exchange.status != 0) {
        let mut request = exchange.with_peer_port(server.launch.peer_port);
        request.path = request.path.replacen("/v3/", prefix, 1);

        // Such a response may have fewer lines than etcd's, so it is pointless to wait long for
        // more.
        let is_listed = reasons.contains_key(&exchange.title());
        let timeout = if is_listed { Duration::from_secs(1) } else { http::TIMEOUT };
        let response = http::send_with_timeout(port, &request, exchange.lines.len(), timeout);

        if compare::equivalent(exchange, &response) {
            continue;
        }
        if is_listed {
            known_differences.push(exchange.title());
        } else {
            mismatches.push(format!("{}\n  etcd: {exchange:?}\n  tenure: {response:?}", exchange.title()));
        }
    }

    assert!(mismatches.is_empty(), "{} responses differ:\n{}", mismatches.len(), mismatches.join("\n"));
    reasons.keys().filter(|title| !known_differences.contains(title)).cloned().collect()
}

/// Parses the list of differences into reasons by request. Each entry is a request in backquotes,
/// followed by its reason.
fn differences(text: &str) -> BTreeMap<String, String> {
    let mut reasons = BTreeMap::new();
    for part in text.split("\n- `").skip(1) {
        let (title, reason) = part.split_once("`:").expect("a request in quotes, a colon, a reason");
        reasons.insert(title.to_owned(), reason.trim().to_owned());
    }
    reasons
}

#[test]
fn malformed_requests_return_4xx() {
    let server = Server::start();
    let port = server.launch.client_port;
    let large = format!(r#"{{"key":"{}"}}"#, "A".repeat(4 << 20));
    let deep = format!("{}{}", r#"{"success":[{"request_txn":"#.repeat(10_000), "}]}".repeat(10_000));

    for (path, body) in [
        ("/v3/kv/put", &*large),
        ("/v3/kv/txn", &*deep),
        ("/v3/kv/range", "{"),
        ("/v3/kv/range", "[]"),
        ("/v3/kv/range", "\u{0}"),
        ("/v3/watch", "}"),
        ("/v3/watch", &*large),
        ("/v3/lease/keepalive", r#"{"ID":"x"}"#),
    ] {
        let exchange = Exchange::post(path, body);
        let response = http::send(port, &exchange, 1);
        assert!(
            (400..500).contains(&response.status),
            "{path} {}: {response:?}",
            &body[..body.len().min(60)]
        );
    }

    let health = http::send(port, &Exchange::get("/health"), 1);
    assert_eq!(health.status, 200);
}

#[test]
fn probe_endpoints_check_path_and_method() {
    let server = Server::start();
    let port = server.launch.client_port;
    let get = |path: &str| http::send(port, &Exchange::get(path), 1);

    assert_eq!(get("/readyz?verbose").lines.last().unwrap(), "readyz check passed");
    assert_eq!(get("/livez").lines, ["ok"]);
    assert_eq!(get("/readyz/linearizable_read").status, 200);
    assert_eq!(get("/readyz/nonsense").status, 404);
    assert_eq!(get("/nonsense").status, 404);
    assert_eq!(http::send(port, &Exchange::post("/health", ""), 1).status, 405);
}

/// A web page in an operator's browser can send such requests without a CORS preflight.
#[test]
fn foreign_origins_are_rejected_unless_cors_allows_them() {
    let server = Server::start();
    let port = server.launch.client_port;
    let put = |port: u16, host: &str, origin: &str| {
        let body = r#"{"key":"YQ==","value":"Yg=="}"#;
        let headers = &format!("{origin}Content-Type: text/plain\r\n");
        Request { host, headers, ..Request::post("/v3/kv/put", body) }.send(port)
    };
    let read_key =
        |port: u16| http::send(port, &Exchange::post("/v3/kv/range", r#"{"key":"YQ=="}"#), 1).lines.concat();

    let member_host = format!("127.0.0.1:{port}");
    for (host, origin) in [
        (&*member_host, "Origin: http://evil.example\r\n"),
        (&*member_host, "Origin: null\r\n"),
        ("evil.example", "Origin: http://evil.example\r\n"),
    ] {
        let rejected = put(port, host, origin);
        assert_eq!(rejected.status, 403, "{rejected:?}");
        assert!(rejected.body.contains("--cors"), "{rejected:?}");
        assert_eq!(rejected.header("access-control-allow-origin"), None);
        assert!(!read_key(port).contains("kvs"), "{host} {origin}");
    }

    let headers = "Origin: http://evil.example\r\n";
    let preflight = Request { method: "OPTIONS", headers, ..Request::get("/v3/kv/range") }.send(port);
    assert_eq!(preflight.status, 403, "{preflight:?}");

    // The member's own page is allowed, and so is a program without an `Origin` header, whatever
    // host name it uses.
    assert_eq!(put(port, &member_host, &format!("Origin: http://{member_host}\r\n")).status, 200);
    assert_eq!(put(port, "any.name", "").status, 200);
    assert!(read_key(port).contains("kvs"));

    let permissive = Server::start_with(&["--cors=*"]);
    let response = put(permissive.launch.client_port, "any.name", "Origin: http://evil.example\r\n");
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(response.header("access-control-allow-origin"), Some("*"));
}

#[test]
fn flags_restrict_origins_hosts_and_gateway() {
    let server = Server::start_with(&[
        "--cors=https://app.example.com",
        "--host-whitelist=here",
        "--enable-grpc-gateway=false",
    ]);
    let port = server.launch.client_port;

    let allowed = |origin: &str| {
        let headers = &format!("Origin: {origin}\r\n");
        let response = Request { headers, ..Request::get("/version") }.send(port);
        let has_cors_header = response.header("access-control-allow-origin") == Some(origin);
        assert_eq!(response.status == 200, has_cors_header, "{response:?}");
        has_cors_header
    };

    assert!(allowed("https://app.example.com"));
    assert!(!allowed("https://elsewhere.example.com"));
    assert_eq!(http::send(port, &Exchange::post("/v3/kv/range", "{}"), 1).status, 404);
    assert_eq!(http::send(port, &Exchange::get("/health"), 1).status, 200);
    let response = send_raw(port, "GET /version HTTP/1.0\r\nHost: rebound.example.com\r\n\r\n");
    assert_eq!(response.status, 421, "{response:?}");
}

#[test]
fn unknown_fields_are_reported_or_rejected_in_strict_mode() {
    let server = Server::start();
    let port = server.launch.client_port;
    let post =
        |path: &str, headers: &str, body: &str| Request { headers, ..Request::post(path, body) }.send(port);

    let body = r#"{"locks":[{"name":"a"}],"owner_id":"x","wait_msec":0}"#;
    let rejected = post("/v1/locks/acquire", "", body);
    assert_eq!(rejected.status, 400, "{rejected:?}");
    assert!(rejected.body.contains("wait_msec (did you mean wait_ms?)"), "{rejected:?}");

    let response = post("/v1/locks/inspect", "Prefer: handling=lenient\r\n", r#"{"name":"a","later":1}"#);
    assert_eq!(
        (response.status, response.header("tenure-unknown-fields")),
        (200, Some("later")),
        "{response:?}"
    );

    // The unknown field is ignored, and the response names it.
    let response = post("/v3/kv/put", "", r#"{"key":"YQ==","vaule":"Yg=="}"#);
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(response.header("tenure-unknown-fields"), Some("vaule (did you mean value?)"));

    let response = post("/v3/kv/put", "Prefer: handling=strict\r\n", r#"{"key":"YQ==","value":"Yg=="}"#);
    assert_eq!((response.status, response.header("tenure-unknown-fields")), (200, None), "{response:?}");
}

type Socket = tokio_tungstenite::WebSocketStream<tokio::net::TcpStream>;

async fn next(socket: &mut Socket) -> String {
    match tokio::time::timeout(http::TIMEOUT, socket.next()).await.unwrap() {
        Some(Ok(Message::Text(text))) => text.to_string(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn websockets_carry_streams_and_unary_calls() {
    let server = Server::start();
    let port = server.launch.client_port;
    let open = async |path: &str, origin: Option<&str>| {
        let mut request = format!("ws://127.0.0.1:{port}{path}").into_client_request().unwrap();
        if let Some(origin) = origin {
            request.headers_mut().insert("origin", origin.parse().unwrap());
        }
        let connection = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        tokio_tungstenite::client_async(request, connection).await.map(|(socket, _)| socket)
    };

    let mut watch = open("/v3/watch", Some(&format!("http://127.0.0.1:{port}"))).await.unwrap();
    watch.send(Message::text(r#"{"create_request":{"key":"YQ=="}}"#)).await.unwrap();
    assert!(next(&mut watch).await.contains(r#""created":true"#));

    // A second request on the same stream.
    watch.send(Message::text(r#"{"create_request":{"key":"Yg=="}}"#)).await.unwrap();
    assert!(next(&mut watch).await.contains(r#""created":true"#));

    // A unary call over a WebSocket.
    let mut put = open("/v3/kv/put", None).await.unwrap();
    put.send(Message::text(r#"{"key":"Yg==","value":"Yw=="}"#)).await.unwrap();
    let response = next(&mut put).await;
    assert!(response.contains(r#""revision""#), "{response}");
    assert_matches!(put.next().await, Some(Ok(Message::Close(_))) | None);
    assert!(next(&mut watch).await.contains(r#""events""#));
    watch.close(None).await.unwrap();

    let mut put = open("/v3/kv/put", None).await.unwrap();
    put.send(Message::text("{}")).await.unwrap();
    let error: serde_json::Value = serde_json::from_str(&next(&mut put).await).unwrap();
    assert_eq!([&error["tenure-retry"], &error["tenure-executed"]], ["never", "no"]);

    let error = open("/v3/watch", Some("http://evil.example")).await.unwrap_err().to_string();
    assert!(error.contains("403"), "{error}");
    assert!(open("/v3/nothing", None).await.unwrap_err().to_string().contains("404"));
}
