//! Sessions: a client key opens only one session, whatever gets lost; a renewal depends only on the
//! lease; and a client that sees a session's keys disappear can find out who ended it.

use std::collections::BTreeMap;

use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use tenure_proto::tenure::v1::{Ended, ended::How};
use tenure_recipes::session::{self, OpenRequest, Opened};
use tenure_recipes::{Changes, Error, Primitives, ROOT, Reason, SessionId};

use crate::support::{Fault, Store, Tasks, run};

fn open_request(client_key: &str) -> OpenRequest {
    let labels = BTreeMap::from([("host".to_owned(), "batch-3".to_owned())]);
    OpenRequest { ttl_s: 10, labels, client_key: client_key.to_owned(), unix_ms: 5 }
}

fn open(store: &Store, lease_id: i64, client_key: &str) -> Result<Opened, Error> {
    let store = store.clone();
    let request = open_request(client_key);
    run(async move { session::open(&store, lease_id, &request).await })
}

/// Attaches a key to a session, as a lock does.
fn attach_key(store: &Store, key: &'static str, lease: i64) {
    let put = PutRequest { key: key.into(), lease, ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    let store = store.clone();
    run(async move { store.txn(TxnRequest { success, ..TxnRequest::default() }).await }).unwrap();
}

fn lease_count(store: &Store) -> usize {
    store.with(|solo| solo.machine().leases().len())
}

fn refusal_reason(error: Error) -> Reason {
    match error {
        Error::Refused(refusal) => refusal.reason,
        Error::Failed(failure) => panic!("{failure}"),
    }
}

#[test]
fn open_with_same_client_key_returns_same_session() {
    let store = Store::default();
    let first = open(&store, 11, "key").unwrap();
    assert_eq!((first.session.id, first.existed), (11, false));

    let txns = store.calls().txns;
    let second = open(&store, 12, "key").unwrap();
    assert_eq!((&second.session, second.existed), (&first.session, true));
    assert_eq!(store.calls().txns, txns, "a retry does not wait for the disks again");

    // A member that is behind finds the session with its write.
    store.fall_behind(first.revision - 1);
    let third = open(&store, 12, "key").unwrap();
    assert_eq!((third.session, third.existed), (first.session, true));
    assert_eq!(lease_count(&store), 1, "the retry leaked a lease");

    // An open without a client key, or with another one, creates a new session.
    assert_eq!(open(&store, 13, "").unwrap().session.id, 13);
    assert_eq!(open(&store, 14, "").unwrap().session.id, 14);
    assert_eq!(open(&store, 15, "other").unwrap().session.id, 15);
}

#[test]
fn lost_response_opens_no_second_session() {
    for fault in [Fault::ReplyLost, Fault::RequestLost] {
        for key in ["key", ""] {
            let store = Store::default();
            store.on_txn(0, fault);
            assert_eq!(open(&store, 11, key).unwrap().session.id, 11, "{fault:?}");
            assert_eq!(lease_count(&store), 1);
        }
    }
}

/// The first session ends between the moments when the repeated call finds it and renews it.
#[test]
fn client_key_of_expired_session_opens_new_session() {
    let store = Store::default();
    let first = open(&store, 11, "key").unwrap();

    store.fall_behind(first.revision - 1);
    store.on_txn(0, Fault::ExpiresAfter(11));
    let second = open(&store, 12, "key").unwrap();
    assert_eq!((second.session.id, second.existed), (12, false));

    store.expire(12);
    assert_eq!(open(&store, 13, "key").unwrap().session.id, 13);
}

#[test]
fn invalid_open_requests_are_rejected() {
    let store = Store::default();
    let reject_reason = |request: OpenRequest| {
        let store = store.clone();
        refusal_reason(run(async move { session::open(&store, 7, &request).await }).unwrap_err())
    };

    assert_eq!(reject_reason(OpenRequest { ttl_s: 0, ..open_request("") }), Reason::TtlOutOfRange);
    assert_eq!(reject_reason(OpenRequest { ttl_s: 86_401, ..open_request("") }), Reason::TtlOutOfRange);
    assert_eq!(reject_reason(open_request(&"k".repeat(129))), Reason::IdInvalid);
    let labels = (0..33).map(|label| (label.to_string(), String::new())).collect();
    assert_eq!(reject_reason(OpenRequest { labels, ..open_request("") }), Reason::LabelsInvalid);
    assert_eq!(lease_count(&store), 0);
}

#[test]
fn renewal_succeeds_after_lost_responses() {
    let store = Store::default();
    let session = open(&store, 11, "").unwrap().session;

    for _ in 0..5 {
        store.advance(9_000);
        let client = store.clone();
        // The response to every second renewal is ignored, as if it were lost.
        let (_lost, ttl) = run(async move { (client.keep_alive(11).await, client.keep_alive(11).await) });
        assert_eq!(ttl, Ok(Some(session.ttl)));
    }

    store.advance(12_000);
    let client = store.clone();
    assert_eq!(run(async move { client.keep_alive(11).await }), Ok(None));
}

#[test]
fn kill_reason_is_readable_when_keys_are_deleted() {
    for fault in [None, Some(Fault::ReplyLost), Some(Fault::RequestLost)] {
        let store = Store::default();
        open(&store, 11, "").unwrap();
        attach_key(&store, "/_tenure/lock/a/h", 11);

        let mut tasks = Tasks::default();
        let observer = {
            let store = store.clone();
            let from = store.revision() + 1;
            tasks.start(async move {
                let mut changes = store.watch(b"/_tenure/lock/a/h".to_vec(), Vec::new(), from).await.unwrap();
                changes.next().await.unwrap();
                session::ended(&store, SessionId(11)).await.unwrap().unwrap()
            })
        };
        tasks.settle();

        if let Some(fault) = fault {
            store.on_txn(0, fault);
        }
        let client = store.clone();
        let record =
            Ended { session: 11, reason: "host is dead".into(), by: "ops".into(), ..Ended::default() };
        let killed = run(async move { tenure_recipes::acquisitions::kill(&client, 99, &record).await });
        assert_eq!(killed, Ok(true));

        tasks.settle();
        let ended = observer.done();
        assert_eq!((ended.how(), &*ended.reason, &*ended.by), (How::Killed, "host is dead", "ops"));
    }
}

#[test]
fn session_keeps_first_end_reason_until_record_expires() {
    let store = Store::default();
    open(&store, 11, "").unwrap();

    let client = store.clone();
    let (closed, killed) = run(async move {
        let closed = session::close(&client, 98, SessionId(11), 7).await;
        let record = Ended { session: 11, reason: "too late".into(), ..Ended::default() };
        (closed, tenure_recipes::acquisitions::kill(&client, 99, &record).await)
    });
    assert_eq!((closed, killed), (Ok(true), Ok(false)));

    let end_reason = |store: &Store| {
        let store = store.clone();
        run(async move { session::ended(&store, SessionId(11)).await }).unwrap().map(|ended| ended.how())
    };
    assert_eq!(end_reason(&store), Some(How::Closed));

    store.advance(session::ENDED_TTL_S as u64 * 1_000 + 1_000);
    assert_eq!(end_reason(&store), None);
    assert_eq!((lease_count(&store), store.keys(b"").len()), (0, 0), "leases or keys were leaked");
}

#[test]
fn sessions_are_listed_in_pages() {
    let store = Store::default();
    for id in [3, 1, 2, -1, 0x1_0000_0000] {
        open(&store, id, "").unwrap();
    }
    let page = |after, limit| {
        let store = store.clone();
        let (sessions, next, _) =
            run(async move { session::list(&store, SessionId(after), limit).await }).unwrap();
        (sessions.iter().map(|session| session.id).collect::<Vec<_>>(), next.0)
    };

    assert_eq!(page(0, 2), (vec![1, 2], 2));
    assert_eq!(page(2, 2), (vec![3, 0x1_0000_0000], 0x1_0000_0000));
    assert_eq!(page(0x1_0000_0000, 2), (vec![-1], 0));
    assert_eq!(page(0, 1_000).0.len(), 5);
}

#[test]
fn session_resource_is_parsed_from_key() {
    let resource = session::belonging(ROOT.key(&["lock", "jobs/nightly", "h", "1"]).into()).unwrap();
    assert_eq!((&*resource.kind, &*resource.name), ("lock", "jobs/nightly"));
    assert_eq!(resource.role, ["h", "1"]);
    assert_eq!(session::belonging(ROOT.key(&["session", SessionId(7).segment().as_str()]).into()), None);
    assert_eq!(session::belonging("elsewhere".into()).unwrap().kind, "");
    assert_eq!(SessionId::from_segment(SessionId(-7).segment().as_str()), Some(SessionId(-7)));
}
