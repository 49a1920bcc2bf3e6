//! Records which messages each follower has acknowledged, so that a leader can confirm that it was
//! still the leader when a read began.
//!
//! openraft confirms leadership too, but 0.10.0-alpha.37 can mistake the response to an earlier
//! message for one to the latest. A former leader could then serve a read that misses the latest
//! writes. Version 0.10.2 corrects this, and makes this module unnecessary.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

/// The latest message that each follower has acknowledged. Clones share it.
#[derive(Clone)]
pub struct FollowerAcks {
    local_id: u64,
    /// Number of reads that have begun. It orders reads and messages.
    reads: Arc<AtomicU64>,
    latest: watch::Sender<BTreeMap<u64, Sent>>,
}

/// A message of this member as the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sent {
    term: u64,
    /// Number of reads that had begun when the message was sent.
    reads: u64,
}

impl FollowerAcks {
    pub fn new(local_id: u64) -> FollowerAcks {
        FollowerAcks { local_id, reads: Arc::default(), latest: watch::Sender::default() }
    }

    /// Registers a new read, and returns its sequence number.
    pub fn begin_read(&self) -> u64 {
        self.reads.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Returns a stamp that orders a message relative to reads. Call this before sending.
    pub fn stamp(&self, term: u64) -> Sent {
        Sent { term, reads: self.reads.load(Ordering::Acquire) }
    }

    /// Records that `follower` accepted `message`. Only its newest acknowledgement is kept.
    pub fn add(&self, follower: u64, message: Sent) {
        self.latest.send_modify(|latest| {
            let newest = latest.entry(follower).or_insert(message);
            if (message.term, message.reads) > (newest.term, newest.reads) {
                *newest = message;
            }
        });
    }

    /// Waits until a majority of each voter set has acknowledged a message sent in `term` after
    /// read number `read` began. This confirms that no newer leader existed at the read's start.
    pub async fn wait_for_quorum(&self, voters: &[BTreeSet<u64>], term: u64, read: u64) {
        let mut latest = self.latest.subscribe();
        // Cannot fail, because `self` keeps the sender alive.
        let _ = latest.wait_for(|latest| self.is_quorum(latest, voters, term, read)).await;
    }

    /// Returns whether a majority of each set of `voters` has acknowledged a message that was sent
    /// in `term` after `read` began. There are two sets during a joint configuration.
    fn is_quorum(
        &self,
        latest: &BTreeMap<u64, Sent>,
        voters: &[BTreeSet<u64>],
        term: u64,
        read: u64,
    ) -> bool {
        let acked = |voter: &&u64| {
            let ack = latest.get(voter);
            **voter == self.local_id || ack.is_some_and(|sent| sent.term == term && sent.reads >= read)
        };
        voters.iter().all(|voters| voters.iter().filter(acked).count() > voters.len() / 2)
    }
}

/// Messages with entries on one stream to a follower, in order. A follower names the last entry
/// that it has written, which only one of them contains.
pub struct EntriesInFlight {
    acks: FollowerAcks,
    follower: u64,
    /// Index of each message's last entry.
    unacked: Mutex<VecDeque<(u64, Sent)>>,
}

impl EntriesInFlight {
    pub fn new(acks: FollowerAcks, follower: u64) -> EntriesInFlight {
        EntriesInFlight { acks, follower, unacked: Mutex::default() }
    }

    /// Records a message whose last entry has the index `last`. Call it before sending.
    pub fn record_send(&self, term: u64, last: u64) {
        self.unacked.lock().push_back((last, self.acks.stamp(term)));
    }

    /// Records that the entries up to this index are durable.
    pub fn record_durable(&self, index: u64) {
        let mut unacked = self.unacked.lock();
        let acked = unacked.partition_point(|(last, _)| *last <= index);
        // Only the newest acknowledged message matters.
        if let Some((_, message)) = unacked.drain(..acked).next_back() {
            self.acks.add(self.follower, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn quorum_counts_only_later_messages_of_the_same_term() {
        let acks = FollowerAcks::new(1);
        let earlier = acks.stamp(7);
        let read = acks.begin_read();
        let later = acks.stamp(7);
        let proven =
            |voters: &[BTreeSet<u64>]| acks.wait_for_quorum(voters, 7, read).now_or_never().is_some();
        assert!(proven(&[BTreeSet::from([1])]));

        let voters = [BTreeSet::from([1, 2, 3, 4, 5])];
        acks.add(2, later);
        acks.add(2, earlier);
        acks.add(3, earlier);
        acks.add(4, acks.stamp(8));
        acks.add(6, later);
        assert!(!proven(&voters));

        acks.add(3, later);
        assert!(proven(&voters));
        assert!(!proven(&[voters[0].clone(), BTreeSet::from([1, 4])]));
    }

    #[test]
    fn entry_ack_counts_for_the_message_that_carried_it() {
        let acks = FollowerAcks::new(1);
        let voters = [BTreeSet::from([1, 2, 3])];
        let entries = EntriesInFlight::new(acks.clone(), 2);
        entries.record_send(7, 10);
        let read = acks.begin_read();
        entries.record_send(7, 12);
        let proven = || acks.wait_for_quorum(&voters, 7, read).now_or_never().is_some();

        for index in [10, 10, 11] {
            entries.record_durable(index);
            assert!(!proven(), "after the ack of index {index}");
        }

        entries.record_durable(12);
        assert!(proven());
    }
}
