//! Fencing tokens rise across restores, `--force-new-cluster` and migrations, and a watch cannot
//! resume from a revision of the lost history. The submodules use the helpers of this file.

mod earlier;
mod holders;
mod identity;
mod logins;
mod mistakes;
mod procedure;
mod remains;

use serde_json::Value;
use tempfile::TempPath;
use tenure_harness::{Cluster, Server, eventually, get, post};
use tenure_proto::etcdserverpb::HashKvRequest;

use crate::fixture::{Client, TIMEOUT, run_ok};

const FORCE: &str = "--force-new-cluster";
/// Lua writes only revisions below this one exactly.
const SHORT_MAX: i64 = 100_000_000_000_000;

fn client(server: &Server) -> Client {
    Client::connect(&format!("127.0.0.1:{}", server.launch.client_port))
}

fn token(server: &Server) -> i64 {
    let lock = ["lock", "job", "--endpoints", &server.endpoint(), "--", "sh", "-c", "echo $TENURE_TOKEN"];
    run_ok(&lock).trim().parse().unwrap()
}

/// Checks that the server has left `previous` behind, and returns a new token.
async fn token_after(server: &Server, previous: i64) -> i64 {
    let token = token(server);
    let limit = if previous < SHORT_MAX { SHORT_MAX } else { 1 << 53 };
    assert!(previous < token && token < limit, "token {token} follows {previous}");
    client(server).assert_watch_is_compacted(previous + 1).await;
    token
}

fn save(server: &Server) -> TempPath {
    let backup = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    run_ok(&["snapshot", "save", backup.to_str().unwrap(), "--endpoints", &server.endpoint()]);
    backup
}

/// Restores all members of a new cluster without starting them.
fn restore(backup: &TempPath, size: usize, flags: &[&str]) -> Cluster {
    let cluster = Cluster::prepared(size, &[]);
    for member in &cluster.members {
        restore_member(member, backup, member.launch.initial_cluster.as_ref().unwrap(), flags);
    }
    cluster
}

fn restored(backup: &TempPath, flags: &[&str]) -> Server {
    let mut server = restore(backup, 1, flags).members.remove(0);
    server.restart();
    server
}

fn restart_with(server: &mut Server, flags: &[&str]) {
    if server.is_running() {
        server.kill();
    }
    server.launch.extra_flags = flags.iter().map(ToString::to_string).collect();
    server.restart();
}

fn start_all(members: &mut [Server]) {
    for member in members.iter_mut() {
        member.spawn();
    }
    for member in members {
        member.wait_until_ready();
    }
}

/// Returns the revision, the compacted revision and the hash of the history between them.
async fn history(server: &Server) -> (i64, i64, u32) {
    let mut client = client(server);
    client.get_all().await;
    let response = client.maintenance.hash_kv(HashKvRequest::default()).await.unwrap().into_inner();
    (response.header.unwrap().revision, response.compact_revision, response.hash)
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn tokens_rise_across_any_sequence_of_recoveries() {
    let original = Server::start();
    let older = save(&original);
    let mut last = token(&original);

    let first = restored(&older, &[]);
    let newer = save(&first);
    last = token_after(&first, last).await;

    for backup in [&newer, &newer, &older, &older] {
        let mut server = restored(backup, &[]);
        last = token_after(&server, last).await;
        restart_with(&mut server, &[FORCE]);
        last = token_after(&server, last).await;
    }
}

#[tokio::test]
async fn tokens_rise_after_force_new_cluster_on_lagging_member() {
    let mut cluster = Cluster::start(3);
    let mut survivor = cluster.members.remove((cluster.leader().await + 1) % 3);
    survivor.kill();
    let mut last = (0..3).map(|_| token(&cluster.members[0])).max().unwrap();
    drop(cluster);

    for _ in 0..2 {
        restart_with(&mut survivor, &[FORCE]);
        last = token_after(&survivor, last).await;

        // Later starts change nothing, with the flag left in place or without it.
        let before = history(&survivor).await;
        for flags in [&[FORCE][..], &[]] {
            restart_with(&mut survivor, flags);
            assert_eq!(history(&survivor).await, before);
        }
    }
}

/// Replaces the data of a stopped member. `initial_cluster` lists the restored cluster's members.
fn restore_member(member: &Server, backup: &TempPath, initial_cluster: &str, flags: &[&str]) {
    let launch = &member.launch;
    let peer_url = launch.peer_url();
    let members = ["--initial-cluster", initial_cluster, "--initial-advertise-peer-urls", &peer_url];
    restore_in_place(member, backup, &[&["--name", &launch.name][..], &members, flags].concat());
}

/// Replaces the data of a stopped member with the documented command, and returns its warnings.
fn restore_in_place(member: &Server, backup: &TempPath, flags: &[&str]) -> String {
    empty(member);
    let data_dir = member.launch.data_dir.to_str().unwrap();
    let command = ["snapshot", "restore", backup.to_str().unwrap(), "--data-dir", data_dir];

    let output = crate::fixture::tenure(&[&command[..], flags].concat());
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn empty(member: &Server) {
    if member.launch.data_dir.exists() {
        std::fs::remove_dir_all(&member.launch.data_dir).unwrap();
    }
}

/// Kills all members, and deletes their data.
fn destroy(members: &mut [Server]) {
    for member in members {
        if member.is_running() {
            member.kill();
        }
        empty(member);
    }
}

fn call(member: &Server, path: &str, request: &str) -> Value {
    serde_json::from_str(&post(member.launch.client_port, path, request).1).unwrap()
}

fn cluster_id(member: &Server) -> String {
    call(member, "/v3/maintenance/status", "{}")["header"]["cluster_id"].as_str().unwrap().to_owned()
}

/// Waits until the member logs that it waits for this reason, and checks that it tells clients too.
fn assert_waits(member: &Server, reason: &str) {
    let port = member.launch.client_port;
    eventually(reason, TIMEOUT, || member.latest_log().contains(reason).then_some(()));

    for (path, code) in [("/livez", "200"), ("/readyz", "503")] {
        let (head, _) =
            eventually(path, TIMEOUT, || Some(get(port, path)).filter(|(_, body)| body.contains(reason)));
        assert!(head.starts_with(&format!("HTTP/1.1 {code}")), "{path}: {head}");
    }
    eventually("the status has the reason", TIMEOUT, || {
        call(member, "/v3/maintenance/status", "{}")["errors"].to_string().contains(reason).then_some(())
    });
    eventually("the typed status has the reason", TIMEOUT, || {
        call(member, "/v1/problems/status", "{}")["waiting"].as_str()?.contains(reason).then_some(())
    });
    assert!(get(port, "/metrics").1.contains("\netcd_server_has_leader "));
    assert!(!member.latest_log().contains("ready to serve"));
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn restore_raises_revision_once_despite_crash_and_late_member() {
    let original = Cluster::start(3);
    let backup = save(&original.members[0]);
    drop(original);
    let previous = token(&restored(&backup, &[]));

    let mut cluster = restore(&backup, 3, &[]);
    for member in &mut cluster.members[..2] {
        member.spawn();
        assert_waits(member, "is waiting for a quorum");
        member.kill();
    }
    start_all(&mut cluster.members[..2]);
    token_after(&cluster.members[0], previous).await;

    let before = history(&cluster.members[0]).await;
    cluster.members[2].restart();
    for member in &cluster.members {
        assert_eq!(history(member).await, before);
    }
}

#[tokio::test]
async fn restore_bumps_revision_by_exactly_the_given_amount() {
    let original = Server::start();
    let revision = client(&original).put("key", "value", 0).await;
    let backup = save(&original);

    let unchanged = restored(&backup, &["--bump-revision=0", "--mark-compacted=false"]);
    assert_eq!(history(&unchanged).await, history(&original).await);
    let bumped = restored(&backup, &["--bump-revision=1000000000"]);
    assert_eq!(history(&bumped).await.0, revision + 1_000_000_000);
}

#[tokio::test]
async fn tokens_rise_across_migrations_with_revision_ahead_of_clock() {
    let target = Server::start();
    let source = restored(&save(&target), &["--bump-revision=8500000000000000"]);
    let mut last = token(&source);

    for (from, to, mode) in [(&source, &target, "--once"), (&target, &source, "--until-caught-up")] {
        run_ok(&["migrate", "--from", &from.endpoint(), "--to", &to.endpoint(), mode]);
        last = token_after(to, last).await;
    }
}

#[tokio::test]
async fn partial_migration_raises_the_revision_and_keeps_the_history() {
    let target = Server::start();
    let source = restored(&save(&target), &[]);
    let previous = client(&source).put("app/key", "value", 0).await;
    client(&target).put("other", "value", 0).await;
    let (_, compacted, _) = history(&target).await;

    run_ok(&["migrate", "--from", &source.endpoint(), "--to", &target.endpoint(), "--once", "--prefix=app/"]);
    assert!(client(&target).get_all().await.kvs[0].create_revision > previous);
    assert_eq!(history(&target).await.1, compacted);
}

#[tokio::test]
async fn revision_skip_keeps_revisions_within_32_bits() {
    // Helm writes the number like this.
    const SKIP: &str = "--revision-skip=1e+08";
    let original = Server::start();
    let revision = client(&original).put("key", "value", 0).await;

    let mut server = restore(&save(&original), 1, &[]).members.remove(0);
    restart_with(&mut server, &[SKIP]);
    assert_eq!(history(&server).await.0, revision + 100_000_000);
    restart_with(&mut server, &[SKIP, FORCE]);
    assert_eq!(history(&server).await.0, revision + 200_000_000);
    assert!(server.latest_log().contains("fencing tokens repeat if"));

    let raised = call(&server, "/v1/raise-revision", r#"{"above": "300000000"}"#);
    assert_eq!(raised["header"]["revision"], "400000000");
}

#[tokio::test]
async fn revision_in_microseconds_stays_on_its_scale() {
    let original = Server::start();
    let mut server = restore(&save(&original), 1, &[]).members.remove(0);
    restart_with(&mut server, &["--revision-skip=microseconds"]);
    let previous = token(&server);
    assert!(previous > 10 * SHORT_MAX);

    let backup = save(&server);
    let previous = token_after(&restored(&backup, &[]), token(&server)).await;
    token_after(&restored(&backup, &[]), previous).await;

    server.kill();
    assert!(restore_in_place(&server, &backup, &[]).contains("more than 14 digits"));
}

#[tokio::test]
async fn recovery_raises_the_revision_while_the_feature_level_is_held() {
    const HELD: &str = "--max-feature-level=10";
    let mut server = Cluster::start_with(1, &[HELD]).members.remove(0);
    let previous = token(&server);

    restart_with(&mut server, &[HELD, FORCE]);
    assert!(token_after(&server, previous).await > 1_000_000_000_000);
}
