//! The subcommand `undo`, which reverts the puts and deletions of one revision with ordinary
//! writes. The cluster is never rewound, so revisions and fencing tokens keep increasing.
//!
//! ```text
//! scope   the keys that the user may read and write
//! plan    finds the revision's changes and decides what to do with each key
//! apply   writes the plan, conditional on every key being unchanged
//! ```

mod apply;
mod plan;
mod scope;

use std::ffi::OsString;

use clap::Args;
use serde_json::{Value, json};
use tenure_client::Error;
use tenure_proto::EtcdError;

use super::key_bytes;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{self, Format, Output, print_line, warn};
use plan::{Action, Step};
use scope::Scope;

const EXAMPLES: &str = "\
Lists the writes that revert one revision; --yes performs them. A key is written only if it has not
changed since. Keys with leases and keys that Tenure's services maintain are skipped. The previous
values must not have been compacted.

`tenure put` and `tenure del` print their revision. `tenure get KEY --author` finds it later, also
for deleted keys.

With --yes, the exit code is 1 if a key had changed or could not be written, or if all keys were
skipped. After an interruption, rerun the command to continue. If the previous values have been
compacted meanwhile, the command instead waits for room in a full store, and ends only at a second signal.

Examples:
  tenure get config/ --prefix --author
  tenure undo 812
  tenure undo 812 --prefix config/db/ --yes";

/// Maximum number of bytes of a value that the table shows.
const PREVIEW_BYTES_MAX: usize = 48;

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Undo {
    /// Revision of the put, deletion or transaction to revert
    #[arg(value_parser = clap::value_parser!(i64).range(2..))]
    revision: i64,
    /// Revert only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Decode PREFIX from hexadecimal
    #[arg(long, requires = "prefix")]
    hex: bool,
    /// Write the changes instead of only listing them
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Undo {
    /// Prints the steps that would revert the revision. With `--yes`, also performs them, and fails
    /// if a key has a conflict or all keys were skipped.
    pub async fn run(self) -> Result<(), Failure> {
        let revision = self.revision;
        let prefix = key_bytes(self.prefix.as_deref().unwrap_or_default(), self.hex)?;
        let client = self.endpoints.client()?;
        let scope = Scope::read(&client, &prefix).await?;

        let mut steps =
            plan::read(&client, &scope, revision).await.map_err(|error| read_failure(revision, error))?;
        if steps.is_empty() {
            return Err(Failure::failed(format!(
                "revision {revision} changed no keys in the selected range; `tenure get KEY --author` shows \
                 the revision of a key's last change"
            )));
        }

        if self.output.format == Format::Table {
            let rows = steps.iter().map(table_row).collect();
            print_line(&output::format_table(&["ACTION", "KEY", "DETAIL"], rows))?;
        }
        let written_at =
            if self.yes { apply::write(&client, &mut steps, revision).await? } else { Vec::new() };

        match self.output.format {
            Format::Table => print_line(&self.summary(&steps, &written_at))?,
            Format::Json => {
                let keys: Vec<Value> = steps.iter().map(step_json).collect();
                output::print_json(&json!({ "revision": revision, "writtenAt": written_at, "keys": keys }))?;
            }
        }
        if self.yes { self.check_complete(&steps) } else { Ok(()) }
    }

    /// Returns the last line of the text output. `revisions` are those of the transactions written.
    fn summary(&self, steps: &[Step], revisions: &[i64]) -> String {
        let revision = self.revision;
        let total = steps.len();
        let writes = steps.iter().filter(|step| step.is_write()).count();

        match revisions {
            [] if writes == 0 => "nothing to write".to_owned(),
            [] => format!(
                "would revert {writes} of {total} keys of revision {revision}; add --yes to write them"
            ),
            [only] => format!("reverted {writes} of {total} keys at revision {only}"),
            [first, .., last] => format!(
                "reverted {writes} of {total} keys in {} transactions, at revisions {first} to {last}",
                revisions.len()
            ),
        }
    }

    /// Fails if a key that should have been reverted was not, or if all keys were skipped.
    fn check_complete(&self, steps: &[Step]) -> Result<(), Failure> {
        let count = |matches: fn(&Action) -> bool| steps.iter().filter(|step| matches(&step.action)).count();
        let skipped = count(|action| matches!(action, Action::Skip(_)));
        let conflicts = count(|action| matches!(action, Action::Conflict(_)));
        let hint = format!("`tenure get KEY --rev {}` shows a previous value", self.revision - 1);

        if conflicts > 0 || skipped == steps.len() {
            return Err(Failure::failed(format!("{} keys were not reverted; {hint}", conflicts + skipped)));
        }
        if skipped > 0 {
            warn(&format!("skipped {skipped} keys; {hint}"));
        }
        Ok(())
    }
}

fn read_failure(revision: i64, error: Error) -> Failure {
    match error {
        Error::Compacted { .. } => Failure::failed(format!(
            "cannot undo revision {revision}: the previous values have been compacted; restore a backup into \
             a temporary member and copy the keys with `tenure migrate --prefix PREFIX --once --keep-others`"
        )),
        _ if error.etcd_error() == Some(EtcdError::FutureRevision) => Failure::failed(format!(
            "revision {revision} does not exist yet; `tenure get KEY --author` shows the revision of a key's \
             last change"
        )),
        error => error.into(),
    }
}

fn action_name(action: &Action) -> &'static str {
    match action {
        Action::Restore(_) => "restore",
        Action::Delete => "delete",
        Action::Done => "none",
        Action::Skip(_) => "skip",
        Action::Conflict(_) => "conflict",
    }
}

fn table_row(step: &Step) -> Vec<String> {
    let detail = match &step.action {
        Action::Restore(value) if value.len() > PREVIEW_BYTES_MAX => {
            let start = output::escape_bytes(&value[..PREVIEW_BYTES_MAX]);
            format!("{start}... ({})", output::format_bytes(value.len() as u64))
        }
        Action::Restore(value) => output::escape_bytes(value),
        Action::Delete => "did not exist before".to_owned(),
        Action::Done => "already reverted".to_owned(),
        Action::Skip(reason) => (*reason).to_owned(),
        Action::Conflict(reason) => reason.clone(),
    };
    vec![action_name(&step.action).to_owned(), output::escape_bytes(&step.key), detail]
}

fn step_json(step: &Step) -> Value {
    let mut json = json!({ "key": output::bytes_json(&step.key), "action": action_name(&step.action) });
    match &step.action {
        Action::Restore(value) => json["value"] = output::bytes_json(value),
        Action::Skip(reason) => json["reason"] = (*reason).into(),
        Action::Conflict(reason) => json["reason"] = reason.as_str().into(),
        Action::Delete | Action::Done => {}
    }
    json
}
