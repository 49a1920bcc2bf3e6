//! Tests that the recovery from a survivor has every write in its log, and that an uncommitted one
//! stays out of its store for as long as it can return to its cluster.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::process::Signal;
use tenure_data::{load, stopped};
use tenure_disk::Files;
use tenure_disk::store::{Store, StoreOptions};
use tenure_disk::wal::{Wal, WalOptions, Workers};
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_harness::{Cluster, Server, eventually};
use tenure_proto::etcdserverpb::{HashKvRequest, PutRequest, RangeRequest};
use tenure_state::Machine;
use tokio::sync::mpsc;

use super::{Member, TIMEOUT, WORKERS};

const FORCE: &str = "--force-new-cluster";

/// Returns the state that a recovery makes of a copy of this directory.
fn recover_copy(data_dir: &Path) -> Machine {
    let home = tempfile::tempdir().unwrap();
    let copy = home.path().join("copy");
    assert!(Command::new("cp").arg("-R").args([data_dir, &copy]).status().unwrap().success());

    let options = WalOptions { workers: Workers::Caller, ..WalOptions::default() };
    let wal = Wal::open(Arc::new(Files), &copy.join("wal"), options).unwrap();
    let store = Store::open(&copy.join("state"), StoreOptions::default()).unwrap();
    stopped::recover(&wal, &store).unwrap();
    load::machine(&store, 0).unwrap()
}

async fn put(endpoint: String, key: String) -> bool {
    let Ok(mut client) = KvClient::connect(endpoint).await else { return false };
    client.put(PutRequest { key: key.into(), ..PutRequest::default() }).await.is_ok()
}

async fn keys(server: &Server) -> Vec<String> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let found = KvClient::connect(server.endpoint()).await.unwrap().range(all).await.unwrap().into_inner();
    found.kvs.iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect()
}

fn start(members: &mut [Member]) {
    members.iter_mut().for_each(|member| member.server.spawn());
    members.iter_mut().for_each(|member| member.server.wait_until_ready());
}

/// Kills all members amid writes, and returns the keys of the acknowledged ones.
async fn write_until_crash(members: &mut [Member], round: usize) -> Vec<String> {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    for worker in 0..WORKERS {
        let endpoint = members[worker % members.len()].server.endpoint();
        let sender = sender.clone();
        tokio::spawn(async move {
            for key in (0..).map(|number| format!("{round}/{worker}/{number}")) {
                if !put(endpoint.clone(), key.clone()).await || sender.send(key).is_err() {
                    return;
                }
            }
        });
    }
    drop(sender);

    let mut acknowledged = Vec::new();
    while let Some(key) = receiver.recv().await {
        acknowledged.push(key);
        if acknowledged.len() == 30 {
            members.iter().for_each(|member| member.server.signal(Signal::KILL));
        }
    }
    members.iter_mut().for_each(|member| _ = member.server.wait_for_exit());
    acknowledged
}

/// With the third member down, every acknowledged write is in the logs of both others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn survivor_of_simultaneous_power_cuts_has_every_acknowledged_write() {
    let mut rng = StdRng::seed_from_u64(tenure_harness::seed());
    let mut members: Vec<Member> = (0..3).map(|_| Member::new()).collect();
    let mut entries = Vec::new();
    for (number, Member { server, .. }) in members.iter_mut().enumerate() {
        server.launch.name = format!("m{number}");
        entries.push(format!("m{number}={}", server.launch.peer_url()));
    }
    members.iter_mut().for_each(|member| member.server.launch.initial_cluster = Some(entries.join(",")));
    start(&mut members);
    members.truncate(2);

    let mut acknowledged = Vec::new();
    for round in 0..if tenure_harness::long() { 100 } else { 8 } {
        if round > 0 {
            start(&mut members);
        }
        acknowledged.extend(write_until_crash(&mut members, round).await);

        for member in &mut members {
            member.drop_unsynced_data(&mut rng);
            let machine = recover_copy(&member.server.launch.data_dir);
            let lost = acknowledged.iter().find(|key| machine.index().get(key.as_bytes()).is_none());
            assert_eq!(lost, None, "round {round}");
        }
    }

    // The power may fail again at any step of the recovery.
    let survivor = &mut members[0];
    survivor.server.launch.extra_flags.push(FORCE.to_owned());
    for delay_ms in (0..400).step_by(40) {
        survivor.server.spawn();
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        survivor.server.kill();
        survivor.drop_unsynced_data(&mut rng);
    }
    survivor.server.restart();
    let present = keys(&survivor.server).await;
    assert!(acknowledged.len() >= 30 && acknowledged.iter().all(|key| present.contains(key)));
}

/// Returns a stopped cluster, and its leader, whose log alone has the key `tail`.
async fn cluster_with_uncommitted_write() -> (Cluster, usize) {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    followers.iter().for_each(|follower| cluster.members[*follower].freeze());

    let write = tokio::spawn(put(cluster.members[leader].endpoint(), "tail".to_owned()));
    let log = cluster.members[leader].launch.data_dir.join("wal");
    eventually("the leader has logged the write", TIMEOUT, || {
        Command::new("grep").args(["-r", "-q", "tail"]).arg(&log).status().unwrap().success().then_some(())
    });
    cluster.members.iter_mut().for_each(Server::kill);
    assert!(!write.await.unwrap());
    (cluster, leader)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn forced_member_applies_its_uncommitted_write() {
    let (mut cluster, leader) = cluster_with_uncommitted_write().await;
    let survivor = &mut cluster.members[leader];
    survivor.launch.extra_flags.push(FORCE.to_owned());
    survivor.restart();
    assert_eq!(keys(survivor).await, ["tail"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn forced_member_with_an_uncommitted_write_rejoins_a_quorum_that_returns() {
    let (mut cluster, leader) = cluster_with_uncommitted_write().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let forced = &mut cluster.members[leader];
    forced.launch.extra_flags = vec![FORCE.to_owned(), "--recovery-wait=1h".to_owned()];
    forced.spawn();
    eventually("the wait", TIMEOUT, || forced.latest_log().contains("waiting 3600 s").then_some(()));

    cluster.start_members(&followers);
    assert!(put(cluster.members[followers[0]].endpoint(), "later".to_owned()).await);
    let forced = &mut cluster.members[leader];
    assert_eq!(forced.wait_for_exit(), Some(1));
    assert!(forced.latest_log().contains("still has a quorum"));
    forced.launch.extra_flags.clear();
    forced.restart();

    let mut hashes = Vec::new();
    for member in &cluster.members {
        assert_eq!(keys(member).await, ["later"]);
        let mut client = MaintenanceClient::connect(member.endpoint()).await.unwrap();
        hashes.push(client.hash_kv(HashKvRequest::default()).await.unwrap().into_inner().hash);
    }
    assert_eq!(hashes, [hashes[0]; 3]);
}
