//! Tests a watch stream whose responses are ready together, and are encoded in different ways.

use futures::future::try_join_all;
use futures::stream;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_harness::Server;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use tenure_proto::mvccpb::KeyValue;

const WATCHERS: usize = 4;
/// Fewer than the pending revisions after which a watcher falls behind.
const PUTS: usize = 40;

#[tokio::test]
async fn small_and_large_events_arrive_in_order_with_a_response_each() {
    let server = Server::start();
    let wants_previous = |watcher: usize| watcher % 2 == 1;
    let requests = (0..WATCHERS).map(move |watcher| {
        let create =
            WatchCreateRequest { key: "key".into(), prev_kv: wants_previous(watcher), ..Default::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    });
    let mut watches = WatchClient::connect(server.endpoint()).await.unwrap();
    let mut responses = watches.watch(stream::iter(requests)).await.unwrap().into_inner();
    for _ in 0..WATCHERS {
        assert!(responses.message().await.unwrap().unwrap().created);
    }

    let client = KvClient::connect(server.endpoint()).await.unwrap();
    let put = async |value_bytes: usize| {
        let request =
            PutRequest { key: "key".into(), value: vec![7; value_bytes].into(), ..Default::default() };
        client.clone().put(request).await
    };
    try_join_all([0, 10, 20_000, 300, 100_000].into_iter().cycle().take(PUTS).map(put)).await.unwrap();

    let mut received: [Vec<KeyValue>; WATCHERS] = Default::default();
    for _ in 0..WATCHERS * PUTS {
        let response = responses.message().await.unwrap().unwrap();
        let watcher = response.watch_id as usize;
        let [event] = &response.events[..] else { panic!("a response has {} events", response.events.len()) };
        let kv = event.kv.clone().unwrap();

        assert_eq!(response.header.unwrap().revision, kv.mod_revision);
        assert_eq!(kv.version as usize, received[watcher].len() + 1);
        assert!(event.prev_kv.as_ref() == received[watcher].last().filter(|_| wants_previous(watcher)));
        received[watcher].push(kv);
    }
    assert!(received.iter().all(|events| *events == received[0]));
}
