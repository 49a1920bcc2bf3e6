//! Operations on the log and the store of a stopped member: recovering the state from both, and
//! making the member the only one of its cluster.
//!
//! A stopped member knows that an entry is committed if its store has applied it, or if the log
//! recorded it as committed. Later entries may never have been acknowledged. They are left out, as
//! in etcd.

use std::fmt;

use bytes::Bytes;
use tenure_disk::store::Store;
use tenure_disk::wal::{LogId, Vote, Wal};
use tenure_proto::internal::{Applied, LogPosition, Membership, Node, VoterSet};
use tenure_state::{Admission, Fatal, Machine, Position};

use crate::apply::Batch;
use crate::entry::Payload;
use crate::load;

/// Maximum size of the entries read from the log at a time, in bytes.
const READ_BYTES: u64 = 4 << 20;

/// Result of [`make_sole_member`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SoleMembership {
    /// Ids of the members that are no longer in the cluster.
    pub removed_members: Vec<u64>,
    /// Number of entries at the end of the log that were dropped because they were not known to be
    /// committed.
    pub dropped_entries: u64,
}

/// The state of a stopped member.
pub struct Recovered {
    pub machine: Machine,
    pub store: Store,
    /// Number of entries at the end of the log that are not known to be committed and are not in
    /// the state.
    pub uncommitted: u64,
}

/// Forces a single-member cluster: drops the entries that are not known to be committed, and
/// durably appends a membership entry that lists only `member`. Returns `None` if `member` is
/// already the only member, or if the log and the store are empty.
///
/// # Errors
/// The member is not in its cluster, or the log cannot be read or written.
pub fn make_sole_member(member: u64, wal: &Wal, store: &Store) -> Result<Option<SoleMembership>, Fatal> {
    load::check_consistency(wal, store)?;
    let applied = load::applied(store)?;
    let applied_id = applied.position.map(|position| LogId {
        term: position.term,
        node: position.node,
        index: position.index,
    });
    let last = wal.state().last;
    if applied_id.is_none() && last.is_none() {
        return Ok(None);
    }

    let committed = committed_index(wal, applied_id.map_or(0, |id| id.index));
    let membership = membership_at(wal, &applied, committed)?;
    let Some(local) = membership.nodes.iter().find(|node| node.id == member) else {
        return Err(Fatal(format!(
            "member {member:x} was removed from its cluster, so it cannot become the only member; save its data \
             with `tenure snapshot save --data-dir` and restore that backup"
        )));
    };
    let removed_members: Vec<u64> =
        membership.nodes.iter().map(|node| node.id).filter(|id| *id != member).collect();
    if removed_members.is_empty() {
        return Ok(None);
    }

    // Drop the uncommitted entries, so that the new entry follows the committed ones.
    match applied_id {
        // The member stopped after installing a snapshot, but before resetting its log to match.
        Some(applied_id) if applied.installed && wal.id(applied_id.index) != Some(applied_id) => {
            wal.truncate_after(None);
            wal.purge(applied_id);
        }
        _ => wal.truncate_after(Some(committed)),
    }

    let sole_membership = Membership {
        configs: vec![VoterSet { ids: vec![member] }],
        nodes: vec![Node { id: member, peer_urls: local.peer_urls.clone(), voter_wanted: true }],
    };
    append_membership(member, wal, committed + 1, last, sole_membership)?;
    let dropped_entries = last.map_or(0, |last| last.index.saturating_sub(committed));
    Ok(Some(SoleMembership { removed_members, dropped_entries }))
}

/// Appends a membership entry at `index`, marks it as committed, and waits until it is durable.
/// Also saves a vote for `member` in a new term, above those of the saved vote and of `last`, the
/// log's last entry before its truncation.
fn append_membership(
    member: u64,
    wal: &Wal,
    index: u64,
    last: Option<LogId>,
    membership: Membership,
) -> Result<(), Fatal> {
    let vote_term = wal.vote().map_or(0, |vote| vote.term);
    let log_term = last.map_or(0, |last| last.term);
    let term = vote_term.max(log_term) + 1;
    let id = LogId { term, node: member, index };
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);

    // The vote needs no callback: the log writes in order, so it is durable once the entry is.
    wal.save_vote(Vote { term, node: member, committed: true }, |_| {});
    wal.save_committed(Some(id));
    let entry = Payload::Membership(membership).encode();
    wal.append(vec![(id, entry)], move |outcome| drop(sender.send(outcome)));

    let written = receiver.recv().map_err(fatal)?;
    written.map_err(|error| Fatal(format!("cannot write the log: {error}; check the disk")))
}

/// Returns the index of the last entry that this member knows to be committed.
fn committed_index(wal: &Wal, applied: u64) -> u64 {
    let last = wal.state().last.map_or(0, |last| last.index);
    // The saved index is only a hint: it may be beyond the end of the log, or behind the store.
    let hint = wal.committed().map_or(0, |committed| committed.index);
    hint.min(last).max(applied)
}

/// Returns the membership as of entry `upto`.
fn membership_at(wal: &Wal, applied: &Applied, upto: u64) -> Result<Membership, Fatal> {
    let mut newest = applied.membership.clone().unwrap_or_default();
    let mut next = applied.position.map_or(0, |position| position.index) + 1;
    while let Some(entries) = read_entries(wal, &mut next, upto)? {
        for (id, bytes) in entries {
            if let Payload::Membership(found) = Payload::decode(id, bytes).map_err(fatal)? {
                newest = found;
            }
        }
    }
    Ok(newest)
}

/// Rebuilds a stopped member's state by loading the store and replaying the committed log entries.
/// Blocks on disk I/O.
pub fn recover(wal: &Wal, store: Store) -> Result<Recovered, Fatal> {
    let cached_record_bytes_max = 0;
    let mut machine = load::machine(&store, cached_record_bytes_max)?;
    load::check_consistency(wal, &store)?;
    let mut applied = load::applied(&store)?;
    let applied_index = applied.position.map_or(0, |position| position.index);
    let committed = committed_index(wal, applied_index);

    let mut next = applied_index + 1;
    while let Some(entries) = read_entries(wal, &mut next, committed)? {
        let mut batch = Batch::new(&mut machine, &store, entries.len());
        for (id, bytes) in entries {
            let payload = Payload::decode(id, bytes).map_err(fatal)?;
            apply_entry(&mut batch, id, payload, &mut applied)?;
        }
        batch.write(applied.clone())?;
        // Bounds the memory for writes that are not on disk yet.
        store.drained().wait()?;
    }

    let last = wal.state().last.map_or(0, |last| last.index);
    Ok(Recovered { machine, store, uncommitted: last.saturating_sub(committed) })
}

/// Applies one entry, unless it is a duplicate proposal, and advances `applied` to it.
fn apply_entry(
    batch: &mut Batch<'_>,
    id: LogId,
    payload: Payload,
    applied: &mut Applied,
) -> Result<(), Fatal> {
    let position = LogPosition { term: id.term, node: id.node, index: id.index };
    applied.position = Some(position);

    match payload {
        Payload::Blank => {}
        Payload::Membership(membership) => {
            batch.set_members(&membership);
            applied.membership_position = Some(position);
            applied.membership = Some(membership);
        }
        Payload::Command(proposal) => {
            let (command, proposal_id) = proposal.command(id.index).map_err(fatal)?;
            // A proposal that was sent again may be in the log twice, but is applied only once.
            let is_first = match proposal_id {
                Some(proposal_id) => matches!(batch.admit_proposal(proposal_id), Admission::First),
                None => true,
            };
            if is_first {
                batch.apply(Position { term: id.term, index: id.index }, &command)?;
            }
        }
    }
    Ok(())
}

/// Reads the next entries up to `upto`, and advances `next` past them. Returns `None` at the end.
fn read_entries(wal: &Wal, next: &mut u64, upto: u64) -> Result<Option<Vec<(LogId, Bytes)>>, Fatal> {
    if *next > upto {
        return Ok(None);
    }

    let entries = wal.read(*next..upto + 1, READ_BYTES).map_err(fatal)?;
    let Some((last, _)) = entries.last() else { return Ok(None) };
    *next = last.index + 1;
    Ok(Some(entries))
}

fn fatal(error: impl fmt::Display) -> Fatal {
    Fatal(error.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;
    use std::sync::Arc;

    use prost::Message;
    use tenure_disk::Files;
    use tenure_disk::store::StoreOptions;
    use tenure_disk::wal::{WalOptions, Workers};
    use tenure_proto::etcdserverpb::PutRequest;
    use tenure_proto::internal::Command;
    use tenure_proto::internal::command::Operation;

    use super::*;
    use crate::entry::Proposal;

    fn open(dir: &Path) -> (Wal, Store) {
        let options = WalOptions { workers: Workers::Caller, ..WalOptions::default() };
        let wal = Wal::open(Arc::new(Files), &dir.join("wal"), options).unwrap();
        (wal, Store::open(&dir.join("state"), StoreOptions::default()).unwrap())
    }

    fn id(index: u64) -> LogId {
        LogId { term: 3, node: 1, index }
    }

    /// Creates a log of three members with two puts that are known to be committed and one that is
    /// not, beside an empty store.
    fn create_crashed_member(dir: &Path) {
        let (wal, _store) = open(dir);
        let node = |id: u64| Node { id, peer_urls: vec![format!("http://m{id}:1")], voter_wanted: true };
        let membership =
            Membership { configs: vec![VoterSet { ids: vec![1, 2, 3] }], nodes: (1..=3).map(node).collect() };
        let founding = Payload::Membership(membership).encode();
        let put = |key: &str| {
            let put = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
            Proposal::new(Command { operation: Some(Operation::Put(put)), ..Command::default() }).0
        };

        wal.save_vote(Vote { term: 3, node: 1, committed: true }, |saved| saved.unwrap());
        wal.append(vec![(id(1), founding), (id(2), put("a"))], |done| done.unwrap());
        wal.append(vec![(id(3), put("b"))], |done| done.unwrap());
        wal.save_committed(Some(id(3)));
        wal.append(vec![(id(4), put("c"))], |done| done.unwrap());
        wal.close();
    }

    #[test]
    fn recover_applies_committed_entries() {
        let dir = tempfile::tempdir().unwrap();
        create_crashed_member(dir.path());
        let (wal, store) = open(dir.path());

        let recovered = recover(&wal, store).unwrap();
        assert_eq!((recovered.machine.index().live_keys(), recovered.uncommitted), (2, 1));
        let applied = recovered.store.snapshot().unwrap().applied().cloned().unwrap();
        assert_eq!(Applied::decode(applied).unwrap().position.unwrap().index, 3);
    }

    #[test]
    fn make_sole_member_removes_other_members_and_uncommitted_entries() {
        let dir = tempfile::tempdir().unwrap();
        create_crashed_member(dir.path());
        let (wal, store) = open(dir.path());

        let removed = make_sole_member(2, &wal, &store).unwrap();
        assert_eq!(removed, Some(SoleMembership { removed_members: vec![1, 3], dropped_entries: 1 }));
        let last = LogId { term: 4, node: 2, index: 4 };
        assert_eq!((wal.state().last, wal.committed()), (Some(last), Some(last)));
        assert_eq!(wal.vote(), Some(Vote { term: 4, node: 2, committed: true }));

        assert_eq!(make_sole_member(2, &wal, &store).unwrap(), None, "a second call changes nothing");
        let error = make_sole_member(1, &wal, &store).unwrap_err().to_string();
        assert!(error.contains("removed from its cluster"), "{error}");

        let recovered = recover(&wal, store).unwrap();
        assert_eq!((recovered.machine.index().live_keys(), recovered.uncommitted), (2, 0));
        let members = recovered.machine.members().get(2).map(|member| member.peer_urls.clone());
        assert_eq!(members, Some(vec!["http://m2:1".to_owned()]));
        assert!(recovered.machine.members().get(1).is_none());
    }
}
