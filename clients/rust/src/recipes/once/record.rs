//! The record of a job's latest run as applications see it, and its reads and writes.

use serde::{Deserialize, Serialize};
use tenure_recipes::Refusal;
use tenure_recipes::job::{Record, RunState};
use tonic::Code;

use crate::api::txn::when;
use crate::connection::client::Client;
use crate::connection::error::Error;
use crate::holder::held::Held;

/// The [`Error::reason`] if the key of a job holds something other than a [`Run`].
pub const INVALID_RUN: &str = "INVALID_RUN";

/// The latest run of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Record", into = "Record")]
#[non_exhaustive]
pub struct Run {
    /// Start of the slot, in Unix seconds.
    pub slot: i64,
    /// 0 if the run had an explicit slot and no period.
    pub period_s: i64,
    pub host: String,
    pub pid: i64,
    /// The fencing token under which the job ran.
    pub token: i64,
    /// Number of starts in this slot. Only retries raise it above 1.
    pub attempt: i64,
    /// By the wall clock of `host`, like `finished_unix_ms`.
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
}

/// Converts in both directions. `Run` is a type of its own because it has this crate's errors.
macro_rules! convert_fields {
    ($($field:ident)*) => {
        impl From<Record> for Run {
            fn from(record: Record) -> Run {
                Run { $($field: record.$field),* }
            }
        }

        impl From<Run> for Record {
            fn from(run: Run) -> Record {
                Record { $($field: run.$field),* }
            }
        }
    };
}
convert_fields!(
    slot period_s host pid token attempt started_unix_ms state finished_unix_ms exit_code error
    trigger_unix_ms time_zone overdue_after_s last_success_unix_ms follows_failure
);

impl Run {
    /// Returns the key that records the latest run under the lock `name`.
    pub fn key(name: &str) -> String {
        Record::key(name)
    }

    /// Decodes the value of the key of the lock `name`. Unknown fields are ignored.
    pub fn decode(name: &str, value: &[u8]) -> Result<Run, Error> {
        Record::decode(name, value).map(Run::from).map_err(refused)
    }
}

/// Returns the error with which the server's Jobs service refuses a record or a slot.
pub(super) fn refused(refusal: Refusal) -> Error {
    Error::Refused {
        code: Code::FailedPrecondition,
        reason: refusal.reason.name().into(),
        text: refusal.text,
    }
}

/// The content of a job's key.
#[derive(Default)]
pub(super) struct Stored {
    pub run: Option<Record>,
    /// 0 if the key does not exist.
    pub mod_revision: i64,
}

/// Reads the key of the lock `name`. The read is linearizable.
pub(super) async fn read(client: &Client, name: &str) -> Result<Stored, Error> {
    let found = client.kv().get(Run::key(name)).await.map_err(|error| explain_denial(error, name))?;
    let Some(pair) = found.first() else { return Ok(Stored::default()) };
    let run = Record::decode(name, &pair.value).map_err(refused)?;
    Ok(Stored { run: Some(run), mod_revision: pair.mod_revision })
}

/// Writes `run` under the guard of `held`. Returns false if the key has changed since
/// `mod_revision`. That condition keeps a delayed copy of the request from overwriting a later
/// record.
pub(super) async fn write(held: &Held, run: &Record, mod_revision: i64) -> Result<bool, Error> {
    let key = Run::key(held.name());
    let value = run.encode();

    let kv = held.kv();
    let txn = kv.txn().when(when::changed(&key, when::Is::Equal, mod_revision)).then(kv.put(&key, value));
    let outcome = txn.commit().await.map_err(|error| explain_denial(error, held.name()))?;
    Ok(outcome.succeeded)
}

/// Adds the key to a permission error, because the permission for a lock does not cover it.
fn explain_denial(error: Error, name: &str) -> Error {
    let Error::Refused { code: code @ Code::PermissionDenied, reason, text } = error else { return error };
    let text = format!(
        "{text}: the job needs read and write permission for the key {}; grant it with `tenure grant USER \
         job NAME`",
        Run::key(name)
    );
    Error::Refused { code, reason, text }
}
