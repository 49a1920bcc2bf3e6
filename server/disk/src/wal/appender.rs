//! Writes batches to a segment and makes them durable. Small batches bypass the page cache: that
//! takes a quarter less time than a write and an fdatasync.

use std::io::{self, ErrorKind::Interrupted, ErrorKind::InvalidInput};
use std::sync::Arc;

use crate::disk::DiskFile;

/// The page cache is bypassed in whole pages, because some disks and file systems accept nothing
/// smaller.
const PAGE: usize = 4096;
/// Maximum size of a batch that bypasses the page cache.
const DIRECT_BYTES_MAX: usize = 64 << 10;

/// Writer at the end of one segment.
pub(super) struct Appender {
    file: Arc<dyn DiskFile>,
    /// Second handle to the file, for writes that bypass the page cache. `None` if the file system
    /// does not support them.
    direct: Option<Arc<dyn DiskFile>>,
    /// Length of the file. A batch near its end is not written in whole pages, as they would extend
    /// the file.
    size: u64,
    /// Memory for whole pages. They begin at `aligned_start`, as direct writes need alignment.
    buffer: Vec<u8>,
    aligned_start: usize,
    staged: Option<Staged>,
    /// End of the last batch that bypassed the page cache, and the offset of its last page in the
    /// buffer.
    end: u64,
    last_page: usize,
}

/// A batch in the buffer, waiting for a direct write.
struct Staged {
    /// File offset of the first page.
    page_offset: u64,
    /// Bounds of the batch, relative to the start of that page.
    start: usize,
    end: usize,
}

impl Appender {
    pub fn new(file: Arc<dyn DiskFile>, size: u64) -> Appender {
        let direct = file.open_direct();
        // Three extra pages: one for alignment, and a partial one at each end of the batch.
        let buffer = vec![0; if direct.is_some() { DIRECT_BYTES_MAX + 3 * PAGE } else { 0 }];
        let aligned_start = buffer.as_ptr().align_offset(PAGE);
        Appender { file, direct, size, buffer, aligned_start, staged: None, end: 0, last_page: 0 }
    }

    /// Writes a batch at `offset`, or stages it for a direct write. Call [`Appender::sync`] to make
    /// it durable. The remainder of the batch's last page may be overwritten with zeros.
    pub fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        debug_assert!(self.staged.is_none(), "the previous batch was not synced");
        // `start` and `end` are the batch's bounds, relative to the start of its first page.
        let start = (offset % PAGE as u64) as usize;
        let page_offset = offset - start as u64;
        let end = start + bytes.len();
        let padded_end = end.next_multiple_of(PAGE);
        let would_extend_file = page_offset + padded_end as u64 > self.size;
        if self.direct.is_none() || bytes.len() > DIRECT_BYTES_MAX || would_extend_file {
            return self.file.write_all_at(bytes, offset);
        }

        // Direct writes cover whole pages, so prepend the existing start of the first page. Those
        // bytes are still in the buffer if this batch immediately follows the last direct write.
        let pages = &mut self.buffer[self.aligned_start..];
        if self.end == offset {
            pages.copy_within(self.last_page..self.last_page + start, 0);
        } else {
            self.file.read_full_at(&mut pages[..start], page_offset)?;
        }
        pages[start..end].copy_from_slice(bytes);
        pages[end..padded_end].fill(0);
        self.staged = Some(Staged { page_offset, start, end });
        Ok(())
    }

    /// Makes the last written batch durable: a staged batch by a synchronous direct write, any
    /// other by syncing the file. Must not be retried after an error.
    pub fn sync(&mut self) -> io::Result<()> {
        let staged = self.staged.take();
        if let Some(Staged { page_offset, start, end }) = staged
            && let Some(direct) = &self.direct
        {
            let pages = &self.buffer[self.aligned_start..self.aligned_start + end.next_multiple_of(PAGE)];
            match direct.write_at(pages, page_offset) {
                Ok(written) if written == pages.len() => {
                    // Remember the last partial page, so that the next `write` need not read it.
                    self.end = page_offset + end as u64;
                    self.last_page = end - end % PAGE;
                    return Ok(());
                }
                // Some file systems accept `O_DIRECT`, but then reject or shorten the write.
                Ok(_) => {}
                Err(error) if matches!(error.kind(), InvalidInput | Interrupted) => {}
                Err(error) => return Err(error),
            }

            // Fall back to the page cache for the rest of this segment.
            self.file.write_all_at(&pages[start..end], page_offset + start as u64)?;
            self.direct = None;
        }

        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, Files};

    /// Batches of all sizes, in and across pages, with and without the page cache, leave the same
    /// file as plain writes.
    #[test]
    fn appender_matches_plain_writes() {
        const SIZE: usize = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let file = Files.create(&dir.path().join("segment")).unwrap();
        file.write_all_at(&vec![0; SIZE], 0).unwrap();
        let mut expected = vec![0; SIZE];
        let mut appender = Appender::new(Arc::clone(&file), SIZE as u64);

        let sectors = [1, 2, 7, 8, 3, 200, 1, 5, 128, 130, 9, 1, 1, 16, 127, 1];
        let mut offset = 512;
        for (number, sectors) in (1..).zip(sectors.into_iter().cycle()) {
            // Never zero, so that a batch differs from unwritten space.
            let batch = vec![number as u8 | 1; sectors * 512];
            if offset + batch.len() > SIZE {
                break;
            }
            // A new appender must read the partial page back from the file.
            if number % 11 == 0 {
                appender = Appender::new(Arc::clone(&file), SIZE as u64);
            }

            appender.write(&batch, offset as u64).unwrap();
            appender.sync().unwrap();
            expected[offset..offset + batch.len()].copy_from_slice(&batch);
            offset += batch.len();

            let mut found = vec![0; SIZE];
            assert_eq!(file.read_full_at(&mut found, 0).unwrap(), SIZE);
            assert!(found == expected, "after batch {number}, which ends at {offset}");
        }
    }
}
