//! The state of this member's contact with each other member, and of its own disks. The connections
//! and `monitor.rs` share it without involving openraft's task, which may be waiting for the disk.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tenure_data::ids::MemberId;
use tenure_proto::internal::DiskReport;

use super::types::LeaderTerm;

/// Number of failures that is logged. A member that has stopped fails a heartbeat earlier.
const LOGGED_FAILURES: u32 = 5;

/// Handle to the shared state.
#[derive(Clone, Default)]
pub struct Contacts(Arc<Mutex<ContactTable>>);

/// Connections reset the durations in this table, and the monitor advances them.
#[derive(Default)]
pub struct ContactTable {
    /// This member's disks.
    pub disks: DiskReport,
    /// This member's `--leader-priority`.
    pub priority: u32,
    /// The latest leader from which a message has arrived.
    pub leader: LeaderTerm,
    pub leader_committed: u64,
    /// A term, and the round trip to this member that its leader has reported.
    pub leader_round_trip_us: Option<(u64, u32)>,
    /// Time since a message from the leader. On the leader: since a response from a quorum.
    pub silent_ms: u64,
    /// The last term in which this member asked another one to lead.
    pub transferred_term: u64,
    /// The last term that the previous leader has asked this member to lead.
    pub offered_term: u64,
    /// This member is about to stop, and must not be elected.
    pub is_leaving: bool,
    /// The term whose heartbeats are suspended, so that the followers can elect another leader.
    pub muted_term: Option<u64>,
    /// The error of the last snapshot that this member could not store, until it has caught up.
    pub snapshot_error: Option<String>,
    pub members: BTreeMap<u64, Contact>,
}

/// Knowledge about one other member.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    /// Number of open streams of forwarded proposals, in either direction.
    pub links: usize,
    /// Time without such a stream, while heartbeats got through.
    pub unlinked_ms: u64,
    /// The error that ended this member's last stream to it.
    pub link_error: String,
    /// Its last response to a heartbeat of this member.
    pub response: Option<HeartbeatResponse>,
    /// The leader priority that it reported when this member last opened a heartbeat stream to it.
    pub priority: u32,
    /// The term, and the highest index that it has acknowledged to this member as that term's
    /// leader.
    pub acknowledged: (u64, u64),
    /// Number of consecutive failures to send it entries or a snapshot, while heartbeats got through.
    pub replication_failures: u32,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct HeartbeatResponse {
    pub age_ms: u64,
    pub round_trip_ms: u64,
    pub disks: DiskReport,
}

impl Contacts {
    pub fn lock(&self) -> MutexGuard<'_, ContactTable> {
        self.0.lock()
    }

    /// Counts a failure to send entries or a snapshot to `member`, and logs one that persists.
    pub fn replication_failed(&self, member: u64, error: &dyn Display) {
        let mut table = self.lock();
        let contact = table.member(member);
        contact.replication_failures = contact.replication_failures.saturating_add(1);

        if contact.replication_failures == LOGGED_FAILURES {
            tracing::warn!(
                member = %MemberId(member), %error,
                "a member responds to heartbeats, but cannot receive the log; see its own log"
            );
        }
    }

    /// Registers an open proposal stream to or from `member`, until the returned guard is dropped.
    pub fn link(&self, member: u64) -> Link {
        let mut table = self.lock();
        let contact = table.member(member);
        contact.links += 1;
        contact.unlinked_ms = 0;
        Link { contacts: self.clone(), member }
    }
}

impl ContactTable {
    pub fn member(&mut self, member: u64) -> &mut Contact {
        self.members.entry(member).or_default()
    }

    /// Records a message from a leader, unless a later leader is already known. `committed` is the
    /// commit index in the message.
    pub fn record_leader_contact(&mut self, leader: LeaderTerm, committed: u64) {
        if leader >= self.leader {
            self.leader = leader;
            self.leader_committed = self.leader_committed.max(committed);
            self.silent_ms = 0;
        }
    }

    pub fn acknowledge(&mut self, member: u64, term: u64, index: u64) {
        let contact = self.member(member);
        if (term, index) > contact.acknowledged {
            contact.acknowledged = (term, index);
            contact.replication_failures = 0;
        }
    }

    pub fn has_acknowledged(&mut self, member: u64, term: u64, index: u64) -> bool {
        let (known_term, known_index) = self.member(member).acknowledged;
        known_term == term && known_index >= index
    }
}

/// Evidence that a follower can connect to its leader. Both hold one while the follower's stream of
/// proposals is open, which followers of all versions keep open at all times.
pub struct Link {
    contacts: Contacts,
    member: u64,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.contacts.lock().member(self.member).links -= 1;
    }
}
