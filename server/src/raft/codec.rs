//! Converts between openraft's values and our own encoding. openraft's serialisation is never
//! stored, because its layout may change with each version. Ours only gains fields.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::vote::RaftLeaderId;
use tenure_data::entry::Payload;
use tenure_disk::wal as disk;
use tenure_proto::internal::{self, VoterSet};

use super::types::{CommittedLeaderId, Entry, LogId, Membership, Peer, StoredMembership, Vote};

pub fn encode_entry(entry: &Entry) -> Bytes {
    let payload = match &entry.payload {
        EntryPayload::Normal(proposal) => Payload::Command(proposal.clone()),
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Membership(membership) => Payload::Membership(encode_membership(membership)),
    };
    payload.encode()
}

pub fn decode_entry(id: disk::LogId, bytes: Bytes) -> io::Result<Entry> {
    let payload = match Payload::decode(id, bytes)? {
        Payload::Command(proposal) => EntryPayload::Normal(proposal),
        Payload::Blank => EntryPayload::Blank,
        Payload::Membership(message) => EntryPayload::Membership(decode_membership(message)?),
    };
    Ok(Entry::new(from_disk_id(id), payload))
}

pub fn from_disk_id(id: disk::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term, id.node), id.index)
}

pub fn to_disk_id(id: &LogId) -> disk::LogId {
    let leader = id.committed_leader_id();
    disk::LogId { term: leader.term, node: leader.node_id, index: id.index() }
}

pub fn from_disk_vote(vote: disk::Vote) -> Vote {
    if vote.committed { Vote::new_committed(vote.term, vote.node) } else { Vote::new(vote.term, vote.node) }
}

pub fn to_disk_vote(vote: &Vote) -> disk::Vote {
    disk::Vote { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
}

pub fn encode_membership(membership: &Membership) -> internal::Membership {
    let configs = membership.get_joint_config();
    internal::Membership {
        configs: configs.iter().map(|ids| VoterSet { ids: ids.iter().copied().collect() }).collect(),
        nodes: membership.nodes().map(|(id, peer)| encode_node(*id, peer)).collect(),
    }
}

pub fn decode_membership(message: internal::Membership) -> io::Result<Membership> {
    let configs: Vec<BTreeSet<u64>> =
        message.configs.into_iter().map(|set| set.ids.into_iter().collect()).collect();
    let nodes: BTreeMap<u64, Peer> = message.nodes.into_iter().map(decode_node).collect();
    // A store that has applied no membership yet has an empty one, which needs no validation.
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }

    Membership::new(configs, nodes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))
}

fn encode_node(id: u64, peer: &Peer) -> internal::Node {
    internal::Node { id, peer_urls: peer.peer_urls.clone(), voter_wanted: peer.voter_wanted }
}

fn decode_node(node: internal::Node) -> (u64, Peer) {
    let internal::Node { id, peer_urls, voter_wanted } = node;
    (id, Peer { peer_urls, voter_wanted })
}

pub fn encode_log_id(id: &LogId) -> internal::LogPosition {
    let disk::LogId { term, node, index } = to_disk_id(id);
    internal::LogPosition { term, node, index }
}

pub fn decode_log_id(message: &internal::LogPosition) -> LogId {
    from_disk_id(disk::LogId { term: message.term, node: message.node, index: message.index })
}

pub fn decode_stored_membership(applied: &internal::Applied) -> io::Result<StoredMembership> {
    let log_id = applied.membership_position.as_ref().map(decode_log_id);
    Ok(StoredMembership::new(log_id, decode_membership(applied.membership.clone().unwrap_or_default())?))
}
