//! Rebuilds a member's machine from its store, and checks that store and log fit together.

use bytes::Bytes;
use prost::Message;
use tenure_disk::store::Store;
use tenure_disk::wal::{LogId, Wal};
use tenure_proto::internal::{Applied, LogPosition};
use tenure_proto::mvccpb::KeyValue;
use tenure_state::{Fatal, Load, Machine, Records, Revision};

/// Number of records between two progress messages, about one second's worth.
const PROGRESS_RECORDS: u64 = 1_000_000;

/// Decodes the store's last applied position. Returns the default if nothing was applied yet.
pub fn applied(store: &Store) -> Result<Applied, Fatal> {
    let applied = store.applied().map(Applied::decode).transpose();
    let applied =
        applied.map_err(|error| Fatal(format!("cannot decode the store's applied index: {error}")))?;
    Ok(applied.unwrap_or_default())
}

pub(crate) fn to_position(id: LogId) -> LogPosition {
    LogPosition { term: id.term, node: id.node, index: id.index }
}

/// Rebuilds the machine from the store. A store without an applied position yields an empty
/// machine.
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
            // After a power failure, a store written by an earlier release may contain records
            // beyond the applied revision. Skip them; replaying the log recreates them.
            break;
        }
        load.record(record_id, bytes)?;
        if count.is_multiple_of(PROGRESS_RECORDS) {
            tracing::info!(records = count, memory_bytes = load.memory_bytes(), "still loading the store");
        }
    }

    for pair in snapshot.meta() {
        let (key, value) = pair?;
        load.meta(&key, &value)?;
    }
    Ok(load.finish())
}

/// Checks that the applied index lies between the log's last purged entry and its last entry;
/// otherwise files are missing. First truncates entries that conflict with an installed snapshot.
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
            "the Raft log ends at index {last}, but the state was applied up to {applied}: log files are missing \
             or truncated (*.wal); check whether --wal-dir has changed. Otherwise replace this member (tenure member \
             replace); if it is the only one, restore a backup"
        )));
    }
    if applied < last_purged {
        return Err(Fatal(format!(
            "the state was applied up to index {applied}, but the Raft log begins after {last_purged}: state files are missing. \
             Replace this member (tenure member replace), and start it with an empty data directory; if it is the \
             only one, restore a backup"
        )));
    }
    Ok(())
}

/// Truncates the log if it conflicts with the installed snapshot. Earlier releases installed a
/// snapshot before the preceding truncation was durable, so a crash could leave such a conflict.
fn truncate_conflicting(wal: &Wal, installed: LogId) {
    if installed.index > 0 && wal.id(installed.index).is_some_and(|id| id != installed) {
        tracing::warn!(
            after = installed.index - 1,
            "truncated the log: its end conflicts with the snapshot installed before the last shutdown"
        );
        wal.truncate_after(Some(installed.index - 1));
    }
}

/// Returns the current value of a key, or `None` if it does not exist.
pub(crate) fn value(machine: &Machine, records: &dyn Records, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
    let Some(history) = machine.index().get(key).filter(|history| history.live().is_some()) else {
        return Ok(None);
    };
    let record = KeyValue::decode(machine.index().record(history, records)?);
    Ok(Some(record.map_err(|error| Fatal(format!("cannot decode a record: {error}")))?.value))
}
