//! Tests that calls on a multiplexer stream behave like unary ones, and the stream's own limits.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use serde_json::json;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::multiplexer_client::MultiplexerClient;
use tenure_harness::{Deadline, Server, eventually, http};
use tenure_proto::tenure::v1::multiplexed_request::Method;
use tenure_proto::tenure::v1::*;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt;

use super::audit::{Log, start_audited};
use super::callers::{Change, User, basic_auth, enable_auth, start_server};

/// A full stream takes a debug build several seconds of CPU time, which it shares with other tests.
const TIMEOUT: Duration = Duration::from_mins(3);

struct Calls {
    requests: mpsc::UnboundedSender<MultiplexedRequest>,
    responses: Streaming<MultiplexedResponse>,
}

impl Calls {
    async fn open(user: &User) -> Calls {
        let (requests, receiver) = mpsc::unbounded_channel();
        let request = user.request(UnboundedReceiverStream::new(receiver));
        let responses = MultiplexerClient::new(user.channel.clone()).run(request).await.unwrap().into_inner();

        let mut calls = Calls { requests, responses };
        assert_eq!(calls.next().await.unwrap(), MultiplexedResponse::default());
        calls
    }

    fn send(&self, request: MultiplexedRequest) {
        self.requests.send(request).unwrap();
    }

    async fn next(&mut self) -> Result<MultiplexedResponse, Status> {
        Ok(tokio::time::timeout(TIMEOUT, self.responses.message()).await.unwrap()?.unwrap())
    }

    /// Sends a call, and returns its result as a unary client would see it.
    async fn call<T: Message + Default>(&mut self, request: MultiplexedRequest) -> Result<T, Status> {
        let id = request.id;
        self.send(request);

        let response = self.next().await.unwrap();
        assert_eq!(response.id, id);
        match Code::from(response.code) {
            Code::Ok => Ok(T::decode(response.message).unwrap()),
            code => Err(Status::with_details(code, response.error, response.details)),
        }
    }
}

fn request(id: u64, method: Method, message: impl Message) -> MultiplexedRequest {
    MultiplexedRequest {
        id,
        method: method.into(),
        message: message.encode_to_vec().into(),
        ..Default::default()
    }
}

fn acquire(id: u64, name: &str, session_id: i64) -> MultiplexedRequest {
    let locks = vec![LockSpec { name: name.into(), ..LockSpec::default() }];
    let owner_id = id.to_string();
    request(id, Method::Acquire, AcquireLockRequest { locks, session_id, owner_id, ..Default::default() })
}

fn beat(id: u64, session: i64) -> MultiplexedRequest {
    request(id, Method::Beat, BeatRequest { sessions: vec![session], ..Default::default() })
}

async fn wait_for_waiters(user: &User, count: i64) {
    let deadline = Deadline::after(TIMEOUT);
    loop {
        let inspect = InspectLockRequest { name: "job".into(), limit: 1 };
        let inspected = LocksClient::new(user.channel.clone()).inspect(inspect).await.unwrap().into_inner();
        if inspected.lock.unwrap().waiter_count == count {
            return;
        }
        assert!(deadline.pause(), "the lock never had {count} waiters");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_call_delays_no_other_call_of_its_stream() {
    let server = start_server(&[]);
    let user = User::anonymous(&server).await;
    let session = user.open_session().await;
    let mut calls = Calls::open(&user).await;

    let first: AcquireLockResponse = calls.call(acquire(1, "job", session)).await.unwrap();
    let token = first.grants[0].token;
    calls.send(acquire(2, "job", session));
    wait_for_waiters(&user, 1).await;
    let renewed: BeatResponse = calls.call(beat(3, session)).await.unwrap();
    assert_eq!(renewed.beats[0].ttl, 600);

    let release = ReleaseLockRequest { name: "job".into(), token, ..Default::default() };
    calls.send(request(4, Method::Release, release));
    let responses = [calls.next().await.unwrap(), calls.next().await.unwrap()];
    let granted = responses.into_iter().find(|response| response.id == 2).unwrap();
    assert!(AcquireLockResponse::decode(granted.message).unwrap().grants[0].token > token);
}

#[tokio::test(flavor = "multi_thread")]
async fn call_for_another_cluster_is_refused_and_the_stream_continues() {
    let server = start_server(&[]);
    let user = User::anonymous(&server).await;
    let session = user.open_session().await;
    let mut calls = Calls::open(&user).await;

    let mut foreign = acquire(1, "job", session);
    foreign.metadata.insert("tenure-cluster-id".into(), "abc".into());
    let refusal = calls.call::<AcquireLockResponse>(foreign).await.unwrap_err();
    assert_eq!(refusal.get_details_error_info().unwrap().reason, "CLUSTER_CHANGED");

    let granted: AcquireLockResponse = calls.call(acquire(2, "job", session)).await.unwrap();
    assert_eq!(granted.grants.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_leaves_the_queue_when_its_call_or_stream_is_cancelled() {
    let server = start_server(&[]);
    let user = User::anonymous(&server).await;
    let session = user.open_session().await;
    user.acquire("job", session).await.unwrap();
    let mut calls = Calls::open(&user).await;
    calls.send(acquire(1, "job", session));
    calls.send(acquire(2, "job", session));
    wait_for_waiters(&user, 2).await;

    let cancelled = calls.call::<()>(request(1, Method::Cancel, ())).await.unwrap_err();
    assert_eq!(cancelled.code(), Code::Cancelled);
    wait_for_waiters(&user, 1).await;

    // A second use of a running call's id ends the stream.
    calls.send(beat(2, session));
    assert_eq!(calls.next().await.unwrap_err().code(), Code::InvalidArgument);
    wait_for_waiters(&user, 0).await;
}

#[tokio::test]
async fn invalid_call_does_not_affect_other_calls_on_its_stream() {
    let server = start_server(&[]);
    let user = User::anonymous(&server).await;
    let session = user.open_session().await;
    let mut calls = Calls::open(&user).await;

    let many_entries = (0..33).map(|index| (format!("name{index}"), String::new())).collect();
    for (invalid, code) in [
        (MultiplexedRequest { method: 99, ..beat(1, session) }, Code::Unimplemented),
        (MultiplexedRequest { message: vec![0xff; 3].into(), ..beat(1, session) }, Code::Internal),
        (MultiplexedRequest { metadata: many_entries, ..beat(1, session) }, Code::InvalidArgument),
        (
            MultiplexedRequest { metadata: [("a b".into(), "\n".into())].into(), ..beat(1, session) },
            Code::InvalidArgument,
        ),
    ] {
        calls.send(invalid.clone());
        let response = calls.next().await.unwrap();
        assert_eq!(Code::from(response.code), code, "{invalid:?}");
        assert_eq!(
            [&response.metadata["tenure-retry"], &response.metadata["tenure-executed"]],
            ["never", "no"]
        );
    }

    let refused = calls.call::<()>(acquire(1, "job", session + 1)).await.unwrap_err();
    assert_eq!(refused.get_details_error_info().unwrap().reason, "SESSION_GONE");

    calls.send(request(7, Method::Cancel, ()));
    calls.call::<BeatResponse>(beat(1, session)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_refuses_calls_beyond_its_limit_and_ends_at_shutdown() {
    const CALLS_MAX: u64 = 1_024;
    let mut server = start_server(&[]);
    let user = User::anonymous(&server).await;
    let session = user.open_session().await;
    user.acquire("job", session).await.unwrap();
    let mut calls = Calls::open(&user).await;

    // Repetitions of one request, which all wait for the same grant.
    let waiting = acquire(1, "job", session);
    calls.send(waiting.clone());
    wait_for_waiters(&user, 1).await;
    for id in 2..=CALLS_MAX {
        calls.send(MultiplexedRequest { id, ..waiting.clone() });
    }
    let refused = calls.call::<()>(beat(CALLS_MAX + 1, session)).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);

    // Calls that are not waiting yet could outlast the drain on a slow machine, and get no response.
    eventually("each call watches its queue entry", TIMEOUT, || {
        let (_, page) = http::get(server.launch.client_port, "/metrics");
        let watchers =
            page.lines().find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total "))?;
        (watchers.parse::<u64>().unwrap() >= CALLS_MAX).then_some(())
    });

    let stop = tokio::task::spawn_blocking(move || server.stop());
    for _ in 0..CALLS_MAX {
        assert_eq!(Code::from(calls.next().await.unwrap().code), Code::Unavailable);
    }
    assert_eq!(calls.next().await.unwrap_err().code(), Code::Unavailable);
    stop.await.unwrap();
}

#[tokio::test]
async fn each_call_is_authenticated_authorized_and_audited() {
    let (server, log) = start_audited().await;
    let root = User::login(&server, "root").await;
    root.change(Change::Allow("app", "/_tenure/lock/job/", "/_tenure/lock/job0")).await;
    let app = User::login(&server, "app").await;
    let session = app.open_session().await;
    let as_app = |request| {
        let token = app.token.as_ref().unwrap().to_str().unwrap().to_owned();
        MultiplexedRequest { metadata: [("authorization".into(), token)].into(), ..request }
    };

    let mut anonymous = Calls::open(&User::anonymous(&server).await).await;
    anonymous.call::<BeatResponse>(as_app(beat(1, session))).await.unwrap();
    let refused = anonymous.call::<()>(beat(2, session)).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: user name is empty");

    // A call's token replaces that of the stream.
    let mut as_root = Calls::open(&root).await;
    let denied = as_root.call::<()>(as_app(acquire(1, "other", session))).await.unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    let entry = log.wait_for("Locks/Acquire", json!({ "user": "app", "code": "PermissionDenied" }));
    assert_eq!(entry["request"]["locks"][0]["name"], "other");

    // An open stream does not outlive its token.
    let mut calls = Calls::open(&app).await;
    calls.call::<AcquireLockResponse>(acquire(1, "job", session)).await.unwrap();
    root.change(Change::Password("app", "new")).await;
    assert_eq!(calls.call::<()>(beat(2, session)).await.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn call_that_is_cancelled_before_its_commit_leaves_no_waiter() {
    let server = start_server(&[]);
    let user = User::anonymous(&server).await;
    let session = user.open_session().await;
    user.acquire("job", session).await.unwrap();
    let mut calls = Calls::open(&user).await;

    for id in 1..=20 {
        calls.send(acquire(id, "job", session));
        assert_eq!(
            calls.call::<()>(request(id, Method::Cancel, ())).await.unwrap_err().code(),
            Code::Cancelled
        );
    }

    // This write follows those that the cancelled calls have proposed.
    user.put("later").await.unwrap();
    wait_for_waiters(&user, 0).await;
}

/// Decodes the details of a response, because their metadata is encoded in a random order.
fn comparable(mut response: MultiplexedResponse) -> impl PartialEq + std::fmt::Debug {
    let status = Status::with_details(response.code.into(), "", std::mem::take(&mut response.details));
    let info = status.get_details_error_info().map(|info| (info.reason, info.domain, info.metadata));
    let retry_delay = status.get_details_retry_info().map(|retry| retry.retry_delay);
    (response, status.details().len(), info, retry_delay)
}

/// Returns the counters of `Acquire` by series.
fn acquire_counters(server: &Server) -> BTreeMap<String, u64> {
    let page = http::Request::get("/metrics").send(server.launch.client_port).body;
    let counters = page.lines().filter(|line| line.contains("_total{") && line.contains("\"Acquire\""));
    counters
        .filter_map(|line| line.rsplit_once(' '))
        .map(|(series, count)| (series.into(), count.parse().unwrap()))
        .collect()
}

/// Sends a multiplexed `Acquire` as a unary call. Returns the response that the stream should give.
async fn acquire_unary(user: &User, call: &MultiplexedRequest) -> MultiplexedResponse {
    let mut request = tonic::Request::new(AcquireLockRequest::decode(call.message.clone()).unwrap());
    for (name, value) in &call.metadata {
        let name = tonic::metadata::AsciiMetadataKey::from_bytes(name.as_bytes()).unwrap();
        request.metadata_mut().insert(name, value.parse().unwrap());
    }

    let response = MultiplexedResponse { id: call.id, ..Default::default() };
    let status = match LocksClient::new(user.channel.clone()).acquire(request).await {
        Ok(granted) => {
            return MultiplexedResponse { message: granted.get_ref().encode_to_vec().into(), ..response };
        }
        Err(status) => status,
    };
    let hint =
        |name: &str| (name.to_owned(), status.metadata().get(name).unwrap().to_str().unwrap().to_owned());
    MultiplexedResponse {
        code: status.code().into(),
        error: status.message().into(),
        details: status.details().to_vec().into(),
        metadata: ["tenure-retry", "tenure-executed"].map(hint).into(),
        ..response
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn both_entrances_respond_audit_and_count_alike() {
    let log = Log::new();
    let server = start_server(&[&log.flag(), "--audit-log-calls=all"]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    root.change(Change::Allow("app", "/_tenure/lock/job/", "/_tenure/lock/job0")).await;
    let app = User::login(&server, "app").await;
    let session = app.open_session().await;
    let token = app.token.as_ref().unwrap().to_str().unwrap();

    let with = |name: &str, value: &str, mut call: MultiplexedRequest| {
        call.metadata.insert(name.into(), value.into());
        call
    };
    let as_app = |call| with("authorization", token, call);
    let job = || acquire(1, "job", session);
    let password = |text| basic_auth("app", text).trim_start_matches("Authorization:").trim().to_owned();
    let many_locks = AcquireLockRequest { locks: vec![LockSpec::default(); 100_000], ..Default::default() };
    let cases = [
        (as_app(job()), Code::Ok),
        (with("authorization", &password("app"), job()), Code::Ok),
        (job(), Code::InvalidArgument),
        (with("authorization", "forged", job()), Code::Unauthenticated),
        (with("authorization", &password("wrong"), job()), Code::InvalidArgument),
        (as_app(acquire(1, "other", session)), Code::PermissionDenied),
        (as_app(acquire(1, "job", root.open_session().await)), Code::PermissionDenied),
        (as_app(request(1, Method::Acquire, many_locks)), Code::InvalidArgument),
        (with("tenure-cluster-id", "abc", as_app(job())), Code::FailedPrecondition),
        (with("tenure-cluster-id", &"x".repeat(8_000), as_app(job())), Code::InvalidArgument),
    ];

    let mut expected = Vec::new();
    for (call, _) in &cases {
        expected.push(acquire_unary(&app, call).await);
    }
    let doubled = acquire_counters(&server).into_iter().map(|(series, count)| (series, 2 * count)).collect();

    let mut calls = Calls::open(&User { token: None, ..app.clone() }).await;
    for ((call, code), expected) in cases.iter().zip(expected) {
        calls.send(call.clone());
        assert_eq!(Code::from(expected.code), *code, "{}", expected.error);
        assert_eq!(comparable(calls.next().await.unwrap()), comparable(expected));
    }
    assert_eq!(acquire_counters(&server), doubled);
    assert!(doubled.values().any(|count| *count == 2 * cases.len() as u64));

    let mut entries = log.wait_for_all("Locks/Acquire", 2 * cases.len());
    for entry in &mut entries {
        entry.as_object_mut().unwrap().remove("ts").unwrap();
    }
    assert!(entries[..cases.len()] == entries[cases.len()..], "the audit entries differ");

    // tonic's client would end this call by itself.
    let waiting = with("grpc-timeout", "50m", as_app(acquire(2, "job", session)));
    assert_eq!(calls.call::<()>(waiting).await.unwrap_err().code(), Code::DeadlineExceeded);
}
