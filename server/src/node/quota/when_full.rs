//! `--compact-when-full`: compacts the oldest history instead of raising NOSPACE.
//!
//! A task compacts before a limit is reached, so that writes do not wait. It spares the last minutes,
//! which `tenure undo` needs. A write that lacks room compacts those too, and waits for the space. Every
//! member with the flag acts, leader or not, since each has its own flags and quota.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tenure_problems::REPEAT_WINDOW_MS;
use tenure_proto::etcdserverpb::AlarmType;
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_state::history_sizes::Growth;
use tenure_state::{Machine, Refusal, Revision};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::{
    CHECK_INTERVAL, Demand, PUT_OVERHEAD, alarm_command, low_water, memory_low_water, needs_later_revision,
    pass_latest_deletion,
};
use crate::metrics::Counter;
use crate::node::compactor::{Compactor, Retention, Scope};
use crate::node::error::Error;
use crate::node::sweeper::Sweeper;
use crate::raft::Unavailable;
use crate::runtime::clock::Clock;

/// The task compacts when less than this percentage of a limit is free. A compaction leaves twice
/// as much free.
const RESERVE_PERCENT: u64 = 10;
/// A compaction must free this percentage of a limit. Otherwise, every write to a store that is
/// nearly full of current values would cause one.
const GAIN_PERCENT_MIN: u64 = 1;
/// Minimum interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Age of the history that the task spares, and the interval at which it samples the revision for that.
const SPARED_MS: u64 = 300_000;
const SAMPLE_INTERVAL_MS: u64 = 5_000;

pub struct WhenFull {
    compactor: Compactor,
    sweeper: Sweeper,
    quota_bytes: Option<u64>,
    retention: Retention,
    clock: Arc<dyn Clock>,
    compactions: Counter,
    /// Held during a step, so that concurrent writes share one compaction.
    stepping: Mutex<()>,
    /// Time of the last compaction within the retention.
    cut_ms: parking_lot::Mutex<Option<u64>>,
}

/// The space that is needed.
#[derive(Clone, Copy)]
enum Need {
    /// The reserve, as far as a compaction up to this revision gives it.
    Reserve(Revision),
    Write(Demand),
    /// Enough to clear the alarm.
    LowWater,
}

/// If the limits need different steps, the greatest is taken.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Fits,
    ClearAlarm {
        member: u64,
    },
    /// No compaction would help.
    Full,
    /// A sweep or a large entry is in progress.
    Wait,
    PassDeletion,
    Compact(Revision),
}

/// The use of one limit, in bytes.
struct Space<'a> {
    limit: u64,
    low_water: u64,
    live: u64,
    history: u64,
    growth: &'a Growth,
    /// Selects what a write takes of it.
    demand: fn(Demand) -> u64,
}

impl WhenFull {
    pub fn new(
        compactor: Compactor,
        sweeper: Sweeper,
        quota_bytes: Option<u64>,
        retention: Retention,
        clock: Arc<dyn Clock>,
        compactions: Counter,
    ) -> WhenFull {
        let (stepping, cut_ms) = Default::default();
        WhenFull { compactor, sweeper, quota_bytes, retention, clock, compactions, stepping, cut_ms }
    }

    pub(super) fn has_cut_retention(&self) -> bool {
        self.cut_ms
            .lock()
            .is_some_and(|cut_ms| self.clock.now_ms() < cut_ms + REPEAT_WINDOW_MS.unsigned_abs())
    }

    /// Runs the task that keeps the reserve free, and clears alarms.
    pub(super) async fn run(&self) {
        let mut applied = self.compactor.consensus.applied();
        let mut samples = VecDeque::new();
        loop {
            match self.step(Need::Reserve(self.spared_from(&mut samples))).await {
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

    /// Updates the times at which revisions were current. Returns the revision of [`SPARED_MS`] ago, or
    /// 0 if this member has not run for so long.
    fn spared_from(&self, samples: &mut VecDeque<(u64, Revision)>) -> Revision {
        let now_ms = self.clock.now_ms();
        if samples.back().is_none_or(|(at_ms, _)| now_ms >= at_ms + SAMPLE_INTERVAL_MS) {
            samples.push_back((now_ms, self.compactor.view.machine().revision()));
        }

        let is_old = |(at_ms, _): &&(u64, Revision)| now_ms >= at_ms + SPARED_MS;
        while samples.get(1).as_ref().is_some_and(is_old) {
            samples.pop_front();
        }
        samples.front().filter(is_old).map_or(Revision(0), |(_, revision)| *revision)
    }

    /// Waits until a write fits and no alarm is raised. Returns false if current values prevent that.
    /// After an error, the caller's write was certainly not proposed.
    pub(super) async fn make_room(&self, demand: Demand) -> Result<bool, Error> {
        let steps = async {
            loop {
                match self.step(Need::Write(demand)).await {
                    Ok(Step::Fits) => return Ok(true),
                    Ok(Step::Full) => return Ok(false),
                    Ok(Step::Compact(_) | Step::PassDeletion | Step::ClearAlarm { .. }) => {}
                    Err(error @ Error::Refused(Refusal::Corrupt)) => return Err(error),
                    Ok(Step::Wait) | Err(_) => sleep(POLL_INTERVAL).await,
                }
            }
        };
        timeout(self.compactor.writer.timeout(), steps).await.map_err(|_| Unavailable::Busy)?
    }

    /// Takes the next step towards `need`, and returns it.
    async fn step(&self, need: Need) -> Result<Step, Error> {
        let Compactor { view, writer, .. } = &self.compactor;
        let _guard = self.stepping.lock().await;
        let swept = self.sweeper.progress();
        let step = self.plan(&view.machine(), swept, need);

        match step {
            Step::Compact(revision) => self.compact(revision).await?,
            Step::PassDeletion => pass_latest_deletion(view, writer).await?,
            Step::ClearAlarm { member } => {
                writer.write_internal(alarm_command(member, AlarmAction::Deactivate)).await?;
                tracing::info!("space is available again; cleared the NOSPACE alarm");
            }
            Step::Fits | Step::Full | Step::Wait => {}
        }
        Ok(step)
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let is_cut = self.retention.keeps(revision, &self.compactor.view.machine(), &*self.clock);
        if self.compactor.compact(Scope::All, revision).await? {
            self.compactions.increment(1);
            if is_cut {
                *self.cut_ms.lock() = Some(self.clock.now_ms());
            }
            tracing::warn!(%revision, quota_bytes = self.quota_bytes,
                "compacted the oldest history because the quota or the memory for data is nearly used up; \
                 to keep more, raise --quota-backend-bytes or the memory");
        }
        Ok(())
    }

    fn plan(&self, machine: &Machine, swept: Revision, need: Need) -> Step {
        // Handle the alarm of any member, even one that is down or removed, because it stops all
        // writes. Leave an alarm under another ID to the client that has raised it.
        let any_member = 0;
        let alarms = machine.alarms().list(any_member, AlarmType::Nospace);
        let members = machine.members();
        let (need, if_it_fits) = match alarms.first().map(|alarm| alarm.member_id) {
            Some(id) if members.get(id).is_none() && !members.is_removed(id) => return Step::Full,
            Some(member) => (Need::LowWater, Step::ClearAlarm { member }),
            None => (need, Step::Fits),
        };

        let index = machine.index();
        let stored = self.quota_bytes.map(|limit| Space {
            limit,
            low_water: low_water(limit),
            live: index.live_bytes(),
            history: index.record_bytes() - index.internal_history_bytes() - index.live_bytes(),
            growth: &index.history_sizes().clients,
            demand: |demand| demand.stored + PUT_OVERHEAD,
        });
        let memory = members.memory_bytes_max().map(|limit| Space {
            limit,
            low_water: memory_low_water(limit),
            live: machine.memory_use().live(),
            history: machine.memory_use().history,
            growth: &index.history_sizes().clients_memory,
            demand: |demand| demand.memory,
        });

        let steps = stored.iter().chain(&memory).map(|space| space.plan(machine, swept, need));
        steps.fold(if_it_fits, Step::max)
    }
}

impl Space<'_> {
    fn plan(&self, machine: &Machine, swept: Revision, need: Need) -> Step {
        let Space { limit, low_water, live, history, growth, demand } = *self;
        let percent = limit / 100;

        // The reserve shrinks with the space that current values leave, so that some history stays.
        let room = limit.saturating_sub(live);
        let reserve = (RESERVE_PERCENT * percent).min(room / 4);
        let (history_max, gain_min) = match need {
            Need::LowWater => (low_water.checked_sub(live + 1), 0),
            Need::Reserve(_) => (Some(room - reserve), GAIN_PERCENT_MIN * percent),
            Need::Write(write) => (room.checked_sub(demand(write)), GAIN_PERCENT_MIN * percent),
        };

        let Some(history_max) = history_max else { return Step::Full };
        if history <= history_max {
            return Step::Fits;
        }
        if swept < machine.compacted() {
            return Step::Wait;
        }
        if history < gain_min {
            return Step::Full;
        }

        let kept = history_max.min(room - 2 * reserve).min(history - gain_min);
        let floor = growth.floor_keeping(kept);
        if floor > machine.revision() {
            return Step::Wait;
        }

        // The record of a deletion is removed only by a compaction after its revision.
        let revision = floor.max(machine.compacted().next());
        match need {
            // Concurrent writes through several members can exceed the limit, and then nothing is spared.
            Need::Reserve(spared) if revision > spared && history <= room => {
                let gain = growth.bytes_after(machine.compacted()).saturating_sub(growth.bytes_after(spared));
                if gain > gain_min { Step::Compact(spared) } else { Step::Full }
            }
            _ if revision <= machine.revision() => Step::Compact(revision),
            _ if needs_later_revision(machine) => Step::PassDeletion,
            _ => Step::Full,
        }
    }
}
