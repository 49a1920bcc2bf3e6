//! Tests large responses through a running member: their content by each protocol, their limit, and
//! clients that do not read them.

use std::time::Duration;

use base64::prelude::*;
use bytes::Bytes;
use futures::{SinkExt, StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::{Server, http};
use tenure_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use tokio::net::{TcpSocket, TcpStream};
use tokio_tungstenite::WebSocketStream;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

const KEYS: u8 = 4;
/// JSON form of the range request that [`list`] returns.
const LIST: &str = r#"{"key":"YQ==","range_end":"Yg=="}"#;

fn list() -> RangeRequest {
    RangeRequest { key: "a".into(), range_end: "b".into(), ..RangeRequest::default() }
}

fn value(key: u8) -> Bytes {
    [key, 1, 2, 3, 4, 5, 6].repeat(200_000).into()
}

async fn start(flag: &str) -> Server {
    let server = Server::start_with(&[flag]);

    let mut kv = connect(&server).await;
    for key in 0..KEYS {
        let put = PutRequest { key: format!("a{key}").into(), value: value(key), ..PutRequest::default() };
        kv.put(put).await.unwrap();
    }
    server
}

async fn connect(server: &Server) -> KvClient<Channel> {
    let endpoint = Endpoint::from_shared(server.endpoint()).unwrap().timeout(Duration::from_secs(50));
    KvClient::new(endpoint.connect().await.unwrap()).max_decoding_message_size(usize::MAX)
}

async fn socket(server: &Server) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(128 << 10).unwrap();
    socket.connect(([127, 0, 0, 1], server.launch.client_port).into()).await.unwrap()
}

async fn request(server: &Server, method: &str, path: &str, body: &'static str) -> Incoming {
    let socket = TokioIo::new(socket(server).await);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(socket).await.unwrap();
    tokio::spawn(connection);

    let request = hyper::Request::builder().method(method).uri(path).header("host", "localhost");
    sender.send_request(request.body(Full::<Bytes>::from(body)).unwrap()).await.unwrap().into_body()
}

async fn websocket(server: &Server) -> WebSocketStream<TcpStream> {
    let url = "ws://localhost/v3/kv/range";
    let (mut socket, _) = tokio_tungstenite::client_async(url, socket(server).await).await.unwrap();
    socket.send(LIST.into()).await.unwrap();
    socket.get_ref().peek(&mut [0]).await.unwrap();
    socket
}

/// Lists the keys on a new connection, which needs the memory that a stalled client holds.
async fn displace_stalled_client(server: &Server) {
    let listed = connect(server).await.range(list()).await.unwrap().into_inner();
    assert_eq!(listed.kvs.len(), usize::from(KEYS));

    let (_, metrics) = http::get(server.launch.client_port, "/metrics");
    assert!(metrics.contains("\ntenure_responses_cancelled_total 1\n"));
}

#[tokio::test]
async fn response_over_budget_is_delivered_on_every_protocol() {
    let server = start("--response-budget-bytes=1MiB").await;
    let mut kv = connect(&server).await;

    let listed = kv.range(list()).await.unwrap().into_inner();
    assert!(listed.kvs.iter().map(|kv| kv.value.clone()).eq((0..KEYS).map(value)));

    let chunks = kv.range_stream(list()).await.unwrap().into_inner();
    assert!(
        chunks.map_ok(|chunk| chunk.range_response.unwrap().kvs).try_concat().await.unwrap() == listed.kvs
    );

    let text = request(&server, "POST", "/v3/kv/range", LIST).await.collect().await.unwrap().to_bytes();
    let json: serde_json::Value = serde_json::from_slice(&text).unwrap();
    assert!(
        (0..KEYS).all(|key| json["kvs"][usize::from(key)]["value"] == BASE64_STANDARD.encode(value(key)))
    );
    assert!(websocket(&server).await.next().await.unwrap().unwrap().into_data() == text);

    assert!(request(&server, "GET", "/v1/keys/a2", "").await.collect().await.unwrap().to_bytes() == value(2));
}

#[tokio::test]
async fn response_above_the_limit_is_refused_and_paging_works() {
    let server = start("--max-response-bytes=2MiB").await;
    let mut kv = connect(&server).await;

    let status = kv.range(list()).await.err().unwrap();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.message().contains("paging") && status.message().contains("--max-response-bytes"));

    assert!(kv.range(RangeRequest { limit: 1, ..list() }).await.unwrap().into_inner().more);
}

#[tokio::test]
async fn stalled_grpc_stream_is_aborted_when_budget_is_full() {
    let server = start("--response-budget-bytes=8MiB").await;
    let mut kv = connect(&server).await;
    let mut stalled = kv.range_stream(list()).await.unwrap().into_inner();

    displace_stalled_client(&server).await;
    assert!(stalled.message().await.is_err());
    kv.range(list()).await.unwrap();
}

#[tokio::test]
async fn stalled_http1_response_is_aborted_when_budget_is_full() {
    let server = start("--response-budget-bytes=8MiB").await;
    let stalled = request(&server, "POST", "/v3/kv/range", LIST).await;

    displace_stalled_client(&server).await;
    assert!(stalled.collect().await.is_err());
}

#[tokio::test]
async fn stalled_websocket_is_aborted_when_budget_is_full() {
    let server = start("--response-budget-bytes=8MiB").await;
    let mut stalled = websocket(&server).await;

    displace_stalled_client(&server).await;
    assert!(stalled.next().await.unwrap().is_err());
}

#[tokio::test]
async fn delete_with_oversized_prev_kvs_deletes_nothing() {
    let server = start("--max-response-bytes=2MiB").await;
    let mut kv = connect(&server).await;

    let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: true };
    assert_eq!(kv.delete_range(delete).await.err().unwrap().code(), Code::ResourceExhausted);

    let keys = kv.range(RangeRequest { keys_only: true, ..list() }).await.unwrap().into_inner();
    assert_eq!(keys.kvs.len(), usize::from(KEYS));
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn every_way_to_read_obeys_the_limit() {
    let server = start("--max-response-bytes=1MiB").await;
    let post = |path: &str, body: String| http::Request::post(path, &body).send(server.launch.client_port);
    let succeed = |path: &str, body: String| assert_eq!(post(path, body).status, 200, "{path}");

    // Each list has a little more than 1 MiB.
    succeed("/v3/lease/grant", r#"{"ID":7,"TTL":600}"#.into());
    let labels: serde_json::Value = (0..32).map(|key| (key.to_string(), "v".repeat(250))).collect();
    for number in 0..140 {
        let name = format!("{number:x<8000}");
        succeed("/v3/kv/put", format!(r#"{{"key":"{}","lease":7}}"#, BASE64_STANDARD.encode(&name)));
        succeed("/v3/auth/role/add", format!(r#"{{"name":"{name}"}}"#));
        succeed("/v1/sessions/open", format!(r#"{{"ttl":600,"labels":{labels}}}"#));
        let instance =
            format!(r#""service":"s","id":"{number}","incarnation":"1","ttl_s":600,"labels":{labels}"#);
        let endpoints = r#""endpoints":[{"host":"127.0.0.1","port":1}]"#;
        succeed("/v1/registry/register", format!(r#"{{"registration":{{{instance},{endpoints}}}}}"#));
    }

    let put = r#"{"key":"YTA=","prev_kv":true}"#;
    for (path, body) in [
        ("/v3/kv/put", put.to_owned()),
        ("/v3/kv/txn", format!(r#"{{"success":[{{"request_put":{put}}}]}}"#)),
        ("/v3/kv/txn", r#"{"success":[{"request_put":{"key":"YTA=","ignore_value":true}}]}"#.into()),
        ("/v3/lease/timetolive", r#"{"ID":7,"keys":true}"#.into()),
        ("/v3/auth/role/list", String::new()),
        ("/v1/sessions/list", r#"{"limit":1000}"#.into()),
        ("/v1/registry/lookup", r#"{"services":{"service":"s"},"limit":1000}"#.into()),
    ] {
        let response = post(path, body);
        assert_eq!(response.status, 429, "{path}");
        assert!(response.body.contains("--max-response-bytes"), "{path}: {}", response.body);
    }
    for path in ["/v1/keys/a0", "/v1/prometheus/sd"] {
        let request = http::Request { host: "localhost", ..http::Request::get(path) };
        assert_eq!(request.send(server.launch.client_port).status, 429, "{path}");
    }

    // The refused puts have changed nothing, and a page is within the limit.
    assert!(
        post("/v3/kv/range", r#"{"key":"YTA=","keys_only":true}"#.into()).body.contains(r#""version":"1""#)
    );
    succeed("/v1/sessions/list", r#"{"limit":100}"#.into());
}
