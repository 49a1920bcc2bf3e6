//! Checks the progress of applications after the faults, in three stages:
//!
//! 1. All applications run, and nothing is broken but what their last jobs leave behind.
//! 2. Right after the restart of an instance, some of them die for good, and sometimes a member
//!    does too.
//! 3. The others shut down in order.

use super::{Load, RECOVERY_TIMEOUT_MS, Violation, World};
use crate::applications::Applications;
use crate::invariants::recipes::progress::{Progress, Situation, Unmet};
use crate::journal::Moment;
use crate::member::{CrashKind, Member};

/// Time within which the invariants of progress must hold after the last fault. It covers a TTL of
/// 3 s, a lock delay, a settling period, the protection and removal of instances, and the work of all
/// waiters.
const PROGRESS_TIMEOUT_MS: u64 = 15_000;
/// An instance that is this much younger than another may replace it in advance, for as long.
const HANDOVER_MS: u64 = 30_000;
const CHECK_INTERVAL_MS: u64 = 100;
const INSPECTION_INTERVAL_MS: u64 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    AllRun,
    SomeDied,
    AllEnded,
    /// The event histories are being read.
    Reading,
}

impl World {
    /// Runs the three stages, and reads the event histories for the final checks.
    pub(super) fn check_applications(&mut self) -> Result<(), Violation> {
        let mut progress = Progress::default();
        self.settle(Stage::AllRun, &mut progress)?;

        // After long faults, the instances that have joined late must not pass for early replacements.
        if progress.latest_join_ms + INSPECTION_INTERVAL_MS > HANDOVER_MS {
            (0..HANDOVER_MS).try_for_each(|_| self.tick(Load::Off))?;
        }
        self.applications().restart_instance();
        self.run_until("restart an instance", PROGRESS_TIMEOUT_MS, Load::Off, |world| {
            let is_done = world.applications.as_ref().is_some_and(Applications::has_restarted_instance);
            is_done.then_some(()).ok_or_else(|| "it has not returned".to_owned())
        })?;

        let victims = self.applications().kill_some();
        self.trace(&format!("applications {victims:?} die"));
        let member = self.rng.below(2 * self.members.len() as u64) as usize;
        let is_lost = self.members.len() >= 3 && member < self.members.len();
        if is_lost {
            self.trace(&format!("member {} dies", member + 1));
            self.members[member].crash(CrashKind::PowerCut { seed: self.rng.next_u64() });
        }
        self.settle(Stage::SomeDied, &mut progress)?;

        self.trace("the other applications shut down");
        self.applications().shut_down();
        if is_lost {
            self.start_member(member);
            self.run_until("recover", RECOVERY_TIMEOUT_MS, Load::Off, World::check_members_serve)?;
        }
        self.settle(Stage::AllEnded, &mut progress)?;
        self.settle(Stage::Reading, &mut progress)
    }

    /// Advances the simulation until the invariants of a stage hold.
    fn settle(&mut self, stage: Stage, progress: &mut Progress) -> Result<(), Violation> {
        let since = self.journal.moment();
        let mut next_inspection_ms = 0;

        loop {
            let unmet = match self.check_stage(stage, progress, since, &mut next_inspection_ms) {
                Ok(()) => break,
                Err(unmet) => unmet,
            };
            if self.now_ms >= since.ms + PROGRESS_TIMEOUT_MS {
                return Err(self.violation(unmet.0, unmet.1));
            }
            for _ in 0..CHECK_INTERVAL_MS {
                self.tick(Load::Off)?;
            }
        }

        self.slowest_progress_ms = self.slowest_progress_ms.max(self.now_ms - since.ms);
        Ok(())
    }

    fn check_stage(
        &mut self,
        stage: Stage,
        progress: &mut Progress,
        since: Moment,
        next_inspection_ms: &mut u64,
    ) -> Result<(), Unmet> {
        let now_ms = self.now_ms;
        let members: Vec<bool> = self.members.iter().map(Member::serving).collect();
        let applications = self.applications.as_mut().expect("only runs with applications get here");
        if stage == Stage::AllRun && !applications.restart_all(now_ms) {
            return Err(("a shutdown ends", "an application is still shutting down".to_owned()));
        }

        let record = applications.record();
        progress
            .check_grants(&self.history, &Situation { now_ms, record: &record, members: &members, since })?;
        drop(record);

        // An inspection is expensive, so it waits for the other invariants.
        if stage != Stage::AllEnded && now_ms >= *next_inspection_ms {
            *next_inspection_ms = now_ms + INSPECTION_INTERVAL_MS;
            for member in (0..members.len()).filter(|member| members[*member]) {
                applications.inspect(member, stage == Stage::Reading);
            }
        }

        let record = applications.record();
        match stage {
            Stage::AllRun | Stage::SomeDied => {
                progress.check_views(&Situation { now_ms, record: &record, members: &members, since })
            }
            Stage::AllEnded if record.live.len() > 1 => {
                Err(("a shutdown ends", format!("{:?} still run, including the operator", record.live)))
            }
            Stage::AllEnded => {
                progress.check_remains(&record).map_err(|reason| ("nothing of a dead client remains", reason))
            }
            Stage::Reading => {
                let read =
                    record.inspections.values().filter(|inspection| inspection.history.is_some()).count();
                let unmet =
                    || ("the cluster is available", format!("only {read} members sent their history"));
                (read == members.len()).then_some(()).ok_or_else(unmet)
            }
        }
    }

    fn applications(&mut self) -> &mut Applications {
        self.applications.as_mut().expect("only runs with applications get here")
    }
}
