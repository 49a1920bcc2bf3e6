//! A directory of scheduled backups, for `tenure snapshot save DIR --keep N`. Only files that have
//! the exact form of a generated name, with the same cluster ID, are ever deleted.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tenure_data::ids::ClusterId;
use time::OffsetDateTime;

use crate::failure::Failure;
use crate::output::print_line;
use crate::running::warn;

/// Start and end of the name of a backup that is being written.
const PARTIAL_PREFIX: &str = ".tenure-backup-";
const PARTIAL_SUFFIX: &str = ".part";
/// Time without a write after which a partial file counts as left behind by a killed run.
const ABANDONED_AFTER: Duration = Duration::from_secs(30 * 60);
/// The form of the UTC time in a name, with `0` for each digit.
const TIME_PATTERN: &str = "00000000T000000.000Z";

/// The parts of a backup's file name. Names of one cluster sort by time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    cluster: String,
    time: String,
    revision: i64,
}

impl BackupName {
    /// Returns the name for a backup that is completed now.
    pub fn new(cluster: u64, revision: i64) -> BackupName {
        let now = OffsetDateTime::from(SystemTime::now());
        let date = format!("{:04}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
        let (hour, minute, second, millisecond) = now.to_hms_milli();
        let time = format!("{date}T{hour:02}{minute:02}{second:02}.{millisecond:03}Z");
        BackupName { cluster: ClusterId(cluster).to_string(), time, revision }
    }

    /// Parses a file name. Returns `None` unless it is exactly in the form that this module
    /// generates.
    fn parse(file_name: &str) -> Option<BackupName> {
        let (cluster, rest) = file_name.strip_prefix("tenure-")?.strip_suffix(".db")?.split_once('-')?;
        let (time, revision) = rest.split_once('-')?;
        let name =
            BackupName { cluster: cluster.into(), time: time.into(), revision: revision.parse().ok()? };

        let has_time = time.replace(|character: char| character.is_ascii_digit(), "0") == TIME_PATTERN;
        (has_time && name.file_name() == file_name).then_some(name)
    }

    pub fn file_name(&self) -> String {
        format!("tenure-{}-{}-{}.db", self.cluster, self.time, self.revision)
    }
}

pub struct Rotation<'a> {
    directory: &'a Path,
    keep: usize,
}

impl<'a> Rotation<'a> {
    /// Checks that `directory` exists. It is not created, because it may be on a volume that failed
    /// to mount.
    pub fn open(directory: &'a Path, keep: usize) -> Result<Rotation<'a>, Failure> {
        let problem = match fs::metadata(directory) {
            Ok(metadata) if metadata.is_dir() => return Ok(Rotation { directory, keep }),
            Ok(_) => "is not a directory; specify a directory, or omit --keep".to_owned(),
            Err(error) if error.kind() == ErrorKind::NotFound => "does not exist; create it first".to_owned(),
            Err(error) => format!("is not accessible: {error}"),
        };
        Err(Failure::failed(format!("--keep needs a directory, but {} {problem}", directory.display())))
    }

    /// Removes the partial files of killed runs, and returns a path that no concurrent run uses.
    pub fn prepare_partial_file(&self) -> Result<PathBuf, Failure> {
        for name in self.file_names()? {
            let path = self.directory.join(&name);
            let idle = || path.metadata().ok()?.modified().ok()?.elapsed().ok();
            let is_partial = name.starts_with(PARTIAL_PREFIX) && name.ends_with(PARTIAL_SUFFIX);
            let is_abandoned = is_partial && idle().is_some_and(|idle| idle > ABANDONED_AFTER);
            if !is_abandoned {
                continue;
            }

            if let Err(failure) = remove(&path) {
                warn(&failure.to_string());
            }
        }

        Ok(self.directory.join(format!("{PARTIAL_PREFIX}{:016x}{PARTIAL_SUFFIX}", rand::random::<u64>())))
    }

    /// Deletes the oldest backups of the cluster, so that `keep` remain. Only backups older than
    /// `saved` are deleted, so concurrent runs cannot delete each other's, and neither can a run
    /// whose clock was set back. A backup with a higher revision than `saved` is kept, with a
    /// warning.
    pub fn prune(&self, saved: &BackupName) -> Result<(), Failure> {
        let file_names = self.file_names()?;
        let names = file_names.iter().filter_map(|name| BackupName::parse(name));
        let mut others: Vec<BackupName> =
            names.filter(|name| name.cluster == saved.cluster && name != saved).collect();
        others.sort();

        // Select the oldest backups beyond the limit, toward which the new one counts.
        let excess = (others.len() + 1).saturating_sub(self.keep);
        others.truncate(excess);
        others.retain(|name| name < saved);

        let mut result = Ok(());
        for name in others {
            let path = self.directory.join(name.file_name());
            if name.revision > saved.revision {
                warn(&format!(
                    "kept {}, which has a higher revision than the new backup; check whether the member lags \
                     or the cluster has lost data",
                    path.display()
                ));
                continue;
            }

            // One file that cannot be deleted must not make the others accumulate.
            let removed = remove(&path).and_then(|()| print_line(&format!("removed {}", path.display())));
            result = result.and(removed);
        }
        result
    }

    /// Returns the names of the directory's regular files.
    fn file_names(&self) -> Result<Vec<String>, Failure> {
        let failed = |error| Failure::failed(format!("cannot list {}: {error}", self.directory.display()));
        let mut names = Vec::new();

        for entry in fs::read_dir(self.directory).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if entry.file_type().is_ok_and(|kind| kind.is_file()) {
                names.extend(entry.file_name().into_string());
            }
        }
        Ok(names)
    }
}

/// Deletes a file, unless a concurrent run has already done so.
fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Failure::failed(format!("cannot delete {}: {error}", path.display())))
        }
        _ => Ok(()),
    }
}
