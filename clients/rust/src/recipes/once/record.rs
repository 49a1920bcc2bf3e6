//! The record of a job's latest run as applications see it.

use serde::{Deserialize, Serialize};
use tenure_proto::job::{InvalidRecord, Record, RunState};
use tenure_proto::tenure::v1::JobRun;
use tenure_proto::tenure::v1::job_run::State;
use tonic::Code;

use crate::connection::error::Error;

/// The [`Error::reason`] if the key of a job holds something other than a [`Run`].
pub const INVALID_RUN: &str = "INVALID_RUN";

/// The latest run of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Record", into = "Record")]
#[non_exhaustive]
pub struct Run {
    /// Start of the slot, in Unix seconds. For an extra run, the time at which it was requested.
    pub slot: i64,
    /// 0 if the run had an explicit slot and no period.
    pub period_s: i64,
    pub host: String,
    pub pid: i64,
    /// The fencing token under which the job ran.
    pub token: i64,
    /// Number of starts in this slot. Only retries raise it above 1.
    pub attempt: i64,
    /// By the wall clock of a member, like `finished_unix_ms`.
    pub started_unix_ms: i64,
    pub state: RunState,
    pub finished_unix_ms: Option<i64>,
    /// Set if the job was a command.
    pub exit_code: Option<i64>,
    pub error: Option<String>,
    /// When the scheduler fired. Version 0.2.0 does not record it.
    pub trigger_unix_ms: Option<i64>,
    /// `None` for UTC.
    pub time_zone: Option<String>,
    /// See [`Once::overdue_after`](crate::Once::overdue_after).
    pub overdue_after_s: Option<i64>,
    /// The end of the job's latest successful run, if one is known.
    pub last_success_unix_ms: Option<i64>,
    /// The previous run failed or was interrupted.
    pub follows_failure: bool,
    /// The crontab expression under which the run was started.
    pub cron: Option<String>,
    /// The run was requested with `tenure job trigger`.
    pub manual: bool,
}

/// Converts in both directions. `Run` is a type of its own because it has this crate's errors.
macro_rules! convert_fields {
    ($($field:ident)*) => {
        impl From<Record> for Run {
            fn from(record: Record) -> Run {
                let trigger_unix_ms = record.trigger_unix_ms.map(|_| record.usual_unix_ms());
                Run { trigger_unix_ms, manual: record.greatest_slot.is_some(), $($field: record.$field),* }
            }
        }

        impl From<Run> for Record {
            fn from(run: Run) -> Record {
                let (trigger_unix_ms, greatest_slot) = (run.trigger_unix_ms, run.manual.then_some(run.slot));
                Record { trigger_unix_ms, greatest_slot, $($field: run.$field),*, ..Record::default() }
            }
        }
    };
}
convert_fields!(
    slot period_s host pid token attempt started_unix_ms state finished_unix_ms exit_code error
    time_zone overdue_after_s last_success_unix_ms follows_failure cron
);

impl Run {
    /// Returns the key that records the latest run under the lock `name`.
    pub fn key(name: &str) -> String {
        Record::key(name)
    }

    /// Decodes the value of the key of the lock `name`. Unknown fields are ignored.
    pub fn decode(name: &str, value: &[u8]) -> Result<Run, Error> {
        Record::decode(name, value).map(Run::from).map_err(|InvalidRecord(text)| Error::Refused {
            code: Code::FailedPrecondition,
            reason: INVALID_RUN.into(),
            text,
        })
    }
}

/// Adds the key to a permission error, because the permission for a lock does not cover it.
pub(super) fn explain_denial(error: Error, name: &str) -> Error {
    let Error::Refused { code: code @ Code::PermissionDenied, reason, text } = error else { return error };
    let text = format!(
        "{text}: the job needs permission for the key {} and for its lock; grant both with `tenure grant USER \
         job NAME`",
        Run::key(name)
    );
    Error::Refused { code, reason, text }
}

impl From<JobRun> for Run {
    fn from(run: JobRun) -> Run {
        let state = match run.state() {
            State::Succeeded => RunState::Succeeded,
            State::Failed => RunState::Failed,
            State::Running | State::Interrupted | State::Unspecified => RunState::Started,
        };
        Run {
            slot: run.slot,
            period_s: run.period_s,
            host: run.host,
            pid: run.pid,
            token: run.token,
            attempt: run.attempt,
            started_unix_ms: run.started_unix_ms,
            state,
            finished_unix_ms: run.finished_unix_ms,
            exit_code: run.exit_code,
            error: Some(run.error).filter(|text| !text.is_empty()),
            trigger_unix_ms: run.trigger_unix_ms,
            time_zone: Some(run.time_zone).filter(|name| !name.is_empty()),
            overdue_after_s: run.overdue_after_s,
            last_success_unix_ms: run.last_success_unix_ms,
            follows_failure: run.follows_failure,
            cron: Some(run.cron).filter(|expression| !expression.is_empty()),
            manual: run.manual,
        }
    }
}
