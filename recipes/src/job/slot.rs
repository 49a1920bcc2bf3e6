//! Slots: the times that identify the runs of a job, and the rules that decide whether one is due.
//! The recorded slot never decreases, whatever the callers' versions, periods and time zones.
//!
//! Some schedulers fire just before the minute, so a trigger that is slightly early belongs to the
//! coming period. A slot in the far future is refused, because it would block all runs until then.

use tenure_proto::tenure::v1::JobTrigger;

use tenure_proto::job::{Record, RunState, check_slot};

use super::calendar::Calendar;
use super::due::{GRACE_S, has_displaced_usual_run, is_unwatched, missed_between};
use super::period::{Zone, format_time};
use crate::numbers::{HasToken, Token};
use crate::planted::{self, Bug};
use crate::refusal::{Reason, Refusal};

/// Bounds of the time by which a trigger may precede its slot, which is a quarter of the period.
/// The upper one keeps a schedule at any multiple of 5 s more than 2 s away from a change of slot.
const EARLY_MIN_MS: i64 = 500;
pub(super) const EARLY_MAX_MS: i64 = 2_500;
/// Difference between two clocks that is no mistake, unless the period is longer.
pub(super) const SKEW_MIN_S: i64 = 300;
/// Time by which a named slot may end before the recorded one, as that of a replayed task does.
const NAMED_LAG_MAX_S: i64 = 3_650 * 86_400;
/// A smaller slot, of up to eight digits, is more likely part of a date than a time before 1974.
const PLAUSIBLE_SLOT_MIN: i64 = 100_000_000;

/// The slot that one trigger selects.
#[derive(Clone, Debug)]
pub struct Slot {
    /// Unix seconds.
    pub start: i64,
    /// Unix seconds; `None` without a period or an expression.
    pub end: Option<i64>,
    /// The caller chose the slot, so it does not follow from the trigger's time.
    pub(super) is_named: bool,
    trigger_unix_ms: i64,
    period_s: i64,
    pub(super) calendar: Option<Calendar>,
    time_zone: Option<&'static str>,
    retry: bool,
    overdue_after_s: Option<i64>,
}

/// The holder of a job's lock, at the moment when it wants to start.
pub struct Runner {
    pub host: String,
    pub pid: i64,
    pub token: Token,
    pub unix_ms: i64,
}

/// A holder's next step for its slot.
#[derive(Debug)]
pub enum Claim {
    /// Write this record, and then run the job.
    Due(Record),
    /// Run the job: this is the holder's own write, whose response was lost.
    Recorded(Record),
    /// Skip the slot because of this run.
    Done(Record),
}

impl Slot {
    /// Validates a trigger and returns its slot.
    pub fn of(trigger: &JobTrigger) -> Result<Slot, Refusal> {
        let invalid = |text: String| Refusal::new(Reason::Invalid, text);
        let &JobTrigger { unix_ms, period_s, slot, retry, overdue_after_s, .. } = trigger;
        for (field, value) in
            [("unix_ms", unix_ms), ("period_s", period_s), ("overdue_after_s", overdue_after_s.unwrap_or(0))]
        {
            if value < 0 {
                return Err(invalid(format!("the trigger's {field} must not be negative, got {value}")));
            }
        }

        let zone = Zone::named(&trigger.time_zone)?;
        let cron = Some(trigger.cron.as_str()).filter(|cron| !cron.is_empty());
        let calendar = cron.map(|cron| Calendar::parse(cron, &trigger.time_zone)).transpose()?;
        let (start, end) = match (slot, &calendar) {
            (_, Some(_)) if period_s > 0 => {
                return Err(invalid("the trigger has both cron and period_s; set only one".into()));
            }
            (Some(start), _) => (start, (period_s > 0).then(|| start.saturating_add(period_s))),
            (None, Some(calendar)) if unix_ms > 0 => {
                let start = triggered_slot(calendar, unix_ms).unwrap_or(i64::MAX);
                (start, calendar.next(start))
            }
            (None, None) if period_s > 0 && unix_ms > 0 => {
                let (start, end) =
                    zone.period_at(unix_ms.saturating_add(early_ms(period_s)) / 1_000, period_s);
                (start, Some(end))
            }
            (None, _) => {
                return Err(invalid("the trigger needs a slot, or unix_ms with cron or period_s".into()));
            }
        };
        check_slot(start).map_err(invalid)?;

        Ok(Slot {
            start,
            end,
            calendar,
            is_named: slot.is_some(),
            trigger_unix_ms: unix_ms,
            period_s,
            time_zone: zone.name(),
            retry,
            overdue_after_s,
        })
    }

    /// Returns whether `run` rules out a start. Call [`Slot::check_skip`] before skipping.
    pub fn is_done_by(&self, run: &Record) -> bool {
        let is_attempted = self.is_attempted_by(run);
        let may_repeat = is_attempted && self.retry && run.state != RunState::Succeeded;
        run.taken_slot() > self.start || ((is_attempted || run.taken_slot() == self.start) && !may_repeat)
    }

    /// Returns whether `run` belongs to this slot, even if its host rounded to an earlier one.
    pub fn is_attempted_by(&self, run: &Record) -> bool {
        if run.greatest_slot.is_some() {
            return (run.slot, run.taken_slot()) == (self.start, self.start);
        }
        if self.calendar.is_some() {
            return (run.slot..=taken_through(run)).contains(&self.start);
        }

        let lag_s = self.start.saturating_sub(run.slot);
        let is_previous =
            run.period_s == self.period_s && (1..self.period_s.saturating_mul(2)).contains(&lag_s);
        if self.is_named || !is_previous {
            return lag_s == 0;
        }

        let early_ms = early_ms(self.period_s);
        let offset_ms = run.usual_unix_ms().saturating_sub(self.start * 1_000);
        // Hosts can have different versions of a zone's rules.
        let has_other_rules = self.time_zone.is_some() && lag_s < self.period_s / 2;
        (has_other_rules || run.time_zone.as_deref() != self.time_zone) && offset_ms >= -early_ms
    }

    /// Returns `run` with what its record must keep of this trigger's skip, or `None` if that is nothing.
    /// A skip long after the run is kept once per slot, but one at the job's usual time replaces another.
    pub fn after_skip(&self, run: &Record) -> Option<Record> {
        let is_same_slot = (run.slot, run.period_s) == (self.start, self.period_s);
        if !is_same_slot || self.calendar.is_some() || run.cron.is_some() || !self.is_done_by(run) {
            return None;
        }

        let mut noted = Record { skipped_unix_ms: Some(self.trigger_unix_ms), ..run.clone() };
        let is_late = self.trigger_unix_ms.saturating_sub(run.triggered_unix_ms()) > GRACE_S * 1_000;
        let is_new = run.skipped_unix_ms.is_none()
            || (has_displaced_usual_run(&noted) && !has_displaced_usual_run(run));
        if !(is_late && is_new) {
            noted.skipped_unix_ms = run.skipped_unix_ms;
        }

        // A monthly job would otherwise stay unwatched until its next run.
        if is_unwatched(run) {
            noted.overdue_after_s = self.overdue_after_s;
        }
        (noted != *run).then_some(noted)
    }

    /// Examines a skip because of `run`. Fails if one of the two slots is evidently a mistake, and
    /// returns a warning if `run` had another schedule, or if the slot of an expression is old.
    pub fn check_skip(&self, name: &str, run: &Record) -> Result<Option<String>, Refusal> {
        let key = Record::key(name);
        let slot = format_time(self.start);

        let limit_s = if self.is_named { NAMED_LAG_MAX_S } else { self.skew_max_s() };
        let is_far_behind = run.taken_slot().saturating_sub(self.end.unwrap_or(self.start)) > limit_s;
        if is_far_behind || self.start < run.taken_slot().min(PLAUSIBLE_SLOT_MIN) {
            let suspect = if self.is_named { "the slot (a number means Unix seconds)" } else { "this clock" };
            let text = format!(
                "slot {slot} is implausible after the recorded slot {}; check {suspect}, or delete \
                 the key {key} if the record is wrong",
                format_time(run.taken_slot())
            );
            return Err(Refusal::new(Reason::SlotInPast, text));
        }

        if let (Some(calendar), Some(next)) = (&self.calendar, self.end) {
            let is_old = self.trigger_unix_ms / 1_000 - self.start > GRACE_S;
            let [slot, next] = [self.start, next].map(|time| calendar.zone().format(time));
            let state = match run.state {
                RunState::Failed if self.is_attempted_by(run) => "its run has failed, and --rerun repeats it",
                RunState::Started => "it has been started",
                _ => "it has had its run",
            };
            let text = format!("skipping slot {slot} of {name}: {state}; the next slot is {next}");
            return Ok(is_old.then_some(text));
        }

        let is_shifted = run.time_zone.as_deref() != self.time_zone && run.slot != self.start;
        let has_changed =
            !self.is_named && run.cron.is_none() && (run.period_s != self.period_s || is_shifted);
        Ok(has_changed.then(|| {
            format!(
                "skipping slot {slot} of {name}: it already had a run with another period or time zone; to run \
                 it anyway, delete the key {key}"
            )
        }))
    }

    /// Fails if the slot is so far ahead of the server's clock that its record would block later
    /// runs, or follows from a time that is evidently not in milliseconds.
    pub fn check_clock(&self, server_unix_ms: i64) -> Result<(), Refusal> {
        let server_s = server_unix_ms / 1_000;
        let trigger_s = self.trigger_unix_ms / 1_000;
        if !self.is_named && trigger_s < PLAUSIBLE_SLOT_MIN && PLAUSIBLE_SLOT_MIN <= server_s {
            let time = format_time(trigger_s);
            let text =
                format!("the trigger's time is {time}; check the clock, and that unix_ms is in milliseconds");
            return Err(Refusal::new(Reason::SlotInPast, text));
        }

        let limit_s = self.skew_max_s();
        if self.start.saturating_sub(server_s) <= limit_s {
            return Ok(());
        }

        let advice = match self.period_s {
            0 => "check the slot and the clocks, or set the job's period to raise the limit",
            _ => "check the clocks of this machine and the server",
        };
        let text = format!(
            "slot {} is more than {limit_s}s ahead of the server's clock ({}) and would block later runs; \
             {advice}",
            format_time(self.start),
            format_time(server_s)
        );
        Err(Refusal::new(Reason::SlotInFuture, text))
    }

    /// Decides about the slot, given the record that `runner` has read under the lock.
    pub fn claim(&self, last: Option<Record>, runner: &Runner) -> Claim {
        match last {
            // A grant makes one attempt, so a late copy of its request cannot undo its result.
            Some(run) if (run.token(), run.slot) == (runner.token, self.start) => match run.state {
                RunState::Started => Claim::Recorded(run),
                RunState::Succeeded | RunState::Failed => Claim::Done(run),
            },
            Some(run) if run.slot == self.start && planted::is(Bug::UncheckedSlot) => {
                Claim::Due(self.record_after(Some(&run), runner))
            }
            Some(run) if self.is_done_by(&run) => Claim::Done(run),
            last => Claim::Due(self.record_after(last.as_ref(), runner)),
        }
    }

    fn record_after(&self, last: Option<&Record>, runner: &Runner) -> Record {
        debug_assert!(
            last.is_none_or(|run| run.taken_slot() <= self.start),
            "the recorded slot never decreases"
        );
        let repeated = last.filter(|run| self.is_attempted_by(run));
        let mut run = Record {
            period_s: self.period_s,
            attempt: repeated.map_or(0, |run| run.attempt.max(1)).saturating_add(1),
            trigger_unix_ms: Some(if self.trigger_unix_ms > 0 {
                self.trigger_unix_ms
            } else {
                runner.unix_ms
            }),
            time_zone: self.time_zone.map(str::to_owned),
            overdue_after_s: self.overdue_after_s,
            cron: self.calendar.as_ref().map(|calendar| calendar.expression().to_owned()),
            ..runner.record(self.start, last)
        };

        if let Some(last) = last.filter(|last| self.period_s > 0 && last.period_s == self.period_s) {
            run.previous_trigger_unix_ms =
                if repeated.is_some() { last.previous_trigger_unix_ms } else { last.trigger_unix_ms };
            run.missed = missed_between(last, &run).filter(|_| !self.is_named);
        }
        run
    }

    fn skew_max_s(&self) -> i64 {
        self.period_s.max(SKEW_MIN_S)
    }
}

impl Runner {
    /// Returns the record of a first attempt at `slot` that starts now, without the job's settings.
    pub(super) fn record(&self, slot: i64, last: Option<&Record>) -> Record {
        Record {
            slot,
            host: self.host.clone(),
            pid: self.pid,
            token: self.token.0,
            attempt: 1,
            started_unix_ms: self.unix_ms,
            last_success_unix_ms: last.and_then(|run| run.last_success_unix_ms),
            follows_failure: last.is_some_and(|run| run.state != RunState::Succeeded),
            ..Record::default()
        }
    }
}

/// Returns the time up to which `run` and its predecessors have taken the slots of a schedule. A run
/// with a period or a bare slot takes those up to its trigger, so that a job can move host by host.
pub(super) fn taken_through(run: &Record) -> i64 {
    if run.cron.is_some() {
        return run.taken_slot();
    }
    let trigger_ms = run.triggered_unix_ms().min(run.started_unix_ms.saturating_add(SKEW_MIN_S * 1_000));
    run.slot.max(trigger_ms.saturating_add(EARLY_MAX_MS) / 1_000)
}

/// Returns the latest scheduled time at `unix_ms`, or the next one if the trigger is only slightly early.
fn triggered_slot(calendar: &Calendar, unix_ms: i64) -> Option<i64> {
    let latest = calendar.latest(unix_ms / 1_000)?;
    let is_early = |next: &i64| next * 1_000 - unix_ms <= early_ms(next - latest);
    calendar.next(latest).filter(is_early).or(Some(latest))
}

fn early_ms(period_s: i64) -> i64 {
    period_s.saturating_mul(1_000 / 4).clamp(EARLY_MIN_MS, EARLY_MAX_MS)
}
