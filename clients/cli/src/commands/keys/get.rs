//! The subcommand `get`, which prints one key or all keys of a range. Ranges are read in pages of
//! one revision.

mod authors;

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, ValueEnum};
use tenure_client::proto::mvccpb::KeyValue;
use tenure_client::{Client, Error, Found, end_of_prefix};
use tonic::Code;

use super::{describe_missing, key_bytes, pair_json};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{self, print_line};
use crate::pages;

const EXAMPLES: &str = "\
For a single key, prints its value, or exits with 1 if the key does not exist. For a range, prints a
table. All keys are read at the same revision.

In JSON, a key or value is a string if it is valid UTF-8, and otherwise {\"hex\": \"...\"} in the
form that --hex accepts. A lease is a hexadecimal string for `tenure lease show`, or the number 0 if
the key has no lease.

Examples:
  tenure get config/colour
  tenure get config/logo -o raw > logo.png
  tenure get jobs/ --prefix
  tenure get jobs/ --prefix --limit 10 -o json | jq -r '.[].key'
  tenure get config/colour --author";

/// Number of keys in the first page, and maximum for later pages.
const PAGE_KEYS_FIRST: i64 = 256;
const PAGE_KEYS_MAX: i64 = 1_000;
/// Target size of a page in bytes.
const PAGE_BYTES: i64 = 1 << 20;
/// Number of retries, and the pause between them, when a member has not yet reached the revision of
/// the earlier pages.
const LAG_RETRIES: u32 = 100;
const LAG_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for finding the oldest available revision, which only improves an error message.
const OLDEST_REVISION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Value,
    Raw,
    Table,
    Json,
}

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Get {
    /// Key to read, or start of the range
    key: OsString,
    /// Read all keys with the prefix KEY
    #[arg(long, conflicts_with = "to")]
    prefix: bool,
    /// Read all keys from KEY up to END (exclusive)
    #[arg(long, value_name = "END")]
    to: Option<OsString>,
    /// Decode KEY and END from hexadecimal
    #[arg(long)]
    hex: bool,
    /// Maximum number of keys to return
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    limit: i64,
    /// Read at this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    rev: i64,
    /// Read the member's local state, which may be stale; works without a quorum
    #[arg(long)]
    serializable: bool,
    /// Show the users who last changed or deleted the keys, instead of the values
    #[arg(long, conflicts_with_all = ["rev", "serializable"])]
    author: bool,
    /// Output format; `raw` is the value of one key, byte for byte [default: value for one key,
    /// else table]
    #[arg(short, long, value_enum)]
    output: Option<Format>,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Get {
    /// Prints one key, a range of keys, or their authors, depending on the flags.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let key = key_bytes(&self.key, self.hex)?;
        let end = match &self.to {
            Some(end) => key_bytes(end, self.hex)?,
            None if self.prefix => end_of_prefix(&key).to_vec(),
            // An empty end selects the key alone.
            None if self.author => Vec::new(),
            None => return self.print_key(&client, &key).await,
        };

        if self.author {
            return authors::print(&client, key, end, self.limit, self.author_format()?).await;
        }

        if self.output == Some(Format::Raw) {
            return Err(Failure::failed("-o raw prints the value of one key; omit --prefix and --to"));
        }

        tokio::select! {
            result = self.print_range(&client, key, &end) => result,
            () = output::stdout_closed() => Ok(()),
        }
    }

    /// Returns the output format for `--author`. Fails for the formats that print only values.
    fn author_format(&self) -> Result<output::Format, Failure> {
        match self.output {
            None | Some(Format::Table) => Ok(output::Format::Table),
            Some(Format::Json) => Ok(output::Format::Json),
            Some(Format::Value | Format::Raw) => {
                Err(Failure::failed("--author prints a table or JSON; choose -o table or -o json"))
            }
        }
    }

    /// Prints a single key, by default only its value. Fails if the key does not exist.
    async fn print_key(&self, client: &Client, key: &[u8]) -> Result<(), Failure> {
        let mut get = client.kv().get(key).limit(self.limit).revision(self.rev);
        if self.serializable {
            get = get.serializable();
        }

        let response = match get.await {
            Err(Error::Compacted { .. }) => return Err(compaction_failure(client, key, &[], self.rev).await),
            response => response?,
        };
        let Some(pair) = response.first() else {
            return Err(Failure::failed(describe_missing(key)));
        };

        match self.output {
            Some(Format::Raw) => output::write(&pair.value),
            format => {
                let mut printer = Printer::new(format.unwrap_or(Format::Value));
                printer.print_page(&response.pairs)?;
                printer.finish()
            }
        }
    }

    /// Reads and prints all keys from `key` up to `end`, one page at a time. All pages have the
    /// revision of the first one. Any member may serve each request.
    async fn print_range(&self, client: &Client, key: Vec<u8>, end: &[u8]) -> Result<(), Failure> {
        // An empty prefix starts at the smallest possible key.
        let mut from = if key.is_empty() { vec![0] } else { key };
        let mut revision = self.rev;
        let mut page_size = PAGE_KEYS_FIRST;
        // A `--limit` of 0 means no limit, in which case `remaining` is ignored.
        let mut remaining = self.limit;
        let mut printer = Printer::new(self.output.unwrap_or(Format::Table));

        loop {
            let limit = if self.limit > 0 { page_size.min(remaining) } else { page_size };
            let response = self.fetch_page(client, &from, end, limit, revision).await?;
            printer.print_page(&response.pairs)?;
            remaining -= limit;

            let Some(next) = pages::next_key(&response).filter(|_| self.limit == 0 || remaining > 0) else {
                return printer.finish();
            };

            // Continue at the revision of the first page.
            from = next;
            if revision == 0 {
                revision = response.revision;
            }
            page_size = next_page_size(&response.pairs);
        }
    }

    /// Reads up to `limit` keys in `[from, end)` at `revision`, or at the latest revision if it is
    /// 0.
    async fn fetch_page(
        &self,
        client: &Client,
        from: &[u8],
        end: &[u8],
        limit: i64,
        revision: i64,
    ) -> Result<Found, Failure> {
        let mut get = client.kv().get(from).to(end).limit(limit).revision(revision);
        if self.serializable {
            get = get.serializable();
        }

        // Pages may be served by different members. A serializable read fails if the member lags
        // behind the revision of the first page, so retry until the member has caught up.
        let mut retries = if self.serializable && self.rev == 0 { LAG_RETRIES } else { 0 };
        loop {
            match get.clone().await {
                Err(Error::Refused { code: Code::OutOfRange, .. }) if retries > 0 => {
                    retries -= 1;
                    tokio::time::sleep(LAG_RETRY_INTERVAL).await;
                }
                Err(Error::Compacted { .. }) => {
                    return Err(compaction_failure(client, from, end, revision).await);
                }
                response => return Ok(response?),
            }
        }
    }
}

/// Returns the failure for a read at a compacted `revision`. The read's error omits the oldest
/// available revision, so this opens a watch, whose error includes it.
async fn compaction_failure(client: &Client, key: &[u8], end: &[u8], revision: i64) -> Failure {
    let first_change = async { client.watch(key).to(end).from(revision).await?.next().await };
    match tokio::time::timeout(OLDEST_REVISION_TIMEOUT, first_change).await {
        Ok(Err(error @ Error::Compacted { .. })) => error.into(),
        _ => Error::Compacted { at: 0 }.into(),
    }
}

/// Estimates how many keys fit into [`PAGE_BYTES`], based on the average size of `pairs`.
fn next_page_size(pairs: &[KeyValue]) -> i64 {
    let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
    let keys = pairs.len().max(1) as i64;
    let bytes = bytes.max(1) as i64;
    (PAGE_BYTES / (bytes / keys).max(1)).clamp(1, PAGE_KEYS_MAX)
}

/// Prints pages of keys as one continuous result.
struct Printer {
    format: Format,
    /// A page has been printed.
    started: bool,
}

impl Printer {
    fn new(format: Format) -> Printer {
        Printer { format, started: false }
    }

    /// Prints one page of a range. The first page also opens the table or the JSON array.
    fn print_page(&mut self, pairs: &[KeyValue]) -> Result<(), Failure> {
        let is_first_page = !self.started;
        self.started = true;

        match self.format {
            Format::Value | Format::Raw => {
                let lines = pairs.iter().flat_map(|pair| [&pair.value[..], b"\n"]);
                output::write(&lines.collect::<Vec<_>>().concat())
            }
            Format::Table => {
                let header: &[&str] =
                    if is_first_page { &["KEY", "VALUE", "REVISION", "LEASE"] } else { &[] };
                print_line(&output::format_table(header, pairs.iter().map(table_row).collect()))
            }
            Format::Json => {
                let pairs: Vec<String> =
                    pairs.iter().map(|pair| output::json_line(&pair_json(pair))).collect();
                let separator = if is_first_page { "[" } else { "," };
                output::write(format!("{separator}{}", pairs.join(",")).as_bytes())
            }
        }
    }

    /// Closes the JSON array. The other formats need no terminator.
    fn finish(self) -> Result<(), Failure> {
        if self.format == Format::Json { output::write(b"]\n") } else { Ok(()) }
    }
}

fn table_row(pair: &KeyValue) -> Vec<String> {
    let lease = if pair.lease == 0 { "-".into() } else { format!("{:x}", pair.lease) };
    vec![
        output::escape_bytes(&pair.key),
        output::escape_bytes(&pair.value),
        pair.mod_revision.to_string(),
        lease,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_size_adapts_to_value_size() {
        let pairs = |count: usize, size: usize| {
            vec![KeyValue { value: vec![0; size].into(), ..KeyValue::default() }; count]
        };
        assert_eq!(next_page_size(&pairs(256, 10)), PAGE_KEYS_MAX);
        assert_eq!(next_page_size(&pairs(256, 16 << 10)), 64);
        assert_eq!(next_page_size(&pairs(1, 2 << 20)), 1);
        assert_eq!(next_page_size(&[]), PAGE_KEYS_MAX);
    }
}
