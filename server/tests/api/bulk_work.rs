//! Tests of watches and recipes at sizes where the server works in steps or on other threads.
use futures::{StreamExt, stream};
use prost::Message;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_grpc::tenure_v1::registry_client::RegistryClient;
use tenure_harness::Server;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::*;
use tenure_proto::tenure::v1::{self, watch_instances_response::Event};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

const KEYS: usize = 6_000;
const VALUE: &[u8] = &[b'v'; 1_000];

fn key(number: usize) -> String {
    format!("k{number:06}")
}

async fn connect(server: &Server) -> Channel {
    let endpoint = Endpoint::from_shared(server.endpoint()).unwrap();
    endpoint.initial_stream_window_size(65_535).connect().await.unwrap()
}

/// Starts a server with [`KEYS`] keys, most of whose values are on disk only.
async fn start_filled_server() -> (Server, KvClient<Channel>) {
    let server = Server::start_with(&["--value-cache-bytes=1MiB"]);

    let mut kv = KvClient::new(connect(&server).await);
    for first in (0..KEYS).step_by(100) {
        let put = |number| PutRequest { key: key(number).into(), value: VALUE.into(), ..Default::default() };
        let puts =
            (first..first + 100).map(|number| RequestOp { request: Some(Request::RequestPut(put(number))) });
        kv.txn(TxnRequest { success: puts.collect(), ..Default::default() }).await.unwrap();
    }
    (server, kv)
}

/// Deletes all keys, then puts one. Returns the revision of the deletion.
async fn delete_all(kv: &mut KvClient<Channel>) -> i64 {
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let revision = kv.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision;
    kv.put(PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    revision
}

fn all_keys(prev_kv: bool, fragment: bool, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv,
        fragment,
        start_revision,
        ..Default::default()
    }
}

async fn watch(server: &Server, watchers: Vec<WatchCreateRequest>) -> Streaming<WatchResponse> {
    let count = watchers.len();
    let requests = stream::iter(watchers)
        .map(|create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    let mut client = WatchClient::new(connect(server).await).max_decoding_message_size(usize::MAX);

    let mut responses = client.watch(requests).await.unwrap().into_inner();
    for _ in 0..count {
        assert!(responses.message().await.unwrap().unwrap().created);
    }
    responses
}

async fn assert_receives_deletion(mut responses: Streaming<WatchResponse>, prev_kv: bool, fragment: bool) {
    let mut events = Vec::new();
    while events.len() <= KEYS {
        let response = responses.message().await.unwrap().unwrap();
        assert!(if fragment { response.encoded_len() < 2 << 20 } else { !response.fragment });
        events.extend(response.events);
        assert_eq!(response.fragment, events.len() < KEYS);
    }

    assert_eq!(events.pop().unwrap().kv.unwrap().key, "k");
    for (number, event) in events.into_iter().enumerate() {
        assert_eq!(event.kv.unwrap().key, key(number));
        assert_eq!(event.prev_kv.as_ref().map(|kv| &kv.value[..]), prev_kv.then_some(VALUE));
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn large_revision_is_delivered_despite_stalled_clients() {
    const OPTIONS: [(bool, bool); 4] = [(false, false), (false, true), (true, false), (true, true)];
    let (mut server, mut kv) = start_filled_server().await;
    let mut streams = Vec::new();
    for (prev_kv, fragment) in OPTIONS.repeat(4) {
        streams.push(watch(&server, vec![all_keys(prev_kv, fragment, 0)]).await);
    }

    let revision = delete_all(&mut kv).await;
    for (prev_kv, fragment) in OPTIONS {
        assert_receives_deletion(streams.remove(0), prev_kv, fragment).await;
    }

    server.kill();
    server.restart();
    for (prev_kv, fragment) in OPTIONS {
        let responses = watch(&server, vec![all_keys(prev_kv, fragment, revision)]).await;
        assert_receives_deletion(responses, prev_kv, fragment).await;
    }
}

#[tokio::test]
async fn large_revision_delivers_each_event_to_its_own_watcher() {
    let (server, mut kv) = start_filled_server().await;
    let watcher = |number| WatchCreateRequest { key: key(number).into(), ..Default::default() };
    let responses = watch(&server, (0..KEYS).map(watcher).collect()).await;

    delete_all(&mut kv).await;

    let mut responses: Vec<_> = responses.take(KEYS).map(Result::unwrap).collect().await;
    responses.sort_by_key(|response| response.watch_id);
    assert_eq!(responses.len(), KEYS);
    for (number, response) in responses.into_iter().enumerate() {
        let keys: Vec<_> = response.events.into_iter().map(|event| event.kv.unwrap().key).collect();
        assert_eq!(keys, [key(number)]);
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn large_service_can_be_listed_and_watched() {
    const INSTANCES: usize = 1_200;
    let server = Server::start();
    let client = RegistryClient::new(connect(&server).await);

    let register = async |number| {
        let endpoints = vec![v1::Endpoint { host: "127.0.0.1".into(), port: 80, ..Default::default() }];
        let registration = v1::Registration {
            service: "web".into(),
            id: key(number),
            endpoints,
            ttl_s: 600,
            incarnation: 1,
            ..Default::default()
        };
        let request = v1::RegisterRequest { registration: Some(registration), ..Default::default() };
        client.clone().register(request).await.unwrap();
    };
    stream::iter(0..INSTANCES).for_each_concurrent(64, &register).await;

    let lookup = async |_| {
        let response = client.clone().lookup(v1::LookupRequest::default()).await.unwrap();
        assert_eq!(response.get_ref().instances.len(), INSTANCES);
    };
    stream::iter(0..12).for_each_concurrent(None, &lookup).await;

    let mut updates = client.clone().watch(v1::WatchInstancesRequest::default()).await.unwrap().into_inner();
    let mut listed = 0;
    let delta = loop {
        match updates.message().await.unwrap().unwrap().event.unwrap() {
            Event::SnapshotPart(part) => listed += part.instances.len(),
            Event::SnapshotEnd(_) => register(INSTANCES).await,
            Event::Delta(delta) => break delta,
            Event::Bookmark(_) | Event::Reset(_) => {}
        }
    };
    assert_eq!((listed, delta.upserts.len()), (INSTANCES, 1));
}
