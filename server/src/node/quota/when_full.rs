//! `--compact-when-full`: compacts the oldest history instead of raising NOSPACE.
//!
//! A task compacts before the quota is reached, so that writes do not wait. If a burst is faster,
//! its writes compact and wait for the space. Every member with the flag acts, leader or not, since
//! each has its own flags and quota.

use std::time::Duration;

use tenure_proto::etcdserverpb::AlarmType;
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_state::{Machine, Refusal, Revision};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::{CHECK_INTERVAL, alarm_command, low_water};
use crate::metrics::Counter;
use crate::node::compactor::{Compactor, Scope};
use crate::node::error::Error;
use crate::node::sweeper::Sweeper;
use crate::raft::Unavailable;

/// The task compacts when less than this percentage of the quota is free. A compaction leaves twice
/// as much free.
const RESERVE_PERCENT: u64 = 10;
/// A compaction must free this percentage of the quota. Otherwise, every write to a store that is
/// nearly full of current values would cause one.
const GAIN_PERCENT_MIN: u64 = 1;
/// Minimum interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct WhenFull {
    compactor: Compactor,
    sweeper: Sweeper,
    quota_bytes: u64,
    compactions: Counter,
    /// Held during a step, so that concurrent writes share one compaction.
    stepping: Mutex<()>,
}

/// The space that is needed.
#[derive(Clone, Copy)]
enum Need {
    Reserve,
    Bytes(u64),
}

#[derive(Clone, Copy)]
enum Step {
    Fits,
    /// No compaction would help.
    Full,
    /// A sweep or a large entry is in progress.
    Wait,
    Compact(Revision),
    ClearAlarm {
        member: u64,
    },
}

impl WhenFull {
    pub fn new(compactor: Compactor, sweeper: Sweeper, quota_bytes: u64, compactions: Counter) -> WhenFull {
        WhenFull { compactor, sweeper, quota_bytes, compactions, stepping: Mutex::new(()) }
    }

    /// Runs the task that keeps the reserve free, and clears alarms.
    pub(super) async fn run(&self) {
        let mut applied = self.compactor.consensus.applied();
        loop {
            match self.step(Need::Reserve).await {
                Ok(Step::Fits | Step::Full) => _ = timeout(CHECK_INTERVAL, applied.changed()).await,
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(?error, "cannot make room in the quota; retrying");
                    sleep(CHECK_INTERVAL).await;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until `bytes` fit in the quota and no alarm is raised. Returns false if current values
    /// prevent that. After an error, the caller's write was certainly not proposed.
    pub(super) async fn make_room(&self, bytes: u64) -> Result<bool, Error> {
        let steps = async {
            loop {
                match self.step(Need::Bytes(bytes)).await {
                    Ok(Step::Fits) => return Ok(true),
                    Ok(Step::Full) => return Ok(false),
                    Ok(Step::Compact(_) | Step::ClearAlarm { .. }) => {}
                    Err(error @ Error::Refused(Refusal::Corrupt)) => return Err(error),
                    Ok(Step::Wait) | Err(_) => sleep(POLL_INTERVAL).await,
                }
            }
        };
        timeout(self.compactor.writer.timeout(), steps).await.map_err(|_| Unavailable::Busy)?
    }

    /// Takes the next step towards `need`, and returns it.
    async fn step(&self, need: Need) -> Result<Step, Error> {
        let _guard = self.stepping.lock().await;
        let swept = self.sweeper.progress();
        let step = self.plan(&self.compactor.view.machine(), swept, need);

        match step {
            Step::Compact(revision) => self.compact(revision).await?,
            Step::ClearAlarm { member } => {
                self.compactor.writer.write_internal(alarm_command(member, AlarmAction::Deactivate)).await?;
                tracing::info!("space is available again; cleared the NOSPACE alarm");
            }
            Step::Fits | Step::Full | Step::Wait => {}
        }
        Ok(step)
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        if self.compactor.compact(Scope::All, revision).await? {
            self.compactions.increment(1);
            tracing::warn!(%revision, quota_bytes = self.quota_bytes,
                "compacted the oldest history because the quota is nearly used up; to keep more, raise --quota-backend-bytes");
        }
        Ok(())
    }

    fn plan(&self, machine: &Machine, swept: Revision, need: Need) -> Step {
        let index = machine.index();
        let live = index.live_bytes();
        let history = index.record_bytes() - index.internal_history_bytes() - live;
        let percent = self.quota_bytes / 100;

        // Handle the alarm of any member, even one that is down or removed, because it stops all
        // writes. Leave an alarm under another ID to the client that has raised it.
        let any_member = 0;
        let alarms = machine.alarms().list(any_member, AlarmType::Nospace);
        let members = machine.members();
        let alarm = match alarms.first().map(|alarm| alarm.member_id) {
            Some(id) if members.get(id).is_none() && !members.is_removed(id) => return Step::Full,
            alarm => alarm,
        };

        // The reserve shrinks with the space that current values leave, so that some history stays.
        let room = self.quota_bytes.saturating_sub(live);
        let reserve = (RESERVE_PERCENT * percent).min(room / 4);
        let (history_max, gain_min) = match need {
            _ if alarm.is_some() => (low_water(self.quota_bytes).checked_sub(live + 1), 0),
            Need::Reserve => (Some(room - reserve), GAIN_PERCENT_MIN * percent),
            Need::Bytes(bytes) => (room.checked_sub(bytes), GAIN_PERCENT_MIN * percent),
        };

        let Some(history_max) = history_max else { return Step::Full };
        if history <= history_max {
            return alarm.map_or(Step::Fits, |member| Step::ClearAlarm { member });
        }
        if swept < machine.compacted() {
            return Step::Wait;
        }
        if history < gain_min {
            return Step::Full;
        }

        let kept = history_max.min(room - 2 * reserve).min(history - gain_min);
        let floor = index.history_sizes().clients.floor_keeping(kept);
        if floor > machine.revision() {
            return Step::Wait;
        }

        // The record of a deletion is removed only by a compaction after its revision.
        let revision = floor.max(machine.compacted().next());
        if revision <= machine.revision() { Step::Compact(revision) } else { Step::Full }
    }
}
