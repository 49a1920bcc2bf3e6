//! The position, the members and the log of a cluster that begins with data instead of a founding
//! entry. The result is the same as after installing a snapshot:
//!
//! ```text
//!   store    applied = the position, with the members in it
//!   log      purged up to the position, empty, with a vote of its term for no member
//! ```
//!
//! A member that starts empty is behind that position, so it receives the state from the leader.

use std::io;

use bytes::Bytes;
use prost::Message;
use tenure_disk::wal::{LogId, Vote, Wal};
use tenure_proto::internal::{Applied, LogPosition, Membership, Node, StoredMember, VoterSet};
use tenure_state::stored;

use crate::ids::MemberId;

/// Returns the store's applied position. All `members` are voters.
pub(crate) fn applied(position: LogPosition, members: &[Node], revision: i64, compacted: i64) -> Applied {
    let voters = VoterSet { ids: members.iter().map(|node| node.id).collect() };
    Applied {
        position: Some(position),
        membership_position: Some(position),
        membership: Some(Membership { configs: vec![voters], nodes: members.to_vec() }),
        revision,
        compacted,
        installed: false,
    }
}

/// Encodes each member as a metadata key-value pair, with only its id and peer URLs set.
pub(crate) fn members(members: &[Node]) -> impl Iterator<Item = (Bytes, Bytes)> {
    members.iter().map(|node| {
        let member =
            StoredMember { id: node.id, peer_urls: node.peer_urls.clone(), ..StoredMember::default() };
        (stored::member_key(node.id), member.encode_to_vec().into())
    })
}

/// Purges the log up to `position`, which is not before its end, and waits until that is durable.
pub(crate) fn reset_log(wal: &Wal, position: LogPosition) -> io::Result<()> {
    wal.purge(LogId { term: position.term, node: position.node, index: position.index });

    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    let vote = Vote { term: position.term, node: position.node, committed: false };
    wal.save_vote(vote, move |outcome| drop(sender.send(outcome)));
    receiver.recv().unwrap_or_else(|_| Err(io::Error::other("the log was closed")))
}

/// Returns whether `member` has promised nothing since a timeline began its log: it has neither
/// received an entry nor voted for another member.
pub fn is_untouched(wal: &Wal, member: MemberId) -> bool {
    let state = wal.state();
    let is_first_state = state.last == state.last_purged && state.last.is_some_and(|last| last.node == 0);
    is_first_state && wal.vote().is_none_or(|vote| vote.node == 0 || vote.node == member.0)
}
