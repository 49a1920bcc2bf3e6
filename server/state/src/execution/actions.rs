//! Runs the actions of a plan. Reads see the command's earlier changes.

use std::collections::VecDeque;
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use tenure_proto::etcdserverpb::response_op::Response as OpResponse;
use tenure_proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse};
use tenure_proto::mvccpb::KeyValue;

use super::Finished;
use super::draft::Draft;
use super::plan::{Action, Plan};
use super::response::ResponseBuilder;
use crate::change::{Key, LeaseId};
use crate::effort::{self, Effort};
use crate::interval::Interval;
use crate::machine::Machine;
use crate::records::{Fatal, Records};
use crate::revision::{RecordId, Revision};
use crate::scan::Scan;

pub(super) struct Actions {
    remaining: VecDeque<Action>,
    /// Progress of the first remaining action, if it deletes keys and has begun.
    deletion: Option<Deletion>,
    /// The effort that all reads together may still take. Further ones are deferred.
    read_allowance: Effort,
    draft: Draft,
    response: ResponseBuilder,
}

/// Progress of an action that deletes keys over several steps.
#[derive(Default)]
struct Deletion {
    /// The last key processed, if more remain.
    after: Option<Key>,
    deleted: i64,
    prev_kvs: Vec<KeyValue>,
}

impl Actions {
    pub fn new(plan: Plan, revision: Revision, user: String, read_allowance: Effort) -> Actions {
        let changes_key = |action: &&Action| matches!(action, Action::Put(_) | Action::DeleteRange(_));
        let events = plan.actions.iter().filter(changes_key).count();

        Actions {
            remaining: plan.actions,
            deletion: None,
            read_allowance,
            draft: Draft::new(revision, user, events),
            response: ResponseBuilder::new(plan.response),
        }
    }

    /// Runs actions until the `effort` budget runs out or a record must be loaded. Returns true once
    /// all actions have run.
    pub fn step(
        &mut self,
        machine: &mut Machine,
        records: &dyn Records,
        effort: &mut Effort,
    ) -> Result<bool, Fatal> {
        let allowance_before = self.read_allowance;
        // Ending a transaction costs nothing, so it never needs a step of its own.
        let may_run =
            |action: &Action, effort: Effort| !effort.is_spent() || matches!(action, Action::EndTxn);

        while let Some(action) = self.remaining.pop_front_if(|action| may_run(action, *effort)) {
            match &action {
                Action::BeginTxn { succeeded } => self.response.begin_txn(*succeeded),
                Action::EndTxn => self.response.end_txn(),
                Action::Empty => {}
                Action::Range(range) => {
                    let response = self.read(range.clone(), machine, records)?;
                    let header = self.draft.header();
                    self.response.push(OpResponse::ResponseRange(RangeResponse { header, ..response }));
                }
                Action::Put(put) if !self.draft.request_previous(put, machine, records) => {
                    self.remaining.push_front(action);
                    break;
                }
                Action::Put(put) => {
                    let response = self.draft.put(put, machine, records, effort)?;
                    self.response.push(OpResponse::ResponsePut(response));
                }
                Action::DeleteRange(delete) => self.delete_range(delete, machine, records, effort)?,
                Action::RemoveLease(id) => self.remove_lease(*id, machine, effort),
                Action::KeepLease(id) => self.draft.keep_lease(*id),
            }

            // An unfinished deletion continues in the next step.
            if self.deletion.is_some() {
                self.remaining.push_front(action);
            }
        }

        // Reads are charged after the loop, so that they never force an additional step.
        effort.spend(allowance_before.0 - self.read_allowance.0);
        Ok(self.remaining.is_empty())
    }

    pub fn finish(self) -> Finished {
        debug_assert!(self.remaining.is_empty() && self.deletion.is_none(), "the command has steps left");
        let (response, deferred) = self.response.finish();
        let (applied, commit) = self.draft.finish(response);
        Finished { applied, deferred, commit }
    }

    /// Reads a range. If the read exceeds the remaining allowance or needs the disk, defers it until
    /// after the commit and returns an empty placeholder.
    fn read(
        &mut self,
        range: RangeRequest,
        machine: &Machine,
        records: &dyn Records,
    ) -> Result<RangeResponse, Fatal> {
        let mut scan = Scan::until(range, self.draft.next_record_id(), machine);
        // An allowance above one step means that the caller does not bound the scan's size.
        if self.read_allowance.0 > Effort::STEP.0 {
            scan.mark_memory_reserved();
        }

        let is_complete =
            scan.try_complete(machine.index(), &self.draft.records(records), &mut self.read_allowance)?;
        if is_complete {
            return Ok(scan.finish());
        }

        self.response.defer(scan);
        Ok(RangeResponse::default())
    }

    /// Deletes as many keys as the effort allows. Sets `self.deletion` if more remain, and adds the
    /// response otherwise.
    fn delete_range(
        &mut self,
        delete: &DeleteRangeRequest,
        machine: &mut Machine,
        records: &dyn Records,
        effort: &mut Effort,
    ) -> Result<(), Fatal> {
        let mut deletion = match self.deletion.take() {
            Some(deletion) => deletion,
            // This is the first step, so read the previous values before any key is deleted.
            None if delete.prev_kv => {
                let prev_kvs = self.read(crate::txn::deleted_range(delete), machine, records)?.kvs;
                Deletion { prev_kvs, ..Deletion::default() }
            }
            None => Deletion::default(),
        };

        // An empty range end means a single key.
        if delete.range_end.is_empty() {
            deletion.deleted = i64::from(self.draft.delete(delete.key.clone(), machine, effort));
        } else {
            for key in deletion.next_batch_of_range(delete, machine, self.draft.next_record_id(), *effort) {
                deletion.deleted += i64::from(self.draft.delete(Bytes::from_owner(key), machine, effort));
            }
        }

        if deletion.after.is_some() {
            self.deletion = Some(deletion);
            return Ok(());
        }

        let Deletion { deleted, prev_kvs, .. } = deletion;
        let header = self.draft.header();
        self.response.push(OpResponse::ResponseDeleteRange(DeleteRangeResponse {
            header,
            deleted,
            prev_kvs,
        }));
        Ok(())
    }

    /// Deletes as many of a lease's keys as `effort` allows, and sets `self.deletion` if more
    /// remain. The lease itself is removed at commit.
    fn remove_lease(&mut self, id: LeaseId, machine: &mut Machine, effort: &mut Effort) {
        let Some(lease) = machine.leases().get(id) else { return };
        let mut deletion = match self.deletion.take() {
            Some(deletion) => deletion,
            // This is the first step for this lease.
            None => {
                self.draft.remove_lease(id);
                Deletion::default()
            }
        };

        let start = deletion.after.take().map_or(Unbounded, Excluded);
        let keys = deletion.next_batch(lease.keys.range::<Key, _>((start, Unbounded)), *effort);
        for key in keys {
            self.draft.delete(Bytes::from_owner(key), machine, effort);
        }

        effort.spend(effort::VISIT);
        self.deletion = deletion.after.is_some().then_some(deletion);
    }
}

impl Deletion {
    /// Returns the next keys that `delete` covers, as many as can be deleted within `effort`. Sets
    /// `self.after` if more remain. `until` is the id of the next change.
    fn next_batch_of_range(
        &mut self,
        delete: &DeleteRangeRequest,
        machine: &Machine,
        until: RecordId,
        effort: Effort,
    ) -> Vec<Key> {
        let interval = Interval::new(&delete.key, &delete.range_end);
        let after = self.after.take();
        let remaining = machine.index().candidates(&interval, after.as_ref(), until).map(|(key, _)| key);
        self.next_batch(remaining, effort)
    }

    /// Returns as many keys as can be deleted within `effort`. If more remain, stores the last
    /// returned key in `self.after`.
    fn next_batch<'a>(&mut self, keys: impl Iterator<Item = &'a Key>, mut effort: Effort) -> Vec<Key> {
        debug_assert!(!effort.is_spent(), "an empty batch would end the deletion");
        let mut taken: Vec<Key> = Vec::new();
        for key in keys {
            if effort.is_spent() {
                self.after = taken.last().cloned();
                break;
            }
            effort.spend(effort::CHANGE + effort::of_bytes(key.len()));
            taken.push(key.clone());
        }
        taken
    }
}
