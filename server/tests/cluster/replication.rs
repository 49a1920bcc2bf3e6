//! Tests clusters of three processes: a quorum has every acknowledged write, a dead leader is
//! replaced, and a member that returns catches up from the log, or from a snapshot if the log no
//! longer goes back far enough.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::{Cluster, Deadline, eventually, get};
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest};
use tonic::transport::Channel;

use super::support::{TIMEOUT, channel, wait_for_any_log, wait_for_log, write_key};

/// Number of concurrent requests.
const WRITERS: u32 = 32;
/// Low enough that the log soon no longer covers what a stopped member missed.
const FREQUENT_SNAPSHOTS: [&str; 4] = ["--snapshot-count", "500", "--snapshot-catchup-entries", "100"];
/// Number of writes that no log retains. The log is truncated in steps of 1,024 entries, in
/// addition to the flags above.
const WRITES_BEYOND_LOG: u32 = 4_000;

/// Logged by a member that receives a snapshot.
const RECEIVING_SNAPSHOT: &str = "receiving a snapshot";

/// Returns a client of a member. It connects with its first request.
fn client(cluster: &Cluster, member: usize) -> KvClient<Channel> {
    KvClient::new(channel(cluster, member))
}

async fn put(client: &KvClient<Channel>, key: u32) -> Result<(), tonic::Status> {
    let key = key.to_be_bytes().to_vec().into();
    client.clone().put(PutRequest { key, value: "value".into(), ..Default::default() }).await.map(drop)
}

/// Puts the missing keys below `to` from several tasks.
async fn put_up_to(client: &KvClient<Channel>, next: &Arc<AtomicU32>, to: u32) {
    let writer = |_| async {
        loop {
            let key = next.fetch_add(1, Ordering::Relaxed);
            if key >= to {
                return Ok::<_, tonic::Status>(());
            }
            put(client, key).await?;
        }
    };
    try_join_all((0..WRITERS).map(writer)).await.unwrap();
    next.store(to, Ordering::Relaxed);
}

/// Returns the number of keys by a linearizable read.
async fn count(client: &KvClient<Channel>) -> u32 {
    let all =
        RangeRequest { key: "\0".into(), range_end: "\0".into(), count_only: true, ..Default::default() };
    client.clone().range(all).await.unwrap().into_inner().count.try_into().unwrap()
}

/// Returns a member that is not in `members`.
fn other_than(members: [usize; 2]) -> usize {
    (0..3).find(|member| !members.contains(member)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn acknowledged_writes_survive_successive_leader_failures() {
    let mut cluster = Cluster::start(3);
    let next = Arc::default();
    let first = cluster.leader().await;
    put_up_to(&client(&cluster, first), &next, 500).await;

    cluster.members[first].kill();
    let second = cluster.leader_other_than(Some(first)).await;
    assert_eq!(count(&client(&cluster, second)).await, 500);
    put_up_to(&client(&cluster, second), &next, 1_000).await;

    // With the third member gone, writes are acknowledged only once the first one has caught up.
    cluster.members[first].spawn();
    cluster.members[other_than([first, second])].kill();
    put_with_retry(&client(&cluster, second), 0).await;
    put_up_to(&client(&cluster, second), &next, 1_500).await;

    // With the second member gone and the third one behind, only the first can become the leader.
    cluster.members[second].kill();
    cluster.members[other_than([first, second])].spawn();
    assert_eq!(cluster.leader().await, first);
    assert_eq!(count(&client(&cluster, first)).await, 1_500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn lagging_member_receives_snapshot_during_writes() {
    let mut cluster = Cluster::start_with(3, &FREQUENT_SNAPSHOTS);
    let next = Arc::default();
    let leader = cluster.leader().await;
    let lagging = other_than([leader, leader]);
    let client = client(&cluster, leader);
    put_up_to(&client, &next, 100).await;
    cluster.wait_until_caught_up(lagging).await;

    while !cluster.members[lagging].log().contains(RECEIVING_SNAPSHOT) {
        cluster.members[lagging].stop();
        // The leader keeps the entries that it is about to send until it notices that the member is
        // gone.
        for _ in 0..4 {
            let end = next.load(Ordering::Relaxed) + WRITES_BEYOND_LOG / 4;
            put_up_to(&client, &next, end).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }

        let writer = tokio::spawn({
            let client = client.clone();
            let next = Arc::clone(&next);
            async move {
                let end = next.load(Ordering::Relaxed) + WRITES_BEYOND_LOG;
                put_up_to(&client, &next, end).await
            }
        });

        cluster.members[lagging].spawn();
        let deadline = Deadline::after(Duration::from_secs(5));
        while !cluster.members[lagging].log().contains(RECEIVING_SNAPSHOT)
            && tokio::task::block_in_place(|| deadline.pause())
        {}
        writer.await.unwrap();
    }
    let written = next.load(Ordering::Relaxed);

    // The member must have caught up completely before more writes are acknowledged, and before it
    // can lead.
    let other = other_than([leader, lagging]);
    cluster.members[other].kill();
    put_with_retry(&client, 0).await;
    put_up_to(&client, &next, written + 100).await;
    cluster.members[leader].kill();

    // The installed snapshot and the log entries after it must survive a crash.
    cluster.members[lagging].kill();
    cluster.members[lagging].spawn();
    cluster.members[other].spawn();
    // On a busy machine, the other one may have led at its end, and resumes that term at first.
    assert_eq!(cluster.leader_other_than(Some(other)).await, lagging);
    assert_eq!(count(&self::client(&cluster, lagging)).await, written + 100);
}

/// Puts one key through one member, and retries until it succeeds.
async fn put_with_retry(client: &KvClient<Channel>, key: u32) {
    let retries = async {
        while !tokio::time::timeout(Duration::from_secs(1), put(client, key))
            .await
            .is_ok_and(|result| result.is_ok())
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, retries).await.expect("writes have stalled");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_leader_is_replaced_and_rejoins_without_election() {
    let mut cluster = Cluster::start(3);
    let exit_detections =
        |cluster: &Cluster, member: usize| cluster.members[member].log().matches("process has ended").count();

    for round in 0..4 {
        let leader = cluster.leader().await;
        let detections_before = [0, 1, 2].map(|member| exit_detections(&cluster, member));
        let client = client(&cluster, other_than([leader, leader]));
        put_with_retry(&client, round).await;

        let failed_at = Instant::now();
        if round % 2 == 0 {
            cluster.members[leader].kill();
        } else {
            cluster.members[leader].freeze();
        }
        put_with_retry(&client, round).await;
        eprintln!("round {round}: writes resumed after {:?}", failed_at.elapsed());

        let new_leader = cluster.leader_other_than(Some(leader)).await;
        // A killed leader is replaced before the election timeout. A frozen one still accepts
        // connections, so only the timeout detects it.
        assert_eq!(
            exit_detections(&cluster, new_leader) - detections_before[new_leader],
            (round + 1) as usize % 2,
            "round {round}"
        );

        let before = cluster.status(new_leader).await.unwrap();
        if round % 2 == 0 {
            cluster.members[leader].restart();
        } else {
            cluster.members[leader].resume();
        }
        cluster.wait_until_caught_up(leader).await;
        let after = cluster.status(new_leader).await.unwrap();
        assert_eq!(
            (after.leader, after.raft_term),
            (before.leader, before.raft_term),
            "the leader or term changed"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_transfers_leadership() {
    // The leader must keep its term, however busy the machine is.
    let mut cluster = Cluster::start_with(5, &["--election-timeout=5000"]);
    let first = cluster.leader().await;
    put_with_retry(&client(&cluster, first), 1).await;
    for member in 0..5 {
        cluster.wait_until_caught_up(member).await;
    }
    let term = cluster.status(first).await.unwrap().raft_term;

    let stop = |cluster: &mut Cluster, member: usize| {
        tokio::task::block_in_place(|| cluster.members[member].stop());
        let log = cluster.members[member].log();
        assert!(log.contains("transferred leadership"), "{log}");
    };
    stop(&mut cluster, first);
    let second = cluster.leader_other_than(Some(first)).await;
    assert_eq!(cluster.status(second).await.unwrap().raft_term, term + 1);

    // The other members may not have noticed yet that the first one has stopped.
    stop(&mut cluster, second);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn frozen_follower_does_not_block_writes_and_catches_up() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let frozen = other_than([leader, leader]);
    let client = client(&cluster, leader);

    cluster.members[frozen].freeze();
    let before = cluster.status(leader).await.unwrap();
    for key in 0..200u32 {
        let value = vec![0; 256 << 10].into();
        let request = PutRequest { key: key.to_be_bytes().to_vec().into(), value, ..Default::default() };
        client.clone().put(request).await.unwrap();
    }

    cluster.members[frozen].resume();
    cluster.wait_until_caught_up(frozen).await;
    let after = cluster.status(leader).await.unwrap();
    assert_eq!(
        (after.leader, after.raft_term),
        (before.leader, before.raft_term),
        "the leader or term changed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn member_that_cannot_store_a_snapshot_reports_it_until_it_has_caught_up() {
    let mut cluster = Cluster::start_with(3, &["--snapshot-count=5", "--snapshot-catchup-bytes=1"]);
    let leader = cluster.leader().await;
    let lagging = other_than([leader, leader]);
    cluster.members[lagging].stop();
    let others = [leader, other_than([leader, lagging])];
    for _ in 0..100 {
        write_key(&cluster.members[leader]);
    }

    // A file takes the place of the next database, once the member has removed leftovers.
    others.iter().for_each(|other| cluster.members[*other].freeze());
    cluster.members[lagging].spawn();
    wait_for_log(&cluster.members[lagging], "there is no leader");
    // A member that started late has already installed a snapshot.
    let databases = cluster.members[lagging].launch.data_dir.join("state");
    let database = |number: u32| databases.join(format!("state-{number:04}"));
    let obstacle = database((0..100).rfind(|number| database(*number).is_dir()).unwrap() + 1);
    std::fs::write(&obstacle, "").unwrap();
    others.iter().for_each(|other| cluster.members[*other].resume());

    wait_for_any_log(&cluster, "a member responds to heartbeats, but cannot receive the log");
    let log = cluster.members[lagging].latest_log();
    assert_eq!(log.matches("cannot create the database").count(), 1, "{log}");
    let port = cluster.members[lagging].launch.client_port;
    eventually("the reason", TIMEOUT, || get(port, "/readyz").1.find("cannot store the snapshot"));

    std::fs::remove_file(obstacle).unwrap();
    eventually("readiness", TIMEOUT, || get(port, "/readyz").0.starts_with("HTTP/1.1 200").then_some(()));
}
