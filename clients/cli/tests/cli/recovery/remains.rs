//! A recovery covers the holders that its data lacks, and names what it leaves to the operator.

use serde_json::json;
use tenure_recipes::long_ttl::NOTES_MAX;

use super::holders::{ok, open_session, v2};
use super::*;
use crate::fixture::run_err;

/// Starts a member, and waits until it remembers long TTLs.
fn start(flags: &[&str]) -> Server {
    let server = Server::start_with(flags);
    let line = format!("\ntenure_feature_level {}\n", tenure_state::level::LATEST);
    eventually("the level", TIMEOUT, || {
        get(server.launch.client_port, "/metrics").1.contains(&line).then_some(())
    });
    server
}

fn is_granted(server: &Server, name: &str) -> bool {
    let request = json!({"locks": [{"name": name}], "session_id": open_session(server, 30), "owner_id": "b", "wait_ms": 0});
    call(server, "/v1/locks/acquire", &request.to_string())["outcome"] == "GRANTED"
}

fn leader(server: &Server, name: &str) -> Value {
    call(server, "/v1/elections/leader", &json!({"name": name}).to_string())["term"]["leader"]["id"].take()
}

fn notes(server: &Server) -> Value {
    call(
        server,
        "/v3/kv/range",
        r#"{"key": "L190ZW51cmUvbG9uZy10dGwv", "range_end": "L190ZW51cmUvbG9uZy10dGww"}"#,
    )["kvs"]
        .take()
}

#[test]
fn names_with_long_ttls_stay_withheld_until_root_skips_the_delay() {
    let mut server = start(&[]);
    for line in ["lock export --ttl 1h", "lock short --ttl 60s", "elect db --ttl 30m"] {
        run_ok(
            &[
                &["--endpoints", &server.endpoint()],
                &line.split(' ').collect::<Vec<_>>()[..],
                &["--", "true"],
            ]
            .concat(),
        );
    }
    let backup = save(&server);
    server.kill();

    let mut copy = Cluster::prepared(1, &[]).members.remove(0);
    let warnings = restore_in_place(&copy, &backup, &[]);
    let expected = r#"withholds the lock "export" for 3600 s, the election "db" for 1800 s, because"#;
    assert!(warnings.contains(expected), "{warnings}");
    copy.restart();
    restart_with(&mut server, &[FORCE]);

    for recovered in [&mut server, &mut copy] {
        restart_with(recovered, &[]);
        let stand = json!({"name": "db", "session_id": open_session(recovered, 60), "candidate_id": "b"});
        call(recovered, "/v1/elections/stand", &stand.to_string());
        assert!(is_granted(recovered, "short") && !is_granted(recovered, "export"));
        assert_ne!(leader(recovered, "db"), "b");
        assert!(ok(recovered, "why export").contains("delay"));

        for name in ["export", "db"] {
            assert_eq!(ok(recovered, &format!("break {name} --skip-delay")), "skipped the lock delay");
        }
        assert!(is_granted(recovered, "export"));
        eventually("the election", TIMEOUT, || (leader(recovered, "db") == "b").then_some(()));
        let (_, error) = run_err(&["break", "db", "--skip-delay", "--endpoints", &recovered.endpoint()]);
        assert!(error.contains("has no lock delay in progress"), "{error}");
    }
}

#[test]
fn long_ttl_is_written_once_and_only_at_its_level() {
    let grant = |server: &Server, ttl| {
        run_ok(&["lock", "a", "--ttl", ttl, "--endpoints", &server.endpoint(), "--", "true"])
    };
    let held = Server::start_with(&["--max-feature-level=10"]);
    grant(&held, "1h");
    assert!(notes(&held).is_null());

    let server = start(&[]);
    // The first grant of a new day writes the note again.
    eventually("two grants without a write", TIMEOUT, || {
        let [first, second] = ["1h", "10m"].map(|ttl| (grant(&server, ttl), notes(&server)).1);
        (first.is_array() && first == second).then_some(())
    });
    grant(&server, "2h");
    assert_eq!(notes(&server).as_array().unwrap().len(), 1);
    assert!(
        restore_in_place(&Cluster::prepared(1, &[]).members[0], &save(&server), &[]).contains("for 7200 s")
    );
}

#[test]
#[ignore = "takes too long for the default run"]
fn names_beyond_the_limit_are_reported_instead_of_withheld() {
    let server = start(&[]);
    let session = open_session(&server, 900);
    for number in 0..NOTES_MAX + 10 {
        let request =
            json!({"locks": [{"name": format!("n{number}")}], "session_id": session, "owner_id": "a"});
        assert_eq!(call(&server, "/v1/locks/acquire", &request.to_string())["outcome"], "GRANTED");
    }
    call(&server, "/v1/sessions/close", &json!({"session": session}).to_string());
    assert_eq!(notes(&server).as_array().unwrap().len(), NOTES_MAX + 1);

    let mut copy = Cluster::prepared(1, &[]).members.remove(0);
    let warnings = restore_in_place(&copy, &save(&server), &[]);
    assert!(warnings.contains("1995 more") && warnings.contains("--recovery-wait=900s"), "{warnings}");
    copy.restart();
    assert!(!is_granted(&copy, "n1999") && is_granted(&copy, "n2000"));
}

#[test]
fn sync_keys_are_kept_and_reported_until_they_are_written_again() {
    const SYNC: &str = r#"{"leader":"a","sync_standby":"b"}"#;
    let mut server = start(&["--enable-v2"]);
    for (key, value) in [
        ("pg/initialize", "1"),
        ("pg/sync", SYNC),
        ("off/initialize", "1"),
        ("off/sync", "{}"),
        ("app/sync", SYNC),
    ] {
        ok(&server, &format!("put /service/{key} {value}"));
    }
    v2(&server, "PUT", "/service/old/initialize?value=1");
    v2(&server, "PUT", "/service/old/sync?value=%7B%22leader%22:%22a%22%7D");
    let backup = save(&server);
    server.kill();

    let warnings = restore_in_place(&server, &backup, &[]);
    for (key, is_named) in [("pg", true), ("old", true), ("off", false), ("app", false)] {
        assert_eq!(warnings.contains(&format!("\"/service/{key}/sync\"")), is_named, "{key}: {warnings}");
    }
    server.restart();
    assert_eq!(ok(&server, "get /service/pg/sync"), SYNC);
    let expect_reported = |expected: &[&str]| {
        eventually("the reported keys", TIMEOUT, || {
            let output = crate::fixture::tenure(&["doctor", "--endpoints", &server.endpoint()]);
            let text = String::from_utf8(output.stdout).unwrap();
            let reported =
                ["pg", "old"].into_iter().filter(|scope| text.contains(&format!("/service/{scope}/sync")));
            reported.eq(expected.iter().copied()).then_some(())
        });
    };
    expect_reported(&["pg", "old"]);

    ok(&server, &format!("put /service/pg/sync {SYNC}"));
    expect_reported(&["old"]);
    v2(&server, "DELETE", "/service/old/sync");
    expect_reported(&[]);
}

#[test]
fn restore_says_if_the_backup_has_no_authentication() {
    let server = Server::start();
    let spare = Cluster::prepared(1, &[]).members.remove(0);
    assert!(restore_in_place(&spare, &save(&server), &[]).contains("has no authentication"));

    ok(&server, "user add root:of-root --role root");
    ok(&server, "auth enable");
    let backup = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    ok(&server, &format!("snapshot save {} --user root:of-root", backup.display()));
    assert!(!restore_in_place(&spare, &backup, &[]).contains("authentication"));
}

#[tokio::test]
async fn watch_fails_if_the_revision_before_its_start_was_skipped() {
    let server = start(&[]);
    let last = client(&server).put("key", "value", 0).await;
    assert!(token(&server) > last + 10);

    // Only a lost history has had the revision `last + 5`.
    client(&server).assert_watch_is_compacted(last + 6).await;
    let watch = json!({"create_request": {"key": "a2V5", "start_revision": last}}).to_string();
    let request = tenure_harness::http::Request::post("/v3/watch", &watch);
    let response =
        request.send_until(server.launch.client_port, TIMEOUT, |response| response.body.contains("events"));
    assert!(response.unwrap().body.contains("events"));
}
