//! An ordered map that finds a single key by its hash. A search in key order compares about twenty
//! keys, each at a different memory location, which took a tenth of the time of a small request.
//!
//! The hash only says where to look. Nothing follows the order of hashes, so all members stay
//! equal. The map never moves all its entries at once, because requests would have to wait for
//! that.

use std::hash::{DefaultHasher, Hasher};
use std::ops::Bound;

use hashbrown::HashTable;

use crate::change::Key;
use crate::effort::Effort;
use crate::key_order::{Direction, KeyBounds, KeyOrder};
use crate::revision::RecordId;
use crate::slab::Slab;

/// Number of hash tables. Each one grows on its own, which moves a thousandth of the keys.
const TABLES: usize = 1 << 10;

#[derive(Clone, Debug)]
pub struct KeyMap<V> {
    order: KeyOrder,
    tables: Vec<HashTable<u32>>,
    entries: Slab<(Key, V)>,
}

impl<V> Default for KeyMap<V> {
    fn default() -> KeyMap<V> {
        let tables = std::iter::repeat_with(HashTable::new).take(TABLES).collect();
        KeyMap { order: KeyOrder::default(), tables, entries: Slab::default() }
    }
}

impl<V: PartialEq> PartialEq for KeyMap<V> {
    fn eq(&self, other: &KeyMap<V>) -> bool {
        let all = (Bound::Unbounded, Bound::Unbounded);
        self.entries.len() == other.entries.len() && self.range(all).eq(other.range(all))
    }
}

impl<V> KeyMap<V> {
    /// Returns the shared key and its value.
    pub fn get(&self, key: &[u8]) -> Option<(&Key, &V)> {
        let (key, value) = self.entries.get(self.slot(key)?)?;
        Some((key, value))
    }

    /// Also returns the key's slot, for [`KeyMap::toggle`].
    pub fn get_mut(&mut self, key: &[u8]) -> Option<(u32, &Key, &mut V)> {
        let slot = self.slot(key)?;
        let (key, value) = self.entries.get_mut(slot)?;
        Some((slot, key, value))
    }

    /// Inserts a key, which must not be in the map yet. `change` has created or deleted it.
    pub fn insert(&mut self, key: Key, value: V, change: RecordId) {
        debug_assert!(self.slot(&key).is_none());
        let hash = hash(&key);
        let slot = self.entries.insert_with(|_| (key.clone(), value));
        let entries = &self.entries;
        self.tables[table(hash)].insert_unique(hash, slot, |slot| self::hash(&entry(entries, *slot).0));
        self.order.set(&key, slot, change);
    }

    /// Records that `change` has deleted or recreated the key in `slot`.
    pub fn toggle(&mut self, slot: u32, change: RecordId) {
        self.order.set(&entry(&self.entries, slot).0, slot, change);
    }

    /// Removes a key that was deleted.
    pub fn remove(&mut self, key: &[u8]) {
        let Some(slot) = self.order.remove(key) else { return };
        debug_assert_eq!(self.slot(key), Some(slot));
        let hash = hash(key);
        if let Ok(found) = self.tables[table(hash)].find_entry(hash, |other| *other == slot) {
            found.remove();
        }
        self.entries.remove(slot);
    }

    /// Returns the keys within the bounds in order, including deleted ones.
    pub fn range(&self, bounds: KeyBounds<'_>) -> impl Iterator<Item = (&Key, &V)> {
        self.walk(bounds, None, Direction::Forward)
    }

    /// Returns the keys of [`KeyOrder::walk`] with their values.
    pub fn walk(
        &self,
        bounds: KeyBounds<'_>,
        until: Option<RecordId>,
        direction: Direction,
    ) -> impl Iterator<Item = (&Key, &V)> {
        self.order.walk(bounds, until, direction).map(|(key, slot)| (key, &entry(&self.entries, slot).1))
    }

    /// Counts keys as [`KeyOrder::count`] does.
    pub fn count(
        &self,
        bounds: KeyBounds<'_>,
        until: RecordId,
        existed: impl Fn(&V) -> bool,
        effort: &mut Effort,
    ) -> (usize, Option<&Key>) {
        self.order.count(bounds, until, |slot| existed(&entry(&self.entries, slot).1), effort)
    }

    /// Calls `visit` for each entry within `bounds`, in key order. Stops at the first key for which
    /// `visit` returns false, and returns that key.
    pub fn visit_mut(
        &mut self,
        bounds: KeyBounds<'_>,
        mut visit: impl FnMut(&Key, &mut V) -> bool,
    ) -> Option<Key> {
        for (key, slot) in self.order.walk(bounds, None, Direction::Forward) {
            let (_, value) = self.entries.get_mut(slot).expect(IN_USE);
            if !visit(key, value) {
                return Some(key.clone());
            }
        }
        None
    }

    fn slot(&self, key: &[u8]) -> Option<u32> {
        let hash = hash(key);
        self.tables[table(hash)].find(hash, |slot| *entry(&self.entries, *slot).0 == *key).copied()
    }
}

const IN_USE: &str = "an indexed slot is occupied";

fn entry<V>(entries: &Slab<(Key, V)>, slot: u32) -> &(Key, V) {
    entries.get(slot).expect(IN_USE)
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

/// Returns the index of the table for a hash. Uses the middle bits, because the tables themselves
/// use the lowest and the highest.
fn table(hash: u64) -> usize {
    (hash >> 40) as usize % TABLES
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const DELETION: RecordId = RecordId { main: 2, sub: 0, tombstone: true };
    const ALL: KeyBounds<'_> = (Bound::Unbounded, Bound::Unbounded);

    fn key(number: usize) -> Key {
        format!("key/{number:05}").into_bytes().into()
    }

    #[test]
    fn key_map_matches_btree_map() {
        let mut map = KeyMap::default();
        let mut model = BTreeMap::new();

        for step in 0..20_000_usize {
            // Two primes scatter the steps over 5,003 keys.
            let key = key(step * 7_919 % 5_003);
            if step % 3 == 2 {
                map.remove(&key);
                model.remove(&key);
            } else if let Some((_, _, value)) = map.get_mut(&key) {
                *value = step;
                model.insert(key, step);
            } else {
                map.insert(key.clone(), step, DELETION);
                assert_eq!(model.insert(key, step), None);
            }
        }

        assert!(map.range(ALL).eq(model.iter()));
        assert!(
            (0..5_003).all(|number| map.get(&key(number)).map(|(_, value)| value) == model.get(&key(number)))
        );
        let bounds = (Bound::Excluded(&b"key/01000"[..]), Bound::Excluded(&b"key/02000"[..]));
        assert!(map.range(bounds).eq(model.range::<[u8], _>(bounds)));

        let tenth = model.range::<[u8], _>(bounds).nth(9).map(|(key, _)| key.clone());
        let stopped = map.visit_mut(bounds, |key, value| {
            *value = 0;
            Some(key) != tenth.as_ref()
        });
        assert_eq!(stopped, tenth);
        assert_eq!(map.range(bounds).take_while(|(_, value)| **value == 0).count(), 10);
    }

    #[test]
    fn equality_ignores_insertion_order() {
        let mut map = KeyMap::default();
        let mut other = KeyMap::default();
        for number in 0..3_000 {
            map.insert(key(number), number, DELETION);
        }
        for number in (0..4_000).rev() {
            other.insert(key(number), number, DELETION);
        }
        assert_ne!(map, other);

        for number in 3_000..4_000 {
            other.remove(&key(number));
        }
        assert_eq!(map, other);
    }
}
