//! Estimates the work of applying a client's write from the present keys, in the units of [`Effort`].
//! Only ranges and compared values count, because all other work is bounded by the request's size.

use tenure_proto::etcdserverpb::compare::CompareTarget;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{Compare, DeleteRangeRequest, TxnRequest};
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;

use crate::effort::{self, Effort};
use crate::interval::{Interval, Span};
use crate::machine::Machine;
use crate::revision::RecordId;

/// The parts of a command whose work depends on the keys.
#[derive(Default)]
pub struct Cost<'a> {
    compares: Vec<&'a Compare>,
    deletions: Vec<&'a DeleteRangeRequest>,
}

impl<'a> Cost<'a> {
    /// Returns `None` if the command is cheap, whatever keys exist.
    pub fn of(command: &'a Command) -> Option<Cost<'a>> {
        let mut cost = Cost::default();
        cost.add_compares(&command.guards);
        match &command.operation {
            Some(Operation::DeleteRange(delete)) => cost.add_deletion(delete),
            Some(Operation::Txn(txn)) => cost.add_txn(txn),
            _ => {}
        }
        Some(cost).filter(|cost| !(cost.compares.is_empty() && cost.deletions.is_empty()))
    }

    /// Returns the work if every comparison holds and every branch runs. Takes at most one step itself.
    pub fn estimate(&self, machine: &Machine) -> usize {
        let index = machine.index();
        let until = RecordId::first_of(machine.revision().next());
        let mut effort = Effort::STEP;
        let mut count = |key: &bytes::Bytes, range_end: &bytes::Bytes| {
            let end = Some(range_end.clone()).filter(|end| end[..] != [0]);
            match Span::new(key.clone(), end).map(|span| index.count(&span, until, &mut effort)) {
                None => 0,
                Some((keys, None)) => keys,
                Some((_, Some(_uncounted))) => index.live_keys(),
            }
        };

        let mut work = 0_usize;
        for compare in &self.compares {
            let is_range = !compare.range_end.is_empty();
            let keys = if is_range { count(&compare.key, &compare.range_end) } else { 1 };

            // The first value stands for all of them.
            let interval = Interval::new(&compare.key, &compare.range_end);
            let first = (compare.target() == CompareTarget::Value).then(|| {
                index.candidates(&interval, None, until).next().map(|(_, history)| history.newest().size)
            });
            let read = first.flatten().map_or(0, |size| effort::of_record(size as usize, !is_range));
            work = work.saturating_add(keys.saturating_mul(effort::VISIT + read));
        }
        for deletion in &self.deletions {
            work = work.saturating_add(count(&deletion.key, &deletion.range_end) * effort::CHANGE);
        }
        work
    }

    fn add_compares(&mut self, compares: &'a [Compare]) {
        let may_be_costly =
            |compare: &&Compare| !compare.range_end.is_empty() || compare.target() == CompareTarget::Value;
        self.compares.extend(compares.iter().filter(may_be_costly));
    }

    fn add_deletion(&mut self, deletion: &'a DeleteRangeRequest) {
        self.deletions.extend(Some(deletion).filter(|deletion| !deletion.range_end.is_empty()));
    }

    fn add_txn(&mut self, txn: &'a TxnRequest) {
        self.add_compares(&txn.compare);
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestDeleteRange(deletion)) => self.add_deletion(deletion),
                Some(Request::RequestTxn(nested)) => self.add_txn(nested),
                _ => {}
            }
        }
    }
}
