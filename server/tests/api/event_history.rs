//! Tests what the event history records, what it survives, and who may read it.

use serde_json::{Value, json};
use tenure_harness::{Cluster, Server, eventually};

use super::caller::{Caller, TIMEOUT, acquire, base64};
use super::jobs::{enable_authentication, metrics_with};

const LIST: &str = "/v1/history/list";

/// Acquires a lock in a new session, and returns the request that releases it.
fn hold(caller: &Caller, name: &str, slot: i64) -> Value {
    // Revoking a plain lease stands for an expiry.
    let session = caller.call("/v3/lease/grant", &json!({"TTL": 600}))["ID"].take();
    let mut request = acquire(&json!([{"name": name}]), &session, slot);
    request["labels"] = json!({"host": "h", "pid": "7", "command": "secret"});
    let token = caller.call("/v1/locks/acquire", &request)["grants"][0]["token"].take();
    json!({"name": name, "token": token, "session_id": session})
}

fn use_lock(caller: &Caller, name: &str) {
    caller.call("/v1/locks/release", &hold(caller, name, 0));
}

fn start_run(caller: &Caller, name: &str, slot: i64) -> Value {
    let grant = hold(caller, name, 0);
    caller.call("/v1/jobs/start", &json!({"name": name, "token": grant["token"], "trigger": {"slot": slot}}));
    grant
}

fn register(caller: &Caller, sequence: i64, health: &str, note: &str) {
    let registration = json!({"service": "web", "id": "a", "incarnation": 1, "sequence": sequence, "ttl_s": 600, "version": "1.4"});
    caller.call(
        "/v1/registry/register",
        &json!({"registration": registration, "health": health, "note": note}),
    );
}

fn revision(caller: &Caller) -> Value {
    caller.call(LIST, &json!({}))["header"]["revision"].take()
}

/// Returns the gaps, and then the entries from the oldest.
fn story(caller: &Caller, request: Value) -> Vec<String> {
    let history = caller.call(LIST, &request);
    assert!(!history.to_string().contains("secret"), "{history}");

    let items = ["gaps", "entries"]
        .into_iter()
        .filter_map(|list| history[list].as_array())
        .flat_map(|list| list.iter().rev());
    let words = |item: &Value| {
        ["cause", "name", "state", "reason"]
            .iter()
            .filter_map(|field| item[field].as_str())
            .collect::<Vec<_>>()
            .join(" ")
    };
    items.map(words).collect()
}

fn wait_until_stored(server: &Server, class: &str, count: usize) {
    metrics_with(server, &[&format!("tenure_history_entries{{class=\"{class}\"}} {count}")]);
}

#[test]
fn grants_have_the_reason_for_their_end_before_and_after_they_are_stored() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let mut expected = Vec::new();

    // Untracked and tracked acquisitions end in different ways.
    for slot in [0, 1] {
        let hold = || hold(&caller, "a/b", slot);
        caller.call("/v1/locks/release", &hold());
        caller.call("/v1/sessions/close", &json!({"session": hold()["session_id"]}));
        caller.call("/v1/locks/break", &json!({"name": "a/b", "token": hold()["token"], "by": "ann", "reason": "stuck", "skip_delay": true}));
        caller.call(
            "/v1/sessions/kill",
            &json!({"session": hold()["session_id"], "by": "bob", "skip_delay": true}),
        );
        caller.call("/v3/lease/revoke", &json!({"ID": hold()["session_id"]}));
        expected.extend([
            "a/b RELEASED",
            "a/b RELEASED",
            "a/b REVOKED broken by ann: stuck",
            "a/b REVOKED killed by bob",
            "a/b LOST the session expired",
        ]);
    }
    hold(&caller, "a/b", 0);
    expected.push("a/b HELD");

    let before = revision(&caller);
    assert_eq!(story(&caller, json!({"name": "a/b"})), expected);
    metrics_with(&server, &["tenure_history_entries{class=\"grants\"} 8"]);
    assert_eq!(story(&caller, json!({})), expected);
    assert_eq!(revision(&caller), before);

    let latest = caller.call(LIST, &json!({"limit": 1}));
    assert_eq!((&latest["more"], &latest["entries"][0]["pid"]), (&json!(true), &json!("7")));
    assert_eq!(story(&caller, json!({"since_unix_ms": i64::MAX.to_string()})), ["a/b HELD"]);
    assert_eq!(story(&caller, json!({"until_unix_ms": 1})), [""; 0]);
}

#[test]
fn compaction_keeps_the_details_of_changes_that_are_not_stored_yet() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let grant = start_run(&caller, "job", 1);
    caller.call("/v3/lease/revoke", &json!({"ID": grant["session_id"]}));
    start_run(&caller, "job", 2);
    caller.call("/v3/kv/compaction", &json!({"revision": revision(&caller), "physical": true}));

    let runs = ["job INTERRUPTED the session expired", "job RUNNING"];
    assert_eq!(story(&caller, json!({"kinds": ["JOB"]})), runs);
}

#[test]
fn runs_and_instances_are_recorded_in_a_full_store_and_shown_by_permission() {
    let server = Server::start_with(&["--bcrypt-cost=4"]);
    let caller = Caller::anonymous(&server);
    let failed = start_run(&caller, "job", 1);
    caller.call("/v1/jobs/finish", &json!({"name": "job", "token": failed["token"], "exit_code": 3}));
    caller.call("/v1/locks/release", &failed);
    caller.call("/v3/lease/revoke", &json!({"ID": start_run(&caller, "job", 2)["session_id"]}));
    start_run(&caller, "job", 3);

    register(&caller, 1, "HEALTH_PASSING", "");
    register(&caller, 2, "HEALTH_PASSING", "");
    register(&caller, 3, "HEALTH_CRITICAL", "no pool");
    caller.call("/v3/maintenance/alarm", &json!({"action": "ACTIVATE", "memberID": "1", "alarm": "NOSPACE"}));
    caller.call("/v1/registry/deregister", &json!({"service": "web", "id": "a"}));
    wait_until_stored(&server, "instances", 3);

    let runs = ["job FAILED exit code 3", "job INTERRUPTED the session expired", "job RUNNING"];
    assert_eq!(story(&caller, json!({"kinds": ["JOB"]})), runs);
    assert_eq!(
        story(&caller, json!({"name": "web"})),
        ["web PASSING registered", "web CRITICAL no pool", "web DEREGISTERED removed by an operator"]
    );
    let states = caller.call(LIST, &json!({"name": "web"}))["entries"].take();
    assert_eq!(states[2]["end_unix_ms"], states[1]["start_unix_ms"]);
    assert!(states.as_array().unwrap().iter().all(|state| state["version"] == "1.4"), "{states}");

    enable_authentication(&caller, &[("ann", &[("/_tenure/lock/job/", "/_tenure/lock/job0")])]);
    let ann = caller.login("ann");
    for request in [json!({}), json!({"name": "job"})] {
        assert_eq!(story(&ann, request), ["job RELEASED", "job LOST the session expired", "job HELD"]);
    }
    ann.assert_status(403, LIST, &json!({"name": "web"}));
}

#[test]
fn removal_of_an_instance_that_has_not_recovered_from_a_failure_is_listed_once() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    register(&caller, 1, "HEALTH_PASSING", "");
    register(&caller, 2, "HEALTH_CRITICAL", "no pool");
    caller.call("/v1/registry/deregister", &json!({"service": "web", "id": "a", "incarnation": 1}));

    let registration = json!({"service": "web", "id": "a", "incarnation": 2, "ttl_s": 600});
    caller.call("/v1/registry/register", &json!({"registration": registration, "health": "HEALTH_STARTING"}));
    caller.call("/v1/registry/deregister", &json!({"service": "web", "id": "a"}));

    assert_eq!(
        story(&caller, json!({"name": "web"})),
        [
            "web PASSING registered",
            "web CRITICAL no pool",
            "web STARTING registered",
            "web DEREGISTERED removed by an operator"
        ]
    );
}

#[test]
fn change_of_the_version_and_replacement_of_a_lost_instance_are_listed() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let session = caller.open_session();
    for (sequence, version) in [(1, "1.0"), (2, "2.0")] {
        let registration = json!({
            "service": "web", "id": "old", "incarnation": 1, "session": session, "sequence": sequence, "version": version,
        });
        caller.call("/v1/registry/register", &json!({"registration": registration}));
    }
    let entries = || story(&caller, json!({"name": "web"}));
    assert_eq!(entries(), ["web PASSING registered", "web PASSING changed its version"]);

    caller.call("/v3/lease/revoke", &json!({"ID": session}));
    eventually("the loss", TIMEOUT, || (entries().len() == 3).then_some(()));
    register(&caller, 1, "HEALTH_PASSING", "");
    let last = eventually("the replacement", TIMEOUT, || entries().into_iter().nth(4));
    assert_eq!(last, "web DEREGISTERED another instance has replaced it");
}

#[test]
fn instance_that_a_protection_keeps_is_listed_as_silent() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let session = caller.open_session();
    for id in ["a", "b", "c"] {
        let registration = json!({"service": "web", "id": id, "incarnation": 1, "session": session});
        caller.call("/v1/registry/register", &json!({"registration": registration}));
    }
    caller.call("/v3/lease/revoke", &json!({"ID": session}));

    let changes = || story(&caller, json!({"name": "web"})).split_off(3);
    eventually("the protection", TIMEOUT, || (changes().len() == 3).then_some(()));
    assert_eq!(changes(), ["web SILENT no heartbeat, but kept by mass-loss protection"; 3]);

    // One returns, which ends the protection.
    register(&caller, 1, "HEALTH_PASSING", "");
    eventually("its end", TIMEOUT, || (changes().len() == 6).then_some(()));
    let lost = "web LOST no heartbeat within the TTL";
    assert_eq!(changes()[3..], ["web PASSING", lost, lost]);
}

#[test]
fn history_survives_a_crash_a_compaction_and_a_stop_without_a_gap() {
    let mut server = Server::start();
    let caller = Caller::anonymous(&server);
    use_lock(&caller, "a");
    // The changes reach the store, so that the log does not repeat them.
    caller.call("/v3/maintenance/defragment", &json!({}));
    server.kill();
    server.restart();
    assert_eq!(story(&caller, json!({})), ["a RELEASED"]);

    use_lock(&caller, "b");
    caller.call("/v3/kv/compaction", &json!({"revision": revision(&caller), "physical": true}));
    wait_until_stored(&server, "brief_grants", 2);
    use_lock(&caller, "c");
    server.stop();
    server.restart();
    assert_eq!(story(&caller, json!({})), ["a RELEASED", "b RELEASED", "c RELEASED"]);
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn new_leader_records_what_the_former_had_not_and_sends_it_in_a_snapshot() {
    let mut cluster = Cluster::start_with(3, &["--snapshot-count=20", "--snapshot-catchup-bytes=1"]);
    let former = cluster.leader().await;
    use_lock(&Caller::anonymous(&cluster.members[former]), "a");
    cluster.members[former].kill();

    let leader = cluster.leader_other_than(Some(former)).await;
    let caller = Caller::anonymous(&cluster.members[leader]);
    wait_until_stored(&cluster.members[leader], "brief_grants", 1);
    for _ in 0..100 {
        caller.call("/v3/kv/put", &json!({"key": base64("key")}));
    }

    cluster.members[former].restart();
    crate::cluster::support::wait_for_snapshot(&cluster.members[former]);
    for member in &cluster.members {
        assert_eq!(story(&Caller::anonymous(member), json!({})), ["a RELEASED"]);
    }
}

#[test]
fn time_without_recording_is_a_gap() {
    let mut server = Server::start_with(&["--event-history=false"]);
    let caller = Caller::anonymous(&server);
    use_lock(&caller, "a");
    eventually("an open gap", TIMEOUT, || {
        story(&caller, json!({})).contains(&"NOT_RECORDED".to_owned()).then_some(())
    });

    server.stop();
    server.launch.extra_flags.clear();
    server.restart();
    use_lock(&caller, "b");
    wait_until_stored(&server, "brief_grants", 1);
    assert_eq!(story(&caller, json!({})), ["NOT_RECORDED", "b RELEASED"]);
    assert!(caller.call(LIST, &json!({}))["gaps"][0]["end_unix_ms"].is_string());
}

#[test]
fn small_quota_limits_the_history_and_the_removal_is_a_gap() {
    let server = Server::start_with(&["--quota-backend-bytes=262144"]);
    let caller = Caller::anonymous(&server);
    for name in ["a", "b", "c", "d", "e", "f"] {
        use_lock(&caller, name);
    }

    let expected = ["REMOVED", "c RELEASED", "d RELEASED", "e RELEASED", "f RELEASED"];
    eventually("the removal", TIMEOUT, || (story(&caller, json!({})) == expected).then_some(()));
    assert_eq!(story(&caller, json!({"name": "a"})), ["REMOVED"]);
}
