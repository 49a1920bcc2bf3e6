//! Remembers where in a leader's log each lease was last revoked or had a grant revoked. A renewal
//! waits until that entry is applied, and not for the others, which may take long.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::EntryPayload;
use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::internal::command::Operation;
use tenure_state::{LeaseId, internal};

use super::types::Entry;

/// Number of slots as a power of two. Leases that share a slot wait for each other's revocations.
const SLOT_BITS: u32 = 16;

/// Log index of each lease's last revocation. Clones share their state, which is valid only while
/// this member leads.
#[derive(Clone)]
pub struct Revocations {
    member: u64,
    /// Index of the first entry of this member's leadership. Any earlier one may be a revocation.
    first: Arc<AtomicU64>,
    slots: Arc<[AtomicU64]>,
}

impl Revocations {
    pub(super) fn new(member: u64) -> Revocations {
        let slots = (0..1 << SLOT_BITS).map(|_| AtomicU64::new(0)).collect();
        Revocations { member, first: Arc::default(), slots }
    }

    /// Returns an upper bound on the index of the last entry that revokes `lease`, or a lock or
    /// election grant held under it.
    pub fn last(&self, lease: LeaseId) -> u64 {
        self.slot(lease.0).load(Ordering::Acquire).max(self.first.load(Ordering::Acquire))
    }

    /// Records the revocations in an entry that this member, as the leader, is about to append.
    pub(super) fn record(&self, entry: &Entry) {
        let index = entry.log_id.index;
        if entry.log_id.committed_leader_id().node_id != self.member {
            return;
        }

        match &entry.payload {
            // A leader's first entry is blank.
            EntryPayload::Blank => self.first.store(index, Ordering::Release),
            EntryPayload::Membership(_) => {}
            EntryPayload::Normal(proposal) => {
                // Decoding errors are ignored here; they are reported when the entry is applied.
                let Ok((command, _)) = proposal.clone().command(index) else { return };
                match command.operation {
                    Some(Operation::LeaseRevoke(revoke)) => {
                        self.slot(revoke.id).store(index, Ordering::Release)
                    }
                    Some(Operation::Txn(txn)) => self.record_notices(&txn, index),
                    _ => {}
                }
            }
        }
    }

    /// Records `index` for each lease to which `txn` may attach a notice key. Revoking a lock or
    /// election grant always writes such a key.
    fn record_notices(&self, txn: &TxnRequest, index: u64) {
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestPut(put)) if put.key.starts_with(internal::NOTICES) => {
                    self.slot(put.lease).store(index, Ordering::Release);
                }
                Some(Request::RequestTxn(nested)) => self.record_notices(nested, index),
                _ => {}
            }
        }
    }

    fn slot(&self, lease: i64) -> &AtomicU64 {
        // Fibonacci hashing: consecutive ids get slots far apart.
        let hash = lease.cast_unsigned().wrapping_mul(0x9e37_79b9_7f4a_7c15);
        &self.slots[(hash >> (64 - SLOT_BITS)) as usize]
    }
}
