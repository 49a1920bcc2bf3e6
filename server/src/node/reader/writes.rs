//! Reads within writes: ranges in transactions, and the previous values of keys.

use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp};
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;
use tenure_state::{Response, Scan, txn};

use super::scans::Scans;
use super::{Read, Reader};
use crate::budget::{Budget, Reservation};
use crate::node::error::Error;
use crate::node::writer::Written;
use crate::raft::Deferred;

impl Reader {
    /// Rejects a write before it is proposed if its response could exceed the whole memory budget.
    pub async fn check_response_size(&self, budget: &Budget, command: &Command) -> Result<(), Error> {
        let branches = match &command.operation {
            Some(Operation::DeleteRange(delete)) if delete.prev_kv => {
                [vec![txn::deleted_range(delete)], Vec::new()]
            }
            Some(Operation::Put(put)) if put.prev_kv => [vec![current_value(put)], Vec::new()],
            Some(Operation::Txn(txn)) => [collect_ranges(&txn.success), collect_ranges(&txn.failure)],
            _ => return Ok(()),
        };

        for ranges in branches.iter().filter(|ranges| !ranges.is_empty()) {
            let mut scans = {
                let machine = self.view.machine();
                let could_exceed =
                    Scan::bytes_max(machine.index()).saturating_mul(ranges.len()) > budget.bytes_max();
                // Skip unauthorized callers, to avoid leaking data sizes. Apply rejects them later.
                let is_permitted = || {
                    let access = machine.access(command.author.as_ref());
                    access.and_then(|access| access.check_command(command, machine.leases())).is_ok()
                };
                if !could_exceed || !is_permitted() {
                    continue;
                }

                let scans = ranges.iter().filter_map(|range| Scan::new(range, &machine).ok()).collect();
                Scans::new(self.view.clone(), self.view.retain_history(), scans)
            };
            Box::pin(scans.select(Some(budget))).await?;
        }
        Ok(())
    }

    /// Completes a write's response by running the large reads that were deferred during apply. An
    /// error here does not undo the write.
    pub async fn complete(&self, budget: Option<&Budget>, written: Written) -> Result<Read<Response>, Error> {
        let Written { mut response, revision, deferred } = written;
        let Some(deferred) = deferred else {
            return Ok(Read { response, revision, reservation: Reservation::default() });
        };

        let Deferred { mut reads, history } = *deferred;
        let scans = Scans::new(self.view.clone(), history, std::mem::take(&mut reads.scans));
        let (ranges, reservation) = Box::pin(scans.read(budget)).await?;

        reads.fill(&mut response, ranges);
        Ok(Read { response, revision, reservation })
    }
}

fn current_value(put: &PutRequest) -> RangeRequest {
    RangeRequest { key: put.key.clone(), ..RangeRequest::default() }
}

/// Collects the ranges that a transaction branch may read, including in nested transactions.
fn collect_ranges(branch: &[RequestOp]) -> Vec<RangeRequest> {
    let mut found = Vec::new();
    for op in branch {
        match &op.request {
            Some(Request::RequestRange(range)) => found.push(range.clone()),
            Some(Request::RequestDeleteRange(delete)) if delete.prev_kv => {
                found.push(txn::deleted_range(delete))
            }
            Some(Request::RequestPut(put)) if put.prev_kv || put.ignore_value => {
                found.push(current_value(put))
            }
            Some(Request::RequestTxn(nested)) => {
                found.extend(collect_ranges(&nested.success));
                found.extend(collect_ranges(&nested.failure));
            }
            _ => {}
        }
    }
    found
}
