//! Limits the proposals in flight. Coordination has a reserve, so that a flood of puts cannot get a
//! release or a new session refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::raft::Unavailable;

/// Size in bytes from which a proposal is large.
pub(super) const LARGE_BYTES: usize = 16 << 10;
/// Bytes of large proposals that one member may have in the log ahead of apply. Further ones wait
/// outside the log, where small ones pass them.
const WINDOW_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// Clients' writes of values.
    Data,
    /// Commands that create, use or end leases and locks, and administration.
    Coordination,
}

impl Class {
    /// Classifies a command. Plain puts and clients' transactions that may put a key are data.
    pub fn of(command: &Command) -> Class {
        let is_internal = command.author.is_none() || command.claims.is_some();
        match &command.operation {
            Some(Operation::Put(_)) => Class::Data,
            // etcd's clients release a lock, and resign, by deleting a key.
            Some(Operation::Txn(txn)) if !is_internal && may_put(txn) => Class::Data,
            _ => Class::Coordination,
        }
    }
}

/// Returns whether either branch may put a key. A nested transaction counts as a put.
fn may_put(txn: &TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.any(|op| matches!(op.request, Some(Request::RequestPut(_) | Request::RequestTxn(_))))
}

pub(super) struct ProposalLimit {
    count_max: usize,
    bytes_max: usize,
    shared: Arc<Pool>,
    /// Takes coordination commands while the shared pool is full.
    reserved: Arc<Pool>,
    window: Arc<Semaphore>,
}

#[derive(Default)]
struct Pool {
    count: AtomicUsize,
    bytes: AtomicUsize,
}

/// Capacity for a proposal, released when its outcome is known.
pub(super) struct Admitted {
    pool: Arc<Pool>,
    bytes: usize,
    window: Option<OwnedSemaphorePermit>,
    /// The turn of a write that is costly to apply.
    turn: Option<OwnedSemaphorePermit>,
}

impl ProposalLimit {
    pub fn new(count_max: usize, bytes_max: usize) -> ProposalLimit {
        let window = Arc::new(Semaphore::new(WINDOW_BYTES));
        ProposalLimit { count_max, bytes_max, shared: Arc::default(), reserved: Arc::default(), window }
    }

    /// Reserves capacity for a proposal, or fails with `Busy`. If the shared pool is full,
    /// coordination commands fall back to the reserved pool. `class` is only called in that case.
    pub fn try_reserve(&self, bytes: usize, class: impl FnOnce() -> Class) -> Result<Admitted, Unavailable> {
        let reserve_in = |pool: &Arc<Pool>| {
            // Count first and check afterwards, so that concurrent callers cannot exceed the
            // limits. Dropping `admitted` undoes the count.
            let admitted = Admitted::new(pool, bytes);
            let fits = pool.count.load(Ordering::Relaxed) <= self.count_max
                && pool.bytes.load(Ordering::Relaxed) <= self.bytes_max;
            fits.then_some(admitted).ok_or(Unavailable::Busy)
        };

        match reserve_in(&self.shared) {
            Err(_) if class() == Class::Coordination => reserve_in(&self.reserved),
            result => result,
        }
    }

    /// Reserves capacity for a proposal without checking the limits.
    pub fn reserve_unchecked(&self, bytes: usize) -> Admitted {
        Admitted::new(&self.shared, bytes)
    }

    /// Waits until a large proposal may enter the log.
    pub async fn enter_window(&self, admitted: &mut Admitted) {
        // Capped, or a proposal larger than the window would wait forever.
        let bytes = admitted.bytes.min(WINDOW_BYTES) as u32;
        admitted.window = self.window.clone().acquire_many_owned(bytes).await.ok();
    }

    pub fn in_flight(&self) -> usize {
        self.shared.count.load(Ordering::Relaxed) + self.reserved.count.load(Ordering::Relaxed)
    }
}

impl Admitted {
    fn new(pool: &Arc<Pool>, bytes: usize) -> Admitted {
        pool.count.fetch_add(1, Ordering::Relaxed);
        pool.bytes.fetch_add(bytes, Ordering::Relaxed);
        Admitted { pool: pool.clone(), bytes, window: None, turn: None }
    }

    pub fn holding(mut self, turn: Option<OwnedSemaphorePermit>) -> Admitted {
        self.turn = turn;
        self
    }

    pub fn is_large(&self) -> bool {
        self.bytes >= LARGE_BYTES
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.pool.count.fetch_sub(1, Ordering::Relaxed);
        self.pool.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tenure_proto::etcdserverpb::RequestOp;
    use tenure_proto::internal::{Author, Claims};

    use super::*;

    fn by_client(operation: Operation) -> Command {
        Command { author: Some(Author::default()), operation: Some(operation), ..Command::default() }
    }

    fn txn(request: Request) -> Command {
        let success = vec![RequestOp { request: Some(request) }];
        by_client(Operation::Txn(TxnRequest { success, ..TxnRequest::default() }))
    }

    #[test]
    fn full_shared_pool_still_admits_coordination_commands() {
        let limit = ProposalLimit::new(10, 1_000);
        let admit = |command: &Command| limit.try_reserve(10, || Class::of(command)).ok();
        let put = by_client(Operation::Put(Default::default()));
        let put_in_txn = txn(Request::RequestPut(Default::default()));

        let flood: Vec<_> = std::iter::from_fn(|| admit(&put)).collect();
        assert_eq!(flood.len(), 10);
        assert!(admit(&put_in_txn).is_none());

        for command in [
            by_client(Operation::LeaseGrant(Default::default())),
            by_client(Operation::LeaseRevoke(Default::default())),
            by_client(Operation::DeleteRange(Default::default())),
            txn(Request::RequestDeleteRange(Default::default())),
            Command { author: None, ..put_in_txn.clone() },
            Command { claims: Some(Claims::default()), ..put_in_txn },
        ] {
            let admitted: Vec<_> = std::iter::from_fn(|| admit(&command)).collect();
            assert_eq!(admitted.len(), 10, "{command:?}");
        }
    }
}
