//! The record of a job's latest run: its key, its JSON format, and what it says about the job.

use serde::{Deserialize, Serialize};

use super::period::{HOUR_S, Zone};
use crate::refusal::{Reason, Refusal};

/// Maximum length of [`Record::error`].
const ERROR_BYTES_MAX: usize = 256;
/// Time by which a trigger may follow its usual time.
pub(super) const GRACE_S: i64 = 1_800;
/// A regular trigger varies by less than the period divided by this. For a day, that covers
/// daylight saving time.
pub const JITTER_DIVISOR: i64 = 20;

/// The latest run of a job. docs/guides/scheduled-jobs.md describes the fields. Version 0.2.0 neither
/// writes nor preserves those after `error`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub slot: i64,
    #[serde(default)]
    pub period_s: i64,
    #[serde(default)]
    pub host: String,
    #[serde(default)]
    pub pid: i64,
    #[serde(default)]
    pub token: i64,
    #[serde(default = "first_attempt")]
    pub attempt: i64,
    #[serde(default)]
    pub started_unix_ms: i64,
    pub state: RunState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finished_unix_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trigger_unix_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overdue_after_s: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_success_unix_ms: Option<i64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_failure: bool,
}

fn first_attempt() -> i64 {
    1
}

/// The recorded state of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    /// The job is running if its token still holds the lock. Otherwise it was interrupted.
    Started,
    Succeeded,
    Failed,
}

impl Record {
    /// Returns the key that records the latest run under the lock `name`.
    pub fn key(name: &str) -> String {
        format!("once/{name}")
    }

    /// Decodes the value of the key of the lock `name`. Unknown fields are ignored.
    pub fn decode(name: &str, value: &[u8]) -> Result<Record, Refusal> {
        let invalid = |cause: String| {
            let key = Record::key(name);
            let text = format!("cannot decode the value of {key}: {cause}; deleting the key resets the job");
            Refusal::new(Reason::InvalidRun, text)
        };

        let record: Record = serde_json::from_slice(value).map_err(|error| invalid(error.to_string()))?;
        check_slot(record.slot).map_err(invalid)?;
        Ok(record.with_own_success())
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a record consists of numbers and strings")
    }

    /// Returns the record with a result: a failure if there is an error or a non-zero exit code.
    pub fn finished(self, unix_ms: i64, exit_code: Option<i64>, error: Option<&str>) -> Record {
        let has_failed = error.is_some() || exit_code.is_some_and(|code| code != 0);
        let state = if has_failed { RunState::Failed } else { RunState::Succeeded };
        let error = error.map(|text| text[..text.floor_char_boundary(ERROR_BYTES_MAX)].to_owned());
        Record { state, finished_unix_ms: Some(unix_ms), exit_code, error, ..self }.with_own_success()
    }

    /// Returns whether the latest run that has ended did not succeed. A new start does not change
    /// that, so an alert lasts until the next success.
    pub fn is_failing(&self, is_interrupted: bool) -> bool {
        match self.state {
            RunState::Started => is_interrupted || self.follows_failure,
            RunState::Succeeded => false,
            RunState::Failed => true,
        }
    }

    pub fn is_overdue(&self, now_unix_ms: i64) -> bool {
        self.overdue_unix_ms().is_some_and(|overdue| now_unix_ms >= overdue)
    }

    /// Returns the time from which the job is overdue unless it starts again, or `None` for never.
    pub fn overdue_unix_ms(&self) -> Option<i64> {
        if let Some(after_s) = self.overdue_after_s {
            return (after_s > 0).then(|| self.started_unix_ms.saturating_add(after_s.saturating_mul(1_000)));
        }
        if self.period_s <= 0 {
            return None;
        }

        // A job that names its slots may always start in the following period: "yesterday".
        // A rerun starts late too, but keeps its trigger.
        let trigger_s = self.trigger_unix_ms.unwrap_or(self.started_unix_ms) / 1_000;
        let is_trailing = trigger_s.saturating_sub(self.slot) / self.period_s == 1;
        let periods_s = self.period_s.saturating_mul(if is_trailing { 3 } else { 2 });
        // A local day can have 25 hours.
        let margin_s = if self.time_zone.is_some() && self.period_s > HOUR_S { HOUR_S } else { 0 };
        Some(self.slot.saturating_add(periods_s).saturating_add(margin_s).saturating_mul(1_000))
    }

    /// Returns the time from which the next start is late, if the triggers are regular. Returns
    /// `None` for a job without a period, or with a limit of its own.
    pub fn late_unix_ms(&self) -> Option<i64> {
        if self.period_s <= 0 || self.overdue_after_s.is_some() {
            return None;
        }

        let zone = Zone::named(self.time_zone.as_deref().unwrap_or("")).ok()?;
        let trigger_s = self.trigger_unix_ms.unwrap_or(self.started_unix_ms) / 1_000;
        Some(zone.one_period_after(trigger_s, self.period_s).saturating_add(GRACE_S).saturating_mul(1_000))
    }

    /// Returns the slot and the trigger of the latest run that was due after this one and has not
    /// started. Returns `None` too if the job's schedule is not regular.
    pub fn missed(&self, now_unix_ms: i64) -> Option<(i64, i64)> {
        if self.period_s <= 0 || self.overdue_after_s.is_some() {
            return None;
        }
        let zone = Zone::named(self.time_zone.as_deref().unwrap_or("")).ok()?;
        let trigger_s = self.trigger_unix_ms.unwrap_or(self.started_unix_ms) / 1_000;

        // The scheduler may be about to start the run. A change of the local clock can add a period.
        let due_s = now_unix_ms / 1_000 - GRACE_S.min(self.period_s / JITTER_DIVISOR);
        let periods = due_s.checked_sub(trigger_s)? / self.period_s + 1;
        let later = |unix_s: i64, periods: i64| match self.period_s {
            ..=HOUR_S => unix_s.saturating_add(periods.saturating_mul(self.period_s)),
            _ => zone.one_period_after(unix_s, periods.saturating_mul(self.period_s)),
        };
        let periods = (1..=periods).rev().find(|periods| later(trigger_s, *periods) <= due_s)?;

        // The slot keeps its distance from the trigger, which matters if the job names its slots.
        Some((later(self.slot, periods), later(trigger_s, periods).saturating_mul(1_000)))
    }

    fn with_own_success(mut self) -> Record {
        if self.state == RunState::Succeeded {
            self.last_success_unix_ms = self.finished_unix_ms;
        }
        self
    }
}

/// Checks that a slot is one that the libraries of all languages can represent.
pub(super) fn check_slot(slot: i64) -> Result<(), String> {
    const END_OF_YEAR_9999: i64 = 253_402_300_799;

    if (0..=END_OF_YEAR_9999).contains(&slot) {
        return Ok(());
    }
    Err(format!("the slot must be in the years 1970 to 9999, got {slot} in Unix seconds"))
}
