//! Repairs the database's journal before fjall reads it, and tells a power cut from damage.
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
//! - recovery still accepts a journal that ends after a batch, and ignores our file `synced`.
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
//! # Damage
//!
//! A power cut loses nothing that was synced. So the journals are damaged if:
//!
//! - one that is not the newest is torn, as fjall syncs a journal before it starts the next one;
//! - they end before the batch in `synced`;
//! - they end before the last batch in the metadata's tables, which hold only synced batches;
//! - they begin before the tables of a copy or an install, as fjall would skip such a batch.
//!
//! A prefix of a damaged journal is not used, because it need not be consistent with the tables.
//!
//! ```text
//!   batch:  1 count:u32 seqno:u64 | items | 3 xxh3(items):u64 "FJL" 3            (integers are little-endian)
//!   item:   2 type:u8 compression:u8 keyspace:u64 key:u16 value:u32 stored:u32 | key bytes | stored bytes
//!           4 keyspace:u64                                                       (clears a keyspace)
//! ```

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

#[cfg(target_os = "linux")]
use rustix::fs::{Advice, fadvise};

use super::directory::sync_directory;
use super::open_error::damaged;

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
const SYNCED_FILE: &str = "synced";

/// The journals after their repair.
pub(super) struct Journal {
    /// The newest journal.
    pub file: PathBuf,
    /// Its remaining length in bytes, if a torn batch was removed.
    pub cut: Option<u64>,
    /// Sequence numbers of the batches in all journals.
    seqnos: Option<RangeInclusive<u64>>,
    synced: Option<u64>,
    /// No journal was ever deleted.
    is_complete: bool,
}

impl Journal {
    /// Fails if the journals do not fit the tables. `copied` is the highest sequence number of the
    /// tables that bypassed the journal, and `flushed` that of the metadata's tables.
    pub fn check_tables(&self, copied: Option<u64>, flushed: Option<u64>) -> io::Result<()> {
        let fits = match &self.seqnos {
            Some(seqnos) => copied < Some(*seqnos.start()) && flushed <= Some(*seqnos.end()),
            None if self.is_complete => copied.is_none() && flushed.is_none(),
            // The batches of deleted journals are in tables.
            None => flushed >= self.synced,
        };
        if fits { Ok(()) } else { Err(damaged(&self.file, "does not fit the tables; batches are missing")) }
    }
}

/// Records that the journal is synced up to batch `seqno`. Errors are ignored, because an older
/// record or none is true as well.
pub(super) fn record_synced(dir: &Path, seqno: Option<u64>) {
    if let Some(seqno) = seqno {
        drop(std::fs::write(dir.join(SYNCED_FILE), seqno.to_le_bytes()));
    }
}

/// Asks the kernel to begin writing the newest journal. Returns at once, and makes nothing durable.
#[cfg(target_os = "linux")]
pub(super) fn write_back(dir: &Path) {
    // Errors are ignored: they only leave more data for the next sync to write.
    if let Ok(journals) = list_journals(dir)
        && let Some(path) = journals.last()
        && let Ok(file) = File::open(path)
    {
        // `DontNeed` starts write-back. Evicting pages is harmless, as only recovery reads them.
        let _ = fadvise(&file, 0, None, Advice::DontNeed);
    }
}

/// Does nothing: without `fadvise`, the next sync writes all data.
#[cfg(not(target_os = "linux"))]
pub(super) fn write_back(_dir: &Path) {}

/// Truncates the newest journal in `dir` after its last complete batch, and syncs it. The caller
/// must also call [`Journal::check_tables`].
///
/// # Errors
/// `InvalidData` if a synced batch is damaged. Nothing is truncated then.
pub(super) fn repair(dir: &Path) -> io::Result<Journal> {
    let mut journals = list_journals(dir)?;
    let is_complete = journals.first().is_some_and(|path| path.ends_with("0.jnl"));
    let path = journals.pop().ok_or_else(|| damaged(&dir.join("*.jnl"), "is missing"))?;
    let synced_file = dir.join(SYNCED_FILE);
    let synced = read_number(&synced_file)?;

    let mut seqnos = None;
    for full in &journals {
        let file = File::open(full)?;
        let (kept, _) = read_batches(&file, &mut seqnos, Some(u64::MAX))?;
        if !is_zero(&file, kept)? {
            return Err(damaged(full, &format!("is corrupt at byte {kept}")));
        }
    }

    let file = File::options().read(true).write(true).open(&path)?;
    let (kept, torn_seqno) = read_batches(&file, &mut seqnos, synced)?;
    let last_seqno = seqnos.as_ref().map(|seqnos| *seqnos.end());
    let has_lost_synced = match last_seqno {
        Some(_) => last_seqno < synced,
        // The header of a torn first batch is intact, because it lies within the first page.
        None => synced.is_some_and(|synced| is_complete || torn_seqno.is_some_and(|torn| torn <= synced)),
    };
    if has_lost_synced {
        let problem =
            format!("is readable only up to byte {kept}, and lacks the batch in {}", synced_file.display());
        return Err(damaged(&path, &problem));
    }

    let cut = (!is_zero(&file, kept)?).then_some(kept);
    file.set_len(kept)?;
    file.sync_all()?;
    sync_directory(dir)?;
    record_synced(dir, last_seqno);
    Ok(Journal { file: path, cut, seqnos, synced, is_complete })
}

/// Reads a journal's complete batches, and extends `seqnos` by them. Returns their size in bytes, and
/// the sequence number of an incomplete batch after them.
///
/// Writes the batches after `synced` again: after a failed fsync they may be readable, but the next
/// sync would skip their clean pages.
fn read_batches(
    file: &File,
    seqnos: &mut Option<RangeInclusive<u64>>,
    synced: Option<u64>,
) -> io::Result<(u64, Option<u64>)> {
    let mut batches = Batches { reader: BufReader::with_capacity(BUFFER_BYTES, file), batch: Vec::new() };
    let mut kept = 0;
    let mut before_last = (kept, seqnos.clone());

    while let Some(seqno) = batches.next()? {
        // One of the two numbers is damaged, and either may be, so neither batch is kept.
        if seqnos.as_ref().is_some_and(|seqnos| seqno <= *seqnos.end()) {
            (kept, *seqnos) = before_last;
            break;
        }

        if synced.is_none_or(|synced| seqno > synced) {
            file.write_all_at(&batches.batch, kept)?;
        }
        before_last = (kept, seqnos.clone());
        kept += batches.batch.len() as u64;
        *seqnos = Some(seqnos.as_ref().map_or(seqno, |seqnos| *seqnos.start())..=seqno);
    }
    Ok((kept, batches.seqno()))
}

/// Reads a file that holds one `u64`. Returns `None` if it is missing or has another size.
fn read_number(path: &Path) -> io::Result<Option<u64>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(bytes.try_into().ok().map(u64::from_le_bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the paths of the journals, oldest first. The last one is active.
fn list_journals(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut journals = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let file_name = path.file_name().and_then(|name| name.to_str());
        let stem = file_name.and_then(|name| name.strip_suffix(".jnl"));
        if let Some(number) = stem.and_then(|stem| stem.parse::<u64>().ok()) {
            journals.push((number, path));
        }
    }

    journals.sort_unstable();
    Ok(journals.into_iter().map(|(_, path)| path).collect())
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
