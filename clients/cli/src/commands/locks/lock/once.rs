//! The options of `tenure lock` for jobs that start at most once per slot.

use std::io::IsTerminal;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use jiff::Timestamp;
use tenure_client::{Client, Lock, Once, Run, RunState, Started};
use tenure_proto::job::{PERIOD_MAX, Record};
use tenure_proto::tenure::v1::check_job_response::Outcome;
use tenure_proto::tenure::v1::{CheckJobRequest, JobTrigger};
use tenure_recipes::Refusal;
use tenure_recipes::job::{JITTER_DIVISOR, Slot, Zone, missed};

use crate::failure::Failure;
use crate::output::{jobs, warn};
use crate::{duration, signals};

/// Time limit for a read that serves only to recognise a mistaken run by hand, or to explain a skip.
const ADVICE_TIMEOUT: Duration = Duration::from_secs(1);
/// The default wait for a cluster that is down, if the slot has no end.
const ENDLESS: Duration = Duration::from_hours(100 * 366 * 24);

#[derive(Args, Default)]
#[command(group = ArgGroup::new("schedule").multiple(true).conflicts_with("shared"))]
pub struct OnceArgs {
    /// Start CMD at most once for each time of this crontab expression, across all hosts; a start
    /// belongs to the latest such time
    #[arg(long, value_name = "EXPRESSION", value_parser = NonEmptyStringValueParser::new(), group = "schedule",
        conflicts_with_all = ["once_per", "slot"])]
    cron: Option<String>,
    /// Start CMD at most once per period across all hosts; periods, such as 1h, 1d or 1w, are
    /// aligned to UTC or --time-zone
    #[arg(long, value_name = "DURATION", value_parser = parse_period, group = "schedule")]
    once_per: Option<Duration>,
    /// Start CMD at most once for this scheduled time: RFC 3339, a date or Unix seconds
    #[arg(long, value_name = "TIME", value_parser = parse_slot, group = "schedule")]
    slot: Option<NamedSlot>,
    /// Time zone of --cron, of the periods and of a date in --slot, such as Europe/London [default: UTC]
    #[arg(long, value_name = "ZONE", value_parser = parse_zone, requires = "schedule", conflicts_with = "shared")]
    time_zone: Option<Zone>,
    /// Report the job as overdue this long after its latest start, or `never`; for schedules with
    /// gaps [default: when a whole period has passed without a run]
    #[arg(long, value_name = "DURATION", value_parser = parse_overdue_after, requires = "schedule", conflicts_with = "shared")]
    overdue_after: Option<Duration>,
    /// Start CMD again if its run in this slot failed or was interrupted
    #[arg(long, requires = "schedule", conflicts_with = "shared")]
    retry: bool,
    /// Run the latest due slot, which must have failed or been missed, with the job's schedule
    #[arg(long, group = "schedule")]
    rerun: bool,
    /// Print nothing if CMD is skipped because it was already started, unless that is surprising
    #[arg(short, long, requires = "schedule", conflicts_with = "shared")]
    quiet: bool,
    /// The start of this process, because connecting may last into the next period.
    #[arg(skip = duration::now_unix_ms())]
    trigger_unix_ms: i64,
}

/// The value of `--slot`, in Unix seconds. A date stands for its midnight in UTC.
#[derive(Clone, Copy)]
pub enum NamedSlot {
    Time(i64),
    Date(i64),
}

/// A job that is ready to start.
pub struct Plan {
    pub job: Once,
    pub slot: i64,
    /// The run before a regular one, if it is known.
    pub previous: Option<Run>,
}

impl OnceArgs {
    pub fn is_job(&self) -> bool {
        self.cron.is_some() || self.slot.is_some() || self.once_per.is_some() || self.rerun
    }

    /// Returns the time for which a scheduled start outlasts an outage by default. Fails if the
    /// expression is invalid.
    pub fn slot_left(&self) -> Result<Option<Duration>, Failure> {
        let end = match self.select_slot() {
            Err(refusal) if self.cron.is_some() => return Err(Failure::usage(refusal.text)),
            Ok(slot) if !self.rerun => slot.end,
            _ => return Ok(None),
        };

        // A named slot may have ended already, and then gets the time of a period.
        let left_ms = end.and_then(|end| u64::try_from(end * 1_000 - self.trigger_unix_ms).ok());
        Ok(Some(left_ms.map(Duration::from_millis).or(self.once_per).unwrap_or(ENDLESS)))
    }

    /// Selects the slot, and prepares the job for it.
    pub async fn plan(&self, lock: &Lock, name: &str) -> Result<Plan, Failure> {
        // An invalid slot is refused when the job is started.
        let slot = self.select_slot().map_or(-1, |slot| slot.start);
        if !self.rerun {
            let previous = tokio::time::timeout(ADVICE_TIMEOUT, lock.last_run()).await;
            let previous = previous.ok().and_then(Result::ok).flatten();
            if let Some(previous) = previous.as_ref().filter(|_| std::io::stdin().is_terminal()) {
                self.check_manual_run(lock, name, slot, previous).await?;
            }
            return Ok(Plan { job: self.prepare(lock.clone(), slot), slot, previous });
        }

        let refusal = |cause: &str| format!("cannot rerun {name}: {cause}; see `tenure show {name}`");
        let run = lock.last_run().await?.ok_or_else(|| Failure::failed(refusal("it has never run")))?;
        if run.state == RunState::Started && !lock.is_interrupted(&run).await? {
            return Err(Failure::not_acquired(refusal("it is still running")));
        }

        if let Some(cron) = &run.cron {
            return self.plan_scheduled_rerun(lock, name, cron, &run);
        }

        // `--slot` can also select a failed run before a missed one.
        let missed = missed(&Record::from(run.clone()), self.trigger_unix_ms);
        let failed = (run.state != RunState::Succeeded).then(|| (run.slot, trigger_of(&run)));
        let is_selected = |(due_slot, _): &(i64, i64)| self.slot.is_none() || *due_slot == slot;
        let Some((slot, trigger_unix_ms)) = missed.into_iter().chain(failed).find(is_selected) else {
            let cause = match (missed, failed) {
                (Some((slot, _)), _) => {
                    format!("--slot differs from the missed slot {}", jobs::format_slot(slot))
                }
                (_, Some((slot, _))) => {
                    format!("--slot differs from the failed slot {}", jobs::format_slot(slot))
                }
                _ if run.period_s > 0 && run.overdue_after_s.is_none() => {
                    "its latest run has succeeded, and no later one is due".to_owned()
                }
                _ => "its latest run has succeeded, and its schedule is unknown; to make up a missed run, \
                      add --slot to the job's usual command"
                    .to_owned(),
            };
            return Err(Failure::failed(refusal(&cause)));
        };

        if slot != run.slot && !self.quiet {
            warn(&format!("making up the missed slot {} of {name}", jobs::format_slot(slot)));
        }
        // With the usual trigger, the next run is expected as before.
        let job = prepare_rerun(lock.clone(), &run, slot).triggered_at(trigger_unix_ms);
        Ok(Plan { job, slot, previous: None })
    }

    /// Prepares the latest slot of the expression under which `run` was started, unless that has succeeded.
    fn plan_scheduled_rerun(&self, lock: &Lock, name: &str, cron: &str, run: &Run) -> Result<Plan, Failure> {
        let time_zone = run.time_zone.clone().unwrap_or_default();
        let trigger = JobTrigger {
            unix_ms: self.trigger_unix_ms,
            cron: cron.to_owned(),
            time_zone: time_zone.clone(),
            retry: true,
            ..JobTrigger::default()
        };
        let slot = Slot::of(&trigger).map_err(|refusal| Failure::failed(refusal.text))?;

        let latest = jobs::format_slot(slot.start);
        let refusal = |cause: String| {
            Failure::failed(format!("cannot rerun {name}: {cause}; see `tenure show {name}`"))
        };
        if self.slot.is_some() && self.select_slot().is_ok_and(|named| named.start != slot.start) {
            return Err(refusal(format!("--slot differs from its latest slot {latest}")));
        }
        if slot.is_done_by(&run.clone().into()) {
            return Err(refusal(format!("its latest slot {latest} has had its run")));
        }

        // A named slot may also be one from before a recovery.
        let job = lock.clone().once_per_cron(cron).time_zone(time_zone).slot(slot.start).retry();
        let limit = run.overdue_after_s.map(|after_s| Duration::from_secs(after_s.unsigned_abs()));
        let job = if let Some(limit) = limit { job.overdue_after(limit) } else { job };
        Ok(Plan { job, slot: slot.start, previous: None })
    }

    fn prepare(&self, lock: Lock, slot: i64) -> Once {
        if self
            .overdue_after
            .zip(self.once_per)
            .is_some_and(|(after, period)| !after.is_zero() && after < period)
        {
            warn("--overdue-after counts from the latest start, so it should be longer than the period");
        }

        let once = match (&self.cron, self.once_per) {
            (Some(cron), _) => lock.once_per_cron(cron),
            (None, Some(period)) if self.slot.is_none() => lock.once_per(period),
            (None, Some(period)) => lock.once_per(period).slot(slot),
            (None, None) => lock.once_for(slot),
        };
        let once = once.triggered_at(self.trigger_unix_ms).time_zone(self.zone_name());
        let once = if let Some(after) = self.overdue_after { once.overdue_after(after) } else { once };
        if self.retry { once.retry() } else { once }
    }

    /// Returns the failed or missed slot that this run was probably meant to make up, if it takes the
    /// new `slot` instead.
    fn meant_slot(&self, slot: i64, previous: &Run, has_failed: bool) -> Option<i64> {
        let period_ms = i64::try_from(self.once_per?.as_millis()).ok()?;
        let missed = missed(&Record::from(previous.clone()), self.trigger_unix_ms);
        let missed = missed.map(|(missed, _)| missed).filter(|missed| *missed < slot);
        let due_slot = missed.or(has_failed.then_some(previous.slot))?;

        let shift_ms = self.trigger_unix_ms.saturating_sub(trigger_of(previous)).rem_euclid(period_ms);
        let is_regular = shift_ms.min(period_ms - shift_ms) < period_ms / JITTER_DIVISOR;

        // --retry repeats only a run of the current slot, so its user probably meant the failed one. A
        // schedule that always passes --retry can silence this with --quiet.
        let is_late_retry = has_failed && self.retry && !self.quiet;
        (due_slot < slot && self.slot.is_none() && (!is_regular || is_late_retry)).then_some(due_slot)
    }

    /// Refuses to take the scheduler's next slot for a person who meant an earlier one.
    async fn check_manual_run(
        &self,
        lock: &Lock,
        name: &str,
        slot: i64,
        previous: &Run,
    ) -> Result<(), Failure> {
        let has_failed = previous.state == RunState::Failed || lock.is_interrupted(previous).await?;
        let Some(meant) = self.meant_slot(slot, previous, has_failed) else { return Ok(()) };
        Err(Failure::failed(format!(
            "this run of {name} would take the new slot {0}, so that a scheduled run in that period would be \
             skipped; add --rerun to make up the slot {1}, or --slot {0} to take the new one",
            jobs::format_slot(slot),
            jobs::format_slot(meant)
        )))
    }

    /// Warns if `run` looks like the manual repetition of a failed or missed run, but has taken a new slot.
    /// Without a terminal, it may as well be a scheduler's run after a reboot.
    pub fn report_new_slot(&self, name: &str, run: &Run, previous: &Run) {
        if let Some(meant) =
            self.meant_slot(run.slot, previous, run.follows_failure).filter(|_| run.attempt <= 1)
        {
            warn(&format!(
                "this run of {name} takes the new slot {}, so a scheduled run in that period will be skipped \
                 unless you delete the key {} first; --rerun would have run the slot {}",
                jobs::format_slot(run.slot),
                Run::key(name),
                jobs::format_slot(meant)
            ));
        }
    }

    /// Prints why `slot` is skipped. `--quiet` hides that, unless the server finds the skip surprising.
    /// Fails for a rerun, which a pause or another run has prevented.
    pub async fn report_skip(
        &self,
        client: &Client,
        name: &str,
        slot: i64,
        run: &Run,
    ) -> Result<(), Failure> {
        let record = run.clone().into();
        let trigger = if self.rerun {
            JobTrigger { slot: Some(slot), ..JobTrigger::default() }
        } else {
            self.trigger()
        };
        let request = CheckJobRequest { name: name.to_owned(), trigger: Some(trigger) };
        let checked = tokio::time::timeout(ADVICE_TIMEOUT, client.admin().check_job(request)).await;
        let checked = checked.ok().and_then(Result::ok).filter(|checked| checked.outcome() == Outcome::Done);
        let (warning, is_paused) =
            checked.map(|checked| (checked.warning, checked.paused)).unwrap_or_default();

        if self.rerun {
            let started = format!("it was started on {} meanwhile", jobs::process(&record));
            let cause = if is_paused { "it is paused" } else { &started };
            return Err(Failure::not_acquired(format!("cannot rerun {name}: {cause}")));
        }
        if self.quiet && (is_paused || warning.is_empty()) {
            return Ok(());
        }
        if !warning.is_empty() {
            warn(&warning);
            return Ok(());
        }

        // The skip stands even if the state of the other run cannot be determined.
        let is_interrupted = client.lock(name).is_interrupted(run).await.unwrap_or(false);
        let started_slot = if run.slot <= slot {
            "it".to_owned()
        } else {
            format!("the later slot {}", jobs::format_slot(run.slot))
        };
        let remedy =
            if run.state == RunState::Failed || is_interrupted { "; --rerun repeats it" } else { "" };
        warn(&format!(
            "skipping slot {} of {name}: {started_slot} was started on {} at {} ({}){remedy}",
            jobs::format_slot(slot),
            jobs::process(&record),
            duration::format_utc(run.started_unix_ms),
            jobs::format_result(&record, is_interrupted)
        ));
        Ok(())
    }

    fn select_slot(&self) -> Result<Slot, Refusal> {
        Slot::of(&self.trigger())
    }

    fn trigger(&self) -> JobTrigger {
        let slot = self.slot.map(|slot| match (slot, &self.time_zone) {
            (NamedSlot::Date(midnight), Some(zone)) => zone.to_unix_s(midnight),
            (NamedSlot::Date(unix_s) | NamedSlot::Time(unix_s), _) => unix_s,
        });
        JobTrigger {
            unix_ms: self.trigger_unix_ms,
            cron: self.cron.clone().unwrap_or_default(),
            period_s: self.once_per.map_or(0, |period| period.as_secs().cast_signed()),
            time_zone: self.zone_name().to_owned(),
            slot,
            ..JobTrigger::default()
        }
    }

    fn zone_name(&self) -> &str {
        self.time_zone.as_ref().and_then(Zone::name).unwrap_or_default()
    }
}

/// Prepares `slot` with the schedule of `run`. The record is read again under the lock, so a slot
/// that has succeeded meanwhile is not repeated.
fn prepare_rerun(lock: Lock, run: &Run, slot: i64) -> Once {
    let seconds = |count: i64| Duration::from_secs(count.unsigned_abs());
    let once = match run.period_s {
        0 => lock.once_for(slot),
        period_s => lock.once_per(seconds(period_s)).slot(slot),
    };

    let once = once.retry().time_zone(run.time_zone.clone().unwrap_or_default());
    if let Some(after_s) = run.overdue_after_s { once.overdue_after(seconds(after_s)) } else { once }
}

fn trigger_of(run: &Run) -> i64 {
    run.trigger_unix_ms.unwrap_or(run.started_unix_ms)
}

/// Records the command's result. A failure to do so is only a warning.
pub async fn record_result(started: &Started, result: &Result<u8, Failure>) {
    let recording = async {
        match result {
            Ok(code) => started.record_exit_code((*code).into()).await,
            Err(failure) => started.record_result(Err(failure.to_string())).await,
        }
    };

    let cause = match signals::clean_up(recording).await {
        Ok(Ok(Ok(()))) => return,
        Ok(Ok(Err(error))) => error.to_string(),
        Ok(Err(signal)) => format!("received {}", signals::name(signal)),
        // The signal handlers could not be installed, so nothing was recorded.
        Err(failure) => failure.to_string(),
    };
    warn(&format!("cannot record the result of {}: {cause}", started.name()));
}

fn parse_period(text: &str) -> Result<Duration, String> {
    let period = duration::parse(text).map_err(
        |_| "expected a number with the unit s, m, h, d or w, such as 1h or 1d, between 1s and 366d; for months, use --cron",
    )?;
    if period.is_zero() || period.subsec_nanos() != 0 || period > PERIOD_MAX {
        return Err("the period must be a whole number of seconds between 1s and 366d".into());
    }
    Ok(period)
}

/// Parses a duration, or `never` as zero.
fn parse_overdue_after(text: &str) -> Result<Duration, &'static str> {
    let after = if text == "never" { Ok(Duration::ZERO) } else { duration::parse(text) };
    after.map_err(|_| "expected `never`, or a number with the unit s, m, h, d or w, such as 3d2h")
}

/// Looks up a time zone. An empty name, as from an unset variable, must not pass for UTC.
pub fn parse_zone(name: &str) -> Result<Zone, String> {
    if name.is_empty() {
        return Err("expected an IANA name such as Europe/London".into());
    }
    Zone::named(name).map_err(|refusal| refusal.text)
}

/// Parses RFC 3339, a date or Unix seconds. A time without an offset is refused, because hosts in
/// different time zones would disagree about it.
pub fn parse_slot(text: &str) -> Result<NamedSlot, &'static str> {
    let time = match text.parse() {
        Ok(unix_s) => Timestamp::from_second(unix_s).ok(),
        Err(_) => text.parse().ok(),
    };
    let midnight = format!("{text}T00:00:00Z").parse().ok();

    let unix_s = time.or(midnight).map(Timestamp::as_second).filter(|unix_s| *unix_s > 0).ok_or(
        "expected a time between 1970 and 9999, such as 2026-03-01T02:00:00+01:00, 2026-03-01 or 1772326800",
    )?;
    Ok(if time.is_some() { NamedSlot::Time(unix_s) } else { NamedSlot::Date(unix_s) })
}
