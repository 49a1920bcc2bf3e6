//! Tests the memory of requests: it follows their size, and all of them share one budget.

use std::assert_matches;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::http::{self, Request};
use tenure_harness::{Cluster, Deadline, Server};
use tenure_proto::etcdserverpb::PutRequest;
use tonic::Code;
use tonic_types::StatusExt;

const BUDGET_BYTES: usize = 16 << 20;
const TIMEOUT: Duration = Duration::from_mins(1);

fn start(flags: &[&str]) -> Server {
    Cluster::start_with(1, flags).members.remove(0)
}

fn metric(server: &Server, name: &str) -> usize {
    let (_, page) = http::get(server.launch.client_port, "/metrics");
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

async fn wait_for_metric(server: &Server, name: &str, label: &str, is_reached: impl Fn(usize) -> bool) {
    let deadline = Deadline::after(TIMEOUT);
    while !is_reached(metric(server, name)) {
        assert!(deadline.pause(), "{label}: {name} is {}", metric(server, name));
        tokio::task::yield_now().await;
    }
}

fn frame(announced: usize, content: &[u8]) -> Vec<u8> {
    [&[0], &u32::try_from(announced).unwrap().to_be_bytes()[..], content].concat()
}

/// Starts a gRPC call on a new connection whose client reads at most one window of responses. The
/// request stays open if `is_open`. Returns the future of the response.
async fn call(
    server: &Server,
    path: &str,
    token: &str,
    body: Vec<u8>,
    is_open: bool,
) -> impl Future<Output = hyper::Result<hyper::Response<hyper::body::Incoming>>> + use<> {
    let socket = tokio::net::TcpStream::connect(("127.0.0.1", server.launch.client_port)).await.unwrap();
    let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    let (mut sender, connection) =
        builder.initial_stream_window_size(1_024).handshake(TokioIo::new(socket)).await.unwrap();
    tokio::spawn(connection);

    let end = if is_open { stream::pending().boxed() } else { stream::empty().boxed() };
    let frames = stream::iter([Ok::<_, std::io::Error>(Frame::data(Bytes::from(body)))]).chain(end);
    let request =
        hyper::Request::post(format!("http://localhost{path}")).header("content-type", "application/grpc");
    sender.send_request(request.header("token", token).body(StreamBody::new(frames)).unwrap())
}

/// Sends the start of an HTTP/1 request, and leaves its connection open.
fn send_start(server: &Server, head: &str, body: &[u8]) -> TcpStream {
    let mut connection = TcpStream::connect(("127.0.0.1", server.launch.client_port)).unwrap();
    write!(connection, "{head}\r\nHost: localhost\r\n\r\n").unwrap();
    // The member closes some of these connections.
    let _ = connection.write_all(body);
    connection
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn refused_request_takes_at_most_ten_times_its_size() {
    const BYTES: usize = 2_000_000;
    let list = |element: &str, bytes: usize| vec![element; bytes / (element.len() + 1)].join(",");
    let json = |bytes| {
        let labels: Vec<String> = (0..bytes / 12).map(|number| format!(r#""{number}":"""#)).collect();
        [
            ("/v3/kv/txn", format!(r#"{{"success":[{}]}}"#, list("{}", bytes))),
            ("/v3/kv/txn", format!(r#"{{"unknown":[{}],"success":[{{}}]}}"#, list(r#"{"a":0}"#, bytes))),
            ("/v3/kv/range", format!("{{{}}}", list(r#""a":0"#, bytes))),
            ("/v1/sessions/open", format!(r#"{{"labels":{{{}}}}}"#, labels.join(","))),
            ("/v1/sessions/beat", format!(r#"{{"sessions":[{}]}}"#, list("-1", bytes))),
        ]
    };
    let grpc = |bytes: usize| {
        let empty_elements = |key: u8| frame(bytes, &[key, 0].repeat(bytes / 2));
        [("/etcdserverpb.KV/Txn", empty_elements(0x12)), ("/tenure.v1.Registry/Beat", empty_elements(0x0a))]
    };

    for index in 0..json(0).len() + grpc(0).len() {
        // A smaller request comes first, so that code and descriptors are loaded.
        let server = start(&[]);
        let mut peaks = Vec::new();
        for bytes in [BYTES / 25, BYTES] {
            if let Some((path, body)) = json(bytes).get(index) {
                assert_eq!(Request::post(path, body).send(server.launch.client_port).status, 400, "{path}");
            } else {
                let (path, body) = grpc(bytes)[index - json(0).len()].clone();
                let response = call(&server, path, "", body, false).await.await.unwrap();
                assert_eq!(response.headers()["grpc-status"], "3", "{path}");
            }
            peaks.push(server.peak_memory().unwrap() as usize);
        }
        assert!(peaks[1] <= peaks[0] + 10 * BYTES, "request {index}: {peaks:?}");
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn stalled_uploads_share_the_budget_and_give_way() {
    const UPLOAD_BYTES: usize = 1 << 20;
    let text = [br#"{"key":""#.as_slice(), &[b'A'; UPLOAD_BYTES]].concat();
    // A masked binary frame that announces 2 MiB.
    let message = [[0x82, 0xff, 0, 0, 0, 0, 0, 0x20, 0, 0, 0, 0, 0, 0].as_slice(), &text].concat();
    let upgrade = "GET /v3/watch HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
    let uploads = [
        ("POST /v3/kv/put HTTP/1.1\r\nContent-Length: 2000000", &text),
        ("POST /v3/watch HTTP/1.1\r\nContent-Length: 2000000", &text),
        ("PUT /v1/keys/a HTTP/1.1\r\nContent-Length: 2000000", &text),
        (upgrade, &message),
        ("gRPC", &frame(2_000_000, &text)),
    ];

    for (head, body) in uploads {
        let server = start(&["--request-budget-bytes=16MiB"]);
        let (mut connections, mut calls) = (Vec::new(), Vec::new());
        // One upload after the other, so that the budget ends up full.
        for count in 1..BUDGET_BYTES / UPLOAD_BYTES {
            if head == "gRPC" {
                calls.push(call(&server, "/etcdserverpb.KV/Put", "", body.clone(), true).await);
            } else {
                connections.push(send_start(&server, head, body));
            }
            wait_for_metric(&server, "tenure_request_reserved_bytes", head, |bytes| {
                bytes >= count * UPLOAD_BYTES
            })
            .await;
        }

        // The put is refused until the uploads count as stalled.
        let mut kv = KvClient::connect(server.endpoint()).await.unwrap();
        let put = PutRequest { key: "a".into(), value: vec![0; 1_500_000].into(), ..PutRequest::default() };
        let deadline = Deadline::after(TIMEOUT);
        while let Err(status) = kv.put(put.clone()).await {
            assert_eq!(status.code(), Code::Unavailable, "{head}: {status:?}");
            assert_eq!(status.get_details_error_info().unwrap().reason, "OVERLOADED");
            assert!(deadline.pause(), "{head}: {status:?}");
        }
        assert!(metric(&server, "tenure_request_disconnects_total") > 0, "{head}");

        drop((connections, calls));
        wait_for_metric(&server, "tenure_request_reserved_bytes", head, |bytes| bytes == 0).await;
    }
}

#[tokio::test]
async fn unread_requests_and_large_headers_are_charged() {
    let server = start(&[]);

    // Each request gets a response, and the client reads none. So the member stops reading.
    let unknown_method = frame(4, &[0x08, 1, 0x10, 99]).repeat(1_000_000);
    let _stream = call(&server, "/tenure.v1.Multiplexer/Run", "", unknown_method, true).await.await.unwrap();
    wait_for_metric(&server, "tenure_request_reserved_bytes", "backlog", |bytes| bytes >= 4 << 20).await;

    let server = start(&[]);
    let _call = call(&server, "/etcdserverpb.KV/Put", &"t".repeat(500_000), Vec::new(), true).await;
    wait_for_metric(&server, "tenure_request_reserved_bytes", "headers", |bytes| bytes >= 500_000).await;
}

#[tokio::test]
async fn longest_valid_lists_are_accepted() {
    let server = start(&["--max-txn-ops=30000"]);
    let post = |path, body: String| Request::post(path, &body).send(server.launch.client_port);

    let ranges = vec![r#"{"request_range":{"key":"YQ=="}}"#; 30_000].join(",");
    assert_eq!(post("/v3/kv/txn", format!(r#"{{"success":[{ranges}],"failure":[{ranges}]}}"#)).status, 200);
    assert_eq!(post("/v1/sessions/beat", format!(r#"{{"sessions":{:?}}}"#, [1; 10_000])).status, 200);
}

#[cfg(target_os = "linux")]
#[test]
fn refused_uploads_that_stall_get_a_response_and_keep_little_memory() {
    const UPLOADS: usize = 300;
    let server = start(&["--max-request-bytes=1KiB", "--request-budget-bytes=11MiB"]);
    Request::post("/v3/kv/put", "{}").send(server.launch.client_port);
    let before = server.peak_memory().unwrap() as usize;

    // Each body is too large, and lacks its last byte.
    let head = "POST /v3/kv/put HTTP/1.1\r\nContent-Length: 1000001";
    let body = vec![b' '; 1_000_000];
    let connections: Vec<TcpStream> = (0..UPLOADS).map(|_| send_start(&server, head, &body)).collect();
    for mut connection in connections {
        let mut status = [0; 10];
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        connection.read_exact(&mut status).unwrap();
        assert_matches!(&status, b"HTTP/1.1 4" | b"HTTP/1.1 5");
    }

    // Besides the budget, a connection's buffer could grow to 400 KiB.
    let peak = server.peak_memory().unwrap() as usize;
    assert!(peak < before + (40 << 20) + UPLOADS * (200 << 10), "{before} to {peak}");
}
