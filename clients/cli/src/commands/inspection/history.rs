//! The subcommand `history`, which lists grants, terms, job runs and changes of instances.

use clap::{Args, ValueEnum};
use tenure_client::proto::tenure::v1::{ListHistoryRequest, ListHistoryResponse, history_entry};

use super::denials::Denials;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::elections::TERMS;
use crate::output::{self, Format, Output, events};
use crate::{duration, moment};

const EXAMPLES: &str = "\
A TIME is an age (90m, 2d), a local time (03:00, \"2026-03-01 03:00\"), or RFC 3339. The output is in UTC.
An election's name without --kind or a time lists its terms with their epochs and, as JSON, only them.

Examples:
  tenure history --since 12h
  tenure history db/schema --at 03:00
  tenure history --kind job --since 7d -o json
  tenure history db/main --limit 20";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct History {
    /// Name of a lock, election, job or service [default: all]
    name: Option<String>,
    /// Show only these kinds
    #[arg(long, value_enum, value_delimiter = ',')]
    kind: Vec<Kind>,
    /// Omit what ended before this time
    #[arg(long, value_name = "TIME", value_parser = moment::parse)]
    since: Option<i64>,
    /// Omit what began after this time
    #[arg(long, value_name = "TIME", value_parser = moment::parse_end)]
    until: Option<i64>,
    /// Show what was in progress at this time
    #[arg(long, value_name = "TIME", value_parser = moment::parse, conflicts_with_all = ["since", "until"])]
    at: Option<i64>,
    /// Maximum number of entries to show, newest first
    #[arg(long, value_name = "N", default_value_t = 50)]
    limit: i64,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    #[value(alias = "locks")]
    Lock = history_entry::Kind::Lock as isize,
    #[value(alias = "elections")]
    Election = history_entry::Kind::Election as isize,
    #[value(alias = "jobs")]
    Job = history_entry::Kind::Job as isize,
    #[value(alias = "services")]
    Service = history_entry::Kind::Service as isize,
}

impl History {
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let mut request = self.request()?;
        let has_filter = !self.kind.is_empty() || self.since.or(self.until).or(self.at).is_some();
        let Some(name) = self.name.as_ref().filter(|_| !has_filter) else {
            return self.print_entries(&client.admin().history(request).await?);
        };

        // Read an election's terms from its own record, because scripts rely on that format.
        let mut denials = Denials::default();
        let terms = client.election(name).history(self.limit).await.map_err(Failure::from);
        let terms = denials.permit("election", terms)?.unwrap_or_default();
        if !terms.is_empty() {
            request.kinds = [Kind::Lock, Kind::Job, Kind::Service].map(|kind| kind as i32).into();
        }
        let history = client.admin().history(request).await.map_err(Failure::from);
        let history = denials.permit("history", history)?;
        denials.finish()?;

        match history {
            Some(history) if terms.is_empty() => self.print_entries(&history),
            Some(history) if !history.entries.is_empty() && self.output.format == Format::Table => {
                TERMS.list(&terms).print(self.output.format)?;
                output::print_line("")?;
                self.print_entries(&history)
            }
            _ => TERMS.list(&terms).print(self.output.format),
        }
    }

    fn request(&self) -> Result<ListHistoryRequest, Failure> {
        let (since_unix_ms, until_unix_ms) = match self.at {
            Some(at) => events::second_at(at)?,
            None => (self.since.unwrap_or(0), self.until.unwrap_or(0)),
        };
        if until_unix_ms != 0 && since_unix_ms > until_unix_ms {
            let [since, until] = [since_unix_ms, until_unix_ms].map(duration::format_utc);
            return Err(Failure::usage(format!("--since ({since}) must not be after --until ({until})")));
        }

        Ok(ListHistoryRequest {
            name: self.name.clone().unwrap_or_default(),
            kinds: self.kind.iter().map(|kind| *kind as i32).collect(),
            since_unix_ms,
            until_unix_ms,
            // Up to half of the entries are the grants of runs, which are not shown.
            limit: u32::try_from(self.limit.max(1).saturating_mul(2)).unwrap_or(u32::MAX),
        })
    }

    /// Prints the entries, and notes on what is missing. Beside JSON, these go to standard error.
    fn print_entries(&self, history: &ListHistoryResponse) -> Result<(), Failure> {
        let mut all = events::without_grants_of_runs(&history.entries);
        let shown = all.by_ref().take(usize::try_from(self.limit.max(1)).unwrap_or(usize::MAX));
        events::ENTRIES.list(shown).print(self.output.format)?;

        for note in events::gap_notes(history, self.name.is_some()) {
            match self.output.format {
                Format::Table => output::print_line(&note)?,
                Format::Json => output::warn(&note),
            }
        }
        if history.more || all.next().is_some() {
            output::warn("there are older entries; raise --limit, or pass --until");
        }
        Ok(())
    }
}
