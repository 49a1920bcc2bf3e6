//! Fencing tokens rise across restores, `--force-new-cluster` and migrations, and a watch cannot
//! resume from a revision of the lost history. A recovered cluster does not serve beside the old one.

use tempfile::TempPath;
use tenure_harness::{Cluster, Launch, Server, eventually};
use tenure_proto::etcdserverpb::HashKvRequest;

use crate::fixture;
use crate::fixture::{Client, TIMEOUT, run_ok};

const FORCE: &str = "--force-new-cluster";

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
    assert!(previous < token && token < 1 << 53, "token {token} follows {previous}");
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
    if launch.data_dir.exists() {
        std::fs::remove_dir_all(&launch.data_dir).unwrap();
    }

    let command = ["snapshot", "restore", backup.to_str().unwrap(), "--name", &launch.name];
    let data_dir = ["--data-dir", launch.data_dir.to_str().unwrap()];
    let peers = ["--initial-cluster", initial_cluster, "--initial-advertise-peer-urls", &launch.peer_url()];
    run_ok(&[&command[..], &data_dir, &peers, flags].concat());
}

fn assert_start_is_refused(member: &mut Server) {
    member.spawn();
    assert_eq!(member.wait_for_exit(), Some(1));

    let log = member.latest_log();
    assert!(log.contains("still has a quorum") && log.contains("tenure member replace"), "{log}");
}

#[tokio::test]
async fn recovered_member_starts_only_once_the_old_cluster_has_no_quorum() {
    let mut cluster = Cluster::start(3);
    let backup = save(&cluster.members[0]);
    let mut member = cluster.members.remove((cluster.leader().await + 1) % 3);
    member.kill();

    // The refusal changes nothing, so the member can return to its cluster.
    member.launch.extra_flags = vec![FORCE.to_owned()];
    assert_start_is_refused(&mut member);
    restart_with(&mut member, &[]);
    assert_eq!(run_ok(&["member", "ls", "--endpoints", &member.endpoint()]).matches("voter").count(), 3);
    member.kill();

    let alone = format!("{}={}", member.launch.name, member.launch.peer_url());
    for flags in [&["--bump-revision=5"][..], &[]] {
        restore_member(&member, &backup, &alone, flags);
        assert_start_is_refused(&mut member);
    }

    let previous = token(&cluster.members[0]);
    cluster.members[0].kill();
    member.restart();
    token_after(&member, previous).await;
}

#[tokio::test]
async fn members_can_be_restored_one_by_one() {
    let mut cluster = Cluster::start(3);
    let backup = save(&cluster.members[0]);
    let initial_cluster = cluster.members[0].launch.initial_cluster.clone().unwrap();
    let first = (cluster.leader().await + 1) % 3;
    let second = (first + 1) % 3;
    let is_logged = |cluster: &Cluster, text: &str| {
        cluster.members.iter().any(|member| member.log().contains(text)).then_some(())
    };

    // The old leader reports the restored member, although it has already reported its outage.
    cluster.members[first].kill();
    eventually("the outage is logged", TIMEOUT, || is_logged(&cluster, "Connection refused"));
    restore_member(&cluster.members[first], &backup, &initial_cluster, &[]);
    cluster.members[first].spawn();
    eventually("the mismatch is logged", TIMEOUT, || is_logged(&cluster, "cluster ID mismatch"));

    let previous = token(&cluster.members[second]);
    cluster.members[second].kill();
    restore_member(&cluster.members[second], &backup, &initial_cluster, &[]);
    cluster.members[second].restart();
    cluster.members[first].wait_until_ready();
    token_after(&cluster.members[first], previous).await;
}

/// The founders' third member never starts, so the backup has the lowest feature level.
#[tokio::test]
async fn restore_raises_revision_once_despite_crash_and_late_member() {
    let mut original = Cluster::prepared(3, &[]);
    start_all(&mut original.members[..2]);
    let backup = save(&original.members[0]);
    drop(original);
    let previous = token(&restored(&backup, &[]));

    let mut cluster = restore(&backup, 3, &[]);
    for member in &mut cluster.members[..2] {
        member.spawn();
        fixture::running::until("the start", || !member.launch.data_dir.join("RESTORED").exists());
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
#[ignore = "needs an earlier tenured in TENURE_EARLIER"]
async fn earlier_release_runs_on_a_restore_and_its_upgrade_keeps_the_history() {
    let earlier = Server::start_program(std::env::var_os("TENURE_EARLIER").unwrap().into());
    let mut server = restore(&save(&earlier), 1, &[]).members.remove(0);
    server.launch.program = earlier.launch.program.clone();
    server.restart();
    token_after(&server, token(&earlier)).await;

    let before = history(&server).await;
    server.launch.program = Launch::program_under_test();
    restart_with(&mut server, &[]);
    assert_eq!(history(&server).await, before);
}
