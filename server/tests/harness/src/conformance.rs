//! Conformance tests for implementations of `Primitives`: in memory, or in a member. To test one,
//! call [`check_conformance`]. The tests wait for nothing but the store.

use std::assert_matches;

use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use tenure_proto::mvccpb::event::EventType;
use tenure_recipes::{Changes, Failure, Primitives};

/// Prefix of the keys, and first id of the leases, that these tests use. Nothing else may use them.
const PREFIX: &str = "conformance/";
const LEASE: i64 = 0x0c0f_0000;

/// Runs all tests. `compact` must compact the history up to a revision.
pub async fn check_conformance<P: Primitives>(store: P, compact: impl AsyncFn(i64)) {
    txn_is_atomic(&store).await;
    several_ranges_are_read_at_one_revision(&store).await;
    deferrable_txn_commits_on_idle_store(&store).await;
    watch_delivers_whole_revisions_in_order(&store).await;
    revoke_deletes_keys_in_one_revision(&store).await;
    invalid_txn_is_rejected_without_effect(&store).await;
    compacted_revision_is_reported(&store, compact).await;
}

async fn txn_is_atomic<P: Primitives>(store: &P) {
    let first = run_txn(
        store,
        TxnRequest { success: vec![put("a", "1", 0), put("b", "1", 0)], ..TxnRequest::default() },
    )
    .await;
    let revision = revision(&first);

    let created = compare("a", CompareTarget::Create, TargetUnion::CreateRevision(revision));
    let wrong = compare("b", CompareTarget::Mod, TargetUnion::ModRevision(revision - 1));
    let txn = TxnRequest {
        compare: vec![created.clone(), wrong],
        success: vec![put("a", "2", 0)],
        failure: vec![read("a")],
    };
    let refused = run_txn(store, txn).await;
    assert!(!refused.succeeded);
    assert_eq!(values(&refused), [["1"]], "nothing was written");

    let absent = compare("missing", CompareTarget::Create, TargetUnion::CreateRevision(0));
    let less = Compare {
        result: CompareResult::Less.into(),
        ..compare("a", CompareTarget::Value, TargetUnion::Value("2".into()))
    };
    let empty = Compare {
        range_end: key("m~").into(),
        ..compare("m", CompareTarget::Create, TargetUnion::CreateRevision(0))
    };
    let txn = TxnRequest {
        compare: vec![created, absent, less, empty],
        success: vec![put("a", "2", 0), delete("b"), read("a"), read("b")],
        failure: Vec::new(),
    };
    let response = run_txn(store, txn).await;
    assert!(response.succeeded && self::revision(&response) > revision);
    assert_eq!(values(&response), [vec!["2"], vec![]], "reads see what was written before them");
}

async fn several_ranges_are_read_at_one_revision<P: Primitives>(store: &P) {
    let written = run_txn(
        store,
        TxnRequest { success: vec![put("r1", "x", 0), put("r2", "x", 0)], ..TxnRequest::default() },
    )
    .await;

    let both = TxnRequest { success: vec![read("r1"), read("r2")], ..TxnRequest::default() };
    let response = run_txn(store, both).await;
    assert_eq!(values(&response), [["x"], ["x"]]);
    assert!(revision(&response) >= revision(&written), "a read must include acknowledged writes");

    for serializable in [true, false] {
        let range = RangeRequest {
            key: key("r").into(),
            range_end: key("s").into(),
            limit: 1,
            serializable,
            ..RangeRequest::default()
        };
        let response = store.range(range).await.unwrap();
        assert!(response.more && response.kvs.len() == 1 && response.header.is_some());
    }
}

async fn deferrable_txn_commits_on_idle_store<P: Primitives>(store: &P) {
    let txn = |value| TxnRequest { success: vec![put("deferred", value, 0)], ..TxnRequest::default() };
    let first = store.txn_deferrable(txn("1")).await.unwrap();
    let second = store.txn_deferrable(txn("2")).await.unwrap();
    assert!(first.succeeded && revision(&second) > revision(&first));

    let response =
        run_txn(store, TxnRequest { success: vec![read("deferred")], ..TxnRequest::default() }).await;
    assert_eq!(values(&response), [["2"]]);
}

async fn watch_delivers_whole_revisions_in_order<P: Primitives>(store: &P) {
    let first = revision(
        &run_txn(store, TxnRequest { success: vec![put("w1", "1", 0)], ..TxnRequest::default() }).await,
    );

    // One watch starts at a past revision, the other after the next change.
    let both = TxnRequest { success: vec![put("w1", "2", 0), put("w2", "2", 0)], ..TxnRequest::default() };
    let second = revision(&run_txn(store, both).await);
    let mut range_watch = store.watch(key("w"), key("x"), first).await.unwrap();
    let mut key_watch = store.watch(key("w1"), Vec::new(), second + 1).await.unwrap();

    let unwatched = TxnRequest { success: vec![put("elsewhere", "", 0)], ..TxnRequest::default() };
    run_txn(store, unwatched).await;
    let third =
        revision(&run_txn(store, TxnRequest { success: vec![delete("w1")], ..TxnRequest::default() }).await);

    for (expected, events) in [(first, 1), (second, 2), (third, 1)] {
        let change = range_watch.next().await.unwrap();
        assert_eq!((change.revision, change.events.len()), (expected, events));
    }

    let change = key_watch.next().await.unwrap();
    assert_eq!((change.revision, change.events[0].r#type()), (third, EventType::Delete));
    let kv = change.events[0].kv.as_ref().unwrap();
    assert_eq!((&kv.key[..], kv.mod_revision), (&key("w1")[..], third));
}

async fn revoke_deletes_keys_in_one_revision<P: Primitives>(store: &P) {
    let ttl_s = store.grant(LEASE, 60).await.unwrap();
    assert!(ttl_s >= 60);
    assert_eq!(store.grant(LEASE, 60).await, Err(Failure::LeaseExists));

    let both =
        TxnRequest { success: vec![put("l1", "", LEASE), put("l2", "", LEASE)], ..TxnRequest::default() };
    let written = revision(&run_txn(store, both).await);
    assert_eq!(store.keep_alive(LEASE).await.unwrap(), Some(ttl_s));
    let ttl = store.time_to_live(LEASE).await.unwrap().unwrap();
    assert!(ttl.granted_s == ttl_s && ttl.remaining_s <= ttl_s);

    let mut changes = store.watch(key("l"), key("m"), written + 1).await.unwrap();
    assert!(store.revoke(LEASE).await.unwrap());
    assert_eq!(changes.next().await.unwrap().events.len(), 2);

    assert!(!store.revoke(LEASE).await.unwrap());
    assert_eq!(store.keep_alive(LEASE).await.unwrap(), None);
    assert_eq!(store.time_to_live(LEASE).await.unwrap(), None);
}

async fn invalid_txn_is_rejected_without_effect<P: Primitives>(store: &P) {
    let unknown = TxnRequest { success: vec![put("n", "", LEASE + 1)], ..TxnRequest::default() };
    assert_eq!(store.txn(unknown).await, Err(Failure::LeaseUnknown));

    let duplicate_key =
        TxnRequest { success: vec![put("n", "1", 0), put("n", "2", 0)], ..TxnRequest::default() };
    assert_matches!(store.txn(duplicate_key).await, Err(Failure::Invalid(_)));

    let response = run_txn(store, TxnRequest { success: vec![read("n")], ..TxnRequest::default() }).await;
    assert_eq!(values(&response), [Vec::<&str>::new()]);
}

async fn compacted_revision_is_reported<P: Primitives>(store: &P, compact: impl AsyncFn(i64)) {
    let first = revision(
        &run_txn(store, TxnRequest { success: vec![put("c", "1", 0)], ..TxnRequest::default() }).await,
    );
    let last = revision(
        &run_txn(store, TxnRequest { success: vec![put("c", "2", 0)], ..TxnRequest::default() }).await,
    );
    compact(last).await;

    let mut changes = store.watch(key("c"), Vec::new(), first).await.unwrap();
    assert_eq!(changes.next().await, Err(Failure::Compacted { at: last }));

    let range = RangeRequest { key: key("c").into(), revision: first, ..RangeRequest::default() };
    assert_eq!(store.range(range).await, Err(Failure::Compacted { at: last }));
}

async fn run_txn<P: Primitives>(store: &P, txn: TxnRequest) -> TxnResponse {
    store.txn(txn).await.unwrap()
}

fn key(name: &str) -> Vec<u8> {
    format!("{PREFIX}{name}").into_bytes()
}

fn compare(name: &str, target: CompareTarget, operand: TargetUnion) -> Compare {
    let result = CompareResult::Equal.into();
    let target = target.into();
    Compare { result, target, key: key(name).into(), target_union: Some(operand), ..Compare::default() }
}

fn put(name: &str, value: &str, lease: i64) -> RequestOp {
    let value = value.as_bytes().to_vec().into();
    let put = PutRequest { key: key(name).into(), value, lease, ..PutRequest::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

fn delete(name: &str) -> RequestOp {
    let delete = DeleteRangeRequest { key: key(name).into(), ..DeleteRangeRequest::default() };
    RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

fn read(name: &str) -> RequestOp {
    let range = RangeRequest { key: key(name).into(), ..RangeRequest::default() };
    RequestOp { request: Some(Request::RequestRange(range)) }
}

fn revision(response: &TxnResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// Returns the values found by each range request of a transaction.
fn values(response: &TxnResponse) -> Vec<Vec<&str>> {
    let ranges = response.responses.iter().filter_map(|op| match &op.response {
        Some(Response::ResponseRange(range)) => Some(range),
        _ => None,
    });
    ranges.map(|range| range.kvs.iter().map(|kv| std::str::from_utf8(&kv.value).unwrap()).collect()).collect()
}
