//! Automatic compaction, by age or by number of revisions. The history of the server's own keys is
//! compacted separately, by its size, whatever is configured for clients' keys. Only the leader
//! acts.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tenure_proto::etcdserverpb::CompactionRequest;
use tenure_proto::internal::CompactInternal;
use tenure_proto::internal::command::Operation;
use tenure_state::level::INTERNAL_HISTORY;
use tenure_state::{Refusal, Revision};

use super::error::Error;
use super::leases::command;
use super::writer::Writer;
use crate::raft::{Consensus, View};

/// Amount of history to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    Everything,
    /// Every state within this time can still be read.
    Time(Duration),
    /// This number of latest revisions can still be read.
    Revisions(i64),
}

/// Interval between compactions in revision mode, as in etcd.
const REVISION_PERIOD: Duration = Duration::from_secs(300);
/// Maximum interval between compactions in time mode.
const TIME_PERIOD_MAX: Duration = Duration::from_secs(3_600);
/// Revision samples per compaction interval in time mode.
const SAMPLES: u32 = 10;

/// Interval between two checks of the size of the server's own history.
const INTERNAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of revisions remembered from these checks: one hour's.
const INTERNAL_SAMPLES_MAX: usize = 3_600;
/// Maximum size of the server's own history in bytes, and the divisor of the quota that gives the
/// limit if that is less.
const INTERNAL_BYTES_MAX: u64 = 64 << 20;
const INTERNAL_QUOTA_DIVISOR: u64 = 16;

/// Returns the size limit in bytes for the history of internal keys, given the storage quota.
pub fn internal_bytes_max(quota_bytes_max: Option<u64>) -> u64 {
    quota_bytes_max.map_or(INTERNAL_BYTES_MAX, |quota| INTERNAL_BYTES_MAX.min(quota / INTERNAL_QUOTA_DIVISOR))
}

#[derive(Clone)]
pub struct Compactor {
    pub view: Arc<View>,
    pub writer: Writer,
    pub consensus: Consensus,
}

impl Compactor {
    pub async fn run(self, retention: Retention) {
        match retention {
            Retention::Everything => {}
            Retention::Time(period) => self.compact_by_time(period).await,
            Retention::Revisions(kept) => self.compact_by_revisions(kept).await,
        }
    }

    /// Periodically compacts the history older than `period`. Revisions have no timestamps, so the
    /// current revision is sampled regularly to find the one that was current a `period` ago.
    async fn compact_by_time(&self, period: Duration) {
        let sample_interval = period.min(TIME_PERIOD_MAX) / SAMPLES;
        let samples_per_period = (period.as_millis() / sample_interval.as_millis().max(1)) as usize;
        let mut samples = VecDeque::with_capacity(samples_per_period + 1);
        let mut samples_since_compaction = 0;

        loop {
            samples.push_back(self.view.machine().revision());
            tokio::time::sleep(sample_interval).await;
            samples_since_compaction += 1;
            // Until a whole period has passed, no sample is old enough.
            if samples.len() < samples_per_period {
                continue;
            }

            // Compact only once per `SAMPLES` samples, at the revision of a `period` ago.
            let oldest = samples.pop_front().expect("a sample was just pushed");
            if samples_since_compaction >= SAMPLES {
                samples_since_compaction = 0;
                self.compact(oldest).await;
            }
        }
    }

    /// Periodically compacts all but the latest `kept` revisions.
    async fn compact_by_revisions(&self, kept: i64) {
        loop {
            tokio::time::sleep(REVISION_PERIOD).await;
            let revision = Revision(self.view.machine().revision().0 - kept);
            self.compact(revision).await;
        }
    }

    /// Compacts the history of internal keys whenever it exceeds `bytes_max`. Each compaction keeps
    /// the newer half, by time, so that recently disconnected clients can resume their watches.
    pub async fn limit_internal_history(self, bytes_max: u64) {
        let mut samples = VecDeque::new();
        loop {
            samples.push_back(self.view.machine().revision());
            tokio::time::sleep(INTERNAL_CHECK_INTERVAL).await;
            if samples.len() > INTERNAL_SAMPLES_MAX {
                samples.pop_front();
            }

            let (history_bytes, level) = {
                let machine = self.view.machine();
                (machine.index().internal_history_bytes(), machine.level())
            };
            let is_leader = self.consensus.leadership().borrow().is_leader;
            if !is_leader || level < INTERNAL_HISTORY || history_bytes <= bytes_max {
                continue;
            }

            // Compact at the median sample.
            samples.drain(..samples.len() / 2);
            let Some(revision) = samples.front().copied() else { continue };
            if revision <= self.view.machine().floors().internal {
                continue;
            }

            let request = CompactInternal { revision: revision.0 };
            let written = self.writer.write_internal(command(Operation::CompactInternal(request))).await;
            match written {
                Ok(_) => {
                    tracing::debug!(%revision, bytes = history_bytes, "compacted the history of internal keys")
                }
                Err(error) => {
                    tracing::debug!(?error, "cannot compact the history of internal keys; retrying")
                }
            }
        }
    }

    /// Compacts at `revision` if this member leads and the history is not compacted that far yet.
    async fn compact(&self, revision: Revision) {
        let is_leader = self.consensus.leadership().borrow().is_leader;
        if !is_leader || revision <= self.view.machine().compacted() {
            return;
        }

        let request = CompactionRequest { revision: revision.0, physical: false };
        let written = self.writer.write_internal(command(Operation::Compact(request))).await;
        match written {
            Ok(_) => tracing::info!(%revision, "compacted history"),
            // Another compaction was faster.
            Err(Error::Refused(Refusal::Compacted)) => {}
            Err(error) => {
                tracing::warn!(%revision, ?error, "cannot compact history; retrying at the next interval")
            }
        }
    }
}
