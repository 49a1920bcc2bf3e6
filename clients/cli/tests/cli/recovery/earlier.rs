//! Recoveries that an earlier version, or a crash, has left unfinished.

use tenure_harness::{Launch, earlier_level, earlier_program};

use super::*;

/// The feature level of version 0.3.0.
const LEVEL_OF_0_3: u32 = 6;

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
    let mut server = restore(&save(&earlier), 1, &[]).members.remove(0);
    server.launch.program = earlier_program();
    server.restart();
    assert!(token(&server) > token(&earlier));

    let before = history(&server).await;
    server.launch.program = Launch::program_under_test();
    restart_with(&mut server, &[]);
    assert_eq!(history(&server).await, before);
}

#[tokio::test]
#[ignore = "needs an earlier tenured in TENURE_EARLIER"]
async fn late_member_joins_the_restored_cluster_of_an_earlier_release() {
    let earlier = Server::start_program(earlier_program());
    let backup = save(&earlier);
    let mut members = restore(&backup, 3, &[]).members;
    let is_before_0_3 = earlier_level() < LEVEL_OF_0_3;
    if is_before_0_3 {
        members.iter().for_each(forget_seed_file);
    }
    members[..2].iter_mut().for_each(|member| member.launch.program = earlier_program());
    start_all(&mut members[..2]);
    client(&members[0]).put("key", "value", 0).await;

    members[2].restart();
    assert_eq!(cluster_id(&members[2]), cluster_id(&members[0]));
    assert_eq!(client(&members[2]).get_all().await.kvs, client(&members[0]).get_all().await.kvs);

    members[2].kill();
    let warnings = restore_in_place(&members[2], &backup, &[]);
    assert_eq!(warnings.contains("--revision-skip=microseconds"), is_before_0_3, "{warnings}");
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

#[test]
#[ignore = "needs an earlier tenured in TENURE_EARLIER"]
fn member_starts_on_the_log_that_aborted_an_earlier_release() {
    let mut server = Server::start_program(earlier_program());
    let longest = "n".repeat(65_534);
    run_ok(&["role", "add", &longest, "--endpoints", &server.endpoint()]);
    crate::fixture::tenure(&["role", "add", &format!("{longest}n"), "--endpoints", &server.endpoint()]);

    // A release build aborts. In a debug build, only the store's thread ends. Version 0.3.0 refuses
    // the name instead.
    if earlier_level() < LEVEL_OF_0_3 {
        eventually("the earlier release's panic", TIMEOUT, || {
            server.log().contains("65535 bytes").then_some(())
        });
    }
    server.kill();

    server.launch.program = Launch::program_under_test();
    server.restart();
    assert_eq!(call(&server, "/v3/auth/role/list", "{}")["roles"], serde_json::json!([longest]));
}
