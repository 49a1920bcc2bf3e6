//! Lets the calls of one member replace a key one after another. Of the transactions that compare
//! the same revision of a key only one succeeds, and each of the others costs a log entry too.
//!
//! Turns may overlap, so that their transactions share a round of consensus: a call then passes its
//! turn on as soon as it has proposed, and the next plans with the value that it expects to find.
//!
//! Turns only save work. The conditions of a transaction decide whether it is committed.

use std::future::poll_fn;
use std::pin::pin;

use bytes::Bytes;

use crate::primitives::{Failure, Primitives};
use crate::reads::Freshness;
use crate::step::{Step, TxnOutcome};

/// One call's turn to replace a key. Dropping it passes the turn on.
pub trait Turn: Send + Sync {
    /// Returns whether the key may have changed while the call waited for the turn.
    fn has_waited(&self) -> bool;

    /// Returns the value that the key will have if the earlier turns succeed, or `None` if none of
    /// them is in progress.
    fn expected_value(&self) -> Option<&Bytes>;

    /// Lets the next turn start while a transaction that writes `value` is in progress.
    fn pass_early(&mut self, value: Bytes);

    /// Ends the turn after its transaction.
    fn finish(self: Box<Self>, is_committed: bool);
}

/// The turns that a call keeps between a wait and its next transaction.
#[derive(Default)]
pub struct Turns {
    held: Vec<(Bytes, Box<dyn Turn>)>,
    /// The call has not read the keys since its wait.
    has_just_waited: bool,
    may_overlap: bool,
}

impl Turns {
    /// Creates the turns of a call that can plan with [`Turns::expected_value`].
    pub fn overlapping() -> Turns {
        Turns { may_overlap: true, ..Turns::default() }
    }

    /// Runs `step` in the turns of the keys that it [names](Step::require_turn). After a wait, it
    /// proposes nothing, reports a conflict and keeps the turns, so that the caller can plan again.
    pub async fn run<P: Primitives>(&mut self, step: Step, primitives: &P) -> Result<TxnOutcome, Failure> {
        let mut next_value = step.next_value().filter(|_| self.may_overlap).cloned();
        if !self.held.iter().map(|(key, _)| key).eq(step.turn_keys()) {
            self.pass();
            for key in step.turn_keys() {
                let turn = primitives.take_turn(key, next_value.is_some()).await?;
                self.held.extend(turn.map(|turn| (key.clone(), turn)));
            }
            if self.held.iter().any(|(_, turn)| turn.has_waited()) {
                self.has_just_waited = true;
                return Ok(TxnOutcome::Conflict);
            }
        }

        // The first poll proposes the transaction, which thus precedes that of the next turn.
        let mut txn = pin!(step.run(primitives));
        let outcome = poll_fn(|context| {
            let polled = txn.as_mut().poll(context);
            if let Some((value, (_, turn))) = next_value.take().zip(self.held.first_mut()) {
                turn.pass_early(value);
            }
            polled
        })
        .await;

        for (_, turn) in self.held.drain(..) {
            turn.finish(matches!(outcome, Ok(TxnOutcome::Committed(_))));
        }
        outcome
    }

    /// Gives up the turns. A call must do so before it starts another that may need them.
    pub fn pass(&mut self) {
        self.held.clear();
        self.has_just_waited = false;
    }

    /// Returns the value that the earlier turns will give `key`, if they are still in progress.
    pub fn expected_value(&self, key: &[u8]) -> Option<&Bytes> {
        self.held.iter().find(|(held, _)| held == key)?.1.expected_value()
    }

    pub fn are_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the freshness for the next attempt. The first after a wait is serializable: the member
    /// has applied the earlier turns, and the other calls would wait while this one asks the leader.
    pub fn next_freshness(&mut self) -> Freshness {
        if std::mem::take(&mut self.has_just_waited) {
            Freshness::Serializable
        } else {
            Freshness::Linearizable
        }
    }
}
