//! A segment is one file of the log. Its first sector contains the segment's number, and the file's
//! current generation and preparation. The other sectors contain batches, followed by zeros or
//! the content of an earlier generation.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::OpenError;
use super::sector::{self, DATA, SECTOR};
use crate::disk::{Disk, DiskFile};

const MAGIC: &[u8; 8] = b"TENURLOG";
const VERSION: u32 = 1;

/// Facts from the time at which a segment was prepared, which later show a loss. They are 0 if unknown.
#[derive(Clone, Copy, Default)]
pub(super) struct Preparation {
    /// Size of the file.
    pub bytes: u64,
    /// Number of a segment that already had a durable batch.
    pub active: u64,
}

/// An open segment file.
pub(super) struct Segment {
    pub number: u64,
    pub generation: u8,
    pub preparation: Preparation,
    pub path: PathBuf,
    pub file: Arc<dyn DiskFile>,
}

impl Segment {
    /// Opens the file with this number and checks that its header matches.
    pub fn open(disk: &dyn Disk, dir: &Path, number: u64) -> Result<Segment, OpenError> {
        Segment::open_with(dir, number, |path| disk.open(path))
    }

    /// Opens the file of segment `number` by calling `open`, and validates its header.
    pub fn open_with(
        dir: &Path,
        number: u64,
        open: impl FnOnce(&Path) -> io::Result<Arc<dyn DiskFile>>,
    ) -> Result<Segment, OpenError> {
        let path = path(dir, number);
        let io_error = |source| OpenError::Io { attempt: "read", path: path.clone(), source };
        let damaged =
            |reason: &str| OpenError::Damaged { file: path.clone(), offset: 0, reason: reason.to_owned() };

        let file = open(&path).map_err(io_error)?;
        let mut header = [0; SECTOR];
        let read = file.read_full_at(&mut header, 0).map_err(io_error)?;
        // The header is always sealed as sector 0 of segment 0.
        if sector::verify(&header[..read], 0, 0).is_none() {
            return Err(damaged("segment header checksum mismatch"));
        }

        // Layout: magic (8 bytes), version (4), segment number (8), generation (1), preparation (16).
        let data = sector::data(&header);
        if data[..8] != *MAGIC {
            return Err(damaged("the file is not a log segment"));
        }
        let version = u32::from_le_bytes([data[8], data[9], data[10], data[11]]);
        if version != VERSION {
            return Err(OpenError::Version { file: path, found: version, known: VERSION });
        }

        let generation = data[20];
        if data[12..20] != number.to_le_bytes() || generation >= sector::GENERATIONS {
            return Err(damaged("the header belongs to another segment"));
        }
        let number_at = |offset: usize| data[offset..].first_chunk().copied().map_or(0, u64::from_le_bytes);
        let preparation = Preparation { bytes: number_at(21), active: number_at(29) };
        Ok(Segment { number, generation, preparation, path, file })
    }

    /// Encodes a segment's header sector.
    pub fn encode_header(number: u64, generation: u8, preparation: Preparation) -> [u8; SECTOR] {
        let mut header = [0; SECTOR];
        let data = &mut header[sector::HEAD..];
        data[..8].copy_from_slice(MAGIC);
        data[8..12].copy_from_slice(&VERSION.to_le_bytes());
        data[12..20].copy_from_slice(&number.to_le_bytes());
        data[20] = generation;
        data[21..29].copy_from_slice(&preparation.bytes.to_le_bytes());
        data[29..37].copy_from_slice(&preparation.active.to_le_bytes());

        sector::seal_segment_header(&mut header);
        header
    }

    /// Returns the file's length in whole sectors.
    pub fn sector_count(&self) -> io::Result<u32> {
        Ok((self.file.size()? / SECTOR as u64) as u32)
    }

    /// Appends `length` bytes of the segment's stream, starting at `position`, to `output`.
    ///
    /// # Errors
    /// `InvalidData` with the file and offset if a sector is invalid.
    pub fn read_stream(&self, position: u64, length: usize, output: &mut Vec<u8>) -> io::Result<()> {
        if length == 0 {
            return Ok(());
        }

        let first = position / DATA as u64;
        let end = (position + length as u64).div_ceil(DATA as u64);
        let mut bytes = vec![0; (end - first) as usize * SECTOR];
        let read = self.file.read_full_at(&mut bytes, first * SECTOR as u64)?;
        bytes.truncate(read);

        // Verify each sector and copy its data, skipping the bytes before `position` in the first.
        let mut skip = (position % DATA as u64) as usize;
        let mut remaining = length;
        for sector_index in first..end {
            let offset = (sector_index - first) as usize * SECTOR;
            let sector = bytes.get(offset..offset + SECTOR).unwrap_or_default();
            if sector::verify(sector, self.number, sector_index as u32).is_none() {
                return Err(self.corruption_error(sector_index));
            }

            let data = &sector::data(sector)[skip..];
            let data = &data[..remaining.min(data.len())];
            output.extend_from_slice(data);
            remaining -= data.len();
            skip = 0;
        }
        Ok(())
    }

    /// Builds the error for a sector that was corrupted after it was written.
    pub fn corruption_error(&self, sector_index: u64) -> io::Error {
        let text = format!(
            "the log file {} is corrupt at byte {}; replace this member, because its disk is unreliable",
            self.path.display(),
            sector_index * SECTOR as u64
        );
        io::Error::new(io::ErrorKind::InvalidData, text)
    }
}

/// Reads a segment's sectors in order, in large pieces.
pub(super) struct Sectors<'a> {
    segment: &'a Segment,
    pub size: u64,
    buffer: Vec<u8>,
    buffer_offset: u64,
}

const BUFFER_BYTES: u64 = 256 << 10;

impl Sectors<'_> {
    pub fn new(segment: &Segment) -> Result<Sectors<'_>, OpenError> {
        let size = segment.file.size().map_err(|source| read_error(segment, source))?;
        Ok(Sectors { segment, size, buffer: Vec::new(), buffer_offset: 0 })
    }

    /// Returns the index after the last sector, which may be incomplete.
    pub fn end(&self) -> u32 {
        self.size.div_ceil(SECTOR as u64) as u32
    }

    /// Reads the sector at `sector_index`. The slice is short or empty at the end of the file.
    pub fn read_sector(&mut self, sector_index: u32) -> Result<&[u8], OpenError> {
        let from = u64::from(sector_index) * SECTOR as u64;
        if from >= self.size {
            return Ok(&[]);
        }

        let buffered = self.buffer_offset..self.buffer_offset + self.buffer.len() as u64;
        if !buffered.contains(&from) {
            self.buffer = vec![0; BUFFER_BYTES.min(self.size - from) as usize];
            self.buffer_offset = from;
            let result = self.segment.file.read_full_at(&mut self.buffer, from);
            let bytes_read = result.map_err(|source| read_error(self.segment, source))?;
            self.buffer.truncate(bytes_read);
        }

        let start = (from - self.buffer_offset) as usize;
        let end = self.buffer.len().min(start + SECTOR);
        Ok(&self.buffer[start..end])
    }
}

fn read_error(segment: &Segment, source: io::Error) -> OpenError {
    OpenError::Io { attempt: "read", path: segment.path.clone(), source }
}

/// Returns the path of the segment with this number.
pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.wal"))
}

/// Parses the number in a segment's file name; `None` for other files.
pub(super) fn parse_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal")?;
    if digits.len() == 20 { digits.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fake::FakeDisk;

    /// A file of a later format, or with another segment's name, is refused with that reason.
    #[test]
    fn foreign_segment_header_is_rejected() {
        let disk = FakeDisk::default();
        let file = disk.create(&path(Path::new("/d"), 7)).unwrap();
        file.write_all_at(&Segment::encode_header(7, 3, Preparation::default()), 0).unwrap();
        let segment = Segment::open(&disk, Path::new("/d"), 7).unwrap();
        assert_eq!((segment.number, segment.generation), (7, 3));

        let mut header = Segment::encode_header(7, 3, Preparation::default());
        header[sector::HEAD + 8] = 2;
        sector::seal_segment_header(&mut header);
        file.write_all_at(&header, 0).unwrap();
        let error = Segment::open(&disk, Path::new("/d"), 7).err().unwrap().to_string();
        assert!(error.contains("has format 2, but this version supports format 1"), "{error}");

        file.write_all_at(&Segment::encode_header(8, 3, Preparation::default()), 0).unwrap();
        let error = Segment::open(&disk, Path::new("/d"), 7).err().unwrap().to_string();
        assert!(error.contains("belongs to another segment"), "{error}");
    }
}
