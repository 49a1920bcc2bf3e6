//! Raises the revision to the members' clock before the first grant of each Raft term.
//!
//! Fencing tokens are revisions, and a cluster cannot know that its disks were lost or put back. But
//! its members have then restarted, so a new term has begun, and the clock has passed every revision
//! of the lost history. A store in which nothing is granted keeps its small revisions.

use std::sync::Arc;

use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::internal::RevisionRaise;
use tenure_proto::internal::command::Operation;
use tenure_recipes::layout::InternalKey;
use tenure_state::raise::{self, Skip};
use tokio::sync::{Semaphore, watch};

use super::error::Error;
use super::leases::command;
use super::members::Members;
use super::writer::Writer;
use crate::raft::{Leadership, Unavailable, View};

/// Time by which the revision may be ahead of the clock without a warning, in milliseconds.
const SKEW_MS: u64 = 60_000;

pub struct TokenClock {
    pub view: Arc<View>,
    pub writer: Writer,
    pub members: Members,
    pub leadership: watch::Receiver<Leadership>,
    pub skip: Skip,
    /// Has one permit, so that concurrent grants share a raise.
    pub raising: Semaphore,
}

impl TokenClock {
    /// Waits until the revision is high enough for `txn`. Call it right before proposing that.
    pub async fn prepare(&self, txn: &TxnRequest) -> Result<(), Error> {
        if !self.is_due() || !may_grant(txn) {
            return Ok(());
        }

        // Boxed, to keep the future of every write small.
        let raised = Box::pin(tokio::time::timeout(self.writer.timeout(), self.raise()));
        raised.await.map_err(|_| Unavailable::TimedOut)?
    }

    /// Returns whether the term in which a proposal would be written may lack its raise.
    fn is_due(&self) -> bool {
        let Leadership { term, leader, .. } = *self.leadership.borrow();
        let follows_clock = !matches!(self.skip, Skip::By(_));
        follows_clock && (leader.is_none() || self.view.machine().raised_term() < term)
    }

    async fn raise(&self) -> Result<(), Error> {
        let _permit = self.raising.acquire().await;
        if !self.is_due() {
            return Ok(());
        }

        let unix_ms = self.members.median_unix_ms().await;
        let known = self.view.machine().revision();
        let target = raise::target(known, unix_ms, self.skip);
        if !raise::target(known, unix_ms + SKEW_MS, self.skip).from_clock {
            tracing::warn!(
                revision = known.0,
                "the members' wall clock is implausible or behind the revision, so fencing tokens can repeat \
                 if the data is lost or put back; correct the clocks"
            );
        }

        // Raise only to a target from the clock: a fixed margin in each term would move the revision
        // further ahead of it. Write the entry anyway, because it records the term.
        let revision = if target.from_clock { target.revision } else { known };
        let raise = RevisionRaise { revision: revision.0, ..RevisionRaise::default() };
        self.writer.write_internal(command(Operation::RevisionRaise(raise))).await?;
        Ok(())
    }
}

/// Returns whether a branch of `txn` writes a holder key.
fn may_grant(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Request::RequestPut(put)) => InternalKey::parse(&put.key).is_some_and(|key| key.is_holder()),
        Some(Request::RequestTxn(nested)) => may_grant(nested),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => false,
    })
}
