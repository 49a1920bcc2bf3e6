//! Nothing above the cluster's feature level reaches the log, and an earlier version cannot join a
//! cluster above its own level.

use std::assert_matches;
use std::sync::Arc;

use serde_json::json;
use tenure_data::entry::Proposal;
use tenure_disk::Files;
use tenure_disk::wal::{Wal, WalOptions};
use tenure_grpc::internal::audit_client::AuditClient;
use tenure_grpc::internal::feature_level_client::FeatureLevelClient;
use tenure_harness::{Cluster, Launch, Server, earlier_level, earlier_program, eventually};
use tenure_proto::internal::history_sum_response::Outcome;
use tenure_proto::internal::{HistorySumRequest, KnownLevelRequest};
use tenure_state::level::{self, LATEST, OLDEST};
use tonic::{Code, Request};

use super::rpcs::call_all;
use super::stand_in::StandIn;
use super::support::{
    TIMEOUT, add_member, call, has_key, wait_for_any_log, wait_for_level, wait_for_log, wait_for_snapshot,
    write_key,
};

const FLAGS: [&str; 3] = ["--strict-reconfig-check=false", "--bcrypt-cost=4", "--election-timeout=2000"];

/// Starts a cluster whose last founder is a stand-in that reports `level`.
fn cluster_at_level(size: usize, level: u32) -> Cluster {
    let mut cluster = Cluster::prepared(size, &FLAGS);
    StandIn::start(&cluster.members[size - 1], level, level);
    cluster.start_members(&(0..size - 1).collect::<Vec<_>>());
    cluster
}

/// Compares history, leases, alarms and members.
pub fn assert_same_data(members: &[Server]) {
    let revision = call(&members[0], "/v3/kv/put", &json!({"key": "a2V5"}))["header"]["revision"].take();
    let data = |member: &Server| {
        let all = json!({"key": "AA==", "range_end": "AA==", "revision": revision});
        let internal = json!({"key": "L190ZW51cmUv", "range_end": "L190ZW51cmUw", "revision": revision});
        [
            call(member, "/v3/kv/range", &all)["kvs"].take(),
            call(member, "/v3/kv/range", &internal)["kvs"].take(),
            call(member, "/v3/maintenance/hashkv", &json!({"revision": revision}))["hash"].take(),
            call(member, "/v3/maintenance/alarm", &json!({}))["alarms"].take(),
            call(member, "/v3/cluster/member/list", &json!({}))["members"].take(),
        ]
    };
    for member in &members[1..] {
        assert_eq!(data(member), data(&members[0]));
    }

    // Leases cannot be read at a revision, and one may expire between two requests.
    let leases = |member| call(member, "/v3/lease/leases", &json!({}))["leases"].take();
    let agree = || members.iter().all(|member| leases(member) == leases(&members[0])).then_some(());
    eventually("the same leases on all members", TIMEOUT, agree);
}

/// Stops a member and returns the highest level that a command in its log requires.
pub fn level_of_log(member: &mut Server) -> u32 {
    member.stop();
    let wal = Wal::open(Arc::new(Files), &member.launch.data_dir.join("wal"), WalOptions::default()).unwrap();
    let entries = wal.read(0..u64::MAX, u64::MAX).unwrap().into_iter();
    let commands = entries.filter_map(|(id, bytes)| Proposal(bytes).command(id.index).ok());
    commands.map(|(command, _)| level::required(&command)).max().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn no_rpc_proposes_a_command_above_the_feature_level() {
    for level in OLDEST..=LATEST {
        let mut cluster = cluster_at_level(3, level);
        wait_for_level(&cluster, level);
        call_all(&cluster.members[0], level, "first").await;
        call_all(&cluster.members[1], level, "second").await;

        assert_same_data(&cluster.members[..2]);
        assert!(level_of_log(&mut cluster.members[0]) <= level);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn founders_exit_and_name_the_step_beside_a_member_below_the_oldest_level() {
    let below = OLDEST - 1;
    for (supported, cause, step) in [
        (OLDEST, "holds the cluster at", "without --max-feature-level"),
        (below, "supports only", "stop all members"),
    ] {
        let mut cluster = Cluster::prepared(3, &[]);
        StandIn::start(&cluster.members[2], below, supported);
        let founders = &mut cluster.members[..2];
        founders.iter_mut().for_each(Server::spawn);

        // The first exit can cost the other founder its quorum.
        let exited = eventually("an exit", TIMEOUT, || founders.iter_mut().position(|one| !one.is_running()));
        assert_eq!(founders[exited].wait_for_exit(), Some(1));
        let log = founders[exited].log();
        assert!(log.contains(&format!("{cause} feature level {below}")) && log.contains(step), "{log}");
        assert!(founders.iter().all(|founder| !founder.log().contains("ready to serve")));
    }
}

/// Returns a request of member 0 to its own peer port.
async fn peer_request<T>(cluster: &Cluster, message: T) -> Request<T> {
    let header = cluster.status(0).await.unwrap().header.unwrap();
    let mut request = Request::new(message);
    for (name, id) in [
        ("tenure-cluster", header.cluster_id),
        ("tenure-from", header.member_id),
        ("tenure-to", header.member_id),
    ] {
        request.metadata_mut().insert(name, format!("{id:x}").parse().unwrap());
    }
    request
}

/// Returns the highest level that member 0 knows.
pub async fn known_level(cluster: &Cluster) -> u32 {
    let request = peer_request(cluster, KnownLevelRequest {}).await;
    let mut client = FeatureLevelClient::connect(cluster.members[0].launch.peer_url()).await.unwrap();
    client.known_level(request).await.map_or(0, |response| response.get_ref().level)
}

#[tokio::test]
async fn checksum_of_the_history_of_internal_keys_is_refused() {
    let cluster = Cluster::start(1);
    let mut client = AuditClient::connect(cluster.members[0].launch.peer_url()).await.unwrap();
    let mut sum = async |internal_values| {
        let message = HistorySumRequest { upto: 1, internal_values, ..Default::default() };
        client.sum_history(peer_request(&cluster, message).await).await
    };

    assert_matches!(sum(true).await.unwrap().into_inner().outcome, Some(Outcome::Sum(_)));
    assert_eq!(sum(false).await.unwrap_err().code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
async fn all_rpcs_keep_earlier_release_members_consistent() {
    let mut cluster = Cluster::prepared(3, &FLAGS);
    for member in &mut cluster.members[..2] {
        member.launch.program = earlier_program();
    }
    cluster.start_all();
    let level = known_level(&cluster).await;
    wait_for_level(&cluster, level);

    for (leader, name) in [(0, "old-leader"), (2, "new-leader")] {
        let id = cluster.status(leader).await.unwrap().header.unwrap().member_id;
        let current = &cluster.members[cluster.leader().await];
        call(current, "/v3/maintenance/transfer-leadership", &json!({"targetID": id.to_string()}));

        call_all(&cluster.members[2], level, name).await;
        assert_same_data(&cluster.members);
    }
    assert!(level_of_log(&mut cluster.members[2]) <= level);
}

/// Starts a member with the earlier release, and then with this one. The earlier release must stop,
/// unless it supports the cluster's level.
fn assert_joins_only_at_the_level(cluster: &mut Cluster, late: usize) {
    let member = &mut cluster.members[late];
    member.launch.program = earlier_program();
    if earlier_level() < LATEST {
        member.spawn();
        assert_eq!(member.wait_for_exit(), Some(1));
        assert!(member.log().contains("upgrade this member") && !member.log().contains("ready to serve"));
        write_key(&cluster.members[0]);
    } else {
        member.restart();
        write_key(member);
        member.stop();
    }

    cluster.members[late].launch.program = Launch::program_under_test();
    cluster.members[late].restart();
    assert!(has_key(&cluster.members[late]));
}

#[test]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
fn adding_earlier_release_member_keeps_quorum() {
    let mut cluster = Cluster::start(1);
    let added = add_member(&mut cluster);
    assert_joins_only_at_the_level(&mut cluster, added);
}

#[test]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
fn earlier_release_member_needing_snapshot_joins_only_at_the_level() {
    let mut cluster = Cluster::start_with(1, &["--snapshot-count=100", "--snapshot-catchup-entries=1"]);
    for _ in 0..1_300 {
        write_key(&cluster.members[0]);
    }
    let added = add_member(&mut cluster);
    cluster.members[added].launch.program = earlier_program();
    cluster.members[added].spawn();

    wait_for_snapshot(&cluster.members[added]);
    let has_lower_level = earlier_level() < LATEST;
    if has_lower_level {
        wait_for_any_log(&cluster, "it cannot join until it is upgraded");
    } else {
        wait_for_log(&cluster.members[added], "ready to serve");
    }
    cluster.members[added].kill();
    assert_eq!(cluster.members[added].log().contains("ready to serve"), !has_lower_level);

    cluster.members[added].launch.program = Launch::program_under_test();
    cluster.members[added].restart();
    assert!(has_key(&cluster.members[added]));
}
