//! The record of a job's latest run: its key, its JSON format, and its reads and writes. The Go and
//! Python libraries and the web console use the same format; see docs/scheduled-jobs.md.

use serde::{Deserialize, Serialize};
use tonic::Code;

use crate::api::txn::when;
use crate::connection::client::Client;
use crate::connection::error::Error;
use crate::holder::held::Held;

/// The [`Error::reason`] if the key of a job holds something other than a [`Run`].
pub const INVALID_RUN: &str = "INVALID_RUN";

/// The latest run of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Run {
    /// Start of the slot, in Unix seconds.
    pub slot: i64,
    /// 0 if the run had an explicit slot and no period.
    #[serde(default)]
    pub period_s: i64,
    #[serde(default)]
    pub host: String,
    #[serde(default)]
    pub pid: i64,
    /// The fencing token under which the job ran.
    #[serde(default)]
    pub token: i64,
    /// Number of starts in this slot. Only retries raise it above 1.
    #[serde(default = "first_attempt")]
    pub attempt: i64,
    /// By the wall clock of `host`, like `finished_unix_ms`.
    #[serde(default)]
    pub started_unix_ms: i64,
    pub state: RunState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finished_unix_ms: Option<i64>,
    /// Set if the job was a command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

fn first_attempt() -> i64 {
    1
}

/// The recorded state of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    /// The job is running or was interrupted; see [`Lock::is_interrupted`](crate::Lock::is_interrupted).
    Started,
    Succeeded,
    Failed,
}

impl Run {
    /// Returns the key that records the latest run under the lock `name`.
    pub fn key(name: &str) -> String {
        format!("once/{name}")
    }

    /// Decodes the value of the key of the lock `name`. Unknown fields are ignored.
    pub fn decode(name: &str, value: &[u8]) -> Result<Run, Error> {
        let invalid = |cause: String| {
            let key = Run::key(name);
            let text = format!("cannot decode the value of {key}: {cause}; deleting the key resets the job");
            Error::Refused { code: Code::FailedPrecondition, reason: INVALID_RUN.into(), text }
        };

        let run: Run = serde_json::from_slice(value).map_err(|error| invalid(error.to_string()))?;
        check_slot(run.slot).map_err(invalid)?;
        Ok(run)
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

/// The content of a job's key.
#[derive(Default)]
pub(super) struct Stored {
    pub run: Option<Run>,
    /// 0 if the key does not exist.
    pub mod_revision: i64,
}

/// Reads the key of the lock `name`. The read is linearizable.
pub(super) async fn read(client: &Client, name: &str) -> Result<Stored, Error> {
    let found = client.kv().get(Run::key(name)).await.map_err(|error| explain_denial(error, name))?;
    let Some(pair) = found.first() else { return Ok(Stored::default()) };
    Ok(Stored { run: Some(Run::decode(name, &pair.value)?), mod_revision: pair.mod_revision })
}

/// Writes `run` under the guard of `held`. Returns false if the key has changed since
/// `mod_revision`. That condition keeps a delayed copy of the request from overwriting a later
/// record.
pub(super) async fn write(held: &Held, run: &Run, mod_revision: i64) -> Result<bool, Error> {
    let key = Run::key(held.name());
    let value = serde_json::to_vec(run).expect("a run consists of numbers and strings");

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
