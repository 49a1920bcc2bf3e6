//! Membership of the cluster and its changes. Each change is one entry and affects at most one
//! voter. It is based on the membership from which it was computed, so that no two changes can undo
//! each other. The layer above decides whether a change is safe to make.
//!
//! Adding or removing a single voter needs no joint majorities: any majority before and any
//! majority after the change have a member in common. (Raft dissertation, 4.1. The leader must have
//! committed an entry of its own term first, which openraft checks.)

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{EntryPayload, Instant};

use super::types::{LogId, Membership, Peer, TypeConfig};
use super::{Consensus, Disk, Unavailable};

/// A member as the consensus sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Participant {
    pub peer_urls: Vec<String>,
    pub is_voter: bool,
    /// The member is a voter, or becomes one once it has caught up.
    pub voter_wanted: bool,
}

/// The members according to the newest membership entry, committed or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    pub participants: BTreeMap<u64, Participant>,
    log_id: Option<LogId>,
}

impl Roster {
    /// Returns the index of the membership entry.
    pub fn index(&self) -> u64 {
        self.log_id.map_or(0, |id| id.index)
    }

    pub fn voters(&self) -> impl Iterator<Item = u64> {
        self.participants.iter().filter(|(_, participant)| participant.is_voter).map(|(id, _)| *id)
    }
}

/// The leader's knowledge about another member's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Follower {
    /// Index up to which the member's log is known to match the leader's.
    pub matched: u64,
    /// Time since the last message that the member has acknowledged was sent. `None` if it never
    /// responded to this leader. A member whose disk is stalled counts as silent since the stall
    /// began.
    pub last_contact: Option<Duration>,
    /// Index up to which the member has applied and stored the log; 0 if its version does not say.
    pub stored: u64,
    /// The member has a connection to the leader, besides the leader's connections to it.
    pub is_linked: bool,
    /// The member's `--leader-priority`.
    pub priority: u32,
}

/// A change to the roster with which it is passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a member without a vote.
    Add {
        id: u64,
        peer_urls: Vec<String>,
        voter_wanted: bool,
    },
    /// Makes a member a voter.
    Promote {
        id: u64,
    },
    Remove {
        id: u64,
    },
    Move {
        id: u64,
        peer_urls: Vec<String>,
    },
}

/// Reason why a change was not made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeError {
    /// Another change was made first or is in progress, or the leader is new. Callers should read
    /// the roster again.
    Retry,
    Unavailable(Unavailable),
    /// openraft rejects the change, and a retry would not help. Holds openraft's message.
    Rejected(String),
}

impl Consensus {
    pub fn roster(&self) -> Roster {
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        let voters: BTreeSet<u64> = stored.membership().voter_ids().collect();
        let participant = |(id, peer): (&u64, &Peer)| {
            let Peer { peer_urls, voter_wanted } = peer.clone();
            (*id, Participant { peer_urls, is_voter: voters.contains(id), voter_wanted })
        };

        Roster {
            participants: stored.membership().nodes().map(participant).collect(),
            log_id: *stored.log_id(),
        }
    }

    /// Returns all other members as the leader sees them, or `None` if this member does not lead.
    pub fn followers(&self) -> Option<BTreeMap<u64, Follower>> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let replication = metrics.replication?;
        let heartbeats = metrics.heartbeat?;
        let election_ms = self.peers.response_timeout().as_millis() as u64;

        let mut followers = BTreeMap::new();
        for (id, matched) in replication.into_iter().filter(|(id, _)| *id != metrics.id) {
            let mut table = self.contacts.lock();
            let contact = table.member(id);
            let disks = contact.response.map(|response| response.disks).unwrap_or_default();

            // A stalled member still responds to heartbeats, but must not count as connected. Its
            // last contact is therefore dated back to the start of the stall.
            let stalled_ms = Disk::stalled(&disks, election_ms).map_or(0, |disk| disk.wait_ms(&disks));
            let last_heartbeat = heartbeats.get(&id).copied().flatten();
            let last_contact =
                last_heartbeat.map(|sent_at| sent_at.elapsed().max(Duration::from_millis(stalled_ms)));

            let follower = Follower {
                matched: matched.map_or(0, |log_id| log_id.index),
                last_contact,
                stored: disks.stored,
                is_linked: contact.links > 0,
                priority: contact.priority,
            };
            followers.insert(id, follower);
        }
        Some(followers)
    }

    /// Returns this member's `--leader-priority`.
    pub fn priority(&self) -> u32 {
        self.contacts.lock().priority
    }

    /// Returns the priority that `member` reported when this member last led, or 0 if there is none.
    pub fn priority_of(&self, member: u64) -> u32 {
        if member == self.peers.local_id().0 {
            return self.priority();
        }
        self.contacts.lock().members.get(&member).map_or(0, |contact| contact.priority)
    }

    /// Commits a membership change, and returns its log index once it is applied. Fails if this
    /// member is not the leader, or if `roster` is no longer the current membership.
    pub async fn change(&self, roster: &Roster, change: Change) -> Result<u64, ChangeError> {
        let precondition = [Precondition::LastMembershipLogId { last_membership_log_id: roster.log_id }];
        let membership = next_membership(roster, change).map_err(ChangeError::Rejected)?;
        let written =
            self.raft.append_membership(membership, EntryPayload::Blank, precondition).boxed().await;
        written.map(|written| written.log_id.index).map_err(to_change_error)
    }
}

/// Returns the membership after the change, or an error that says why the change is impossible.
fn next_membership(roster: &Roster, change: Change) -> Result<Membership, String> {
    let mut voters: BTreeSet<u64> = roster.voters().collect();
    let mut peers: BTreeMap<u64, Peer> = BTreeMap::new();
    for (id, Participant { peer_urls, voter_wanted, .. }) in roster.participants.clone() {
        peers.insert(id, Peer { peer_urls, voter_wanted });
    }

    match change {
        Change::Add { id, peer_urls, voter_wanted } => {
            peers.insert(id, Peer { peer_urls, voter_wanted });
        }
        Change::Promote { id } => {
            voters.insert(id);
        }
        Change::Remove { id } => {
            voters.remove(&id);
            peers.remove(&id);
        }
        Change::Move { id, peer_urls } => {
            peers.entry(id).or_default().peer_urls = peer_urls;
        }
    }

    debug_assert!(voters.len().abs_diff(roster.voters().count()) <= 1, "no joint majority is used");
    Membership::new(vec![voters], peers).map_err(|error| error.to_string())
}

fn to_change_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ChangeError {
    match error {
        RaftError::Fatal(_) => ChangeError::Unavailable(Unavailable::Stopped),
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => {
            ChangeError::Unavailable(Unavailable::NoLeader)
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            ChangeError::Unavailable(Unavailable::LeaderChanged)
        }
        RaftError::APIError(
            ClientWriteError::PreconditionFailed(_)
            | ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            ),
        ) => ChangeError::Retry,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            ChangeError::Rejected(error.to_string())
        }
    }
}
