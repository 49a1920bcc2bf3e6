//! Reads past changes from the store, for watchers that are too far behind for the changes in
//! memory.

mod large;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_state::internal::{is_internal, is_v2_nodes};
use tenure_state::{Change, Event, Fatal, HistoryRequest, IndexedChange, Interval, RecordId, Revision};

use crate::raft::View;
use crate::runtime::bulk;
use crate::runtime::offload::Large;
use large::LARGE_EVENTS;
pub use large::LargeChanges;

/// Maximum number of records and bytes per read: about a millisecond.
const RECORDS_PER_STEP: usize = 512;
const BYTES_PER_STEP: usize = 512 << 10;

/// Runs one step of a read of the store on a blocking thread.
pub async fn step<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Fatal> + Send + 'static,
) -> Result<T, Fatal> {
    bulk::run(work).await.map_err(|error| Fatal(error.to_string()))?
}

/// Reads the next batch of changes for `request`, and returns it with the last revision covered.
/// A revision is never split. The caller must check afterwards for a concurrent compaction.
pub async fn read(
    view: &Arc<View>,
    large: &LargeChanges,
    request: &HistoryRequest,
) -> Result<(Vec<IndexedChange>, Revision), Fatal> {
    let (changes, reached) = read_between(view, large, &request.interval, request.from, request.upto).await?;

    // The watcher also skips the following changes of other keys, which it would have to scan in memory.
    let machine = view.machine();
    let current = machine.revision().max(reached);
    let later = machine.index().changed_between(&request.interval, reached.next(), current);
    Ok((changes, later.map_or(current, |(first, _)| Revision(first.0 - 1))))
}

/// Does [`read`] without a watcher.
pub async fn read_between(
    view: &Arc<View>,
    large: &LargeChanges,
    interval: &Interval,
    from: Revision,
    upto: Revision,
) -> Result<(Vec<IndexedChange>, Revision), Fatal> {
    debug_assert!(from <= upto);
    // A v2 event may be years old, so skip the records of other keys between two events.
    if is_v2_nodes(interval) {
        let next = view.machine().index().history_sizes().v2.next(from);
        if next != Some(from) {
            return Ok((Vec::new(), next.map_or(upto, |next| upto.min(Revision(next.0 - 1)))));
        }
    }

    // Skip the revisions that changed only other keys. Otherwise each of thousands of watchers that fall
    // behind in a burst would read the whole burst.
    let span = view.machine().index().changed_between(interval, from, upto);
    let Some((from, last_change)) = span else { return Ok((Vec::new(), upto)) };

    let result = if large.contains(from) {
        ReadResult::Large(from)
    } else {
        let reads = view.store_reads();
        let view = view.clone();
        let interval = interval.clone();
        let read = reads.run_in_bulk(move || read_small(&view, &interval, from, last_change));
        read.await.map_err(|aborted| Fatal(aborted.to_string()))??
    };

    match result {
        ReadResult::Small(changes, reached) if reached == last_change => Ok((changes, upto)),
        ReadResult::Small(changes, reached) => Ok((changes, reached)),
        ReadResult::Large(revision) => {
            let change = large.get_or_load(revision, read_large(view.clone(), revision)).await?;
            Ok((vec![change], revision))
        }
    }
}

enum ReadResult {
    Small(Vec<IndexedChange>, Revision),
    /// The first change is too large for one step.
    Large(Revision),
}

/// Reads all events of a revision, whatever their keys, so that all watchers can share them.
async fn read_large(view: Arc<View>, revision: Revision) -> Result<Arc<Change>, Fatal> {
    let store = view.store().clone();
    let scan = step(move || store.scanner(RecordId::first_of(revision), RecordId::first_of(revision.next())));
    // Each step moves the state to a blocking thread, and returns it for the next step.
    let mut state = Large::new((view, scan.await?, Vec::new()));

    let mut has_more = true;
    while has_more {
        (state, has_more) = step(move || {
            let (view, scan, events) = state.get_mut();
            let all = Interval::From(Box::default());
            let chunk = scan.chunk(LARGE_EVENTS, BYTES_PER_STEP)?;
            for (record_id, record) in &chunk.records {
                events.extend(decode_event(view, &all, *record_id, record)?);
            }
            Ok((state, chunk.next.is_some()))
        })
        .await?;
    }

    step(move || {
        let (_, _, events) = state.into_inner();
        Ok(Arc::new(Change { revision, events: events.into() }))
    })
    .await
}

/// Reads about one step's worth of whole revisions, keeping the events in `interval`. Gives up with
/// [`ReadResult::Large`] if the first revision alone is too large.
fn read_small(view: &View, interval: &Interval, from: Revision, upto: Revision) -> Result<ReadResult, Fatal> {
    let mut scan = view.store().scanner(RecordId::first_of(from), RecordId::first_of(upto.next()))?;
    let mut records: Vec<(RecordId, Bytes)> = Vec::new();
    // Read chunks until the records include at least one whole revision.
    let last_revision = loop {
        let chunk = scan.chunk(RECORDS_PER_STEP, BYTES_PER_STEP)?;
        records.extend(chunk.records);
        let Some(next) = chunk.next else { break upto };

        let first_revision = records.first().map_or(next.main, |(record_id, _)| record_id.main);
        if first_revision < next.main {
            // Leave out the revision that continues in the next chunk.
            records.retain(|(record_id, _)| record_id.main < next.main);
            break Revision(next.main - 1);
        }
        if records.len() >= LARGE_EVENTS {
            return Ok(ReadResult::Large(Revision(first_revision)));
        }
    };

    debug_assert!((from..=upto).contains(&last_revision));
    let changes = decode_changes(view, interval, &records)?;
    Ok(ReadResult::Small(changes, last_revision))
}

/// Decodes `records`, which are ordered by revision, into one change per revision. Omits the
/// revisions without an event in `interval`.
fn decode_changes(
    view: &View,
    interval: &Interval,
    records: &[(RecordId, Bytes)],
) -> Result<Vec<IndexedChange>, Fatal> {
    debug_assert!(records.is_sorted_by(|(a, _), (b, _)| a < b));
    let mut changes = Vec::new();
    for revision_records in records.chunk_by(|(a, _), (b, _)| a.main == b.main) {
        let mut events: Vec<Event> = Vec::new();
        for (record_id, record) in revision_records {
            events.extend(decode_event(view, interval, *record_id, record)?);
        }
        if let Some(first) = events.first() {
            let revision = Revision(first.record_id.main);
            changes.push(IndexedChange::new(Arc::new(Change { revision, events: events.into() })));
        }
    }
    Ok(changes)
}

/// Decodes a record into an event. Returns `None` if its key is outside `interval`, or if it is
/// compacted history of an internal key.
fn decode_event(
    view: &View,
    interval: &Interval,
    record_id: RecordId,
    record: &Bytes,
) -> Result<Option<Event>, Fatal> {
    let kv = KeyValue::decode(record.clone()).map_err(|error| {
        Fatal(format!("cannot decode the record of revision {}: {error}", record_id.main))
    })?;
    if !interval.contains(&kv.key) {
        return Ok(None);
    }

    // Compacted history of internal keys may be partly deleted, so skip all of it. Watches that
    // cover only internal keys are cancelled as compacted instead.
    if is_internal(&kv.key) && record_id.revision() < view.machine().floors().of(&kv.key) {
        return Ok(None);
    }

    let is_creation = !record_id.tombstone && kv.version == 1;
    let previous = view.machine().previous(&kv.key, record_id.main, is_creation);
    Ok(Some(Event { record_id, key: (&kv.key[..]).into(), record: record.clone(), previous }))
}
