//! Properties of transactions, and the execution of read-only ones. [`crate::Execution`] applies
//! the others.

use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response as OpResponse;
use tenure_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest,
    TxnResponse,
};

use crate::compare::Comparison;
use crate::effort::Effort;
use crate::machine::Machine;
use crate::outcome::Refusal;
use crate::records::{Fatal, Records};
use crate::revision::{RecordId, Revision};
use crate::scan::{self, Scan};

/// Returns whether a transaction changes nothing and so needs no log entry. As in etcd, a nested
/// transaction always counts as a write.
pub fn is_read_only(txn: &TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Calls `visit` with each put of a transaction, in all its branches.
pub fn for_each_put(txn: &TxnRequest, visit: &mut impl FnMut(&PutRequest)) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) => visit(put),
            Some(Request::RequestTxn(nested)) => for_each_put(nested, visit),
            _ => {}
        }
    }
}

/// Returns whether a read-only transaction may be served from local state. Unlike in etcd, a
/// transaction with only compares is linearizable, because clients may use it to check that they
/// still hold a lock.
pub fn is_serializable(txn: &TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

/// Runs a transaction for which [`is_read_only`] is true. The inner error refuses the request;
/// the outer one means that the store cannot be read.
pub fn read(
    machine: &Machine,
    txn: &TxnRequest,
    records: &dyn Records,
) -> Result<Result<TxnResponse, Refusal>, Fatal> {
    let revision = machine.revision();
    let mut effort = Effort::UNLIMITED;
    let holds = Comparison::at(revision).step(&txn.compare, machine.index(), records, &mut effort)?;
    let succeeded = holds == Some(true);

    let scans = match scans(machine, txn, succeeded, revision) {
        Ok(scans) => scans,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let ranges = scans.into_iter().map(|scan| scan.complete(machine.index(), records));
    Ok(Ok(response(succeeded, ranges.collect::<Result<_, _>>()?, revision)))
}

/// Starts the reads of a read-only transaction whose compares were evaluated at `revision`.
pub fn scans(
    machine: &Machine,
    txn: &TxnRequest,
    succeeded: bool,
    revision: Revision,
) -> Result<Vec<Scan>, Refusal> {
    debug_assert!(is_read_only(txn));
    let branch = if succeeded { &txn.success } else { &txn.failure };
    let mut scans = Vec::with_capacity(branch.len());

    for op in branch {
        let Some(Request::RequestRange(range)) = &op.request else { return Err(Refusal::KeyNotFound) };
        // `check_revision` uses the current revision, which may be later than `revision`.
        if range.revision > revision.0 {
            return Err(Refusal::FutureRevision);
        }
        scan::check_revision(range, machine)?;
        scans.push(Scan::until(range.clone(), RecordId::first_of(revision.next()), machine));
    }
    Ok(scans)
}

/// Returns the response to a read-only transaction. The caller fills in its header.
pub fn response(succeeded: bool, ranges: Vec<RangeResponse>, revision: Revision) -> TxnResponse {
    let header = Some(ResponseHeader { revision: revision.0, ..Default::default() });
    let op =
        |range| ResponseOp { response: Some(OpResponse::ResponseRange(RangeResponse { header, ..range })) };
    TxnResponse { header: None, succeeded, responses: ranges.into_iter().map(op).collect() }
}

/// Returns the read that yields a deletion's previous values.
pub fn deleted_range(delete: &DeleteRangeRequest) -> RangeRequest {
    RangeRequest { key: delete.key.clone(), range_end: delete.range_end.clone(), ..RangeRequest::default() }
}
