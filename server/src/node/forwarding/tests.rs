//! Tests of `PendingProposals`: when and where proposals are sent, and the outcomes for callers.
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use futures::task::ArcWake;
use tenure_data::entry::ProposalTrailer;
use tenure_state::{Response, Revision};
use tokio::sync::oneshot;

use super::pending::{Outcome, Outgoing, PendingProposals, Refusal};
use crate::raft::{LeaderTerm, Reply, Unavailable};

const MEMBER: u64 = 0xa;
const TIMEOUT_MS: u64 = 7_000;
const FIRST: LeaderTerm = LeaderTerm { term: 3, member: 1 };
const SECOND: LeaderTerm = LeaderTerm { term: 4, member: 2 };

fn pending() -> PendingProposals {
    PendingProposals::new(MEMBER, 1_000, TIMEOUT_MS)
}

fn add(pending: &PendingProposals, payload: &[u8]) -> oneshot::Receiver<Outcome> {
    pending.add(payload.to_vec(), Box::new(()))
}

/// Returns the proposals that are sent now, each with its number.
fn sent(pending: &PendingProposals, leader: LeaderTerm) -> Vec<(Vec<u8>, u64)> {
    let batch = pending.poll_batch(leader, &mut Context::from_waker(Waker::noop()));
    let Poll::Ready(batch) = batch else { return Vec::new() };
    let read = |Outgoing { proposal: bytes, .. }| {
        let trailer = ProposalTrailer::decode(&bytes).unwrap();
        assert_eq!(trailer.member, MEMBER);
        (bytes[..bytes.len() - ProposalTrailer::ID_BYTES].to_vec(), trailer.number)
    };
    batch.into_iter().map(read).collect()
}

fn names(sent: &[(Vec<u8>, u64)]) -> Vec<&str> {
    sent.iter().map(|(name, _)| std::str::from_utf8(name).unwrap()).collect()
}

fn reply(index: u64) -> Reply {
    Reply { result: Ok(Response::MemberPublished), revision: Revision(1), index, deferred: None }
}

/// Returns the log index or error with which a proposal completed, or `None` if it is pending.
fn index(receiver: &mut oneshot::Receiver<Outcome>) -> Option<Result<u64, Unavailable>> {
    Some(receiver.try_recv().ok()?.map(|reply| reply.index))
}

#[test]
fn proposals_are_sent_once_in_order_and_completed_by_number() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    let mut b = add(&pending, b"b");

    let batch = sent(&pending, FIRST);
    assert_eq!(names(&batch), ["a", "b"]);
    assert!(sent(&pending, FIRST).is_empty());

    pending.complete(batch[1].1, reply(8));
    assert_eq!((index(&mut a), index(&mut b)), (None, Some(Ok(8))));
    pending.complete(batch[0].1, reply(9));
    assert_eq!(index(&mut a), Some(Ok(9)));

    // An old entry that is applied again matches no proposal.
    pending.complete(batch[0].1, reply(10));
    pending.complete(7, reply(11));
    pending.complete(u64::MAX, reply(12));
}

#[test]
fn deferrable_flag_survives_a_resend() {
    let pending = pending();
    let receivers =
        [add(&pending, b"a"), pending.add_deferrable(b"b".to_vec(), Box::new(())), add(&pending, b"c")];
    let deferrable_flags = |leader| match pending.poll_batch(leader, &mut Context::from_waker(Waker::noop()))
    {
        Poll::Ready(batch) => batch.iter().map(|outgoing| outgoing.deferrable).collect(),
        Poll::Pending => Vec::new(),
    };

    assert_eq!(deferrable_flags(FIRST), [false, true, false]);
    pending.on_new_term(SECOND);
    assert_eq!(deferrable_flags(SECOND), [false, true, false]);
    drop(receivers);
}

#[test]
fn new_term_resends_only_lost_proposals() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    let mut b = add(&pending, b"b");
    let mut c = add(&pending, b"c");
    let batch = sent(&pending, FIRST);
    pending.complete(batch[0].1, reply(5));

    // The first leader may still write the others, so they are not sent yet.
    assert!(sent(&pending, SECOND).is_empty());
    let _d = add(&pending, b"d");
    assert_eq!(names(&sent(&pending, SECOND)), ["d"]);

    pending.on_new_term(SECOND);
    assert!(sent(&pending, FIRST).is_empty(), "nothing is sent to the previous leader");
    let resent = sent(&pending, SECOND);
    assert_eq!(names(&resent), ["b", "c"]);
    assert_eq!(resent[0].1, batch[1].1);

    // A late refusal by the earlier leader is ignored.
    pending.refuse(batch[1].1, FIRST, Refusal::Busy);
    assert!(sent(&pending, SECOND).is_empty());

    pending.complete(resent[0].1, reply(6));
    pending.complete(resent[1].1, reply(7));
    assert_eq!((index(&mut a), index(&mut b), index(&mut c)), (Some(Ok(5)), Some(Ok(6)), Some(Ok(7))));
}

#[test]
fn broken_stream_resends_only_unapplied_proposals() {
    let pending = pending();
    let _a = add(&pending, b"a");
    let mut b = add(&pending, b"b");
    let batch = sent(&pending, FIRST);
    let unconfirmed = pending.sent_to(FIRST);
    assert_eq!(unconfirmed, [batch[0].1, batch[1].1]);

    let _c = add(&pending, b"c");
    assert_eq!(names(&sent(&pending, FIRST)), ["c"]);

    pending.complete(batch[1].1, reply(4));
    pending.resend(&unconfirmed, FIRST);
    assert_eq!(index(&mut b), Some(Ok(4)));
    assert_eq!(names(&sent(&pending, FIRST)), ["a"]);

    // The proposals may have gone to another leader meanwhile, which this does not affect.
    pending.on_new_term(SECOND);
    assert_eq!(names(&sent(&pending, SECOND)), ["a", "c"]);
    pending.resend(&unconfirmed, FIRST);
    assert!(sent(&pending, SECOND).is_empty());
}

#[test]
fn busy_refusal_fails_and_not_leader_refusal_retries() {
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
fn cancelled_proposal_is_not_sent() {
    let pending = pending();
    drop(add(&pending, b"a"));
    let _b = add(&pending, b"b");
    assert_eq!(names(&sent(&pending, FIRST)), ["b"]);
}

#[test]
fn snapshot_restore_fails_only_sent_proposals() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    assert_eq!(names(&sent(&pending, FIRST)), ["a"]);
    let mut b = add(&pending, b"b");

    pending.on_restored();
    assert_eq!((index(&mut a), index(&mut b)), (Some(Err(Unavailable::LeaderChanged)), None));
    assert_eq!(names(&sent(&pending, FIRST)), ["b"]);
}

#[test]
fn sent_and_unsent_proposals_time_out() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    let mut b = add(&pending, b"b");
    let batch = sent(&pending, FIRST);
    assert_eq!(names(&batch), ["a", "b"]);
    pending.refuse(batch[0].1, FIRST, Refusal::NotLeader);

    let mut c = add(&pending, b"c");
    pending.expire(5);
    let mut d = add(&pending, b"d");
    pending.expire(5 + TIMEOUT_MS - 1);
    assert_eq!(index(&mut a), None);

    pending.expire(5 + TIMEOUT_MS);
    for receiver in [&mut a, &mut b, &mut c] {
        assert_eq!(index(receiver), Some(Err(Unavailable::TimedOut)));
    }
    assert_eq!(index(&mut d), None);
    assert_eq!(names(&sent(&pending, SECOND)), ["d"]);
}

#[test]
fn skipped_duplicate_fails_a_still_pending_proposal() {
    let pending = pending();
    let mut a = add(&pending, b"a");
    let mut b = add(&pending, b"b");
    let batch = sent(&pending, FIRST);

    pending.complete(batch[0].1, reply(5));
    for (_, number) in &batch {
        pending.on_skipped(*number);
    }

    assert_eq!((index(&mut a), index(&mut b)), (Some(Ok(5)), Some(Err(Unavailable::LeaderChanged))));
}

struct WakeCounter(AtomicUsize);

impl ArcWake for WakeCounter {
    fn wake_by_ref(count: &Arc<Self>) {
        count.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn sender_is_woken_once_per_batch() {
    let pending = pending();
    let woken = Arc::new(WakeCounter(AtomicUsize::new(0)));
    let waker = futures::task::waker(woken.clone());
    assert!(pending.poll_batch(FIRST, &mut Context::from_waker(&waker)).is_pending());

    let _receivers = [add(&pending, b"a"), add(&pending, b"b"), add(&pending, b"c")];
    assert_eq!(woken.0.load(Ordering::SeqCst), 1);
    assert_eq!(sent(&pending, FIRST).len(), 3);
}

#[test]
fn reservation_is_held_until_the_outcome_is_known() {
    let pending = pending();
    let reservation = Arc::new(());
    let receiver = pending.add(b"a".to_vec(), Box::new(reservation.clone()));
    let batch = sent(&pending, FIRST);

    drop(receiver);
    assert_eq!(Arc::strong_count(&reservation), 2, "a cancelled proposal may still be written");

    pending.complete(batch[0].1, reply(5));
    assert_eq!(Arc::strong_count(&reservation), 1);
}
