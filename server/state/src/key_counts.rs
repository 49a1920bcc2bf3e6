//! Counts of keys for consecutive blocks of the index. Every page of a paged read reports how many
//! keys remain in its range; adding up blocks saves walking all of them for each page.

#![expect(
    clippy::disallowed_types,
    reason = "readers fill a cache under the shared lock; no result depends on it"
)]

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::{Mutex, PoisonError};

use crate::change::Key;
use crate::effort::{self, Effort};
use crate::index::History;
use crate::interval::Span;
use crate::key_map::KeyMap;
use crate::revision::{RecordId, Revision};

/// Number of keys at which a block is split.
const BLOCK_KEYS_MAX: usize = 512;
/// Number of earlier counts that a block remembers, one for each concurrent paged read.
const EARLIER_COUNTS: usize = 8;

/// The blocks by their lower bounds. The first bound is the empty key.
#[derive(Clone, Debug)]
pub(crate) struct KeyCounts(BTreeMap<Key, Block>);

#[derive(Debug)]
struct Block {
    /// Number of keys that have any history.
    keys: usize,
    live: usize,
    /// No key of the block was created or deleted after this change.
    changed: RecordId,
    /// Numbers of live keys before earlier record ids, as counted by recent reads.
    earlier: Mutex<Vec<(RecordId, usize)>>,
}

impl KeyCounts {
    /// Updates the count of live keys after the change at `record_id` deleted or recreated a key
    /// that is already in the index.
    pub fn toggled(&mut self, key: &[u8], record_id: RecordId) {
        let (_, block) = self.block_of(key);
        block.changed = record_id;
        block.live = if record_id.tombstone { block.live - 1 } else { block.live + 1 };
    }

    /// Counts a key that the change at `record_id` added to the index, and splits the key's block
    /// if it is full.
    pub fn added(&mut self, key: &[u8], record_id: RecordId, keys: &KeyMap<History>) {
        let (start, block) = self.block_of(key);
        block.changed = record_id;
        block.keys += 1;
        block.live += usize::from(!record_id.tombstone);
        if block.keys < BLOCK_KEYS_MAX {
            return;
        }

        // Split the full block at its middle key.
        let half = block.keys / 2;
        let mut entries = keys.range((Included(start), Unbounded));
        let lower_live = entries.by_ref().take(half).filter(|(_, history)| history.live().is_some()).count();
        let Some((middle, _)) = entries.next() else { return };
        let middle = middle.clone();
        drop(entries);

        let upper = Block::new(block.keys - half, block.live - lower_live, record_id);
        *block = Block::new(half, lower_live, record_id);
        self.0.insert(middle, upper);
    }

    /// Records that a deleted key has left the index. Merges blocks that have become small.
    pub fn removed(&mut self, key: &[u8]) {
        let mut blocks = self.0.range_mut::<[u8], _>((Unbounded, Included(key))).rev();
        let Some((start, block)) = blocks.next() else { return };
        block.keys -= 1;

        // Merge into the preceding block, if there is one. The half limit keeps the result from
        // being split again soon.
        let Some((_, lower)) = blocks.next() else { return };
        let keys = lower.keys + block.keys;
        if block.keys == 0 || keys <= BLOCK_KEYS_MAX / 2 {
            *lower = Block::new(keys, lower.live + block.live, lower.changed.max(block.changed));
            let start = start.clone();
            self.0.remove(&start);
        }
    }

    /// Counts the keys in `span` that existed just before `record_id`. Also returns the uncounted
    /// rest of the span if the `effort` budget ran out.
    pub fn count(
        &self,
        keys: &KeyMap<History>,
        span: &Span,
        record_id: RecordId,
        effort: &mut Effort,
    ) -> (usize, Option<Span>) {
        let count_keys = |start: &[u8], end: Option<&[u8]>, effort: &mut Effort| {
            let histories = keys.range((Included(start), end.map_or(Unbounded, Excluded)));
            let histories = histories.inspect(|_| effort.spend(effort::VISIT));
            histories.filter(|(_, history)| history.value_before(record_id).is_some()).count()
        };

        let mut count = 0;
        let mut start = &span.start[..];
        // `None` in the first iteration, because the span may start in the middle of a block.
        let mut full_block: Option<&Block> = None;
        // Each block starts where the previous one ends, so an iteration counts up to `end`.
        for (end, next_block) in self.0.range::<[u8], _>(span.bounds()) {
            effort.spend(1);
            count += match full_block {
                Some(block) => block.live_before(record_id, || count_keys(start, Some(end), effort)),
                None => count_keys(start, Some(end), effort),
            };
            // Stop only after a whole block, so that every call makes progress.
            if effort.is_spent() && full_block.is_some() {
                return (count, Span::new(end.to_vec().into(), span.end.clone()));
            }
            start = end;
            full_block = Some(next_block);
        }

        (count + count_keys(start, span.end.as_deref(), effort), None)
    }

    fn block_of(&mut self, key: &[u8]) -> (&Key, &mut Block) {
        let block = self.0.range_mut::<[u8], _>((Unbounded, Included(key))).next_back();
        block.expect("the first block starts at the empty key")
    }
}

impl Block {
    fn new(keys: usize, live: usize, changed: RecordId) -> Block {
        Block { keys, live, changed, earlier: Mutex::default() }
    }

    /// Returns the number of keys that existed just before `record_id`. Calls `count_keys` only if
    /// the block has changed since then and the count is not cached.
    fn live_before(&self, record_id: RecordId, count_keys: impl FnOnce() -> usize) -> usize {
        if self.changed < record_id {
            return self.live;
        }

        let mut earlier = self.earlier.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, live)) = earlier.iter().find(|(counted, _)| *counted == record_id) {
            return *live;
        }

        let live = count_keys();
        earlier.truncate(EARLIER_COUNTS - 1);
        earlier.insert(0, (record_id, live));
        live
    }
}

impl Clone for Block {
    fn clone(&self) -> Block {
        Block::new(self.keys, self.live, self.changed)
    }
}

impl Default for KeyCounts {
    fn default() -> KeyCounts {
        KeyCounts(BTreeMap::from([(Key::default(), Block::new(0, 0, RecordId::first_of(Revision(0))))]))
    }
}

/// Always equal: block boundaries are not part of the replicated state.
impl PartialEq for KeyCounts {
    fn eq(&self, _: &KeyCounts) -> bool {
        true
    }
}
