//! Tests that a client that opens a watch and does not read costs the server little memory and
//! loses no event. Events that it did not read in time are later read from history, each once and
//! in order.

use futures::StreamExt;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_harness::Server;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

/// More changes than the ring of recent changes and all flow-control windows hold together.
const PUTS: i64 = 20_000;
const VALUE_BYTES: usize = 4_000;
/// Maximum growth of the server's memory, in KiB, while the watcher stalls and 80 MB are written.
/// The ring, the end of the log and the caches may stay in memory.
const GROWTH_MAX_KIB: u64 = 200 * 1024;

fn resident_kib(server: &Server) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn stalled_watcher_loses_no_event_and_uses_bounded_memory() {
    let _machine = crate::MACHINE.write().await;
    let server = Server::start();
    let endpoint = Endpoint::from_shared(server.endpoint()).unwrap();
    // Small windows, so that unread data soon stays on the server.
    let stalled = endpoint.clone().initial_stream_window_size(65_535).initial_connection_window_size(65_535);
    let mut watch = WatchClient::new(stalled.connect().await.unwrap()).max_decoding_message_size(usize::MAX);
    let mut kv = KvClient::new(endpoint.connect().await.unwrap());

    let (requests, receiver) = tokio::sync::mpsc::channel(4);
    let create = WatchCreateRequest { key: "key".into(), ..Default::default() };
    requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await.unwrap();
    let mut responses = watch.watch(ReceiverStream::new(receiver)).await.unwrap().into_inner();
    assert!(responses.next().await.unwrap().unwrap().created);

    let before = resident_kib(&server);
    let mut last = 0;
    let puts = futures::stream::iter(0..PUTS).map(|_| {
        let mut kv = kv.clone();
        let put =
            PutRequest { key: "key".into(), value: vec![b'v'; VALUE_BYTES].into(), ..Default::default() };
        async move { kv.put(put).await.unwrap().into_inner().header.unwrap().revision }
    });
    let mut puts = puts.buffer_unordered(64);
    while let Some(revision) = puts.next().await {
        last = last.max(revision);
    }
    drop(puts);

    let growth = resident_kib(&server).saturating_sub(before);
    eprintln!("the server grew by {growth} KiB while the watcher stalled");
    assert!(growth < GROWTH_MAX_KIB, "grew by {growth} KiB");

    let mut expected = last - PUTS + 1;
    while expected <= last {
        let response = responses.next().await.unwrap().unwrap();
        assert!(!response.canceled, "{}", response.cancel_reason);
        for event in response.events {
            assert_eq!(event.kv.unwrap().mod_revision, expected, "every event once and in order");
            expected += 1;
        }
    }

    kv.put(PutRequest { key: "key".into(), ..Default::default() }).await.unwrap();
    let live = responses.next().await.unwrap().unwrap();
    assert_eq!(
        live.events[0].kv.as_ref().unwrap().mod_revision,
        last + 1,
        "the watch continues with new events"
    );
}
