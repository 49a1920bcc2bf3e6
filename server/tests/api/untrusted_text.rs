//! Tests that one user's text reaches no place where it could do harm.

use serde_json::{Value, json};
use tenure_harness::Server;

use super::caller::{Caller, base64};

fn instance(changes: &Value) -> Value {
    let mut registration = json!({"service": "web", "id": "a", "incarnation": 1, "endpoints": [{"host": "10.0.0.1", "port": 80}]});
    registration.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    json!({"registration": registration})
}

#[test]
fn new_names_ids_zones_and_hosts_with_control_characters_are_refused() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let session = caller.open_session();

    for text in ["a\n", "a\r", "\u{1b}[31m", "a\0", "a\u{85}"] {
        let register = |changes: Value| ("/v1/registry/register", instance(&changes));
        for (path, request) in [
            register(json!({"service": text})),
            register(json!({"id": text})),
            register(json!({"zone": text})),
            register(json!({"machine": text})),
            register(json!({"labels": {text: ""}})),
            register(json!({"endpoints": [{"host": text, "port": 80}]})),
            ("/v1/registry/set-policy", json!({"service": text, "policy": {"ttl_s": 60}})),
            ("/v1/registry/set-host-drain", json!({"host": format!("a{text}b")})),
            ("/v1/sessions/open", json!({"ttl": 60, "labels": {"host": text}})),
            ("/v1/locks/acquire", json!({"locks": [{"name": text}], "session_id": session, "owner_id": "a"})),
            ("/v1/locks/acquire", json!({"locks": [{"name": "a"}], "session_id": session, "owner_id": text})),
            ("/v1/locks/policy", json!({"name": text, "set": {"queue_max": 1}})),
            ("/v1/elections/campaign", json!({"name": text, "candidate_id": "a", "session_id": session})),
            ("/v1/elections/campaign", json!({"name": "a", "candidate_id": text, "session_id": session})),
            ("/v1/elections/policy", json!({"name": text, "set": {"settle_s": 1}})),
            ("/v3/auth/user/add", json!({"name": text, "password": "a"})),
            ("/v3/auth/role/add", json!({"name": text})),
        ] {
            let (_, response) = caller.send(path, &request);
            assert!(
                response.to_string().contains("must not contain control characters"),
                "{request}: {response}"
            );
        }
    }
    caller.call("/v1/registry/register", &instance(&json!({"id": "ä b", "labels": {"note": "two\nlines"}})));
}

#[test]
fn limited_user_cannot_direct_the_headers_of_a_check_to_another_address() {
    let server = Server::start_with(&["--bcrypt-cost=4"]);
    let anonymous = Caller::anonymous(&server);
    let keys = json!({"permType": "READWRITE", "key": base64("/_tenure/registry/"), "range_end": base64("/_tenure/registry0")});
    anonymous.call("/v3/auth/role/add", &json!({"name": "app"}));
    anonymous.call("/v3/auth/role/grant", &json!({"name": "app", "perm": keys}));
    for name in ["root", "app"] {
        anonymous.call("/v3/auth/user/add", &json!({"name": name, "password": name}));
        anonymous.call("/v3/auth/user/grant", &json!({"user": name, "role": name}));
    }
    anonymous.call("/v3/auth/enable", &json!({}));
    let [root, app] = ["root", "app"].map(|name| anonymous.login(name));

    // Members do not check loopback addresses, so no check leaves this test.
    let remote = |id: &str, incarnation: u32, port: u16| {
        let endpoints = json!([{"host": "127.0.0.1", "port": port}]);
        let mut request =
            instance(&json!({"id": id, "incarnation": incarnation, "remote": true, "endpoints": endpoints}));
        request["takeover"] = true.into();
        request
    };
    let set_headers = |headers: Value| {
        let policy = json!({"check": {"http": "/", "headers": headers}});
        root.call("/v1/registry/set-policy", &json!({"service": "web", "policy": policy}));
    };
    set_headers(json!({}));
    app.call("/v1/registry/register", &remote("a", 1, 1));

    set_headers(json!({"authorization": "made-up"}));
    app.call("/v1/registry/register", &remote("a", 2, 1));
    app.call("/v1/registry/register", &instance(&json!({"id": "local"})));
    for request in [remote("a", 3, 2), remote("b", 1, 1)] {
        let (status, refusal) = app.send("/v1/registry/register", &request);
        assert!(status == 403 && refusal.to_string().contains("needs the role root"), "{refusal}");
        root.call("/v1/registry/register", &request);
    }
}
