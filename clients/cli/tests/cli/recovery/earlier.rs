//! Recoveries that an earlier version, or a crash, has left unfinished.
//! `version-0.2/README.md` describes the stored data.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use tenure_harness::{Launch, earlier_level, earlier_program};

use super::*;

/// Unpacks an archive that version 0.2.0 wrote.
fn unpack(name: &str) -> TempDir {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/recovery/version-0.2").join(name);
    let home = tempfile::tempdir().unwrap();

    let mut tar = Command::new("tar");
    tar.args(["-x", "-z", "--no-same-owner", "-f"]).arg(&archive);
    assert!(tar.current_dir(&home).status().unwrap().success(), "cannot unpack {}", archive.display());
    home
}

/// Turns a restored directory into one of version 0.2.0, which wrote no such file.
fn forget_seed_file(member: &Server) {
    std::fs::remove_file(member.launch.data_dir.join("SEED")).unwrap();
}

#[tokio::test]
async fn unstarted_restore_of_version_0_2_counts_as_a_seed() {
    let original = Server::start();
    let backup = save(&original);
    let previous = token(&restored(&backup, &[]));

    // The directories name only http://localhost:2380, so the flags choose the members.
    let mut members = Cluster::prepared(3, &[]).members;
    for member in &members {
        restore_in_place(member, &backup, &[]);
        forget_seed_file(member);
    }
    start_all(&mut members);

    assert_eq!(cluster_id(&members[0]), cluster_id(&members[2]));
    token_after(&members[1], previous).await;
}

#[tokio::test]
async fn marker_of_version_0_2_causes_one_raise() {
    for marker in ["RAISE-AFTER-RESTORE", "RAISE-AFTER-FORCE"] {
        let mut server = Server::start();
        let previous = token(&server);
        std::fs::write(server.launch.data_dir.join(marker), "").unwrap();

        restart_with(&mut server, &[]);
        token_after(&server, previous).await;
        let before = history(&server).await;
        restart_with(&mut server, &[]);
        assert_eq!(history(&server).await, before);
    }
}

/// A directory in place of a file's temporary name makes the write fail, as a crash there would.
#[tokio::test]
async fn interrupted_force_is_completed_at_the_next_start() {
    for (blocked, is_chosen) in [("TIMELINE.pending.new", false), ("IDENTITY.new", true)] {
        let mut server = Server::start();
        client(&server).put("key", "value", 0).await;
        let old_id = cluster_id(&server);
        server.kill();

        let obstacle = server.launch.data_dir.join(blocked);
        std::fs::create_dir(&obstacle).unwrap();
        server.launch.extra_flags = vec![FORCE.to_owned()];
        server.spawn();
        assert_eq!(server.wait_for_exit(), Some(1));
        std::fs::remove_dir(&obstacle).unwrap();

        restart_with(&mut server, &[]);
        assert_eq!(cluster_id(&server) != old_id, is_chosen, "{blocked}");
        assert_eq!(client(&server).get_all().await.count, 1);
    }
}

#[tokio::test]
#[ignore = "needs an earlier tenured in TENURE_EARLIER"]
async fn earlier_release_runs_on_a_restore_and_its_upgrade_keeps_the_history() {
    let earlier = Server::start_program(earlier_program());
    let backup = save(&earlier);
    let previous = token(&earlier);
    let mut server = restore(&backup, 1, &[]).members.remove(0);
    server.launch.program = earlier_program();
    server.restart();
    assert!(token(&server) > previous);

    let before = history(&server).await;
    server.launch.program = Launch::program_under_test();
    restart_with(&mut server, &[]);
    assert_eq!(history(&server).await, before);
}

#[tokio::test]
#[ignore = "needs an earlier tenured in TENURE_EARLIER"]
async fn late_member_joins_the_restored_cluster_of_an_earlier_release() {
    let earlier = Server::start_program(earlier_program());
    let mut members = restore(&save(&earlier), 3, &[]).members;
    members[..2].iter_mut().for_each(|member| member.launch.program = earlier_program());
    start_all(&mut members[..2]);
    client(&members[0]).put("key", "value", 0).await;

    members[2].restart();
    assert_eq!(cluster_id(&members[2]), cluster_id(&members[0]));
    assert_eq!(client(&members[2]).get_all().await.kvs, client(&members[0]).get_all().await.kvs);
}

#[tokio::test]
#[ignore = "needs an earlier tenured in TENURE_EARLIER"]
async fn earlier_release_runs_on_a_recovered_directory_whose_level_is_held() {
    let earlier = Server::start_program(earlier_program());
    client(&earlier).put("key", "value", 0).await;
    let mut server = restore(&save(&earlier), 1, &[]).members.remove(0);
    restart_with(&mut server, &[&format!("--max-feature-level={}", earlier_level())]);
    let (id, previous) = (cluster_id(&server), token(&server));

    server.launch.program = earlier_program();
    restart_with(&mut server, &[]);
    assert_eq!(cluster_id(&server), id);
    assert!(token(&server) > previous);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn late_member_joins_the_restored_cluster_of_version_0_2() {
    const CLUSTER_ID: u64 = 0x825f_4c32_c16f_b4c3;
    const PEER_PORT: u16 = 2480;
    const HOSTS: [Ipv4Addr; 3] =
        [Ipv4Addr::new(127, 0, 2, 1), Ipv4Addr::new(127, 0, 2, 2), Ipv4Addr::new(127, 0, 2, 3)];

    // The data fixes the peer URLs, so concurrent runs of this test take turns.
    let _guard = eventually("the peer URLs", TIMEOUT, || TcpListener::bind((HOSTS[0], PEER_PORT + 1)).ok());
    let home = unpack("restored.tar.gz");
    let mut cluster = Cluster::configured(3, |number, launch| {
        launch.data_dir = home.path().join(&launch.name);
        launch.host = HOSTS[number];
        launch.peer_port = PEER_PORT;
    });

    start_all(&mut cluster.members[..2]);
    cluster.members[2].restart();

    let found =
        Client::connect(&format!("{}:{}", HOSTS[2], cluster.members[2].launch.client_port)).get_all().await;
    assert_eq!(found.header.unwrap().cluster_id, CLUSTER_ID);
    let pairs: Vec<_> = found.kvs.iter().map(|pair| (&pair.key[..], &pair.value[..])).collect();
    assert_eq!(pairs, [(&b"key"[..], &b"value"[..])]);
}

#[test]
fn restore_of_a_backup_of_version_0_2_warns_of_tokens_in_microseconds() {
    let home = unpack("restored.tar.gz");
    let [backup, data_dir] = ["backup.db", "new"].map(|name| home.path().join(name).display().to_string());

    let output = crate::fixture::tenure(&["snapshot", "restore", &backup, "--data-dir", &data_dir]);
    assert!(output.status.success(), "{output:?}");
    let warnings = String::from_utf8(output.stderr).unwrap();
    assert!(warnings.contains("--revision-skip=microseconds"), "{warnings}");
}

#[test]
fn member_starts_on_the_log_that_aborted_version_0_2() {
    let home = unpack("aborted.tar.gz");
    let server = Server::start_as(Launch::single_member(Launch::program_under_test(), home.path()), home);

    let longest = "n".repeat(65_534);
    assert_eq!(call(&server, "/v3/auth/role/list", "{}")["roles"], serde_json::json!([longest]));
}
