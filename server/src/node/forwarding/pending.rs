//! Proposals that wait to be written by the leader and applied here, ordered by number. The
//! writer's limits bound them. Knows neither the leader nor the transport.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use tenure_data::entry::ProposalTrailer;
use tenure_state::ProposalId;
use tokio::sync::oneshot;

use crate::planted::{self, Bug};
use crate::raft::{LeaderTerm, Reply, Reservation, Unavailable};

/// Size in bytes at which a batch is full. A single larger proposal still fits.
const BATCH_BYTES: usize = 256 << 10;

pub type Outcome = Result<Reply, Unavailable>;

/// Reason why a leader did not accept a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The member does not lead, so another one may accept the proposal.
    NotLeader,
    /// The leader has reached its limit of proposals in flight.
    Busy,
}

/// Proposals of this member's clients that go through the leader.
pub struct PendingProposals {
    member: u64,
    /// Distinguishes this process's numbers from those of earlier runs. Never 0.
    run: u64,
    timeout_ms: u64,
    table: Mutex<Table>,
}

struct Table {
    /// Number of the first slot.
    first: u64,
    /// Slots ordered by number; `None` if the outcome is known already.
    slots: VecDeque<Option<Slot>>,
    /// Lowest number that was never sent.
    unsent: u64,
    /// Numbers below `unsent` to send again, because the previous recipient certainly did not write
    /// them.
    retries: VecDeque<u64>,
    /// Latest leadership of which an entry was applied here.
    applied_term: LeaderTerm,
    sender_waker: Option<Waker>,
    /// Pairs of a time in milliseconds and the next free number at that time. Slots with lower
    /// numbers are older than the sample.
    age_samples: VecDeque<(u64, u64)>,
}

/// A proposal to send.
#[derive(Debug)]
pub struct Outgoing {
    pub proposal: Bytes,
    /// The leader may delay it for a moment, so that it shares an fsync with others.
    pub deferrable: bool,
}

struct Slot {
    proposal: Bytes,
    deferrable: bool,
    /// Leadership for which the proposal was last sent. `None` if it was certainly not written
    /// there.
    sent: Option<LeaderTerm>,
    responder: oneshot::Sender<Outcome>,
    reservation: Reservation,
}

impl Slot {
    /// Reports the outcome. The receiver may be gone, which is not an error.
    fn complete(self, outcome: Outcome) {
        drop(self.reservation);
        let _ = self.responder.send(outcome);
    }
}

impl PendingProposals {
    /// Creates an empty table. `seed` must be random, so that the proposal numbers do not collide
    /// with those used before a restart.
    pub fn new(member: u64, seed: u64, timeout_ms: u64) -> PendingProposals {
        // Halve the seed, so that the numbers cannot overflow. The first number is also the run ID,
        // which must not be 0.
        let first = (seed >> 1).max(1);
        let table = Table {
            first,
            slots: VecDeque::new(),
            unsent: first,
            retries: VecDeque::new(),
            applied_term: LeaderTerm::default(),
            sender_waker: None,
            age_samples: VecDeque::new(),
        };
        PendingProposals { member, run: first, timeout_ms, table: Mutex::new(table) }
    }

    /// Queues an encoded proposal for sending. Its outcome arrives within about the timeout.
    pub fn add(&self, proposal: Vec<u8>, reservation: Reservation) -> oneshot::Receiver<Outcome> {
        let deferrable = false;
        self.queue(proposal, reservation, deferrable)
    }

    /// Queues an encoded proposal that the leader may delay briefly to share an fsync.
    pub fn add_deferrable(&self, proposal: Vec<u8>, reservation: Reservation) -> oneshot::Receiver<Outcome> {
        let deferrable = true;
        self.queue(proposal, reservation, deferrable)
    }

    /// Assigns the next number to a proposal, adds it to the table and wakes the sender task.
    fn queue(
        &self,
        mut proposal: Vec<u8>,
        reservation: Reservation,
        deferrable: bool,
    ) -> oneshot::Receiver<Outcome> {
        let (responder, receiver) = oneshot::channel();
        let waker = {
            let mut table = self.table.lock();
            let number = table.next_number();
            let id = ProposalId { member: self.member, run: self.run, number, floor: table.first };
            ProposalTrailer::append_id(id, &mut proposal);

            let proposal = proposal.into();
            table.slots.push_back(Some(Slot { proposal, deferrable, sent: None, responder, reservation }));
            table.sender_waker.take()
        };

        if let Some(waker) = waker {
            waker.wake();
        }
        receiver
    }

    /// Returns the next batch for this leader: first the proposals to send again, then new ones in
    /// the order in which they were made.
    pub fn poll_batch(&self, leader_term: LeaderTerm, context: &mut Context<'_>) -> Poll<Vec<Outgoing>> {
        let mut table = self.table.lock();
        let batch = table.take_batch(leader_term);
        if batch.is_empty() {
            let is_registered =
                table.sender_waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker()));
            if !is_registered {
                table.sender_waker = Some(context.waker().clone());
            }
            return Poll::Pending;
        }

        Poll::Ready(batch)
    }

    /// Completes a proposal that was applied here.
    pub fn complete(&self, number: u64, reply: Reply) {
        let slot = self.table.lock().remove(number);
        if let Some(slot) = slot {
            slot.complete(Ok(reply));
        }
    }

    /// Handles a duplicate of proposal `number` in the log. Applying the first copy completes the
    /// proposal. If it is still pending, that result was lost and the outcome is unknown.
    pub fn on_skipped(&self, number: u64) {
        tracing::debug!(number, "skipped a duplicate proposal in the log");
        let slot = self.table.lock().remove(number);
        if let Some(slot) = slot {
            slot.complete(Err(Unavailable::LeaderChanged));
        }
    }

    /// Handles a proposal that `leader` refused: retries on `NotLeader`, and fails it on `Busy`.
    pub fn refuse(&self, number: u64, leader: LeaderTerm, refusal: Refusal) {
        let mut table = self.table.lock();
        // Ignore a late refusal of a proposal that has gone to another leader since.
        let Some(slot) = table.slot(number).filter(|slot| slot.sent == Some(leader)) else { return };

        match refusal {
            Refusal::NotLeader => {
                slot.sent = None;
                table.retries.push_back(number);
            }
            Refusal::Busy => {
                let slot = table.remove(number);
                drop(table);
                if let Some(slot) = slot {
                    slot.complete(Err(Unavailable::Busy));
                }
            }
        }
    }

    /// Records that an entry of `leader_term` was applied locally. Pending proposals sent in
    /// earlier terms can no longer commit, so they are queued to be sent again.
    pub fn on_new_term(&self, leader_term: LeaderTerm) {
        let waker = {
            let mut table = self.table.lock();
            debug_assert!(leader_term > table.applied_term);
            table.applied_term = leader_term;

            let first = table.first;
            let mut lost = Vec::new();
            for (slot, number) in table.slots.iter_mut().zip(first..) {
                if let Some(slot) = slot
                    && slot.sent.is_some_and(|sent| sent < leader_term)
                {
                    slot.sent = None;
                    lost.push(number);
                }
            }
            table.retries.extend(lost);
            table.sender_waker.take()
        };

        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns the numbers of pending proposals sent in `leader_term`. Call before opening a new
    /// stream, and pass the result to [`PendingProposals::resend`] once the entries of the
    /// previous stream are applied.
    pub fn sent_to(&self, leader_term: LeaderTerm) -> Vec<u64> {
        let table = self.table.lock();
        let numbered = table.slots.iter().zip(table.first..);
        let sent =
            numbered.filter(|(slot, _)| slot.as_ref().is_some_and(|slot| slot.sent == Some(leader_term)));
        sent.map(|(_, number)| number).collect()
    }

    /// Queues the given proposals to be sent again, if they are still pending at `leader`. The
    /// caller must be certain that `leader` did not append them to its log.
    pub fn resend(&self, numbers: &[u64], leader: LeaderTerm) {
        let waker = {
            let mut table = self.table.lock();
            for number in numbers {
                let Some(slot) = table.slot(*number).filter(|slot| slot.sent == Some(leader)) else {
                    continue;
                };
                slot.sent = None;
                table.retries.push_back(*number);
            }
            table.sender_waker.take()
        };

        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Fails all proposals that were sent. A snapshot has replaced log entries, so it is unknown
    /// whether they were written.
    pub fn on_restored(&self) {
        let sent: Vec<Slot> = {
            let mut table = self.table.lock();
            let sent_slots =
                table.slots.iter_mut().filter_map(|slot| slot.take_if(|slot| slot.sent.is_some()));
            let sent = sent_slots.collect();
            table.trim_front();
            sent
        };

        for slot in sent {
            slot.complete(Err(Unavailable::LeaderChanged));
        }
    }

    /// Fails proposals that have waited for the timeout. `now_ms` must come from a monotonic clock.
    /// The interval between calls determines the precision.
    pub fn expire(&self, now_ms: u64) {
        let mut expired = Vec::new();
        {
            let mut table = self.table.lock();
            let next_number = table.next_number();
            table.age_samples.push_back((now_ms, next_number));

            // Proposals numbered below a sample are older than it, so they expire with it.
            while let Some(&(sampled_ms, number)) = table.age_samples.front()
                && now_ms.saturating_sub(sampled_ms) >= self.timeout_ms
            {
                table.age_samples.pop_front();
                while table.first < number
                    && let Some(slot) = table.slots.pop_front()
                {
                    table.first += 1;
                    expired.extend(slot);
                }
            }
            table.trim_front();
        }

        for slot in expired {
            slot.complete(Err(Unavailable::TimedOut));
        }
    }
}

impl Table {
    /// Returns the number that the next proposal will get.
    fn next_number(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    fn slot(&mut self, number: u64) -> Option<&mut Slot> {
        let offset = usize::try_from(number.checked_sub(self.first)?).ok()?;
        self.slots.get_mut(offset)?.as_mut()
    }

    fn remove(&mut self, number: u64) -> Option<Slot> {
        let offset = usize::try_from(number.checked_sub(self.first)?).ok()?;
        let slot = self.slots.get_mut(offset)?.take();
        self.trim_front();
        slot
    }

    /// Drops the slots at the front whose outcome is known.
    fn trim_front(&mut self) {
        while self.slots.pop_front_if(|slot| slot.is_none()).is_some() {
            self.first += 1;
        }
        self.unsent = self.unsent.max(self.first);
    }

    /// Returns up to about [`BATCH_BYTES`] of proposals, retries first, and marks them as sent.
    /// Removes those whose caller is gone instead of sending them.
    fn take_batch(&mut self, leader_term: LeaderTerm) -> Vec<Outgoing> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        // Send nothing to a deposed leader. `on_new_term` has already run for its successor, so
        // proposals lost now would not be detected and resent.
        if leader_term < self.applied_term {
            return batch;
        }

        let end = self.next_number();
        debug_assert!((self.first..=end).contains(&self.unsent));
        debug_assert!(self.retries.front().is_none_or(|number| *number < self.unsent));
        while bytes < BATCH_BYTES {
            let number = match self.retries.pop_front() {
                Some(number) => number,
                None if self.unsent < end => {
                    let number = self.unsent;
                    self.unsent += 1;
                    number
                }
                None => break,
            };

            let Some(slot) = self.slot(number) else { continue };
            if slot.responder.is_closed() {
                // The proposal was not written, and its caller is gone.
                drop(self.remove(number));
                continue;
            }

            let is_first_copy = slot.sent.is_none();
            debug_assert!(is_first_copy || planted::is(Bug::SendTwice) || planted::is(Bug::ApplyTwice));
            slot.sent = Some(leader_term);
            bytes += slot.proposal.len();
            batch.push(Outgoing { proposal: slot.proposal.clone(), deferrable: slot.deferrable });
            // Fault injection for tests: send the proposal a second time.
            if is_first_copy && (planted::is(Bug::SendTwice) || planted::is(Bug::ApplyTwice)) {
                self.retries.push_back(number);
            }
        }
        batch
    }
}
