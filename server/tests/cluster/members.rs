//! Tests membership changes on running clusters, with etcdctl and over gRPC. Clusters grow and
//! shrink under load without losing an acknowledged write, dead members are replaced, the leader is
//! removed, and members that may not return are refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::http::Request;
use tenure_harness::{Cluster, Etcd, NEW, OLD, Program, free_port};
use tenure_proto::etcdserverpb::{
    MemberAddRequest, MemberRemoveRequest, MemberUpdateRequest, PutRequest, RangeRequest,
};
use tokio::task::JoinSet;
use tonic::Code;

use super::support::members;

/// Time limit for anything that takes one or two elections, even on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(50);
/// Flags that truncate the log early, so that a new member has to receive a snapshot.
const SHORT_LOG: [&str; 4] = ["--snapshot-count", "200", "--snapshot-catchup-entries", "50"];

/// Runs etcdctl against one member. Returns its exit code and the output of both streams, without
/// its own log lines.
fn etcdctl(etcd: Etcd, cluster: &Cluster, member: usize, args: &[&str]) -> (i32, String) {
    let endpoint = cluster.members[member].endpoint();
    let mut full_args = vec!["--endpoints", &endpoint, "--command-timeout=60s"];
    full_args.extend(args);
    let finished = Program::start(&etcd.etcdctl(), &full_args).finish(TIMEOUT);

    let output = format!("{}{}", finished.stdout, finished.stderr);
    let output = output.lines().filter(|line| !line.starts_with('{')).collect::<Vec<_>>().join("\n");
    (finished.code(), output)
}

/// Runs [`etcdctl`], which must succeed, and returns its output.
fn etcdctl_ok(etcd: Etcd, cluster: &Cluster, member: usize, args: &[&str]) -> String {
    let (code, output) = etcdctl(etcd, cluster, member, args);
    assert_eq!(code, 0, "etcdctl {} {args:?}: {output}", etcd.version);
    output
}

/// Repeats [`etcdctl`] until it succeeds, because some requests are refused for a moment after a
/// change.
fn etcdctl_with_retry(etcd: Etcd, cluster: &Cluster, member: usize, args: &[&str]) -> String {
    tenure_harness::eventually(&format!("etcdctl {args:?}"), TIMEOUT, || {
        let (code, output) = etcdctl(etcd, cluster, member, args);
        (code == 0).then_some(output)
    })
}

/// Returns a member's ID in hex, as etcdctl prints and accepts it.
fn hex_id(etcd: Etcd, cluster: &Cluster, via: usize, member: usize) -> String {
    let url = cluster.members[member].launch.peer_url();
    let listed = etcdctl_ok(etcd, cluster, via, &["member", "list"]);
    let line = listed.lines().find(|line| line.contains(&url)).unwrap_or_else(|| panic!("{url}: {listed}"));
    line.split(',').next().unwrap().to_owned()
}

async fn member_id(cluster: &Cluster, via: usize, member: usize) -> u64 {
    let url = cluster.members[member].launch.peer_url();
    members(cluster, via).await.into_iter().find(|member| member.peer_urls.contains(&url)).unwrap().id
}

/// Adds a member without starting it. `existing` are the members that it will join.
async fn add(cluster: &mut Cluster, via: usize, existing: &[usize]) -> usize {
    let number = cluster.prepare_member(existing, &SHORT_LOG);
    let peer_urls = vec![cluster.members[number].launch.peer_url()];
    let endpoint = cluster.members[via].endpoint();
    let request = MemberAddRequest { peer_urls, is_learner: false };

    retry("a member is added", async || {
        let mut client = ClusterClient::connect(endpoint.clone()).await.ok()?;
        client.member_add(request.clone()).await.ok()
    })
    .await;
    number
}

async fn remove(cluster: &Cluster, via: usize, member: u64) {
    let endpoint = cluster.members[via].endpoint();
    let mut attempts = 0;
    retry("a member is removed", async || {
        attempts += 1;
        let mut client = ClusterClient::connect(endpoint.clone()).await.ok()?;
        match client.member_remove(MemberRemoveRequest { id: member }).await {
            Ok(_) => Some(()),
            // An earlier attempt took effect although its response was lost.
            Err(status) if attempts > 1 && status.code() == Code::NotFound => Some(()),
            Err(_) => None,
        }
    })
    .await;
}

async fn retry<T>(description: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let retries = async {
        loop {
            match attempt().await {
                Some(value) => return value,
                None => tokio::time::sleep(PAUSE).await,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, retries)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {description}"))
}

/// Writers that continue through all failures and count the acknowledged writes.
struct Load {
    endpoints: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    writers: JoinSet<(usize, u32)>,
}

impl Load {
    fn start(endpoints: Vec<String>, writers: usize) -> Load {
        let endpoints = Arc::new(Mutex::new(endpoints));
        let stop = Arc::new(AtomicBool::new(false));
        let mut load = Load { endpoints, stop, writers: JoinSet::new() };
        for writer in 0..writers {
            load.writers.spawn(write(writer, load.endpoints.clone(), load.stop.clone()));
        }
        load
    }

    fn use_endpoints(&self, endpoints: Vec<String>) {
        *self.endpoints.lock() = endpoints;
    }

    /// Stops the writers. Returns the number of acknowledged writes of each.
    async fn finish(self) -> Vec<(usize, u32)> {
        self.stop.store(true, Ordering::Relaxed);
        self.writers.join_all().await
    }
}

/// Writes one key after the other, each until it is acknowledged, through any member that answers.
async fn write(writer: usize, endpoints: Arc<Mutex<Vec<String>>>, stop: Arc<AtomicBool>) -> (usize, u32) {
    let mut acknowledged = 0;
    let mut endpoint_index = writer;
    let mut client = None;
    while !stop.load(Ordering::Relaxed) {
        if client.is_none() {
            let endpoint = {
                let endpoints = endpoints.lock();
                endpoints[endpoint_index % endpoints.len()].clone()
            };
            client = KvClient::connect(endpoint).await.ok();
        }

        let request =
            PutRequest { key: key(writer, acknowledged).into(), value: "v".into(), ..Default::default() };
        let outcome = match &mut client {
            Some(client) => tokio::time::timeout(Duration::from_secs(3), client.put(request)).await.ok(),
            None => None,
        };

        if outcome.is_some_and(|outcome| outcome.is_ok()) {
            acknowledged += 1;
        } else {
            endpoint_index += 1;
            client = None;
            tokio::time::sleep(PAUSE).await;
        }
    }
    (writer, acknowledged)
}

fn key(writer: usize, number: u32) -> String {
    format!("load/{writer}/{number:08}")
}

async fn assert_no_write_lost(cluster: &Cluster, via: usize, acknowledged: &[(usize, u32)]) {
    let mut client = KvClient::connect(cluster.members[via].endpoint()).await.unwrap();
    for (writer, count) in acknowledged {
        let range_end = key(*writer, *count).into();
        let key = key(*writer, 0).into();
        let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        let found = client.range(request).await.unwrap().into_inner().count;
        assert_eq!(found, i64::from(*count), "writer {writer}: acknowledged writes are missing");
        assert!(*count > 0, "writer {writer} wrote nothing");
    }
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn etcdctl_queries_members_and_moves_leader() {
    let cluster = Cluster::start(3);
    for etcd in [OLD, NEW] {
        let listed = etcdctl_ok(etcd, &cluster, 0, &["member", "list"]);
        assert_eq!(listed.lines().count(), 3, "{listed}");
        assert!(listed.lines().all(|line| line.contains("started") && line.ends_with("false")), "{listed}");

        for command in ["status", "health", "hashkv"] {
            let output = etcdctl_with_retry(etcd, &cluster, 1, &["endpoint", command, "--cluster"]);
            let endpoint_count = output.lines().filter(|line| line.starts_with("http://127.0.0.1:")).count();
            assert_eq!(endpoint_count, 3, "{output}");
        }

        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("backup");
        etcdctl_ok(etcd, &cluster, 2, &["snapshot", "save", file.to_str().unwrap()]);

        let status = etcdctl_ok(etcd, &cluster, 0, &["endpoint", "status", "--cluster"]);
        let is_leader = |line: &&str| line.split(", ").nth(4) == Some("true");
        let leader = status.lines().find(is_leader).expect("no member is the leader");
        let follower = status.lines().find(|line| !is_leader(line)).unwrap().split(", ").nth(1).unwrap();
        let endpoints = cluster.endpoints();
        let leader_index = (0..3).find(|member| leader.starts_with(&endpoints[*member])).unwrap();

        let (code, output) = etcdctl(etcd, &cluster, (leader_index + 1) % 3, &["move-leader", follower]);
        assert!(code != 0 && output.contains("no leader endpoint given"), "{output}");
        let (code, output) = etcdctl(etcd, &cluster, leader_index, &["move-leader", "1234"]);
        assert!(code != 0 && output.contains("etcdserver: bad leader transferee"), "{output}");

        let output = etcdctl_ok(etcd, &cluster, leader_index, &["move-leader", follower]);
        assert!(output.starts_with("Leadership transferred from"), "{output}");
    }
}

/// Checks the refusals of a cluster that has the learner `id`, which was added with `url` and is
/// not started.
fn assert_invalid_changes_fail(etcd: Etcd, cluster: &Cluster, via: usize, url: &str, id: &str) {
    let assert_fails = |args: &[&str], expected: &str| {
        let (code, output) = etcdctl(etcd, cluster, via, args);
        assert!(code != 0 && output.contains(expected), "{args:?}: {output}");
    };

    let duplicate_url = format!("--peer-urls=http://10.0.0.1:1,{url}");
    assert_fails(
        &["member", "add", "x", &duplicate_url, "--learner"],
        "etcdserver: Peer URLs already exists",
    );
    assert_fails(
        &["member", "add", "x", "--peer-urls=http://10.0.0.1:1", "--learner"],
        "too many learner members",
    );
    assert_fails(
        &["member", "promote", id],
        "can only promote a learner member which is in sync with leader",
    );
    assert_fails(&["member", "remove", "1234"], "etcdserver: member not found");
    assert_fails(&["member", "promote", "1234"], "etcdserver: member not found");
    assert_fails(
        &["member", "update", "1234", "--peer-urls=http://10.0.0.1:1"],
        "etcdserver: member not found",
    );
    assert_fails(&["member", "promote", &hex_id(etcd, cluster, via, 0)], "can only promote a learner member");
}

#[test]
fn member_list_omits_learners_only_for_patroni() {
    let mut cluster = Cluster::start(1);
    let port = cluster.members[0].launch.client_port;
    let learner = cluster.prepare_member(&[0], &[]);
    let url = cluster.members[learner].launch.peer_url();
    let add = json!({ "peerURLs": [url], "isLearner": true }).to_string();
    assert_eq!(Request::post("/v3/cluster/member/add", &add).send(port).status, 200);

    for (agent, has_learner) in
        [("Patroni/3.0.2 Python", false), ("Patroni/4.1.6 Python", false), ("curl", true)]
    {
        let headers = &format!("User-Agent: {agent}\r\n");
        let list = Request { headers, ..Request::post("/v3/cluster/member/list", "{}") }.send(port).body;

        assert!(list.contains(&cluster.members[0].launch.peer_url()), "{agent}: {list}");
        assert_eq!(list.contains("isLearner"), has_learner, "{agent}: {list}");
    }
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn etcdctl_adds_updates_promotes_and_removes_members() {
    let mut cluster = Cluster::start(3);
    let mut existing = vec![0, 1, 2];
    for (etcd, via) in [(OLD, 0), (NEW, 1)] {
        let learner = cluster.prepare_member(&existing, &[]);
        let url = cluster.members[learner].launch.peer_url();
        let name = cluster.members[learner].launch.name.clone();
        let add = ["member", "add", &name, &format!("--peer-urls={url}"), "--learner"];
        let output = etcdctl_with_retry(etcd, &cluster, via, &add);
        assert!(
            output.contains("added to cluster") && output.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\""),
            "{output}"
        );

        let id = hex_id(etcd, &cluster, via, learner);
        let listed = etcdctl_ok(etcd, &cluster, via, &["member", "list"]);
        assert!(listed.contains(&format!("{id}, unstarted, , {url}, , true")), "{listed}");
        assert_invalid_changes_fail(etcd, &cluster, via, &url, &id);

        cluster.members[learner].restart();
        let on_learner = |args: &[&str]| etcdctl(etcd, &cluster, learner, args);
        assert_eq!(on_learner(&["get", "k", "--consistency=s"]).0, 0);
        let (code, output) = on_learner(&["put", "k", "v"]);
        assert!(code != 0 && output.contains("etcdserver: rpc not supported for learner"), "{output}");
        let status = etcdctl_ok(etcd, &cluster, learner, &["endpoint", "status"]);
        assert_eq!(status.split(", ").nth(5), Some("true"), "{status}");

        etcdctl_with_retry(etcd, &cluster, via, &["member", "promote", &id]);
        tenure_harness::eventually("the new voter serves", TIMEOUT, || {
            (etcdctl(etcd, &cluster, learner, &["put", "k", "v"]).0 == 0).then_some(())
        });

        let both = format!("--peer-urls={url},http://localhost:1");
        etcdctl_ok(etcd, &cluster, learner, &["member", "update", &id, &both]);
        let listed = etcdctl_ok(etcd, &cluster, learner, &["member", "list"]);
        assert!(
            listed.contains(&format!("{url};http://localhost:1"))
                || listed.contains(&format!("{url},http://localhost:1")),
            "{listed}"
        );
        etcdctl_ok(etcd, &cluster, via, &["member", "update", &id, &format!("--peer-urls={url}")]);

        // Removes one of the original members, so that the quorum depends on the new one.
        let oldest = existing.remove(existing.len() - 1);
        let leaving = hex_id(etcd, &cluster, via, oldest);
        let output = etcdctl_with_retry(etcd, &cluster, via, &["member", "remove", &leaving]);
        assert!(output.contains("removed from cluster"), "{output}");
        assert!(cluster.members[oldest].wait_for_exit().is_some());
        existing.push(learner);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn cluster_grows_to_five_and_shrinks_to_one_under_load() {
    let mut cluster = Cluster::start_with(1, &SHORT_LOG);
    let load = Load::start(cluster.endpoints(), 4);

    for size in 1..5 {
        let existing: Vec<usize> = (0..size).collect();
        // Every member accepts the request.
        let number = add(&mut cluster, size - 1, &existing).await;
        cluster.members[number].restart();
        load.use_endpoints(cluster.endpoints());
    }
    assert_eq!(members(&cluster, 2).await.len(), 5);

    for removed in 0..4 {
        let id = member_id(&cluster, 4, removed).await;
        load.use_endpoints(cluster.endpoints()[removed + 1..].to_vec());
        // A member that is asked to remove itself still responds.
        remove(&cluster, if removed % 2 == 0 { removed } else { 4 }, id).await;
        assert_eq!(cluster.members[removed].wait_for_exit(), Some(1));
        assert!(cluster.members[removed].latest_log().contains("was removed from the cluster"));
    }

    let acknowledged = load.finish().await;
    assert_eq!(members(&cluster, 4).await.len(), 1);
    assert_no_write_lost(&cluster, 4, &acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_member_can_be_replaced() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let dead = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let dead_id = member_id(&cluster, leader, dead).await;
    let load = Load::start(vec![cluster.members[leader].endpoint(), cluster.members[other].endpoint()], 2);
    cluster.members[dead].kill();

    // While one of three members is down, neither of the others may be removed.
    let error = {
        let mut client = ClusterClient::connect(cluster.members[other].endpoint()).await.unwrap();
        let id = member_id(&cluster, other, leader).await;
        client.member_remove(MemberRemoveRequest { id }).await.unwrap_err()
    };
    assert_eq!(error.message(), "etcdserver: unhealthy cluster");

    remove(&cluster, other, dead_id).await;
    let number = add(&mut cluster, other, &[leader, other]).await;
    cluster.members[number].restart();
    cluster.wait_until_caught_up(number).await;
    let acknowledged = load.finish().await;
    assert_no_write_lost(&cluster, number, &acknowledged).await;

    // The removed member starts again on its old disk, and must be refused.
    cluster.members[dead].spawn();
    assert_eq!(cluster.members[dead].wait_for_exit(), Some(1));
    assert!(cluster.members[dead].latest_log().contains("was removed from the cluster"));
    assert_eq!(members(&cluster, number).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_lost_its_data_cannot_rejoin() {
    let mut cluster = Cluster::start(3);
    let wiped = (cluster.leader().await + 1) % 3;
    let original_id = member_id(&cluster, wiped, wiped).await;
    let expected = format!("member {original_id:x} has already been bootstrapped");
    cluster.members[wiped].kill();
    std::fs::remove_dir_all(&cluster.members[wiped].launch.data_dir).unwrap();

    for state in ["new", "existing"] {
        cluster.members[wiped].launch.extra_flags =
            vec!["--initial-cluster-state".to_owned(), state.to_owned()];
        cluster.members[wiped].spawn();
        assert_eq!(cluster.members[wiped].wait_for_exit(), Some(1));
        let log = cluster.members[wiped].latest_log();
        assert!(log.contains(&expected), "{state}: {log}");
    }

    // A member that kept its identity but lost its log is refused as well.
    let other = (wiped + 1) % 3;
    cluster.members[other].stop();
    for lost in ["wal", "state"] {
        std::fs::remove_dir_all(cluster.members[other].launch.data_dir.join(lost)).unwrap();
    }
    cluster.members[other].spawn();
    assert_eq!(cluster.members[other].wait_for_exit(), Some(1));
    let log = cluster.members[other].latest_log();
    assert!(log.contains("has already been bootstrapped"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_join_resumes_after_restart() {
    let mut cluster = Cluster::start(1);
    let number = add(&mut cluster, 0, &[0]).await;
    let identity = cluster.members[number].launch.data_dir.join("IDENTITY");

    cluster.members[number].spawn();
    retry("the identity file is written", async || identity.exists().then_some(())).await;
    cluster.members[number].kill();

    // From here on the data directory counts, not the flags.
    cluster.members[number].launch.extra_flags.clear();
    cluster.members[number].restart();
    cluster.wait_until_caught_up(number).await;
    assert_eq!(members(&cluster, number).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_can_change_its_peer_url() {
    let mut cluster = Cluster::start(3);
    let moving = (cluster.leader().await + 1) % 3;
    let via = (moving + 1) % 3;
    let original_id = member_id(&cluster, via, moving).await;

    cluster.members[moving].stop();
    cluster.members[moving].launch.peer_port = free_port();
    let peer_urls = vec![cluster.members[moving].launch.peer_url()];
    let mut client = ClusterClient::connect(cluster.members[via].endpoint()).await.unwrap();
    client.member_update(MemberUpdateRequest { id: original_id, peer_urls }).await.unwrap();

    cluster.members[moving].restart();
    cluster.wait_until_caught_up(moving).await;
    assert_eq!(member_id(&cluster, moving, moving).await, original_id);
}

/// A learner never campaigns, so it cannot learn of its removal from an election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn removed_learner_stops() {
    let mut cluster = Cluster::start(1);
    let number = cluster.prepare_member(&[0], &[]);
    let peer_urls = vec![cluster.members[number].launch.peer_url()];
    let mut client = ClusterClient::connect(cluster.members[0].endpoint()).await.unwrap();
    client.member_add(MemberAddRequest { peer_urls, is_learner: true }).await.unwrap();
    cluster.members[number].restart();

    let id = member_id(&cluster, 0, number).await;
    remove(&cluster, 0, id).await;
    assert_eq!(cluster.members[number].wait_for_exit(), Some(1));
    assert!(cluster.members[number].latest_log().contains("was removed from the cluster"));

    // Under systemd, it exits with the code on which the unit does not restart it.
    let member = &mut cluster.members[number];
    let socket = member.launch.data_dir.join("notify");
    member.launch.wrapper = vec!["env".to_owned(), format!("NOTIFY_SOCKET={}", socket.display())];
    member.spawn();
    let setting = format!("RestartPreventExitStatus={}", member.wait_for_exit().unwrap());
    let unit = include_str!("../../../examples/deploy/tenured.service");
    assert!(unit.lines().any(|line| line == setting), "the unit lacks {setting}");
}
