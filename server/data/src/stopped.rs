//! Recovers the state of a stopped member from its log and its store.
//!
//! Any entry at the end of the log may have been acknowledged, so a recovery applies them all. That is
//! safe for the others too, because their outcome was unknown to their clients. Changes of membership
//! count only if they are known to be committed: the new cluster has its own members.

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

/// Returns the index of the last entry that this member knows to be committed.
fn committed_index(wal: &Wal, applied: u64) -> u64 {
    let last = wal.state().last.map_or(0, |last| last.index);
    // The saved index is only a hint: it may be beyond the end of the log, or behind the store.
    let hint = wal.committed().map_or(0, |committed| committed.index);
    hint.min(last).max(applied)
}

/// Applies the whole log to the store, and returns the resulting state. The member can then no longer
/// return to its cluster. Blocks on disk I/O.
pub fn recover(wal: &Wal, store: &Store) -> Result<Machine, Fatal> {
    let writes_tail = true;
    replay(wal, store, writes_tail)
}

/// Returns the same state as [`recover`], but writes only committed entries to the store.
pub(crate) fn preview(wal: &Wal, store: &Store) -> Result<Machine, Fatal> {
    let writes_tail = false;
    replay(wal, store, writes_tail)
}

fn replay(wal: &Wal, store: &Store, writes_tail: bool) -> Result<Machine, Fatal> {
    let cached_record_bytes_max = 0;
    let mut machine = load::machine(store, cached_record_bytes_max)?;
    load::check_consistency(wal, store)?;
    let mut applied = load::applied(store)?;
    let index = |applied: &Applied| applied.position.map_or(0, |position| position.index);
    let committed = committed_index(wal, index(&applied));
    let last = wal.state().last.map_or(0, |last| last.index);

    while index(&applied) < committed {
        let entries = read(wal, index(&applied) + 1, committed)?;
        let mut batch = Batch::new(&mut machine, store, entries.len());
        for (id, payload) in entries {
            apply_entry(&mut batch, id, payload, &mut applied)?;
        }
        batch.write(applied.clone())?;
        // Bounds the memory for writes that are not on disk yet.
        store.drained().wait()?;
    }

    // The tail is one batch, so that later entries can read the writes of earlier ones.
    let mut batch = Batch::new(&mut machine, store, 0);
    while index(&applied) < last {
        for (id, payload) in read(wal, index(&applied) + 1, last)? {
            let payload = if matches!(payload, Payload::Membership(_)) { Payload::Blank } else { payload };
            apply_entry(&mut batch, id, payload, &mut applied)?;
        }
    }
    if writes_tail && last > committed {
        batch.write(applied)?;
        store.drained().wait()?;
    }
    Ok(machine)
}

/// Reads at least the entry `first`, and at most those up to `last`.
fn read(wal: &Wal, first: u64, last: u64) -> Result<Vec<(LogId, Payload)>, Fatal> {
    let entries = wal.read(first..last + 1, READ_BYTES).map_err(fatal)?;
    if entries.is_empty() {
        return Err(Fatal(format!("the Raft log lacks the entry at index {first}")));
    }
    entries.into_iter().map(|(id, bytes)| Ok((id, Payload::decode(id, bytes).map_err(fatal)?))).collect()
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
    use std::path::Path;
    use std::sync::Arc;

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

    /// Creates a log beside an empty store. Three voters and two puts are known to be committed. A third
    /// put and the removal of two voters are not.
    fn create_crashed_member(dir: &Path) {
        let (wal, _store) = open(dir);
        let node = |id: u64| Node { id, peer_urls: vec![format!("http://m{id}:1")], voter_wanted: true };
        let membership = |voters: &[u64]| {
            let nodes = voters.iter().copied().map(node).collect();
            Payload::Membership(Membership { configs: vec![VoterSet { ids: voters.to_vec() }], nodes })
                .encode()
        };
        let put = |key: &str| {
            let put = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
            Proposal::new(Command { operation: Some(Operation::Put(put)), ..Command::default() }).0
        };

        wal.save_vote(Vote { term: 3, node: 1, committed: true }, |saved| saved.unwrap());
        wal.append(vec![(id(1), membership(&[1, 2, 3])), (id(2), put("a"))], |done| done.unwrap());
        wal.append(vec![(id(3), put("b"))], |done| done.unwrap());
        wal.save_committed(Some(id(3)));
        wal.append(vec![(id(4), put("c")), (id(5), membership(&[2]))], |done| done.unwrap());
        wal.close();
    }

    /// Returns the number of keys and of members.
    fn counts(machine: &Machine) -> (usize, usize) {
        (machine.index().live_keys(), machine.members().iter().count())
    }

    #[test]
    fn only_a_recovery_stores_the_uncommitted_tail_and_both_ignore_its_membership() {
        let dir = tempfile::tempdir().unwrap();
        create_crashed_member(dir.path());
        let (wal, store) = open(dir.path());
        let stored = || {
            let index = load::applied(&store).unwrap().position.unwrap().index;
            (counts(&load::machine(&store, 0).unwrap()), index)
        };

        assert_eq!(counts(&preview(&wal, &store).unwrap()), (3, 3));
        assert_eq!(stored(), ((2, 3), 3));

        assert_eq!(counts(&recover(&wal, &store).unwrap()), (3, 3));
        assert_eq!(stored(), ((3, 3), 5));
    }
}
