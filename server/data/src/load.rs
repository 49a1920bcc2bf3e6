//! Rebuilds a member's machine from its store, and checks that store and log fit together.

use prost::Message;
use tenure_disk::store::Store;
use tenure_disk::wal::{LogId, Wal};
use tenure_proto::internal::Applied;
use tenure_state::{Fatal, Load, Machine, Revision};

/// Number of records between two progress messages, about one second's worth.
const PROGRESS_RECORDS: u64 = 1_000_000;

/// Returns the store's newest `Applied`, or the default if nothing was ever applied.
pub fn applied(store: &Store) -> Result<Applied, Fatal> {
    let applied = store.applied().map(Applied::decode).transpose();
    let applied =
        applied.map_err(|error| Fatal(format!("cannot decode the store's applied index: {error}")))?;
    Ok(applied.unwrap_or_default())
}

/// Rebuilds the machine from the store.
pub fn machine(store: &Store, record_bytes_max: usize) -> Result<Machine, Fatal> {
    if store.applied().is_none() {
        return Ok(Machine::new(record_bytes_max));
    }

    let last_applied = applied(store)?;
    let mut load =
        Load::new(record_bytes_max, Revision(last_applied.revision), Revision(last_applied.compacted));
    let snapshot = store.snapshot()?;

    for (record, count) in snapshot.records_ahead()?.zip(1_u64..) {
        let (record_id, bytes) = record?;
        if record_id.revision() > Revision(last_applied.revision) {
            // Earlier versions could write a table ahead of `applied` just before a power failure.
            // The log contains these records too.
            break;
        }
        load.record(record_id, bytes)?;
        if count.is_multiple_of(PROGRESS_RECORDS) {
            tracing::info!(records = count, "still loading the store");
        }
    }

    for pair in snapshot.meta() {
        let (key, value) = pair?;
        load.meta(&key, &value)?;
    }
    Ok(load.finish())
}

/// Checks that the log covers the range from the applied state onwards. A gap before the log, or a
/// log that ends before the applied index, means that files are missing.
pub fn check_consistency(wal: &Wal, store: &Store) -> Result<(), Fatal> {
    let Applied { position, installed, .. } = applied(store)?;
    if installed && let Some(snapshot) = &position {
        truncate_conflicting(wal, LogId { term: snapshot.term, node: snapshot.node, index: snapshot.index });
    }

    let applied = position.map_or(0, |position| position.index);
    let state = wal.state();
    let last_purged = state.last_purged.map_or(0, |id| id.index);
    let last = state.last.map_or(0, |id| id.index);

    // Installing the leader's snapshot replaces the state first and the log in a second step, so
    // after a crash the log may still end earlier.
    if last < applied && !installed {
        return Err(Fatal(format!(
            "the Raft log ends at index {last}, but the state was applied up to {applied}: log files are missing; \
             check whether --wal-dir has changed, or restore a backup"
        )));
    }
    if applied < last_purged {
        return Err(Fatal(format!(
            "the state was applied up to index {applied}, but the Raft log begins after {last_purged}: state files are missing. \
             Remove this member from the cluster and add it again with an empty data directory; if it is the only one, restore a \
             backup"
        )));
    }
    Ok(())
}

/// Cuts off the end of a log that contradicts the snapshot installed in the store. Earlier versions
/// installed a snapshot without waiting for the truncation before it, so a crash between the two
/// could leave such a log.
fn truncate_conflicting(wal: &Wal, installed: LogId) {
    if installed.index > 0 && wal.id(installed.index).is_some_and(|id| id != installed) {
        tracing::warn!(
            after = installed.index - 1,
            "truncated the log: its end conflicts with the snapshot installed before the last stop"
        );
        wal.truncate_after(Some(installed.index - 1));
    }
}
