//! Tests of the pending alone: the order, time and target of sending, and the outcomes reported to
//! callers.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures::task::ArcWake;
use tenure_data::entry::ProposalTrailer;
use tenure_state::{Response, Revision};
use tokio::sync::oneshot;

use super::pending::{Outcome, Outgoing, PendingProposals, Refusal};
use crate::raft::{LeaderTerm, Reply, SkipReason, Unavailable};

const MEMBER: u64 = 0xa;
const TIMEOUT_MS: u64 = 7_000;
const FIRST: LeaderTerm = LeaderTerm { term: 3, member: 1 };
const SECOND: LeaderTerm = LeaderTerm { term: 4, member: 2 };

fn pending() -> PendingProposals {
    PendingProposals::new(MEMBER, 1_000, true, TIMEOUT_MS)
}

fn add(pending: &PendingProposals, what: &[u8]) -> oneshot::Receiver<Outcome> {
    pending.add(what.to_vec(), Box::new(()))
}

/// Returns the proposals that are sent now, each with its number.
fn sent(pending: &PendingProposals, to: LeaderTerm) -> Vec<(Vec<u8>, u64)> {
    let batch = pending.poll_batch(to, &mut Context::from_waker(Waker::noop()));
    let Poll::Ready(batch) = batch else { return Vec::new() };
    let read = |Outgoing { proposal: bytes, .. }| {
        let trailer = ProposalTrailer::of(&bytes).unwrap();
        assert_eq!(trailer.member, MEMBER);
        (bytes[..bytes.len() - ProposalTrailer::ID_BYTES].to_vec(), trailer.number)
    };
    batch.into_iter().map(read).collect()
}

fn names(sent: &[(Vec<u8>, u64)]) -> Vec<&str> {
    sent.iter().map(|(name, _)| std::str::from_utf8(name).unwrap()).collect()
}

fn reply(index: u64) -> Reply {
    Reply { answer: Ok(Response::MemberPublished), revision: Revision(1), index, deferred: None }
}

fn index(told: &mut oneshot::Receiver<Outcome>) -> Option<Result<u64, Unavailable>> {
    Some(told.try_recv().ok()?.map(|reply| reply.index))
}

#[test]
fn what_gathered_goes_once_in_its_order_and_is_answered_by_number() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    let mut b = add(&pending, b"b");
    let batch = sent(&pending, FIRST);
    assert_eq!(names(&batch), ["a", "b"]);
    assert!(sent(&pending, FIRST).is_empty());
    pending.answer(batch[1].1, reply(8));
    assert_eq!((index(&mut a), index(&mut b)), (None, Some(Ok(8))));
    pending.answer(batch[0].1, reply(9));
    assert_eq!(index(&mut a), Some(Ok(9)));
    // An old entry that is applied again matches no proposal.
    pending.answer(batch[0].1, reply(10));
    pending.answer(7, reply(11));
    pending.answer(u64::MAX, reply(12));
}

#[test]
fn only_what_may_be_delayed_is_marked_also_when_it_is_sent_again() {
    let pending = pending();
    let told =
        [add(&pending, b"a"), pending.add_deferrable(b"b".to_vec(), Box::new(())), add(&pending, b"c")];
    let marks = |to| match pending.poll_batch(to, &mut Context::from_waker(Waker::noop())) {
        Poll::Ready(batch) => batch.iter().map(|outgoing| outgoing.deferrable).collect(),
        Poll::Pending => Vec::new(),
    };
    assert_eq!(marks(FIRST), [false, true, false]);
    pending.leader_term_began(SECOND);
    assert_eq!(marks(SECOND), [false, true, false]);
    drop(told);
}

#[test]
fn a_new_leaders_first_entry_has_what_was_lost_sent_again_and_nothing_else() {
    let pending = pending();
    let (mut a, mut b, mut c) = (add(&pending, b"a"), add(&pending, b"b"), add(&pending, b"c"));
    let batch = sent(&pending, FIRST);
    pending.answer(batch[0].1, reply(5));
    // The first leader may still write the others, so they are not sent yet.
    assert!(sent(&pending, SECOND).is_empty());
    let _d = add(&pending, b"d");
    assert_eq!(names(&sent(&pending, SECOND)), ["d"]);
    pending.leader_term_began(SECOND);
    assert!(sent(&pending, FIRST).is_empty(), "the earlier leader gets nothing any more");
    let again = sent(&pending, SECOND);
    assert_eq!(names(&again), ["b", "c"]);
    assert_eq!(again[0].1, batch[1].1);
    // A late refusal by the earlier leader is ignored.
    pending.refuse(batch[1].1, FIRST, Refusal::Busy);
    assert!(sent(&pending, SECOND).is_empty());
    pending.answer(again[0].1, reply(6));
    pending.answer(again[1].1, reply(7));
    assert_eq!((index(&mut a), index(&mut b), index(&mut c)), (Some(Ok(5)), Some(Ok(6)), Some(Ok(7))));
}

#[test]
fn what_a_broken_stream_lost_is_sent_again_to_the_same_leader_and_what_it_brought_is_not() {
    let pending = pending();
    let _a = add(&pending, b"a");
    let mut b = add(&pending, b"b");
    let batch = sent(&pending, FIRST);
    let doubtful = pending.sent_to(FIRST);
    assert_eq!(doubtful, [batch[0].1, batch[1].1]);
    let _c = add(&pending, b"c");
    assert_eq!(names(&sent(&pending, FIRST)), ["c"]);
    pending.answer(batch[1].1, reply(4));
    pending.send_again(&doubtful, FIRST);
    assert_eq!(index(&mut b), Some(Ok(4)));
    assert_eq!(names(&sent(&pending, FIRST)), ["a"]);
    // The proposals may have gone to another leader meanwhile, which this does not affect.
    pending.leader_term_began(SECOND);
    assert_eq!(names(&sent(&pending, SECOND)), ["a", "c"]);
    pending.send_again(&doubtful, FIRST);
    assert!(sent(&pending, SECOND).is_empty());
}

#[test]
fn a_refusal_is_an_answer_only_when_no_other_leader_could_help() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    let mut b = add(&pending, b"b");
    let batch = sent(&pending, FIRST);
    pending.refuse(batch[0].1, FIRST, Refusal::NotLeader);
    pending.refuse(batch[1].1, FIRST, Refusal::Busy);
    assert_eq!((index(&mut a), index(&mut b)), (None, Some(Err(Unavailable::Busy))));
    assert_eq!(names(&sent(&pending, SECOND)), ["a"]);
}

#[test]
fn what_nobody_waits_for_is_not_sent() {
    let pending = pending();
    drop(add(&pending, b"a"));
    let _b = add(&pending, b"b");
    assert_eq!(names(&sent(&pending, FIRST)), ["b"]);
}

#[test]
fn entries_passed_over_leave_the_outcome_of_what_was_sent_unknown() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    assert_eq!(names(&sent(&pending, FIRST)), ["a"]);
    let mut b = add(&pending, b"b");
    pending.restored();
    assert_eq!((index(&mut a), index(&mut b)), (Some(Err(Unavailable::LeaderChanged)), None));
    assert_eq!(names(&sent(&pending, FIRST)), ["b"]);
}

#[test]
fn after_the_timeout_it_is_over_sent_or_not() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    let mut b = add(&pending, b"b");
    assert_eq!(names(&sent(&pending, FIRST)), ["a", "b"]);
    pending.refuse(1_000 >> 1, FIRST, Refusal::NotLeader);
    let mut c = add(&pending, b"c");
    pending.expire(5);
    let mut d = add(&pending, b"d");
    pending.expire(5 + TIMEOUT_MS - 1);
    assert_eq!(index(&mut a), None);
    pending.expire(5 + TIMEOUT_MS);
    for told in [&mut a, &mut b, &mut c] {
        assert_eq!(index(told), Some(Err(Unavailable::TimedOut)));
    }
    assert_eq!(index(&mut d), None);
    assert_eq!(names(&sent(&pending, SECOND)), ["d"]);
}

#[test]
fn a_repetition_that_was_passed_over_leaves_the_outcome_unknown_if_nobody_was_answered() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    let mut b = add(&pending, b"b");
    let batch = sent(&pending, FIRST);
    pending.answer(batch[0].1, reply(5));
    for (_, number) in &batch {
        pending.skipped(*number, SkipReason::Repeated);
    }
    assert_eq!((index(&mut a), index(&mut b)), (Some(Ok(5)), Some(Err(Unavailable::LeaderChanged))));
}

#[test]
fn what_was_encoded_before_the_level_was_raised_is_sent_again_once_with_a_run() {
    let pending = PendingProposals::new(MEMBER, 1_000, false, TIMEOUT_MS);
    let _told = [add(&pending, b"a"), add(&pending, b"b")];
    let poll = || match pending.poll_batch(FIRST, &mut Context::from_waker(Waker::noop())) {
        Poll::Ready(batch) => batch.into_iter().map(|outgoing| outgoing.proposal).collect(),
        Poll::Pending => Vec::new(),
    };
    let first: Vec<Bytes> = poll();
    assert_eq!(first.iter().map(Bytes::len).collect::<Vec<_>>(), [1 + ProposalTrailer::BYTES; 2]);
    let numbers: Vec<u64> =
        first.iter().map(|proposal| ProposalTrailer::of(proposal).unwrap().number).collect();
    pending.skipped(numbers[0], SkipReason::WithoutRun);
    let again = poll();
    assert_eq!(again.len(), 1);
    assert_eq!(again[0].len(), 1 + ProposalTrailer::ID_BYTES);
    assert_eq!(ProposalTrailer::of(&again[0]).unwrap().number, numbers[0]);
    // Another copy without a run does not affect the proposal that has one.
    pending.skipped(numbers[0], SkipReason::WithoutRun);
    assert!(poll().is_empty());
    let _c = add(&pending, b"c");
    assert_eq!(poll()[0].len(), 1 + ProposalTrailer::ID_BYTES);
}

struct Count(AtomicUsize);

impl ArcWake for Count {
    fn wake_by_ref(count: &Arc<Self>) {
        count.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn a_sender_that_waits_is_woken_once_for_all_that_gather() {
    let pending = pending();
    let woken = Arc::new(Count(AtomicUsize::new(0)));
    let waker = futures::task::waker(woken.clone());
    assert!(pending.poll_batch(FIRST, &mut Context::from_waker(&waker)).is_pending());
    let _told = [add(&pending, b"a"), add(&pending, b"b"), add(&pending, b"c")];
    assert_eq!(woken.0.load(Ordering::SeqCst), 1);
    assert_eq!(sent(&pending, FIRST).len(), 3);
}

#[test]
fn a_share_of_what_may_be_under_way_is_held_until_the_outcome_is_known() {
    let pending = pending();
    let held = Arc::new(());
    let told = pending.add(b"a".to_vec(), Box::new(held.clone()));
    let batch = sent(&pending, FIRST);
    drop(told);
    assert_eq!(Arc::strong_count(&held), 2, "whoever asked went away, but it may yet be written");
    pending.answer(batch[0].1, reply(5));
    assert_eq!(Arc::strong_count(&held), 1);
}
