//! The record of a job's latest run: its key and its JSON format. The server writes it, and clients
//! may read it as an ordinary key.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::tenure::v1::JobGap;
use crate::tenure::v1::job_gap::Cause;

/// The longest period of a job. A longer one is probably given in milliseconds.
pub const PERIOD_MAX: Duration = Duration::from_hours(366 * 24);
/// Maximum length of [`Record::error`].
const ERROR_BYTES_MAX: usize = 256;

/// The latest run of a job. docs/guides/scheduled-jobs.md describes the fields. Version 0.2.0 neither
/// writes nor preserves those after `error`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// Set for a manual run, whose `slot` may be any: the greatest slot that has been taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub greatest_slot: Option<i64>,
    /// The periods without a run before this one, if the job has no schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed: Option<Missed>,
    /// The trigger of the run in the previous slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_trigger_unix_ms: Option<i64>,
    /// A trigger that was skipped long after this run had taken its slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skipped_unix_ms: Option<i64>,
}

/// Consecutive slots without a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missed {
    pub first_slot: i64,
    pub last_slot: i64,
    pub count: i64,
}

fn first_attempt() -> i64 {
    1
}

/// The recorded state of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    /// The job is running if its token still holds the lock. Otherwise it was interrupted.
    #[default]
    Started,
    Succeeded,
    Failed,
}

/// The error message for a job's key that holds something other than a [`Record`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidRecord(pub String);

impl Record {
    /// Returns the key that records the latest run under the lock `name`.
    pub fn key(name: &str) -> String {
        format!("once/{name}")
    }

    /// Decodes the value of the key of the lock `name`. Unknown fields are ignored.
    pub fn decode(name: &str, value: &[u8]) -> Result<Record, InvalidRecord> {
        let invalid = |cause: String| {
            let key = Record::key(name);
            InvalidRecord(format!(
                "cannot decode the value of {key}: {cause}; deleting the key resets the job"
            ))
        };

        let record: Record = serde_json::from_slice(value).map_err(|error| invalid(error.to_string()))?;
        check_slot(record.slot).and(check_slot(record.taken_slot())).map_err(invalid)?;
        Ok(record.with_own_success())
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a record consists of numbers and strings")
    }

    /// Returns the greatest slot that this run or an earlier one has taken.
    pub fn taken_slot(&self) -> i64 {
        self.greatest_slot.unwrap_or(self.slot)
    }

    /// Returns the time at which the run's scheduler fired, or else that of its start.
    pub fn triggered_unix_ms(&self) -> i64 {
        self.trigger_unix_ms.unwrap_or(self.started_unix_ms)
    }

    /// Returns the time that the next trigger is expected to follow by one period. A skip later in the
    /// same period counts, because the run may have been started by hand.
    pub fn usual_unix_ms(&self) -> i64 {
        let end_unix_ms = self.slot.saturating_add(self.period_s).saturating_mul(1_000);
        self.skipped_unix_ms.filter(|unix_ms| *unix_ms < end_unix_ms).unwrap_or(self.triggered_unix_ms())
    }

    /// Returns the gap that the start of this run has ended.
    pub fn gap(&self) -> Option<JobGap> {
        let Missed { first_slot, last_slot, count } = self.missed?;
        Some(JobGap {
            cause: Cause::Missed.into(),
            first_slot,
            last_slot,
            count,
            unix_ms: self.started_unix_ms,
        })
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

    fn with_own_success(mut self) -> Record {
        if self.state == RunState::Succeeded {
            self.last_success_unix_ms = self.finished_unix_ms;
        }
        self
    }
}

/// Checks that a slot is one that the libraries of all languages can represent.
pub fn check_slot(slot: i64) -> Result<(), String> {
    const END_OF_YEAR_9999: i64 = 253_402_300_799;

    if (0..=END_OF_YEAR_9999).contains(&slot) {
        return Ok(());
    }
    Err(format!("the slot must be in the years 1970 to 9999, got {slot} in Unix seconds"))
}
