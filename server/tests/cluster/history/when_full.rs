//! Tests `--compact-when-full`.

use tenure_harness::Cluster;

use super::*;
use crate::cluster::support::own_id;

const QUOTA: &str = "--quota-backend-bytes=1000000";
const DISABLED: &str = "--compact-when-full=false";

#[test]
fn only_the_oldest_history_is_compacted_after_a_restart() {
    let mut server = Server::start_with(&[QUOTA]);
    let revisions: Vec<i64> = (0..85).map(|_| put(&server, 0, 10_000).unwrap()).collect();
    assert_eq!(quota_compactions(&server), 0);

    server.kill();
    server.restart();
    for _ in 0..14 {
        put(&server, 0, 10_000).unwrap();
    }
    assert_eq!(quota_compactions(&server), 0, "recent history stays until a write lacks room");
    put(&server, 0, 10_000).unwrap();

    wait_until_compacted(&server, revisions[5]);
    assert!(!is_compacted(&server, revisions[25]));
    crate::cluster::support::wait_for_log(&server, "compacted the oldest history");
    assert_eq!(quota_compactions(&server), 1);
}

#[test]
#[ignore = "takes too long for the default run"]
fn bursts_of_large_writes_through_all_members_succeed() {
    let cluster = Cluster::start_with(3, &[QUOTA]);

    std::thread::scope(|scope| {
        for member in cluster.members.iter().cycle().take(6) {
            scope.spawn(move || assert!((0..5).all(|_| put(member, 0, 300_000).is_some())));
        }
    });

    for member in &cluster.members {
        assert!(!member.log().contains("NOSPACE"));
        eventually("a store within its quota", TIMEOUT, || (size(member) < 1_000_000).then_some(()));
    }
}

#[test]
fn raised_alarm_does_not_refuse_the_first_write() {
    let mut server = Server::start_with(&[QUOTA, DISABLED]);
    let revisions: Vec<i64> = (0..30).map_while(|_| put(&server, 0, 50_000)).collect();
    assert_eq!(revisions.len(), 19, "without compaction, history fills the store");

    server.stop();
    server.launch.extra_flags.pop();
    server.restart();

    assert!(put(&server, 0, 50_000).is_some());
    assert!(!is_compacted(&server, revisions[5]));
}

#[test]
fn alarm_of_a_stopped_member_is_cleared_but_that_of_a_client_stays() {
    let mut cluster = Cluster::start(3);
    let stopped = own_id(&cluster.members[2]);
    cluster.members[2].stop();

    for (id, is_cleared) in [(stopped, true), (json!("1"), false)] {
        let alarm = json!({"action": "ACTIVATE", "memberID": id, "alarm": "NOSPACE"});
        call(&cluster.members[0], "/v3/maintenance/alarm", &alarm);
        assert_eq!(put(&cluster.members[0], 0, 10).is_some(), is_cleared, "{id}");
    }
}

#[tokio::test]
async fn one_follower_with_the_flag_makes_room_for_all() {
    let mut cluster = Cluster::prepared(2, &[QUOTA]);
    cluster.members[0].launch.extra_flags.push(DISABLED.into());
    cluster.start_all();
    crate::cluster::held_level::move_leader(&cluster, 0).await;

    for _ in 0..60 {
        eventually("room for a write", TIMEOUT, || put(&cluster.members[0], 0, 50_000));
    }

    assert_eq!(quota_compactions(&cluster.members[0]), 0);
    assert!(quota_compactions(&cluster.members[1]) > 0);
}

#[test]
fn current_values_raise_the_alarm_after_few_compactions() {
    let server = Server::start_with(&[QUOTA]);
    put(&server, 1, 980_000).unwrap();
    for _ in 0..100 {
        put(&server, 0, 500).unwrap();
    }
    assert!((2..60).any(|key| put(&server, key, 500).and(put(&server, 0, 500)).is_none()));

    assert_eq!(call(&server, "/v3/maintenance/alarm", &json!({}))["alarms"][0]["alarm"], "NOSPACE");
    assert!((2..=8).contains(&quota_compactions(&server)));

    // A deletion is enough to recover.
    call(&server, "/v3/kv/deleterange", &json!({"key": "0001"}));
    assert!(put(&server, 0, 500_000).is_some());
}
