//! Tests that slow, stalled and aborted clients of every entrance cost a bystander nothing.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;

use prost::Message;
use serde_json::json;
use tenure_harness::http::Request;
use tenure_harness::{Cluster, Server, eventually, get};
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest};
use tenure_proto::tenure::v1::multiplexed_request::Method;
use tenure_proto::tenure::v1::{AcquireLockRequest, LockSpec, MultiplexedRequest, WatchLocksRequest};

use super::caller::{Caller, TIMEOUT, base64};

const GRPC: &str = "application/grpc";
const FORM: &str = "application/x-www-form-urlencoded";
const MULTIPLEXER: &str = "POST /tenure.v1.Multiplexer/Run";
const BUDGET_BYTES: usize = 4 << 20;
const VALUE_BYTES: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Http1,
    Http2,
    WebSocket,
}

/// A client that has sent a request except for its end, and reads nothing.
struct Client(TcpStream, Protocol);

impl Client {
    fn start(server: &Server, protocol: Protocol, line: &str, content_type: &str, body: &[u8]) -> Client {
        let (method, path) = line.split_once(' ').unwrap();
        let connect = || TcpStream::connect(("127.0.0.1", server.launch.client_port)).ok();
        let mut client = Client(eventually("a listener", TIMEOUT, connect), protocol);
        client.0.set_read_timeout(Some(TIMEOUT)).unwrap();

        match protocol {
            Protocol::Http1 => {
                let head = format!(
                    "{line} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {content_type}\r\n\
                     Transfer-Encoding: chunked\r\n\r\n{:x}\r\n",
                    body.len()
                );
                client.write(&[head.as_bytes(), body]);
            }
            Protocol::WebSocket => {
                let head = format!(
                    "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                     Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
                );
                // A first fragment, whose mask is zero.
                client.write(&[head.as_bytes(), &[1, 0x80 | body.len() as u8, 0, 0, 0, 0], body]);
            }
            Protocol::Http2 => {
                let fields = [
                    (":method", method),
                    (":scheme", "http"),
                    (":authority", "localhost"),
                    (":path", path),
                    ("content-type", content_type),
                ];
                let encoded = fields.map(|(name, value)| {
                    [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
                });
                // The settings allow 255 bytes of the response.
                client.write(&[
                    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
                    &[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 255],
                ]);
                client.frame(1, 4, &encoded.concat());
                body.chunks(16_000).for_each(|chunk| client.frame(0, 0, chunk));
            }
        }
        client
    }

    fn finish(mut self) -> Client {
        match self.1 {
            Protocol::Http1 => self.write(&[b"\r\n0\r\n\r\n"]),
            Protocol::Http2 => self.frame(0, 1, &[]),
            Protocol::WebSocket => self.write(&[&[0x80, 0x80, 0, 0, 0, 0]]),
        }
        self
    }

    /// Gives up on the request, over HTTP/2 with this error code.
    fn abort(mut self, code: u8) -> Client {
        match self.1 {
            Protocol::Http2 => self.frame(3, 0, &[0, 0, 0, code]),
            _ => self.0.shutdown(std::net::Shutdown::Write).unwrap(),
        }
        self
    }

    /// Reads the connection until it has carried `text`.
    fn expect(&mut self, text: &str) {
        let mut received = Vec::new();
        while !received.ends_with(text.as_bytes()) {
            let mut byte = [0];
            self.0.read_exact(&mut byte).expect(text);
            received.extend(byte);
        }
    }

    fn frame(&mut self, kind: u8, flags: u8, payload: &[u8]) {
        self.write(&[&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload]);
    }

    fn write(&mut self, parts: &[&[u8]]) {
        self.0.write_all(&parts.concat()).unwrap();
    }
}

fn call(server: &Server, line: &str, content_type: &str, body: &[u8]) -> Client {
    Client::start(server, Protocol::Http2, line, content_type, body).finish()
}

fn prefixed(message: &[u8]) -> Vec<u8> {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

fn acquisition(session: i64, owner: u64, wait_ms: Option<i64>) -> AcquireLockRequest {
    let locks = vec![LockSpec { name: "l".into(), ..LockSpec::default() }];
    AcquireLockRequest {
        locks,
        session_id: session,
        owner_id: format!("o{owner}"),
        wait_ms,
        ..Default::default()
    }
}

fn multiplexed(id: u64, request: &AcquireLockRequest) -> Vec<u8> {
    let message = request.encode_to_vec().into();
    prefixed(
        &MultiplexedRequest { id, method: Method::Acquire.into(), message, ..Default::default() }
            .encode_to_vec(),
    )
}

/// Returns the sum of the series that have this name and contain `label`.
fn metric(server: &Server, name: &str, label: &str) -> usize {
    let (_, page) = get(server.launch.client_port, "/metrics");
    let series = page.lines().filter(|line| line.starts_with(name) && line.contains(label));
    series
        .map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap())
        .reduce(|a, b| a + b)
        .expect(name)
}

fn put(server: &Server, path: &str, body: &str) -> u16 {
    let headers = &format!("Content-Type: {FORM}\r\n");
    Request { method: "PUT", host: "localhost", headers, ..Request::post(path, body) }
        .send(server.launch.client_port)
        .status
}

/// Returns a server with a held lock `l`, a caller and the holder's session.
fn start() -> (Server, Caller, i64) {
    let server = Server::start_with(&["--enable-v2", &format!("--response-budget-bytes={BUDGET_BYTES}")]);
    let caller = Caller::anonymous(&server);
    let session = caller.open_session().as_str().unwrap().parse().unwrap();
    caller.call(
        "/v1/locks/acquire",
        &json!({"locks": [{"name": "l"}], "session_id": session, "owner_id": "holder"}),
    );
    (server, caller, session)
}

/// Writes and reads a large value, and returns the revision.
fn use_as_bystander(caller: &Caller) -> usize {
    let value = base64(&"x".repeat(VALUE_BYTES));
    caller.call("/v3/kv/put", &json!({"key": base64("large"), "value": value}));
    assert_eq!(caller.call("/v3/kv/range", &json!({"key": base64("large")}))["kvs"][0]["value"], value);
    revision(caller)
}

fn revision(caller: &Caller) -> usize {
    caller.call("/v3/maintenance/status", &json!({}))["header"]["revision"].as_str().unwrap().parse().unwrap()
}

#[test]
fn upload_is_executed_only_once_it_is_complete() {
    use Protocol::*;
    let (server, caller, session) = start();
    let message = prefixed(&PutRequest { key: "k".into(), ..PutRequest::default() }.encode_to_vec());
    let uploads: [(&[Protocol], _, _, &[u8]); _] = [
        (&[Http2], "POST /etcdserverpb.KV/Put", GRPC, &message),
        (&[Http1, Http2, WebSocket], "POST /v3/kv/put", FORM, br#"{"key":"aw=="}"#),
        (&[Http1, Http2], "PUT /v1/keys/k", FORM, b"half"),
        (&[Http1, Http2], "PUT /v2/keys/k", FORM, b"value=half"),
    ];
    let acquire = multiplexed(1, &acquisition(session, 1, None));
    let _cut_off = call(&server, MULTIPLEXER, GRPC, &acquire[..acquire.len() - 1]);

    let mut expected = revision(&caller);
    for (protocols, line, content_type, body) in uploads {
        for protocol in protocols {
            let [slow, cancelled, reset] =
                [(); 3].map(|()| Client::start(&server, *protocol, line, content_type, body));
            assert_eq!(use_as_bystander(&caller), expected + 1, "stalled: {line} over {protocol:?}");

            let _aborted = [cancelled.abort(8), reset.abort(0)];
            assert_eq!(use_as_bystander(&caller), expected + 2, "aborted: {line} over {protocol:?}");

            let _slow = slow.finish();
            expected += 3;
            eventually(line, TIMEOUT, || (revision(&caller) == expected).then_some(()));
        }
    }
}

#[test]
fn unread_responses_stay_within_the_budget_and_give_way() {
    let (server, caller, _) = start();
    let form = format!("value={}", "x".repeat(VALUE_BYTES));
    use_as_bystander(&caller);
    assert_eq!(put(&server, "/v2/keys/large", &form), 201);
    caller.call("/v3/lease/grant", &json!({"ID": 7, "TTL": 600}));
    caller.call("/v3/kv/put", &json!({"key": base64(&form), "lease": 7}));

    let range = prefixed(&RangeRequest { key: "large".into(), ..RangeRequest::default() }.encode_to_vec());
    let reads: [(_, _, &[u8]); _] = [
        ("POST /etcdserverpb.KV/Range", GRPC, &range),
        ("POST /v3/kv/put", FORM, br#"{"key":"bGFyZ2U=","ignore_value":true,"prev_kv":true}"#),
        ("POST /v3/lease/timetolive", FORM, br#"{"ID":7,"keys":true}"#),
        ("GET /v1/keys/large", FORM, b""),
        ("GET /v2/keys/large", FORM, b""),
    ];
    let mut stalled = Vec::new();
    for (line, content_type, body) in reads {
        stalled.clear();
        let delayed = || metric(&server, "tenure_responses_delayed_total", "");
        let before = delayed();

        // A quarter of the budget is for responses of this size.
        stalled.extend((0..14).map(|_| call(&server, line, content_type, body)));
        eventually(line, TIMEOUT, || (delayed() >= before + 4).then_some(()));
        assert!(metric(&server, "tenure_response_reserved_bytes", "") <= BUDGET_BYTES / 4, "{line}");
    }
    use_as_bystander(&caller);
}

#[test]
fn unread_watches_of_keys_take_nothing_from_the_response_budget() {
    let (server, caller, _) = start();
    let from = revision(&caller) + 1;
    assert_eq!(put(&server, "/v2/keys/large", &format!("value={}", "x".repeat(VALUE_BYTES))), 201);
    use_as_bystander(&caller);

    let watch = json!({"create_request": {"key": base64("large"), "start_revision": from}}).to_string();
    let mut stalled = Vec::new();
    for _ in 0..14 {
        let mut v2 = call(&server, &format!("GET /v2/keys/large?wait=true&waitIndex={from}"), FORM, b"");
        v2.expect("xxx");
        stalled.extend([v2, call(&server, "POST /v3/watch", FORM, watch.as_bytes())]);
    }

    use_as_bystander(&caller);
    assert_eq!(metric(&server, "tenure_responses_delayed_total", ""), 0);
}

#[test]
fn unread_snapshots_count_against_the_budget_and_delay_no_other_watcher() {
    let (server, caller, session) = start();
    let labels: BTreeMap<_, _> = (0..30).map(|number| (format!("l{number}"), "v".repeat(250))).collect();
    for id in 0..12 {
        let registration = json!({"service": "web", "id": format!("i{id:02}"), "incarnation": 1, "ttl_s": 600, "labels": labels});
        caller.call("/v1/registry/register", &json!({"registration": registration}));
        let locks = json!([{"name": format!("m{id:02}")}]);
        caller.call(
            "/v1/locks/acquire",
            &json!({"locks": locks, "session_id": session, "owner_id": "o", "labels": labels}),
        );
    }

    let watches = [
        ("/tenure.v1.Registry/Watch", vec![], "/v1/registry/watch", "{}", "i11"),
        (
            "/tenure.v1.Locks/Watch",
            WatchLocksRequest { prefix: true, ..Default::default() }.encode_to_vec(),
            "/v1/locks/watch",
            r#"{"prefix":true}"#,
            "m11",
        ),
    ];
    let reserved = || metric(&server, "tenure_response_reserved_bytes", "");
    for (method, request, route, body, last_name) in watches {
        let stalled: Vec<_> =
            (0..5).map(|_| call(&server, &format!("POST {method}"), GRPC, &prefixed(&request))).collect();
        eventually(method, TIMEOUT, || (reserved() > 5 * 30_000).then_some(()));

        Client::start(&server, Protocol::Http1, &format!("POST {route}"), FORM, body.as_bytes())
            .finish()
            .expect(last_name);
        drop(stalled);
        eventually("the release of the memory", TIMEOUT, || (reserved() == 0).then_some(()));
    }
}

#[test]
fn waiters_return_their_share_of_the_request_budget() {
    let (server, caller, session) = start();
    caller.call("/v3/election/campaign", &json!({"name": base64("e")}));
    let labels = (0..32).map(|number| (format!("l{number}"), "v".repeat(250))).collect();
    let acquire = AcquireLockRequest { labels, ..acquisition(session, 1, None) };
    let campaign = json!({"name": base64("e"), "value": base64(&"v".repeat(20_000))}).to_string();

    let _waiters = [
        call(&server, "POST /tenure.v1.Locks/Acquire", GRPC, &prefixed(&acquire.encode_to_vec())),
        call(
            &server,
            MULTIPLEXER,
            GRPC,
            &multiplexed(1, &AcquireLockRequest { owner_id: "other".into(), ..acquire }),
        ),
        call(&server, "POST /v3/election/campaign", FORM, campaign.as_bytes()),
    ];

    eventually("three waiters without a charge", TIMEOUT, || {
        let are_queued = caller.count("/_tenure/lock/l/queue/") == 2 && caller.count("e/") == 2;
        (are_queued && metric(&server, "tenure_request_reserved_bytes", "") == 0).then_some(())
    });
}

#[test]
fn multiplexed_calls_end_although_their_client_does_not_read() {
    let (server, caller, session) = start();
    let calls: Vec<u8> =
        (1..=40).flat_map(|id| multiplexed(id, &acquisition(session, id, Some(25 * id as i64)))).collect();
    let _stalled = Client::start(&server, Protocol::Http2, MULTIPLEXER, GRPC, &calls);

    let ended = || metric(&server, "grpc_server_handled_total", "\"Acquire\",grpc_code=\"OK\"");
    eventually("the end of all calls", TIMEOUT, || (ended() == 41).then_some(()));
    assert_eq!(caller.count("/_tenure/lock/l/queue/"), 0);
    use_as_bystander(&caller);
}

#[test]
fn write_that_is_refused_anyway_raises_no_alarm() {
    let server =
        Server::start_with(&["--enable-v2", "--quota-backend-bytes=100000", "--max-request-bytes=200000"]);
    let caller = Caller::anonymous(&server);
    let write = |bytes| json!({"key": base64("k"), "name": base64("e"), "value": base64(&"x".repeat(bytes))});
    let alarms = |caller: &Caller| caller.call("/v3/maintenance/alarm", &json!({}))["alarms"].take();

    let form = format!("value={}", "x".repeat(200_000));
    assert_eq!([put(&server, "/v1/keys/k", &form), put(&server, "/v2/keys/k", &form)], [400, 400]);
    caller.assert_status(400, "/v3/kv/put", &write(199_998));
    let (_, error) = caller.send("/v3/election/campaign", &write(200_000));
    assert_eq!(error["message"], "the request is larger than --max-request-bytes");
    assert!(alarms(&caller).is_null());

    for name in ["root", "stranger"] {
        caller.call("/v3/auth/user/add", &json!({"name": name, "password": name}));
    }
    caller.call("/v3/auth/user/grant", &json!({"user": "root", "role": "root"}));
    caller.call("/v3/auth/enable", &json!({}));
    let root = caller.login("root");
    caller.assert_status(400, "/v3/kv/put", &write(150_000));
    caller.login("stranger").assert_status(403, "/v3/kv/put", &write(150_000));
    assert!(alarms(&root).is_null());

    // The store is nearly empty, so the member can clear the alarm at any time.
    eventually("the alarm", TIMEOUT, || {
        root.assert_status(429, "/v3/kv/put", &write(150_000));
        (alarms(&root)[0]["alarm"] == "NOSPACE").then_some(())
    });
}

#[test]
fn starting_member_answers_probes_over_http2_and_holds_grpc_back() {
    let mut cluster = Cluster::prepared(3, &["--election-timeout=40000"]);
    let server = &mut cluster.members[0];
    server.spawn();

    let mut grpc = call(server, "POST /etcdserverpb.Maintenance/Status", GRPC, &prefixed(&[]));
    call(server, "GET /livez", FORM, b"").expect("ok");

    grpc.0.set_nonblocking(true).unwrap();
    assert_eq!(grpc.0.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}
