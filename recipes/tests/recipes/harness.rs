//! Tests of the recipes' test environment: the server in memory behaves as `Primitives` requires
//! and injects the requested faults.

use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use tenure_recipes::{Changes, Failure, Primitives};

use crate::support::{Fault, Store, Tasks, run};

fn put(key: &str, lease: i64) -> TxnRequest {
    let put = PutRequest { key: key.as_bytes().to_vec().into(), lease, ..Default::default() };
    let operation = RequestOp { request: Some(Request::RequestPut(put)) };
    TxnRequest { success: vec![operation], ..Default::default() }
}

#[test]
fn watcher_wakes_only_for_its_key() {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let client = store.clone();
    let waiter = tasks.start(async move {
        let mut changes = client.watch(b"a".to_vec(), Vec::new(), 1).await.unwrap();
        changes.next().await.unwrap().revision
    });
    assert!(tasks.settle());

    run({
        let store = store.clone();
        async move { store.txn(put("b", 0)).await.unwrap() }
    });
    tasks.settle();
    assert!(!waiter.is_done());

    run({
        let store = store.clone();
        async move { store.txn(put("a", 0)).await.unwrap() }
    });
    tasks.settle();
    assert_eq!(waiter.done(), 3);
}

#[test]
fn failed_txn_is_applied_only_if_its_response_was_lost() {
    for (fault, keys) in [(Fault::ReplyLost, 1), (Fault::RequestLost, 0), (Fault::Refused, 0)] {
        let store = Store::default();
        store.on_txn(0, fault);

        let client = store.clone();
        let failure = run(async move { client.txn(put("a", 0)).await.unwrap_err() });
        assert_eq!(matches!(failure, Failure::Unavailable(_)), fault == Fault::Refused);
        assert_eq!(store.keys(b"").len(), keys, "{fault:?}");
    }
}

#[test]
fn expired_lease_deletes_its_keys() {
    let store = Store::default();
    let client = store.clone();
    run(async move {
        assert_eq!(client.grant(7, 5).await, Ok(5));
        assert_eq!(client.grant(7, 5).await, Err(Failure::LeaseExists));
        client.txn(put("a", 7)).await.unwrap();
        assert_eq!(client.txn(put("b", 8)).await, Err(Failure::LeaseUnknown));
    });

    store.advance(4_000);
    let client = store.clone();
    assert_eq!(run(async move { client.keep_alive(7).await.unwrap() }), Some(5));
    store.advance(4_900);
    assert_eq!(store.keys(b"").len(), 1);

    store.advance(1_000);
    assert_eq!(store.keys(b"").len(), 0);
    let client = store.clone();
    assert_eq!(run(async move { client.keep_alive(7).await.unwrap() }), None);
}

#[test]
fn lease_can_expire_just_before_or_after_txn() {
    for (fault, keys) in [(Fault::Expires(7), 0), (Fault::ExpiresAfter(7), 0)] {
        let store = Store::default();
        let client = store.clone();
        store.on_txn(0, fault);

        let response = run(async move {
            client.grant(7, 5).await.unwrap();
            client.txn(put("a", 7)).await
        });

        assert_eq!(response.is_ok(), matches!(fault, Fault::ExpiresAfter(_)));
        assert_eq!(store.keys(b"").len(), keys);
    }
}

#[test]
fn compacted_watch_reports_compaction_revision() {
    let store = Store::default();
    let client = store.clone();
    let failure = run(async move {
        for key in ["a", "a", "a", "a"] {
            client.txn(put(key, 0)).await.unwrap();
        }
        client.with(|solo| {
            solo.compact(&tenure_proto::etcdserverpb::CompactionRequest { revision: 4, physical: false })
                .unwrap()
        });
        client.watch(b"a".to_vec(), Vec::new(), 2).await.unwrap().next().await.unwrap_err()
    });

    assert_eq!(failure, Failure::Compacted { at: 4 });
}

#[test]
fn in_memory_store_passes_conformance_suite() {
    let store = Store::default();
    run(async move {
        let compacted = store.clone();
        tenure_harness::conformance::check_conformance(store, async |revision| compacted.compact(revision))
            .await;
    });
}
