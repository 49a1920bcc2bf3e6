//! Turns recovered data into the first state of a new cluster, before Raft starts. A restore and
//! `--force-new-cluster` take the same path:
//!
//! ```text
//!   seed ─► founding.rs decides ─► timeline ─► the same edit of store and log on every seed
//! ```
//!
//! A *timeline* has a random cluster id, so nothing that a client remembers goes back under one id.
//! Its first state has no log entry of its own, and no kind of key above the feature level of its data,
//! so earlier versions can run on the result.

mod epochs;
mod holders;
mod schedules;
mod seed;
mod succession;
mod sync_keys;
mod timeline;
mod withheld;

pub use holders::{HOLDER_TTL_MAX_S, Holders};
pub(crate) use seed::SEED;
pub use seed::{Flags, Seed, Source, is_unfinished, write_seed_file};
pub use succession::{replaced_by_restore, replaced_clusters, replaces, supersedes};
pub use sync_keys::SyncKey;
pub use timeline::{begin, copy_timeline, resume, stored_timeline};

use std::io;
use std::path::PathBuf;

use tenure_state::Fatal;

use crate::data_dir;
use crate::ids::MemberId;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    DataDir(#[from] data_dir::Error),
    #[error("{0}")]
    State(#[from] Fatal),
    #[error("cannot write the log: {0}; check the disk and its free space")]
    WriteLog(io::Error),
    #[error("{0}")]
    Flags(String),
    #[error(
        "the data directory was restored, but {} contains the Raft log of an earlier member; move that log aside",
        .0.display()
    )]
    ForeignLog(PathBuf),
    #[error(
        "member {0} was removed from its cluster, so it cannot become the only member; save its data with \
         `tenure snapshot save --data-dir` and restore that backup"
    )]
    Removed(MemberId),
}
