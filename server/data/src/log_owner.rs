//! Ties a separate `--wal-dir` to its member. Entries do not name their cluster, so another
//! member's log would otherwise be applied to this member's store.

use std::io;
use std::path::Path;

use tenure_disk::Disk;
use tenure_disk::wal::Wal;

use crate::data_dir::{Error, Identity, replace_file};
use crate::first_state;

/// File in the log's directory. Earlier versions neither write nor read it.
const OWNER: &str = "OWNER";

/// Fails if `wal`, the log in `dir`, has entries of a member other than `identity`.
pub fn check(dir: &Path, identity: &Identity, wal: &Wal) -> Result<(), Error> {
    // A recovery resets the log before the member records its new identity here.
    if wal.state().last.is_none() || first_state::is_untouched(wal, identity.member) {
        return Ok(());
    }

    let expected = describe(identity);
    match read(dir)? {
        Some(found) if found != expected => Err(Error::ForeignLog { dir: dir.to_owned(), found, expected }),
        _ => Ok(()),
    }
}

/// Durably records that the log in `dir` belongs to `identity`.
pub fn record(disk: &dyn Disk, dir: &Path, identity: &Identity) -> Result<(), Error> {
    let owner = describe(identity);
    if read(dir)?.as_ref() == Some(&owner) {
        return Ok(());
    }

    let written = replace_file(disk, dir, OWNER, format!("{owner}\n").as_bytes());
    written.map_err(|source| Error::Io { attempt: "write", path: dir.join(OWNER), source })
}

fn read(dir: &Path) -> Result<Option<String>, Error> {
    match std::fs::read_to_string(dir.join(OWNER)) {
        Ok(text) => Ok(Some(text.trim_end().to_owned())),
        Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Io { attempt: "read", path: dir.join(OWNER), source }),
    }
}

fn describe(identity: &Identity) -> String {
    format!("member {} of cluster {}", identity.member, identity.cluster)
}
