//! Tests the access control and the limits of the v2 API.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tenure_harness::http::Request;
use tenure_harness::{Server, eventually};

use super::{Client, ENABLE, TIMEOUT};

#[test]
fn disabled_api_names_both_remedies() {
    let server = Server::start();
    let response = Client::of(&server).send("GET", "/v2/machines", "");
    let names_remedies = |text: &str| text.contains("--enable-v2") && text.contains("etcd3:");

    assert!(response.status == 404 && names_remedies(&response.body), "{response:?}");
    assert!(!response.body.starts_with('{'), "python-etcd takes a 404 in JSON for a missing key");
    eventually("a warning", TIMEOUT, || names_remedies(&server.log()).then_some(()));
}

#[test]
fn user_reaches_only_its_directory_and_is_audited() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("audit");
    let audit = format!("--audit-log={}", log.display());
    let server = Server::start_with(&[ENABLE, "--bcrypt-cost=4", &audit, "--audit-log-calls=writes"]);
    let anonymous = Client::of(&server);
    for name in ["root", "app"] {
        anonymous.v3("auth/user/add", &json!({"name": name, "password": "pw"}));
        anonymous.v3("auth/role/add", &json!({"name": name}));
        anonymous.v3("auth/user/grant", &json!({"user": name, "role": name}));
    }
    let key = |path: &str| STANDARD.encode(format!("/_tenure/v2/keys{path}"));
    for (path, kind) in [("/s/app", "READWRITE"), ("/read", "READ"), ("/write", "WRITE")] {
        let perm =
            json!({"permType": kind, "key": key(&format!("{path}/")), "range_end": key(&format!("{path}0"))});
        anonymous.v3("auth/role/grant", &json!({"name": "app", "perm": perm}));
    }
    anonymous.v3("auth/enable", &json!({}));
    let root = Client { headers: "Authorization: Basic cm9vdDpwdw==\r\n", ..anonymous };
    let app = Client { headers: "Authorization: Basic YXBwOnB3\r\n", ..anonymous };
    let wrong_password = Client { headers: "Authorization: Basic YXBwOnh4\r\n", ..anonymous };

    app.ok("PUT /s/app/k value=secret&ttl=100");
    app.ok("PUT /s/app/k refresh=true&ttl=100");
    app.ok("POST /s/app value=1");
    assert_eq!(app.code("PUT /s/app/k prevValue=other"), 101);
    assert_eq!(app.code("GET /read"), 100);
    for request in [
        "GET /s",
        "GET /s?wait=true",
        "PUT /s/apple",
        "PUT /s/app/../x",
        "DELETE /s?recursive=1",
        "PUT /read/k",
        "PUT /write/k",
    ] {
        assert_eq!(app.code(request), 110, "{request}");
    }
    for client in [anonymous, wrong_password] {
        assert_eq!(client.code("GET /s/app/k"), 110);
        assert_eq!(client.send("GET", "/v2/members", "").status, 401);
    }

    let mut events = app.stream("/s/app?recursive=true");
    root.v3("auth/user/revoke", &json!({"name": "app", "role": "app"}));
    root.ok("PUT /s/app/last value=1");
    assert_eq!(events.next(), None);

    let text = eventually("the last entry", TIMEOUT, || {
        std::fs::read_to_string(&log)
            .ok()
            .filter(|text| text.lines().any(|line| line.contains("KV/Put") && line.contains("\"root\"")))
    });
    for code in ["\"Ok\"", "PermissionDenied"] {
        assert!(
            text.lines().any(|line| ["KV/Put", "\"app\"", code].iter().all(|part| line.contains(part))),
            "{text}"
        );
    }
    assert!(!text.contains("secret"));
}

#[test]
fn foreign_oversized_and_unsupported_requests_are_refused() {
    let server = Server::start_with(&[ENABLE, "--max-request-bytes=200000", "--max-response-bytes=1048576"]);
    let client = Client::of(&server);
    let foreign = Client { headers: "Origin: http://example.com\r\n", ..client };
    assert_eq!(foreign.request("POST /q value=1").status, 403);
    assert_eq!(Request::get("/v2/keys/").send(client.port).status, 421);
    assert_eq!(client.send("POST", "/v2/members", "{}").status, 405);
    assert!(client.send("GET", "/v2/auth/users", "").body.contains("tenure user"));
    let garbage = json!({"key": STANDARD.encode("/_tenure/v2/keys/x/")});
    assert_eq!(client.send("POST", "/v3/kv/put", &garbage.to_string()).status, 403);

    for target in
        ["/d".repeat(49), format!("/{}", "k".repeat(4_096)), "/%ff".into(), "/k ttl=9000000001".into()]
    {
        assert_eq!(client.code(&format!("PUT {target}")), 209);
    }
    assert_eq!(client.code(&format!("PUT /k value={}", "v".repeat(200_001))), 209);
    assert_eq!(client.code(&format!("PUT /k value={}", "v".repeat(3 << 20))), 210);
    assert_eq!(client.ok("GET /")["node"], json!({"dir": true}));
    client.ok(&format!("PUT {} ttl=9000000000", "/d".repeat(48)));
    drop(client.stream(&format!("/?waitIndex={}", u64::MAX)));

    for number in 1..=4 {
        client.ok(&format!("PUT /large/{number} value={}", "v".repeat(150_000)));
        assert_eq!(client.code("GET /large"), if number < 4 { 0 } else { 209 });
    }
    assert_eq!(client.ok("GET /")["node"]["nodes"].as_array().unwrap().len(), 2);
}

#[test]
fn history_is_bounded_and_a_full_store_keeps_refreshing() {
    let server = Server::start_with(&[ENABLE, "--quota-backend-bytes=1000000"]);
    let client = Client::of(&server);
    let value = "v".repeat(20_000);
    let first = client.ok("PUT /leader value=a&ttl=1000")["node"]["modifiedIndex"].clone();
    for _ in 0..10 {
        client.ok(&format!("PUT /status value={value}"));
    }

    let cleared = eventually("a compaction", TIMEOUT, || {
        let response = client.request(&format!("GET /leader?wait=true&waitIndex={first}"));
        (response.status == 400).then(|| super::json(&response))
    });
    assert_eq!(cleared["errorCode"], 401);
    drop(client.stream(&format!("/leader?waitIndex={}", cleared["index"].as_u64().unwrap() + 1)));

    assert!((0..100).any(|_| client.code(&format!("POST /fill value={value}")) == 300));
    client.ok("PUT /leader value=a&prevValue=a&ttl=1000");
    client.ok("DELETE /fill?recursive=true");
}
