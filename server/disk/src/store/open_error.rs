//! The reasons why a store cannot be opened. The caller decides what to do about a damaged one.

use std::io;
use std::path::{Path, PathBuf};

/// Error from opening a store. Each text is one line: what was attempted, on what, what to do.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot open the store {}: another process has it open; stop that process first", path.display())]
    Locked { path: PathBuf },
    /// The store is damaged in a part that had been synced, which no power cut does. If nothing was
    /// purged from the log, the caller can use [`super::Store::set_aside`], open a new store, and
    /// apply the log again.
    #[error(
        "cannot open the store {}: {cause}; synced data is damaged, so check the disk. Then replace this member \
         (tenure member replace); if it is the only one, restore a backup",
        path.display()
    )]
    Rebuildable { path: PathBuf, cause: String },
    #[error("cannot {attempt} {}: {error}; check permissions, free space and the disk", path.display())]
    Io { attempt: &'static str, path: PathBuf, error: io::Error },
}

/// Returns the error for a file of the database that does not hold what was written.
pub(super) fn damaged(file: &Path, problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the file {} {problem}", file.display()))
}

/// Returns whether `error` reports a missing, truncated or unexpected file, not a failing disk.
pub(super) fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{AlreadyExists, InvalidData, NotFound, UnexpectedEof};
    matches!(error.kind(), AlreadyExists | InvalidData | NotFound | UnexpectedEof)
}
