//! A transaction may not put a key twice, or put and delete it. The fast check must decide like
//! etcd's simple one, which compares each pair.

use bytes::Bytes;
use proptest::prelude::*;
use tenure_harness::commands;
use tenure_proto::etcdserverpb::RequestOp;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_state::{Refusal, check};

/// The keys that a branch puts, and the ranges that it deletes.
type Writes = (Vec<Bytes>, Vec<(Bytes, Bytes)>);

fn covered(deletes: &[(Bytes, Bytes)], key: &Bytes) -> bool {
    // Plain byte order: an end of "\0" has no special meaning here and is below every key.
    deletes.iter().any(|(start, end)| if end.is_empty() { key == start } else { start <= key && key < end })
}

fn writes(branch: &[RequestOp]) -> Result<Writes, Refusal> {
    let requests = || branch.iter().filter_map(|op| op.request.as_ref());
    let (mut puts, mut deletes): Writes = Default::default();
    for request in requests() {
        if let Request::RequestDeleteRange(delete) = request {
            deletes.push((delete.key.clone(), delete.range_end.clone()));
        }
    }

    for request in requests() {
        let Request::RequestTxn(nested) = request else { continue };
        let success = writes(&nested.success)?;
        let failure = writes(&nested.failure)?;
        let alternatives = [&success.0[..], &failure.0[..]].concat();
        if alternatives.iter().any(|key| puts.contains(key) || covered(&deletes, key)) {
            return Err(Refusal::DuplicateKey);
        }
        puts.extend(alternatives);
        deletes.extend(success.1);
        deletes.extend(failure.1);
    }

    for request in requests() {
        let Request::RequestPut(put) = request else { continue };
        if puts.contains(&put.key) || covered(&deletes, &put.key) {
            return Err(Refusal::DuplicateKey);
        }
        puts.push(put.key.clone());
    }
    Ok((puts, deletes))
}

proptest! {
    #[test]
    fn duplicate_key_check_matches_pairwise_check(txn in commands::writing_txns()) {
        let expected = writes(&txn.success).and_then(|_| writes(&txn.failure)).map(|_| ());
        prop_assert_eq!(check::txn(&txn, 128), expected);
    }
}
