//! The subcommand `log dump`, which prints the Raft log in a member's data directory.

mod entry;

use std::ffi::OsString;
use std::ops::Range;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tenure_data::data_dir::{self, StoppedMember};
use tenure_disk::wal::{LogId, OpenError, ReadOnlyLog};

use self::entry::Entry;
use crate::failure::Failure;
use crate::output::{self, Format, warn};

const DUMP_HELP: &str = "\
Prints one line for each entry, and never writes to the directory. The log holds requests, not their
results: an entry may have been rejected when it was applied, and the last ones may not be
committed. Old entries are removed once the store has them. Password hashes and signing keys are
omitted; values are not.

Exits with 4 if the log is damaged, after printing the entries before the damage.

Examples:
  tenure log dump --data-dir /var/lib/tenure/data
  tenure log dump --data-dir /var/lib/tenure/data --key config/colour -o json";

/// Maximum size of the entries read at a time, in bytes.
const READ_BYTES: u64 = 4 << 20;
/// Maximum number of characters of a command in a table row.
const COMMAND_CHARS_MAX: usize = 400;

#[derive(Subcommand)]
pub enum Log {
    /// Print the entries of the log
    #[command(after_help = DUMP_HELP)]
    Dump(Dump),
}

#[derive(Args)]
pub struct Dump {
    /// Data directory of the member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Directory of the log, if the member was started with --wal-dir
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// First index to print
    #[arg(long, visible_alias = "start-index", value_name = "INDEX", default_value_t = 0)]
    from: u64,
    /// Last index to print
    #[arg(long, value_name = "INDEX")]
    to: Option<u64>,
    /// Print only entries that can write or delete this key, excluding lease expiry and revocation
    #[arg(long, value_name = "KEY")]
    key: Option<OsString>,
    /// Treat --key as a prefix
    #[arg(long, requires = "key")]
    prefix: bool,
    /// Output format; JSON prints one object per line and does not truncate long commands
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
}

impl Log {
    pub fn run(self) -> Result<(), Failure> {
        let Log::Dump(dump) = self;
        dump.run()
    }
}

impl Dump {
    /// Prints the selected entries. Fails afterwards if the log is damaged or an entry cannot be
    /// decoded.
    fn run(self) -> Result<(), Failure> {
        if let Some(to) = self.to.filter(|to| *to < self.from) {
            return Err(Failure::failed(format!("--to {to} is less than --from {}", self.from)));
        }
        let log = self.open()?;

        let available = log.indexes();
        let end = self.to.map_or(available.end, |to| available.end.min(to.saturating_add(1)));
        let selected = self.from.max(available.start)..end;
        if selected.is_empty() && !available.is_empty() {
            warn(&format!("the log contains only entries {} to {}", available.start, available.end - 1));
        }
        let undecodable = self.print_entries(&log, selected)?;

        match log.damage {
            Some(OpenError::Damaged { file, offset, reason }) => {
                Err(Failure::damaged(format!("{} is damaged at byte {offset}: {reason}", file.display())))
            }
            Some(error @ OpenError::Version { .. }) => Err(Failure::damaged(error)),
            Some(OpenError::Io { path, source, .. }) => Err(read_failure(&path, &source)),
            Some(error) => Err(Failure::failed(error)),
            None if undecodable > 0 => Err(Failure::damaged(format!(
                "cannot decode {undecodable} entries; use the version of tenure that matches the member"
            ))),
            None => Ok(()),
        }
    }

    /// Opens the log for reading. Warns if the member is running.
    fn open(&self) -> Result<ReadOnlyLog, Failure> {
        // The lock is released at once, so that a slow reader of the dump cannot block a start.
        match StoppedMember::lock(&self.data_dir) {
            Err(data_dir::Error::InUse(_)) => {
                warn("the member is running, so entries that it is writing may look damaged");
            }
            Err(data_dir::Error::Etcd(path)) => {
                let path = path.display();
                return Err(Failure::failed(format!("{path} is an etcd data directory; use etcd-dump-logs")));
            }
            Err(error @ data_dir::Error::NoMember(_)) if self.wal_dir.is_none() => {
                return Err(Failure::failed(error));
            }
            // The log is worth reading even if the other files are damaged.
            _ => {}
        }

        let dir = self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("wal"));
        ReadOnlyLog::open(&dir).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Failure::failed(format!(
                "no Raft log found in {}; pass the member's --wal-dir",
                dir.display()
            )),
            _ => read_failure(&dir, &error),
        })
    }

    /// Prints the entries that pass the key filter. Returns how many could not be decoded.
    fn print_entries(&self, log: &ReadOnlyLog, mut indexes: Range<u64>) -> Result<u64, Failure> {
        let key = self.key.clone().map(OsString::into_vec);
        let mut undecodable = 0;
        if self.output == Format::Table {
            output::print_line(&format!("{:<6}{:<12}{:<18}COMMAND", "TERM", "INDEX", "TYPE"))?;
        }

        while !indexes.is_empty() {
            let entries = log.read(indexes.clone(), READ_BYTES).map_err(Failure::damaged)?;
            let Some((last, _)) = entries.last() else { break };
            indexes.start = last.index + 1;

            let mut text = String::new();
            for (id, payload) in entries {
                let entry = Entry::decode(id, payload.to_vec());
                if entry.kind == entry::UNKNOWN {
                    undecodable += 1;
                }
                if key.as_ref().is_none_or(|key| entry.writes(key, self.prefix)) {
                    text += &self.format_entry(id, entry);
                    text.push('\n');
                }
            }
            output::write(text.as_bytes())?;
        }
        Ok(undecodable)
    }

    /// Formats an entry as one line. Only a table row is truncated, after [`COMMAND_CHARS_MAX`]
    /// characters of the command.
    fn format_entry(&self, id: LogId, entry: Entry) -> String {
        if self.output == Format::Json {
            return output::json_line(&json!({
                "term": id.term,
                "index": id.index,
                "type": entry.kind,
                "user": entry.user,
                "command": entry.fields,
            }));
        }

        let user_field = entry.user.map(|user| ("user".to_owned(), Value::from(user)));
        let command_fields = entry.fields.as_object().cloned().unwrap_or_default();
        let fields = user_field.into_iter().chain(command_fields);
        let pairs: Vec<String> =
            fields.map(|(name, value)| format!("{name}={}", output::json_line(&value))).collect();

        let mut command = pairs.join(" ");
        if let Some((cut, _)) = command.char_indices().nth(COMMAND_CHARS_MAX) {
            command.replace_range(cut.., "...");
        }
        format!("{:<5} {:<11} {:<17} {command}", id.term, id.index, entry.kind).trim_end().to_owned()
    }
}

fn read_failure(path: &Path, error: &std::io::Error) -> Failure {
    Failure::failed(format!("cannot read {}: {error}", path.display()))
}
