//! Recovers the state of a stopped member from its log and its store.
//!
//! A stopped member knows that an entry is committed if its store has applied it, or if the log
//! recorded it as committed, or if the cluster has only one voter. Later entries are left out, as in
//! etcd: those of a leader that was cut off would make an outdated member look the most recent.

use std::fmt;

use tenure_disk::store::Store;
use tenure_disk::wal::{LogId, Wal};
use tenure_proto::internal::Applied;
use tenure_state::{Admission, Fatal, Machine, Position};

use crate::apply::Batch;
use crate::entry::Payload;
use crate::load;

/// Maximum size of the entries read from the log at a time, in bytes.
const READ_BYTES: u64 = 4 << 20;

/// The state of a stopped member.
pub struct Recovered {
    pub machine: Machine,
    pub store: Store,
    /// Number of entries at the end of the log that are not known to be committed and are not in
    /// the state.
    pub uncommitted: u64,
}

/// Returns the index of the last entry that this member knows to be committed.
fn committed_index(wal: &Wal, applied: u64) -> u64 {
    let last = wal.state().last.map_or(0, |last| last.index);
    // The saved index is only a hint: it may be beyond the end of the log, or behind the store.
    let hint = wal.committed().map_or(0, |committed| committed.index);
    hint.min(last).max(applied)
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

    let last = wal.state().last.map_or(0, |last| last.index);
    let is_committed = |index: u64, applied: &Applied| index <= committed || has_one_voter(applied);

    let mut next = applied_index + 1;
    while next <= last && is_committed(next, &applied) {
        let entries = wal.read(next..last + 1, READ_BYTES).map_err(fatal)?;
        if entries.is_empty() {
            break;
        }

        let mut batch = Batch::new(&mut machine, &store, entries.len());
        for (id, bytes) in entries {
            if !is_committed(id.index, &applied) {
                break;
            }
            next = id.index + 1;
            let payload = Payload::decode(id, bytes).map_err(fatal)?;
            apply_entry(&mut batch, id, payload, &mut applied)?;
        }
        batch.write(applied.clone())?;
        // Bounds the memory for writes that are not on disk yet.
        store.drained().wait()?;
    }

    Ok(Recovered { machine, store, uncommitted: (last + 1).saturating_sub(next) })
}

fn has_one_voter(applied: &Applied) -> bool {
    applied.membership.as_ref().is_some_and(|all| matches!(&all.configs[..], [only] if only.ids.len() == 1))
}

/// Applies one entry, unless it is a duplicate proposal, and advances `applied` to it.
fn apply_entry(
    batch: &mut Batch<'_>,
    id: LogId,
    payload: Payload,
    applied: &mut Applied,
) -> Result<(), Fatal> {
    let position = load::to_position(id);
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
    use tenure_disk::wal::{Vote, WalOptions, Workers};
    use tenure_proto::etcdserverpb::PutRequest;
    use tenure_proto::internal::command::Operation;
    use tenure_proto::internal::{Command, Membership, Node, VoterSet};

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

    /// Creates a log of these voters with two puts that are known to be committed and one that is
    /// not, beside an empty store.
    fn create_crashed_member(dir: &Path, voters: &[u64]) {
        let (wal, _store) = open(dir);
        let node = |id: u64| Node { id, peer_urls: vec![format!("http://m{id}:1")], voter_wanted: true };
        let membership = Membership {
            configs: vec![VoterSet { ids: voters.to_vec() }],
            nodes: voters.iter().copied().map(node).collect(),
        };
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
    fn whole_log_of_a_single_voter_is_committed() {
        let dir = tempfile::tempdir().unwrap();
        create_crashed_member(dir.path(), &[1]);
        let (wal, store) = open(dir.path());

        let recovered = recover(&wal, store).unwrap();
        assert_eq!((recovered.machine.index().live_keys(), recovered.uncommitted), (3, 0));
    }

    #[test]
    fn recover_applies_committed_entries() {
        let dir = tempfile::tempdir().unwrap();
        create_crashed_member(dir.path(), &[1, 2, 3]);
        let (wal, store) = open(dir.path());

        let recovered = recover(&wal, store).unwrap();
        assert_eq!((recovered.machine.index().live_keys(), recovered.uncommitted), (2, 1));
        let applied = recovered.store.snapshot().unwrap().applied().cloned().unwrap();
        assert_eq!(Applied::decode(applied).unwrap().position.unwrap().index, 3);
    }
}
