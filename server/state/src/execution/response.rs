//! Builds a command's response from those of its actions, and completes it with deferred reads.

use smallvec::SmallVec;
use tenure_proto::etcdserverpb::response_op::Response as OpResponse;
use tenure_proto::etcdserverpb::{RangeResponse, ResponseHeader, ResponseOp, TxnResponse};

use crate::outcome::Response;
use crate::scan::Scan;

pub(super) struct ResponseBuilder {
    /// The transactions that have begun and not ended, the innermost last.
    open: SmallVec<TxnResponse, 1>,
    complete: Option<Response>,
    deferred: DeferredReads,
}

/// Ranges and previous values that are missing from a command's response. They can be read from the
/// history once the command is committed.
#[derive(Debug, Default)]
pub struct DeferredReads {
    pub scans: Vec<Scan>,
    /// For each scan, the indexes that lead through the nested transactions to its response.
    paths: Vec<Vec<usize>>,
}

impl ResponseBuilder {
    pub fn new(complete: Option<Response>) -> ResponseBuilder {
        ResponseBuilder { open: SmallVec::new(), complete, deferred: DeferredReads::default() }
    }

    pub fn begin_txn(&mut self, succeeded: bool) {
        // etcd sends an empty header for a nested transaction.
        let header = (!self.open.is_empty()).then(ResponseHeader::default);
        self.open.push(TxnResponse { header, succeeded, responses: Vec::new() });
    }

    pub fn end_txn(&mut self) {
        debug_assert!(!self.open.is_empty());
        if let Some(txn) = self.open.pop() {
            self.push(OpResponse::ResponseTxn(txn));
        }
    }

    /// Adds a response to the innermost open transaction, or makes it the command's response.
    pub fn push(&mut self, response: OpResponse) {
        if let Some(txn) = self.open.last_mut() {
            txn.responses.push(ResponseOp { response: Some(response) });
            return;
        }

        self.complete = match response {
            OpResponse::ResponsePut(put) => Some(Response::Put(put)),
            OpResponse::ResponseDeleteRange(delete) => Some(Response::DeleteRange(delete)),
            OpResponse::ResponseTxn(txn) => Some(Response::Txn(txn)),
            // A range is never a command of its own.
            OpResponse::ResponseRange(_) => None,
        };
    }

    /// Defers a scan until after the commit. [`DeferredReads::fill`] inserts the result into the
    /// response that is pushed next.
    pub fn defer(&mut self, scan: Scan) {
        self.deferred.scans.push(scan);
        self.deferred.paths.push(self.open.iter().map(|txn| txn.responses.len()).collect());
    }

    pub fn finish(self) -> (Response, DeferredReads) {
        debug_assert!(self.open.is_empty());
        (self.complete.expect("every plan ends with a response"), self.deferred)
    }
}

impl DeferredReads {
    /// Inserts the results of the scans, in their order, into the command's response.
    pub fn fill(&self, response: &mut Response, ranges: Vec<RangeResponse>) {
        debug_assert_eq!(ranges.len(), self.paths.len());
        for (path, range) in self.paths.iter().zip(ranges) {
            match response {
                Response::DeleteRange(delete) => delete.prev_kvs = range.kvs,
                Response::Txn(txn) => fill_txn(txn, path, range),
                _ => {}
            }
        }
    }
}

/// Inserts a scan's result into the response at `path`, which has one index per nesting level.
fn fill_txn(txn: &mut TxnResponse, path: &[usize], range: RangeResponse) {
    let [first, rest @ ..] = path else { return };
    match txn.responses.get_mut(*first).and_then(|op| op.response.as_mut()) {
        Some(OpResponse::ResponseRange(placeholder)) => {
            *placeholder = RangeResponse { header: placeholder.header, ..range }
        }
        Some(OpResponse::ResponseDeleteRange(delete)) => delete.prev_kvs = range.kvs,
        Some(OpResponse::ResponseTxn(nested)) => fill_txn(nested, rest, range),
        Some(OpResponse::ResponsePut(_)) | None => {}
    }
}
