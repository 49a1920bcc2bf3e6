//! A queue below a name, as etcd's clients keep it: one key per lease, `<name>/<lease in
//! hexadecimal>`, and the oldest key is first. Each waiter watches the key before its own, so one
//! departure wakes one waiter.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use bytes::Bytes;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::mvccpb::event::EventType;

use crate::guard;
use crate::numbers::Token;
use crate::primitives::{Change, Changes, Failure, Primitives};
use crate::step::{Step, txn_with_retry};

/// A waiter's position in the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuePlace {
    pub name: Bytes,
    pub key: Bytes,
    /// Creation revision of the key. The smallest one is first.
    pub create_revision: i64,
    pub value: Bytes,
    /// Created by this call. Otherwise an earlier call with the same lease created it, and may be
    /// waiting too.
    pub fresh: bool,
    /// Revision at which the position was read.
    pub revision: i64,
    /// The key directly before this one at that revision.
    predecessor: Option<Bytes>,
}

/// Result of waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waited {
    /// At this revision the key existed and was first.
    Front { revision: i64 },
    /// The key is gone: its lease ended, or a client deleted it.
    Gone,
}

/// Returns a lease's key in the queue of this name.
pub fn key(name: &[u8], lease: i64) -> Bytes {
    // Go prints a negative id with its sign.
    let sign = if lease < 0 { "-" } else { "" };
    [name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

/// Returns the key range of the queue.
pub fn keys(name: &[u8]) -> (Bytes, Bytes) {
    // `0` follows `/` in byte order.
    ([name, b"/"].concat().into(), [name, b"0"].concat().into())
}

/// Appends a key for `lease` to the queue `name`, unless that key exists already. Returns the key's
/// position.
pub async fn enqueue<P: Primitives>(
    primitives: &P,
    name: Bytes,
    lease: i64,
    value: Bytes,
) -> Result<QueuePlace, Failure> {
    let key = key(&name, lease);
    let (from, to) = keys(&name);
    let put = PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() };
    // The newest key is our own; the second newest is the one before it.
    let last_two = RangeRequest { limit: 2, ..newest_first(from.clone(), to.clone()) };
    let read_entry = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    // A creation revision of 0 means that the key does not exist.
    let txn = TxnRequest {
        compare: vec![guard::compare(&key, Token::NONE)],
        success: vec![op(Request::RequestPut(put)), op(Request::RequestRange(last_two))],
        failure: vec![op(Request::RequestRange(read_entry))],
    };

    let (response, fresh) = match primitives.txn(txn.clone()).await {
        // If the first attempt was committed, the second one finds the key, and only this call can
        // have created it.
        Err(Failure::Unknown(_)) => (primitives.txn(txn).await?, true),
        result => {
            let response = result?;
            let fresh = response.succeeded;
            (response, fresh)
        }
    };

    let revision = response.header.map_or(0, |header| header.revision);
    // Both branches end with a range whose first key is this waiter's.
    let last_range = response.responses.into_iter().rev().find_map(range_kvs);
    let mut found = last_range.unwrap_or_default().into_iter();
    let entry = found.next().ok_or_else(entry_lost_error)?;
    let predecessor = if response.succeeded {
        found.next().map(|kv| kv.key)
    } else {
        // The key existed already, so it need not be the newest one.
        let position = read_position(primitives, &name, &key, entry.create_revision).await?;
        position.ok_or_else(entry_lost_error)?.predecessor
    };

    Ok(QueuePlace {
        name,
        key,
        create_revision: entry.create_revision,
        value: entry.value,
        fresh,
        revision,
        predecessor,
    })
}

fn entry_lost_error() -> Failure {
    Failure::contended("the queue entry was deleted immediately after its creation; retry")
}

/// Waits until the waiter reaches the front of the queue or the waiter's key is deleted.
pub async fn wait<P: Primitives>(primitives: &P, waiter: &QueuePlace) -> Result<Waited, Failure> {
    let Some(mut predecessor) = waiter.predecessor.clone() else {
        return Ok(Waited::Front { revision: waiter.revision });
    };
    let mut read_revision = waiter.revision;
    let mut entry_watch = primitives.watch(waiter.key.to_vec(), Vec::new(), read_revision + 1).await?;

    loop {
        let mut predecessor_watch =
            primitives.watch(predecessor.to_vec(), Vec::new(), read_revision + 1).await?;
        // Wait until the predecessor is deleted or one of the watches fails.
        let result = loop {
            match select_biased(entry_watch.next(), predecessor_watch.next()).await {
                Selected::Entry(Ok(change)) if has_delete(&change) => return Ok(Waited::Gone),
                Selected::Predecessor(Ok(change)) if has_delete(&change) => break Ok(()),
                // A new value does not change the order.
                Selected::Entry(Ok(_)) | Selected::Predecessor(Ok(_)) => {}
                Selected::Entry(Err(failure)) | Selected::Predecessor(Err(failure)) => break Err(failure),
            }
        };
        let was_compacted = match result {
            Ok(()) => false,
            Err(Failure::Compacted { .. }) => true,
            Err(failure) => return Err(failure),
        };

        // The predecessor may have left from the middle of the queue, so look for the next one.
        let position = read_position(primitives, &waiter.name, &waiter.key, waiter.create_revision).await?;
        let Some(Position { predecessor: next_predecessor, revision }) = position else {
            return Ok(Waited::Gone);
        };
        predecessor = match next_predecessor {
            Some(key) => key,
            None => return Ok(Waited::Front { revision }),
        };

        // The compaction may have ended either watch. The predecessor's is restarted in any case.
        if was_compacted {
            entry_watch = primitives.watch(waiter.key.to_vec(), Vec::new(), revision + 1).await?;
        }
        read_revision = revision;
    }
}

/// Deletes the waiter's key if it still exists. Returns the revision.
pub async fn leave<P: Primitives>(primitives: &P, key: &Bytes, create_revision: i64) -> Result<i64, Failure> {
    let mut step = Step::default();
    step.require_created(key.clone(), create_revision);
    step.delete(key.clone());

    // The condition makes a retry safe: it cannot delete a newer key of the same lease.
    Ok(revision(&txn_with_retry(primitives, step.into_txn()).await?))
}

/// The position of a key in the queue at one revision.
struct Position {
    /// The key directly before it, unless it is first.
    predecessor: Option<Bytes>,
    revision: i64,
}

/// Returns the key's position, or `None` if the key no longer exists.
async fn read_position<P: Primitives>(
    primitives: &P,
    name: &[u8],
    key: &Bytes,
    create_revision: i64,
) -> Result<Option<Position>, Failure> {
    let (from, to) = keys(name);
    let predecessor = RangeRequest {
        limit: 1,
        max_create_revision: create_revision - 1,
        keys_only: true,
        ..newest_first(from, to)
    };
    // With a read in both branches, the transaction is linearizable whichever one runs.
    let read_entry = RangeRequest { key: key.clone(), count_only: true, ..RangeRequest::default() };
    let txn = TxnRequest {
        compare: vec![guard::compare(key, Token(create_revision))],
        success: vec![op(Request::RequestRange(predecessor))],
        failure: vec![op(Request::RequestRange(read_entry))],
    };

    let response = primitives.txn(txn).await?;
    if !response.succeeded {
        return Ok(None);
    }

    let revision = revision(&response);
    let predecessor =
        response.responses.into_iter().find_map(range_kvs).and_then(|kvs| kvs.into_iter().next());
    Ok(Some(Position { predecessor: predecessor.map(|kv| kv.key), revision }))
}

fn newest_first(key: Bytes, range_end: Bytes) -> RangeRequest {
    RangeRequest {
        key,
        range_end,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

fn has_delete(change: &Change) -> bool {
    change.events.iter().any(|event| event.r#type() == EventType::Delete)
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

pub(super) fn revision(response: &TxnResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

fn range_kvs(response: tenure_proto::etcdserverpb::ResponseOp) -> Option<Vec<KeyValue>> {
    match response.response {
        Some(Response::ResponseRange(range)) => Some(range.kvs),
        _ => None,
    }
}

enum Selected<A, B> {
    Entry(A),
    Predecessor(B),
}

/// Waits for the first of two futures to complete. If both are ready, `entry` wins.
async fn select_biased<A, B>(
    entry: impl Future<Output = A>,
    predecessor: impl Future<Output = B>,
) -> Selected<A, B> {
    let mut entry = pin!(entry);
    let mut predecessor = pin!(predecessor);
    poll_fn(|context| {
        if let Poll::Ready(output) = entry.as_mut().poll(context) {
            return Poll::Ready(Selected::Entry(output));
        }
        predecessor.as_mut().poll(context).map(Selected::Predecessor)
    })
    .await
}
