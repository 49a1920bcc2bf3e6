//! Tests the registry over gRPC on real servers: the life of an instance on one member, and three
//! members that lose their leader and then their quorum.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::tenure_v1::registry_client::RegistryClient;
use tenure_harness::{Cluster, Server};
use tenure_proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest, StatusRequest};
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::watch_instances_response::Event;
use tenure_proto::tenure::v1::watch_instances_response::removal::Reason;
use tenure_proto::tenure::v1::*;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};

/// Time limit for background work that does not have to wait for a TTL.
const TIMEOUT: Duration = Duration::from_mins(1);
const SERVICE: &str = "web";

fn client(endpoint: String) -> RegistryClient<Channel> {
    let endpoint = Endpoint::from_shared(endpoint).unwrap().timeout(Duration::from_secs(10));
    RegistryClient::new(endpoint.connect_lazy())
}

fn registration(id: &str, ttl_s: i64) -> Registration {
    Registration { service: SERVICE.into(), id: id.into(), incarnation: 1, ttl_s, ..Default::default() }
}

async fn register(client: &mut RegistryClient<Channel>, registration: Registration) -> RegisterResponse {
    let request = RegisterRequest { registration: Some(registration), ..Default::default() };
    client.register(request).await.unwrap().into_inner()
}

fn heartbeats(ids: &[&str]) -> HeartbeatRequest {
    let beat = |id: &&str| Heartbeat {
        service: SERVICE.into(),
        id: (*id).to_owned(),
        incarnation: 1,
        ..Default::default()
    };
    HeartbeatRequest { heartbeats: ids.iter().map(beat).collect() }
}

fn web_service() -> Option<ServiceRange> {
    Some(ServiceRange { which: Some(service_range::Which::Service(SERVICE.into())) })
}

async fn lookup(client: &mut RegistryClient<Channel>, routable: bool) -> Vec<String> {
    let selector = Some(InstanceSelector { routable, ..Default::default() });
    let request = LookupRequest { services: web_service(), selector, ..Default::default() };
    ids(&client.lookup(request).await.unwrap().into_inner().instances)
}

fn ids(instances: &[Instance]) -> Vec<String> {
    instances.iter().map(|instance| instance.registration.as_ref().unwrap().id.clone()).collect()
}

/// State of a client that watches the service.
struct Mirror {
    stream: Streaming<WatchInstancesResponse>,
    instances: BTreeMap<String, Instance>,
    removals: Vec<(String, Reason)>,
    revision: i64,
}

impl Mirror {
    async fn open(mut client: RegistryClient<Channel>, after_revision: i64) -> Mirror {
        let request = WatchInstancesRequest { services: web_service(), after_revision, ..Default::default() };
        let stream = client.watch(request).await.unwrap().into_inner();
        Mirror { stream, instances: BTreeMap::new(), removals: Vec::new(), revision: after_revision }
    }

    /// Applies events until the condition holds.
    async fn wait_until(&mut self, description: &str, condition: impl Fn(&Mirror) -> bool) {
        let apply_events = async {
            while !condition(self) {
                let response = self.stream.message().await.unwrap().expect("the stream ended");
                self.apply(response.event.unwrap());
            }
        };

        let result = tokio::time::timeout(TIMEOUT, apply_events).await;
        assert!(result.is_ok(), "{description}: {:?} {:?}", self.instances, self.removals);
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::SnapshotPart(part) => self.upsert(part.instances),
            Event::SnapshotEnd(end) => self.revision = end.revision,
            Event::Bookmark(bookmark) => {
                assert!(bookmark.revision >= self.revision);
                self.revision = bookmark.revision;
            }
            Event::Reset(_) => self.instances.clear(),
            Event::Delta(delta) => {
                assert!(delta.revision > self.revision);
                self.revision = delta.revision;
                self.upsert(delta.upserts);
                for removal in delta.removals {
                    self.instances.remove(&removal.id).unwrap();
                    let reason = removal.reason();
                    self.removals.push((removal.id, reason));
                }
            }
        }
    }

    fn upsert(&mut self, instances: Vec<Instance>) {
        for instance in instances {
            let id = instance.registration.as_ref().unwrap().id.clone();
            self.instances.insert(id, instance);
        }
    }

    fn health(&self, id: &str) -> Option<Health> {
        self.instances.get(id).map(Instance::health)
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn watch_reports_instance_drain_loss_and_removal() {
    let server = Server::start();
    let mut client = client(server.endpoint());
    let policy = ServicePolicy { deregister_after_s: 3, min_available: 1, ..Default::default() };
    let request =
        SetServicePolicyRequest { service: SERVICE.into(), policy: Some(policy), ..Default::default() };
    client.set_service_policy(request).await.unwrap();
    let mut mirror = Mirror::open(client.clone(), 0).await;

    for id in ["1", "2"] {
        let reply = register(&mut client, registration(id, 600)).await;
        assert_eq!((reply.outcome(), reply.ttl_s), (register_response::Outcome::Registered, 600));
        assert!(reply.header.unwrap().member_id != 0);
    }
    mirror.wait_until("both are registered", |mirror| mirror.instances.len() == 2).await;

    // The instance is drained, and returns when the drain's deadline has passed.
    let drain = Drain { deadline_s: 5, end: drain::End::Return.into(), ..Default::default() };
    let request = SetInstanceRequest {
        service: SERVICE.into(),
        id: "2".into(),
        change: Some(Change::Drain(drain)),
        ..Default::default()
    };
    let set = client.set_instance(request.clone()).await.unwrap().into_inner();
    assert_eq!(set.outcome(), set_instance_response::Outcome::Set);
    let other = SetInstanceRequest { id: "1".into(), ..request };
    let rejected = client.set_instance(other).await.unwrap().into_inner();
    assert_eq!(rejected.outcome(), set_instance_response::Outcome::MinAvailable);
    mirror.wait_until("it drains", |mirror| !mirror.instances["2"].routable).await;
    mirror.wait_until("it is back", |mirror| mirror.instances["2"].routable).await;

    // The first instance reduces its TTL and sends no heartbeats: it becomes lost and is then
    // removed.
    let update = Registration { sequence: 1, ..registration("1", 3) };
    assert_eq!(register(&mut client, update).await.outcome(), register_response::Outcome::Registered);
    mirror.wait_until("it is lost", |mirror| mirror.health("1") == Some(Health::Lost)).await;
    assert_eq!(lookup(&mut client, true).await, ["2"]);
    mirror.wait_until("it is removed", |mirror| mirror.health("1").is_none()).await;

    let deregistered = client.deregister(DeregisterRequest {
        service: SERVICE.into(),
        id: "2".into(),
        incarnation: 1,
        ..Default::default()
    });
    assert_eq!(
        deregistered.await.unwrap().into_inner().outcome(),
        deregister_response::Outcome::Deregistered
    );
    mirror.wait_until("nothing is left", |mirror| mirror.instances.is_empty()).await;
    assert_eq!(mirror.removals, [("1".to_owned(), Reason::Expired), ("2".to_owned(), Reason::Deregistered)]);
}

#[tokio::test]
async fn batched_heartbeats_write_no_log_entries() {
    let server = Server::start();
    let mut client = client(server.endpoint());
    let names: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    for name in &names {
        register(&mut client, registration(name, 600)).await;
    }

    let index = async || {
        let mut maintenance = MaintenanceClient::connect(server.endpoint()).await.unwrap();
        maintenance.status(StatusRequest {}).await.unwrap().into_inner().raft_index
    };
    let before = index().await;

    let (sender, receiver) = tokio::sync::mpsc::channel(4);
    let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
    sender.send(heartbeats(&names)).await.unwrap();
    let mut responses = client.heartbeat(requests).await.unwrap().into_inner();
    for _ in 0..50 {
        let response = responses.message().await.unwrap().unwrap();
        let alive = |result: &HeartbeatResult| {
            (result.outcome(), result.ttl_s) == (heartbeat_result::Outcome::Alive, 600)
        };
        assert!(response.results.len() == 200 && response.results.iter().all(alive));
        sender.send(heartbeats(&names)).await.unwrap();
    }

    let new_entries = index().await - before;
    assert!(new_entries < 5, "10,000 heartbeats made {new_entries} log entries");

    let unknown = client.beat(heartbeats(&["nobody"])).await.unwrap().into_inner();
    assert_eq!(unknown.results[0].outcome(), heartbeat_result::Outcome::NotRegistered);
    let error = client.beat(heartbeats(&[""])).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
}

#[tokio::test]
async fn watch_resumes_or_resends_snapshot_after_compaction() {
    let server = Server::start();
    let mut client = client(server.endpoint());
    register(&mut client, registration("1", 600)).await;
    let mut mirror = Mirror::open(client.clone(), 0).await;
    mirror.wait_until("the snapshot", |mirror| mirror.revision > 0 && mirror.instances.len() == 1).await;
    let revision = mirror.revision;
    let known = mirror.instances.clone();
    drop(mirror);

    let last = register(&mut client, registration("2", 600)).await;
    let mut resumed = Mirror::open(client.clone(), revision).await;
    resumed.instances = known;
    resumed.wait_until("the missed registration", |mirror| mirror.instances.len() == 2).await;

    let mut kv = KvClient::connect(server.endpoint()).await.unwrap();
    let compacted = last.header.unwrap().revision;
    kv.compact(CompactionRequest { revision: compacted, physical: true }).await.unwrap();
    let mut late = Mirror::open(client, revision).await;
    late.revision = 0;
    late.wait_until("a new snapshot", |mirror| mirror.revision >= compacted).await;
    assert_eq!(late.instances, resumed.instances);
}

#[tokio::test]
async fn watchers_that_share_a_view_keep_their_own_revision_and_selector() {
    let server = Server::start();
    let mut client = client(server.endpoint());
    let in_zone = |id: &str, zone: &str, sequence| Registration {
        zone: zone.into(),
        sequence,
        ..registration(id, 600)
    };
    let first = register(&mut client, in_zone("1", "a", 0)).await.header.unwrap().revision;
    let mut current = Mirror::open(client.clone(), 0).await;
    current.wait_until("the snapshot", |mirror| mirror.revision > 0).await;

    register(&mut client, in_zone("1", "b", 1)).await;
    register(&mut client, in_zone("2", "a", 0)).await;
    current.wait_until("both changes", |mirror| mirror.instances.len() == 2).await;

    // The shared view is ahead of this watcher, which still knows the first instance in zone a.
    let selector = Some(InstanceSelector { zones: vec!["a".into()], ..Default::default() });
    let request =
        WatchInstancesRequest { services: web_service(), selector, after_revision: first, coalesce_ms: 0 };
    let stream = client.watch(request).await.unwrap().into_inner();
    let instances = [("1".to_owned(), Instance::default())].into();
    let mut resumed = Mirror { stream, instances, removals: Vec::new(), revision: first };
    resumed.wait_until("the second instance", |mirror| mirror.instances.contains_key("2")).await;
    assert_eq!(resumed.removals, [("1".to_owned(), Reason::NotSelected)]);

    let mut late = Mirror::open(client, 0).await;
    late.wait_until("the snapshot", |mirror| mirror.revision > 0).await;
    assert_eq!(late.instances, current.instances);
}

#[tokio::test]
async fn kept_view_serves_the_next_page_but_no_new_lookup_after_a_change() {
    let server = Server::start();
    let mut client = client(server.endpoint());
    for id in ["1", "3"] {
        register(&mut client, registration(id, 600)).await;
    }
    let page = |after| LookupRequest { services: web_service(), limit: 1, after, ..Default::default() };
    let next = client.lookup(page(None)).await.unwrap().into_inner().next;
    assert_eq!(lookup(&mut client, false).await, ["1", "3"]);

    register(&mut client, registration("2", 600)).await;
    assert_eq!(lookup(&mut client, false).await, ["1", "2", "3"]);
    let second = client.lookup(page(next)).await.unwrap().into_inner();
    assert_eq!((ids(&second.instances), second.next), (vec!["3".to_owned()], None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn watchers_have_no_copy_of_their_service() {
    let server = Server::start();
    let mut client = client(server.endpoint());
    // 100 instances of 8 KB each, so a copy for each of 60 watchers would take over 48 MB.
    let labels: BTreeMap<_, _> = (0..32).map(|number| (number.to_string(), "v".repeat(250))).collect();
    for id in 0..100 {
        register(&mut client, Registration { labels: labels.clone(), ..registration(&id.to_string(), 600) })
            .await;
    }

    let before = server.peak_memory().unwrap();
    let mut mirrors = Vec::new();
    for _ in 0..60 {
        let mut mirror = Mirror::open(client.clone(), 0).await;
        mirror.wait_until("the snapshot", |mirror| mirror.revision > 0).await;
        assert_eq!(std::mem::take(&mut mirror.instances).len(), 100);
        mirrors.push(mirror);
    }
    register(&mut client, registration("last", 600)).await;
    for mirror in &mut mirrors {
        mirror.wait_until("the change", |mirror| mirror.instances.len() == 1).await;
    }

    let added = server.peak_memory().unwrap() - before;
    assert!(added < 45 << 20, "{added} bytes");
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn idle_watch_receives_bookmarks() {
    let server = Server::start();
    let mut client = client(server.endpoint());
    register(&mut client, registration("1", 600)).await;
    let mut mirror = Mirror::open(client, 0).await;
    mirror.wait_until("the snapshot", |mirror| mirror.revision > 0).await;

    let mut kv = KvClient::connect(server.endpoint()).await.unwrap();
    let put = PutRequest { key: "elsewhere".into(), ..Default::default() };
    let revision = kv.put(put).await.unwrap().into_inner().header.unwrap().revision;
    mirror.wait_until("a bookmark after the put", |mirror| mirror.revision >= revision).await;
    assert_eq!(mirror.instances.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn instances_survive_leader_failure() {
    const TTL_S: i64 = 10;
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let survivor = (leader + 1) % 3;
    let mut client = client(cluster.members[survivor].endpoint());

    let names: Vec<String> = (0..50).map(|number| number.to_string()).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    futures::future::join_all(names.iter().map(|name| {
        let mut client = client.clone();
        async move { register(&mut client, registration(name, TTL_S)).await }
    }))
    .await;
    let mut mirror = Mirror::open(client.clone(), 0).await;
    mirror.wait_until("all are registered", |mirror| mirror.instances.len() == 50).await;

    let last_heartbeat = std::time::Instant::now();
    client.beat(heartbeats(&names)).await.unwrap();
    cluster.members[leader].kill();
    let new_leader = cluster.leader_other_than(Some(leader)).await;

    // No heartbeats are sent any more. No instance may be stale before its TTL has passed,
    // whichever member leads. As all become stale together, none is marked as lost.
    mirror
        .wait_until("one is stale", |mirror| mirror.instances.values().any(|instance| instance.stale))
        .await;
    assert!(
        last_heartbeat.elapsed() >= Duration::from_secs(TTL_S as u64),
        "stale {:?} after its heartbeat",
        last_heartbeat.elapsed()
    );
    mirror
        .wait_until("all are stale", |mirror| {
            mirror.instances.values().filter(|instance| instance.stale).count() == 50
        })
        .await;
    assert_eq!(lookup(&mut client, true).await.len(), 50, "leader is {new_leader}");

    // A heartbeat makes an instance healthy again.
    let results = client.beat(heartbeats(&names)).await.unwrap().into_inner().results;
    assert!(results.iter().all(|result| result.outcome() == heartbeat_result::Outcome::Alive));
    mirror
        .wait_until("none is stale", |mirror| mirror.instances.values().all(|instance| !instance.stale))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn member_without_quorum_serves_only_serializable_lookups() {
    let mut cluster = Cluster::start(3);
    let mut client = client(cluster.members[0].endpoint());
    register(&mut client, registration("1", 600)).await;

    cluster.members[1].kill();
    cluster.members[2].kill();

    let request = LookupRequest { services: web_service(), serializable: true, ..Default::default() };
    let reply = client.lookup(request).await.unwrap().into_inner();
    assert_eq!(ids(&reply.instances), ["1"]);

    // A linearizable lookup must fail instead of returning an empty list.
    let linearizable = LookupRequest { services: web_service(), ..Default::default() };
    assert_matches!(
        client.lookup(linearizable).await.unwrap_err().code(),
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded
    );
}

/// Returns the keys with a prefix and their values, read from one member.
async fn read_prefix(endpoint: String, prefix: &str) -> Vec<(String, String)> {
    let key = prefix.as_bytes().to_vec();
    let mut range_end = prefix.as_bytes().to_vec();
    *range_end.last_mut().unwrap() += 1;
    let request = RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };

    let mut kv = KvClient::new(Endpoint::from_shared(endpoint).unwrap().connect_lazy());
    let kvs = kv.range(request).await.unwrap().into_inner().kvs;
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    kvs.iter().map(|kv| (text(&kv.key), text(&kv.value))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn projections_track_instances_across_leader_failure() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let follower_a = (leader + 1) % 3;
    let follower_b = (leader + 2) % 3;
    let endpoint = |member: usize| cluster.members[member].endpoint();
    let mut client_a = client(endpoint(follower_a));
    let mut client_b = client(endpoint(follower_b));
    let endpoint_a = endpoint(follower_a);
    let endpoint_b = endpoint(follower_b);
    let with_endpoint = |id: &str, ttl_s| Registration {
        endpoints: vec![tenure_proto::tenure::v1::Endpoint {
            host: format!("10.0.0.{id}"),
            port: 80,
            ..Default::default()
        }],
        ..registration(id, ttl_s)
    };

    // Instances that existed before the projections must appear as well.
    register(&mut client_a, with_endpoint("1", 600)).await;
    let naming = projection::Naming { target: "services/web".into() };
    let skydns = projection::SkyDns { domain: "web.services.local".into(), ..Default::default() };
    let into = [projection::Into::Naming(naming), projection::Into::Skydns(skydns)];
    let projections = into.map(|into| Projection { into: Some(into), endpoint: String::new() }).to_vec();
    let policy = ServicePolicy { projections, ..Default::default() };
    let request =
        SetServicePolicyRequest { service: SERVICE.into(), policy: Some(policy), ..Default::default() };
    client_b.set_service_policy(request.clone()).await.unwrap();

    register(&mut client_b, with_endpoint("2", 600)).await;
    register(&mut client_b, with_endpoint("3", 600)).await;
    let naming = read_prefix(endpoint_b.clone(), "services/").await;
    let address = |id: &str| (format!("services/web/{id}"), format!(r#"{{"Op":0,"Addr":"10.0.0.{id}:80"}}"#));
    assert_eq!(naming, ["1", "2", "3"].map(address));
    let skydns = read_prefix(endpoint_a.clone(), "/skydns/").await;
    let first = r#"{"host":"10.0.0.1","port":80,"weight":100,"ttl":30}"#;
    assert_eq!(skydns[0], ("/skydns/local/services/web/1".to_owned(), first.to_owned()));
    assert_eq!(skydns.len(), 3);

    // Another service may not use the same target.
    let clash = SetServicePolicyRequest { service: "other".into(), ..request };
    let error = client_a.set_service_policy(clash).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition, "{error}");

    // The second instance is taken out for maintenance.
    let maintenance = SetInstanceRequest {
        service: SERVICE.into(),
        id: "2".into(),
        change: Some(Change::Maintenance(true)),
        ..Default::default()
    };
    client_a.set_instance(maintenance).await.unwrap();
    assert_eq!(read_prefix(endpoint_b.clone(), "services/web/2").await, []);

    // The third shortens its TTL just before the leader dies, and the next leader marks it as lost.
    register(&mut client_b, Registration { sequence: 1, ..with_endpoint("3", 3) }).await;
    cluster.members[leader].kill();
    cluster.leader_other_than(Some(leader)).await;
    let mut mirror = Mirror::open(client_a.clone(), 0).await;
    mirror.wait_until("the third is lost", |mirror| mirror.health("3") == Some(Health::Lost)).await;
    assert_eq!(read_prefix(endpoint_a.clone(), "services/").await, [address("1")]);
    assert_eq!(read_prefix(endpoint_b, "/skydns/").await.len(), 1);
    assert_eq!(lookup(&mut client_b, true).await, ["1"]);

    let deregistered = client_b.deregister(DeregisterRequest {
        service: SERVICE.into(),
        id: "1".into(),
        incarnation: 0,
        ..Default::default()
    });
    deregistered.await.unwrap();
    assert_eq!(read_prefix(endpoint_a, "services/").await, []);
}
