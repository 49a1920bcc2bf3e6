//! The `snapshot` subcommands, which save and restore a cluster's state as one file. Each has its
//! own module; this one holds the shared parts.

mod restore;
mod rotation;
mod save;
mod source;
mod status;
mod stopped;
mod target;

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use clap::Subcommand;
use tenure_data::backup::VerifiedBackup;

use super::migrate::EtcdFile;
use crate::failure::Failure;
use crate::output::progress;
pub use restore::write_seed;

/// Size of the read buffer for backups in bytes.
const BUFFER_BYTES: usize = 1 << 20;

#[derive(Subcommand)]
pub enum Snapshot {
    /// Save a backup of a running cluster or a stopped member
    Save(save::Save),
    /// Verify a backup and print a summary
    Status(status::Status),
    /// Restore a backup offline into the data directory of a new cluster member
    Restore(restore::Restore),
}

impl Snapshot {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Snapshot::Save(save) => save.run().await,
            Snapshot::Status(status) => status.run(),
            Snapshot::Restore(restore) => restore.run(),
        }
    }
}

/// A backup file that is read from the beginning several times.
struct BackupFile<'a> {
    path: &'a Path,
    size: u64,
}

impl BackupFile<'_> {
    fn new(path: &Path) -> Result<BackupFile<'_>, Failure> {
        let metadata = std::fs::metadata(path).map_err(|error| read_failure(path, &error))?;
        if !metadata.is_file() {
            return Err(Failure::failed(format!(
                "{} is not a regular file; a backup is read more than once, so write it to a file first",
                path.display()
            )));
        }

        Ok(BackupFile { path, size: metadata.len() })
    }

    fn open(&self) -> Result<impl Read, Failure> {
        let file = File::open(self.path).map_err(|error| read_failure(self.path, &error))?;
        Ok(BufReader::with_capacity(BUFFER_BYTES, file))
    }

    /// Reads and verifies the whole file.
    fn verify(&self) -> Result<VerifiedBackup, Failure> {
        if EtcdFile::has_magic(self.path) {
            return Err(Failure::damaged(format!(
                "{0} is an etcd snapshot, not a Tenure backup; import it into a running cluster with \
                 `tenure migrate --from-snapshot {0}`",
                self.path.display()
            )));
        }

        let bar = progress::ByteProgress::start("verifying", self.size);
        VerifiedBackup::verify(bar.wrap_reader(self.open()?))
            .map_err(|error| Failure::from_backup_error(self.path, &error))
    }
}

fn read_failure(path: &Path, error: &std::io::Error) -> Failure {
    Failure::failed(format!("cannot read {}: {error}", path.display()))
}
