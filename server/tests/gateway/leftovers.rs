//! Repeated requests leave no keys or leases behind.

use std::time::Duration;

use serde_json::{Value, json};
use tenure_harness::http::Request;
use tenure_harness::{Server, eventually};

const TIMEOUT: Duration = Duration::from_secs(90);
const ROUNDS: usize = 20;

struct Member(Server);

impl Member {
    fn start() -> Member {
        Member(Server::start_with(&["--enable-v2=true"]))
    }

    #[track_caller]
    fn send(&self, method: &str, path: &str, body: &str) -> String {
        let response = Request { method, host: "localhost", ..Request::post(path, body) }
            .send(self.0.launch.client_port);
        assert!(response.status < 300, "{response:?}");
        response.body
    }

    #[track_caller]
    fn call(&self, path: &str, request: &Value) -> Value {
        serde_json::from_str(&self.send("POST", path, &request.to_string())).unwrap()
    }

    fn leases(&self) -> usize {
        self.call("/v3/lease/leases", &json!({}))["leases"].as_array().map_or(0, Vec::len)
    }

    fn keys(&self) -> usize {
        let range = self.call("/v3/kv/range", &json!({"key": "AA==", "range_end": "AA=="}));
        range["kvs"].as_array().map_or(0, Vec::len)
    }

    /// Grants a lease with the longest TTL under which a grant leaves no note.
    fn grant(&self, lease: usize) {
        self.call("/v3/lease/grant", &json!({"ID": lease, "TTL": 60}));
    }

    /// Makes the session 1 the leader of the election `db`, and returns its term.
    fn elect(&self) -> Value {
        self.call("/v1/elections/stand", &json!({"name": "db", "session_id": 1, "candidate_id": "a"}));
        self.call("/v1/elections/leader", &json!({"name": "db"}))["term"].take()
    }

    fn resign(&self, term: &Value) {
        self.call("/v1/elections/resign", &json!({"name": "db", "token": term["token"]}));
    }

    fn delete_election(&self) -> bool {
        self.call("/v1/elections/delete", &json!({"name": "db"}))["deleted"] == true
    }
}

#[test]
fn key_with_ttl_has_one_lease_that_ends_with_it() {
    let mut member = Member::start();
    for _ in 0..ROUNDS {
        member.send("PUT", "/v1/keys/a?ttl=1h", "value");
        member.send("PUT", "/v1/keys/b?ttl=1h", "value");
    }
    assert_eq!((member.keys(), member.leases()), (2, 2));

    member.0.stop();
    member.0.restart();
    member.send("DELETE", "/v1/keys/a", "");
    member.send("PUT", "/v1/keys/b", "permanent");
    assert_eq!((member.keys(), member.leases()), (1, 0));
}

#[test]
fn removed_v2_directory_leaves_no_leases() {
    let member = Member::start();
    for number in 0..80 {
        member.send("PUT", &format!("/v2/keys/dir/{number}?value=a&ttl=3600"), "");
    }
    assert_eq!(member.leases(), 80);

    member.send("DELETE", "/v2/keys/dir?recursive=true", "");
    assert_eq!(member.leases(), 0);
}

#[test]
#[ignore = "takes too long for the default run"]
fn leader_revokes_unused_leases_but_not_those_of_clients() {
    let member = Member::start();
    // A slow machine takes minutes for the writes.
    member.call("/v3/lease/grant", &json!({"ID": 1, "TTL": 3_600}));
    member.send("PUT", "/v1/keys/kept?ttl=1h", "value");
    for number in 0..1_100 {
        member.send("PUT", &format!("/v1/keys/a{number}?ttl=1h"), "value");
    }

    // One command does not end this many leases.
    member.call("/v3/kv/deleterange", &json!({"key": "YQ==", "range_end": "Yg=="}));
    assert!(member.leases() > 2);
    eventually("the revocations", TIMEOUT, || (member.leases() <= 2).then_some(()));
    assert_eq!((member.keys(), member.leases()), (1, 2));
}

#[test]
fn etcd_lock_without_lease_leaves_nothing() {
    let member = Member::start();
    let lock = member.call("/v3/lock/lock", &json!({"name": "bA=="}));
    member.call("/v3/lock/unlock", &json!({"key": lock["key"]}));
    assert_eq!((member.keys(), member.leases()), (0, 0));
}

#[test]
fn restarts_and_drains_of_an_instance_share_their_leases() {
    let member = Member::start();
    for incarnation in 1..=ROUNDS {
        let endpoints = json!([{"host": "127.0.0.1", "port": 80}]);
        let instance = json!({"service": "web", "id": "a", "incarnation": incarnation});
        let mut registration = instance.clone();
        registration["ttl_s"] = 600.into();
        registration["endpoints"] = endpoints;

        member.call("/v1/registry/register", &json!({"registration": registration}));
        let drain = json!({"service": "web", "id": "a", "drain": {"deadline_s": 600}});
        member.call("/v1/registry/set-instance", &drain);
        member.call("/v1/registry/deregister", &instance);
    }

    // The leader records the DNS name in the background.
    let what = "leases only for the tombstone, the departure, the stop and the DNS name";
    eventually(what, TIMEOUT, || (member.leases() == 4).then_some(()));
}

#[test]
fn empty_policy_removes_a_service_without_instances() {
    let member = Member::start();
    for (policy, keys) in [(json!({"ttl_s": 9}), 1), (json!({}), 0), (json!({}), 0)] {
        member.call("/v1/registry/set-policy", &json!({"service": "web", "policy": policy}));
        let listed = member.call("/v1/registry/services", &json!({}));
        assert_eq!(listed["services"].as_array().map_or(0, Vec::len), keys);
    }
    assert!(member.keys() <= 1, "only the claim to its DNS name stays");
}

#[test]
fn records_of_closed_sessions_share_leases() {
    let member = Member::start();
    for session in 1..=ROUNDS {
        member.grant(session);
        member.call("/v1/sessions/close", &json!({"session": session}));
    }
    assert_eq!(member.keys(), ROUNDS);
    assert!(member.leases() < ROUNDS / 2);
}

#[test]
fn deleted_election_leaves_nothing_and_restarts_its_epochs() {
    let member = Member::start();
    member.grant(1);
    let policy = json!({"min_tenure_s": 3_600, "preemption": "GRACEFUL"});
    member.call("/v1/elections/policy", &json!({"name": "db", "set": policy}));
    for _ in 0..ROUNDS {
        let term = member.elect();
        assert!(!member.delete_election(), "it has a leader");
        member.resign(&term);
    }

    assert!(member.delete_election());
    assert!(member.delete_election(), "a retry succeeds");
    assert_eq!((member.keys(), member.leases()), (0, 1));
    assert_eq!(member.elect()["epoch"], "1");
}

#[test]
fn deletion_of_an_election_cannot_skip_its_lock_delay() {
    let member = Member::start();
    member.grant(1);
    member.call("/v1/elections/policy", &json!({"name": "db", "set": {"lock_delay_s": 3_600}}));
    member.elect();

    member.call("/v3/lease/revoke", &json!({"ID": 1}));
    assert!(!member.delete_election());
}

#[test]
fn deletion_of_an_election_ends_its_observations() {
    let member = Member::start();
    member.grant(1);
    member.resign(&member.elect());

    let observe = Request::post("/v1/elections/observe", r#"{"name":"db"}"#);
    let response = observe.send_until(member.0.launch.client_port, TIMEOUT, |response| {
        response.body.contains("vacant") && member.delete_election() && response.body.contains("was deleted")
    });
    assert!(response.unwrap().body.contains("was deleted"));
}
