//! Tests that a lease or session stays with its owner, and outlasts the loss of one permission.

use serde_json::{Value, json};
use tenure_harness::{Server, eventually};

use super::callers::{Change, User, enable_auth, start_server};
use crate::api::caller::{Caller, TIMEOUT, acquire, acquisition_id, base64};

/// The ranges of the role `extra`, which both `app` and `nobody` have.
const EXTRA: [(&str, &str); 4] = [
    ("/_tenure/lock/extra", "/_tenure/lock/extrb"),
    ("/_tenure/election/", "/_tenure/election0"),
    ("/_tenure/registry/", "/_tenure/registry0"),
    ("/shared/", "/shared0"),
];

/// Returns a server and the callers `root`, `app` and `nobody`. Only `app` may use the lock `kept`,
/// and only `nobody` the keys below `/other/`.
async fn start() -> (Server, [Caller; 3]) {
    let server = start_server(&[]);
    let anonymous = Caller::anonymous(&server);
    enable_auth(&server).await;

    let root = User::login(&server, "root").await;
    root.change(Change::Role("extra")).await;
    for (key, range_end) in EXTRA {
        root.change(Change::Allow("extra", key, range_end)).await;
    }
    for change in [
        Change::Grant("app", "extra"),
        Change::Grant("nobody", "extra"),
        Change::Allow("app", "/_tenure/lock/kept/", "/_tenure/lock/kept0"),
        Change::Role("other"),
        Change::Allow("other", "/other/", "/other0"),
        Change::Grant("nobody", "other"),
    ] {
        root.change(change).await;
    }
    (server, ["root", "app", "nobody"].map(|name| anonymous.login(name)))
}

fn put(key: &str, lease: &Value) -> Value {
    json!({"key": base64(key), "lease": lease})
}

fn register(id: &str, session: &Value) -> Value {
    json!({"registration": {"service": "web", "id": id, "incarnation": 1, "session": session}})
}

fn heartbeat(id: &str) -> Value {
    json!({"heartbeats": [{"service": "web", "id": id, "incarnation": 1}]})
}

#[tokio::test]
async fn attached_key_neither_takes_a_lease_nor_locks_out_its_owner() {
    let (_server, [root, app, other]) = start().await;
    let lease = app.call("/v3/lease/grant", &json!({"TTL": 600}))["ID"].take();
    let assert_refused = |key: &str| {
        other.assert_status(403, "/v3/kv/put", &put(key, &lease));
        other.assert_status(403, "/v3/kv/txn", &json!({"success": [{"request_put": put(key, &lease)}]}));
        for path in ["/v3/lock/lock", "/v3/election/campaign"] {
            other.assert_status(403, path, &json!({"name": base64(key), "lease": lease}));
        }
    };

    assert_refused("/other/a");
    assert_refused("/shared/a");

    // The owner shares the lease by attaching a key that the other user may write.
    app.call("/v3/kv/put", &put("/shared/a", &lease));
    assert_refused("/other/a");
    other.call("/v3/kv/put", &put("/shared/b", &lease));
    other.call("/v3/lock/lock", &json!({"name": base64("/shared/lock"), "lease": lease}));
    root.call("/v3/kv/put", &put("/app/a", &lease));
    app.call("/v3/lease/revoke", &json!({"ID": lease}));

    // The lease that a campaign grants is its caller's, also once it has no keys.
    let leader = other.call("/v3/election/campaign", &json!({"name": base64("/other/e")}))["leader"].take();
    other.call("/v3/election/resign", &json!({"leader": leader}));
    other.call("/v3/kv/put", &put("/other/a", &leader["lease"]));
}

#[tokio::test]
async fn only_its_owner_renews_or_uses_a_session() {
    let (_server, [root, app, other]) = start().await;
    let open = json!({"ttl": 600, "client_key": "k"});
    let session = app.call("/v1/sessions/open", &open)["session"]["id"].take();
    app.call("/v1/registry/register", &register("on-session", &session));
    app.call("/v1/registry/register", &register("on-its-own", &json!(0)));
    let remaining =
        || root.call("/v3/lease/timetolive", &json!({"ID": session}))["TTL"].as_str().unwrap().to_owned();
    eventually("the session ages", TIMEOUT, || (remaining().as_str() < "598").then_some(()));

    for (path, message) in [
        ("/v1/registry/beat", heartbeat("on-session")),
        ("/v1/registry/register", register("another", &session)),
        ("/v1/sessions/open", open),
        ("/v1/sessions/beat", json!({"sessions": [session]})),
        ("/v1/sessions/end-acquisitions", json!({"session": session, "acquisition_ids": [1]})),
        ("/v1/sessions/close", json!({"session": session})),
        ("/v1/locks/acquire", acquire(&json!([{"name": "extra"}]), &session, 1)),
        ("/v1/elections/stand", json!({"name": "e", "candidate_id": "c", "session_id": session})),
        ("/v3/kv/put", put("/shared/a", &session)),
        ("/v3/lease/revoke", json!({"ID": session})),
    ] {
        other.assert_status(403, path, &message);
        assert!(remaining().as_str() < "598", "{path} has renewed the session");
    }

    for (caller, id) in [(&app, "on-session"), (&root, "on-session"), (&other, "on-its-own")] {
        assert_eq!(caller.call("/v1/registry/beat", &heartbeat(id))["results"][0]["outcome"], "ALIVE");
    }
}

#[tokio::test]
async fn silent_instance_does_not_return_on_a_lease_of_another_user() {
    let (_server, [root, app, other]) = start().await;
    let lease = app.call("/v1/registry/register", &register("a", &json!(0)))["instance"]["lease"].take();
    root.call("/v3/lease/revoke", &json!({"ID": lease}));
    other.call("/v3/lease/grant", &json!({"ID": lease, "TTL": 3_600}));

    assert_eq!(app.call("/v1/registry/beat", &heartbeat("a"))["results"][0]["outcome"], "ALIVE");

    other.call("/v3/lease/revoke", &json!({"ID": lease}));
    assert_eq!(root.count("/_tenure/registry/web/alive/"), 1);
}

#[tokio::test]
async fn withdrawn_permission_ends_only_what_needs_it() {
    let (_server, [root, app, other]) = start().await;
    let session = app.open_session();
    let others_session = other.open_session();
    let lock = |caller: &Caller, name: &str, session: &Value, slot| {
        caller.call("/v1/locks/acquire", &acquire(&json!([{"name": name}]), session, slot))
    };

    // The session gets a key of every kind.
    lock(&app, "kept", &session, 1);
    lock(&app, "extra-held", &session, 2);
    lock(&other, "extra-held", &others_session, 1);
    lock(&other, "extra-awaited", &others_session, 2);
    lock(&app, "extra-awaited", &session, 3);
    let broken = lock(&app, "extra-broken", &session, 0)["grants"][0]["token"].take();
    for method in ["break", "release"] {
        root.call(&format!("/v1/locks/{method}"), &json!({"name": "extra-broken", "token": broken}));
    }
    for (id, slot) in [("leader", 4), ("standby", 5)] {
        let acquisition_id = acquisition_id(slot);
        let candidate =
            json!({"name": "e", "candidate_id": id, "session_id": session, "acquisition_id": acquisition_id});
        app.call("/v1/elections/stand", &candidate);
    }
    app.call("/v1/registry/register", &register("a", &session));
    app.call("/v3/kv/put", &put("/shared/a", &session));

    root.call("/v3/auth/user/revoke", &json!({"name": "app", "role": "extra"}));

    let report = eventually("only the permitted lock is left", TIMEOUT, || {
        let mut renewed = app.call("/v1/sessions/beat", &json!({"sessions": [session], "report": true}));
        let belongings = root.call("/v1/sessions/get", &json!({"session": session}))["belongings"].take();
        let acquisitions = renewed["beats"][0]["report"]["acquisitions"].take();
        let is_done =
            belongings.as_array().unwrap().len() == 1 && acquisitions.as_array().unwrap().len() == 3;
        is_done.then_some(acquisitions)
    });
    let states: Vec<&Value> = report.as_array().unwrap().iter().map(|entry| &entry["state"]).collect();
    assert_eq!(states, ["GRANTED", "REVOKED", "REVOKED"]);

    // The successor waits for the acknowledgement, which needs no permission.
    assert_eq!(lock(&other, "extra-held", &others_session, 1)["outcome"], "QUEUED");
    app.call(
        "/v1/sessions/end-acquisitions",
        &json!({"session": session, "acquisition_ids": [acquisition_id(2)]}),
    );
    assert_eq!(lock(&other, "extra-held", &others_session, 1)["outcome"], "GRANTED");
    assert_eq!(app.call("/v1/sessions/close", &json!({"session": session}))["closed"], true);
}

#[tokio::test]
async fn user_cannot_supply_the_lease_of_a_lock_delay() {
    const DELAY_S: i64 = 600;
    let (_server, [root, app, other]) = start().await;

    for (name, is_taken) in [("extra-control", false), ("extra-taken", true)] {
        let read = |role| {
            root.call("/v3/kv/range", &json!({"key": base64(&format!("/_tenure/lock/{name}/{role}"))}))
        };
        let session = app.call("/v3/lease/grant", &json!({"TTL": 600}))["ID"].take();
        let request =
            json!({"locks": [{"name": name}], "session_id": session, "owner_id": "o", "delay_s": DELAY_S});
        app.call("/v1/locks/acquire", &request);

        // The id that the recipe derives with FNV-1a.
        let revision: i64 = read("state")["kvs"][0]["mod_revision"].as_str().unwrap().parse().unwrap();
        let key = format!("/_tenure/lock/{name}/delay");
        let parts = [key.as_bytes(), &revision.to_be_bytes(), &DELAY_S.to_be_bytes()];
        let bytes = parts.iter().flat_map(|part| part.iter().chain(&[0xff]));
        let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
        });
        let derived = (hash >> 1).to_string();
        if is_taken {
            other.call("/v3/lease/grant", &json!({"ID": derived, "TTL": DELAY_S}));
        }

        root.call("/v3/lease/revoke", &json!({"ID": session}));
        let lease =
            eventually("the delay", TIMEOUT, || read("delay")["kvs"][0]["lease"].as_str().map(str::to_owned));
        assert_eq!(lease != derived, is_taken, "{name}");
    }
}
