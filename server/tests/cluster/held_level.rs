//! `--max-feature-level` holds the cluster's level, and with it everything that an earlier release
//! could not read.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::{Cluster, Launch, Server, earlier_level, earlier_program, eventually, get};
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest};
use tenure_state::level::{LATEST, OLDEST};
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};

use super::mixed_versions::{assert_same_data, known_level, level_of_log};
use super::rpcs::call_all;
use super::support::{
    TIMEOUT, add_member, call, has_key, own_id, wait_for_any_log, wait_for_level, wait_for_log,
    wait_for_snapshot, write_key,
};

/// The lowest level that can be held. It is also the highest until a new one follows a release.
const HELD: u32 = OLDEST;

fn limit_flag(level: u32) -> String {
    format!("--max-feature-level={level}")
}

/// Returns the cluster's level, the member's limit and the highest level of its version.
fn level_gauges(member: &Server) -> [u32; 3] {
    let (_, metrics) = get(member.launch.client_port, "/metrics");
    ["tenure_feature_level ", "tenure_feature_level_limit ", "tenure_feature_level_supported "]
        .map(|name| metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap())
}

/// Makes `member` the leader.
pub async fn move_leader(cluster: &Cluster, member: usize) {
    let id = own_id(&cluster.members[member]);
    let request = json!({"targetID": id}).to_string();
    for _ in 0..20 {
        let leader = cluster.leader().await;
        if leader == member {
            return;
        }
        tenure_harness::post(
            cluster.members[leader].launch.client_port,
            "/v3/maintenance/transfer-leadership",
            &request,
        );
    }
    panic!("member {member} does not become the leader");
}

#[tokio::test]
async fn max_feature_level_on_one_member_limits_the_cluster_until_removed() {
    let mut cluster = Cluster::prepared(2, &[]);
    cluster.members[0].launch.extra_flags.push(limit_flag(HELD));
    cluster.start_members(&[0, 1]);
    wait_for_level(&cluster, HELD);

    move_leader(&cluster, 1).await;
    if HELD < LATEST {
        wait_for_log(&cluster.members[1], "a member has --max-feature-level set");
    }
    cluster.members.iter().for_each(write_key);
    assert_eq!(level_gauges(&cluster.members[0]), [HELD, HELD, LATEST]);
    assert_eq!(level_gauges(&cluster.members[1]), [HELD, LATEST, LATEST]);

    cluster.members[0].stop();
    cluster.members[0].launch.extra_flags.clear();
    cluster.members[0].restart();
    wait_for_level(&cluster, LATEST);
}

#[test]
fn member_with_lower_max_feature_level_joins_without_lowering_the_level() {
    let mut cluster = Cluster::start(1);
    wait_for_level(&cluster, LATEST);
    let added = add_member(&mut cluster);
    cluster.members[added].launch.extra_flags.push(limit_flag(HELD));

    cluster.members[added].restart();

    wait_for_any_log(&cluster, "promoted a new member to voter");
    assert_eq!(cluster.members[added].log().contains("is above --max-feature-level"), HELD < LATEST);
    assert!(!cluster.members[0].log().contains("it cannot join"));
    assert_eq!(level_gauges(&cluster.members[added]), [LATEST, HELD, LATEST]);
}

#[test]
fn force_new_cluster_respects_max_feature_level() {
    let mut cluster = Cluster::start_with(1, &[&limit_flag(HELD)]);
    wait_for_level(&cluster, HELD);
    let member = &mut cluster.members[0];
    write_key(member);

    member.stop();
    member.launch.extra_flags.push("--force-new-cluster".to_owned());
    member.restart();

    assert!(has_key(member));
    assert_eq!(level_gauges(member), [HELD, HELD, LATEST]);
}

/// Flags that make the members purge their logs, send snapshots and compare their data.
const BUSY_FLAGS: [&str; 6] = [
    "--snapshot-count=100",
    "--snapshot-catchup-entries=10",
    "--corrupt-check-time=1s",
    "--election-timeout=2000",
    "--strict-reconfig-check=false",
    "--bcrypt-cost=4",
];

/// Clients that write new keys through every member until they are dropped.
struct Load {
    acknowledged: watch::Receiver<BTreeSet<String>>,
    _writers: tokio::task::JoinSet<()>,
}

fn kv_client(member: &Server) -> KvClient<Channel> {
    KvClient::new(
        Endpoint::from_shared(member.endpoint()).unwrap().timeout(Duration::from_secs(10)).connect_lazy(),
    )
}

impl Load {
    fn start(cluster: &Cluster) -> Load {
        let (sender, acknowledged) = watch::channel(BTreeSet::new());
        let mut writers = tokio::task::JoinSet::new();
        for (writer, member) in cluster.members.iter().cycle().take(12).enumerate() {
            let mut client = kv_client(member);
            let sender = sender.clone();
            writers.spawn(async move {
                // The pace bounds the load, also while the member is down.
                let mut pace = tokio::time::interval(Duration::from_millis(50));
                pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
                for number in 0..u64::MAX {
                    pace.tick().await;
                    let key = format!("load/{writer}/{number}");
                    let put = PutRequest {
                        key: key.clone().into(),
                        value: vec![7; 200].into(),
                        ..Default::default()
                    };
                    if client.put(put).await.is_ok() {
                        sender.send_modify(|keys| _ = keys.insert(key));
                    }
                }
            });
        }
        Load { acknowledged, _writers: writers }
    }

    fn wait_for_writes(&self, count: usize) {
        let target = self.acknowledged.borrow().len() + count;
        eventually("more writes", 3 * TIMEOUT, || (self.acknowledged.borrow().len() >= target).then_some(()));
    }

    /// Checks that `member` has every write that was acknowledged so far.
    async fn assert_kept(&self, member: &Server) {
        let mut missing = self.acknowledged.borrow().clone();
        let range = RangeRequest {
            key: "load/".into(),
            range_end: "load0".into(),
            keys_only: true,
            ..Default::default()
        };
        for pair in kv_client(member).range(range).await.unwrap().into_inner().kvs {
            missing.remove(str::from_utf8(&pair.key).unwrap());
        }
        assert!(missing.is_empty(), "{} lost {missing:?}", member.launch.name);
    }
}

/// Starts a stopped member with another binary, and with `limit` if that is set.
fn start_version(member: &mut Server, program: PathBuf, limit: Option<u32>) {
    member.launch.program = program;
    member.launch.extra_flags =
        BUSY_FLAGS.map(String::from).into_iter().chain(limit.map(limit_flag)).collect();
    member.restart();
}

/// Replaces member 2, so that its identity, log and store are all created by this version.
fn replace_last_member(cluster: &mut Cluster) {
    let member = &mut cluster.members[2];
    let id = own_id(member);
    let peer_urls = [member.launch.peer_url()];
    member.stop();
    fs::remove_dir_all(&member.launch.data_dir).unwrap();

    call(&cluster.members[0], "/v3/cluster/member/remove", &json!({"ID": id}));
    call(&cluster.members[0], "/v3/cluster/member/add", &json!({"peerURLs": peer_urls}));
    cluster.members[2].restart();
    wait_for_any_log(cluster, "promoted a new member to voter");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
async fn upgrade_with_max_feature_level_rolls_back_to_earlier_release_under_load() {
    let mut cluster = Cluster::prepared(3, &BUSY_FLAGS);
    cluster.members.iter_mut().for_each(|member| member.launch.program = earlier_program());
    cluster.start_all();
    let level = known_level(&cluster).await;
    wait_for_level(&cluster, level);

    // Upgrade, then use every RPC and let this version write all kinds of files.
    let load = Load::start(&cluster);
    for member in &mut cluster.members {
        load.wait_for_writes(100);
        member.stop();
        start_version(member, Launch::program_under_test(), Some(level));
    }
    call_all(&cluster.members[0], level, "held").await;
    load.wait_for_writes(1_200);
    replace_last_member(&mut cluster);
    assert_eq!(level_gauges(&cluster.members[2]), [level, level, LATEST]);

    // The earlier release opens the files of a killed member, and receives a snapshot from this one.
    cluster.members[0].kill();
    load.wait_for_writes(1_200);
    start_version(&mut cluster.members[0], earlier_program(), None);
    wait_for_snapshot(&cluster.members[0]);

    // It leads members of this version, and must not raise the level either.
    move_leader(&cluster, 0).await;
    call_all(&cluster.members[1], level, "mixed").await;
    for member in &mut cluster.members[1..] {
        assert!(level_of_log(member) <= level);
        start_version(member, earlier_program(), None);
        load.wait_for_writes(100);
    }

    assert_same_data(&cluster.members);
    assert!(call(&cluster.members[0], "/v3/maintenance/alarm", &json!({}))["alarms"].is_null());
    for member in &cluster.members {
        load.assert_kept(member).await;
    }

    // The files that this version left behind do not get in the way of a second upgrade.
    for member in &mut cluster.members {
        member.stop();
        start_version(member, Launch::program_under_test(), None);
        load.assert_kept(member).await;
    }
    wait_for_level(&cluster, LATEST);
    assert_same_data(&cluster.members);
}

#[test]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
fn holder_of_earlier_release_keeps_its_lock_through_upgrade_and_rollback_at_each_level() {
    for level in OLDEST..=earlier_level() {
        let mut cluster = Cluster::prepared(3, &[&limit_flag(level)]);
        cluster.members.iter_mut().for_each(|member| member.launch.program = earlier_program());
        cluster.start_all();
        wait_for_level(&cluster, level);

        // The command ends when its input is closed.
        let mut holder = Command::new(earlier_program().with_file_name("tenure"))
            .args(["lock", "job", "--ttl=20s", "--endpoints", &cluster.endpoints().join(","), "--", "cat"])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let token = |member: &Server| {
            let lock = call(member, "/v1/locks/inspect", &json!({"name": "job"}));
            lock["holders"][0]["token"].as_str().map(str::to_owned)
        };
        let first = eventually("the grant", TIMEOUT, || token(&cluster.members[0]));

        for program in [Launch::program_under_test(), earlier_program()] {
            for member in &mut cluster.members {
                member.stop();
                start_version(member, program.clone(), Some(level));
                assert_eq!(token(member).as_ref(), Some(&first));
                assert_eq!(level_gauges(member)[0], level);
            }
            assert_same_data(&cluster.members);
        }

        assert!(holder.try_wait().unwrap().is_none(), "the holder has ended at level {level}");
        let output = holder.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}
