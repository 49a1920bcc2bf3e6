//! `tenure snapshot save`: saves a backup from a running member, or from the data directory of a
//! stopped one.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use tokio::process::Command;

use super::rotation::{BackupName, Rotation, Standing};
use super::source::{self, Download, IDLE_TIMEOUT};
use super::stopped::OfflineState;
use super::target::{Saved, Target};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{self, progress, warn};

const EXAMPLES: &str = "\
The backup is written to a temporary file, verified and then renamed. Only its owner can read it,
because it contains all values. A pipe or device is written directly and verified while streaming.

It comes from the first endpoint that a quorum confirms to be current. If there is none, it comes
from the one with the highest revision, with a warning. Logging in with a password needs a quorum;
without one, use a client certificate or --data-dir.

With --keep, FILE is an existing directory, and the backup is named after the cluster ID, the UTC
time and the revision. Once it is verified, the cluster's oldest backups with such names are deleted.
An unconfirmed backup does not count toward N, and replaces only earlier unconfirmed ones. The command
fails rather than use the space that --reserve leaves for a member on the same file system.

A backup ends the problem old-backup and its alert only once it is verified, and --copy-command has
succeeded.

With --data-dir, the backup is created offline from a stopped member, even if no other member
survives. The directory is not modified. The backup has all writes in this member's log.

Examples:
  tenure snapshot save backup.db
  tenure snapshot save /backup/$(date +%F).db \\
      --endpoints 10.0.0.1:2379,10.0.0.2:2379
  tenure snapshot save /backup --keep 48
  tenure snapshot save - | gzip > backup.db.gz
  tenure snapshot save backup.db --data-dir /var/lib/tenure/data";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Save {
    /// File to write, replacing an existing one; - is standard output
    file: PathBuf,
    /// Save into the directory FILE under a generated name, and keep the newest N backups there
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Space to leave free with --keep [default: a tenth of the file system, from 64MiB to 16GiB]
    #[arg(long, value_name = "SIZE", requires = "keep", value_parser = tenure_units::parse_bytes)]
    reserve: Option<u64>,
    /// Shell command that copies the saved backup elsewhere; it gets the file as its input, and its path as
    /// $1. Only its exit code counts, which for a pipeline is that of the last command
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    copy_command: Option<String>,
    /// Save from the data directory of a stopped member instead of from a running cluster
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Raft log directory of the stopped member, if it is on a separate disk
    #[arg(long, value_name = "DIR", requires = "data_dir")]
    wal_dir: Option<PathBuf>,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// A backup that has been written, but not yet verified.
struct WrittenBackup {
    /// Description of the member that the backup came from.
    source: String,
    bytes: u64,
    standing: Standing,
    /// The member waits to learn that the backup is stored.
    is_pending: bool,
}

impl Save {
    pub async fn run(self) -> Result<(), Failure> {
        let started = Instant::now();
        let rotation =
            self.keep.map(|keep| Rotation::open(&self.file, keep as usize, self.reserve)).transpose()?;

        let mut target = match &rotation {
            Some(rotation) => Target::unnamed(rotation.prepare_partial_file()?)?,
            None => Target::open(&self.file)?,
        };
        let WrittenBackup { source, bytes, standing, is_pending } = match &self.data_dir {
            Some(data_dir) => self.copy_directory(data_dir, &mut target, rotation.as_ref())?,
            None => self.download(&mut target, rotation.as_ref()).await?,
        };

        let report = target.reporter();
        let Saved { revision, name } = target.finish(standing)?;
        // Only a rotated backup has a generated name. `self.file` is then its directory.
        let path = name.as_ref().map_or_else(|| self.file.clone(), |name| self.file.join(name.file_name()));
        report(&format!(
            "saved {} from {source}: revision {revision}, {}, verified, in {:.1} s",
            path.display(),
            output::format_bytes(bytes),
            started.elapsed().as_secs_f64()
        ))?;

        if standing == Standing::Unconfirmed {
            warn(&format!(
                "the backup may lack acknowledged writes, because no quorum confirmed that {source} is \
                 current; list all members in --endpoints, and check them with `tenure doctor`"
            ));
        }

        if let Some(rotation) = rotation
            && let Some(name) = name
        {
            rotation.prune(&name)?;
        }

        if let Some(command) = &self.copy_command {
            copy(command, &path).await?;
        }
        if is_pending && let Err(failure) = source::report_stored(&self.endpoints, &source).await {
            warn(&format!("the backup is stored, but the cluster will not count it: {failure}"));
        }
        Ok(())
    }

    /// Writes a backup from the data directory of a stopped member.
    fn copy_directory(
        &self,
        data_dir: &Path,
        target: &mut Target,
        rotation: Option<&Rotation<'_>>,
    ) -> Result<WrittenBackup, Failure> {
        let stopped = OfflineState::open(data_dir, self.wal_dir.as_deref())?;
        let (cluster, revision) = stopped.position();
        let upcoming = BackupName::new(cluster, revision, Standing::Regular);
        let bytes = stopped.write(|chunk| {
            if let Some(rotation) = rotation {
                rotation.make_room(chunk.len() as u64, &upcoming)?;
            }
            target.write(chunk)
        })?;

        let last = stopped.applied.position.unwrap_or_default();
        warn(&format!(
            "this member's log ends at term {}, index {} of cluster {cluster:x}; if other members still have data, \
             save a backup from each. Within a cluster, the highest term is the latest, and then the highest index. \
             Of different clusters, the one with the highest revision is",
            last.term, last.index
        ));

        let source = format!("the stopped member in {}", data_dir.display());
        Ok(WrittenBackup { source, bytes, standing: Standing::Regular, is_pending: false })
    }

    /// Streams a backup from a running member to `target`.
    async fn download(
        &self,
        target: &mut Target,
        rotation: Option<&Rotation<'_>>,
    ) -> Result<WrittenBackup, Failure> {
        let Download { address, header, is_confirmed, is_pending, mut stream } =
            source::open(&self.endpoints).await?;
        let standing = if is_confirmed { Standing::Regular } else { Standing::Unconfirmed };
        let upcoming = BackupName::new(header.cluster_id, header.revision, standing);

        let bar = progress::ByteProgress::start("saving", 0);
        let mut received = 0;
        loop {
            let chunk = tokio::time::timeout(IDLE_TIMEOUT, stream.message()).await.map_err(|_| {
                Failure::unreachable(format!(
                    "the snapshot stream from {address} stalled after {}; try another member",
                    output::format_bytes(received)
                ))
            })?;
            let stream_failed = |status: tonic::Status| {
                let text = status.message();
                Failure::unreachable(format!(
                    "the snapshot stream from {address} failed after {}: {text}",
                    output::format_bytes(received)
                ))
            };
            let Some(chunk) = chunk.map_err(stream_failed)? else { break };

            // The space is checked for each chunk, because other processes use the file system too.
            if let Some(rotation) = rotation {
                rotation
                    .make_room(chunk.remaining_bytes.saturating_add(chunk.blob.len() as u64), &upcoming)?;
            }
            target.write(&chunk.blob)?;
            received += chunk.blob.len() as u64;
            bar.set_progress(received, received + chunk.remaining_bytes);
        }

        drop(bar);
        Ok(WrittenBackup { source: address, bytes: received, standing, is_pending })
    }
}

async fn copy(command: &str, path: &Path) -> Result<(), Failure> {
    let failure = |cause| Failure::failed(format!("the backup is saved, but --copy-command failed: {cause}"));
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", command, "sh"]).arg(path);
    if path.is_file() {
        shell.stdin(std::fs::File::open(path).map_err(|error| failure(error.to_string()))?);
    }

    let status = shell.status().await;
    let status = status.map_err(|error| failure(error.to_string()))?;
    if status.success() { Ok(()) } else { Err(failure(status.to_string())) }
}
