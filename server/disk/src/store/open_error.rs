//! The reasons why a store cannot be opened. The caller decides what to do about a damaged one.

use std::io;
use std::path::PathBuf;

/// Error from opening a store. Each text is one line: what was attempted, on what, what to do.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot open the store {}: another process has it open; stop that process first", path.display())]
    Locked { path: PathBuf },
    /// The store is damaged in a part that had been synced, which no power cut does. If nothing was
    /// purged from the log, the caller can use [`super::Store::set_aside`], open a new store, and
    /// apply the log again.
    #[error(
        "cannot open the store {}: {cause}; synced data is damaged, so check the disk. Then remove this member from the cluster \
         and add it again with an empty data directory; if it is the only one, restore a backup",
        path.display()
    )]
    Rebuildable { path: PathBuf, cause: String },
    #[error("cannot open the store {}: another release wrote it ({cause}); start that release, or move the \
     store to another directory", path.display())]
    OtherFormat { path: PathBuf, cause: String },
    #[error("cannot {attempt} {}: {error}; check permissions, free space and the disk", path.display())]
    Io { attempt: &'static str, path: PathBuf, error: io::Error },
}
