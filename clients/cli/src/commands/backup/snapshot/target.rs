//! The destination of a backup. A file appears only once it is complete and verified. A pipe or
//! device is written directly and never replaced.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;
use tenure_data::backup;
use tenure_disk::backup::Reader;
use tenure_proto::internal::BackupHead;

use super::BackupFile;
use super::rotation::{BackupName, Standing};
use crate::failure::Failure;
use crate::output::{self, progress};

/// Size of the SHA-256 checksum at the end of a backup.
const DIGEST_BYTES: usize = 32;
/// Number of bytes at the beginning that are kept to read the backup's head.
const HEAD_BYTES: usize = 1 << 20;

/// The destination that a backup is written to.
pub enum Target {
    File(PartialFile),
    /// A file that is named after its contents once they are verified.
    Unnamed(PartialFile),
    Stream(Stream),
}

/// A complete and verified backup.
pub struct Saved {
    pub revision: i64,
    /// The generated name, if the target was [`Target::Unnamed`].
    pub name: Option<BackupName>,
}

impl Target {
    /// Opens the target; `-` is standard output.
    ///
    /// # Errors
    /// Fails if `path` is not writable, or is a directory, a block device or a dangling symlink.
    pub fn open(path: &Path) -> Result<Target, Failure> {
        if path == Path::new("-") {
            return Ok(Target::Stream(Stream::new("standard output".into(), Box::new(std::io::stdout()))));
        }

        let reject = |reason: &str| Err(Failure::failed(format!("{} {reason}", path.display())));
        let kind = match std::fs::metadata(path) {
            Ok(metadata) => metadata.file_type(),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return if path.is_symlink() {
                    reject("is a dangling symbolic link; specify the file itself")
                } else {
                    Ok(Target::File(PartialFile::create(path)?))
                };
            }
            Err(error) => return reject(&format!("is not accessible: {error}")),
        };

        if kind.is_dir() {
            return reject("is a directory; specify a file, or add --keep N");
        }
        if kind.is_block_device() {
            return reject("is a block device, which the backup would overwrite; specify a file");
        }

        if kind.is_file() {
            // Replace the file that a symbolic link points to, not the link.
            let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
            return Ok(Target::File(PartialFile::create(&path)?));
        }
        match OpenOptions::new().write(true).open(path) {
            Ok(file) => Ok(Target::Stream(Stream::new(path.display().to_string(), Box::new(file)))),
            Err(error) => reject(&format!("cannot be written to: {error}")),
        }
    }

    /// Creates a file at the temporary `path`, which gets its name in the same directory.
    pub fn unnamed(path: PathBuf) -> Result<Target, Failure> {
        Ok(Target::Unnamed(PartialFile::create_at(&path, path.clone())?))
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        match self {
            Target::File(part) | Target::Unnamed(part) => part.write(bytes),
            Target::Stream(stream) => stream.write(bytes),
        }
    }

    /// Verifies the written backup and makes it final. `standing` is part of a generated name.
    pub fn finish(self, standing: Standing) -> Result<Saved, Failure> {
        match self {
            Target::File(partial_file) => {
                let head = partial_file.verify()?;
                partial_file.finish()?;
                Ok(Saved { revision: revision(&head), name: None })
            }
            // A rotated backup is named after its cluster and revision, which are known only now.
            Target::Unnamed(mut partial_file) => {
                let head = partial_file.verify()?;
                let name = BackupName::new(head.cluster, revision(&head), standing);
                partial_file.target.set_file_name(name.file_name());
                partial_file.finish()?;
                Ok(Saved { revision: revision(&head), name: Some(name) })
            }
            Target::Stream(stream) => Ok(Saved { revision: stream.finish()?, name: None }),
        }
    }

    /// Returns a function that prints status messages. For a streamed backup it prints to standard
    /// error, because the stream may be standard output.
    pub fn reporter(&self) -> fn(&str) -> Result<(), Failure> {
        match self {
            Target::File(_) | Target::Unnamed(_) => output::print_line,
            Target::Stream(_) => |text| {
                // If standard error cannot be written, the exit code alone reports the result.
                let _ = writeln!(std::io::stderr(), "{text}");
                Ok(())
            },
        }
    }
}

/// A pipe or device. Its contents cannot be read back, so the backup is verified while it is
/// written.
pub struct Stream {
    name: String,
    output: Box<dyn Write>,
    hasher: Sha256,
    /// The last bytes so far. They are the checksum if no more follow.
    tail: Vec<u8>,
    head: Vec<u8>,
}

impl Stream {
    fn new(name: String, output: Box<dyn Write>) -> Stream {
        Stream { name, output, hasher: Sha256::new(), tail: Vec::new(), head: Vec::new() }
    }

    /// Writes a chunk and updates the checksum. Retains the first bytes for decoding the header
    /// later.
    fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let head_bytes = HEAD_BYTES.saturating_sub(self.head.len()).min(bytes.len());
        self.head.extend(&bytes[..head_bytes]);

        // Hold back the bytes that may turn out to be the checksum.
        self.tail.extend(bytes);
        let payload_bytes = self.tail.len().saturating_sub(DIGEST_BYTES);
        self.hasher.update(&self.tail[..payload_bytes]);
        self.tail.drain(..payload_bytes);

        self.output.write_all(bytes).map_err(|error| self.write_failure(&error))
    }

    /// Flushes the stream, verifies the checksum, and returns the backup's revision.
    fn finish(mut self) -> Result<i64, Failure> {
        self.output.flush().map_err(|error| self.write_failure(&error))?;
        if self.hasher.finalize()[..] != self.tail[..] {
            return Err(Failure::damaged(format!(
                "the backup written to {} is corrupt: checksum mismatch; save it again",
                self.name
            )));
        }

        let invalid = |error: backup::Error| Failure::from_backup_error(Path::new(&self.name), &error);
        let reader = Reader::open(&self.head[..]).map_err(|error| invalid(error.into()))?;
        Ok(revision(&backup::head(reader.head()).map_err(invalid)?))
    }

    fn write_failure(&self, error: &std::io::Error) -> Failure {
        Failure::failed(format!("cannot write to {}: {error}", self.name))
    }
}

/// A file under a temporary name. It is removed on drop unless it was finished.
pub struct PartialFile {
    file: NamedTempFile,
    target: PathBuf,
}

impl PartialFile {
    fn create(target: &Path) -> Result<PartialFile, Failure> {
        let mut name = target.file_name().unwrap_or_default().to_owned();
        if name.is_empty() {
            return Err(Failure::failed(format!("{} has no file name; specify a file", target.display())));
        }

        name.push(".part");
        PartialFile::create_at(&target.with_file_name(name), target.to_owned())
    }

    fn create_at(path: &Path, target: PathBuf) -> Result<PartialFile, Failure> {
        // Remove the file that a killed run has left under this fixed name. Create a new one instead of
        // reusing it, because other users may be able to read it.
        let _ = std::fs::remove_file(path);
        let name = path.file_name().unwrap_or_default();
        let file = tempfile::Builder::new().prefix(name).rand_bytes(0).tempfile_in(parent_of(path));
        let file = file.map_err(|error| Failure::failed(format!("cannot create the backup: {error}")))?;
        Ok(PartialFile { file, target })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.file
            .write_all(bytes)
            .map_err(|error| Failure::failed(format!("cannot write the backup: {error}")))
    }

    /// Reads the file back and verifies it. Returns its header.
    fn verify(&self) -> Result<BackupHead, Failure> {
        let file = BackupFile::new(self.file.path())?;
        let bar = progress::ByteProgress::start("verifying", file.size);
        let damaged = |error: backup::Error| Failure::from_backup_error(self.file.path(), &error);

        let mut reader =
            Reader::open(bar.wrap_reader(file.open()?)).map_err(|error| damaged(error.into()))?;
        // The reader validates the records as it iterates over them.
        for item in reader.by_ref() {
            item.map_err(|error| damaged(error.into()))?;
        }

        backup::head(reader.head()).map_err(damaged)
    }

    /// Syncs the file, renames it to its final name, and syncs the directory.
    fn finish(self) -> Result<(), Failure> {
        let parent = parent_of(&self.target);
        let finished = self
            .file
            .as_file()
            .sync_all()
            .and_then(|()| Ok(self.file.persist(&self.target)?))
            .and_then(|_| File::open(parent)?.sync_all());
        finished.map_err(|error| {
            Failure::failed(format!(
                "cannot sync and rename the backup to {}: {error}",
                self.target.display()
            ))
        })
    }
}

fn revision(head: &BackupHead) -> i64 {
    head.applied.as_ref().map_or(0, |applied| applied.revision)
}

fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}
