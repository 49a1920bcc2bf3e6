//! The state of a stopped member, read from its data directory. Recovery writes to some files, so
//! it runs on a copy and leaves the directory unchanged. Immutable files are linked instead of
//! copied.

use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use prost::Message;
use tempfile::TempDir;
use tenure_data::data_dir::{self, StoppedMember};
use tenure_data::{load, log_owner, recovery, stopped};
use tenure_disk::Files;
use tenure_disk::store::{Store, StoreOptions};
use tenure_disk::wal::{Wal, WalOptions, Workers};
use tenure_proto::internal::{Applied, BackupHead, ReplacedCluster};
use tenure_state::Machine;

use crate::failure::Failure;

/// Directories of the store whose files are never changed after they are written.
const IMMUTABLE_DIRS: [&str; 2] = ["tables", "blobs"];

/// A stopped member's state, recovered in a temporary directory.
pub struct OfflineState {
    member: StoppedMember,
    machine: Machine,
    store: Store,
    replaced: Vec<ReplacedCluster>,
    pub applied: Applied,
    // Dropped after the store, which has open files in this directory.
    _copy: TempDir,
}

impl OfflineState {
    /// Locks the data directory and recovers the member's state from a temporary copy of it.
    pub fn open(data_dir: &Path, wal_dir: Option<&Path>) -> Result<OfflineState, Failure> {
        let member = lock_data_dir(data_dir)?;

        let log = wal_dir.map_or_else(|| data_dir.join("wal"), Path::to_owned);
        if !log.is_dir() {
            return Err(Failure::failed(format!(
                "no Raft log found in {}; pass the member's --wal-dir",
                log.display()
            )));
        }

        let copy = copy_state_and_log(data_dir, &log)?;

        let read_failure = |error: &dyn std::fmt::Display| {
            // Replace the copy's paths in the message by the original ones.
            let text = error
                .to_string()
                .replace(&copy.path().display().to_string(), &data_dir.display().to_string());
            Failure::failed(format!("cannot read the data directory {}: {text}", data_dir.display()))
        };

        let options = WalOptions { workers: Workers::Caller, ..WalOptions::default() };
        let wal = Wal::open(Arc::new(Files), &copy.path().join("wal"), options)
            .map_err(|error| read_failure(&error))?;
        log_owner::check(&log, &member.identity, &wal).map_err(Failure::failed)?;
        let store = Store::open(&copy.path().join("state"), StoreOptions::default())
            .map_err(|error| read_failure(&error))?;
        let machine = stopped::recover(&wal, &store).map_err(|error| read_failure(&error))?;
        let applied = load::applied(&store).map_err(|error| read_failure(&error))?;
        if recovery::is_unfinished(data_dir, &applied) {
            return Err(Failure::failed(format!(
                "{} is from a recovery that has not served yet; start that member, or use the backup that was \
                 restored there",
                data_dir.display()
            )));
        }

        let timeline = recovery::stored_timeline(data_dir, &member.identity).unwrap_or_else(|error| {
            // The data can be rescued without this file.
            crate::output::warn(&format!(
                "the backup will not name the clusters that this one replaced: {error}"
            ));
            None
        });
        let replaced = timeline.unwrap_or_default().replaced;
        Ok(OfflineState { member, machine, store, replaced, applied, _copy: copy })
    }

    /// Returns the member's cluster ID and revision.
    pub fn position(&self) -> (u64, i64) {
        (self.member.identity.cluster.0, self.machine.revision().0)
    }

    /// Passes the state to `write` in the backup format. Returns the number of bytes written.
    pub fn write(&self, mut write: impl FnMut(&[u8]) -> Result<(), Failure>) -> Result<u64, Failure> {
        let failed =
            |error: &dyn std::fmt::Display| Failure::failed(format!("cannot read the state: {error}"));
        let snapshot = self.store.snapshot().map_err(|error| failed(&error))?;

        let cluster = self.member.identity.cluster.0;
        let member = self.member.identity.member.0;
        let name = self.machine.members().get(member).map(|member| member.name.clone());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let head = BackupHead {
            applied: Some(self.applied.clone()),
            cluster,
            member,
            member_name: name.unwrap_or_default(),
            taken_unix_seconds: i64::try_from(now).unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").into(),
            freshness: tenure_proto::internal::Freshness::Unconfirmed.into(),
            replaced: self.replaced.clone(),
        };

        // The callback can only abort by returning false, so its error is kept in `written`.
        let mut size = 0;
        let mut written = Ok(());
        let send = |chunk: prost::bytes::Bytes| {
            size += chunk.len() as u64;
            written = write(&chunk);
            written.is_ok()
        };
        tenure_disk::backup::write(&snapshot, &head.encode_to_vec(), send).map_err(|error| failed(&error))?;
        written.map(|()| size)
    }
}

/// The way in which [`mirror`] reproduces a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileMode {
    Copy,
    Symlink,
}

/// Locks the data directory. Fails if a running member uses it or it belongs to etcd.
fn lock_data_dir(data_dir: &Path) -> Result<StoppedMember, Failure> {
    StoppedMember::lock(data_dir).map_err(|error| match error {
        data_dir::Error::InUse(_) => Failure::failed(format!(
            "{} is in use by a running member; save from it with --endpoints, or stop it first",
            data_dir.display()
        )),
        data_dir::Error::Etcd(_) => Failure::failed(format!(
            "{0} is an etcd data directory; copy it into Tenure with `tenure migrate \
             --from-snapshot {0}/member/snap/db`",
            data_dir.display()
        )),
        error => Failure::failed(error),
    })
}

/// Copies the store and the log to `state` and `wal` in a new temporary directory.
fn copy_state_and_log(data_dir: &Path, log: &Path) -> Result<TempDir, Failure> {
    let copy = tempfile::Builder::new().prefix("tenure-save-").tempdir().map_err(|error| {
        Failure::failed(format!(
            "cannot create a temporary directory: {error}; set TMPDIR to a directory with space \
             for the log"
        ))
    })?;

    mirror(&data_dir.join("state"), &copy.path().join("state"), FileMode::Copy)?;
    mirror(log, &copy.path().join("wal"), FileMode::Copy)?;
    Ok(copy)
}

/// Reproduces a directory recursively. `mode` applies to the files directly in it. In
/// subdirectories, files are linked if they are immutable, and otherwise copied.
fn mirror(from: &Path, to: &Path, mode: FileMode) -> Result<(), Failure> {
    let failed = |error: std::io::Error| {
        let text = format!("cannot copy {} to {}: {error}", from.display(), to.display());
        if error.kind() == std::io::ErrorKind::NotFound {
            return Failure::failed(format!("{} is missing; use another member or a backup", from.display()));
        }
        Failure::failed(format!("{text}; set TMPDIR to a directory with space for the log"))
    };

    std::fs::create_dir(to).map_err(failed)?;
    for entry in std::fs::read_dir(from).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let path = entry.path();
        let name = entry.file_name();
        let copy = to.join(&name);
        if path.is_dir() {
            let is_immutable = IMMUTABLE_DIRS.iter().any(|directory| name == *directory);
            mirror(&path, &copy, if is_immutable { FileMode::Symlink } else { FileMode::Copy })?;
        } else if mode == FileMode::Symlink {
            let original = path.canonicalize().map_err(failed)?;
            std::os::unix::fs::symlink(original, copy).map_err(failed)?;
        } else {
            std::fs::copy(&path, &copy).map_err(failed)?;
        }
    }
    Ok(())
}
