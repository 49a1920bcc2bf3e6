//! An ordered map that finds a single key by its hash. A search in key order compares about twenty
//! keys, each at a different memory location, which took a tenth of the time of a small request.
//!
//! The hash only says where to look. Nothing follows the order of hashes, so all members stay
//! equal. The map never moves all its entries at once, because requests would have to wait for
//! that.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::ops::Bound;

use hashbrown::HashTable;

use crate::change::Key;
use crate::slab::Slab;

/// Number of hash tables. Each one grows on its own, which moves a thousandth of the keys.
const TABLES: usize = 1 << 10;

type KeyBounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

#[derive(Clone, Debug)]
pub struct KeyMap<V> {
    order: BTreeMap<Key, u32>,
    tables: Vec<HashTable<u32>>,
    entries: Slab<(Key, V)>,
}

impl<V> Default for KeyMap<V> {
    fn default() -> KeyMap<V> {
        let tables = std::iter::repeat_with(HashTable::new).take(TABLES).collect();
        KeyMap { order: BTreeMap::new(), tables, entries: Slab::default() }
    }
}

impl<V: PartialEq> PartialEq for KeyMap<V> {
    fn eq(&self, other: &KeyMap<V>) -> bool {
        let all = (Bound::Unbounded, Bound::Unbounded);
        self.order.len() == other.order.len() && self.range(all).eq(other.range(all))
    }
}

impl<V> KeyMap<V> {
    /// Returns the shared key and its value.
    pub fn get(&self, key: &[u8]) -> Option<(&Key, &V)> {
        let (key, value) = self.entries.get(self.slot(key)?)?;
        Some((key, value))
    }

    pub fn get_mut(&mut self, key: &[u8]) -> Option<(&Key, &mut V)> {
        let (key, value) = self.entries.get_mut(self.slot(key)?)?;
        Some((key, value))
    }

    /// Inserts a key, which must not be in the map yet.
    pub fn insert(&mut self, key: Key, value: V) {
        let hash = hash(&key);
        let slot = self.entries.insert_with(|_| (key.clone(), value));
        let entries = &self.entries;
        self.tables[table(hash)].insert_unique(hash, slot, |slot| self::hash(&entry(entries, *slot).0));
        self.order.insert(key, slot);
    }

    pub fn remove(&mut self, key: &[u8]) {
        let Some(slot) = self.order.remove(key) else { return };
        let hash = hash(key);
        if let Ok(found) = self.tables[table(hash)].find_entry(hash, |other| *other == slot) {
            found.remove();
        }
        self.entries.remove(slot);
    }

    /// Returns the keys within the bounds in order.
    pub fn range(&self, bounds: KeyBounds<'_>) -> impl DoubleEndedIterator<Item = (&Key, &V)> {
        self.order.range::<[u8], _>(bounds).map(|(key, slot)| (key, &entry(&self.entries, *slot).1))
    }

    /// Calls `visit` for each entry within `bounds`, in key order. Stops at the first key for which
    /// `visit` returns false, and returns that key.
    pub fn visit_mut(
        &mut self,
        bounds: KeyBounds<'_>,
        mut visit: impl FnMut(&Key, &mut V) -> bool,
    ) -> Option<Key> {
        for (key, slot) in self.order.range::<[u8], _>(bounds) {
            let (_, value) = self.entries.get_mut(*slot).expect(IN_USE);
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
    use super::*;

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
            } else if let Some((_, value)) = map.get_mut(&key) {
                *value = step;
                model.insert(key, step);
            } else {
                map.insert(key.clone(), step);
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
            map.insert(key(number), number);
        }
        for number in (0..4_000).rev() {
            other.insert(key(number), number);
        }
        assert_ne!(map, other);

        for number in 3_000..4_000 {
            other.remove(&key(number));
        }
        assert_eq!(map, other);
    }
}
