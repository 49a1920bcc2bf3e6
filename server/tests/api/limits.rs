//! Tests limits as clients meet them, with etcd's codes and messages: requests that are too large,
//! too many operations, no space. A refused request changes nothing, and a store without space
//! recovers by itself.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use tenure_grpc::etcdserverpb::auth_client::AuthClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_harness::{Launch, Server, eventually};
use tenure_proto::etcdserverpb::request_op::Request as Op;
use tenure_proto::etcdserverpb::{
    AlarmRequest, AuthRoleAddRequest, AuthRoleListRequest, AuthUserAddRequest, CompactionRequest,
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest,
};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

async fn connect(server: &Server) -> KvClient<Channel> {
    KvClient::connect(server.endpoint()).await.unwrap()
}

fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: vec![b'v'; bytes].into(), ..Default::default() }
}

fn operations(count: usize) -> Vec<RequestOp> {
    let op = |number| RequestOp { request: Some(Op::RequestPut(put(&format!("key{number}"), 1))) };
    (0..count).map(op).collect()
}

async fn revision(kv: &mut KvClient<Channel>) -> i64 {
    let range = RangeRequest { key: "nothing".into(), ..Default::default() };
    kv.range(range).await.unwrap().into_inner().header.unwrap().revision
}

fn code_and_message(status: &Status) -> (Code, &str) {
    (status.code(), status.message())
}

#[tokio::test]
async fn oversized_request_is_rejected_without_effect() {
    let server = Server::start();
    let mut kv = connect(&server).await;
    let before = revision(&mut kv).await;

    let error = kv.put(put("large", 1_572_864)).await.unwrap_err();
    assert_eq!(code_and_message(&error), (Code::InvalidArgument, "etcdserver: request is too large"));
    assert_eq!(revision(&mut kv).await, before);
    kv.put(put("large", 1_500_000)).await.unwrap();

    let error = kv.put(put("larger than any message may be", 3_000_000)).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted, "{error:?}");
    assert!(
        error.message().starts_with("grpc: received message larger than max (30000"),
        "{}",
        error.message()
    );
}

#[tokio::test]
async fn txn_operation_limit_defaults_to_128_and_is_configurable() {
    let txn = |count| TxnRequest { success: operations(count), ..Default::default() };
    let server = Server::start();
    let mut kv = connect(&server).await;
    kv.txn(txn(128)).await.unwrap();
    let error = kv.txn(txn(129)).await.unwrap_err();
    assert_eq!(
        code_and_message(&error),
        (Code::InvalidArgument, "etcdserver: too many operations in txn request")
    );

    let server = Server::start_with(&["--max-txn-ops=200"]);
    connect(&server).await.txn(txn(200)).await.unwrap();
}

#[tokio::test]
async fn full_store_rejects_growth_and_recovers_after_compaction() {
    const NO_SPACE: (Code, &str) = (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
    let server = Server::start_with(&["--quota-backend-bytes=1000000", "--compact-when-full=false"]);
    let mut kv = connect(&server).await;
    let mut maintenance = MaintenanceClient::connect(server.endpoint()).await.unwrap();
    let mut lease = LeaseClient::connect(server.endpoint()).await.unwrap();

    let error = loop {
        if let Err(error) = kv.put(put("same key", 50_000)).await {
            break error;
        }
    };
    assert_eq!(code_and_message(&error), NO_SPACE);

    let alarms = maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms;
    assert_eq!(alarms.len(), 1, "the alarm is raised: {alarms:?}");
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(status.errors[0].ends_with("alarm:NOSPACE "), "{:?}", status.errors);

    assert_eq!(code_and_message(&kv.put(put("small", 1)).await.unwrap_err()), NO_SPACE);
    let grant = LeaseGrantRequest { ttl: 60, id: 0 };
    assert_eq!(code_and_message(&lease.lease_grant(grant).await.unwrap_err()), NO_SPACE);
    let writing = TxnRequest { success: operations(1), ..Default::default() };
    assert_eq!(code_and_message(&kv.txn(writing).await.unwrap_err()), NO_SPACE);

    let delete = DeleteRangeRequest { key: "same key".into(), ..Default::default() };
    assert_eq!(kv.delete_range(delete).await.unwrap().into_inner().deleted, 1);
    let revision = revision(&mut kv).await;
    kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();

    let runtime = tokio::runtime::Handle::current();
    tokio::task::spawn_blocking(move || {
        eventually("writes are accepted again", Duration::from_secs(30), || {
            runtime.block_on(kv.put(put("small", 1))).ok()
        });
    })
    .await
    .unwrap();
}

/// Pauses a member while the deadlines of hundreds of reads pass, so that it then reads all
/// cancellations at once. The one request that still waits on that connection must be answered.
#[tokio::test]
async fn concurrent_puts_do_not_overrun_the_quota() {
    const QUOTA_BYTES: i64 = 2_000_000;
    let server =
        Server::start_with(&[&format!("--quota-backend-bytes={QUOTA_BYTES}"), "--compact-when-full=false"]);
    let kv = connect(&server).await;

    let puts = (0..1_000).map(|number| {
        let mut kv = kv.clone();
        async move {
            // On a busy machine, a put can time out in the queue before the quota is reached.
            while let Err(status) = kv.put(put(&format!("key{number}"), 10_000)).await {
                let message = status.message();
                if message.contains("database space exceeded") {
                    break;
                }
                assert!(message.contains("too many requests") || message.contains("timed out"), "{status}");
            }
        }
    });
    let puts = tokio::time::timeout(std::time::Duration::from_mins(5), futures::future::join_all(puts));
    puts.await.expect("each put succeeds or exceeds the quota");

    let mut maintenance = MaintenanceClient::connect(server.endpoint()).await.unwrap();
    let size = maintenance.status(StatusRequest {}).await.unwrap().into_inner().db_size;
    assert!((QUOTA_BYTES / 2..QUOTA_BYTES * 11 / 10).contains(&size), "{size}");
}

#[tokio::test]
async fn mass_cancellation_does_not_affect_other_requests() {
    let server = Server::start();
    let read = || RangeRequest { key: "a".into(), ..Default::default() };

    // The peer port runs the same code, and calls on it are cancelled as well. It does not offer
    // this service.
    let peers = server.launch.peer_url();
    for (endpoint, expected) in [(server.endpoint(), Code::Ok), (peers, Code::Unimplemented)] {
        let kv = KvClient::connect(endpoint).await.unwrap();
        let code = |response: Result<_, Status>| response.err().map_or(Code::Ok, |status| status.code());
        assert_eq!(code(kv.clone().range(read()).await), expected);

        server.freeze();
        let mut pending = kv.clone();
        let pending = tokio::spawn(async move { pending.range(read()).await });
        let mut cancellations = tokio::task::JoinSet::new();
        for _ in 0..500 {
            let mut kv = kv.clone();
            cancellations.spawn(async move {
                tokio::time::timeout(Duration::from_millis(300), kv.range(read())).await.is_err()
            });
        }
        assert!(cancellations.join_all().await.into_iter().all(|cancelled| cancelled));

        server.resume();
        assert_eq!(code(pending.await.unwrap()), expected);
    }
}

#[tokio::test]
async fn large_headers_are_accepted() {
    let server = Server::start();
    let mut request = Request::new(RangeRequest { key: "a".into(), ..Default::default() });
    request.metadata_mut().insert("baggage", "b".repeat(100_000).parse().unwrap());
    connect(&server).await.range(request).await.unwrap();
}

/// If a request is refused early, its client keeps sending the body until the response arrives.
/// This must only end that request, however often it happens on a connection.
#[test]
fn data_on_finished_streams_does_not_close_the_connection() {
    const STREAMS: u32 = 1_500;

    // HTTP/2 frame types.
    let data = 0;
    let headers = 1;
    let reset = 3;
    let settings = 4;
    let ping = 6;
    let goaway = 7;

    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        frame.extend([kind, flags]);
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        frame
    };

    let server = Server::start();
    let mut connection = TcpStream::connect(("127.0.0.1", server.launch.client_port)).unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut reader = connection.try_clone().unwrap();

    // Reads until `count` frames of a kind have arrived.
    let mut await_frames = |kind: u8, count: u32| {
        let mut seen = 0;
        while seen < count {
            let mut head = [0; 9];
            reader.read_exact(&mut head).unwrap();
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            reader.read_exact(&mut payload).unwrap();
            assert_ne!(head[3], goaway, "{}", String::from_utf8_lossy(&payload));
            seen += u32::from(head[3] == kind);
        }
    };

    let streams = || (0..STREAMS).map(|number| 2 * number + 1);
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(settings, 0, 0, &[]));
    // `GET /` with the authority `here`, as indexes of HPACK's static table. The stream stays open
    // for a body.
    bytes.extend(streams().flat_map(|stream| frame(headers, 0x4, stream, b"\x82\x86\x84\x41\x04here")));
    connection.write_all(&bytes).unwrap();
    await_frames(reset, STREAMS);

    let late = streams().flat_map(|stream| frame(data, 0, stream, b"late"));
    connection.write_all(&late.collect::<Vec<u8>>()).unwrap();
    connection.write_all(&frame(ping, 0, 0, b"are you?")).unwrap();
    await_frames(ping, 1);
}

/// Starts a server with a limit for open files and connections.
fn start_with_file_limit(files_max: u32) -> Server {
    let script = format!("ulimit -n {files_max}; exec \"$@\"");
    Server::start_configured(|launch| launch.wrapper = ["sh", "-c", &script, "sh"].map(String::from).into())
}

/// Returns true if the server has closed this idle connection.
fn is_closed(connection: &mut TcpStream) -> bool {
    connection.set_nonblocking(true).unwrap();
    !matches!(connection.read(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock)
}

#[tokio::test]
async fn client_connections_leave_file_descriptors_for_storage() {
    let server = start_with_file_limit(256);
    let mut kv = connect(&server).await;
    let port = server.launch.client_port;

    let mut idle: Vec<TcpStream> =
        (0..400).map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap()).collect();
    for number in 0..100 {
        kv.put(put(&format!("key{number}"), 100_000)).await.unwrap();
    }

    // Connections are accepted in order. Once the last one is closed, all others have been decided.
    let closed = || is_closed(idle.last_mut().unwrap()).then_some(());
    eventually("the last connection is rejected", Duration::from_secs(30), closed);
    let kept = idle.iter_mut().filter_map(|idle| (!is_closed(idle)).then_some(())).count();
    assert!((50..200).contains(&kept), "{kept} of 256 are kept");
    assert_eq!(server.latest_log().matches("refusing client connections").count(), 1);

    drop(idle);
    let rejected = eventually("connections are accepted again", Duration::from_secs(30), || {
        let page = std::panic::catch_unwind(|| tenure_harness::get(port, "/metrics")).ok()?.1;
        let line = page.lines().find(|line| line.starts_with("tenure_client_connections_refused_total"))?;
        line.rsplit(' ').next()?.parse::<usize>().ok()
    });
    assert!(rejected >= 400 - kept, "{rejected} were counted");
    kv.put(put("after", 1)).await.unwrap();
}

/// A client whose machine loses power does not close its connection. TCP keepalives must detect
/// that.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn idle_connections_have_tcp_keepalive() {
    const KEEPALIVE_TIMER: &str = "02";
    let server = Server::start();
    for port in [server.launch.client_port, server.launch.peer_port] {
        let _idle = TcpStream::connect(("127.0.0.1", port)).unwrap();
        eventually("the server's side has a timer of 15 s", Duration::from_secs(30), || {
            let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
            let port_suffix = format!(":{port:04X}");
            // Columns: number, local address, remote address, state, queues, timer and its
            // hundredths of a second.
            let mut timers = table.lines().filter_map(|line| {
                let fields: Vec<&str> = line.split_whitespace().collect();
                let established = fields[1].ends_with(&port_suffix) && fields[3] == "01";
                established.then(|| fields[5].split_once(':').unwrap()).map(|(kind, remaining)| {
                    kind == KEEPALIVE_TIMER && u32::from_str_radix(remaining, 16).unwrap() <= 1_500
                })
            });
            timers.any(|probed| probed).then_some(())
        });
    }
}

#[tokio::test]
async fn clients_can_connect_over_unix_socket() {
    let home = tempfile::tempdir().unwrap();
    let socket = home.path().join("clients.sock");
    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    let url = format!("unix://{}", socket.display());
    launch.extra_flags = vec![format!("--listen-client-urls={},{url}", launch.endpoint())];
    let mut server = Server::start_as(launch, home);

    for _ in 0..2 {
        let channel = Endpoint::from_shared(url.clone()).unwrap().connect().await.unwrap();
        KvClient::new(channel).put(put("a", 1)).await.unwrap();
        let mode = std::fs::metadata(&socket).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o660, "others must not connect");

        // The socket file of a killed server must not prevent the next start.
        server.kill();
        assert!(socket.exists());
        server.restart();
    }

    server.stop();
    assert!(!socket.exists());
}

/// The server lowers the priority of the threads that write snapshots, and raises the limit for
/// open files. If a sandbox forbids the first, clients have to wait; if it forbids the second,
/// clients are refused.
#[test]
fn systemd_unit_allows_required_system_calls() {
    let unit = include_str!("../../../examples/deploy/tenured.service");
    let excluded = unit.lines().filter_map(|line| line.strip_prefix("SystemCallFilter=~"));
    let excluded: Vec<&str> = excluded.flat_map(str::split_whitespace).collect();
    assert!(excluded.contains(&"@privileged"), "{excluded:?}");
    for needed in ["@resources", "@process", "setpriority", "setrlimit", "prlimit64"] {
        assert!(!excluded.contains(&needed), "{needed}");
    }
}

#[tokio::test]
async fn name_that_the_store_cannot_hold_is_refused_before_it_is_proposed() {
    let mut server = Server::start();
    let mut auth = AuthClient::connect(server.endpoint()).await.unwrap();
    let mut maintenance = MaintenanceClient::connect(server.endpoint()).await.unwrap();
    let mut log_index = async || maintenance.status(StatusRequest {}).await.unwrap().into_inner().raft_index;
    let longest = "n".repeat(65_534);
    auth.role_add(AuthRoleAddRequest { name: longest.clone() }).await.unwrap();

    let before = log_index().await;
    let name = format!("{longest}n");
    let user = AuthUserAddRequest { name: name.clone(), password: "secret".into(), ..Default::default() };
    let errors = [
        auth.role_add(AuthRoleAddRequest { name }).await.unwrap_err(),
        auth.user_add(user).await.unwrap_err(),
    ];
    for error in errors {
        let expected = "etcdserver: user or role name is longer than 65534 bytes";
        assert_eq!(code_and_message(&error), (Code::InvalidArgument, expected));
    }
    assert_eq!(log_index().await, before);

    server.kill();
    server.restart();
    let mut auth = AuthClient::connect(server.endpoint()).await.unwrap();
    assert_eq!(auth.role_list(AuthRoleListRequest {}).await.unwrap().into_inner().roles, [longest]);
}
