//! Tests `tenure.v1.Locks` on real servers: callers that disconnect, sessions that end while no
//! call is open, and members that die. The recipe's own tests run in memory.

use std::assert_matches;
use std::time::Duration;

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_harness::{Cluster, Server};
use tenure_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest};
use tenure_proto::tenure::v1::acquire_lock_response::Outcome;
use tenure_proto::tenure::v1::lock_event::{End, Event};
use tenure_proto::tenure::v1::release_lock_response::Outcome as Released;
use tenure_proto::tenure::v1::*;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

const TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Clone)]
struct Client {
    locks: LocksClient<Channel>,
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
}

fn exclusive(name: &str, session_id: i64, owner_id: &str) -> AcquireLockRequest {
    let spec = LockSpec { name: name.into(), ..LockSpec::default() };
    AcquireLockRequest { locks: vec![spec], session_id, owner_id: owner_id.into(), ..Default::default() }
}

impl Client {
    async fn connect(server: &Server) -> Client {
        let channel = Channel::from_shared(server.endpoint()).unwrap().connect().await.unwrap();
        let locks = LocksClient::new(channel.clone());
        let kv = KvClient::new(channel.clone());
        Client { locks, kv, lease: LeaseClient::new(channel) }
    }

    async fn open_session(&mut self, id: i64) {
        let request = LeaseGrantRequest { id, ttl: 600 };
        self.lease.lease_grant(request).await.unwrap();
    }

    async fn acquire(&mut self, request: AcquireLockRequest) -> Result<AcquireLockResponse, Status> {
        Ok(self.locks.acquire(request).await?.into_inner())
    }

    async fn hold(&mut self, request: AcquireLockRequest) -> LockGrant {
        let response = self.acquire(request).await.unwrap();
        assert_eq!(response.outcome(), Outcome::Granted);
        response.grants[0].clone()
    }

    fn spawn_acquire(&self, request: AcquireLockRequest) -> tokio::task::JoinHandle<LockGrant> {
        let mut client = self.clone();
        tokio::spawn(async move { client.hold(request).await })
    }

    async fn release(&mut self, name: &str, token: i64) -> Released {
        let request = ReleaseLockRequest { name: name.into(), token, ..Default::default() };
        self.locks.release(request).await.unwrap().into_inner().outcome()
    }

    async fn inspect(&mut self, name: &str) -> InspectLockResponse {
        let request = InspectLockRequest { name: name.into(), limit: 0 };
        self.locks.inspect(request).await.unwrap().into_inner()
    }

    async fn wait_for_waiters(&mut self, name: &str, count: i64) {
        let waiting = async {
            while self.inspect(name).await.lock.unwrap().waiter_count != count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting).await.expect("the queue did not reach the expected length");
    }
}

#[tokio::test]
async fn release_grants_next_waiter_and_invalidates_guard() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    client.open_session(1).await;

    let first = client.hold(exclusive("jobs/nightly", 1, "a")).await;
    let again = client.hold(exclusive("jobs/nightly", 1, "a")).await;
    assert_eq!(first, again, "acquire is idempotent");

    let waiting = client.spawn_acquire(exclusive("jobs/nightly", 1, "b"));
    client.wait_for_waiters("jobs/nightly", 1).await;

    let put = |header: &'static str, guard: &Guard| {
        let mut request = Request::new(PutRequest { key: "set".into(), ..PutRequest::default() });
        request.metadata_mut().insert(header, guard.text.parse().unwrap());
        let mut kv = client.kv.clone();
        async move { kv.put(request).await }
    };
    let guard = first.guard.clone().unwrap();
    put("tenure-guard", &guard).await.unwrap();
    let late = put("tenure-guard", &guard);
    let late_with_underscore = put("tenure_guard", &guard);

    assert_eq!(client.release("jobs/nightly", first.token).await, Released::Released);
    let second = tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap();
    assert!(second.token > first.token);
    assert_eq!(late.await.unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(late_with_underscore.await.unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(client.release("jobs/nightly", first.token).await, Released::NotCurrent);
    assert_eq!(client.release("jobs/nightly", second.token).await, Released::Released);
}

#[tokio::test]
async fn unsuccessful_acquire_reports_the_holder() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    client.open_session(1).await;
    let held = client.hold(exclusive("x", 1, "a")).await;

    for (wait_ms, keep_place, outcome) in
        [(0, false, Outcome::Busy), (20, false, Outcome::TimedOut), (20, true, Outcome::Queued)]
    {
        let request = AcquireLockRequest { wait_ms: Some(wait_ms), keep_place, ..exclusive("x", 1, "b") };
        let response = client.acquire(request).await.unwrap();
        assert_eq!(response.outcome(), outcome);
        assert_eq!(response.obstacle.unwrap().holders[0].token, held.token);
        let waiting = i64::from(keep_place);
        assert_eq!(client.inspect("x").await.lock.unwrap().waiter_count, waiting);
    }

    let error = client.acquire(exclusive("x", 77, "c")).await.unwrap_err();
    let details = error.get_error_details();
    assert_eq!((error.code(), &*details.error_info().unwrap().reason), (Code::NotFound, "SESSION_GONE"));
}

#[tokio::test]
async fn cancelled_acquire_leaves_the_queue() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    client.open_session(1).await;
    let held = client.hold(exclusive("x", 1, "a")).await;
    let waiting = client.spawn_acquire(exclusive("x", 1, "b"));
    client.wait_for_waiters("x", 1).await;

    waiting.abort();
    client.wait_for_waiters("x", 0).await;

    client.release("x", held.token).await;
    assert_eq!(client.inspect("x").await.lock.unwrap().holder_count, 0);
    let lock_keys = RangeRequest {
        key: "/_tenure/lock/".into(),
        range_end: "/_tenure/lock0".into(),
        ..Default::default()
    };
    assert_eq!(client.kv.range(lock_keys).await.unwrap().into_inner().count, 0);
}

#[tokio::test]
async fn expired_holder_is_replaced_without_open_calls() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    client.open_session(1).await;
    client.open_session(2).await;
    client.hold(exclusive("x", 1, "a")).await;
    let queued_request = AcquireLockRequest { wait_ms: Some(1), keep_place: true, ..exclusive("x", 2, "b") };
    assert_eq!(client.acquire(queued_request).await.unwrap().outcome(), Outcome::Queued);

    let follow_request = FollowLockRequest { name: "x".into(), session_id: 1, owner_id: "a".into() };
    let mut events = client.locks.follow(follow_request).await.unwrap().into_inner();
    assert_matches!(events.message().await.unwrap().unwrap().event, Some(Event::Granted(_)));

    client.lease.lease_revoke(LeaseRevokeRequest { id: 1 }).await.unwrap();
    match events.message().await.unwrap().unwrap().event {
        Some(Event::Ended(ended)) => assert_eq!(ended.how(), End::Expired),
        other => panic!("{other:?}"),
    }
    assert!(events.message().await.unwrap().is_none());

    let granted = async {
        loop {
            let inspected = client.inspect("x").await;
            if inspected.holders.iter().any(|holder| holder.session_id == 2) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, granted).await.expect("the waiter was not granted the lock");
}

#[tokio::test]
async fn lock_watch_and_token_floor_stream_report_changes() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    client.open_session(1).await;
    let watch = WatchLocksRequest { name: String::new(), prefix: true };
    let mut updates = client.locks.watch(watch).await.unwrap().into_inner();
    assert!(updates.message().await.unwrap().unwrap().complete);

    let held = client.hold(exclusive("x", 1, "a")).await;
    let update = updates.message().await.unwrap().unwrap();
    assert_eq!((&*update.locks[0].name, update.locks[0].holder_count), ("x", 1));

    let floor = LockTokenFloorRequest { name: "x".into() };
    let mut floors = client.locks.token_floor(floor).await.unwrap().into_inner();
    assert_eq!(floors.message().await.unwrap().unwrap().floor, held.token);
    client.release("x", held.token).await;
    assert!(floors.message().await.unwrap().unwrap().floor > held.token);

    let listed = client.locks.list(ListLocksRequest::default()).await.unwrap().into_inner();
    assert!(listed.locks.is_empty());
}

#[tokio::test]
async fn queue_order_survives_leader_failure() {
    let mut cluster = Cluster::start(3);
    let mut clients = Vec::new();
    for server in &cluster.members {
        clients.push(Client::connect(server).await);
    }
    clients[0].open_session(1).await;
    let mut held = clients[0].hold(exclusive("x", 1, "holder")).await;

    let leader = cluster.leader().await;
    // The waiters use the members that stay alive.
    let survivors: Vec<usize> = (0..3).filter(|member| *member != leader).collect();
    let mut waiting = Vec::new();
    for number in 0..6 {
        let client = &mut clients[survivors[number % 2]];
        waiting.push(client.spawn_acquire(exclusive("x", 1, &format!("w{number}"))));
        client.wait_for_waiters("x", number as i64 + 1).await;
    }

    cluster.members[leader].kill();
    for (number, next) in waiting.into_iter().enumerate() {
        let client = &mut clients[survivors[number % 2]];
        let release = async {
            loop {
                let request =
                    ReleaseLockRequest { name: "x".into(), token: held.token, ..Default::default() };
                match client.locks.release(request).await {
                    Ok(_) => break,
                    Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
                }
            }
        };
        tokio::time::timeout(TIMEOUT, release).await.unwrap();

        let granted = tokio::time::timeout(TIMEOUT, next)
            .await
            .expect("the next waiter was not granted the lock")
            .unwrap();
        assert!(granted.token > held.token);
        held = granted;
    }
}

/// The long form has 10,000 waiters. The time per step is printed.
#[tokio::test]
async fn each_release_grants_exactly_one_of_many_waiters() {
    let count = if tenure_harness::long() { 10_000 } else { tenure_harness::size(100, 300) };
    let server = Server::start();
    let mut clients = Vec::new();
    // The number of concurrent calls per connection is limited, so each one carries 100.
    for _ in 0..count / 100 {
        clients.push(Client::connect(&server).await);
    }

    clients[0].open_session(1).await;
    let mut held = clients[0].hold(exclusive("x", 1, "holder")).await;
    let (sender, mut grants) = tokio::sync::mpsc::channel(count);
    for number in 0..count {
        let mut client = clients[number % clients.len()].clone();
        let sender = sender.clone();
        tokio::spawn(async move {
            let grant = client.hold(exclusive("x", 1, &format!("w{number}"))).await;
            sender.send((std::time::Instant::now(), grant)).await.unwrap();
        });
    }
    clients[0].wait_for_waiters("x", count as i64).await;

    let mut latencies = Vec::with_capacity(count);
    for _ in 0..count {
        let released_at = std::time::Instant::now();
        assert_eq!(clients[0].release("x", held.token).await, Released::Released);
        let (granted_at, grant) =
            tokio::time::timeout(TIMEOUT, grants.recv()).await.expect("a step granted nothing").unwrap();
        assert!(grant.token > held.token);
        assert!(grants.try_recv().is_err(), "a step granted the lock twice");
        latencies.push(granted_at - released_at);
        held = grant;
    }

    latencies.sort();
    eprintln!(
        "{count} waiters: handover p50 {:?}, p99 {:?}",
        latencies[count / 2],
        latencies[count * 99 / 100]
    );
    assert_eq!(clients[0].release("x", held.token).await, Released::Released);
}

#[tokio::test]
async fn session_or_owner_id_alone_must_match_the_holder() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    client.open_session(1).await;

    for (session_id, id, matches) in [(2, "", false), (0, "b", false), (1, "", true), (0, "a", true)] {
        let LockGrant { name, token, .. } = client.hold(exclusive("x", 1, "a")).await;
        let check = CheckLockTokenRequest { name: name.clone(), token, session_id, owner_id: id.into() };
        assert_eq!(client.locks.check_token(check).await.unwrap().into_inner().current, matches);

        let release = ReleaseLockRequest { name, token, session_id, owner_id: id.into(), acquisition_id: 0 };
        client.locks.release(release).await.unwrap();
        assert_eq!(client.inspect("x").await.holders.is_empty(), matches);
    }
}

/// The releasing call serves only the queue of `x`, and one run of the reconciler only a part of `y`.
#[tokio::test]
async fn reconciler_admits_the_readers_that_a_release_leaves_waiting() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    client.open_session(1).await;
    let writer = client.hold(exclusive("x", 1, "writer")).await;

    let shared =
        |name: &str| LockSpec { name: name.into(), mode: LockMode::Shared.into(), ..Default::default() };
    for reader in 0..140 {
        let locks = if reader == 0 { vec![shared("x"), shared("y")] } else { vec![shared("y")] };
        let request = AcquireLockRequest {
            locks,
            wait_ms: Some(1),
            keep_place: true,
            ..exclusive("", 1, &reader.to_string())
        };
        assert_eq!(client.acquire(request).await.unwrap().outcome(), Outcome::Queued);
    }

    client.release("x", writer.token).await;
    client.wait_for_waiters("y", 0).await;
    assert_eq!(client.inspect("y").await.lock.unwrap().holder_count, 140);
}
