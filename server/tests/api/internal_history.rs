//! Tests that the history of locks and sessions never fills the store. If clients have filled it,
//! sessions can still be renewed and closed, and locks released.

use std::time::Duration;

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_harness::{Cluster, Deadline, Server};
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest, StatusRequest};
use tenure_proto::tenure::v1::acquire_lock_response::Outcome;
use tenure_proto::tenure::v1::{
    AcquireLockRequest, AcquireLockResponse, BeatRequest, CloseSessionRequest, InspectLockRequest, LockSpec,
    OpenSessionRequest, ReleaseLockRequest,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

const QUOTA: i64 = 1_000_000;
/// Members compare their history every second, so that a difference raises an alarm.
const FLAGS: [&str; 3] =
    ["--quota-backend-bytes=1000000", "--compact-when-full=false", "--corrupt-check-time=1s"];

#[derive(Clone)]
struct Client {
    channel: Channel,
    session: i64,
}

impl Client {
    async fn connect(endpoint: String) -> Client {
        let channel = Channel::from_shared(endpoint).unwrap().connect().await.unwrap();
        let open = OpenSessionRequest { ttl: 600, ..Default::default() };
        let opened = SessionsClient::new(channel.clone()).open(open).await.unwrap().into_inner();
        Client { channel, session: opened.session.unwrap().id }
    }

    async fn acquire(&self, name: &str, wait_ms: Option<i64>) -> Result<AcquireLockResponse, Status> {
        let request = AcquireLockRequest {
            locks: vec![LockSpec { name: name.to_owned(), ..Default::default() }],
            session_id: self.session,
            owner_id: "test".to_owned(),
            wait_ms,
            ..Default::default()
        };
        Ok(LocksClient::new(self.channel.clone()).acquire(request).await?.into_inner())
    }

    async fn release(&self, name: &str, token: i64) -> Result<(), Status> {
        let request = ReleaseLockRequest { name: name.to_owned(), token, ..Default::default() };
        LocksClient::new(self.channel.clone()).release(request).await.map(drop)
    }

    async fn put(&self, key: String, bytes: usize) -> Result<i64, Status> {
        let put = PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..Default::default() };
        let put = KvClient::new(self.channel.clone()).put(put).await?;
        Ok(put.into_inner().header.unwrap().revision)
    }

    async fn read(&self, key: &'static str, revision: i64) -> Result<usize, Status> {
        let range = RangeRequest { key: key.into(), revision, ..Default::default() };
        Ok(KvClient::new(self.channel.clone()).range(range).await?.into_inner().kvs.len())
    }

    async fn size(&self) -> i64 {
        let status = MaintenanceClient::new(self.channel.clone()).status(StatusRequest {}).await;
        let status = status.unwrap().into_inner();
        assert!(status.errors.is_empty(), "{:?}", status.errors);
        status.db_size
    }
}

/// Waits until every member's store is smaller than half the quota.
async fn assert_small(cluster: &Cluster) {
    for member in &cluster.members {
        let client = &Client::connect(member.endpoint()).await;
        let small = async {
            while client.size().await > QUOTA / 2 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let small = tokio::time::timeout(Duration::from_mins(1), small).await;
        assert!(small.is_ok(), "{} bytes are left behind", client.size().await);
    }
}

/// Acquires and releases `rounds` locks.
async fn churn(client: &Client, rounds: usize) {
    let work = (0..8).map(|worker| async move {
        for _ in 0..rounds / 8 {
            let name = format!("job-{worker}");
            let granted = client.acquire(&name, None).await.unwrap();
            client.release(&name, granted.grants[0].token).await.unwrap();
        }
    });
    futures::future::join_all(work).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn lock_history_never_fills_the_store() {
    let cluster = Cluster::start_with(3, &FLAGS);
    let client = Client::connect(cluster.members[0].endpoint()).await;
    let revision = client.put("a/clients/key".into(), 10).await.unwrap();
    client.put("a/clients/key".into(), 10).await.unwrap();

    // Each round leaves 0.8 KiB of history, in total at least twice the quota.
    churn(&client, if tenure_harness::long() { 40_000 } else { 2_500 }).await;
    assert_small(&cluster).await;
    assert_eq!(client.read("a/clients/key", revision).await.unwrap(), 1, "clients' history is kept");
    let error = client.read("/_tenure/lock/job-1", revision).await.unwrap_err();
    assert_eq!(error.message(), "etcdserver: mvcc: required revision has been compacted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
async fn locks_work_during_upgrade_from_earlier_release() {
    let mut cluster = Cluster::prepared(3, &FLAGS);
    let current = cluster.members[0].launch.program.clone();
    for member in &mut cluster.members {
        member.launch.program = tenure_harness::earlier_program();
    }
    cluster.start_all();

    for member in &mut cluster.members {
        churn(&Client::connect(member.endpoint()).await, 200).await;
        member.stop();
        member.launch.program = current.clone();
        member.restart();
    }

    churn(&Client::connect(cluster.members[0].endpoint()).await, 2_500).await;
    assert_small(&cluster).await;
}

#[tokio::test]
async fn full_store_allows_renewal_release_and_close() {
    let server = Server::start_with(&FLAGS);

    let holder = Client::connect(server.endpoint()).await;
    let waiter = Client::connect(server.endpoint()).await;
    let token = holder.acquire("job", None).await.unwrap().grants[0].token;
    let waiting = tokio::spawn({
        let waiter = waiter.clone();
        async move { waiter.acquire("job", None).await }
    });

    // The waiter must be queued before the store is full.
    let mut locks = LocksClient::new(holder.channel.clone());
    let inspect = InspectLockRequest { name: "job".into(), limit: 0 };
    let deadline = Deadline::after(Duration::from_mins(1));
    while locks.inspect(inspect.clone()).await.unwrap().into_inner().lock.unwrap().waiter_count == 0 {
        assert!(deadline.pause(), "the waiter was not queued");
    }

    let error = loop {
        if let Err(error) = holder.put("same key".into(), 50_000).await {
            break error;
        }
    };
    assert_eq!(error.code(), Code::ResourceExhausted);
    let error = waiter.acquire("another", Some(0)).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted, "new acquisitions are rejected: {error:?}");

    let beat = BeatRequest { sessions: vec![holder.session], ..Default::default() };
    let mut sessions = SessionsClient::new(holder.channel.clone());
    let mut responses = sessions.keep_alive(tokio_stream::once(beat)).await.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().beats[0].ttl, 600, "it is renewed");

    holder.release("job", token).await.unwrap();
    let granted = tokio::time::timeout(Duration::from_secs(30), waiting).await.unwrap().unwrap().unwrap();
    assert_eq!(granted.outcome(), Outcome::Granted, "the waiter gets the lock");

    let close = CloseSessionRequest { session: waiter.session };
    assert!(sessions.close(close).await.unwrap().into_inner().closed);
}
