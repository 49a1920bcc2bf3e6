//! Measures how long this member's writes, and reads of its store, wait for its disks. Time counts
//! only while the member runs, so a pause of the process does not look like a hung disk.

use std::sync::Weak;

use futures::FutureExt;
use tenure_disk::store::Drained;
use tenure_disk::wal::Inspector;
use tenure_proto::internal::DiskReport;

use super::View;

/// Each sample lowers a peak by this fraction, which halves it in 44 samples.
const PEAK_DECAY: u64 = 64;

/// A writer with its own files, which may be on their own device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Log,
    Store,
}

impl Disk {
    /// Returns the first disk whose pending write has reached the stall threshold.
    pub(super) fn stalled(report: &DiskReport, election_ms: u64) -> Option<Disk> {
        [Disk::Log, Disk::Store].into_iter().find(|disk| disk.wait_ms(report) >= disk.limit_ms(election_ms))
    }

    /// Returns the first disk whose write has been pending so long that the disk must be hung. The
    /// store's threshold is high, because a healthy store can take over 10 s for a huge batch.
    pub(super) fn hung(report: &DiskReport, election_ms: u64) -> Option<Disk> {
        let limits = [(Disk::Log, 3 * election_ms), (Disk::Store, 60 * election_ms)];
        limits.into_iter().find(|(disk, limit_ms)| disk.wait_ms(report) >= *limit_ms).map(|(disk, _)| disk)
    }

    /// Returns how long a write may be pending before the disk counts as stalled. The store's limit
    /// is higher, because it writes large batches in the background.
    pub(super) fn limit_ms(self, election_ms: u64) -> u64 {
        match self {
            Disk::Log => election_ms,
            Disk::Store => 5 * election_ms,
        }
    }

    pub(super) fn wait_ms(self, report: &DiskReport) -> u64 {
        match self {
            Disk::Log => report.log_wait_ms,
            Disk::Store => report.store_wait_ms,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Disk::Log => "write-ahead log",
            Disk::Store => "store",
        }
    }
}

/// Samples the progress of the log and the store.
pub struct DiskSampler {
    wal: Inspector,
    view: Weak<View>,
    log_write: Option<u64>,
    /// Completes when the store has written the entries up to this index.
    store_write: Option<(Drained, u64)>,
    store_read: Option<u64>,
    report: DiskReport,
}

impl DiskSampler {
    pub fn new(wal: Inspector, view: Weak<View>) -> DiskSampler {
        DiskSampler {
            wal,
            view,
            log_write: None,
            store_write: None,
            store_read: None,
            report: DiskReport::default(),
        }
    }

    /// Takes a sample, `elapsed_ms` after the previous one. Returns how long the log and the store
    /// have been waiting for their disks. `applied` is the last applied index, which is reported as
    /// stored once the writes now queued have completed.
    pub fn sample(&mut self, elapsed_ms: u64, applied: u64) -> DiskReport {
        // The log is waiting if the same write was already pending at the previous sample.
        let previous = std::mem::replace(&mut self.log_write, self.wal.pending_write());
        let log_pending = previous.is_some() && previous == self.log_write;

        let store_pending = self.poll_store();
        if !store_pending {
            // Start timing the writes now queued. Poll again, as an idle store is done at once.
            self.store_write = self.view.upgrade().map(|view| (view.store().drained(), applied));
            self.poll_store();
        }

        // Apply writes nothing while it waits for a read, so such a stall must count too.
        let oldest_read = self.view.upgrade().and_then(|view| view.store_reads().oldest());
        let previous = std::mem::replace(&mut self.store_read, oldest_read);
        let store_pending = store_pending || (previous.is_some() && previous == oldest_read);

        // A wait restarts with each completed write. A peak follows the wait up, and decays slowly.
        let next_wait = |is_pending: bool, wait_ms: u64| if is_pending { wait_ms + elapsed_ms } else { 0 };
        let decayed = |peak_ms: u64| peak_ms - peak_ms.div_ceil(PEAK_DECAY);
        let report = &mut self.report;
        report.log_wait_ms = next_wait(log_pending, report.log_wait_ms);
        report.log_peak_ms = decayed(report.log_peak_ms).max(report.log_wait_ms);
        report.store_wait_ms = next_wait(store_pending, report.store_wait_ms);
        report.store_peak_ms = decayed(report.store_peak_ms).max(report.store_wait_ms);
        *report
    }

    /// Returns the log index that the store is writing. The result is at least `stored + 1`,
    /// because a large entry is handed to the store before the applied index advances.
    pub fn storing(&self) -> u64 {
        self.store_write.as_ref().map_or(0, |(_, index)| *index).max(self.report.stored + 1)
    }

    /// Polls the store's current write, and updates `report.stored` if the write has completed.
    /// Returns whether the write is still pending.
    fn poll_store(&mut self) -> bool {
        let Some((write, index)) = &mut self.store_write else { return false };
        if write.now_or_never().is_none() {
            return true;
        }

        self.report.stored = *index;
        self.store_write = None;
        false
    }
}
