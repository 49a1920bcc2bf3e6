//! Lets the calls of one member replace a key one after another. Of the transactions that compare
//! the same revision of a key only one succeeds, and each of the others costs a log entry too.
//!
//! Permits may overlap, so that the transactions share a round of consensus: a call then passes its
//! permit on as soon as it has proposed, and the next plans with the value that it expects to find.
//!
//! Permits only save work. The conditions of a transaction decide whether it is committed.

use std::future::poll_fn;
use std::pin::pin;

use bytes::Bytes;

use crate::primitives::{Failure, Primitives};
use crate::reads::Freshness;
use crate::step::{Step, TxnOutcome};

/// One call's right to replace a key. Dropping it lets the next call proceed.
pub trait WritePermit: Send + Sync {
    /// Returns whether the key may have changed while the call waited for the permit.
    fn has_waited(&self) -> bool;

    /// Returns the value that the key will have if the earlier calls succeed, or `None` if none of
    /// them is in progress.
    fn expected_value(&self) -> Option<&Bytes>;

    /// Lets the next call start while a transaction that writes `value` is in progress.
    fn pass_early(&mut self, value: Bytes);

    /// Returns the permit after its transaction.
    fn finish(self: Box<Self>, is_committed: bool);
}

/// The write permits that a call keeps between a wait and its next transaction.
#[derive(Default)]
pub struct WritePermits {
    held: Vec<(Bytes, Box<dyn WritePermit>)>,
    /// The call has not read the keys since its wait.
    has_just_waited: bool,
    may_overlap: bool,
}

impl WritePermits {
    /// Creates the write permits of a call that can plan with [`WritePermits::expected_value`].
    pub fn overlapping() -> WritePermits {
        WritePermits { may_overlap: true, ..WritePermits::default() }
    }

    /// Runs `step` with the permits that it [requires](Step::require_write_permit). After a wait, it
    /// proposes nothing, reports a conflict and keeps the permits, so that the caller can plan again.
    pub async fn run<P: Primitives>(&mut self, step: Step, primitives: &P) -> Result<TxnOutcome, Failure> {
        let mut next_value = step.next_value().filter(|_| self.may_overlap).cloned();
        if !self.held.iter().map(|(key, _)| key).eq(step.contended_keys()) {
            self.pass();
            for key in step.contended_keys() {
                let permit = primitives.acquire_write_permit(key, next_value.is_some()).await?;
                self.held.extend(permit.map(|permit| (key.clone(), permit)));
            }
            if self.held.iter().any(|(_, permit)| permit.has_waited()) {
                self.has_just_waited = true;
                return Ok(TxnOutcome::Conflict);
            }
        }

        // The first poll proposes the transaction, which thus precedes that of the next call.
        let mut txn = pin!(step.run(primitives));
        let outcome = poll_fn(|context| {
            let polled = txn.as_mut().poll(context);
            if let Some((value, (_, permit))) = next_value.take().zip(self.held.first_mut()) {
                permit.pass_early(value);
            }
            polled
        })
        .await;

        for (_, permit) in self.held.drain(..) {
            permit.finish(matches!(outcome, Ok(TxnOutcome::Committed(_))));
        }
        outcome
    }

    /// Gives up the write permits. A call must do so before it starts another that may need them.
    pub fn pass(&mut self) {
        self.held.clear();
        self.has_just_waited = false;
    }

    /// Returns the value that the earlier calls will give `key`, if they are still in progress.
    pub fn expected_value(&self, key: &[u8]) -> Option<&Bytes> {
        self.held.iter().find(|(held, _)| held == key)?.1.expected_value()
    }

    pub fn are_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the freshness for the next attempt. The first after a wait is serializable: the member
    /// has applied the earlier writes, and the other calls would wait while this one asks the leader.
    pub fn next_freshness(&mut self) -> Freshness {
        if std::mem::take(&mut self.has_just_waited) {
            Freshness::Serializable
        } else {
            Freshness::Linearizable
        }
    }
}
