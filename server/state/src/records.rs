//! Access to records of past changes, which the machine does not keep in memory. The store reads
//! them from disk, tests from a map.

use std::fmt;

use bytes::Bytes;

use crate::revision::RecordId;

/// Read access to every record that was written and not dropped, including those of commands just
/// applied.
pub trait Records {
    /// Returns the encoded `mvccpb.KeyValue` at `record_id`, or `None` if it was never written or
    /// has been compacted.
    fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal>;

    /// Asks for a record, and returns whether [`Records::record`] may be called for it now. After
    /// `false`, a step ends without reading it, so that its caller can load the record while it holds
    /// no lock.
    fn request(&self, _record_id: RecordId) -> bool {
        true
    }
}

/// Reads a record that the index refers to, which must exist.
pub(crate) fn require_record(records: &dyn Records, record_id: RecordId) -> Result<Bytes, Fatal> {
    records.record(record_id)?.ok_or_else(|| {
        Fatal(format!(
            "the record of revision {}.{} is in the index but missing from the store",
            record_id.main, record_id.sub
        ))
    })
}

/// This replica can no longer be trusted and must stop: its disk failed, or its state contradicts
/// itself. Never caused by a client's mistake.
#[derive(Debug, Clone, PartialEq)]
pub struct Fatal(pub String);

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Fatal {}
