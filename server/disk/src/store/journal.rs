//! Repairs the database's journal before fjall reads it.
//!
//! # Dependency on fjall's private format
//!
//! **This module parses and truncates a file whose format is private to fjall** and may change in
//! any release. A batch that it cannot parse counts as torn and is cut off. `Cargo.toml` therefore
//! pins fjall to one exact version. Before upgrading, check in fjall's `src/journal/` that:
//!
//! - tags, field sizes, byte order, checksum and trailer still match the layout below, and there is
//!   no new kind of item;
//! - journals are still the files `<number>.jnl` in the database directory, with the highest number
//!   active, no file header, and zeros in unused space;
//! - a journal is still synced before the next one starts, and batches have rising sequence
//!   numbers;
//! - recovery still accepts a journal that ends after a batch, and ignores our files `cut`,
//!   `cut.new` and `synced`.
//!
//! Then run the tests in `tests/store/crash.rs` and `tests/store/damage.rs`, and open a data
//! directory that the previous release left after `kill -9`.
//!
//! # Repair
//!
//! fjall appends batches to its journal and syncs them later. A power cut can lose any page
//! written since the last sync, even one in the middle of a batch whose end was written.
//! fjall refuses such a journal. This module truncates it after the last batch up to which all
//! batches are complete. What remains contains everything that was ever synced, and the log is
//! applied again from there.
//!
//! A batch that can be read may still be missing on the disk, because after a failed sync the
//! kernel treats its pages as clean. Every remaining batch is therefore written again in place and
//! synced before anything relies on it. Batches up to the sequence number in the file `synced` are
//! skipped. This file is written after each successful sync. If a power cut loses it or restores an
//! older version, more batches are written again, which does no harm.
//!
//! The checksum does not cover a batch's sequence number, although a wrong one would let old values
//! hide newer ones. The journal is therefore also cut where the numbers stop rising.
//!
//! Only the newest journal needs this. fjall syncs a journal before it starts the next one.
//!
//! Only the open database can tell whether a power cut caused the loss, as its tables show what had
//! been synced. Until then a file `cut` beside the journal stores the lowest sequence number that
//! was lost. A start that follows a refused or interrupted one thus checks the same number.
//!
//! ```text
//!   batch:  1 count:u32 seqno:u64 | items | 3 xxh3(items):u64 "FJL" 3            (integers are little-endian)
//!   item:   2 type:u8 compression:u8 keyspace:u64 key:u16 value:u32 stored:u32 | key bytes | stored bytes
//!           4 keyspace:u64                                                       (clears a keyspace)
//! ```

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

#[cfg(target_os = "linux")]
use rustix::fs::{Advice, fadvise};

use super::directory::sync_directory;

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const START_BYTES: usize = 1 + 4 + 8;
const ITEM_BYTES: usize = 1 + 1 + 1 + 8 + 2 + 4 + 4;
const CLEAR_BYTES: usize = 1 + 8;
const CHECKSUM_BYTES: usize = 8;
/// Offsets of fields in a batch's header.
const COUNT_OFFSET: usize = 1;
const SEQNO_OFFSET: usize = 5;
/// Offsets of fields in an item's header.
const KEY_LENGTH_OFFSET: usize = 11;
const STORED_LENGTH_OFFSET: usize = 17;
const TRAILER: &[u8] = b"FJL\x03";
/// Highest plausible sequence number. fjall panics once its counter reaches 2^63.
const SEQNO_MAX: u64 = 1 << 62;
const BUFFER_BYTES: usize = 256 << 10;
const CUT_FILE: &str = "cut";
const SYNCED_FILE: &str = "synced";

/// Result of truncating a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cut {
    pub file: PathBuf,
    /// Length of the remaining journal in bytes.
    pub kept: u64,
    /// Lowest sequence number that a lost batch can have, or `None` if it is unknown.
    pub lost_from: Option<u64>,
}

/// Records that the journal is synced up to batch `seqno`. Errors are ignored, because the record
/// only saves work at the next start.
pub(super) fn record_synced(dir: &Path, seqno: Option<u64>) {
    if let Some(seqno) = seqno {
        drop(std::fs::write(dir.join(SYNCED_FILE), seqno.to_le_bytes()));
    }
}

/// Asks the kernel to begin writing the newest journal. Returns at once, and makes nothing durable.
#[cfg(target_os = "linux")]
pub(super) fn write_back(dir: &Path) {
    // Errors are ignored: they only leave more data for the next sync to write.
    if let Ok(Some(path)) = newest_journal(dir)
        && let Ok(file) = File::open(path)
    {
        // `DontNeed` starts write-back. Evicting pages is harmless, as only recovery reads them.
        let _ = fadvise(&file, 0, None, Advice::DontNeed);
    }
}

/// Does nothing: without `fadvise`, the next sync writes all data.
#[cfg(not(target_os = "linux"))]
pub(super) fn write_back(_dir: &Path) {}

/// Truncates the active journal in `dir` after its last complete batch, and syncs it.
///
/// Returns a `Cut` if a torn batch was removed, now or by an earlier unfinished repair. The caller
/// must verify that no synced batch was lost, and then call [`accept_truncation`].
pub(super) fn repair(dir: &Path) -> io::Result<Option<Cut>> {
    let Some(path) = newest_journal(dir)? else { return Ok(None) };
    let file = File::options().read(true).write(true).open(&path)?;
    let mut batches = Batches { reader: BufReader::with_capacity(BUFFER_BYTES, &file), batch: Vec::new() };
    let synced = read_number(&dir.join(SYNCED_FILE))?;

    // Find the end of the complete batches. Write those again that are not known to be synced:
    // after a failed fsync they may be readable, but the sync below would skip their clean pages.
    let mut kept = 0;
    let mut last_seqno = None;
    let mut before_last = (kept, last_seqno);
    while let Some(seqno) = batches.next()? {
        // One of the two numbers is damaged, and either may be, so neither batch is kept.
        if last_seqno.is_some_and(|last_seqno| seqno <= last_seqno) {
            (kept, last_seqno) = before_last;
            break;
        }

        if synced.is_none_or(|synced| seqno > synced) {
            file.write_all_at(&batches.batch, kept)?;
        }
        before_last = (kept, last_seqno);
        kept += batches.batch.len() as u64;
        last_seqno = Some(seqno);
    }

    // Non-zero bytes after the complete batches are a torn batch. Record it before truncating.
    let mut lost_from = read_number(&dir.join(CUT_FILE))?;
    let has_unfinished_repair = lost_from.is_some();
    let has_torn_batch = !is_zero(&file, kept)?;
    if has_torn_batch {
        // The torn batch follows the last complete one. If there is none, use the torn batch's own
        // header, which was written atomically because it lies within the first page.
        let torn_seqno = match last_seqno {
            Some(last_seqno) => Some(last_seqno + 1),
            None => batches.seqno(),
        };
        // An earlier unfinished repair may have removed a lower sequence number.
        lost_from = lost_from.into_iter().chain(torn_seqno).min();
        if let Some(lost) = lost_from {
            write_cut_file(dir, lost)?;
        }
    }

    file.set_len(kept)?;
    file.sync_all()?;
    sync_directory(dir)?;
    record_synced(dir, last_seqno);

    let is_cut = has_torn_batch || has_unfinished_repair;
    Ok(is_cut.then_some(Cut { file: path, kept, lost_from }))
}

/// Deletes the marker file that [`repair`] left. Call this only if no synced batch was lost.
pub(super) fn accept_truncation(dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(dir.join(CUT_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => sync_directory(dir),
    }
}

/// Reads a file that holds one `u64`. Returns `None` if it is missing or has another size.
fn read_number(path: &Path) -> io::Result<Option<u64>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(bytes.try_into().ok().map(u64::from_le_bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Atomically and durably records the lowest sequence number that a repair may have removed.
fn write_cut_file(dir: &Path, lost_from: u64) -> io::Result<()> {
    let temporary = dir.join("cut.new");
    let mut file = File::create(&temporary)?;
    file.write_all(&lost_from.to_le_bytes())?;
    file.sync_all()?;

    std::fs::rename(temporary, dir.join(CUT_FILE))?;
    sync_directory(dir)
}

/// Returns the path of the journal with the highest number, which is the active one.
fn newest_journal(dir: &Path) -> io::Result<Option<PathBuf>> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    let mut newest = None;
    for entry in entries {
        let path = entry?.path();
        let file_name = path.file_name().and_then(|name| name.to_str());
        let stem = file_name.and_then(|name| name.strip_suffix(".jnl"));
        if let Some(number) = stem.and_then(|stem| stem.parse::<u64>().ok()) {
            newest = newest.max(Some((number, path)));
        }
    }
    Ok(newest.map(|(_, path)| path))
}

/// Reads a journal batch by batch.
struct Batches<'a> {
    reader: BufReader<&'a File>,
    /// The bytes of the last batch read, or its valid beginning if it is incomplete.
    batch: Vec<u8>,
}

impl Batches<'_> {
    /// Reads the next batch into `self.batch` and returns its sequence number. Returns `None` at
    /// the end of the journal, and if the batch is incomplete or its checksum does not match.
    fn next(&mut self) -> io::Result<Option<u64>> {
        self.batch.clear();
        let has_header = self.read_bytes(START_BYTES)?;
        if !has_header || self.batch[0] != START {
            return Ok(None);
        }

        for _ in 0..u32_at(&self.batch, COUNT_OFFSET) {
            if !self.read_item()? {
                return Ok(None);
            }
        }

        let end = self.batch.len();
        if !self.read_bytes(1 + CHECKSUM_BYTES + TRAILER.len())? {
            return Ok(None);
        }

        let items = &self.batch[START_BYTES..end];
        let trailer = &self.batch[end..];
        // Layout: the `END` tag, the checksum of the items, then `TRAILER`.
        let is_complete = trailer[0] == END
            && trailer[1 + CHECKSUM_BYTES..] == *TRAILER
            && u64_at(trailer, 1) == xxhash_rust::xxh3::xxh3_64(items);
        Ok(self.seqno().filter(|_| is_complete))
    }

    /// Appends the next item to the batch. Returns false if it is truncated or has an unknown tag.
    fn read_item(&mut self) -> io::Result<bool> {
        let offset = self.batch.len();
        if !self.read_bytes(1)? {
            return Ok(false);
        }

        match self.batch[offset] {
            CLEAR => self.read_bytes(CLEAR_BYTES - 1),
            ITEM => {
                if !self.read_bytes(ITEM_BYTES - 1)? {
                    return Ok(false);
                }
                let header = &self.batch[offset..];
                let key_length =
                    u16::from_le_bytes([header[KEY_LENGTH_OFFSET], header[KEY_LENGTH_OFFSET + 1]]);
                let stored_length = u32_at(header, STORED_LENGTH_OFFSET);
                self.read_bytes(usize::from(key_length) + stored_length as usize)
            }
            _ => Ok(false),
        }
    }

    /// Returns the sequence number in the header of the last batch read, if it is plausible.
    fn seqno(&self) -> Option<u64> {
        let has_header = self.batch.len() >= START_BYTES && self.batch[0] == START;
        has_header.then(|| u64_at(&self.batch, SEQNO_OFFSET)).filter(|seqno| *seqno <= SEQNO_MAX)
    }

    /// Appends the next `count` bytes to the batch. Returns false if the file is too short.
    fn read_bytes(&mut self, count: usize) -> io::Result<bool> {
        Ok(self.reader.by_ref().take(count as u64).read_to_end(&mut self.batch)? == count)
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("a slice of four bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("a slice of eight bytes"))
}

/// Returns true if the file holds only zeros from `offset` on, as preallocated space does.
fn is_zero(mut file: &File, offset: u64) -> io::Result<bool> {
    let zeros = vec![0; BUFFER_BYTES];
    let mut chunk = vec![0; BUFFER_BYTES];
    file.seek(SeekFrom::Start(offset))?;

    loop {
        match file.read(&mut chunk)? {
            0 => return Ok(true),
            count if chunk[..count] != zeros[..count] => return Ok(false),
            _ => {}
        }
    }
}
