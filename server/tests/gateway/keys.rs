//! Tests single keys over plain HTTP, as curl uses them.

use std::sync::mpsc;
use std::thread;

use tenure_harness::Server;
use tenure_harness::http::{Request, send_raw};

/// The parts of a response that callers use.
#[derive(Debug, PartialEq)]
struct KeyResponse {
    status: u16,
    etag: Option<String>,
    body: String,
}

fn send(port: u16, method: &str, path: &str, headers: &str, body: &str) -> KeyResponse {
    send_with_host(port, "127.0.0.1", method, path, headers, body)
}

fn send_with_host(port: u16, host: &str, method: &str, path: &str, headers: &str, body: &str) -> KeyResponse {
    let response = Request { method, path, host, headers, body }.send(port);
    KeyResponse {
        status: response.status,
        etag: response.header("etag").map(str::to_owned),
        body: response.body,
    }
}

#[test]
fn key_supports_conditional_get_put_and_delete() {
    let server = Server::start();
    let port = server.launch.client_port;
    let path = "/v1/keys/config/colour%20of%20the%20door";
    assert_eq!(send(port, "GET", path, "", "").status, 404);

    let written = send(port, "PUT", path, "", "blue\n");
    assert_eq!((written.status, written.body.as_str()), (204, ""));
    let read = send(port, "GET", path, "", "");
    assert_eq!((read.status, read.body.as_str(), &read.etag), (200, "blue\n", &written.etag));
    assert_eq!(send(port, "HEAD", path, "", "").etag, written.etag);

    let etag = written.etag.unwrap();
    assert_eq!(send(port, "GET", path, &format!("If-None-Match: {etag}\r\n"), "").status, 304);
    assert_eq!(send(port, "PUT", path, "If-None-Match: *\r\n", "red").status, 412, "it exists");
    let changed = send(port, "PUT", path, &format!("If-Match: {etag}\r\n"), "green");
    assert_eq!(changed.status, 204);
    let stale = send(port, "PUT", path, &format!("If-Match: {etag}\r\n"), "red");
    assert_eq!((stale.status, stale.etag), (412, changed.etag), "the response has the current revision");
    assert_eq!(send(port, "GET", path, "", "").body, "green");

    assert_eq!(send(port, "DELETE", path, &format!("If-Match: {etag}\r\n"), "").status, 412);
    assert_eq!(send(port, "DELETE", path, "", "").status, 204);
    assert_eq!(send(port, "DELETE", path, "", "").status, 404);
}

#[test]
fn oversized_put_returns_413_with_the_limit() {
    let server = Server::start();
    let port = server.launch.client_port;

    let response = send(port, "PUT", "/v1/keys/large", "", &"x".repeat(20 << 20));
    assert_eq!(response.status, 413);
    assert!(response.body.contains("--max-request-bytes"), "{}", response.body);

    // This client waits for `100 Continue` before it sends the body.
    let request = "PUT /v1/keys/large HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nExpect: 100-continue\r\nContent-Length: 9000000\r\n\r\n";
    assert_eq!(send_raw(port, request).status, 413);
    assert_eq!(send(port, "GET", "/v1/keys/large", "", "").status, 404);
}

#[test]
fn long_poll_returns_on_change_and_on_expiry() {
    let server = Server::start();
    let port = server.launch.client_port;
    let first_etag = send(port, "PUT", "/v1/keys/colour", "", "blue").etag.unwrap();

    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        let headers = format!("If-None-Match: {first_etag}\r\n");
        scope.spawn(move || sender.send(send(port, "GET", "/v1/keys/colour?wait=1m", &headers, "")).unwrap());
        // Keep writing until the reader has seen one of the changes.
        let response = loop {
            send(port, "PUT", "/v1/keys/colour?ttl=5s", "", "red");
            if let Ok(response) = receiver.recv_timeout(std::time::Duration::from_millis(20)) {
                break response;
            }
        };
        assert_eq!((response.status, response.body.as_str()), (200, "red"));
    });

    let last_etag = send(port, "GET", "/v1/keys/colour", "", "").etag.unwrap();
    let expired =
        send(port, "GET", "/v1/keys/colour?wait=1m", &format!("If-None-Match: {last_etag}\r\n"), "");
    assert_eq!(expired.status, 404);
    assert_eq!(send(port, "GET", "/v1/keys/colour?wait=10ms", "", "").status, 404);
}

#[test]
fn foreign_origins_and_hosts_cannot_access_keys() {
    let server = Server::start();
    let port = server.launch.client_port;
    send(port, "PUT", "/v1/keys/secret", "", "hidden");

    // DNS rebinding: a foreign name resolves to this machine.
    let rebound = send_with_host(port, "evil.example", "GET", "/v1/keys/secret", "", "");
    assert_eq!(rebound.status, 421);
    assert!(!rebound.body.contains("hidden") && rebound.body.contains("--host-whitelist"), "{rebound:?}");
    assert_eq!(send_with_host(port, "localhost:2379", "GET", "/v1/keys/secret", "", "").status, 200);

    for method in ["GET", "PUT", "DELETE"] {
        let foreign = send(port, method, "/v1/keys/secret", "Origin: http://evil.example\r\n", "x");
        assert_eq!(foreign.status, 403, "{method}");
    }

    assert_eq!(send(port, "PATCH", "/v1/keys/secret", "", "").status, 405);
    assert_eq!(send(port, "GET", "/v1/keys/secret?ttl=1s", "", "").status, 400);
}
