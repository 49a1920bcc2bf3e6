//! Read access to the log for callers that must not wait for the disk.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::map::Span;
use super::state::Shared;
use super::{LogId, Vote};

/// Entries that were selected for reading. Later truncations and purges do not affect them.
pub struct Located {
    pub(super) spans: Vec<Span>,
    pub(super) recent: Vec<(LogId, Bytes)>,
    pub(super) bytes_max: u64,
}

impl Located {
    /// Returns whether [`Located::read`] needs no file.
    pub fn is_in_memory(&self) -> bool {
        self.spans.is_empty()
    }

    /// Reads the entries on the calling thread.
    ///
    /// # Errors
    /// `InvalidData` if a file does not contain what was written; otherwise the error of the disk.
    pub fn read(self) -> io::Result<Vec<(LogId, Bytes)>> {
        if self.is_in_memory() {
            return Ok(self.recent);
        }

        let mut entries = Vec::new();
        for span in self.spans {
            entries.extend(span.read()?);
        }
        entries.extend(self.recent);

        // Each part was limited separately, so limit the total. Keep at least one entry.
        let mut bytes = 0;
        let first_excess = entries.iter().position(|(_, payload)| {
            bytes += payload.len() as u64;
            bytes > self.bytes_max
        });
        if let Some(index) = first_excess {
            entries.truncate(index.max(1));
        }
        Ok(entries)
    }
}

/// The log's state in memory, including changes that are not durable yet.
#[derive(Clone)]
pub struct Inspector {
    pub(super) shared: Arc<Shared>,
}

impl Inspector {
    pub fn vote(&self) -> Option<Vote> {
        self.shared.state().vote
    }

    pub fn committed(&self) -> Option<LogId> {
        self.shared.state().committed
    }

    pub fn last(&self) -> Option<LogId> {
        self.shared.state().log_state().last
    }

    /// Returns the id of an entry that is held, or was purged last.
    pub fn id(&self, index: u64) -> Option<LogId> {
        self.shared.state().id(index)
    }

    /// Returns a number for the write that waits for the disk, or `None` if the log is idle. The
    /// number stays the same only while the disk makes no progress.
    pub fn pending_write(&self) -> Option<u64> {
        self.shared.state().pending_write()
    }
}
