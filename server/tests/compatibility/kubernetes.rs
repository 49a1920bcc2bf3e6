//! Makes the same calls as Kubernetes' API server, its storage layer and etcd's client for
//! Kubernetes, on three members whose leader is killed in between. docs/guides/migrating-from-etcd.md says
//! how to run Kubernetes on Tenure.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_harness::Cluster;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request as Op;
use tenure_proto::etcdserverpb::response_op::Response as OpResponse;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RangeResponse, RequestOp, StatusRequest, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchProgressRequest, WatchRequest, WatchResponse,
};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::mvccpb::event::EventType;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};

const PODS: &str = "/registry/pods/";
const COMPACT_REV_KEY: &str = "compact_rev_key";
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

/// Client of the API server. It connects to all members and uses another one if one is gone.
#[derive(Clone)]
struct ApiServer {
    channel: Channel,
}

impl ApiServer {
    fn connect(cluster: &Cluster) -> ApiServer {
        let endpoints = cluster.endpoints().into_iter().map(|url| Endpoint::from_shared(url).unwrap());
        ApiServer { channel: Channel::balance_list(endpoints) }
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    /// Writes the object if its revision is `expected`, where 0 means that it must not exist.
    /// Otherwise returns the current object.
    async fn put(&self, key: &str, value: &str, expected: i64, lease: i64) -> Result<TxnResponse, Status> {
        let bytes = Bytes::from(key.to_owned());
        let value = Bytes::from(value.to_owned());
        let put = PutRequest { key: bytes, value, lease, ..Default::default() };
        self.txn(mod_revision(key, expected), Op::RequestPut(put), key).await
    }

    async fn delete(&self, key: &str, expected: i64) -> Result<TxnResponse, Status> {
        let delete = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        self.txn(mod_revision(key, expected), Op::RequestDeleteRange(delete), key).await
    }

    async fn txn(&self, compare: Compare, then: Op, or_get: &str) -> Result<TxnResponse, Status> {
        let get = RangeRequest { key: or_get.to_owned().into(), ..Default::default() };
        let op = |request| vec![RequestOp { request: Some(request) }];
        let request =
            TxnRequest { compare: vec![compare], success: op(then), failure: op(Op::RequestRange(get)) };
        Ok(self.kv().txn(request).await?.into_inner())
    }

    /// Reads one page of a list. `from` is the prefix, or the key at which the next page starts.
    async fn list(&self, from: &[u8], limit: i64, revision: i64) -> Result<RangeResponse, Status> {
        let key = Bytes::copy_from_slice(from);
        let request =
            RangeRequest { key, range_end: prefix_end(PODS), limit, revision, ..Default::default() };
        Ok(self.kv().range(request).await?.into_inner())
    }

    async fn count(&self) -> i64 {
        let key = PODS.into();
        let range_end = prefix_end(PODS);
        let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        self.kv().range(request).await.unwrap().into_inner().count
    }

    /// Watches all pods after a revision, as the watch cache does.
    async fn watch(&self, after: i64) -> Watch {
        let (requests, receiver) = mpsc::unbounded_channel();
        let create = WatchCreateRequest {
            key: PODS.into(),
            range_end: prefix_end(PODS),
            start_revision: after + 1,
            prev_kv: true,
            progress_notify: true,
            ..Default::default()
        };
        let created = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(created).unwrap();

        let mut request = Request::new(UnboundedReceiverStream::new(receiver));
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        let responses = WatchClient::new(self.channel.clone()).watch(request).await.unwrap().into_inner();
        Watch { requests, responses }
    }

    /// Compacts history up to `revision` unless another API server has done so since `time`, which
    /// is the version of the key that coordinates them. Returns the new time and the store's
    /// revision.
    async fn compact(&self, time: i64, revision: i64) -> (i64, i64) {
        let put = PutRequest {
            key: COMPACT_REV_KEY.into(),
            value: revision.to_string().into(),
            ..Default::default()
        };
        let unchanged = compare(COMPACT_REV_KEY, CompareTarget::Version, TargetUnion::Version(time));
        let response = self.txn(unchanged, Op::RequestPut(put), COMPACT_REV_KEY).await.unwrap();
        let current = response.header.unwrap().revision;
        if !response.succeeded {
            return (current_object(&response).unwrap().version, current);
        }

        if revision != 0 {
            self.kv().compact(CompactionRequest { revision, physical: false }).await.unwrap();
        }
        (time + 1, current)
    }
}

struct Watch {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    async fn next(&mut self) -> WatchResponse {
        let next = tokio::time::timeout(RESPONSE_TIMEOUT, self.responses.message());
        next.await.expect("the watch timed out").unwrap().expect("the watch has ended")
    }

    /// Requests progress notifications until the watch has reached `revision`, as a consistent read
    /// from the cache does.
    async fn wait_for_progress(&mut self, revision: i64) {
        loop {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            self.requests.send(WatchRequest { request_union: Some(request) }).unwrap();
            let response = self.next().await;
            assert!(response.events.is_empty() && !response.canceled, "{response:?}");
            if response.header.unwrap().revision >= revision {
                return;
            }
        }
    }
}

fn compare(key: &str, target: CompareTarget, operand: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.to_owned().into(),
        target_union: Some(operand),
        ..Default::default()
    }
}

fn mod_revision(key: &str, expected: i64) -> Compare {
    compare(key, CompareTarget::Mod, TargetUnion::ModRevision(expected))
}

/// Returns the object that the transaction's else branch read.
fn current_object(response: &TxnResponse) -> Option<&KeyValue> {
    match response.responses[0].response.as_ref().unwrap() {
        OpResponse::ResponseRange(range) => range.kvs.first(),
        other => panic!("expected a range response, got {other:?}"),
    }
}

fn prefix_end(prefix: &str) -> Bytes {
    tenure_proto::range::prefix_end(prefix.as_bytes()).into()
}

fn pod(number: usize) -> String {
    format!("{PODS}default/pod-{number:03}")
}

async fn create_pods(api: &ApiServer, count: usize) -> i64 {
    let mut revision = 0;
    for number in 0..count {
        let created = api.put(&pod(number), "new", 0, 0).await.unwrap();
        assert!(created.succeeded);
        revision = created.header.unwrap().revision;
    }
    revision
}

#[tokio::test]
async fn optimistic_writes_require_the_current_revision() {
    let mut cluster = Cluster::start(3);
    let api = ApiServer::connect(&cluster);
    let created = api.put(&pod(1), "new", 0, 0).await.unwrap().header.unwrap().revision;

    let again = api.put(&pod(1), "another", 0, 0).await.unwrap();
    assert!(!again.succeeded, "it exists");
    assert_eq!(current_object(&again).unwrap().value, "new");

    let leader = cluster.leader().await;
    cluster.members[leader].kill();
    // If the response to a write was lost, the else branch of the next attempt shows whether it
    // happened. The API server does the same.
    let updated = loop {
        match api.put(&pod(1), "updated", created, 0).await {
            Ok(response) if response.succeeded => break response.header.unwrap().revision,
            Ok(response) => {
                let kv = current_object(&response).unwrap();
                assert_eq!(kv.value, "updated", "there is no other writer");
                break kv.mod_revision;
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    };
    cluster.members[leader].restart();

    let api = ApiServer::connect(&cluster);
    let stale = api.delete(&pod(1), created).await.unwrap();
    assert_eq!((stale.succeeded, current_object(&stale).unwrap().mod_revision), (false, updated));
    assert!(api.delete(&pod(1), updated).await.unwrap().succeeded);
    let absent = api.delete(&pod(1), updated).await.unwrap();
    assert_eq!((absent.succeeded, current_object(&absent)), (false, None));
}

#[tokio::test]
async fn lists_are_paged_at_one_revision_counted_and_streamed() {
    let cluster = Cluster::start(3);
    let api = ApiServer::connect(&cluster);
    create_pods(&api, 25).await;
    let first = api.list(PODS.as_bytes(), 10, 0).await.unwrap();
    let revision = first.header.unwrap().revision;
    assert_eq!((first.kvs.len(), first.more, first.count), (10, true, 25));

    // A change between two pages must not affect the next page.
    assert!(api.delete(&pod(20), first.kvs[0].mod_revision + 20).await.unwrap().succeeded);
    let mut pods = first.kvs;
    loop {
        let next = [&pods.last().unwrap().key[..], b"\0"].concat();
        let page = api.list(&next, 10, revision).await.unwrap();
        assert_eq!(page.count, 25 - pods.len() as i64, "the count covers the remaining keys");
        pods.extend(page.kvs);
        if !page.more {
            break;
        }
    }
    let keys: Vec<_> = pods.iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect();
    assert_eq!(keys, (0..25).map(pod).collect::<Vec<_>>());
    assert_eq!(api.count().await, 24);

    let request =
        RangeRequest { key: PODS.into(), range_end: prefix_end(PODS), revision, ..Default::default() };
    let stream = api.kv().range_stream(request).await.unwrap().into_inner();
    let chunks: Vec<_> = stream.try_collect().await.unwrap();
    let streamed = chunks.into_iter().flat_map(|chunk| chunk.range_response.unwrap().kvs);
    assert_eq!(streamed.collect::<Vec<_>>(), pods);
}

#[tokio::test]
async fn watch_cache_receives_changes_and_progress() {
    let cluster = Cluster::start(3);
    let api = ApiServer::connect(&cluster);
    let listed = api.list(PODS.as_bytes(), 0, 0).await.unwrap().header.unwrap().revision;
    let mut watch = api.watch(listed).await;
    assert!(watch.next().await.created);

    let created = api.put(&pod(1), "new", 0, 0).await.unwrap().header.unwrap().revision;
    let updated = api.put(&pod(1), "updated", created, 0).await.unwrap().header.unwrap().revision;
    assert!(api.delete(&pod(1), updated).await.unwrap().succeeded);
    let mut events = Vec::new();
    while events.len() < 3 {
        events.extend(watch.next().await.events);
    }

    let summary = |number: usize| {
        let event: &tenure_proto::mvccpb::Event = &events[number];
        let before = event.prev_kv.as_ref().map(|kv| kv.value.clone());
        (event.r#type(), event.kv.as_ref().unwrap().mod_revision, before)
    };
    assert_eq!(summary(0), (EventType::Put, created, None));
    assert_eq!(summary(1), (EventType::Put, updated, Some("new".into())));
    assert_eq!(summary(2), (EventType::Delete, updated + 1, Some("updated".into())));

    // A write to another resource increases the revision. The cache requests progress until it
    // knows that it has missed nothing up to there.
    let other = api.put("/registry/nodes/one", "new", 0, 0).await.unwrap().header.unwrap().revision;
    watch.wait_for_progress(other).await;

    let mut maintenance = MaintenanceClient::new(api.channel.clone());
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    let version: Vec<u32> = status.version.split('.').map(|part| part.parse().unwrap()).collect();
    assert!(version >= vec![3, 5, 13], "the API server asks for progress only from this version on");
}

#[tokio::test]
async fn api_servers_coordinate_compaction_by_key_version() {
    let cluster = Cluster::start(3);
    let first = ApiServer::connect(&cluster);
    let second = ApiServer::connect(&cluster);
    let (time, revision) = first.compact(0, 0).await;
    assert_eq!(time, 1, "the first round compacts nothing");
    let (second_time, _) = second.compact(0, 0).await;
    assert_eq!(second_time, 1, "the second server learns the time of the first");

    let newest = create_pods(&first, 5).await;
    let (time, _) = first.compact(time, revision).await;
    assert_eq!(time, 2);
    assert_eq!(second.compact(second_time, revision).await.0, 2, "it was too late, and does nothing");
    first.compact(time, newest).await;

    let error = first.list(PODS.as_bytes(), 2, revision).await.unwrap_err();
    assert_eq!(error.code(), Code::OutOfRange);
    assert_eq!(error.message(), "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(first.list(PODS.as_bytes(), 2, newest).await.unwrap().count, 5);

    for member in 0..3 {
        cluster.wait_until_caught_up(member).await;
    }
    let mut late = first.watch(revision).await;
    let response = loop {
        let response = late.next().await;
        if !response.created || response.canceled {
            break response;
        }
    };
    assert_eq!((response.canceled, response.compact_revision), (true, newest));
}

/// Events of the same minute share a lease and are deleted with it.
#[tokio::test]
async fn events_are_deleted_with_their_shared_lease() {
    let cluster = Cluster::start(3);
    let api = ApiServer::connect(&cluster);
    let mut leases = LeaseClient::new(api.channel.clone());
    let grant = LeaseGrantRequest { ttl: 3_660, id: 0 };
    let lease = leases.lease_grant(grant).await.unwrap().into_inner().id;

    for number in 0..10 {
        assert!(api.put(&pod(number), "event", 0, lease).await.unwrap().succeeded);
    }
    assert_eq!(api.count().await, 10);

    leases.lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap();
    assert_eq!(api.count().await, 0);
}
