//! Reads a backup from start to end and verifies everything: lengths, the order of ids and keys,
//! counts, and the SHA-256. Its content must not be used before the end has been reached.

use std::fmt;
use std::io::{self, Read};

use bytes::{Buf, Bytes};
use sha2::{Digest, Sha256};
use tenure_state::{RecordId, stored};

use super::{ALIGNMENT, DIGEST_BYTES, Kind, MAGIC};

/// Maximum size of a frame: the longest log entry plus overhead.
const FRAME_BYTES_MAX: u64 = (256 << 20) + (1 << 20);

/// Iterator over a backup's content. Ends with `None` after everything was verified, or after its
/// first error.
pub struct Reader<R> {
    input: R,
    digest: Sha256,
    /// Number of bytes read.
    offset: u64,
    head: Bytes,
    /// Rest of the current frame, and the offset of its body in the file.
    body: Bytes,
    body_offset: u64,
    body_length: usize,
    stage: Stage,
    last_record_id: Option<RecordId>,
    last_key: Option<Bytes>,
    records: u64,
    pairs: u64,
    summary: Option<Summary>,
}

/// An item of a backup: first all records ordered by id, then the metadata ordered by key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    Record(RecordId, Bytes),
    Meta(Bytes, Bytes),
}

/// Description of a completely verified backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    pub records: u64,
    pub pairs: u64,
    /// Size of the file in bytes.
    pub size: u64,
    pub sha256: [u8; DIGEST_BYTES],
}

/// Error for a backup that cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(
        "the file is not a Tenure backup; decompress it if it is compressed, or create one with \
         `tenure snapshot save` or `etcdctl snapshot save`"
    )]
    NotABackup,
    #[error("the file is damaged at byte {offset}: {reason}; use another copy")]
    Damaged { offset: u64, reason: String },
    #[error("cannot read the file at byte {offset}: {source}")]
    Io { offset: u64, source: io::Error },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Records,
    Meta,
    Ended,
}

impl<R: Read> Reader<R> {
    /// Reads a backup's magic line and header frame. `input` should be buffered.
    pub fn open(input: R) -> Result<Reader<R>, ReadError> {
        let mut reader = Reader {
            input,
            digest: Sha256::new(),
            offset: 0,
            head: Bytes::new(),
            body: Bytes::new(),
            body_offset: 0,
            body_length: 0,
            stage: Stage::Records,
            last_record_id: None,
            last_key: None,
            records: 0,
            pairs: 0,
            summary: None,
        };

        // A file that is shorter than the magic line is not a backup at all.
        let magic = reader.read_exact(MAGIC.len() as u64, "the first line").map_err(|error| match error {
            ReadError::Damaged { .. } => ReadError::NotABackup,
            other => other,
        })?;
        if magic != MAGIC[..] {
            return Err(ReadError::NotABackup);
        }

        let kind = reader.read_frame()?;
        if kind != Kind::Head as u8 {
            return Err(reader.damaged_frame("the header frame is missing"));
        }
        reader.head = std::mem::take(&mut reader.body);
        Ok(reader)
    }

    /// Returns the contents of the header frame.
    pub fn head(&self) -> &Bytes {
        &self.head
    }

    /// Returns the number of bytes read.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the counts, size and checksum, or `None` until the whole backup has been verified.
    pub fn summary(&self) -> Option<&Summary> {
        self.summary.as_ref()
    }

    /// Returns the next item, reading frames as needed. Returns `None` after verifying the end.
    fn read_item(&mut self) -> Result<Option<Item>, ReadError> {
        loop {
            if self.stage == Stage::Ended {
                return Ok(None);
            }
            if self.body.has_remaining() {
                let item = if self.stage == Stage::Records { self.read_record()? } else { self.read_pair()? };
                return Ok(Some(item));
            }

            // Record frames come first, then metadata frames, then the end frame.
            let kind = self.read_frame()?;
            match Kind::ALL.into_iter().find(|known| *known as u8 == kind) {
                Some(Kind::End) => {
                    self.verify_end()?;
                    self.stage = Stage::Ended;
                    return Ok(None);
                }
                _ if self.body.is_empty() => return Err(self.damaged_frame("empty frame")),
                Some(Kind::Records) if self.stage == Stage::Records => {}
                Some(Kind::Meta) => self.stage = Stage::Meta,
                Some(kind) => {
                    return Err(self.damaged_frame(format!("unexpected frame of kind {kind:?}")));
                }
                None => return Err(self.damaged_frame(format!("unknown frame kind {kind}"))),
            }
        }
    }

    /// Takes the next record from the current frame and counts it. Ids must ascend.
    fn read_record(&mut self) -> Result<Item, ReadError> {
        let offset = self.item_offset();
        let record_id = self.take_bytes(RecordId::ENCODED_LEN)?;
        let record_id = RecordId::decode(&record_id)
            .ok_or_else(|| damaged(offset, format!("invalid record id {record_id:?}")))?;
        let bytes = self.take_prefixed()?;
        if self.last_record_id.is_some_and(|last| record_id <= last) {
            return Err(damaged(offset, format!("record {record_id:?} is out of order")));
        }

        self.last_record_id = Some(record_id);
        self.records += 1;
        Ok(Item::Record(record_id, bytes))
    }

    /// Takes the next metadata pair from the current frame and counts it. Keys must ascend.
    fn read_pair(&mut self) -> Result<Item, ReadError> {
        let offset = self.item_offset();
        let key = self.take_prefixed()?;
        let value = self.take_prefixed()?;
        // `applied` is reserved: a backup stores it in the header, never as a pair.
        if key == stored::APPLIED || self.last_key.as_ref().is_some_and(|last| key <= *last) {
            return Err(damaged(offset, format!("metadata key {key:?} is out of order")));
        }

        self.last_key = Some(key.clone());
        self.pairs += 1;
        Ok(Item::Meta(key, value))
    }

    /// Verifies the counts in the end frame, then reads and verifies the padding, the checksum and
    /// the end of the file. Sets the summary if all are valid.
    fn verify_end(&mut self) -> Result<(), ReadError> {
        let expected = [self.records.to_be_bytes(), self.pairs.to_be_bytes()].concat();
        if self.body != expected {
            let reason = format!(
                "{} records and {} pairs were read, but the end frame has different counts",
                self.records, self.pairs
            );
            return Err(self.damaged_frame(reason));
        }

        let padding_offset = self.offset;
        let padding_length = (ALIGNMENT - padding_offset % ALIGNMENT) % ALIGNMENT;
        let padding = self.read_exact(padding_length, "the padding")?;
        if let Some(stray) = padding.iter().position(|byte| *byte != 0) {
            return Err(damaged(padding_offset + stray as u64, "non-zero byte in the padding"));
        }

        // The checksum covers everything before it, so compute it before reading on.
        let digest_offset = self.offset;
        let computed: [u8; DIGEST_BYTES] = self.digest.clone().finalize().into();
        let found = self.read_exact(DIGEST_BYTES as u64, "the SHA-256")?;
        if found != computed[..] {
            return Err(damaged(digest_offset, "SHA-256 mismatch"));
        }

        let trailing = self.read(1)?;
        if !trailing.is_empty() {
            return Err(damaged(self.offset - 1, "unexpected data after the checksum"));
        }

        self.summary =
            Some(Summary { records: self.records, pairs: self.pairs, size: self.offset, sha256: computed });
        Ok(())
    }

    /// Reads the next frame and returns its kind. Leaves the frame's content in `self.body`.
    fn read_frame(&mut self) -> Result<u8, ReadError> {
        let offset = self.offset;
        // Layout: the body's length (4 bytes), the kind (1).
        let mut header = self.read_exact(5, "a frame header")?;
        let length = u64::from(header.get_u32());
        let kind = header.get_u8();
        if length > FRAME_BYTES_MAX {
            return Err(damaged(
                offset,
                format!("frame length {length} exceeds the maximum of {FRAME_BYTES_MAX} bytes"),
            ));
        }

        self.body_offset = self.offset;
        self.body_length = length as usize;
        self.body = self.read_exact(length, "a frame")?;
        Ok(kind)
    }

    /// Reads exactly `length` bytes and adds them to the digest. `section` is used in errors.
    fn read_exact(&mut self, length: u64, section: &str) -> Result<Bytes, ReadError> {
        let bytes = self.read(length)?;
        if (bytes.len() as u64) < length {
            return Err(damaged(self.offset, format!("unexpected end of file in {section}")));
        }
        self.digest.update(&bytes);
        Ok(bytes)
    }

    /// Reads up to `length` bytes. Allocates as bytes arrive, because `length` may be corrupt.
    fn read(&mut self, length: u64) -> Result<Bytes, ReadError> {
        let mut bytes = Vec::new();
        let offset = self.offset;
        self.input
            .by_ref()
            .take(length)
            .read_to_end(&mut bytes)
            .map_err(|source| ReadError::Io { offset, source })?;
        self.offset += bytes.len() as u64;
        Ok(bytes.into())
    }

    /// Takes a length-prefixed field from the current frame.
    fn take_prefixed(&mut self) -> Result<Bytes, ReadError> {
        let length = self.take_bytes(4)?.get_u32();
        self.take_bytes(length as usize)
    }

    fn take_bytes(&mut self, length: usize) -> Result<Bytes, ReadError> {
        if self.body.len() < length {
            let reason =
                format!("field length {length} exceeds the {} bytes left in the frame", self.body.len());
            return Err(damaged(self.item_offset(), reason));
        }
        Ok(self.body.split_to(length))
    }

    /// Returns the file offset of the next unread byte in the current frame.
    fn item_offset(&self) -> u64 {
        self.body_offset + (self.body_length - self.body.len()) as u64
    }

    fn damaged_frame(&self, reason: impl fmt::Display) -> ReadError {
        damaged(self.body_offset, reason)
    }
}

impl<R: Read> Iterator for Reader<R> {
    type Item = Result<Item, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.read_item().transpose();
        // End the iteration after its first error.
        if let Some(Err(_)) = item {
            self.stage = Stage::Ended;
        }
        item
    }
}

fn damaged(offset: u64, reason: impl fmt::Display) -> ReadError {
    ReadError::Damaged { offset, reason: reason.to_string() }
}
