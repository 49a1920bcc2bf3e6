//! The content of a disk in memory: records and the rest of the replicated state, as written by the
//! machine. A machine loaded from it continues where the previous one stopped.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use tenure_proto::internal::{Applied, LogPosition};

use crate::change::Write;
use crate::load::Load;
use crate::machine::{Machine, Position};
use crate::records::{Fatal, Records};
use crate::revision::{RecordId, Revision};
use crate::stored;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Memory {
    records: BTreeMap<RecordId, Bytes>,
    meta: BTreeMap<Bytes, Bytes>,
}

impl Memory {
    /// Applies all of these writes.
    pub fn write(&mut self, writes: impl IntoIterator<Item = Write>) {
        for write in writes {
            match write {
                Write::Record { at, bytes } => self.records.insert(at, bytes),
                Write::DropRecord { at } => self.records.remove(&at),
                Write::Meta { key, value: Some(value) } => self.meta.insert(key, value),
                Write::Meta { key, value: None } => self.meta.remove(&key),
            };
        }
    }

    /// Records how far the log has been applied.
    pub fn set_applied(&mut self, at: Position, revision: Revision, compacted: Revision) {
        let position = Some(LogPosition { term: at.term, node: 0, index: at.index });
        let applied =
            Applied { position, revision: revision.0, compacted: compacted.0, ..Default::default() };
        self.meta.insert(Bytes::from_static(stored::APPLIED), applied.encode_to_vec().into());
    }

    /// Returns the position of the last applied entry, or zeros.
    pub fn applied(&self) -> Position {
        let LogPosition { term, index, .. } = self.applied_record().position.unwrap_or_default();
        Position { term, index }
    }

    /// Loads a machine from the stored state. The caller must run [`Machine::sweep`] to remove any
    /// compacted records.
    pub fn load(&self, record_bytes_max: usize) -> Result<Machine, Fatal> {
        let Applied { revision, compacted, .. } = self.applied_record();
        let mut load = Load::new(record_bytes_max, Revision(revision), Revision(compacted));

        for (record_id, record) in &self.records {
            load.record(*record_id, record.clone())?;
        }
        for (key, value) in &self.meta {
            load.meta(key, value)?;
        }
        Ok(load.finish())
    }

    /// Returns all records in the order of their ids.
    pub fn records(&self) -> impl Iterator<Item = (RecordId, &Bytes)> {
        self.records.iter().map(|(record_id, record)| (*record_id, record))
    }

    fn applied_record(&self) -> Applied {
        self.meta.get(stored::APPLIED).map_or_else(Applied::default, |bytes| {
            Applied::decode(bytes.clone()).expect("set_applied encoded this record")
        })
    }
}

impl Records for Memory {
    fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal> {
        Ok(self.records.get(&record_id).cloned())
    }
}
