//! Turns a command that changes keys into a flat list of actions. The compares choose the branches
//! before anything runs, and all reasons for a refusal are checked here, so no action can fail.

use std::collections::{BTreeSet, VecDeque};

use smallvec::SmallVec;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use tenure_proto::internal::{LeaseExpire, LeaseRevoke};

use crate::change::LeaseId;
use crate::compare::Comparison;
use crate::effort::Effort;
use crate::machine::{Machine, Position};
use crate::outcome::{Refusal, Response};
use crate::records::{Fatal, Records};
use crate::scan;

pub(super) enum Action {
    /// The following actions, up to the matching `EndTxn`, are a branch of a transaction.
    BeginTxn {
        succeeded: bool,
    },
    EndTxn,
    /// A transaction's operation without a request, for which the command is refused.
    Empty,
    Range(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    RemoveLease(LeaseId),
    /// The proposed expiry of this lease is stale.
    KeepLease(LeaseId),
}

pub(super) struct Plan {
    pub actions: VecDeque<Action>,
    /// The response, unless the actions produce it.
    pub response: Option<Response>,
}

impl Plan {
    pub fn put(put: PutRequest, machine: &Machine) -> Result<Plan, Refusal> {
        check_lease(&put, machine).and(check_key_exists(&put, machine))?;
        Ok(Plan { actions: [Action::Put(put)].into(), response: None })
    }

    pub fn delete_range(delete: DeleteRangeRequest) -> Plan {
        Plan { actions: [Action::DeleteRange(delete)].into(), response: None }
    }

    pub fn revoke(revoke: &LeaseRevoke, machine: &Machine) -> Result<Plan, Refusal> {
        let id = LeaseId(revoke.id);
        let leases = machine.leases();
        let is_found =
            if revoke.if_unused { leases.unused().contains(&id) } else { leases.get(id).is_some() };
        if !is_found {
            return Err(Refusal::LeaseNotFound);
        }

        Ok(Plan { actions: [Action::RemoveLease(id)].into(), response: Some(Response::LeaseRevoked) })
    }

    /// Plans the removal of expired leases. An expiry is stale after a change of leader, and if the
    /// lease's epoch has changed, as it does when the id is granted again. The lease of a stale
    /// expiry is kept.
    pub fn expire(expire: &LeaseExpire, position: Position, machine: &Machine) -> Plan {
        let mut actions = VecDeque::with_capacity(expire.leases.len());
        let mut removed = BTreeSet::new();

        for expired in &expire.leases {
            let id = LeaseId(expired.id);
            // Skip a lease that no longer exists, or that this entry names twice.
            let Some(lease) = machine.leases().get(id).filter(|_| !removed.contains(&id)) else { continue };
            if expire.term == position.term && lease.epoch == expired.epoch {
                removed.insert(id);
                actions.push_back(Action::RemoveLease(id));
            } else {
                actions.push_back(Action::KeepLease(id));
            }
        }

        Plan { actions, response: Some(Response::LeasesExpired { removed: removed.len() }) }
    }
}

/// The actions of a valid transaction, or the reason why the state does not allow them.
type PlanOrRefusal = Result<Plan, Refusal>;

/// Chooses the branches of a transaction and of those nested in it.
pub(super) struct Planner {
    /// The transaction whose compares are being evaluated.
    undecided: Option<(TxnRequest, Comparison)>,
    /// The remaining operations of the chosen branches, the innermost last. Few are nested.
    branches: SmallVec<std::vec::IntoIter<RequestOp>, 1>,
    actions: VecDeque<Action>,
}

impl Planner {
    pub fn new(txn: TxnRequest, machine: &Machine) -> Planner {
        // The two extra actions are `BeginTxn` and `EndTxn`.
        let actions = VecDeque::with_capacity(txn.success.len() + 2);
        Planner {
            undecided: Some((txn, Comparison::at(machine.revision()))),
            branches: SmallVec::new(),
            actions,
        }
    }

    /// Evaluates compares and flattens the chosen branches, depth first, into a plan. Returns `None`
    /// if the step has ended earlier and another call is needed.
    ///
    /// # Errors
    /// A record cannot be read from the store. A refused transaction is not an error here.
    pub fn step(
        &mut self,
        machine: &Machine,
        records: &dyn Records,
        effort: &mut Effort,
    ) -> Result<Option<PlanOrRefusal>, Fatal> {
        while let Some((txn, comparison)) = &mut self.undecided {
            let Some(succeeded) = comparison.step(&txn.compare, machine.index(), records, effort)? else {
                return Ok(None);
            };

            // Enter the chosen branch, and continue up to the next compares.
            let branch = if succeeded { &mut txn.success } else { &mut txn.failure };
            self.branches.push(std::mem::take(branch).into_iter());
            self.actions.push_back(Action::BeginTxn { succeeded });
            let nested = self.flatten_until_nested_txn();
            self.undecided = nested.map(|txn| (txn, Comparison::at(machine.revision())));
        }

        debug_assert!(self.branches.is_empty());
        let actions = std::mem::take(&mut self.actions);
        let plan = check_actions(&actions, machine).map(|()| Plan { actions, response: None });
        Ok(Some(plan))
    }

    /// Converts the operations of the open branches to actions, innermost branch first. Stops at a
    /// nested transaction and returns it. Returns `None` once all branches have ended.
    fn flatten_until_nested_txn(&mut self) -> Option<TxnRequest> {
        while let Some(branch) = self.branches.last_mut() {
            let Some(op) = branch.next() else {
                // The branch has ended, so resume the one that encloses it.
                self.branches.pop();
                self.actions.push_back(Action::EndTxn);
                continue;
            };

            let action = match op.request {
                Some(Request::RequestRange(range)) => Action::Range(range),
                Some(Request::RequestPut(put)) => Action::Put(put),
                Some(Request::RequestDeleteRange(delete)) => Action::DeleteRange(delete),
                Some(Request::RequestTxn(nested)) => return Some(nested),
                None => Action::Empty,
            };
            self.actions.push_back(action);
        }
        None
    }
}

/// Checks a transaction's actions against the state: first all puts, then all reads, as in etcd.
fn check_actions(actions: &VecDeque<Action>, machine: &Machine) -> Result<(), Refusal> {
    actions.iter().try_for_each(|action| match action {
        Action::Put(put) => check_key_exists(put, machine).and(check_lease(put, machine)),
        // etcd returns this error for an empty operation.
        Action::Empty => Err(Refusal::KeyNotFound),
        _ => Ok(()),
    })?;

    actions.iter().try_for_each(|action| match action {
        Action::Range(range) => scan::check_revision(range, machine),
        _ => Ok(()),
    })
}

/// Checks that the lease named in a put exists.
fn check_lease(put: &PutRequest, machine: &Machine) -> Result<(), Refusal> {
    let has_lease = put.lease != 0 && !put.ignore_lease;
    if has_lease && machine.leases().get(LeaseId(put.lease)).is_none() {
        return Err(Refusal::LeaseNotFound);
    }
    Ok(())
}

/// Checks that the key exists if the put keeps its value or lease.
fn check_key_exists(put: &PutRequest, machine: &Machine) -> Result<(), Refusal> {
    let needs_existing_key = put.ignore_value || put.ignore_lease;
    if needs_existing_key && machine.index().get(&put.key).and_then(|history| history.live()).is_none() {
        return Err(Refusal::KeyNotFound);
    }
    Ok(())
}
