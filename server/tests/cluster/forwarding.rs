//! Tests requests to members that are not the leader. Each member answers like the leader. If the
//! leader dies, requests wait for a moment and no acknowledged write is lost. Without a quorum,
//! linearizable requests fail. The length of interruptions is printed, not asserted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use tenure_grpc::etcdserverpb::{kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient};
use tenure_grpc::tenure_v1::{locks_client::LocksClient, sessions_client::SessionsClient};
use tenure_harness::Cluster;
use tenure_proto::etcdserverpb::*;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{
    AcquireLockRequest, FollowLockRequest, FollowSessionRequest, LockSpec, LockTokenFloorRequest,
    OpenSessionRequest, WatchLocksRequest,
};
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

/// Time limit for anything that a healthy cluster does within a few elections.
const TIMEOUT: Duration = Duration::from_mins(2);
const TTL_S: i64 = 20;

/// A client of one member.
#[derive(Clone)]
struct Client {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    watch: WatchClient<Channel>,
}

impl Client {
    async fn connect(cluster: &Cluster, member: usize) -> Client {
        let endpoint = cluster.members[member].endpoint();
        let channel = Channel::from_shared(endpoint).unwrap().connect().await.unwrap();
        Client {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel),
        }
    }

    async fn put(&mut self, key: &str, lease: i64) -> Result<i64, Status> {
        let request = PutRequest { key: key.to_owned().into(), lease, ..Default::default() };
        let response = self.kv.put(request).await?.into_inner();
        Ok(response.header.unwrap().revision)
    }

    async fn get(&mut self, key: &str, serializable: bool) -> Result<(Option<KeyValue>, i64), Status> {
        let request = RangeRequest { key: key.to_owned().into(), serializable, ..Default::default() };
        let mut response = self.kv.range(request).await?.into_inner();
        Ok((response.kvs.pop(), response.header.unwrap().revision))
    }

    async fn get_all(&mut self) -> Vec<KeyValue> {
        let request = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        self.kv.range(request).await.unwrap().into_inner().kvs
    }

    async fn grant(&mut self) -> i64 {
        self.lease.lease_grant(LeaseGrantRequest { ttl: TTL_S, id: 0 }).await.unwrap().into_inner().id
    }

    async fn keep_alive(&mut self, id: i64) -> Result<i64, Status> {
        let request = tokio_stream::once(LeaseKeepAliveRequest { id });
        let mut responses = self.lease.lease_keep_alive(request).await?.into_inner();
        Ok(responses.message().await?.unwrap().ttl)
    }

    async fn time_to_live(&mut self, id: i64) -> LeaseTimeToLiveResponse {
        self.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap().into_inner()
    }

    /// Watches all keys. `require_leader` requests that the watch ends if there is no leader.
    async fn watch(&mut self, require_leader: bool) -> Result<Streaming<WatchResponse>, Status> {
        let create =
            WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), ..WatchCreateRequest::default() };
        let request =
            WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
        let mut requests = Request::new(tokio_stream::once(request).chain(tokio_stream::pending()));
        if require_leader {
            requests.metadata_mut().insert("hasleader", "true".parse().unwrap());
        }

        let mut stream = self.watch.watch(requests).await?.into_inner();
        assert!(stream.message().await?.unwrap().created);
        Ok(stream)
    }
}

async fn clients(cluster: &Cluster) -> Vec<Client> {
    let mut clients = Vec::new();
    for member in 0..cluster.members.len() {
        clients.push(Client::connect(cluster, member).await);
    }
    clients
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_serve_requests_like_the_leader() {
    let cluster = Cluster::start(3);
    let mut clients = clients(&cluster).await;
    let mut watches = Vec::new();
    for client in &mut clients {
        watches.push(client.watch(true).await.unwrap());
    }

    let mut revision = 1;
    for round in 0..30 {
        let writer = round % 3;
        let reader = (round / 3) % 3;
        let key = format!("key{round:02}");
        let written = clients[writer].put(&key, 0).await.unwrap();
        assert_eq!(written, revision + 1);
        revision = written;

        let (found, read_revision) = clients[reader].get(&key, false).await.unwrap();
        assert_eq!(found.map(|kv| kv.mod_revision), Some(revision), "read on {reader}, written on {writer}");
        assert_eq!(read_revision, revision);
    }

    for watch in &mut watches {
        let mut revisions = Vec::new();
        while revisions.len() < 30 {
            let events = watch.message().await.unwrap().unwrap().events;
            revisions.extend(events.into_iter().map(|event| event.kv.unwrap().mod_revision));
        }
        assert_eq!(revisions, (2..=revision).collect::<Vec<_>>());
    }

    for client in &mut clients {
        let error = client.put("key", 4_711).await.unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (Code::NotFound, "etcdserver: requested lease not found")
        );

        let txn = TxnRequest {
            compare: vec![Compare {
                key: "key29".into(),
                target_union: Some(compare::TargetUnion::Version(1)),
                ..Compare::default()
            }],
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestPut(PutRequest {
                    key: "txn".into(),
                    ..PutRequest::default()
                })),
            }],
            ..TxnRequest::default()
        };
        assert!(client.kv.txn(txn).await.unwrap().into_inner().succeeded);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_consistent_across_members() {
    let cluster = Cluster::start(3);
    let mut clients = clients(&cluster).await;
    for round in 0..3 {
        let [a, b, c] = [round, (round + 1) % 3, (round + 2) % 3];
        let id = clients[a].grant().await;
        assert_eq!(clients[b].keep_alive(id).await.unwrap(), TTL_S);
        clients[c].put("leased", id).await.unwrap();

        for client in &mut clients {
            let info = client.time_to_live(id).await;
            assert_eq!((info.granted_ttl, info.keys.len()), (TTL_S, 1));
            assert!((0..=TTL_S).contains(&info.ttl));
            let listed = client.lease.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner();
            assert_eq!(listed.leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [id]);
        }

        clients[b].lease.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
        assert_eq!(clients[a].get("leased", false).await.unwrap().0, None);
        for client in &mut clients {
            assert_eq!(client.keep_alive(id).await.unwrap(), 0);
            assert_eq!(client.time_to_live(id).await.ttl, -1);
        }
    }
}

/// Results of one writer.
#[derive(Default)]
struct WriterStats {
    acknowledged: Vec<String>,
    failed: usize,
    max_latency: Duration,
}

async fn write(
    mut client: Client,
    name: String,
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
) -> WriterStats {
    let mut stats = WriterStats::default();
    for number in 0.. {
        if stop.load(Ordering::SeqCst) {
            break;
        }

        let key = format!("{name}/{number:06}");
        let started = Instant::now();
        match client.put(&key, 0).await {
            Ok(_) => {
                stats.acknowledged.push(key);
                count.fetch_add(1, Ordering::SeqCst);
            }
            Err(status) => {
                assert_eq!(status.code(), Code::Unavailable, "{status}");
                stats.failed += 1;
            }
        }
        stats.max_latency = stats.max_latency.max(started.elapsed());
    }
    stats
}

async fn renew(mut client: Client, id: i64, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::SeqCst) {
        assert_eq!(client.keep_alive(id).await.unwrap(), TTL_S, "the lease was renewed all along");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn wait_for_count(count: &AtomicU64, goal: u64) {
    let reached = async {
        while count.load(Ordering::SeqCst) < goal {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, reached).await.expect("writes have stalled");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_failure_under_load_loses_no_write_or_lease() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let survivors: Vec<usize> = (0..3).filter(|member| *member != leader).collect();

    let stop = Arc::new(AtomicBool::new(false));
    let count = Arc::new(AtomicU64::new(0));
    let mut writers = Vec::new();
    let mut renewals = Vec::new();
    for &member in &survivors {
        let mut client = Client::connect(&cluster, member).await;
        let id = client.grant().await;
        renewals.push(tokio::spawn(renew(client.clone(), id, stop.clone())));
        for writer in 0..8 {
            let name = format!("{member}/{writer}");
            writers.push(tokio::spawn(write(client.clone(), name, stop.clone(), count.clone())));
        }
    }

    wait_for_count(&count, 200).await;
    cluster.members[leader].kill();
    let before = count.load(Ordering::SeqCst);
    wait_for_count(&count, before + 400).await;
    stop.store(true, Ordering::SeqCst);

    let mut acknowledged = Vec::new();
    for writer in writers {
        let stats = writer.await.unwrap();
        eprintln!(
            "{} acknowledged, {} unknown, longest {:?}",
            stats.acknowledged.len(),
            stats.failed,
            stats.max_latency
        );
        acknowledged.extend(stats.acknowledged);
    }
    for renewal in renewals {
        renewal.await.unwrap();
    }

    for &member in &survivors {
        let kvs = Client::connect(&cluster, member).await.get_all().await;
        let missing = acknowledged
            .iter()
            .filter(|key| kvs.binary_search_by(|kv| kv.key.as_ref().cmp(key.as_bytes())).is_err());
        assert_eq!(missing.collect::<Vec<_>>(), Vec::<&String>::new());
        // Writes that were sent to the dead leader and again to its successor happened only once.
        assert!(kvs.iter().all(|kv| kv.version == 1));
    }
}

/// Checks which requests a member without a quorum refuses, and which it still serves.
async fn assert_serves_without_quorum(client: &mut Client, watch: &mut Streaming<WatchResponse>) {
    let started = Instant::now();
    let mut other = client.clone();
    let (put, get) = tokio::join!(client.put("alone", 0), other.get("before", false));
    for status in [put.unwrap_err(), get.unwrap_err()] {
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().starts_with("etcdserver: request timed out"), "{status}");
    }
    eprintln!("refused after {:?}", started.elapsed());

    let (found, _) = client.get("before", true).await.unwrap();
    assert!(found.is_some(), "a serializable read needs no quorum");

    let ended = loop {
        if let Err(status) = watch.message().await {
            break status;
        }
    };
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: no leader"));

    let error = client.watch(true).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::Unavailable, "etcdserver: no leader"));
    client.watch(false).await.unwrap();
}

/// Kills all members but `survivor`, checks how it serves alone, and restarts the others.
async fn lose_and_regain_quorum(cluster: &mut Cluster, survivor: usize) {
    let mut client = Client::connect(cluster, survivor).await;
    client.put("before", 0).await.unwrap();
    let id = client.grant().await;
    let mut watch = client.watch(true).await.unwrap();

    let others = [(survivor + 1) % 3, (survivor + 2) % 3];
    for member in others {
        cluster.members[member].kill();
    }
    assert_serves_without_quorum(&mut client, &mut watch).await;

    cluster.start_members(&others);

    let revision = client.put("after", 0).await.unwrap();
    assert_eq!(client.keep_alive(id).await.unwrap(), TTL_S, "the lease survives the outage");
    for member in others {
        let mut other = Client::connect(cluster, member).await;
        let (found, read_revision) = other.get("after", false).await.unwrap();
        assert_eq!((found.unwrap().mod_revision, read_revision), (revision, revision));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn leader_fails_requests_until_quorum_returns() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    lose_and_regain_quorum(&mut cluster, leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn follower_fails_requests_until_quorum_returns() {
    let mut cluster = Cluster::start(3);
    let follower = (cluster.leader().await + 1) % 3;
    lose_and_regain_quorum(&mut cluster, follower).await;
}

/// Reads a stream until it fails, and returns the code of its error.
async fn final_code<T>(mut stream: Streaming<T>) -> Code {
    loop {
        match stream.message().await {
            Ok(message) => assert!(message.is_some(), "the stream ended without an error"),
            Err(status) => return status.code(),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_and_session_streams_end_without_a_leader() {
    let mut cluster = Cluster::start(3);
    let channel = Channel::from_shared(cluster.members[0].endpoint()).unwrap().connect().await.unwrap();
    let mut sessions = SessionsClient::new(channel.clone());
    let mut locks = LocksClient::new(channel);

    let opened = sessions.open(OpenSessionRequest { ttl: 600, ..Default::default() }).await;
    let session = opened.unwrap().into_inner().session.unwrap().id;
    let acquire = AcquireLockRequest {
        locks: vec![LockSpec { name: "x".into(), ..Default::default() }],
        session_id: session,
        owner_id: "o".into(),
        ..Default::default()
    };
    locks.acquire(acquire).await.unwrap();

    // Unlike etcd's streams, these end even if the client does not require a leader.
    let follow = FollowLockRequest { name: "x".into(), session_id: session, owner_id: "o".into() };
    let mut events = locks.follow(follow).await.unwrap().into_inner();
    let watch = WatchLocksRequest { name: "x".into(), prefix: false };
    let mut changes = locks.watch(watch).await.unwrap().into_inner();
    let floor = LockTokenFloorRequest { name: "x".into() };
    let mut floors = locks.token_floor(floor).await.unwrap().into_inner();
    let mut reports = sessions.follow(FollowSessionRequest { session }).await.unwrap().into_inner();

    // The first messages show that the initial reads, which need a leader, are complete.
    events.message().await.unwrap().unwrap();
    changes.message().await.unwrap().unwrap();
    floors.message().await.unwrap().unwrap();
    reports.message().await.unwrap().unwrap();

    cluster.members[1].kill();
    cluster.members[2].kill();
    let ended = async {
        [
            final_code(events).await,
            final_code(changes).await,
            final_code(floors).await,
            final_code(reports).await,
        ]
    };
    assert_eq!(tokio::time::timeout(TIMEOUT, ended).await.unwrap(), [Code::Unavailable; 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn restarted_member_catches_up_before_serving() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let returning = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let mut client = Client::connect(&cluster, other).await;

    for round in 0..3 {
        cluster.members[returning].kill();
        let mut revision = 0;
        for number in 0..50 {
            revision = client.put(&format!("{round}/{number}"), 0).await.unwrap();
        }

        cluster.members[returning].restart();
        let mut returned = Client::connect(&cluster, returning).await;
        let (_, read_revision) = returned.get("anything", true).await.unwrap();
        assert!(read_revision >= revision, "{read_revision} < {revision}");
    }
}
