//! Files of the fake disk: reads, writes and syncs.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::{DiskState, FakeDisk, PAGE, Write};
use crate::disk::DiskFile;

/// An open file. It fails after the next power cut.
pub(super) struct FakeFile {
    pub disk: FakeDisk,
    pub node: u64,
    pub generation: u64,
    /// If set, writes bypass the page cache.
    pub direct: bool,
}

impl FakeFile {
    /// Runs `call` on the locked disk, or fails if the power was cut since the file was opened.
    fn with_state<T>(&self, call: impl FnOnce(&mut DiskState) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.state.lock();
        if state.generation != self.generation {
            return Err(io::Error::other("the power was cut since this file was opened"));
        }
        call(&mut state)
    }
}

impl DiskFile for FakeFile {
    fn size(&self) -> io::Result<u64> {
        self.with_state(|state| Ok(state.node(self.node).visible.len() as u64))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.with_state(|state| {
            let visible = &state.node(self.node).visible;
            let from = visible.len().min(offset as usize);
            let count = buffer.len().min(visible.len() - from);
            buffer[..count].copy_from_slice(&visible[from..from + count]);
            Ok(count)
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.with_state(|state| {
            let count = state.write(self.node, bytes, offset)?;
            if self.direct {
                let is_aligned = offset.is_multiple_of(PAGE) && (bytes.len() as u64).is_multiple_of(PAGE);
                assert!(is_aligned, "a direct write must consist of whole pages");
                state.sync(self.node, &(offset..offset + count as u64))?;
            }
            Ok(count)
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with_state(|state| state.sync(self.node, &(0..u64::MAX)))
    }

    fn open_direct(&self) -> Option<Arc<dyn DiskFile>> {
        if !self.disk.state.lock().direct {
            return None;
        }
        Some(Arc::new(FakeFile { disk: self.disk.clone(), direct: true, ..*self }))
    }
}

impl DiskState {
    /// Writes as many bytes as the injected faults allow, without syncing. Returns the byte count.
    fn write(&mut self, node: u64, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.count_change()?;

        let count = bytes.len().min(self.faults.write_bytes_max.unwrap_or(usize::MAX));
        let size = self.node(node).visible.len() as u64;
        let growth = (offset + count as u64).saturating_sub(size);
        if let Some(left) = &mut self.faults.space_left {
            if growth > *left {
                return Err(io::ErrorKind::StorageFull.into());
            }
            *left -= growth;
        }

        self.node(node).write_visible(offset, &bytes[..count]);
        self.unsynced.push(Write { node, offset, bytes: bytes[..count].to_vec() });
        Ok(count)
    }

    /// Persists the file's unsynced writes that overlap `range`, subject to injected faults.
    fn sync(&mut self, node: u64, range: &Range<u64>) -> io::Result<()> {
        self.count_change()?;
        self.syncs += 1;
        if self.faults.ignore_syncs {
            return Ok(());
        }

        let (synced, rest): (Vec<Write>, Vec<Write>) =
            std::mem::take(&mut self.unsynced).into_iter().partition(|write| {
                let end = write.offset + write.bytes.len() as u64;
                write.node == node && write.offset < range.end && range.start < end
            });
        self.unsynced = rest;

        // As on Linux, a failed sync discards its writes, so a retry cannot make them durable.
        match &mut self.faults.syncs_left {
            Some(0) => {
                self.faults.syncs_left = None;
                return Err(io::Error::other("simulated write-back failure"));
            }
            Some(left) => *left -= 1,
            None => {}
        }

        for write in synced {
            self.node(node).write_durable(write.offset, &write.bytes);
        }
        Ok(())
    }
}
