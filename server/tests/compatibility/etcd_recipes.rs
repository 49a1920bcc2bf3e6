//! Tests etcd's Lock and Election services together with etcdctl, which implements the same recipes
//! itself: on the same name they share one queue. Responses and errors are those of a real etcd. A
//! caller that disconnects or loses its lease leaves the queue at once.

use std::time::{Duration, Instant};

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::v3electionpb::election_client::ElectionClient;
use tenure_grpc::v3lockpb::lock_client::LockClient;
use tenure_harness::{NEW, Program, Server};
use tenure_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, RangeRequest,
};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::v3electionpb::*;
use tenure_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_mins(1);
const PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone)]
struct Client {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    lock: LockClient<Channel>,
    election: ElectionClient<Channel>,
}

impl Client {
    async fn connect(server: &Server) -> Client {
        let channel = Channel::from_shared(server.endpoint()).unwrap().connect().await.unwrap();
        Client {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel),
        }
    }

    async fn grant(&self, id: i64) -> i64 {
        let request = LeaseGrantRequest { ttl: 600, id };
        self.lease.clone().lease_grant(request).await.unwrap().into_inner().id
    }

    async fn revoke(&self, id: i64) {
        self.lease.clone().lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
    }

    async fn lock(&self, name: &'static str, lease: i64) -> Result<LockResponse, Status> {
        Ok(self.lock.clone().lock(LockRequest { name: name.into(), lease }).await?.into_inner())
    }

    /// Calls `lock` in a separate task. Aborting the task cancels the call.
    fn spawn_lock(&self, name: &'static str, lease: i64) -> JoinHandle<Result<LockResponse, Status>> {
        let client = self.clone();
        tokio::spawn(async move { client.lock(name, lease).await })
    }

    async fn unlock(&self, key: bytes::Bytes) -> Result<(), Status> {
        self.lock.clone().unlock(UnlockRequest { key }).await.map(drop)
    }

    async fn campaign(&self, lease: i64, value: &'static str) -> Result<CampaignResponse, Status> {
        let request = CampaignRequest { name: "e".into(), lease, value: value.into() };
        Ok(self.election.clone().campaign(request).await?.into_inner())
    }

    async fn resign(&self, leader: Option<LeaderKey>) -> Result<(), Status> {
        self.election.clone().resign(ResignRequest { leader }).await.map(drop)
    }

    /// Returns the keys of a queue in order.
    async fn queue(&self, name: &str) -> Vec<KeyValue> {
        let key = format!("{name}/").into();
        let range_end = format!("{name}0").into();
        let request = RangeRequest { key, range_end, ..RangeRequest::default() };
        let mut kvs = self.kv.clone().range(request).await.unwrap().into_inner().kvs;
        kvs.sort_by_key(|kv| kv.create_revision);
        kvs
    }

    /// Waits until the queue has `length` entries.
    async fn wait_for_queue(&self, name: &str, length: usize) -> Vec<KeyValue> {
        let waiting = async {
            loop {
                let queue = self.queue(name).await;
                if queue.len() == length {
                    return queue;
                }
                tokio::time::sleep(PAUSE).await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting)
            .await
            .unwrap_or_else(|_| panic!("the queue did not reach length {length}"))
    }
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("timed out")
}

fn etcdctl(server: &Server, arguments: &[&str]) -> Program {
    let endpoints = format!("--endpoints={}", server.endpoint());
    Program::start(&NEW.etcdctl(), &[&[endpoints.as_str()], arguments].concat())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn etcdctl_and_lock_service_share_one_queue() {
    let server = Server::start();
    let client = Client::connect(&server).await;

    let mut holder = etcdctl(&server, &["lock", "l"]);
    assert!(holder.wait_for_lines(1, TIMEOUT), "etcdctl has the lock");
    let lease = client.grant(0).await;
    let waiting = client.spawn_lock("l", lease);
    let queue = client.wait_for_queue("l", 2).await;
    assert!(!waiting.is_finished());

    holder.terminate(TIMEOUT);
    let held = with_timeout(waiting).await.unwrap().unwrap();
    assert_eq!(held.key, queue[1].key);
    assert_eq!(held.key, format!("l/{lease:x}").as_bytes());

    let mut second = etcdctl(&server, &["lock", "l", "echo", "got it"]);
    client.wait_for_queue("l", 2).await;
    assert!(!second.wait_for_lines(1, Duration::from_millis(300)), "it must wait");
    client.unlock(held.key).await.unwrap();
    assert!(second.wait_for_lines(1, TIMEOUT));
    let finished = second.finish(TIMEOUT);
    assert_eq!((finished.code(), &*finished.stdout), (0, "got it\n"), "{}", finished.stderr);
    client.wait_for_queue("l", 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn etcdctl_and_election_service_share_one_queue() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let updates = client.election.clone().observe(LeaderRequest { name: "e".into() }).await;
    let mut updates = updates.unwrap().into_inner();
    let mut listener = etcdctl(&server, &["elect", "-l", "e"]);

    let lease = client.grant(0).await;
    let elected = client.campaign(lease, "ours").await.unwrap();
    let leader = elected.leader.unwrap();
    assert_eq!((leader.key.clone(), leader.lease), (format!("e/{lease:x}").into(), lease));
    let mut candidate = etcdctl(&server, &["elect", "e", "theirs"]);
    let queue = client.wait_for_queue("e", 2).await;
    assert_eq!((leader.rev, queue[0].key.clone()), (queue[0].create_revision, leader.key.clone()));

    let proclaim = ProclaimRequest { leader: Some(leader.clone()), value: "ours still".into() };
    client.election.clone().proclaim(proclaim).await.unwrap();
    client.resign(Some(leader.clone())).await.unwrap();
    // Repeating the call must not make the next leader resign.
    client.resign(Some(leader)).await.unwrap();

    let mut values = Vec::new();
    while values.len() < 3 {
        let update = with_timeout(updates.message()).await.unwrap().unwrap();
        values.push(String::from_utf8(update.kv.unwrap().value.to_vec()).unwrap());
    }
    assert_eq!(values, ["ours", "ours still", "theirs"]);
    let current =
        client.election.clone().leader(LeaderRequest { name: "e".into() }).await.unwrap().into_inner();
    assert_eq!(current.kv.unwrap().value, "theirs");
    assert!(listener.wait_for_lines(2, TIMEOUT), "etcdctl observes as well");

    let next = {
        let client = client.clone();
        tokio::spawn(async move { client.campaign(lease, "ours again").await })
    };
    client.wait_for_queue("e", 2).await;
    assert!(!next.is_finished());
    // If it is stopped before it has printed its key, etcdctl exits without resigning.
    assert!(candidate.wait_for_lines(2, TIMEOUT), "etcdctl knows that it leads");
    candidate.terminate(TIMEOUT);
    with_timeout(next).await.unwrap().unwrap();
    drop(listener);
}

/// A waiting caller whose lease ends gets an error at once. etcd 3.4 tells it that it holds the
/// lock, and later versions return the error only once all callers before it have left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_fails_immediately_when_its_lease_is_revoked() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let first = client.grant(0).await;
    let second = client.grant(0).await;
    let third = client.grant(0).await;

    let held = client.lock("l", first).await.unwrap();
    let waiting = client.spawn_lock("l", second);
    client.wait_for_queue("l", 2).await;
    let last_waiter = client.spawn_lock("l", third);
    client.wait_for_queue("l", 3).await;

    client.revoke(second).await;
    let error = with_timeout(waiting).await.unwrap().unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::Unknown, "mutex: session is expired"));
    assert!(!last_waiter.is_finished());

    client.unlock(held.key).await.unwrap();
    with_timeout(last_waiter).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_lock_call_leaves_the_queue() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let first = client.grant(0).await;
    let second = client.grant(0).await;
    client.lock("l", first).await.unwrap();

    for lease in [second, 0] {
        let waiting = client.spawn_lock("l", lease);
        client.wait_for_queue("l", 2).await;
        waiting.abort();
        client.wait_for_queue("l", 1).await;
    }

    // Cancelling a repeated call must not remove the entry of the first one.
    let original = client.spawn_lock("l", second);
    let queue = client.wait_for_queue("l", 2).await;
    let duplicate = client.spawn_lock("l", second);
    // An entry that joins and leaves after the repeated call shows that the server has handled both
    // cancellations.
    let last_waiter = client.spawn_lock("l", client.grant(0).await);
    client.wait_for_queue("l", 3).await;
    duplicate.abort();
    last_waiter.abort();
    assert_eq!(client.wait_for_queue("l", 2).await, queue);

    original.abort();
    client.wait_for_queue("l", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_without_lease_gets_a_60_second_lease() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let held = client.lock("l", 0).await.unwrap();

    let text = String::from_utf8(held.key.to_vec()).unwrap();
    let lease = i64::from_str_radix(text.strip_prefix("l/").unwrap(), 16).unwrap();
    let request = LeaseTimeToLiveRequest { id: lease, keys: true };
    let info = client.lease.clone().lease_time_to_live(request).await.unwrap().into_inner();
    assert_eq!((info.granted_ttl, &info.keys[..]), (60, &[held.key][..]));
}

/// Returns the errors for calls that a server must refuse.
async fn collect_errors(client: &Client) -> Vec<(&'static str, Code, String)> {
    let describe = |case, status: Result<(), Status>| {
        let status = status.unwrap_err();
        (case, status.code(), status.message().to_owned())
    };
    let stale = LeaderKey { name: "e".into(), key: "e/n".into(), rev: 3, lease: 9 };
    let proclaim = |leader| {
        let request = ProclaimRequest { leader, value: "v".into() };
        async move { client.election.clone().proclaim(request).await.map(drop) }
    };
    let leader = client.election.clone().leader(LeaderRequest { name: "e".into() }).await.map(drop);

    vec![
        describe("lock with an unknown lease", client.lock("l", 987).await.map(drop)),
        describe("campaign with an unknown lease", client.campaign(987, "v").await.map(drop)),
        describe("unlock with an empty key", client.unlock("".into()).await),
        describe("leader of a vacant election", leader),
        describe("proclaim without a leader", proclaim(None).await),
        describe("proclaim with a stale key", proclaim(Some(stale)).await),
        describe("resign without a leader", client.resign(None).await),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn lock_and_election_errors_match_etcd() {
    let etcd = Server::start_program(NEW.server());
    let tenure = Server::start();
    let theirs = collect_errors(&Client::connect(&etcd).await).await;
    let ours = collect_errors(&Client::connect(&tenure).await).await;
    assert_eq!(ours, theirs);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reserved_lock_names_are_rejected() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    for name in ["/_tenure", "/_tenure/lock/a"] {
        assert_eq!(client.lock(name, 0).await.unwrap_err().code(), Code::PermissionDenied, "{name}");
    }
    let unlocked = client.unlock("/_tenure/lock/a/h".into()).await;
    assert_eq!(unlocked.unwrap_err().code(), Code::PermissionDenied);
}

/// etcd needs 100 ms for each step of such a queue. The speed here is printed, not asserted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn lock_queue_of_256_waiters_drains() {
    const WAITERS: usize = 256;
    let server = Server::start();
    let client = Client::connect(&server).await;
    let first = client.grant(0).await;
    let held = client.lock("l", first).await.unwrap();

    let mut waiting = Vec::new();
    for _ in 1..WAITERS {
        let lease = client.grant(0).await;
        let client = client.clone();
        waiting.push(tokio::spawn(async move {
            let held = client.lock("l", lease).await.unwrap();
            client.unlock(held.key.clone()).await.unwrap();
            held
        }));
    }
    let queue = client.wait_for_queue("l", WAITERS).await;

    let started = Instant::now();
    client.unlock(held.key).await.unwrap();
    for waiting in waiting {
        let held = with_timeout(waiting).await.unwrap();
        assert!(queue.iter().any(|kv| kv.key == held.key));
    }

    let rate = (WAITERS - 1) as f64 / started.elapsed().as_secs_f64();
    eprintln!("a queue of {WAITERS} drained in {:?}: {rate:.0} per second", started.elapsed());
    assert!(client.queue("l").await.is_empty());
}
