//! Limits the log by its size in bytes. openraft's own policy counts only entries.

use std::sync::Weak;
use std::time::Duration;

use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use tenure_disk::wal::Inspector;

use super::log_holds::LogHolds;
use super::{Raft, View};
use crate::runtime::simulation;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Size of the entries after the last snapshot at which the next one is due.
const UNSAVED_BYTES_MAX: u64 = 64 << 20;
/// Size beyond the kept entries and the data at which the log overflows. A follower that is further
/// behind catches up faster from a snapshot.
const HELD_BYTES_MAX: u64 = 256 << 20;

pub struct LogLimit {
    pub raft: Raft,
    pub wal: Inspector,
    pub view: Weak<View>,
    pub holds: LogHolds,
    pub kept_bytes: u64,
}

impl LogLimit {
    /// Takes snapshots and purges the log as it grows, until Raft stops.
    pub async fn run(self) {
        let mut purged_for = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (snapshot, is_running) = {
                let receiver = self.raft.metrics();
                let metrics = receiver.borrow_watched();
                (metrics.snapshot.map(|id| id.index), metrics.running_state.is_ok())
            };
            let Some(data_bytes) = self.data_bytes().filter(|_| is_running) else { return };

            let excess = self.wal.index_before_newest(self.kept_bytes);
            let held_bytes_max = self.kept_bytes.saturating_add(data_bytes + HELD_BYTES_MAX);
            self.holds.set_overflow(self.wal.index_before_newest(held_bytes_max).and(excess));
            if !self.holds.allows_snapshot() {
                continue;
            }

            // These calls fail only if Raft has stopped, which the next round sees.
            if self.wal.index_before_newest(UNSAVED_BYTES_MAX) > snapshot {
                let _ = self.raft.trigger().snapshot().boxed().await;
            }
            // openraft purges no further than the snapshot.
            if let Some(upto) = excess.filter(|_| snapshot != purged_for) {
                // Until openraft builds a snapshot, it takes the state that it replayed at the start for
                // one. Only the log makes that state durable. A store that fails stops the member.
                if purged_for.is_none() && self.sync_store().await.is_none() {
                    return;
                }
                purged_for = snapshot;
                let _ = self.raft.trigger().purge_log(upto).boxed().await;
            }
        }
    }

    async fn sync_store(&self) -> Option<()> {
        let store = self.view.upgrade()?.store().clone();
        simulation::blocking(move || store.sync()).await.ok()?.ok().map(drop)
    }

    fn data_bytes(&self) -> Option<u64> {
        Some(self.view.upgrade()?.quota_bytes())
    }
}
