//! The rules of a stored schedule. Time alone never causes a write: what is due follows from the
//! calendar and one mark, up to which all slots are *settled*. A start, a pause, a change of the schedule
//! or a recovery moves that mark, and records the slots that it passes as one gap.

use tenure_proto::job::{Record, RunState};
use tenure_proto::tenure::v1::job_gap::Cause;
use tenure_proto::tenure::v1::job_schedule_record::Retry;
use tenure_proto::tenure::v1::{JobGap, JobManualRun, JobPause, JobSchedule, JobScheduleRecord};

use super::calendar::Calendar;
use super::due::GRACE_S;
use super::period::format_time;
use super::slot::{Runner, SKEW_MIN_S, taken_through};

/// Number of slots at which the count of a gap ends.
const COUNTED_MAX: usize = 1_000;
/// Time within which runners are expected to start a slot. It covers a rollout.
const SERVED_GRACE_S: i64 = 120;
/// The pause before the first retry. It doubles up to the maximum, or a quarter of the slot.
const RETRY_PAUSE_MS: i64 = 10_000;
const RETRY_PAUSE_MAX_MS: i64 = 600_000;

/// The cluster in which a schedule is read.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cluster {
    pub id: u64,
    /// The time of its recovery, or a later one if that is unknown.
    pub recovered_unix_ms: i64,
}

/// A schedule with its progress.
#[derive(Clone, Debug)]
pub struct Agenda {
    pub stored: JobScheduleRecord,
    pub calendar: Calendar,
}

/// A run that can start as soon as the job's lock is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Work {
    slot: i64,
    kind: WorkKind,
    pub(super) due_unix_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WorkKind {
    Scheduled,
    /// The manual run of a named slot.
    Named,
    /// A manual run that takes no slot.
    Extra,
}

impl Work {
    /// Returns whether the work may start. A manual run may at once, whatever the clocks say.
    pub(super) fn is_due(&self, unix_ms: i64) -> bool {
        self.kind != WorkKind::Scheduled || self.due_unix_ms <= unix_ms
    }
}

impl Agenda {
    /// Returns a new schedule, whose first slot is the first after `unix_ms`.
    pub(super) fn new(schedule: JobSchedule, calendar: Calendar, cluster_id: u64, unix_ms: i64) -> Agenda {
        let stored = JobScheduleRecord {
            schedule: Some(schedule),
            declared_unix_ms: unix_ms,
            cluster_id,
            settled: unix_ms / 1_000,
            // A request for a retired job of the same name must not match.
            version: unix_ms,
            ..JobScheduleRecord::default()
        };
        Agenda { stored, calendar }
    }

    /// Returns a stored schedule as it stands after the job's latest `run`, and after any recovery.
    pub fn load(
        stored: JobScheduleRecord,
        calendar: Calendar,
        run: Option<&Record>,
        cluster: Cluster,
    ) -> Agenda {
        let mut agenda = Agenda { stored, calendar };
        if let Some(run) = run {
            let taken = taken_through(run);
            agenda.stored.settled = agenda.stored.settled.max(taken);
            agenda.stored.kept_slot.take_if(|slot| *slot <= taken);
        }
        agenda.stored.retry.take_if(|retry| {
            run.is_none_or(|run| run.token == retry.token && run.state == RunState::Succeeded)
        });

        // Whatever was due in the lost history may have run there.
        if agenda.stored.cluster_id != cluster.id {
            let recovered = cluster.recovered_unix_ms / 1_000;
            agenda.settle(recovered, Cause::Unknown, cluster.recovered_unix_ms);
            let stored = &mut agenda.stored;
            (stored.cluster_id, stored.recovered) = (cluster.id, recovered);
            (stored.retry, stored.manual_run) = (None, None);
            stored.version = cluster.recovered_unix_ms.max(stored.version + 1);
        }
        agenda
    }

    pub fn schedule(&self) -> JobSchedule {
        self.stored.schedule.clone().unwrap_or_default()
    }

    /// Returns the oldest slot that is not settled, which may lie in the future. A paused job has none.
    pub fn next_slot(&self) -> Option<i64> {
        let slot = self.stored.kept_slot.or_else(|| self.calendar.next(self.stored.settled));
        slot.filter(|_| self.stored.pause.is_none())
    }

    /// Returns the oldest slot that has not started although its time has come. A paused job has only the
    /// slot that would be due if it were resumed at `unix_ms`.
    pub(super) fn unstarted_slot(&self, unix_ms: i64) -> Option<i64> {
        match self.stored.pause {
            Some(_) => self.latest_unsettled(unix_ms).filter(|_| self.is_due_from_before_pause(unix_ms)),
            None => self.next_slot().filter(|slot| *slot <= unix_ms / 1_000),
        }
    }

    /// Returns the time from which [`Agenda::next_slot`] has not started in time.
    pub fn late_unix_ms(&self) -> Option<i64> {
        // An outside scheduler may delay its starts at random.
        let grace_s = if self.stored.served { SERVED_GRACE_S } else { GRACE_S };
        Some((self.next_slot()? + grace_s) * 1_000)
    }

    /// Returns the time from which [`Agenda::next_slot`] is missed.
    pub fn overdue_unix_ms(&self) -> Option<i64> {
        let slot = self.next_slot()?;
        let following = self.calendar.next(slot.max(self.stored.settled));
        following.into_iter().chain(self.deadline(slot)).min().map(|unix_s| unix_s.saturating_mul(1_000))
    }

    /// Returns whether a slot far in the future has been used up, which only wrong clocks can cause.
    pub fn is_ahead(&self, unix_ms: i64) -> bool {
        self.stored.settled - unix_ms / 1_000 > SKEW_MIN_S
    }

    /// Returns whether the pause comes from recovered data, after which the job may have been resumed.
    pub fn has_recovered_pause(&self) -> bool {
        self.stored.pause.as_ref().is_some_and(|pause| pause.since_unix_ms / 1_000 < self.stored.recovered)
    }

    /// Returns the time from which a manual run that has not started is late.
    pub fn manual_run_late_unix_ms(&self) -> Option<i64> {
        Some(self.stored.manual_run?.requested_unix_ms + SERVED_GRACE_S * 1_000)
    }

    /// Returns the work that is due at `unix_ms`, or else the retry that will be before the next slot.
    /// A `run` without a result counts as interrupted, because work starts only under the lock.
    pub(super) fn work(&self, run: Option<&Record>, unix_ms: i64) -> Option<Work> {
        if let Some(JobManualRun { requested_unix_ms, slot }) = self.stored.manual_run {
            let kind = if slot.is_some() { WorkKind::Named } else { WorkKind::Extra };
            let slot = slot.unwrap_or(requested_unix_ms / 1_000);
            return Some(Work { slot, kind, due_unix_ms: requested_unix_ms });
        }
        if self.stored.pause.is_some() {
            return None;
        }

        let scheduled = |slot, due_unix_ms| Work { slot, kind: WorkKind::Scheduled, due_unix_ms };
        if let Some(slot) = self.latest_unsettled(unix_ms) {
            return self.is_in_time(slot, unix_ms).then(|| scheduled(slot, slot * 1_000));
        }

        let Retry { slot, attempts, .. } = self.stored.retry?;
        let ended_unix_ms = run.map(|run| run.finished_unix_ms.unwrap_or(run.started_unix_ms))?;
        let slot_ms = self.calendar.next(self.stored.settled).map_or(i64::MAX, |next| (next - slot) * 1_000);
        let pause_ms =
            (RETRY_PAUSE_MS << (attempts - 1).clamp(0, 16)).min(RETRY_PAUSE_MAX_MS).min(slot_ms / 4);
        (attempts <= self.schedule().retries.into())
            .then(|| scheduled(slot, ended_unix_ms.saturating_add(pause_ms)))
    }

    /// Returns the work that `runner` may start at `unix_ms`, as the record of its run.
    pub(super) fn start(&mut self, last: Option<&Record>, runner: &Runner, unix_ms: i64) -> Option<Record> {
        let work = self.work(last, unix_ms).filter(|work| work.is_due(unix_ms))?;
        let is_manual = work.kind != WorkKind::Scheduled;

        let mut run = Record {
            trigger_unix_ms: Some(work.due_unix_ms),
            time_zone: self.calendar.zone().name().map(str::to_owned),
            cron: Some(self.calendar.expression().to_owned()),
            ..runner.record(work.slot, last)
        };
        if is_manual {
            self.stored.manual_run = None;
            let named = if work.kind == WorkKind::Named { work.slot } else { 0 };
            run.greatest_slot = Some(last.map_or(0, taken_through).max(named));
        }
        if work.kind == WorkKind::Extra {
            return Some(run);
        }

        let retried = self.stored.retry.filter(|retry| retry.slot == run.slot).map(|retry| retry.attempts);
        let repeated = last.filter(|last| is_manual && last.slot == run.slot).map(|last| last.attempt);
        run.attempt = retried.or(repeated).unwrap_or(0).saturating_add(1);
        self.take(run.slot, &run);
        if !is_manual && self.schedule().retries > 0 {
            self.stored.retry = Some(Retry { slot: run.slot, attempts: run.attempt, token: run.token });
        }
        Some(run)
    }

    /// Settles `slot`, which `run` starts. Earlier slots that have not started are missed.
    pub(super) fn take(&mut self, slot: i64, run: &Record) {
        self.stored.kept_slot.take_if(|kept| *kept == slot);
        if slot > self.stored.settled {
            self.settle(slot - 1, Cause::Missed, run.started_unix_ms);
            self.stored.settled = slot;
            self.stored.retry = None;
        }
        if let Some(retry) = self.stored.retry.as_mut().filter(|retry| retry.slot == slot) {
            (retry.attempts, retry.token) = (run.attempt, run.token);
        }
    }

    /// Replaces the schedule. The new one adds only slots after `unix_ms`, and a due slot stays.
    pub(super) fn replace(&mut self, schedule: JobSchedule, calendar: Calendar, unix_ms: i64) {
        let old = self.schedule();
        if (&old.cron, &old.time_zone) != (&schedule.cron, &schedule.time_zone) {
            let due = self.settle_missed(unix_ms);
            self.stored.kept_until = due.and_then(|slot| self.deadline(slot));
            self.stored.kept_slot = None;
            match due {
                Some(_) => self.stored.retry = None,
                None => self.settle(unix_ms / 1_000, Cause::Missed, unix_ms),
            }
            self.stored.settled = self.stored.settled.max(unix_ms / 1_000);
            self.stored.kept_slot = due;
        }

        if old != schedule {
            self.stored.declared_unix_ms = unix_ms;
        }
        (self.stored.schedule, self.calendar) = (Some(schedule), calendar);
    }

    /// Pauses the job, or resumes it if `pause` is `None`. A slot that was due before the pause stays
    /// due, unless the pause outlasts it.
    pub(super) fn set_pause(&mut self, pause: Option<JobPause>, unix_ms: i64) {
        match (self.stored.pause.is_some(), pause.is_some()) {
            (false, true) => drop(self.settle_missed(unix_ms)),
            (true, false) if self.is_due_from_before_pause(unix_ms) => {}
            (true, false) => self.settle(unix_ms / 1_000, Cause::Paused, unix_ms),
            (true, true) if self.has_recovered_pause() => {}
            _ => return,
        }
        self.stored.pause = pause;
    }

    fn is_due_from_before_pause(&self, unix_ms: i64) -> bool {
        let since_unix_ms = self.stored.pause.as_ref().map_or(0, |pause| pause.since_unix_ms);
        let latest = self.latest_unsettled(unix_ms);
        latest.is_some_and(|slot| slot <= since_unix_ms / 1_000 && self.is_in_time(slot, unix_ms))
    }

    /// Returns whether `slot` belongs to the pause that has ended last.
    pub(super) fn was_paused_at(&self, slot: i64) -> bool {
        let gap = self.stored.gap.filter(|gap| gap.cause() == Cause::Paused);
        gap.is_some_and(|gap| (gap.first_slot..=gap.last_slot).contains(&slot))
    }

    /// Takes back a mark that a member with a wrong clock has set far ahead of both these clocks. The
    /// record of the latest run still protects the slots that were taken.
    pub(super) fn repair(&mut self, member_unix_ms: i64, runner_unix_ms: i64) {
        if self.is_ahead(member_unix_ms.max(runner_unix_ms)) {
            self.stored.settled = member_unix_ms / 1_000;
        }
    }

    /// Settles the slots that can no longer start at `unix_ms`, and returns the one that can.
    fn settle_missed(&mut self, unix_ms: i64) -> Option<i64> {
        let latest = self.latest_unsettled(unix_ms).filter(|_| self.stored.pause.is_none())?;
        let is_due = self.is_in_time(latest, unix_ms);
        self.settle(latest - i64::from(is_due), Cause::Missed, unix_ms);
        is_due.then_some(latest)
    }

    /// Settles the slots up to and including `through` as one gap. A paused job misses none.
    fn settle(&mut self, through: i64, cause: Cause, unix_ms: i64) {
        let kept = self.stored.kept_slot.take_if(|slot| *slot <= through);
        let later = self.calendar.after(self.stored.settled).take_while(|slot| *slot <= through);
        let slots: Vec<i64> = kept.into_iter().chain(later).take(COUNTED_MAX).collect();
        let last_slot = self.calendar.latest(through).filter(|slot| *slot > self.stored.settled).or(kept);
        self.stored.settled = self.stored.settled.max(through);

        if let (Some(&first_slot), Some(last_slot)) = (slots.first(), last_slot) {
            let cause =
                if self.stored.pause.is_some() && cause == Cause::Missed { Cause::Paused } else { cause };
            let count = slots.len() as i64;
            self.stored.gap = Some(JobGap { cause: cause.into(), first_slot, last_slot, count, unix_ms });
            self.stored.retry = None;
        }
    }

    fn latest_unsettled(&self, unix_ms: i64) -> Option<i64> {
        let latest = self.calendar.latest(unix_ms / 1_000);
        latest.filter(|slot| *slot > self.stored.settled).or(self.stored.kept_slot)
    }

    fn is_in_time(&self, slot: i64, unix_ms: i64) -> bool {
        self.deadline(slot).is_none_or(|deadline| unix_ms / 1_000 < deadline)
    }

    /// Returns the time at which `start_within_s` ends for a slot.
    fn deadline(&self, slot: i64) -> Option<i64> {
        if self.stored.kept_slot == Some(slot) {
            return self.stored.kept_until;
        }
        let within_s = self.stored.schedule.as_ref()?.start_within_s;
        (within_s > 0).then(|| slot.saturating_add(within_s))
    }
}

/// Names the slots of a gap, such as `the slot 2027-02-01T06:00:00Z` or `3 slots from … to …`.
pub fn describe_gap(gap: &JobGap) -> String {
    let [first, last] = [gap.first_slot, gap.last_slot].map(format_time);
    match gap.count {
        1 => format!("the slot {first}"),
        count if count == COUNTED_MAX as i64 => format!("at least {count} slots from {first} to {last}"),
        count => format!("{count} slots from {first} to {last}"),
    }
}
