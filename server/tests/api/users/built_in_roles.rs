//! Tests what `access.rs` cannot show of the built-in roles: their reserved names, their feature level, and
//! the parts of an operator's actions that stay root's.

use serde_json::{Value, json};
use tenure_harness::http::Request;
use tenure_harness::{Server, earlier_program, eventually, get};

use super::TIMEOUT;
use super::callers::{Change, User, basic_auth, enable_auth, start_server};

const OPERATOR: &str = "tenure:operator";
const BACKUP: &str = "tenure:backup";

fn call(server: &Server, user: &str, path: &str, request: &Value) -> Value {
    let headers = &basic_auth(user, user);
    let response =
        Request { headers, ..Request::post(path, &request.to_string()) }.send(server.launch.client_port);
    serde_json::from_str(response.body.lines().next().unwrap()).unwrap()
}

#[track_caller]
fn assert_refused(response: &Value, text: &str) {
    assert!(response["message"].as_str().is_some_and(|message| message.contains(text)), "{response}");
}

fn wait_for_roles(server: &Server) {
    let line = format!("\ntenure_feature_level {}\n", tenure_state::level::LATEST);
    eventually("the level", TIMEOUT, || {
        get(server.launch.client_port, "/metrics").1.contains(&line).then_some(())
    });
}

/// Starts a server on which `app` is an operator of all locks and services.
async fn start_with_operator() -> Server {
    let server = start_server(&[]);
    wait_for_roles(&server);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    root.change(Change::Allow("app", "/_tenure/lock/", "/_tenure/lock0")).await;
    root.change(Change::Allow("app", "/_tenure/registry/", "/_tenure/registry0")).await;
    root.change(Change::Grant("app", OPERATOR)).await;
    server
}

#[tokio::test]
async fn roles_wait_for_their_level_and_cannot_be_added() {
    let mut server = start_server(&["--max-feature-level=10"]);
    enable_auth(&server).await;
    let grant = |server: &Server, role| {
        call(server, "root", "/v3/auth/user/grant", &json!({"user": "app", "role": role}))
    };

    for role in [OPERATOR, BACKUP] {
        assert_refused(&grant(&server, role), "needs feature level 11");
        assert_refused(&call(&server, "root", "/v3/auth/role/add", &json!({"name": role})), "is built in");
    }

    server.stop();
    server.launch.extra_flags.retain(|flag| !flag.starts_with("--max-feature-level"));
    server.restart();
    wait_for_roles(&server);
    assert!(grant(&server, BACKUP)["header"].is_object());
    assert!(call(&server, "app", "/v3/maintenance/snapshot", &json!({}))["result"]["blob"].is_string());
}

#[tokio::test]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
async fn role_that_an_earlier_release_stored_under_such_a_name_gains_nothing() {
    let mut server = Server::start_program(earlier_program());
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    root.change(Change::Role(OPERATOR)).await;
    root.change(Change::Allow(OPERATOR, "/_tenure/lock/", "/_tenure/lock0")).await;
    root.change(Change::Grant("app", OPERATOR)).await;

    server.stop();
    server.launch.program = tenure_harness::Launch::program_under_test();
    server.restart();
    wait_for_roles(&server);
    let set_policy =
        || call(&server, "app", "/v1/locks/policy", &json!({"name": "a", "set": {"queue_max": 5}}));
    assert!(call(&server, "app", "/v1/locks/inspect", &json!({"name": "a"}))["header"].is_object());
    assert_refused(&set_policy(), "permission denied");

    // The deletion takes the role from its users, and frees the name.
    assert!(call(&server, "root", "/v3/auth/role/delete", &json!({"role": OPERATOR}))["header"].is_object());
    assert_eq!(call(&server, "root", "/v3/auth/user/get", &json!({"name": "app"}))["roles"], json!(["app"]));
}

#[tokio::test]
async fn operator_cannot_skip_a_lock_delay_by_killing_its_lease() {
    let server = start_with_operator().await;
    call(&server, "app", "/v1/locks/policy", &json!({"name": "a", "set": {"delay_s": 60}}));
    let session = call(&server, "root", "/v1/sessions/open", &json!({"ttl": 5}))["session"]["id"].take();
    let request = json!({"locks": [{"name": "a"}], "session_id": session, "owner_id": "o"});
    assert_eq!(call(&server, "root", "/v1/locks/acquire", &request)["outcome"], "GRANTED");

    let key = crate::api::caller::base64("/_tenure/lock/a/delay");
    let lease = eventually("the lock delay", TIMEOUT, || {
        call(&server, "app", "/v1/locks/inspect", &json!({"name": "a"}));
        call(&server, "app", "/v3/kv/range", &json!({"key": key}))["kvs"][0]["lease"]
            .as_str()
            .map(str::to_owned)
    });
    assert_refused(
        &call(&server, "app", "/v1/sessions/kill", &json!({"session": lease})),
        "permission denied",
    );
}

#[tokio::test]
async fn operator_changes_a_policy_around_its_check_without_seeing_the_headers() {
    let server = start_with_operator().await;
    let set = |user, policy: Value| {
        call(&server, user, "/v1/registry/set-policy", &json!({"service": "web", "policy": policy}))
    };
    let check = |path, secret| json!({"http": path, "headers": {"Authorization": secret}});
    assert!(set("root", json!({"check": check("/health", "made-up")}))["header"].is_object());

    let changed = set("app", json!({"ttl_s": 77, "check": check("/health", "")}));
    assert!(changed["policy"]["ttl_s"] == "77" && !changed.to_string().contains("made-up"), "{changed}");
    assert_refused(&set("app", json!({"check": check("/other", "")})), "permission denied");
    assert_refused(&set("app", json!({"ttl_s": 5})), "permission denied");

    let policy = call(&server, "root", "/v1/registry/services", &json!({}))["services"][0]["policy"].take();
    assert_eq!([&policy["ttl_s"], &policy["check"]["headers"]["Authorization"]], ["77", "made-up"]);
    assert_refused(&set("root", json!({"check": {"http": "/a b"}})), "percent-encoded");
}
