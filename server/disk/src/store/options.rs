//! The store's options, and the events that it reports to its owner.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tenure_state::Fatal;

const MIB: u64 = 1 << 20;

/// Memory and file sizes. The defaults keep the whole store near 100 MiB of memory.
#[derive(Clone)]
pub struct StoreOptions {
    /// Size of the cache of database blocks, in bytes; it uses about 1.3 times as much memory.
    /// Default 32 MiB.
    pub cache_bytes: u64,
    /// Size at which a memtable is written as a table, in bytes. Up to three memtables exist if
    /// tables cannot be written fast enough. They take about twice as much memory. Default 3 MiB:
    /// 8 MiB makes writes wait longer for a table, without making them cheaper. Memtables of large
    /// records grow to four times this size.
    pub memtable_bytes: u64,
    /// Total size of the journal files at which the database starts to empty them, in bytes. Bounds
    /// the time to open the store. The minimum and default is 64 MiB.
    pub journal_bytes_max: u64,
    /// Size in memory of uncommitted writes at which [`capacity`](super::Store::capacity) makes the
    /// writer wait. Default 32 MiB.
    pub pending_bytes_max: usize,
    /// Receives commits, syncs, stalls and failures. Called on the thread where they happen, so it
    /// must return at once.
    pub observer: Observer,
}

pub type Observer = Arc<dyn Fn(StoreEvent) + Send + Sync>;

/// An event reported to the store's observer.
#[derive(Clone, Debug, PartialEq)]
pub enum StoreEvent {
    /// `batches` writes were committed as one. `bytes` is the size of their keys and values.
    Committed { took: Duration, batches: usize, bytes: usize },
    /// Everything committed so far survives power loss.
    Synced { took: Duration },
    /// A commit had to wait because the database was behind in writing tables.
    Stalled { took: Duration },
    /// The space of dropped records was reclaimed. Sizes are those of
    /// [`database_bytes`](super::Store::database_bytes).
    Reclaimed { took: Duration, before: u64, after: u64 },
    /// A power cut had damaged the end of the database's journal. It was cut to `kept` bytes, which
    /// hold only complete batches. The log holds what was cut off.
    Repaired { file: PathBuf, kept: u64 },
    /// The store has failed and cannot be used until it is opened again. Reported once.
    Broken(Fatal),
}

impl Default for StoreOptions {
    fn default() -> StoreOptions {
        StoreOptions {
            cache_bytes: 32 * MIB,
            memtable_bytes: 3 * MIB,
            journal_bytes_max: 64 * MIB,
            pending_bytes_max: 32 << 20,
            observer: Arc::new(|_| {}),
        }
    }
}
