//! Tests leases on real servers in real time. No lease ends early, all of them end, and a killed
//! server neither shortens a lease nor restores one that has ended. The delay of the last lease is
//! printed, not asserted, because a busy machine is not a defect.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt};
use tenure_grpc::etcdserverpb::{kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient};
use tenure_harness::{Cluster, Server, get};
use tenure_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
    watch_create_request::FilterType, watch_request::RequestUnion,
};
use tenure_proto::mvccpb::event::EventType;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

const WAIT_TIMEOUT: Duration = Duration::from_mins(3);

/// A client with one connection.
#[derive(Clone)]
struct Client {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    watch: WatchClient<Channel>,
}

impl Client {
    async fn connect(server: &Server) -> Client {
        // The HTTP/2 library treats many small unread frames as an attack, and tolerates up to half
        // a window of them. The wide window leaves room for a burst.
        let endpoint =
            Endpoint::from_shared(server.endpoint()).unwrap().initial_connection_window_size(64 << 20);
        let channel = endpoint.connect().await.unwrap();
        Client {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel),
        }
    }

    async fn grant(&mut self, id: i64, ttl: i64) {
        let granted = self.lease.lease_grant(LeaseGrantRequest { ttl, id }).await.unwrap().into_inner();
        assert_eq!((granted.id, granted.ttl), (id, ttl));
    }

    async fn put(&mut self, key: String, lease: i64) {
        let request = PutRequest { key: key.into(), lease, ..Default::default() };
        self.kv.put(request).await.unwrap();
    }

    async fn has(&mut self, key: &'static str) -> bool {
        let request = RangeRequest { key: key.into(), ..Default::default() };
        self.kv.range(request).await.unwrap().into_inner().count == 1
    }

    /// Sends one keepalive and returns the TTL of the response, which is 0 if the lease does not
    /// exist.
    async fn keep_alive(&mut self, id: i64) -> i64 {
        let request = tokio_stream::once(LeaseKeepAliveRequest { id });
        let mut responses = self.lease.lease_keep_alive(request).await.unwrap().into_inner();
        responses.message().await.unwrap().unwrap().ttl
    }

    async fn time_to_live(&mut self, id: i64) -> LeaseTimeToLiveResponse {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        self.lease.lease_time_to_live(request).await.unwrap().into_inner()
    }

    /// Watches deletions only, because a stream that is not read for a while must not fill the
    /// connection.
    async fn watch_deletions(&mut self, from: &'static str, to: &'static str) -> Streaming<WatchResponse> {
        let filters = vec![FilterType::Noput.into()];
        let create =
            WatchCreateRequest { key: from.into(), range_end: to.into(), filters, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());

        let mut stream = self.watch.watch(requests).await.unwrap().into_inner();
        assert!(stream.message().await.unwrap().unwrap().created);
        stream
    }
}

/// Creates 20,000 leases with the same TTL and a key each, renews them all in one burst, and lets
/// them expire. If granting takes longer than the TTL, the first leases may end before the burst,
/// but never before their own TTL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn mass_expiry_removes_no_lease_early() {
    let _machine = crate::MACHINE.write().await;
    const LEASES: i64 = 20_000;
    const TTL: i64 = 30;
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let mut deletions = client.watch_deletions("many/", "many0").await;

    let granting = Instant::now();
    let grants: Vec<(i64, Instant)> = stream::iter(1..=LEASES)
        .map(|id| {
            let mut client = client.clone();
            async move {
                let sent_at = Instant::now();
                client.grant(id, TTL).await;
                client.put(format!("many/{id}"), id).await;
                (id, sent_at)
            }
        })
        .buffer_unordered(64)
        .collect()
        .await;
    let mut renewed_at: BTreeMap<i64, Instant> = grants.into_iter().collect();
    eprintln!("{LEASES} leases of {TTL} s granted, with a key each, in {:?}", granting.elapsed());

    let renewed = renew_all(&mut client, &mut renewed_at, TTL).await;
    let last_renewal = Instant::now();
    eprintln!("{renewed} of them renewed in one burst");

    let mut earliest = Duration::MAX;
    let mut latest = last_renewal;
    while !renewed_at.is_empty() {
        let response = tokio::time::timeout(WAIT_TIMEOUT, deletions.message()).await;
        let response =
            response.unwrap_or_else(|_| panic!("{} leases never ended", renewed_at.len())).unwrap().unwrap();
        let now = Instant::now();
        for event in response.events.iter().filter(|event| event.r#type() == EventType::Delete) {
            let key = std::str::from_utf8(&event.kv.as_ref().unwrap().key).unwrap();
            let id: i64 = key.strip_prefix("many/").unwrap().parse().unwrap();
            let renewed_at = renewed_at.remove(&id).unwrap_or_else(|| panic!("{key} was deleted twice"));
            let lifetime = now - renewed_at;
            assert!(
                lifetime >= Duration::from_secs(TTL as u64),
                "lease {id} of {TTL} s ended after {lifetime:?}"
            );
            earliest = earliest.min(lifetime);
            latest = now;
        }
    }

    let late = (latest - last_renewal).saturating_sub(Duration::from_secs(TTL as u64));
    eprintln!(
        "the earliest ended {earliest:?} after its renewal was sent; the last {late:?} after the TTL of the last renewal"
    );
    let mut client = Client::connect(&server).await;
    assert_eq!(client.time_to_live(1).await.ttl, -1);
}

/// Sends a keepalive for every lease without waiting in between. Sets `renewed_at` of each renewed lease
/// to the time right before its keepalive was sent. Returns the number of renewed leases.
async fn renew_all(client: &mut Client, renewed_at: &mut BTreeMap<i64, Instant>, ttl: i64) -> usize {
    let (send, requests) = mpsc::unbounded_channel();
    let mut sent = BTreeMap::new();
    for id in renewed_at.keys() {
        sent.insert(*id, Instant::now());
        send.send(LeaseKeepAliveRequest { id: *id }).unwrap();
    }

    // Opened after the keepalives are queued, because etcd sends the response headers only with its
    // first message.
    let mut responses =
        client.lease.lease_keep_alive(UnboundedReceiverStream::new(requests)).await.unwrap().into_inner();
    let mut renewed = 0;
    for _ in 0..sent.len() {
        let response = tokio::time::timeout(WAIT_TIMEOUT, responses.message())
            .await
            .expect("each keepalive gets a response");
        let response = response.unwrap().unwrap();
        if response.ttl > 0 {
            assert_eq!(response.ttl, ttl);
            renewed_at.insert(response.id, sent[&response.id]);
            renewed += 1;
        }
    }
    renewed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keepalive_restores_the_full_ttl() {
    let _machine = crate::MACHINE.read().await;
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    client.grant(1, 20).await;
    client.put("kept".to_owned(), 1).await;
    let lease = client.time_to_live(1).await;
    assert_eq!((lease.granted_ttl, lease.keys.as_slice()), (20, ["kept".into()].as_slice()));

    // Waits until part of the TTL has passed.
    while client.time_to_live(1).await.ttl > 18 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    assert_eq!(client.keep_alive(1).await, 20);
    assert!(client.time_to_live(1).await.ttl >= 19);
    assert_eq!(client.keep_alive(2).await, 0);
    assert_eq!(client.time_to_live(2).await.ttl, -1);
}

/// The time during which the server was down does not count. Leases, their keys and their end all
/// survive the restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn lease_survives_downtime_longer_than_its_ttl() {
    let _machine = crate::MACHINE.read().await;
    const TTL: u64 = 6;
    let mut server = Server::start();
    let mut client = Client::connect(&server).await;
    client.grant(1, TTL as i64).await;
    client.put("left".to_owned(), 1).await;
    client.grant(2, 1000).await;
    client.put("long".to_owned(), 2).await;
    client.grant(3, 1000).await;
    client.put("gone".to_owned(), 3).await;
    client.lease.lease_revoke(LeaseRevokeRequest { id: 3 }).await.unwrap();

    let killed = Instant::now();
    server.kill();
    // A fixed time, because the length of the outage is what the test is about.
    std::thread::sleep(Duration::from_secs(TTL + 1));
    let started = Instant::now();
    server.restart();

    let mut client = Client::connect(&server).await;
    assert!(
        client.has("left").await,
        "the lease expired during the downtime ({:?} after the kill)",
        killed.elapsed()
    );
    assert_eq!(client.keep_alive(1).await, TTL as i64);
    let kept = Instant::now();
    let long = client.time_to_live(2).await;
    assert_eq!((long.granted_ttl, long.keys.as_slice()), (1000, ["long".into()].as_slice()));
    assert!(long.ttl > 0 && long.ttl <= 1000);
    assert_eq!(client.time_to_live(3).await.ttl, -1);
    assert!(!client.has("gone").await);

    // `kept` was read after the renewal, so the lease has at most its TTL left from there. It has
    // at least its TTL from the server's start.
    let deadline = kept + WAIT_TIMEOUT;
    while client.has("left").await {
        assert!(Instant::now() < deadline, "the lease never ended after the restart");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(
        started.elapsed() >= Duration::from_secs(TTL),
        "it ended {:?} after the restart began",
        started.elapsed()
    );
    assert_eq!(client.keep_alive(1).await, 0);

    server.kill();
    server.restart();
    let mut client = Client::connect(&server).await;
    assert_eq!(client.time_to_live(1).await.ttl, -1, "an ended lease came back");
    assert!(!client.has("left").await, "a key came back with its ended lease");
}

/// Renews a lease as a real client does, while the server is stopped and killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_lease_survives_restarts() {
    let _machine = crate::MACHINE.read().await;
    let mut server = Server::start();
    let mut client = Client::connect(&server).await;
    client.grant(1, 6).await;
    client.put("held".to_owned(), 1).await;

    for restart in 1..=3 {
        for _ in 0..20 {
            assert_eq!(client.keep_alive(1).await, 6, "before restart {restart}");
        }
        if restart == 2 {
            server.stop();
        } else {
            server.kill();
        }
        server.restart();
        client = Client::connect(&server).await;
        assert!(client.has("held").await, "after restart {restart}");
    }
    assert_eq!(client.keep_alive(1).await, 6);
}

/// Waits until all members know the remaining times that the leader knows.
async fn wait_for_lease_times(cluster: &Cluster) {
    let started = Instant::now();
    for member in &cluster.members {
        while !get(member.launch.client_port, "/metrics").1.contains("\ntenure_lease_time_known 1\n") {
            assert!(started.elapsed() < WAIT_TIMEOUT, "a member did not receive the lease times");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// The holder disappears, and then one leader after the other. The lease is too short for
/// checkpoints, but the renewals that the members were told of are enough.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn abandoned_lease_expires_on_time_without_a_checkpoint() {
    let _machine = crate::MACHINE.read().await;
    const TTL: i64 = 15;
    /// One election timeout, the leader's grace period, and a wide margin for a busy machine. Still
    /// far less than the TTL.
    const LATE_MAX: Duration = Duration::from_secs(7);
    let mut cluster = Cluster::start(3);
    wait_for_lease_times(&cluster).await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut client = Client::connect(&cluster.members[follower]).await;
    client.grant(1, TTL).await;
    client.put("held".to_owned(), 1).await;

    let sent_at = Instant::now();
    assert_eq!(client.keep_alive(1).await, TTL);

    let mut elected_at = sent_at;
    for _ in 0..3 {
        let leader = cluster.leader().await;
        cluster.members[leader].kill();
        cluster.leader_other_than(Some(leader)).await;
        elected_at = Instant::now();
        cluster.members[leader].restart();
        wait_for_lease_times(&cluster).await;
    }

    let due = sent_at + Duration::from_secs(TTL as u64);
    let mut client = Client::connect(&cluster.members[follower]).await;
    while client.has("held").await {
        assert!(sent_at.elapsed() < WAIT_TIMEOUT, "the lease never ended");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let ended = Instant::now();
    assert!(ended >= due, "it ended early");
    eprintln!(
        "a lease of {TTL} s that was left alone ended after {:?}, under its fourth leader",
        ended - sent_at
    );
    assert!(ended <= due.max(elected_at) + LATE_MAX, "a change of leader gave it more time");
}

#[tokio::test]
async fn stalled_member_handles_queued_renewals_before_expiry() {
    let _machine = crate::MACHINE.read().await;
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let mut deletions = client.watch_deletions("a", "z").await;
    for (id, key) in [(1, "renewed"), (2, "abandoned")] {
        client.grant(id, 4).await;
        client.put(key.into(), id).await;
    }

    server.freeze();
    let stall = async {
        // The pause is the fault under test: it must outlast the TTL.
        tokio::time::sleep(Duration::from_secs(5)).await;
        server.resume();
    };
    let (ttl, ()) = tokio::join!(client.keep_alive(1), stall);

    assert_eq!(ttl, 4);
    let ended = deletions.message().await.unwrap().unwrap().events;
    assert_eq!(ended[0].kv.as_ref().unwrap().key, "abandoned");
}
