//! Keeps the store's files in proportion to the data, by deciding when the store reclaims the space
//! of compacted records. Each member decides for itself, from what its file system reports.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tenure_disk::store::{ReclaimError, Reclaimed, Store, copy_bytes};
use tenure_disk::usage;
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};

use super::quota::DatabaseSize;
use super::sweeper::Sweeper;
use crate::metrics::Meters;
use crate::raft::View;
use crate::runtime::simulation;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);
const REMOVAL_POLL: Duration = Duration::from_millis(10);
/// Space for the store's journals, which also keeps a small store from being copied often.
const SLACK_BYTES: u64 = 128 << 20;
/// The least that a copy on a nearly full disk must free.
const GAIN_BYTES_MIN: u64 = 8 << 20;
/// Space for the log and the journals, beside the data and its copy.
const OTHER_FILE_BYTES: u64 = 512 << 20;

#[derive(Clone)]
pub struct Reclaimer {
    view: Arc<View>,
    sweeper: Sweeper,
    meters: Arc<Meters>,
    /// Measured size of the last copy beyond that of its data. Locked while the store copies.
    overhead_bytes: Arc<Mutex<u64>>,
}

impl Reclaimer {
    pub fn new(view: Arc<View>, sweeper: Sweeper, meters: Arc<Meters>) -> Reclaimer {
        Reclaimer { view, sweeper, meters, overhead_bytes: Arc::default() }
    }

    /// Reclaims the space of all compacted records, and waits until their files are deleted. A copy
    /// that has begun continues if the caller goes away.
    pub async fn defragment(&self) -> Result<(), ReclaimError> {
        self.reclaim(self.overhead_bytes.clone().lock_owned().await).await?;

        while self.view.store().has_replaced_files() {
            tokio::time::sleep(REMOVAL_POLL).await;
        }
        Ok(())
    }

    /// Runs the task that reclaims space whenever the files have outgrown the data.
    pub async fn run(self) {
        let mut was_failing = false;
        loop {
            tokio::time::sleep(if was_failing { RETRY_DELAY } else { CHECK_INTERVAL }).await;

            let failure =
                self.reclaim_if_due().await.err().filter(|error| *error != ReclaimError::Interrupted);
            if let Some(error) = failure.as_ref().filter(|_| !was_failing) {
                tracing::warn!("{error}");
            }
            was_failing = failure.is_some();
            self.meters.disk.set_reclaim_failing(was_failing);
        }
    }

    async fn reclaim_if_due(&self) -> Result<(), ReclaimError> {
        let overhead_bytes = self.overhead_bytes.clone().lock_owned().await;
        let store = self.view.store().clone();
        let measured = simulation::blocking(move || (store.database_bytes(), store.available_bytes())).await;
        let (file_bytes, available_bytes) = measured.map_err(|_| ReclaimError::Interrupted)?;

        // Without the overhead, a store that cannot shrink would be copied again and again.
        let is_due = is_due(self.data_bytes(), file_bytes.saturating_sub(*overhead_bytes), available_bytes);
        if is_due { self.reclaim(overhead_bytes).await } else { Ok(()) }
    }

    async fn reclaim(&self, mut overhead_bytes: OwnedMutexGuard<u64>) -> Result<(), ReclaimError> {
        // Records that the sweeper has yet to drop would be copied.
        let compacted = self.view.machine().compacted();
        self.sweeper.swept(compacted).await.map_err(|_| ReclaimError::Interrupted)?;

        let data_bytes = self.data_bytes();
        let (sender, outcome) = oneshot::channel();
        let done = move |result: Result<Reclaimed, ReclaimError>| {
            let result = result.map(|copy| *overhead_bytes = copy.file_bytes.saturating_sub(data_bytes));
            // An error means that the caller is gone.
            let _ = sender.send(result);
        };
        self.view.store().reclaim_then(data_bytes, Box::new(done));
        outcome.await.unwrap_or(Err(ReclaimError::Interrupted))?;

        self.meters.disk.set_reclaim_failing(false);
        Ok(())
    }

    fn data_bytes(&self) -> u64 {
        DatabaseSize::of(&self.view.machine()).total
    }
}

/// Returns whether the store is to be copied. Normally a copy frees at least three quarters of its
/// own size. On a small disk, it starts once the excess takes half of the space that it can spare.
fn is_due(data_bytes: u64, file_bytes: u64, available_bytes: u64) -> bool {
    let excess_bytes = file_bytes.saturating_sub(data_bytes);
    let excess_bytes_max = data_bytes / 4 * 3 + SLACK_BYTES;

    let spare_bytes = available_bytes.checked_sub(copy_bytes(data_bytes));
    let is_last_chance = spare_bytes.is_some_and(|spare_bytes| excess_bytes > spare_bytes);
    excess_bytes > excess_bytes_max || (is_last_chance && excess_bytes > GAIN_BYTES_MIN.max(data_bytes / 16))
}

/// Warns if a store with `quota_bytes` of data could not be copied. Blocks on disk I/O.
pub fn warn_of_small_disk(data_dir: &Path, store: &Store, quota_bytes: u64) {
    let room_bytes = store.available_bytes().saturating_add(usage::used_bytes(data_dir));
    let needed_bytes = quota_bytes.saturating_mul(2).saturating_add(OTHER_FILE_BYTES);

    if room_bytes < needed_bytes {
        tracing::warn!(
            "the disk has {} MiB for this member, but a quota of {} MiB needs at least {} MiB, so it can fill up \
             and stop the member; enlarge it, or lower --quota-backend-bytes",
            room_bytes >> 20,
            quota_bytes >> 20,
            needed_bytes >> 20
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn copy_starts_while_it_still_fits() {
        let data = 1_000 * MIB;
        for (disk_mib, excess_mib) in [(100_000, 879), (3_000, 437), (2_300, 87)] {
            let is_due_at = |excess: &u64| {
                let files = data + excess * MIB;
                is_due(data, files, disk_mib * MIB - files)
            };
            assert_eq!((0..1_000).find(is_due_at), Some(excess_mib), "a disk of {disk_mib} MiB");
        }
    }

    #[test]
    fn full_disk_causes_no_copy_that_frees_little() {
        let data = 1_000 * MIB;
        assert!(!is_due(data, data + 20 * MIB, copy_bytes(data)));
        assert!(!is_due(MIB, 3 * MIB, copy_bytes(MIB)));
    }
}
