//! The results of reclaiming disk space.

/// The database was replaced by a copy without the dropped records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reclaimed {
    /// Disk space of the copy, as the file system reports it.
    pub file_bytes: u64,
}

/// Reason why no space was reclaimed. The contents of the store are unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReclaimError {
    #[error(
        "cannot reclaim disk space: copying the data needs {} MiB, but {} MiB are free; compact the history, \
         or free some space on the disk",
        needed.div_ceil(1 << 20),
        available >> 20
    )]
    NoSpace { needed: u64, available: u64 },
    #[error("cannot reclaim disk space while the member stops or receives a snapshot; retry later")]
    Interrupted,
    #[error("cannot reclaim disk space: {0}")]
    Failed(String),
}
