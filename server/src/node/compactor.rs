//! Automatic compaction, by age or by number of revisions. The history of the server's own keys is
//! compacted separately, by its size, whatever is configured for clients' keys. Only the leader
//! acts. No schedule depends on how long a member has run or led.

mod ages;

use std::sync::Arc;
use std::time::Duration;

use tenure_proto::internal::AutoCompact;
use tenure_proto::internal::command::Operation;
use tenure_state::level::OLDEST;
use tenure_state::{Machine, Refusal, Revision};
use tokio::time::sleep;

use super::error::Error;
use super::leases::command;
use super::read_index::ReadIndex;
use super::writer::Writer;
use crate::metrics::Duties;
use crate::raft::{Consensus, View};
use crate::runtime::clock::Clock;
use ages::Ages;

/// Amount of history to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    Everything,
    /// Every state within this time can still be read.
    Time(Duration),
    /// This number of latest revisions can still be read.
    Revisions(i64),
}

impl Retention {
    /// Returns whether a retention was set, and a compaction at `revision` would remove part of it.
    pub(super) fn keeps(self, revision: Revision, machine: &Machine, clock: &dyn Clock) -> bool {
        match self {
            Retention::Everything => false,
            Retention::Time(period) => Ages::resume(machine.revision_ages(), clock)
                .older_than(period)
                .is_none_or(|old| revision > old),
            Retention::Revisions(kept) => revision > machine.revision_before(kept),
        }
    }
}

/// Interval between compactions in revision mode, as in etcd.
const REVISION_PERIOD: Duration = Duration::from_mins(5);
/// Maximum interval between compactions in time mode.
const TIME_PERIOD_MAX: Duration = Duration::from_hours(1);
/// Revision samples per compaction interval in time mode.
const SAMPLES: u32 = 10;

/// Minimum interval between two samples, each of which is a log entry.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Maximum interval between two checks whether a compaction is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of the server's own history in bytes, and the divisor of the quota and of the memory
/// for data that gives the limit if that is less.
const INTERNAL_BYTES_MAX: u64 = 64 << 20;
const INTERNAL_QUOTA_DIVISOR: u64 = 16;

/// Returns the size limit in bytes for the history of internal keys.
pub fn internal_bytes_max(quota_bytes_max: Option<u64>, memory_bytes: u64) -> u64 {
    INTERNAL_BYTES_MAX.min(quota_bytes_max.unwrap_or(u64::MAX).min(memory_bytes) / INTERNAL_QUOTA_DIVISOR)
}

/// The keys whose history a compaction removes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    All,
    Internal,
}

#[derive(Clone)]
pub struct Compactor {
    pub view: Arc<View>,
    pub writer: Writer,
    pub consensus: Consensus,
    /// Limit of the history of internal keys. The latest v2 events may use as much again.
    pub internal_bytes_max: u64,
    pub duties: Duties,
}

impl Compactor {
    pub async fn run(self, retention: Retention, read_index: ReadIndex, clock: Arc<dyn Clock>) {
        // Start from the cluster's current state, not from that before a restart.
        while retention != Retention::Everything && read_index.confirm().await.is_err() {
            sleep(SAMPLE_INTERVAL_MIN).await;
        }

        match retention {
            Retention::Everything => {}
            Retention::Time(period) => self.compact_by_time(period, &*clock).await,
            Retention::Revisions(kept) => self.compact_by_revisions(kept).await,
        }
    }

    /// Periodically compacts the history older than `period`. Revisions have no timestamps, so the
    /// current revision is sampled regularly to find the one that was current a `period` ago.
    async fn compact_by_time(&self, period: Duration, clock: &dyn Clock) {
        let interval = period.min(TIME_PERIOD_MAX);
        let sample_interval = (interval / SAMPLES).max(SAMPLE_INTERVAL_MIN);
        let mut ages = Ages::resume(self.view.machine().revision_ages(), clock);

        // Both are due at once, because this member may run for less than an interval.
        let mut next_sample_ms = 0;
        let mut next_compaction_ms = 0;
        let mut is_recorded = false;

        loop {
            let now_ms = clock.now_ms();
            ages.update(&self.view.machine(), clock);
            if now_ms >= next_sample_ms {
                ages.sample(&self.view.machine(), clock);
                next_sample_ms = now_ms + sample_interval.as_millis() as u64;
                is_recorded = false;
            }

            if !is_recorded
                && self.is_leader()
                && let Some(record) = ages.record(clock)
            {
                is_recorded =
                    self.writer.write_as_leader(command(Operation::RevisionAges(record))).await.is_ok();
            }

            if now_ms >= next_compaction_ms
                && let Some(revision) = ages.older_than(period)
                && self.compact_as_leader(revision).await
            {
                next_compaction_ms = now_ms + interval.as_millis() as u64;
            }
            sleep(sample_interval.min(CHECK_INTERVAL)).await;
        }
    }

    /// Compacts all but the latest `kept` revisions once this member leads, and then periodically.
    async fn compact_by_revisions(&self, kept: i64) {
        loop {
            let revision = self.view.machine().revision_before(kept);
            let is_done = self.compact_as_leader(revision).await;
            sleep(if is_done { REVISION_PERIOD } else { CHECK_INTERVAL }).await;
        }
    }

    /// Compacts the history of internal keys whenever it exceeds its limit. Each compaction keeps
    /// half of the limit, so that recently disconnected clients can resume their watches.
    pub async fn limit_internal_history(self) {
        let mut last_checked = self.view.machine().revision();
        loop {
            sleep(CHECK_INTERVAL).await;
            let (bytes, floor, current) = {
                let machine = self.view.machine();
                let history = &machine.index().history_sizes().internal;
                let bytes = history.bytes_after(machine.compacted().max(machine.floors().internal));
                (bytes, history.floor_keeping(self.internal_bytes_max / 2).next(), machine.revision())
            };

            // Calls in progress may still read what was written since the previous check.
            let revision = floor.min(std::mem::replace(&mut last_checked, current));
            if bytes <= self.internal_bytes_max || !self.is_leader() {
                continue;
            }

            match self.compact(Scope::Internal, revision).await {
                Ok(true) => tracing::debug!(%revision, bytes, "compacted the history of internal keys"),
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(?error, "cannot compact the history of internal keys; retrying")
                }
            }
        }
    }

    /// Returns whether this member leads a cluster that accepts its commands.
    fn is_leader(&self) -> bool {
        self.consensus.leadership().borrow().is_leader && self.view.machine().level() >= OLDEST
    }

    /// Compacts at `revision` if this member leads. Returns false if the compaction remains due.
    async fn compact_as_leader(&self, revision: Revision) -> bool {
        if !self.is_leader() {
            return false;
        }

        match self.compact(Scope::All, revision).await {
            Ok(true) => tracing::info!(%revision, "compacted history"),
            Ok(false) => {}
            Err(Error::Unavailable(_)) => return false,
            Err(error) => {
                tracing::warn!(%revision, ?error, "cannot compact history; retrying at the next interval")
            }
        }
        true
    }

    /// Compacts at `revision`, keeping the latest v2 events. Returns false if the history is
    /// already compacted that far.
    pub async fn compact(&self, scope: Scope, revision: Revision) -> Result<bool, Error> {
        let Some(operation) = self.operation(scope, revision) else { return Ok(false) };

        let attempt = async {
            match self.writer.write_internal(command(operation)).await {
                Ok(_) => Ok(true),
                // Another compaction was faster.
                Err(Error::Refused(Refusal::Compacted)) => Ok(false),
                Err(error) => Err(error),
            }
        };
        self.duties.attempt("compact the history", "", attempt).await
    }

    fn operation(&self, scope: Scope, Revision(revision): Revision) -> Option<Operation> {
        let machine = self.view.machine();
        let internal_only = scope == Scope::Internal;
        let floor = if internal_only { machine.floors().internal } else { machine.compacted() };
        if revision <= floor.0 {
            return None;
        }

        let v2_revision = machine.index().history_sizes().v2.floor_keeping(self.internal_bytes_max).0;
        Some(Operation::AutoCompact(AutoCompact { revision, internal_only, v2_revision }))
    }
}
