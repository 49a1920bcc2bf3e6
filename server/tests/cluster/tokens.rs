//! The revision jumps to the clock before the first grant of each Raft term, and only then.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_harness::{Cluster, Server, eventually, post};
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tenure_state::raise::TICKS;
use tokio_stream::StreamExt;

use super::held_level::move_leader;
use super::support::{TIMEOUT, call, header, write_key};

/// Number of ticks in a minute.
const MINUTE: i64 = 6_000_000;

fn number(value: &Value) -> i64 {
    value.as_str().unwrap_or_else(|| panic!("expected a number in a string, got {value}")).parse().unwrap()
}

fn revision(member: &Server) -> i64 {
    number(&header(member)["revision"])
}

fn open_session(member: &Server) -> Value {
    call(member, "/v1/sessions/open", &json!({"ttl": 60}))["session"]["id"].take()
}

/// Takes a lock that no earlier call has taken, and returns its token.
fn lock(member: &Server) -> i64 {
    let session = open_session(member);
    let name = format!("lock-{}", number(&session));
    let request = json!({"locks": [{"name": name}], "session_id": session, "owner_id": "a"});
    number(&call(member, "/v1/locks/acquire", &request)["grants"][0]["token"])
}

fn is_readable(member: &Server, revision: i64) -> bool {
    let request = json!({"key": "a2V5", "revision": revision}).to_string();
    post(member.launch.client_port, "/v3/kv/range", &request).0.starts_with("HTTP/1.1 200")
}

#[test]
fn tokens_rise_after_the_disk_was_put_back_or_lost() {
    let mut server = Server::start();
    let data_dir = server.launch.data_dir.clone();
    let copy = data_dir.with_extension("copy");
    lock(&server);
    server.stop();
    assert!(Command::new("cp").arg("-a").args([&data_dir, &copy]).status().unwrap().success());
    server.restart();
    let mut tokens = vec![lock(&server), lock(&server)];

    for earlier in [Some(copy), None] {
        server.kill();
        fs::remove_dir_all(&data_dir).unwrap();
        earlier.inspect(|copy| fs::rename(copy, &data_dir).unwrap());
        server.restart();
        tokens.push(lock(&server));
    }
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

#[test]
fn only_grants_of_locks_and_elections_cause_a_jump() {
    let server = Server::start();
    write_key(&server);
    let session = open_session(&server);
    call(&server, "/v3/lock/lock", &json!({"name": "bA==", "lease": session}));
    call(&server, "/v1/elections/policy", &json!({"name": "db", "set": {}}));
    assert!(revision(&server) < 100);

    let request = json!({"name": "db", "session_id": session, "candidate_id": "a"});
    let term = call(&server, "/v1/elections/stand", &request);
    assert!(TICKS.contains(&number(&term["guard"]["token"])), "{term}");
}

#[test]
fn fixed_skip_keeps_tokens_small() {
    let token = lock(&Server::start_with(&["--revision-skip=1000000"]));
    assert!(token < 100, "{token}");
}

#[tokio::test]
async fn members_share_one_jump_per_term() {
    let cluster = Cluster::start_with(3, &["--election-timeout=5000"]);
    let leader = cluster.leader().await;
    let tokens: Vec<i64> = cluster.members.iter().map(lock).collect();
    assert!(TICKS.contains(&tokens[0]) && tokens[2] - tokens[0] < 20, "{tokens:?}");

    move_leader(&cluster, (leader + 1) % 3).await;
    let next = lock(&cluster.members[leader]);
    assert!(next - tokens[2] > 100, "{next} after {tokens:?}");
}

#[tokio::test]
async fn jump_keeps_history_and_watches() {
    let server = Server::start();
    write_key(&server);
    let create = WatchCreateRequest { key: "key".into(), start_revision: 2, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::connect(server.endpoint()).await.unwrap();
    let mut watch = client.watch(tokio_stream::once(request)).await.unwrap().into_inner();

    let token = lock(&server);
    write_key(&server);

    let mut revisions = Vec::new();
    while revisions.len() < 2 {
        let response = tokio::time::timeout(TIMEOUT, watch.message()).await.unwrap().unwrap().unwrap();
        assert!(!response.canceled, "{response:?}");
        revisions.extend(response.events.into_iter().map(|event| event.kv.unwrap().mod_revision));
    }
    assert_eq!(revisions, [2, token + 1]);
    assert!(is_readable(&server, 1));
}

#[tokio::test]
async fn watch_ends_only_if_it_has_reached_a_skipped_revision() {
    let server = Server::start();
    let watch = async |reached: i64| {
        let create = WatchCreateRequest { key: "key".into(), start_revision: 50, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut request = tonic::Request::new(tokio_stream::once(request));
        request.metadata_mut().insert("tenure-reached", reached.into());
        WatchClient::connect(server.endpoint()).await.unwrap().watch(request).await.unwrap().into_inner()
    };

    // Revision 2 opens the session, so the jump starts there.
    let mut watches = vec![watch(0).await, watch(2).await, watch(3).await];
    for watch in &mut watches {
        assert!(watch.message().await.unwrap().unwrap().created);
    }
    let token = lock(&server);
    for reached in [0, 2, 3, token - 2, token - 1] {
        watches.push(watch(reached).await);
    }
    write_key(&server);

    let mut results = Vec::new();
    for watch in watches {
        let mut responses =
            watch.filter(|response| !response.as_ref().is_ok_and(|response| response.created));
        let response = tokio::time::timeout(TIMEOUT, responses.next()).await.unwrap().unwrap();
        results.push(response.map(|response| response.events.len()).map_err(|status| status.code()));
    }
    let (event, ended) = (Ok(1), Err(tonic::Code::OutOfRange));
    // A new watch from a skipped revision is cancelled, with a response that has no event.
    let cancelled = Ok(0);
    assert_eq!(results, [event, event, ended, cancelled, event, ended, ended, event]);
}

#[test]
fn retention_by_revisions_ignores_the_jump() {
    let mut server = Server::start();
    (0..30).for_each(|_| write_key(&server));
    lock(&server);

    // The session and the grant are two of the ten changes after revision 23.
    server.stop();
    server.launch.extra_flags =
        ["--auto-compaction-mode=revision", "--auto-compaction-retention=10"].map(String::from).into();
    server.restart();
    eventually("a compaction", TIMEOUT, || (!is_readable(&server, 22)).then_some(()));
    assert!(is_readable(&server, 23));
}

#[test]
fn waiter_gets_its_lock_after_a_jump_at_a_full_quota() {
    let mut server = Server::start();
    let [holder, waiter] = [(); 2].map(|()| open_session(&server));
    let acquire = |session: &Value| json!({"locks": [{"name": "a"}], "session_id": session, "owner_id": "a", "wait_ms": 1, "keep_place": true});
    let first = number(&call(&server, "/v1/locks/acquire", &acquire(&holder))["grants"][0]["token"]);
    call(&server, "/v1/locks/acquire", &acquire(&waiter));

    server.stop();
    server.launch.extra_flags.push("--quota-backend-bytes=100".to_owned());
    server.restart();
    let (_, refusal) = post(server.launch.client_port, "/v3/kv/put", r#"{"key": "a2V5"}"#);
    assert!(refusal.contains("database space exceeded"), "{refusal}");

    call(&server, "/v1/sessions/close", &json!({"session": holder}));
    let second = eventually("the next grant", TIMEOUT, || {
        let lock = call(&server, "/v1/locks/inspect", &json!({"name": "a"}));
        lock.pointer("/holders/0/token").map(number)
    });
    assert!(second - first > 100, "{second} after {first}");
}

/// Returns the command that runs a member with a wrong wall clock.
fn faketime(offset: &str) -> Vec<String> {
    let library = "LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
    ["env", library, "FAKETIME_DONT_FAKE_MONOTONIC=1", &format!("FAKETIME={offset}")].map(String::from).into()
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn jump_ignores_one_wrong_clock_and_has_no_fallback() {
    let expected = lock(&Server::start());
    for offset in ["+1y", "-100d"] {
        let mut cluster = Cluster::prepared(3, &[]);
        cluster.members[0].launch.wrapper = faketime(offset);
        cluster.start_all();
        move_leader(&cluster, 0).await;

        let token = lock(&cluster.members[0]);
        assert!((expected..expected + 10 * MINUTE).contains(&token), "{offset}: {token} after {expected}");
    }

    let server = Server::start_configured(|launch| launch.wrapper = faketime("-30y"));
    assert!(lock(&server) < 100);
    assert!(server.log().contains("wall clock is implausible"));
}
