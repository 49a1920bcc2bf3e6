//! Tests that the age of the history does not depend on how long a member has run.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tenure_harness::Cluster;

use super::*;
use crate::cluster::held_level::move_leader;
use crate::cluster::support::{add_member, wait_for_any_log};

/// Writes a key twice, and returns the first revision.
fn write_history(member: &Server) -> i64 {
    let first = put(member, 0, 0).unwrap();
    put(member, 0, 0).unwrap();
    first
}

#[test]
fn history_ages_while_a_member_is_killed_again_and_again() {
    let mut server = Server::start_with(&["--auto-compaction-retention=3s"]);
    let started = Instant::now();
    let first = write_history(&server);

    eventually("a compaction", TIMEOUT, || {
        server.kill();
        server.restart();
        is_compacted(&server, first).then_some(())
    });
    assert!(started.elapsed() > Duration::from_millis(2_900), "compacted within the retention");
}

#[tokio::test]
async fn new_leader_compacts_by_revisions_at_once() {
    let cluster =
        Cluster::start_with(2, &["--auto-compaction-mode=revision", "--auto-compaction-retention=3"]);
    let follower = 1 - cluster.leader().await;
    let revisions: Vec<i64> = (0..6).map(|_| put(&cluster.members[0], 0, 0).unwrap()).collect();

    move_leader(&cluster, follower).await;

    wait_until_compacted(&cluster.members[0], revisions[1]);
    assert!(!is_compacted(&cluster.members[0], revisions[2]));
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn added_member_inherits_ages_and_running_member_ignores_clock_jumps() {
    const RETENTION: &str = "--auto-compaction-retention=1h";
    let clock = tempfile::NamedTempFile::new().unwrap();
    fs::write(&clock, "+0").unwrap();
    let faketime = vec![
        "env".to_owned(),
        "LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1".to_owned(),
        format!("FAKETIME_TIMESTAMP_FILE={}", clock.path().display()),
        "FAKETIME_NO_CACHE=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ];

    // A start takes a sample.
    let mut cluster = Cluster::start_with(1, &[RETENTION]);
    let founder = &mut cluster.members[0];
    let old = write_history(founder);
    founder.kill();
    founder.launch.wrapper = faketime.clone();
    founder.restart();
    let recent = write_history(founder);

    // The compactor checks every second.
    fs::write(&clock, "+2h").unwrap();
    sleep(Duration::from_secs(3));
    assert!(!is_compacted(founder, old));

    let added = add_member(&mut cluster);
    cluster.members[added].launch.wrapper = faketime;
    cluster.members[added].launch.extra_flags.push(RETENTION.into());
    cluster.members[added].restart();
    wait_for_any_log(&cluster, "promoted a new member to voter");
    move_leader(&cluster, added).await;

    wait_until_compacted(&cluster.members[added], old);
    assert!(!is_compacted(&cluster.members[added], recent));
}
