//! Reads backups and their headers. Reading verifies a backup: the state is rebuilt as a starting
//! member would do it, so a file from which no member could start is refused here. The disk crate
//! reads the frames, and callers open the files.

use std::io::Read;

use bytes::Bytes;
use prost::Message;
use tenure_disk::backup::{Item, ReadError, Reader, Summary};
use tenure_proto::internal::BackupHead;
use tenure_state::{Fatal, Load, Machine, Revision, changed_by};

use crate::checksum::{Checksum, Internal, Selection};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("unsupported content: {0}; use the version that wrote the backup")]
    Unsupported(String),
    #[error("the file changed while it was being read; stop writing to it and retry")]
    Changed,
}

impl From<Fatal> for Error {
    fn from(fatal: Fatal) -> Error {
        Error::Unsupported(fatal.0)
    }
}

/// A backup that was read to its end and found complete, with the state that it contains.
pub struct VerifiedBackup {
    pub head: BackupHead,
    pub summary: Summary,
    /// The rebuilt state, without values.
    pub machine: Machine,
}

impl VerifiedBackup {
    /// Reads and verifies a whole backup. Keeps all keys in memory, but no values.
    pub fn verify(input: impl Read) -> Result<VerifiedBackup, Error> {
        let mut reader = Reader::open(input)?;
        let outcome = rebuild(&mut reader);

        // Read to the end even if the rebuild failed, so that a damaged file is reported as a
        // checksum mismatch instead of a decoding error.
        for item in reader.by_ref() {
            item?;
        }

        let (head, machine) = outcome?;
        let summary = reader.summary().cloned().expect("a reader that ended without an error has a summary");
        Ok(VerifiedBackup { head, summary, machine })
    }

    /// Reads the backup again and returns the hash that `etcdctl endpoint hashkv` prints for the
    /// same history.
    pub fn hash(&self, input: impl Read) -> Result<u32, Error> {
        let mut checksum = Checksum::start();
        let selection = Selection {
            floor: self.machine.compacted(),
            upto: self.machine.revision(),
            internal: Internal::newest(&self.machine),
        };

        let mut reader = self.reopen(input)?;
        for item in reader.by_ref() {
            if let Item::Record(record_id, bytes) = item?
                && selection.includes(&self.machine, record_id, &bytes)?
            {
                checksum.add(record_id, changed_by::without_user(&bytes));
            }
        }

        self.check_unchanged(&reader)?;
        Ok(checksum.value())
    }

    /// Opens the backup for another pass. Call [`VerifiedBackup::check_unchanged`] after reading.
    pub fn reopen<R: Read>(&self, input: R) -> Result<Reader<R>, Error> {
        Ok(Reader::open(input)?)
    }

    /// Checks that the file has not changed since it was verified. `reader` must be exhausted.
    pub fn check_unchanged<R: Read>(&self, reader: &Reader<R>) -> Result<(), Error> {
        if reader.summary() == Some(&self.summary) { Ok(()) } else { Err(Error::Changed) }
    }
}

/// Decodes the header, and loads all items into a machine that caches no values.
fn rebuild(reader: &mut Reader<impl Read>) -> Result<(BackupHead, Machine), Error> {
    let head = head(reader.head())?;
    let applied = head.applied.clone().unwrap_or_default();
    let cached_record_bytes_max = 0;
    let mut load =
        Load::new(cached_record_bytes_max, Revision(applied.revision), Revision(applied.compacted));

    for item in reader {
        match item? {
            // Copied, because a single key in the index would otherwise keep its whole frame in
            // memory.
            Item::Record(record_id, bytes) => load.record(record_id, Bytes::copy_from_slice(&bytes))?,
            Item::Meta(key, value) => load.meta(&key, &value)?,
        }
    }
    Ok((head, load.finish()))
}

/// Decodes a backup's header. The header is empty if nothing was ever written to the store.
pub fn head(bytes: &Bytes) -> Result<BackupHead, Error> {
    BackupHead::decode(bytes.clone())
        .map_err(|error| Error::Unsupported(format!("cannot decode the header: {error}")))
}
