//! The ordered map from each key to its history. Values are not part of it, except for the newest
//! records of keys up to a limit in bytes, which serve most reads.
//!
//! ```text
//!  key ──► older: [3.0 put][5.1 put]            record ids only, 16 bytes each
//!          newest: 9.0 put, created 3, version 3, lease 7, record ▓▓▓
//! ```
//!
//! Everything here follows from the records, so the index is rebuilt from them at start and never
//! stored.

use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;
use tenure_proto::mvccpb::KeyValue;

use crate::change::Key;
use crate::effort::Effort;
use crate::history_sizes::HistorySizes;
use crate::internal::{Floors, V2_PREFIX, is_internal};
use crate::interval::{Interval, Span};
use crate::key_map::KeyMap;
use crate::key_order::Direction;
use crate::memory;
use crate::record_cache::{CachedRecord, RecordCache};
use crate::records::{Fatal, Records, require_record};
use crate::revision::{RecordId, Revision};
use crate::scan::Fetched;

/// A superseded change of a key. Compact, as histories can be long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OlderChange {
    main: i64,
    /// The lowest bit marks a deletion.
    sub_and_tombstone: u32,
    size: u32,
}

impl OlderChange {
    fn of(change: &Newest) -> OlderChange {
        let sub_and_tombstone = change.sub << 1 | u32::from(change.is_tombstone());
        OlderChange { main: change.main, sub_and_tombstone, size: change.size }
    }

    fn record_id(self) -> RecordId {
        RecordId {
            main: self.main,
            sub: self.sub_and_tombstone >> 1,
            tombstone: self.sub_and_tombstone & 1 == 1,
        }
    }
}

/// The newest change of a key. A deletion has version 0.
#[derive(Clone, Debug, PartialEq)]
pub struct Newest {
    pub main: i64,
    pub create: i64,
    pub version: i64,
    pub lease: i64,
    pub sub: u32,
    /// Size of the record in bytes.
    pub size: u32,
    pub record: CachedRecord,
}

impl Newest {
    pub fn record_id(&self) -> RecordId {
        RecordId { main: self.main, sub: self.sub, tombstone: self.is_tombstone() }
    }

    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// Returns the memory that a key with this change counts for as a live key, and as history.
    fn memory_bytes(&self, key: &[u8]) -> (u64, u64) {
        if self.is_tombstone() {
            (0, memory::of_deleted_key(key))
        } else {
            (memory::of_live_key(key, self.size, self.lease != 0), 0)
        }
    }

    pub(crate) fn without_value(&self, key: &[u8]) -> KeyValue {
        KeyValue {
            key: Bytes::copy_from_slice(key),
            create_revision: self.create,
            mod_revision: self.main,
            version: self.version,
            lease: self.lease,
            value: Bytes::new(),
        }
    }
}

/// History of one key, oldest change first.
#[derive(Clone, Debug, PartialEq)]
pub struct History {
    /// A queue, so that a step of a sweep does not move the changes that it keeps.
    older: VecDeque<OlderChange>,
    newest: Newest,
}

impl History {
    /// Returns the key's newest change, including an uncommitted change of the command being
    /// applied. Readers must use [`History::at`] instead.
    pub fn newest(&self) -> &Newest {
        &self.newest
    }

    /// Returns the key's newest change unless it was a deletion.
    pub fn live(&self) -> Option<&Newest> {
        (!self.newest.is_tombstone()).then_some(&self.newest)
    }

    /// Returns what the key counts against the limit of memory, and against the quota.
    pub fn counted_bytes(&self, key: &[u8]) -> (u64, u64) {
        let (live, deleted) = self.newest.memory_bytes(key);
        let stored = |size| u64::from(size) + RECORD_ID_BYTES;
        if is_internal(key) {
            return (live, self.live().map_or(0, |newest| stored(newest.size)));
        }

        let older: u64 = self.older.iter().map(|past| stored(past.size)).sum();
        (live + deleted + self.older.len() as u64 * memory::VERSION_BYTES, stored(self.newest.size) + older)
    }

    /// Returns the id of the key's record at `revision`, or `None` if the key did not exist.
    pub fn at(&self, revision: Revision) -> Option<RecordId> {
        self.change_at(revision).filter(|record_id| !record_id.tombstone)
    }

    /// Returns the record id of the key's last change up to `revision`, which may be a deletion.
    pub fn change_at(&self, revision: Revision) -> Option<RecordId> {
        self.last_change(|record_id| record_id.main <= revision.0).map(|(record_id, _)| record_id)
    }

    /// Returns the first and the last revision from `from` to `upto` that changed the key, if any did.
    fn changed_between(&self, from: Revision, upto: Revision) -> Option<(Revision, Revision)> {
        let last = self.change_at(upto).filter(|last| last.main >= from.0)?;
        let earlier = self.older.partition_point(|past| past.main < from.0);
        let first = self.older.get(earlier).map_or(self.newest.main, |past| past.main);
        Some((Revision(first), last.revision()))
    }

    /// Returns id and size of the key's record just before `until`, or `None` if the key did not
    /// exist.
    pub(crate) fn value_before(&self, until: RecordId) -> Option<(RecordId, u32)> {
        self.last_change(|record_id| record_id < until).filter(|(record_id, _)| !record_id.tombstone)
    }

    /// Returns the id and size of the last change that satisfies `is_visible`. The predicate must
    /// hold for a prefix of the history, because this is a binary search.
    fn last_change(&self, is_visible: impl Fn(RecordId) -> bool) -> Option<(RecordId, u32)> {
        if is_visible(self.newest.record_id()) {
            return Some((self.newest.record_id(), self.newest.size));
        }

        let visible = self.older.partition_point(|past| is_visible(past.record_id()));
        self.older.get(visible.checked_sub(1)?).map(|past| (past.record_id(), past.size))
    }

    /// Returns whether a read at `compacted` or later may need the record at `record_id`.
    fn keeps(&self, record_id: RecordId, compacted: Revision) -> bool {
        if record_id.main >= compacted.0 {
            return true;
        }
        !record_id.tombstone && self.at(compacted) == Some(record_id)
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Index {
    keys: KeyMap<History>,
    cache: RecordCache,
    live_keys: usize,
    /// Size of all records that are not dropped, and of the current values among them.
    record_bytes: u64,
    live_bytes: u64,
    /// Size of the records of internal keys that are not current values.
    internal_history_bytes: u64,
    /// Memory that the live keys count for, and the history of clients' keys.
    live_memory_bytes: u64,
    history_memory_bytes: u64,
    history_sizes: HistorySizes,
}

/// Size of a record's key in the store.
const RECORD_ID_BYTES: u64 = RecordId::ENCODED_LEN as u64;
/// Average number of records that a step of a sweep may remove per key. One key may have millions.
const SWEPT_RECORDS_PER_KEY: usize = 8;
/// Maximum number of keys that [`Index::changed_between`] examines.
const NARROWING_KEYS_MAX: usize = 256;

impl Index {
    /// Creates an index that keeps up to `record_bytes_max` bytes of newest records in memory.
    pub fn new(record_bytes_max: usize) -> Index {
        Index { cache: RecordCache::new(record_bytes_max), ..Index::default() }
    }

    pub fn get(&self, key: &[u8]) -> Option<&History> {
        self.keys.get(key).map(|(_, history)| history)
    }

    /// Returns the shared key and its history.
    pub fn entry(&self, key: &[u8]) -> Option<(&Key, &History)> {
        self.keys.get(key)
    }

    /// Caches a record read from the store, unless the key has changed since or the cache is full.
    pub fn cache(&self, fetched: &Fetched) {
        if !self.cache.fits(&fetched.record) {
            return;
        }

        let newest = self.get(&fetched.key).map(History::newest);
        if let Some(newest) = newest.filter(|newest| newest.record_id() == fetched.record_id) {
            self.cache.keep(&newest.record, &fetched.record);
        }
    }

    /// Returns the keys in `span` that may have existed just before `until`.
    pub(crate) fn span(
        &self,
        span: &Span,
        until: RecordId,
        direction: Direction,
    ) -> impl Iterator<Item = (&Key, &History)> {
        self.keys.walk(span.bounds(), Some(until), direction)
    }

    /// Counts the keys in `span` that existed just before `until`. Also returns the uncounted rest
    /// of the span if the `effort` budget ran out.
    pub(crate) fn count(&self, span: &Span, until: RecordId, effort: &mut Effort) -> (usize, Option<Span>) {
        let existed = |history: &History| history.value_before(until).is_some();
        let (count, next_key) = self.keys.count(span.bounds(), until, existed, effort);
        (count, next_key.and_then(|key| Span::new(key.to_vec().into(), span.end.clone())))
    }

    /// Returns the record of a key's newest change. On a cache miss, reads the record from the
    /// store and tries to cache it.
    pub fn record(&self, history: &History, records: &dyn Records) -> Result<Bytes, Fatal> {
        let newest = &history.newest;
        if let Some(record) = newest.record.get() {
            return Ok(record.clone());
        }

        let record = require_record(records, newest.record_id())?;
        if !newest.is_tombstone() {
            self.cache.keep(&newest.record, &record);
        }
        Ok(record)
    }

    /// Returns all keys in the interval that have any history, in order.
    pub fn range<'a>(&'a self, interval: &'a Interval) -> impl Iterator<Item = (&'a Key, &'a History)> {
        self.keys.range(interval.bounds())
    }

    /// Narrows the revisions from `from` to `upto` to the first and the last that changed a key of
    /// `interval`. Returns `None` if none did, and all those revisions if the interval has many keys.
    pub fn changed_between(
        &self,
        interval: &Interval,
        from: Revision,
        upto: Revision,
    ) -> Option<(Revision, Revision)> {
        let mut histories = self.range(interval).map(|(_, history)| history);
        let examined = histories.by_ref().take(NARROWING_KEYS_MAX);
        let spans = examined.filter_map(|history| history.changed_between(from, upto));
        let span = spans.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)));
        if histories.next().is_some() { Some((from, upto)) } else { span }
    }

    /// Returns the keys in `interval` that are greater than `after` and may have existed just
    /// before `until`, in order. The caller must check each history, but the number of false
    /// candidates depends only on the changes since `until`.
    pub fn candidates<'a>(
        &'a self,
        interval: &'a Interval,
        after: Option<&'a Key>,
        until: RecordId,
    ) -> impl Iterator<Item = (&'a Key, &'a History)> {
        let (start, end) = interval.bounds();
        let start = after.map_or(start, |key| Bound::Excluded(&**key));
        self.keys.walk((start, end), Some(until), Direction::Forward)
    }

    /// Appends a change to the key's history. Returns the shared key and the previous change.
    pub fn push(&mut self, key: &[u8], newest: Newest, record: Bytes) -> (Key, Option<Newest>) {
        let revision = Revision(newest.main);
        let history_bytes = self.record_bytes - self.live_bytes;
        let added = newest.memory_bytes(key);

        let (shared, previous) = self.append(key, newest, record);
        self.history_sizes.add(key, revision, self.record_bytes - self.live_bytes - history_bytes);
        self.count_memory(key, revision, added, previous.as_ref());
        (shared, previous)
    }

    /// Counts the memory of a key's new change in place of that of its `previous` one.
    fn count_memory(&mut self, key: &[u8], revision: Revision, added: (u64, u64), previous: Option<&Newest>) {
        let removed = previous.map_or((0, 0), |previous| previous.memory_bytes(key));
        self.live_memory_bytes = self.live_memory_bytes + added.0 - removed.0;
        if !is_internal(key) {
            let arisen = added.1 + previous.map_or(0, |_| memory::VERSION_BYTES);
            self.history_memory_bytes = self.history_memory_bytes + arisen - removed.1;
            self.history_sizes.clients_memory.add(revision, arisen.saturating_sub(removed.1));
        }
    }

    /// Updates the key's history, the record cache, the key counts and the size totals.
    fn append(&mut self, key: &[u8], mut newest: Newest, record: Bytes) -> (Key, Option<Newest>) {
        let record_id = newest.record_id();
        let tombstone = record_id.tombstone;
        let internal = is_internal(key);
        let is_reserved = internal && !key.starts_with(V2_PREFIX);
        self.count_added(&newest, internal);

        // A key without a history gets a new entry.
        let Some((slot, shared, history)) = self.keys.get_mut(key) else {
            if !tombstone {
                newest.record = if is_reserved {
                    self.cache.insert_reserved(record)
                } else {
                    self.cache.insert_unread(record)
                };
            }
            let shared: Key = key.into();
            self.keys.insert(shared.clone(), History { older: VecDeque::new(), newest }, record_id);
            return (shared, None);
        };

        if tombstone {
            self.cache.forget(&history.newest.record);
        } else if is_reserved {
            self.cache.forget(&history.newest.record);
            newest.record = self.cache.insert_reserved(record);
        } else {
            newest.record = self.cache.replace(&history.newest.record, record);
        }

        // The previous change becomes history.
        let previous = std::mem::replace(&mut history.newest, newest);
        history.older.push_back(OlderChange::of(&previous));
        let shared = shared.clone();
        if previous.is_tombstone() != tombstone {
            self.keys.toggle(slot, record_id);
        }
        self.count_superseded(&previous, internal);
        (shared, Some(previous))
    }

    /// Adds a new change to the totals. A deletion is history from the start.
    fn count_added(&mut self, change: &Newest, is_internal_key: bool) {
        let size = u64::from(change.size) + RECORD_ID_BYTES;
        self.record_bytes += size;
        if !change.is_tombstone() {
            self.live_bytes += size;
            self.live_keys += 1;
        } else if is_internal_key {
            self.internal_history_bytes += size;
        }
    }

    /// Moves a superseded value from the live totals to history. A deletion was never live.
    fn count_superseded(&mut self, change: &Newest, is_internal_key: bool) {
        if change.is_tombstone() {
            return;
        }

        let size = u64::from(change.size) + RECORD_ID_BYTES;
        self.live_keys -= 1;
        self.live_bytes -= size;
        if is_internal_key {
            self.internal_history_bytes += size;
        }
    }

    /// Removes compacted records from the index, visiting up to `keys_max` keys of `interval`
    /// starting at `from`. Returns the ids of the removed records, and the key to resume from if
    /// more remain.
    pub fn sweep(
        &mut self,
        floors: Floors,
        interval: &Interval,
        from: Option<&Key>,
        keys_max: usize,
    ) -> (Vec<RecordId>, Option<Key>) {
        let (start, end) = interval.bounds();
        let start = from.map_or(start, |key| Bound::Included(&**key));
        let dropped_max = keys_max.saturating_mul(SWEPT_RECORDS_PER_KEY);
        let mut visited = 0;
        let mut dropped = Vec::new();
        let mut internal_bytes = 0;
        let mut memory_bytes = 0;
        let mut removed_keys = Vec::new();

        // The visit stops at the first key for which the closure returns false; the next call
        // resumes there.
        let next_key = self.keys.visit_mut((start, end), |key, history| {
            if visited == keys_max {
                return false;
            }
            visited += 1;

            let compacted = floors.of(key);
            let dropped_before = dropped.len();
            let is_swept = sweep_key(history, compacted, &mut dropped, dropped_max);
            let mut freed = (dropped.len() - dropped_before) as u64 * memory::VERSION_BYTES;

            // A key that was deleted below the floor leaves the index with its last record.
            let newest = &history.newest;
            if is_swept && newest.is_tombstone() && newest.main < compacted.0 {
                dropped.push((newest.record_id(), newest.size));
                removed_keys.push(key.clone());
                freed += memory::of_deleted_key(key);
            }
            if is_internal(key) {
                internal_bytes += stored_bytes(&dropped[dropped_before..]);
            } else {
                memory_bytes += freed;
            }
            is_swept
        });

        for key in &removed_keys {
            self.keys.remove(key);
        }
        self.record_bytes -= stored_bytes(&dropped);
        self.internal_history_bytes -= internal_bytes;
        self.history_memory_bytes -= memory_bytes;
        debug_assert!(self.live_bytes + self.internal_history_bytes <= self.record_bytes);
        self.history_sizes.trim(floors);
        (dropped.into_iter().map(|(record_id, _)| record_id).collect(), next_key)
    }

    /// Returns whether the record at `record_id` survives a compaction at revision `compacted`.
    pub fn keeps(&self, key: &[u8], record_id: RecordId, compacted: Revision) -> bool {
        self.get(key).is_some_and(|history| history.keeps(record_id, compacted))
    }

    pub fn live_keys(&self) -> usize {
        self.live_keys
    }

    /// Returns the size of all records in history.
    pub fn record_bytes(&self) -> u64 {
        self.record_bytes
    }

    /// Returns the size of the current values.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Returns the memory that the live keys count for, and the history of clients' keys.
    pub(crate) fn memory_bytes(&self) -> (u64, u64) {
        (self.live_memory_bytes, self.history_memory_bytes)
    }

    pub fn history_sizes(&self) -> &HistorySizes {
        &self.history_sizes
    }

    /// Returns the bytes of superseded and deleted records of internal keys.
    pub fn internal_history_bytes(&self) -> u64 {
        self.internal_history_bytes
    }
}

fn stored_bytes(records: &[(RecordId, u32)]) -> u64 {
    records.iter().map(|(_, size)| u64::from(*size) + RECORD_ID_BYTES).sum()
}

/// Moves a key's compacted changes from `history` to `dropped`, keeping the value that was current
/// at revision `compacted`. Returns false if `dropped_max` was reached before all were moved.
///
/// Changes are removed oldest first, so that a crash cannot resurrect a deleted value.
fn sweep_key(
    history: &mut History,
    compacted: Revision,
    dropped: &mut Vec<(RecordId, u32)>,
    dropped_max: usize,
) -> bool {
    let value_at_floor = history.at(compacted);
    let obsolete = history
        .older
        .partition_point(|past| past.main < compacted.0 && Some(past.record_id()) != value_at_floor);

    let count = obsolete.min(dropped_max.saturating_sub(dropped.len()));
    dropped.extend(history.older.drain(..count).map(|past| (past.record_id(), past.size)));
    // Give back the memory of a burst of changes, also if the key keeps changing.
    if count == obsolete && history.older.len() * 4 < history.older.capacity() {
        history.older.shrink_to(history.older.len() * 2);
    }
    count == obsolete
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(index: &mut Index, key: &[u8], main: i64, version: i64) {
        let record = CachedRecord::default();
        index.push(
            key,
            Newest { main, create: main, version, lease: 0, sub: 0, size: 0, record },
            Bytes::new(),
        );
    }

    #[test]
    fn revisions_are_narrowed_to_the_changes_of_few_keys() {
        let mut index = Index::new(0);
        for (key, main, version) in [("a", 10, 1), ("b", 15, 1), ("a", 20, 2), ("c", 25, 1), ("a", 30, 0)] {
            change(&mut index, key.as_bytes(), main, version);
        }
        let narrow = |index: &Index, range_end: &[u8], from, upto| {
            let span = index.changed_between(&Interval::new(b"a", range_end), Revision(from), Revision(upto));
            span.map(|(first, last)| (first.0, last.0))
        };

        assert_eq!(narrow(&index, b"", 1, 99), Some((10, 30)));
        assert_eq!(narrow(&index, b"", 10, 20), Some((10, 20)));
        assert_eq!(narrow(&index, b"", 21, 99), Some((30, 30)), "a deletion is a change");
        assert_eq!(
            [(1, 9), (11, 19), (31, 99)].map(|(from, upto)| narrow(&index, b"", from, upto)),
            [None; 3]
        );
        assert_eq!(narrow(&index, b"c", 11, 29), Some((15, 20)));

        for number in 0..NARROWING_KEYS_MAX {
            change(&mut index, format!("a{number}").as_bytes(), 100 + number as i64, 1);
        }
        assert_eq!(narrow(&index, b"c", 11, 29), Some((11, 29)), "the last keys are not examined");
    }
}
