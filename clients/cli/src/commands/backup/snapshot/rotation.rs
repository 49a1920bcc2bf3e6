//! A directory of scheduled backups, for `tenure snapshot save DIR --keep N`. Only files that have
//! the exact form of a generated name, with the same cluster ID, are ever deleted. The
//! directory often shares its file system with a member, for which a reserve is kept free.
//!
//! Backups are ordered by the time in their names, whichever host saved them. One that a wrong
//! clock dated in the future therefore stays until it is deleted by hand.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use tenure_data::ids::ClusterId;

use crate::failure::Failure;
use crate::output::{format_bytes, print_line, warn};

/// Start and end of the name of a backup that is being written.
const PARTIAL_PREFIX: &str = ".tenure-backup-";
const PARTIAL_SUFFIX: &str = ".part";
/// Time without a write after which a partial file counts as left behind by a killed run.
const ABANDONED_AFTER: Duration = Duration::from_mins(30);
// A run that still receives its backup must not lose its file.
const _: () = assert!(ABANDONED_AFTER.as_secs() > super::source::IDLE_TIMEOUT.as_secs());
/// The form of the UTC time in a name, with `0` for each digit.
const TIME_PATTERN: &str = "00000000T000000.000Z";
/// The part of a name that marks an unconfirmed backup.
const UNCONFIRMED_MARK: &str = "-unconfirmed";
/// Bounds of the reserve: the largest segment of a member's log, and room to rewrite a large store.
const RESERVE_BYTES_MIN: u64 = 64 << 20;
const RESERVE_BYTES_MAX: u64 = 16 << 30;
/// Space that a run needs to start. A smaller backup fits into the connection's buffers, so the
/// member would count it as sent even if it could not be stored.
const START_BYTES: u64 = 4 << 20;

/// The role of a backup in the rotation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// Counts toward the number to keep.
    Regular,
    /// From a running member that may be stale. It never displaces a regular backup, and is deleted
    /// once any later backup has reached its revision.
    Unconfirmed,
}

/// The parts of a backup's file name. Names of one cluster sort by time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    cluster: String,
    time: String,
    revision: i64,
    standing: Standing,
}

impl BackupName {
    /// Returns the name for a backup that is completed now.
    pub fn new(cluster: u64, revision: i64, standing: Standing) -> BackupName {
        let time = Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ").to_string();
        BackupName { cluster: ClusterId(cluster).to_string(), time, revision, standing }
    }

    /// Parses a file name. Returns `None` unless it is exactly in the form that this module
    /// generates.
    fn parse(file_name: &str) -> Option<BackupName> {
        let (cluster, rest) = file_name.strip_circumfix("tenure-", ".db")?.split_once('-')?;
        let (time, revision) = rest.split_once('-')?;
        let (revision, standing) = match revision.strip_suffix(UNCONFIRMED_MARK) {
            Some(revision) => (revision.parse().ok()?, Standing::Unconfirmed),
            None => (revision.parse().ok()?, Standing::Regular),
        };
        let name = BackupName { cluster: cluster.into(), time: time.into(), revision, standing };

        let has_time = time.replace(|character: char| character.is_ascii_digit(), "0") == TIME_PATTERN;
        (has_time && name.file_name() == file_name).then_some(name)
    }

    pub fn file_name(&self) -> String {
        let mark = if self.standing == Standing::Unconfirmed { UNCONFIRMED_MARK } else { "" };
        format!("tenure-{}-{}-{}{mark}.db", self.cluster, self.time, self.revision)
    }
}

pub struct Rotation<'a> {
    directory: &'a Path,
    keep: usize,
    /// Bytes to leave free. By default, they depend on the size of the file system.
    reserve: Option<u64>,
}

impl<'a> Rotation<'a> {
    /// Checks that `directory` exists. It is not created, because it may be on a volume that failed
    /// to mount.
    pub fn open(directory: &'a Path, keep: usize, reserve: Option<u64>) -> Result<Rotation<'a>, Failure> {
        let problem = match fs::metadata(directory) {
            Ok(metadata) if metadata.is_dir() => return Ok(Rotation { directory, keep, reserve }),
            Ok(_) => "is not a directory; specify a directory, or omit --keep".to_owned(),
            Err(error) if error.kind() == ErrorKind::NotFound => "does not exist; create it first".to_owned(),
            Err(error) => format!("is not accessible: {error}"),
        };
        Err(Failure::failed(format!("--keep needs a directory, but {} {problem}", directory.display())))
    }

    /// Removes the partial files of killed runs, and returns a path that no concurrent run uses.
    /// Fails if space is short and [`Rotation::make_room`] would have nothing to delete.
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

        let regular = self.backups(Standing::Regular)?;
        let mut clusters = regular.chunk_by(|left, right| left.cluster == right.cluster);
        if clusters.all(|backups| backups.len() <= self.keep) {
            self.require_room(START_BYTES)?;
        }

        Ok(self.directory.join(format!("{PARTIAL_PREFIX}{:016x}{PARTIAL_SUFFIX}", rand::random::<u64>())))
    }

    /// Checks that `bytes` more of the backup `upcoming` fit above the reserve. If not, first
    /// deletes the cluster's backups beyond the newest `keep`, which exist if `keep` was lowered.
    pub fn make_room(&self, bytes: u64, upcoming: &BackupName) -> Result<(), Failure> {
        let room = self.require_room(bytes);
        if room.is_ok() || upcoming.standing == Standing::Unconfirmed {
            return room;
        }

        let mut excess = self.backups(Standing::Regular)?;
        excess.retain(|name| name.cluster == upcoming.cluster && name < upcoming);
        excess.truncate(excess.len().saturating_sub(self.keep));
        self.delete_superseded(excess, upcoming)?;
        self.require_room(bytes)
    }

    /// Fails if writing `bytes` would use the reserve. A file system that reports no size, as some
    /// for object stores do, has no reserve.
    fn require_room(&self, bytes: u64) -> Result<(), Failure> {
        let Ok(stats) = rustix::fs::statvfs(self.directory) else { return Ok(()) };
        let total = stats.f_blocks.saturating_mul(stats.f_frsize);
        let available = stats.f_bavail.saturating_mul(stats.f_frsize);
        let reserve = self.reserve.unwrap_or_else(|| reserve_bytes(total));
        if total == 0 || available >= reserve.saturating_add(bytes) {
            return Ok(());
        }

        Err(Failure::failed(format!(
            "not enough space for a backup in {}: {} is available, the backup needs about {} more, and {} \
             must stay free for a member on the same file system (--reserve); set --keep below the number \
             of backups there ({}), delete those of earlier cluster IDs or other files, or use a larger volume",
            self.directory.display(),
            format_bytes(available),
            format_bytes(bytes),
            format_bytes(reserve),
            self.backups(Standing::Regular)?.len()
        )))
    }

    /// Deletes the cluster's unconfirmed backups and, if `saved` is regular, its oldest regular
    /// ones, so that `keep` remain.
    pub fn prune(&self, saved: &BackupName) -> Result<(), Failure> {
        let mut excess = Vec::new();
        if saved.standing == Standing::Regular {
            excess = self.backups(Standing::Regular)?;
            excess.retain(|name| name.cluster == saved.cluster && name != saved);
            // The new backup counts toward the limit.
            excess.truncate((excess.len() + 1).saturating_sub(self.keep));
        }

        excess.extend(self.backups(Standing::Unconfirmed)?);
        self.delete_superseded(excess, saved)
    }

    /// Deletes those of `names` that belong to the cluster of `saved` and are older, so concurrent
    /// runs cannot delete each other's, and neither can a run whose clock was set back. A backup
    /// with a higher revision than `saved` is kept, with a warning.
    fn delete_superseded(&self, mut names: Vec<BackupName>, saved: &BackupName) -> Result<(), Failure> {
        names.retain(|name| name.cluster == saved.cluster && name < saved);

        let mut result = Ok(());
        for name in names {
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

    /// Returns the directory's backups with this standing, sorted by cluster and time.
    fn backups(&self, standing: Standing) -> Result<Vec<BackupName>, Failure> {
        let file_names = self.file_names()?;
        let names = file_names.iter().filter_map(|name| BackupName::parse(name));
        let mut backups: Vec<BackupName> = names.filter(|name| name.standing == standing).collect();
        backups.sort();
        Ok(backups)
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

/// Returns the space that backups leave free on a file system of `total` bytes. Half of a tiny one
/// remains usable, because it cannot hold a member anyway.
fn reserve_bytes(total: u64) -> u64 {
    (total / 10).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX).min(total / 2)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_a_tenth_within_bounds() {
        let reserves_mib = [32, 200, 10_000, 4_000_000].map(|total_mib| reserve_bytes(total_mib << 20) >> 20);
        assert_eq!(reserves_mib, [16, 64, 1_000, 16_384]);
    }

    #[test]
    fn lack_of_space_deletes_only_backups_beyond_the_limit() {
        let home = tempfile::tempdir().unwrap();
        let rotation = Rotation::open(home.path(), 2, None).unwrap();
        let names = [
            "tenure-a-20200101T000000.000Z-1.db",
            "tenure-a-20200102T000000.000Z-2.db",
            "tenure-a-20200103T000000.000Z-3.db",
            "tenure-a-20200104T000000.000Z-3-unconfirmed.db",
            "tenure-a-29990101T000000.000Z-3.db",
            "tenure-b-20200101T000000.000Z-1.db",
        ];
        for name in names {
            fs::write(home.path().join(name), "").unwrap();
        }
        let remaining_after = |standing| {
            let failure = rotation.make_room(u64::MAX, &BackupName::new(0xa, 4, standing)).unwrap_err();
            assert!(failure.to_string().contains("set --keep below"), "{failure}");
            names.into_iter().filter(|name| home.path().join(name).exists()).collect::<Vec<_>>()
        };

        assert_eq!(remaining_after(Standing::Unconfirmed), names);
        assert_eq!(remaining_after(Standing::Regular), names[1..]);
    }
}
