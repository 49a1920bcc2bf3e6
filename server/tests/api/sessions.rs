//! Tests sessions, guards and the reserved keys on a real server. The recipe's own tests run in
//! memory. No client can write keys that belong to the server.

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::tenure_v1::elections_client::ElectionsClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_harness::{Cluster, Server};
use tenure_proto::etcdserverpb::request_op::Request as Operation;
use tenure_proto::etcdserverpb::response_op::Response as Outcome;
use tenure_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    StatusRequest, TxnRequest,
};
use tenure_proto::tenure::v1::{election_term::End, ended::How, *};
use tenure_recipes::{Token, guard};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

const TIMEOUT: std::time::Duration = std::time::Duration::from_mins(1);
const HOLDER_KEY: &str = "holder";
/// Acquisition ids. A renewal can report a revocation only if the acquisition has one.
const UNTRACKED: i64 = 0;
const TRACKED: i64 = 1;

struct Client {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    sessions: SessionsClient<Channel>,
}

impl Client {
    async fn connect(server: &Server) -> Client {
        let channel = Channel::from_shared(server.endpoint()).unwrap().connect().await.unwrap();
        Client {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            sessions: SessionsClient::new(channel),
        }
    }

    async fn open(&mut self, client_key: &str) -> Session {
        let request = OpenSessionRequest {
            ttl: 60,
            labels: [("host".to_owned(), "batch-3".to_owned())].into(),
            client_key: client_key.to_owned(),
        };
        self.sessions.open(request).await.unwrap().into_inner().session.unwrap()
    }

    async fn beat(&mut self, sessions: Vec<i64>) -> Vec<Beat> {
        self.sessions.beat(BeatRequest { sessions, ..Default::default() }).await.unwrap().into_inner().beats
    }

    async fn get(&mut self, session: i64) -> GetSessionResponse {
        self.sessions.get(GetSessionRequest { session }).await.unwrap().into_inner()
    }

    /// Puts a key and returns the new revision.
    async fn put(&mut self, key: &'static str, lease: i64) -> i64 {
        let request = PutRequest { key: key.into(), lease, ..PutRequest::default() };
        self.kv.put(request).await.unwrap().into_inner().header.unwrap().revision
    }

    async fn keys(&mut self, key: &'static str, range_end: &'static str) -> Vec<String> {
        let request =
            RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() };
        let kvs = self.kv.range(request).await.unwrap().into_inner().kvs;
        kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
    }
}

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() }
}

fn delete(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: true }
}

fn op(operation: Operation) -> RequestOp {
    RequestOp { request: Some(operation) }
}

/// Adds `tenure-guard` metadata to a request.
fn guarded<T>(message: T, guards: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().append("tenure-guard", guards.parse().unwrap());
    request
}

#[track_caller]
fn code_and_reason(status: &Status) -> (Code, String) {
    let details = status.get_error_details();
    (status.code(), details.error_info().unwrap_or_else(|| panic!("{status:?}")).reason.clone())
}

#[tokio::test]
async fn session_can_be_opened_inspected_renewed_and_closed() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;

    let session = client.open("key").await;
    assert_eq!((session.ttl, &*session.labels["host"]), (60, "batch-3"));
    assert_eq!(client.open("key").await, session);
    let unkeyed = client.open("").await.id;
    client.put("mine", session.id).await;

    let found = client.get(session.id).await;
    assert_eq!(found.session.as_ref(), Some(&session));
    assert!((1..=60).contains(&found.remaining));
    assert_eq!(found.belongings.iter().map(|item| &item.key[..]).collect::<Vec<_>>(), [b"mine"]);

    let list = client.sessions.list(ListSessionsRequest { limit: 1, after: 0 }).await.unwrap().into_inner();
    let first = list.sessions[0].id;
    assert_eq!((list.sessions.len(), list.next), (1, first));
    let rest =
        client.sessions.list(ListSessionsRequest { limit: 0, after: first }).await.unwrap().into_inner();
    assert_eq!(rest.sessions.len() + 1, 2);
    assert!([session.id, unkeyed].contains(&first) && [session.id, unkeyed].contains(&rest.sessions[0].id));

    let beats = client.beat(vec![session.id, 5, unkeyed]).await;
    assert_eq!(
        beats.iter().map(|beat| (beat.session, beat.ttl)).collect::<Vec<_>>(),
        [(session.id, 60), (5, 0), (unkeyed, 60)]
    );

    let close = CloseSessionRequest { session: session.id };
    assert!(client.sessions.close(close).await.unwrap().into_inner().closed);
    assert!(!client.sessions.close(close).await.unwrap().into_inner().closed);
    assert!(client.keys("mine", "").await.is_empty());
    let closed = client.get(session.id).await;
    assert_eq!((closed.session, closed.ended.unwrap().how()), (None, How::Closed));
}

#[tokio::test]
async fn closing_a_session_usually_takes_two_log_entries() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let mut maintenance = MaintenanceClient::connect(server.endpoint()).await.unwrap();
    let mut log_index = async || maintenance.status(StatusRequest {}).await.unwrap().into_inner().raft_index;

    let mut entries = Vec::new();
    for _ in 0..21 {
        let session = client.open("").await.id;
        let before = log_index().await;
        client.sessions.close(CloseSessionRequest { session }).await.unwrap();
        entries.push(log_index().await - before);
    }

    // Some calls grant the shared lease, or coincide with the server's own writes.
    entries.sort_unstable();
    assert_eq!(entries[entries.len() / 2], 2, "{entries:?}");
}

#[tokio::test]
async fn renewal_of_ended_session_reports_the_reason() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let killed = client.open("").await.id;
    let revoked = client.open("").await.id;

    let kill = KillSessionRequest {
        session: killed,
        reason: "host is dead".into(),
        by: "ops".into(),
        ..KillSessionRequest::default()
    };
    assert!(client.sessions.kill(kill).await.unwrap().into_inner().killed);
    client.lease.lease_revoke(LeaseRevokeRequest { id: revoked }).await.unwrap();

    let beats = client.beat(vec![killed, revoked]).await;
    let first = beats[0].ended.clone().unwrap();
    let second = beats[1].ended.clone().unwrap();
    assert_eq!(
        (beats[0].ttl, first.how(), &*first.reason, &*first.by),
        (0, How::Killed, "host is dead", "ops")
    );
    assert_eq!((beats[1].ttl, second.how()), (0, How::Killed));
}

#[tokio::test]
async fn kill_spares_a_session_that_holds_more_than_its_condition_names() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let mut locks = LocksClient::connect(server.endpoint()).await.unwrap();
    let session = client.open("").await.id;
    let acquire = AcquireLockRequest {
        locks: vec![LockSpec { name: "jobs".into(), ..LockSpec::default() }],
        session_id: session,
        owner_id: "cron".into(),
        ..AcquireLockRequest::default()
    };
    locks.acquire(acquire).await.unwrap();

    let seen = |locks: &[&str], elections: &[&str]| {
        let owned = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        let condition = kill_session_request::Condition { locks: owned(locks), elections: owned(elections) };
        KillSessionRequest { session, condition: Some(condition), ..KillSessionRequest::default() }
    };
    let refused = client.sessions.kill(seen(&[], &["jobs"])).await.unwrap().into_inner();
    assert_eq!((refused.killed, refused.changed), (false, true));
    assert!(client.get(session).await.session.is_some());

    let killed = client.sessions.kill(seen(&["jobs", "released"], &[])).await.unwrap().into_inner();
    assert_eq!((killed.killed, killed.changed), (true, false));
}

/// Tests all effects of killing a session. A client that follows the lock learns why the holder
/// lost it, the holder's guarded writes are refused from then on, and the next waiter gets the lock
/// although it has no call open.
#[tokio::test]
async fn killing_session_notifies_holder_and_grants_next_waiter() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let mut locks = LocksClient::connect(server.endpoint()).await.unwrap();
    let holder = client.open("").await.id;
    let waiter = client.open("").await.id;
    let acquire = |session_id| AcquireLockRequest {
        locks: vec![LockSpec { name: "jobs".into(), ..LockSpec::default() }],
        session_id,
        owner_id: "cron".into(),
        wait_ms: Some(1),
        keep_place: true,
        ..AcquireLockRequest::default()
    };

    let granted = locks.acquire(acquire(holder)).await.unwrap().into_inner();
    let guard = granted.grants[0].guard.clone().unwrap().text;
    let queued = locks.acquire(acquire(waiter)).await.unwrap().into_inner();
    assert_eq!(queued.outcome(), acquire_lock_response::Outcome::Queued);
    let follow = FollowLockRequest { name: "jobs".into(), session_id: holder, owner_id: "cron".into() };
    let mut events = locks.follow(follow).await.unwrap().into_inner();
    client.kv.put(guarded(put("work"), &guard)).await.unwrap();

    let kill = KillSessionRequest {
        session: holder,
        reason: "host is dead".into(),
        by: "ops".into(),
        ..KillSessionRequest::default()
    };
    assert!(client.sessions.kill(kill).await.unwrap().into_inner().killed);

    let ended = loop {
        let event = tokio::time::timeout(TIMEOUT, events.message()).await.unwrap().unwrap().unwrap();
        if let Some(lock_event::Event::Ended(ended)) = event.event {
            break ended;
        }
    };
    assert_eq!((ended.how(), &*ended.reason, &*ended.by), (lock_event::End::Killed, "host is dead", "ops"));
    let error = client.kv.put(guarded(put("work"), &guard)).await.unwrap_err();
    assert_eq!(code_and_reason(&error), (Code::FailedPrecondition, "STALE_TOKEN".into()));

    let release = ReleaseLockRequest { name: "jobs".into(), token: ended.token, ..Default::default() };
    locks.release(release).await.unwrap();

    // Reads the keys directly, because a call to the lock service could itself trigger the grant.
    let waiter_key = format!("/_tenure/lock/jobs/holder/{waiter:016x}/cron");
    let range = RangeRequest { key: waiter_key.clone().into(), ..RangeRequest::default() };
    let token = tokio::time::timeout(TIMEOUT, async {
        loop {
            let found = client.kv.range(range.clone()).await.unwrap().into_inner().kvs;
            if let Some(kv) = found.first() {
                return kv.create_revision;
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    });
    let token = token.await.expect("the waiter was not granted the lock");
    client.kv.put(guarded(put("work"), &guard::text(waiter_key.as_bytes(), Token(token)))).await.unwrap();
}

/// The successor's term must start in the revision that ends the old one. Otherwise there would be
/// a moment without a leader, although the old one closed its session in an orderly way.
#[tokio::test]
async fn closing_leader_session_hands_over_in_the_same_revision() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let channel = Channel::from_shared(server.endpoint()).unwrap().connect().await.unwrap();
    let mut elections = ElectionsClient::new(channel);

    let mut sessions = Vec::new();
    for candidate in ["n1", "n2"] {
        sessions.push(client.open("").await.id);
        let request = CampaignRequest {
            name: "db/main".into(),
            session_id: sessions[sessions.len() - 1],
            candidate_id: candidate.into(),
            ..CampaignRequest::default()
        };
        elections.stand(request).await.unwrap();
    }
    let held = client.get(sessions[0]).await.belongings;
    assert!(held.iter().any(|item| (&*item.kind, &*item.name) == ("election", "db/main")), "{held:?}");

    let close = CloseSessionRequest { session: sessions[0] };
    assert!(client.sessions.close(close).await.unwrap().into_inner().closed);

    let history = ElectionHistoryRequest { name: "db/main".into(), before_epoch: 0, limit: 10 };
    let terms = elections.history(history).await.unwrap().into_inner().terms;
    let second = &terms[0];
    let first = &terms[1];
    assert_eq!((first.epoch, first.end()), (1, End::Closed));
    assert_eq!((second.epoch, second.token), (2, first.end_revision));
    assert_eq!(second.leader.as_ref().unwrap().id, "n2");
}

/// Any member serves a session, and a heartbeat stream answers each message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_is_served_by_every_member() {
    let cluster = Cluster::start(3);
    let mut clients = Vec::new();
    for server in &cluster.members {
        clients.push(Client::connect(server).await);
    }
    let session = clients[0].open("key").await;
    assert_eq!(clients[1].open("key").await, session);

    let (sender, receiver) = tokio::sync::mpsc::channel(4);
    let beats = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut responses = clients[2].sessions.keep_alive(beats).await.unwrap().into_inner();
    for _ in 0..3 {
        sender.send(BeatRequest { sessions: vec![session.id], ..Default::default() }).await.unwrap();
        let response = tokio::time::timeout(TIMEOUT, responses.message()).await.unwrap().unwrap().unwrap();
        assert_eq!((response.beats[0].session, response.beats[0].ttl), (session.id, 60));
    }

    let close = CloseSessionRequest { session: session.id };
    assert!(clients[1].sessions.close(close).await.unwrap().into_inner().closed);
    sender.send(BeatRequest { sessions: vec![session.id], ..Default::default() }).await.unwrap();
    let response = tokio::time::timeout(TIMEOUT, responses.message()).await.unwrap().unwrap().unwrap();
    assert_eq!((response.beats[0].ttl, response.beats[0].ended.as_ref().unwrap().how()), (0, How::Closed));

    drop(sender);
    assert!(tokio::time::timeout(TIMEOUT, responses.message()).await.unwrap().unwrap().is_none());
}

#[tokio::test]
async fn invalid_session_requests_fail_with_a_reason() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;

    let open = OpenSessionRequest { ttl: 0, ..OpenSessionRequest::default() };
    let error = client.sessions.open(open).await.unwrap_err();
    assert_eq!(code_and_reason(&error), (Code::InvalidArgument, "TTL_OUT_OF_RANGE".into()));

    let error = client
        .sessions
        .beat(BeatRequest { sessions: vec![1; 10_001], ..Default::default() })
        .await
        .unwrap_err();
    assert_eq!(code_and_reason(&error), (Code::InvalidArgument, "INVALID".into()));
}

#[tokio::test]
async fn stale_guard_rejects_the_whole_request() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let token = client.put("holder", 0).await;
    let valid = guard::text(b"holder", Token(token));
    let stale = guard::text(b"holder", Token(token - 1));
    let stale_token = (Code::FailedPrecondition, "STALE_TOKEN".to_owned());

    client.kv.put(guarded(put("a"), &valid)).await.unwrap();
    for guards in [stale.clone(), format!("{valid},{stale}"), guard::text(b"nobody", Token(5))] {
        let error = client.kv.put(guarded(put("b"), &guards)).await.unwrap_err();
        assert_eq!(code_and_reason(&error), stale_token, "{guards}");
    }

    let mut twice = guarded(put("b"), &valid);
    twice.metadata_mut().append("tenure-guard", stale.parse().unwrap());
    assert_eq!(code_and_reason(&client.kv.put(twice).await.unwrap_err()), stale_token);
    let error = client.kv.delete_range(guarded(delete("a", ""), &stale)).await.unwrap_err();
    assert_eq!(code_and_reason(&error), stale_token);

    // The comparison fails, but the stale guard must also prevent the `failure` branch.
    let txn = TxnRequest {
        compare: vec![guard::compare(b"a", Token(1))],
        success: Vec::new(),
        failure: vec![op(Operation::RequestPut(put("b")))],
    };
    let error = client.kv.txn(guarded(txn.clone(), &stale)).await.unwrap_err();
    assert_eq!(code_and_reason(&error), stale_token);

    let read_only = TxnRequest {
        success: vec![op(Operation::RequestRange(RangeRequest { key: "a".into(), ..Default::default() }))],
        ..TxnRequest::default()
    };
    assert_eq!(code_and_reason(&client.kv.txn(guarded(read_only, &stale)).await.unwrap_err()), stale_token);

    assert_eq!(client.keys("a", "c").await, ["a"], "no rejected request took effect");
    client.kv.txn(guarded(txn, &valid)).await.unwrap();
    assert_eq!(client.keys("a", "c").await, ["a", "b"]);

    let error = client.kv.put(guarded(put("c"), "nonsense")).await.unwrap_err();
    assert_eq!(code_and_reason(&error), (Code::InvalidArgument, "INVALID".into()));
}

#[tokio::test]
async fn reserved_keys_are_read_only_for_clients() {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let session = client.open("key").await;
    let reserved_keys = client.keys("/_tenure/", "/_tenure0").await;
    assert_eq!(reserved_keys.len(), 2, "{reserved_keys:?}");
    let reserved = (Code::PermissionDenied, "RESERVED".to_owned());

    let error = client.kv.put(put("/_tenure/session/x")).await.unwrap_err();
    assert_eq!(code_and_reason(&error), reserved);
    assert!(error.message().contains("server's own services"), "{error}");
    for (key, range_end) in
        [("/_tenure/opened/key", ""), ("/_tenure/", "/_tenure0"), ("/_tenure/a", "/_tenure/z")]
    {
        let error = client.kv.delete_range(delete(key, range_end)).await.unwrap_err();
        assert_eq!(code_and_reason(&error), reserved);
    }

    let nested =
        TxnRequest { failure: vec![op(Operation::RequestPut(put("/_tenure/x")))], ..Default::default() };
    let txn = TxnRequest { success: vec![op(Operation::RequestTxn(nested))], ..Default::default() };
    assert_eq!(code_and_reason(&client.kv.txn(txn).await.unwrap_err()), reserved);

    // Deleting a whole range skips the reserved keys, and the response counts only the client's
    // own.
    for key in ["/", "/_tenure", "/_tenure0", "z"] {
        client.put(key, 0).await;
    }
    let deleted = client.kv.delete_range(delete("/", "0")).await.unwrap().into_inner();
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (3, 3));

    client.put("a", 0).await;
    let txn = TxnRequest {
        success: vec![op(Operation::RequestDeleteRange(delete("\0", "\0")))],
        ..Default::default()
    };
    let response = client.kv.txn(txn).await.unwrap().into_inner();
    match response.responses[0].response.as_ref().unwrap() {
        Outcome::ResponseDeleteRange(deleted) => {
            assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (2, 2))
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(client.keys("\0", "\0").await, reserved_keys);
    assert_eq!(client.beat(vec![session.id]).await[0].ttl, 60);

    // Any client may revoke a lease, which also deletes its reserved keys.
    client.lease.lease_revoke(LeaseRevokeRequest { id: session.id }).await.unwrap();
    let ended = format!("/_tenure/ended/{:016x}", session.id);
    assert_eq!(client.keys("\0", "\0").await, [ended]);
}

/// Breaks the lock of a new session, and checks that the next renewal ends the session. `renew` gets
/// the session's id, and returns whether the session is alive.
async fn assert_break_ends_session(acquisition_id: i64, renew: impl AsyncFn(&mut Client, i64) -> bool) {
    let server = Server::start();
    let mut client = Client::connect(&server).await;
    let mut locks = LocksClient::connect(server.endpoint()).await.unwrap();
    let session_id = client.open(HOLDER_KEY).await.id;
    let acquire = AcquireLockRequest {
        locks: vec![LockSpec { name: "lock".into(), ..LockSpec::default() }],
        session_id,
        owner_id: "o".into(),
        acquisition_id,
        ..Default::default()
    };
    let token = locks.acquire(acquire).await.unwrap().into_inner().grants[0].token;
    assert!(renew(&mut client, session_id).await);

    locks.r#break(BreakLockRequest { name: "lock".into(), token, ..Default::default() }).await.unwrap();
    assert!(!renew(&mut client, session_id).await);

    let follow = FollowSessionRequest { session: session_id };
    let mut reports = client.sessions.follow(follow).await.unwrap().into_inner();
    let ended = async {
        loop {
            if let Some(ended) = reports.message().await.unwrap().unwrap().ended {
                return ended;
            }
        }
    };
    assert_eq!(tokio::time::timeout(TIMEOUT, ended).await.unwrap().how(), How::Killed);
}

#[tokio::test]
async fn beat_without_a_report_ends_a_session_whose_lock_was_broken() {
    let beat = async |client: &mut Client, session| client.beat(vec![session]).await[0].ttl > 0;
    assert_break_ends_session(UNTRACKED, beat).await;
    assert_break_ends_session(TRACKED, beat).await;
}

#[tokio::test]
async fn beat_with_a_report_ends_a_session_whose_untracked_lock_was_broken() {
    assert_break_ends_session(UNTRACKED, async |client, session| {
        let request = BeatRequest { sessions: vec![session], report: true, known_revision: 0 };
        client.sessions.beat(request).await.unwrap().into_inner().beats[0].ttl > 0
    })
    .await;
}

#[tokio::test]
async fn keep_alive_ends_a_session_whose_lock_was_broken() {
    assert_break_ends_session(TRACKED, async |client, id| {
        let request = futures::stream::iter([LeaseKeepAliveRequest { id }]);
        let mut responses = client.lease.lease_keep_alive(request).await.unwrap().into_inner();
        responses.message().await.unwrap().unwrap().ttl > 0
    })
    .await;
}

#[tokio::test]
async fn repeated_open_ends_a_session_whose_lock_was_broken() {
    assert_break_ends_session(TRACKED, async |client, _| {
        let request = OpenSessionRequest { ttl: 60, client_key: HOLDER_KEY.into(), ..Default::default() };
        let opened = client.sessions.open(request).await;
        opened.inspect_err(|error| assert_eq!(code_and_reason(error).1, "SESSION_GONE")).is_ok()
    })
    .await;
}
