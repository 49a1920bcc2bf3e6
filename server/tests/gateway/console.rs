//! Tests what the server does for the web console. `.ci/steps/console.sh` tests the console itself
//! in a browser.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_harness::http::Request;
use tenure_harness::{Cluster, Server};

fn send(port: u16, method: &str, path: &str, headers: &str, body: &str) -> (String, String) {
    let response = Request { method, path, host: "127.0.0.1", headers, body }.send(port);
    (response.head.to_ascii_lowercase(), response.body)
}

fn settings(port: u16) -> Value {
    serde_json::from_str(&send(port, "GET", "/ui/settings", "", "").1).unwrap()
}

/// Repeats a request until its JSON response meets the condition, and returns that response.
fn poll(port: u16, path: &str, mut condition: impl FnMut(&Value) -> bool) -> Value {
    let deadline = Instant::now() + Duration::from_mins(1);
    loop {
        let response = serde_json::from_str(&send(port, "GET", path, "", "").1).unwrap();
        if condition(&response) {
            return response;
        }
        assert!(Instant::now() < deadline, "{path}: {response}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn console_is_served_with_csp_and_etag() {
    let server = Server::start();
    let port = server.launch.client_port;

    let (head, page) = send(port, "GET", "/ui/", "", "");
    assert!(head.contains(" 200 ") && page.contains("start.js"), "{head}");
    let policy = head.lines().find(|line| line.starts_with("content-security-policy: ")).unwrap();
    assert!(policy.contains("default-src 'none'") && policy.contains(&server.endpoint()), "{policy}");

    let etag = head.lines().find_map(|line| line.strip_prefix("etag: ")).unwrap();
    let cached = send(port, "GET", "/ui/main.js", &format!("If-None-Match: {etag}\r\n"), "");
    assert!(cached.0.contains(" 304 ") && cached.1.is_empty(), "{cached:?}");
    assert!(send(port, "GET", "/ui/nothing.js", "", "").0.contains(" 404 "));

    // A relative location keeps the path prefix of a proxy.
    for (path, headers) in [("/", "Accept: text/html,*/*\r\n"), ("/ui", "")] {
        let redirect = send(port, "GET", path, headers, "");
        assert!(redirect.0.contains(" 302 ") && redirect.0.contains("location: ui/"), "{redirect:?}");
    }
    assert!(send(port, "GET", "/", "Accept: */*\r\n", "").0.contains(" 404 "), "as etcd");
    assert_eq!(Request { host: "evil.example", ..Request::get("/ui/") }.send(port).status, 421);
}

#[test]
fn console_actions_require_auth_or_full_mode() {
    let start_with = |flag| Server::start_with(&[flag]);

    assert_eq!(settings(start_with("--console=read").launch.client_port)["actions"], json!(false));
    assert_eq!(settings(start_with("--console=full").launch.client_port)["actions"], json!(true));
    let off = start_with("--console=off");
    assert!(send(off.launch.client_port, "GET", "/ui/", "", "").0.contains(" 404 "));

    let server = Server::start();
    let port = server.launch.client_port;
    assert_eq!(settings(port)["actions"], json!(false), "authentication is disabled");

    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "secret" })),
        ("role/add", json!({ "name": "root" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
    ] {
        let (head, _) = send(port, "POST", &format!("/v3/auth/{path}"), "", &body.to_string());
        assert!(head.contains(" 200 "), "{path}");
    }
    assert_eq!(settings(port)["actions"], json!(true));
    assert_eq!(settings(port)["caller"], json!({ "refusal": "Authentication is enabled." }));
}

#[test]
fn times_endpoint_reports_when_new_revisions_were_written() {
    let server = Server::start();
    let port = server.launch.client_port;
    let put = || {
        let response = send(port, "POST", "/v3/kv/put", "", r#"{"key":"Zm9v"}"#).1;
        let response: Value = serde_json::from_str(&response).unwrap();
        response["header"]["revision"].as_str().unwrap().to_owned()
    };
    let time_of = |revision: &str| send(port, "POST", "/ui/times", "", &format!("[{revision}]")).1;

    // A busy machine can delay the observation of one write so much that its time stays unknown.
    let mut revisions = Vec::new();
    poll(port, "/ui/activity", |_| {
        revisions.push(put());
        revisions.iter().any(|revision| time_of(revision) != "[0]")
    });
    assert_eq!(time_of("1, 1000000"), "[0,0]", "before the start, and in the future");

    for malformed in ["", "{}", r#"["x"]"#, &" ".repeat(20_000)] {
        assert!(send(port, "POST", "/ui/times", "", malformed).0.contains(" 400 "));
    }
}

#[test]
fn cors_allows_the_origin_of_another_member() {
    let cluster = Cluster::start(2);
    let port = cluster.members[0].launch.client_port;
    let send_from = |origin: &str| {
        let headers = format!("Origin: {origin}\r\n");
        send(port, "POST", "/v3/kv/range", &headers, r#"{"key":"Zm9v"}"#).0
    };

    let other = cluster.members[1].endpoint();
    let response = send_from(&other);
    assert!(
        response.contains(" 200 ") && response.contains(&format!("access-control-allow-origin: {other}"))
    );
    assert!(send_from("http://127.0.0.1:1").contains(" 403 "));
}

#[test]
fn decode_endpoint_decodes_reserved_values() {
    let server = Server::start();
    let port = server.launch.client_port;
    let opened = send(port, "POST", "/v1/sessions/open", "", r#"{"ttl":"60","labels":{"host":"a"}}"#).1;
    let opened: Value = serde_json::from_str(&opened).unwrap();

    // All keys below `/_tenure/session/`.
    let range = r#"{"key":"L190ZW51cmUvc2Vzc2lvbi8=","range_end":"L190ZW51cmUvc2Vzc2lvbjA="}"#;
    let found: Value = serde_json::from_str(&send(port, "POST", "/v3/kv/range", "", range).1).unwrap();
    let record = json!({ "key": found["kvs"][0]["key"], "value": found["kvs"][0]["value"] });

    let request = json!({ "records": [record, { "key": "Zm9v", "value": "YmFy" }] });
    let decoded: Value =
        serde_json::from_str(&send(port, "POST", "/ui/decode", "", &request.to_string()).1).unwrap();
    assert_eq!(decoded["records"][0]["type"], json!("tenure.v1.Session"));
    assert_eq!(decoded["records"][0]["value"]["labels"], opened["session"]["labels"]);
    assert_eq!(decoded["records"][1], json!({}));

    for malformed in ["", "{}", r#"{"records":[{"key":"%"}]}"#] {
        assert!(send(port, "POST", "/ui/decode", "", malformed).0.contains(" 400 "), "{malformed}");
    }
}

#[test]
fn logout_revokes_only_its_token_on_every_member() {
    let cluster = Cluster::start(2);
    let ports: Vec<u16> = cluster.members.iter().map(|member| member.launch.client_port).collect();
    for (path, body) in [
        ("user/add", r#"{"name":"root","password":"secret"}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        let (head, body) = send(ports[0], "POST", &format!("/v3/auth/{path}"), "", body);
        assert!(head.contains(" 200 "), "{path}: {body}");
    }
    let login = || {
        let body =
            send(ports[0], "POST", "/v3/auth/authenticate", "", r#"{"name":"root","password":"secret"}"#).1;
        format!(
            "Authorization: {}\r\n",
            serde_json::from_str::<Value>(&body).unwrap()["token"].as_str().unwrap()
        )
    };
    let put = |port, token: &str| send(port, "POST", "/v3/kv/put", token, r#"{"key":"Zm9v"}"#);
    let ended = login();
    assert!(ports.iter().all(|port| put(*port, &ended).0.contains(" 200 ")));
    let other = login();

    // Behind a proxy, the console sends its token as metadata.
    let proxied = login().replace("Authorization", "Grpc-Metadata-Token");
    assert!(put(ports[0], &proxied).0.contains(" 200 "));

    // The second logout has nothing left to do.
    for token in [&ended, &ended, &proxied] {
        assert!(send(ports[0], "POST", "/ui/logout", token, "").0.contains(" 200 "));
    }

    for port in ports {
        // This write returns after the member has applied the revocation.
        assert!(put(port, &other).0.contains(" 200 "));
        assert!(put(port, &ended).1.contains("invalid auth token"));
        assert!(put(port, &proxied).1.contains("invalid auth token"));
    }
}
