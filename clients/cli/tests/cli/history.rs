//! Tests what `tenure history` and `tenure why` tell about the past, also after a restore.

use serde_json::Value;
use tenure_harness::{Server, get};

use crate::fixture::running::until;
use crate::fixture::{run_err, run_ok};

#[test]
fn failures_of_the_night_are_found_in_the_morning_and_in_a_backup() {
    let mut server = Server::start();
    let endpoint = server.endpoint();
    let run = |args: &[&str]| run_ok(&[&["--endpoints", &endpoint], args].concat());
    let fail = |args: &[&str]| run_err(&[&["--endpoints", &endpoint], args].concat());
    let json =
        |args: &[&str]| serde_json::from_str::<Value>(&run(&[args, &["-o", "json"]].concat())).unwrap();

    run(&["lock", "schema", "--", "true"]);
    assert_eq!(fail(&["lock", "report", "--once-per", "24h", "--", "sh", "-c", "exit 13"]).0, 13);
    run(&["lock", "report", "--once-per", "24h", "--retry", "--", "true"]);
    assert_eq!(fail(&["elect", "primary", "--", "sh", "-c", "exit 9"]).0, 9);

    let entries = json(&["history", "--since", "1h"]);
    let states: Vec<_> = entries.as_array().unwrap().iter().map(|entry| &entry["state"]).collect();
    assert_eq!(states, ["failed", "succeeded", "failed", "released"]);
    assert_eq!(json(&["history", "primary"])[0]["note"], "the command exited with code 9");
    let terms = run(&["history", "primary"]);
    assert!(terms.contains(" failed ") && !terms.contains("resigned"), "{terms}");
    assert!(run(&["why", "report"]).contains("failed (exit code 13)"));

    let second = (entries[3]["startUnixMs"].as_i64().unwrap() / 1_000).to_string();
    let holder = format!(":{} held the lock", entries[3]["pid"].as_str().unwrap());
    assert!(run(&["why", "schema", "--at", &second]).contains(&holder));
    assert!(run(&["why", "schema", "--at", "1h"]).contains("had no recorded holder"));
    assert_eq!(fail(&["why", "schema", "--at", "2999-01-01T00:00Z"]).0, 2);

    until("the term is stored", || {
        get(server.launch.client_port, "/metrics").1.contains("tenure_history_entries{class=\"terms\"} 1")
    });
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    run(&["snapshot", "save", backup.to_str().unwrap()]);
    server.stop();
    std::fs::remove_dir_all(&server.launch.data_dir).unwrap();
    run_ok(&[
        "snapshot",
        "restore",
        backup.to_str().unwrap(),
        "--data-dir",
        server.launch.data_dir.to_str().unwrap(),
    ]);
    server.restart();

    assert_eq!(json(&["history", "--since", "1h"]), entries);
    assert!(run(&["history", "report"]).contains("nothing was recorded"));
}
