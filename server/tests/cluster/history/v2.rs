//! Tests which v2 events remain after compactions.

use tenure_harness::http::Request;

use super::*;

const ENABLE: &str = "--enable-v2";

fn send(server: &Server, method: &str, target: &str, body: &str) -> Value {
    let path = &format!("/v2/keys{target}");
    let headers = "Content-Type: application/x-www-form-urlencoded\r\n";
    let response = Request { method, path, host: "localhost", headers, body }.send(server.launch.client_port);
    serde_json::from_str(&response.body).unwrap_or_else(|_| panic!("{response:?}"))
}

/// Sets the key, and returns the event's index.
fn set(server: &Server, value: &str) -> i64 {
    send(server, "PUT", "/key", &format!("value={value}"))["node"]["modifiedIndex"].as_i64().unwrap()
}

fn wait(server: &Server, index: i64) -> Value {
    send(server, "GET", &format!("/key?wait=true&waitIndex={index}"), "")
}

#[test]
#[ignore = "takes too long for the default run"]
fn latest_thousand_events_survive_a_compaction_and_a_restart() {
    let mut server = Server::start_with(&[ENABLE, "--auto-compaction-retention=1s"]);
    let indexes: Vec<i64> = (0..1_010).map(|number| set(&server, &number.to_string())).collect();
    put(&server, 0, 0).unwrap();
    wait_until_compacted(&server, indexes[1_009]);

    for _ in 0..2 {
        let oldest = wait(&server, indexes[10]);
        assert_eq!([&oldest["prevNode"]["value"], &oldest["node"]["value"]], ["9", "10"]);
        assert_eq!(wait(&server, indexes[8])["errorCode"], 401);

        server.stop();
        server.restart();
    }
}

#[test]
fn quiet_tree_keeps_its_events_while_a_full_store_is_compacted() {
    let mut server = Server::start_with(&[ENABLE, "--quota-backend-bytes=1000000"]);
    let index = set(&server, "held");
    put(&server, 0, 0).unwrap();
    send(&server, "DELETE", "/key", "");
    assert!((0..30).all(|_| put(&server, 0, 100_000).is_some()));

    server.stop();
    server.restart();

    assert!(is_compacted(&server, index + 10));
    let event = wait(&server, index + 1);
    assert_eq!([&event["action"], &event["prevNode"]["value"]], ["delete", "held"]);
}

#[test]
fn internal_compaction_after_a_restart_keeps_the_events_that_fit() {
    let mut server = Server::start_with(&[ENABLE]);
    let value = "v".repeat(9_000);
    let indexes: Vec<i64> = (0..30).map(|_| set(&server, &value)).collect();

    // The limit is a sixteenth of the quota, which is enough for ten events.
    server.stop();
    server.launch.extra_flags.push("--quota-backend-bytes=1550000".into());
    server.restart();
    eventually("a compaction", TIMEOUT, || (size(&server) < 120_000).then_some(()));

    assert_eq!(wait(&server, indexes[20])["prevNode"]["modifiedIndex"], indexes[19]);
    assert_eq!(wait(&server, indexes[18])["errorCode"], 401);
}

#[test]
fn watch_resumes_at_and_after_the_index_of_error_401() {
    let server = Server::start_with(&[ENABLE, "--quota-backend-bytes=1000000"]);
    let first = set(&server, "first");
    assert!((0..12).all(|_| put(&server, 0, 100_000).is_some()));

    // A client's compaction also removes the events that automatic ones have kept.
    for (method, action) in [("PUT", "set"), ("DELETE", "delete")] {
        let last = send(&server, method, "/key", "")["node"]["modifiedIndex"].take();
        call(&server, "/v3/kv/compaction", &json!({"revision": last, "physical": true}));
        let error = wait(&server, first);
        assert_eq!(error["errorCode"], 401);

        let index = error["index"].as_i64().unwrap();
        set(&server, "next");
        assert_eq!(wait(&server, index)["action"], action);
        assert_eq!(wait(&server, index + 1)["node"]["value"], "next");
    }
}
