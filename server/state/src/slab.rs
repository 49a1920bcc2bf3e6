//! Values stored under small, reusable numbers, each found by an array access. They live in chunks:
//! a slab that grows does not move them all, for which requests would have to wait, and a chunk
//! that becomes empty gives its memory back.

use std::collections::BTreeSet;

const CHUNK_SLOTS: usize = 1 << 10;

#[derive(Clone, Debug)]
pub(crate) struct Slab<T> {
    chunks: Vec<Chunk<T>>,
    /// Chunks with free slots. New values go to the first, so that the last ones become empty.
    non_full: BTreeSet<usize>,
    len: usize,
}

#[derive(Clone, Debug)]
struct Chunk<T> {
    slots: Vec<Option<T>>,
    free: Vec<usize>,
}

impl<T> Default for Slab<T> {
    fn default() -> Slab<T> {
        Slab { chunks: Vec::new(), non_full: BTreeSet::new(), len: 0 }
    }
}

impl<T> Chunk<T> {
    fn new() -> Chunk<T> {
        Chunk { slots: Vec::new(), free: Vec::new() }
    }
}

impl<T> Slab<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Stores the value that `make` builds from its slot number, and returns that number.
    pub fn insert_with(&mut self, make: impl FnOnce(u32) -> T) -> u32 {
        if self.non_full.is_empty() {
            self.non_full.insert(self.chunks.len());
            self.chunks.push(Chunk::new());
        }
        let chunk_index = *self.non_full.first().expect("a chunk has a free slot");

        let chunk = &mut self.chunks[chunk_index];
        let offset = match chunk.free.pop() {
            Some(offset) => offset,
            None => {
                chunk.slots.push(None);
                chunk.slots.len() - 1
            }
        };

        let slot =
            u32::try_from(chunk_index * CHUNK_SLOTS + offset).expect("a slab has fewer than 2^32 slots");
        debug_assert!(offset < CHUNK_SLOTS && chunk.slots[offset].is_none());
        chunk.slots[offset] = Some(make(slot));
        if chunk.free.is_empty() && chunk.slots.len() == CHUNK_SLOTS {
            self.non_full.remove(&chunk_index);
        }
        self.len += 1;
        slot
    }

    pub fn get(&self, slot: u32) -> Option<&T> {
        let (chunk_index, offset) = split(slot);
        self.chunks.get(chunk_index)?.slots.get(offset)?.as_ref()
    }

    pub fn get_mut(&mut self, slot: u32) -> Option<&mut T> {
        let (chunk_index, offset) = split(slot);
        self.chunks.get_mut(chunk_index)?.slots.get_mut(offset)?.as_mut()
    }

    pub fn remove(&mut self, slot: u32) -> Option<T> {
        let (chunk_index, offset) = split(slot);
        let chunk = self.chunks.get_mut(chunk_index)?;
        let value = chunk.slots.get_mut(offset)?.take()?;

        chunk.free.push(offset);
        if chunk.free.len() == chunk.slots.len() {
            // The chunk is empty, so free its memory.
            *chunk = Chunk::new();
        }
        self.non_full.insert(chunk_index);
        self.len -= 1;
        Some(value)
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flat_map(|chunk| chunk.slots.iter().flatten())
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (u32, &mut T)> {
        let chunks = self.chunks.iter_mut().zip((0..).step_by(CHUNK_SLOTS));
        chunks.flat_map(|(chunk, first)| {
            chunk.slots.iter_mut().zip(first..).filter_map(|(value, slot)| Some((slot, value.as_mut()?)))
        })
    }
}

/// Returns a slot's chunk and its offset in that chunk.
fn split(slot: u32) -> (usize, usize) {
    (slot as usize / CHUNK_SLOTS, slot as usize % CHUNK_SLOTS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_reused_and_empty_chunks_are_freed() {
        let mut slab = Slab::default();
        let slots: Vec<u32> = (0..10 * CHUNK_SLOTS).map(|_| slab.insert_with(|slot| slot)).collect();
        assert!(slots.iter().all(|slot| slab.get(*slot) == Some(slot)));

        for slot in &slots[CHUNK_SLOTS..] {
            assert_eq!(slab.remove(*slot), Some(*slot));
            assert_eq!(slab.remove(*slot), None);
        }
        assert_eq!(slab.chunks.iter().filter(|chunk| chunk.slots.capacity() > 0).count(), 1);
        assert!(slab.iter().eq(&slots[..CHUNK_SLOTS]));

        assert_eq!(slab.insert_with(|slot| slot) as usize, CHUNK_SLOTS);
        assert!(slab.iter_mut().all(|(slot, value)| slot == *value));
        assert_eq!((slab.len(), slab.chunks.len()), (CHUNK_SLOTS + 1, 10));
    }
}
