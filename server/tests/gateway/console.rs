//! Tests what the server does for the web console. `.ci/console.sh` tests the console itself in a
//! browser.

use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_harness::http::Request;
use tenure_harness::{Cluster, Launch, Server};

fn ask(port: u16, method: &str, path: &str, headers: &str, body: &str) -> (String, String) {
    let response = Request { method, path, host: "127.0.0.1", headers, body }.send(port);
    (response.head.to_ascii_lowercase(), response.body)
}

fn settings(port: u16) -> Value {
    serde_json::from_str(&ask(port, "GET", "/ui/settings", "", "").1).unwrap()
}

#[test]
fn browsers_get_the_console_and_keep_it() {
    let server = Server::start();
    let port = server.launch.client_port;
    let (head, page) = ask(port, "GET", "/ui/", "", "");
    assert!(head.contains(" 200 ") && page.contains("start.js"), "{head}");
    let policy = head.lines().find(|line| line.starts_with("content-security-policy: ")).unwrap();
    assert!(policy.contains("default-src 'none'") && policy.contains(&server.endpoint()), "{policy}");
    let tag = head.lines().find_map(|line| line.strip_prefix("etag: ")).unwrap();
    let again = ask(port, "GET", "/ui/main.js", &format!("If-None-Match: {tag}\r\n"), "");
    assert!(again.0.contains(" 304 ") && again.1.is_empty(), "{again:?}");
    assert!(ask(port, "GET", "/ui/nothing.js", "", "").0.contains(" 404 "));

    let visit = ask(port, "GET", "/", "Accept: text/html,*/*\r\n", "");
    assert!(visit.0.contains(" 302 ") && visit.0.contains("location: /ui/"), "{visit:?}");
    assert!(ask(port, "GET", "/", "Accept: */*\r\n", "").0.contains(" 404 "), "as etcd");
    assert_eq!(Request { host: "evil.example", ..Request::get("/ui/") }.send(port).status, 421);
}

#[test]
fn it_acts_only_where_that_is_allowed() {
    let with = |flag: &str| {
        let home = TempDir::new().unwrap();
        let mut launch = Launch::alone(Launch::program_under_test(), home.path());
        launch.extra.push(flag.to_owned());
        Server::start_as(launch, home)
    };
    assert_eq!(settings(with("--console=read").launch.client_port)["actions"], json!(false));
    assert_eq!(settings(with("--console=full").launch.client_port)["actions"], json!(true));
    let off = with("--console=off");
    assert!(ask(off.launch.client_port, "GET", "/ui/", "", "").0.contains(" 404 "));

    let server = Server::start();
    let port = server.launch.client_port;
    assert_eq!(settings(port)["actions"], json!(false), "nobody is asked who they are");
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "secret" })),
        ("role/add", json!({ "name": "root" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
    ] {
        let (head, _) = ask(port, "POST", &format!("/v3/auth/{path}"), "", &body.to_string());
        assert!(head.contains(" 200 "), "{path}");
    }
    assert_eq!(settings(port)["actions"], json!(true));
}

#[test]
fn the_page_of_another_member_goes_on_here() {
    let cluster = Cluster::start(2);
    let here = cluster.members[0].launch.client_port;
    let ask_from = |origin: &str| {
        let headers = format!("Origin: {origin}\r\n");
        ask(here, "POST", "/v3/kv/range", &headers, r#"{"key":"Zm9v"}"#).0
    };
    let other = cluster.members[1].endpoint();
    let answer = ask_from(&other);
    assert!(answer.contains(" 200 ") && answer.contains(&format!("access-control-allow-origin: {other}")));
    assert!(ask_from("http://127.0.0.1:1").contains(" 403 "));
}

#[test]
fn the_servers_own_values_are_decoded() {
    let server = Server::start();
    let port = server.launch.client_port;
    let opened = ask(port, "POST", "/v1/sessions/open", "", r#"{"ttl":"60","labels":{"host":"a"}}"#).1;
    let opened: Value = serde_json::from_str(&opened).unwrap();
    // All keys below `/_tenure/session/`.
    let range = r#"{"key":"L190ZW51cmUvc2Vzc2lvbi8=","range_end":"L190ZW51cmUvc2Vzc2lvbjA="}"#;
    let found: Value = serde_json::from_str(&ask(port, "POST", "/v3/kv/range", "", range).1).unwrap();
    let record = json!({ "key": found["kvs"][0]["key"], "value": found["kvs"][0]["value"] });
    let asked = json!({ "records": [record, { "key": "Zm9v", "value": "YmFy" }] });
    let told: Value =
        serde_json::from_str(&ask(port, "POST", "/ui/decode", "", &asked.to_string()).1).unwrap();
    assert_eq!(told["records"][0]["type"], json!("tenure.v1.Session"));
    assert_eq!(told["records"][0]["value"]["labels"], opened["session"]["labels"]);
    assert_eq!(told["records"][1], json!({}));
    for nonsense in ["", "{}", r#"{"records":[{"key":"%"}]}"#] {
        assert!(ask(port, "POST", "/ui/decode", "", nonsense).0.contains(" 400 "), "{nonsense}");
    }
}
