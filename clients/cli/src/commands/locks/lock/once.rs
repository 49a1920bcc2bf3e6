//! The options of `tenure lock` for jobs that start at most once per period.

use std::time::Duration;

use clap::{ArgGroup, Args};
use tenure_client::{Lock, Once, Run, Started, slot_at};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::failure::Failure;
use crate::output::{jobs, warn};
use crate::{duration, signals};

const DAY_S: u64 = 86_400;
const PERIOD_MAX: Duration = Duration::from_secs(366 * DAY_S);

#[derive(Args, Default)]
#[command(group = ArgGroup::new("schedule").multiple(true).conflicts_with("shared"))]
pub struct OnceArgs {
    /// Start CMD at most once per period across all hosts; periods, such as 1h, 1d or 1w, are
    /// aligned to UTC
    #[arg(long, value_name = "DURATION", value_parser = parse_period, group = "schedule")]
    once_per: Option<Duration>,
    /// Start CMD at most once for this scheduled time: RFC 3339, a date (UTC) or Unix seconds
    #[arg(long, value_name = "TIME", value_parser = parse_slot, group = "schedule")]
    slot: Option<i64>,
    /// Start CMD again if its run in this period failed or was interrupted
    #[arg(long, requires = "schedule")]
    retry: bool,
    /// Print nothing if CMD is skipped because it was already started
    #[arg(short, long, requires = "schedule")]
    quiet: bool,
}

impl OnceArgs {
    /// Returns the slot to run now, or `None` for a plain lock.
    pub fn current_slot(&self) -> Option<i64> {
        self.slot.or_else(|| Some(slot_at(duration::now_unix_ms() / 1_000, self.once_per?)))
    }

    /// Prepares the job for `slot`. Without `wait`, it waits for the lock until the slot ends.
    pub fn prepare(&self, lock: Lock, slot: i64, wait: Option<Duration>) -> Once {
        let once = match self.once_per {
            Some(period) => lock.once_per(period).slot(slot),
            None => lock.once_for(slot),
        };
        let once = if self.retry { once.retry() } else { once };
        if let Some(wait) = wait { once.wait(wait) } else { once }
    }

    /// Prints why `slot` is skipped, unless `--quiet` is set.
    pub async fn report_skip(&self, lock: &Lock, name: &str, slot: i64, run: &Run) {
        if self.quiet {
            return;
        }

        // The skip stands even if the state of the other run cannot be determined.
        let is_interrupted = lock.is_interrupted(run).await.unwrap_or(false);
        let started_slot = if run.slot == slot {
            "it".to_owned()
        } else {
            format!("the later slot {}", jobs::format_slot(run.slot))
        };
        warn(&format!(
            "skipping slot {} of {name}: {started_slot} was started on {} at {} ({})",
            jobs::format_slot(slot),
            jobs::process(run),
            duration::format_utc(run.started_unix_ms),
            jobs::format_result(run, is_interrupted)
        ));
    }
}

/// Records the command's result. A failure to do so is only a warning.
pub async fn record_result(started: &Started, result: &Result<u8, Failure>) {
    let recording = async {
        match result {
            Ok(code) => started.record_exit_code((*code).into()).await,
            Err(failure) => started.record_result(Err(failure.to_string())).await,
        }
    };

    let cause = match signals::unless_signalled(recording).await {
        Ok(Ok(Ok(()))) => return,
        Ok(Ok(Err(error))) => error.to_string(),
        Ok(Err(signal)) => format!("received {}", signals::name(signal)),
        // The signal handlers could not be installed, so nothing was recorded.
        Err(failure) => failure.to_string(),
    };
    warn(&format!("cannot record the result of {}: {cause}", started.name()));
}

/// Parses a duration that may start with weeks and days, such as `1w`, `1d12h` or `90m`.
fn parse_period(text: &str) -> Result<Duration, String> {
    let syntax_error =
        || "expected a number with the unit s, m, h, d or w, such as 1h or 1d; for months, use --slot";

    let mut period = Duration::ZERO;
    let mut rest = text;
    for (unit, unit_s) in [('w', 7 * DAY_S), ('d', DAY_S)] {
        if let Some((count, tail)) = rest.split_once(unit) {
            let count: u32 = count.parse().map_err(|_| syntax_error())?;
            period += Duration::from_secs(u64::from(count) * unit_s);
            rest = tail;
        }
    }

    // Without weeks or days, a number without a unit is allowed and means seconds.
    let is_plain_duration = rest == text;
    if is_plain_duration {
        period = duration::parse(text).map_err(|_| syntax_error())?;
    } else if !rest.is_empty() {
        period += tenure_units::parse_duration(rest).map_err(|_| syntax_error())?;
    }

    if period.is_zero() || period.subsec_nanos() != 0 || period > PERIOD_MAX {
        return Err("the period must be a whole number of seconds between 1s and 366d".into());
    }
    Ok(period)
}

/// Parses RFC 3339, a date or Unix seconds, and returns Unix seconds. A time without an offset is
/// refused, because hosts in different time zones would disagree about it.
fn parse_slot(text: &str) -> Result<i64, String> {
    let time = match text.parse() {
        Ok(unix_s) => OffsetDateTime::from_unix_timestamp(unix_s).ok(),
        Err(_) => OffsetDateTime::parse(text, &Rfc3339)
            .or_else(|_| OffsetDateTime::parse(&format!("{text}T00:00:00Z"), &Rfc3339))
            .ok(),
    };

    time.map(OffsetDateTime::unix_timestamp).filter(|unix_s| *unix_s > 0).ok_or_else(|| {
        "expected a time between 1970 and 9999, such as 2026-03-01T02:00:00+01:00, 2026-03-01 or 1772326800"
            .into()
    })
}
