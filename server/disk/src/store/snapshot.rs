//! A view of the store that can be read while writes continue. It keeps its database open until it
//! is dropped.

use std::sync::Arc;

use bytes::Bytes;
use tenure_state::{Fatal, RecordId};

use super::engine::{Engine, Frozen};
use super::read_ahead::ReadAhead;
use super::scan::{MetaScan, Scan};

/// A consistent view of records and metadata. Drop it soon: disk space that it can still see is
/// not reclaimed.
#[derive(Clone)]
pub struct Snapshot {
    frozen: Frozen,
    applied: Option<Bytes>,
    engine: Arc<Engine>,
}

impl Snapshot {
    pub(super) fn take(engine: Arc<Engine>) -> Result<Snapshot, Fatal> {
        engine.health()?;
        let frozen = engine.freeze();
        let applied = engine.applied_in(&frozen)?;
        Ok(Snapshot { frozen, applied, engine })
    }

    /// Returns the position up to which the log was applied, or `None` if nothing was ever written.
    pub fn applied(&self) -> Option<&Bytes> {
        self.applied.as_ref()
    }

    /// Returns all records, ordered by id.
    pub fn records(&self) -> Scan {
        self.records_between(FIRST, LAST)
    }

    /// Returns all records, ordered by id, and reads ahead on a separate thread.
    pub fn records_ahead(&self) -> Result<ReadAhead, Fatal> {
        ReadAhead::start(self.records())
    }

    /// Returns the records in `from <= id < to`.
    pub fn records_between(&self, from: RecordId, to: RecordId) -> Scan {
        Scan::new(Arc::clone(&self.engine), &self.frozen, Vec::new(), from, to)
    }

    /// Returns the metadata ordered by key, without `applied`.
    pub fn meta(&self) -> MetaScan {
        MetaScan::new(Arc::clone(&self.engine), &self.frozen, b"")
    }
}

/// Bounds of a full scan. No record lies before `FIRST`, and none lies at `LAST`.
const FIRST: RecordId = RecordId { main: 0, sub: 0, tombstone: false };
const LAST: RecordId = RecordId { main: i64::MAX, sub: u32::MAX, tombstone: true };
