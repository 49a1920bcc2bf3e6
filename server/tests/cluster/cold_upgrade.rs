//! A cluster of any release is upgraded by stopping all members, and one below the oldest feature
//! level in no other way. `server/packages/checks/older-releases.sh` runs these tests with each
//! release as `TENURE_EARLIER`.

use serde_json::{Value, json};
use tenure_harness::{Cluster, Launch, Server, earlier_program};
use tenure_state::level::{LATEST, OLDEST};

use super::mixed_versions::{assert_same_data, known_level};
use super::support::{call, has_key, own_id, wait_for_level, write_key};

fn start_earlier(size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepared(size, flags);
    cluster.members.iter_mut().for_each(|member| member.launch.program = earlier_program());
    cluster.start_all();
    cluster
}

/// Returns whether the earlier release supports the oldest level, and so must be held to stay below it.
async fn is_earlier_recent() -> bool {
    known_level(&start_earlier(1, &[])).await >= OLDEST
}

/// Starts members of the earlier release below the oldest level.
async fn start_outdated(size: usize) -> Cluster {
    let limit = format!("--max-feature-level={}", OLDEST - 1);
    start_earlier(size, is_earlier_recent().await.then_some(limit.as_str()).as_slice())
}

/// Writes keys with history, a leased key and a held lock.
fn write_data(member: &Server, name: &str) {
    let lease = call(member, "/v3/lease/grant", &json!({"TTL": 600}))["ID"].take();
    for number in 0..50 {
        call(member, "/v3/kv/put", &json!({"key": name, "value": format!("{number:04}"), "lease": lease}));
    }
    let session = call(member, "/v1/sessions/open", &json!({"ttl": 600}))["session"]["id"].take();
    call(
        member,
        "/v1/locks/acquire",
        &json!({"locks": [{"name": name}], "session_id": session, "owner_id": "a"}),
    );
}

/// Returns the clients' keys, those of Tenure's services, and the leases.
fn read_data(member: &Server) -> [Value; 3] {
    [
        call(member, "/v3/kv/range", &json!({"key": "AA==", "range_end": "AA=="}))["kvs"].take(),
        call(member, "/v3/kv/range", &json!({"key": "L190ZW51cmUv", "range_end": "L190ZW51cmUw"}))["kvs"]
            .take(),
        call(member, "/v3/lease/leases", &json!({}))["leases"].as_array().unwrap().len().into(),
    ]
}

/// Stops the cluster with member 1 behind, and starts the members in `started` with this version.
fn upgrade_with_one_behind(cluster: &mut Cluster, started: &[usize]) {
    write_data(&cluster.members[0], "AAAA");
    cluster.members[1].stop();
    write_data(&cluster.members[0], "BBBB");
    let expected = read_data(&cluster.members[0]);
    assert!(expected[1].is_array(), "the locks have no keys");

    cluster.members[2].kill();
    cluster.members[0].stop();
    for member in &mut cluster.members {
        member.launch.program = Launch::program_under_test();
        member.launch.extra_flags.clear();
    }
    cluster.start_members(started);

    for member in started {
        assert_eq!(read_data(&cluster.members[*member]), expected, "member {member}");
    }
}

#[test]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
fn stopped_members_of_earlier_release_start_with_all_data() {
    let mut cluster = start_earlier(3, &[]);

    upgrade_with_one_behind(&mut cluster, &[0, 1, 2]);

    wait_for_level(&cluster, LATEST);
    assert_same_data(&cluster.members);
}

#[tokio::test]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
async fn stopped_majority_of_earlier_release_serves_and_removes_its_dead_member() {
    let mut cluster = start_outdated(3).await;
    let dead = own_id(&cluster.members[2]);

    upgrade_with_one_behind(&mut cluster, &[0, 1]);
    wait_for_level(&cluster, OLDEST);

    call(&cluster.members[0], "/v3/cluster/member/remove", &json!({"ID": dead}));
    wait_for_level(&cluster, LATEST);
    assert_same_data(&cluster.members[..2]);
}

#[tokio::test]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
async fn member_exits_beside_outdated_earlier_release_and_can_return_to_it() {
    let mut cluster = start_outdated(3).await;
    write_key(&cluster.members[0]);
    let member = &mut cluster.members[2];
    member.stop();
    let earlier = member.launch.clone();

    member.launch.program = Launch::program_under_test();
    member.launch.extra_flags.clear();
    member.spawn();

    assert_eq!(member.wait_for_exit(), Some(1));
    let log = member.latest_log();
    let texts = if is_earlier_recent().await {
        ["holds the cluster at feature level", "start the former version", "without --max-feature-level"]
    } else {
        ["supports only feature level", "stop all members", "one release at a time"]
    };
    for text in texts {
        assert!(log.contains(text), "{log}");
    }
    assert!(!log.contains("ready to serve"), "{log}");

    member.launch = earlier;
    member.restart();
    assert!(has_key(member));
    cluster.members.iter().for_each(write_key);
}

#[tokio::test]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
async fn single_member_of_earlier_release_starts_with_all_data_and_raises_its_level() {
    let mut cluster = start_outdated(1).await;
    let member = &mut cluster.members[0];
    write_data(member, "AAAA");
    let expected = read_data(member);
    member.kill();

    member.launch.program = Launch::program_under_test();
    member.launch.extra_flags.clear();
    member.restart();

    assert_eq!(read_data(member), expected);
    write_data(member, "BBBB");
    wait_for_level(&cluster, LATEST);
}
