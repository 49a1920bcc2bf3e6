//! The store's tables in memory, for simulations. They need no thread and no file. A simulated
//! power cut leaves what a database would leave: a prefix of the commits that includes at least
//! everything synced.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tenure_state::{Fatal, RecordId};

use super::batch::{APPLIED, Batch};

/// The medium of a store in memory. It outlives the store as a disk outlives a process. Clones
/// share it.
#[derive(Clone, Default)]
pub struct Memory {
    medium: Arc<Mutex<Medium>>,
}

#[derive(Clone, Default)]
struct Medium {
    /// Everything committed.
    committed: Arc<Tables>,
    /// Contents that survive any power cut, and the batches committed since, oldest first.
    synced: Tables,
    unsynced: Vec<Arc<Batch>>,
    /// Number of power cuts. Stores opened before the latest one fail.
    generation: u64,
}

impl Memory {
    /// Returns an independent copy, including unsynced batches.
    pub fn fork(&self) -> Memory {
        Memory { medium: Arc::new(Mutex::new(self.medium.lock().clone())) }
    }

    /// Returns the number of batches that are committed but not synced.
    pub fn unsynced(&self) -> usize {
        self.medium.lock().unsynced.len()
    }

    /// Simulates a power cut and restart. Of the unsynced batches, the first `kept` survive. Stores
    /// that were open fail from then on.
    pub fn cut_power(&self, kept: usize) {
        let mut medium = self.medium.lock();
        for batch in std::mem::take(&mut medium.unsynced).iter().take(kept) {
            medium.synced.apply(batch);
        }
        medium.committed = Arc::new(medium.synced.clone());
        medium.generation += 1;
    }
}

/// The contents of a store: records and metadata, which includes `applied`.
#[derive(Clone, Default)]
pub(super) struct Tables {
    records: BTreeMap<RecordId, Bytes>,
    meta: BTreeMap<Bytes, Bytes>,
}

impl Tables {
    pub fn put_record(&mut self, record_id: RecordId, record: Bytes) {
        self.records.insert(record_id, record);
    }

    pub fn put_meta(&mut self, key: Bytes, value: Bytes) {
        self.meta.insert(key, value);
    }

    pub fn put_applied(&mut self, applied: Bytes) {
        self.meta.insert(Bytes::from_static(APPLIED), applied);
    }

    pub fn applied(&self) -> Option<Bytes> {
        self.meta.get(APPLIED).cloned()
    }

    /// Returns the records in `from <= id < to`, with their encoded ids.
    pub fn records(&self, from: RecordId, to: RecordId) -> Vec<(Bytes, Bytes)> {
        let between = self.records.range(from..to.max(from));
        between
            .map(|(record_id, record)| (Bytes::copy_from_slice(&record_id.encode()), record.clone()))
            .collect()
    }

    pub fn meta(&self, prefix: &[u8]) -> Vec<(Bytes, Bytes)> {
        let from = self.meta.range(Bytes::copy_from_slice(prefix)..);
        let pairs = from.take_while(|(key, _)| key.starts_with(prefix));
        pairs.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    fn apply(&mut self, batch: &Batch) {
        for (record_id, record) in &batch.records {
            match record {
                Some(record) => self.records.insert(*record_id, record.clone()),
                None => self.records.remove(record_id),
            };
        }

        for (key, value) in &batch.meta {
            match value {
                Some(value) => self.meta.insert(key.clone(), value.clone()),
                None => self.meta.remove(key),
            };
        }

        self.put_applied(batch.applied.clone());
    }
}

/// An open store's access to its [`Memory`]. Valid until the next power cut.
pub(super) struct InMemory {
    memory: Memory,
    generation: u64,
}

impl InMemory {
    pub fn open(memory: &Memory) -> InMemory {
        let generation = memory.medium.lock().generation;
        InMemory { memory: memory.clone(), generation }
    }

    pub fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal> {
        self.with_medium(|medium| medium.committed.records.get(&record_id).cloned())
    }

    pub fn commit(&self, batches: &[Arc<Batch>]) -> Result<(), Fatal> {
        self.with_medium(|medium| {
            let committed = Arc::make_mut(&mut medium.committed);
            for batch in batches {
                committed.apply(batch);
            }
            medium.unsynced.extend_from_slice(batches);
        })
    }

    pub fn persist(&self) -> Result<(), Fatal> {
        self.with_medium(|medium| {
            for batch in std::mem::take(&mut medium.unsynced) {
                medium.synced.apply(&batch);
            }
        })
    }

    /// Replaces the whole contents durably.
    pub fn replace(&self, tables: Tables) -> Result<InMemory, Fatal> {
        self.with_medium(|medium| {
            medium.unsynced.clear();
            medium.synced = tables.clone();
            medium.committed = Arc::new(tables);
            InMemory { memory: self.memory.clone(), generation: self.generation }
        })
    }

    pub fn freeze(&self) -> Arc<Tables> {
        Arc::clone(&self.memory.medium.lock().committed)
    }

    pub fn health(&self) -> Result<(), Fatal> {
        self.with_medium(|_| ())
    }

    /// Runs `call` on the locked medium, or fails if the power was cut since the store was opened.
    fn with_medium<T>(&self, call: impl FnOnce(&mut Medium) -> T) -> Result<T, Fatal> {
        let mut medium = self.memory.medium.lock();
        if medium.generation != self.generation {
            return Err(Fatal(
                "the in-memory store was closed by a simulated power cut; reopen the store".into(),
            ));
        }
        Ok(call(&mut medium))
    }
}
