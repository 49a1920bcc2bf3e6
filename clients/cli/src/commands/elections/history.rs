//! The subcommand `history`, which lists the recent terms of an election.

use clap::Args;
use serde_json::Value;
use tenure_client::proto::tenure::v1::{ElectionTerm, election_term};

use crate::commands::inspection::ls::{leader_id, term_json};
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;
use crate::output::{self, Format};

const EXAMPLES: &str = "\
Examples:
  tenure history db/main --limit 20";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct History {
    /// The election's name
    name: String,
    /// Maximum number of terms to show, newest first
    #[arg(long, value_name = "N", default_value_t = 50)]
    limit: i64,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl History {
    pub async fn run(self) -> Result<(), Failure> {
        let terms = self.endpoints.client()?.election(self.name).history(self.limit).await?;

        let row = |term: &ElectionTerm| {
            let end = match term.end() {
                election_term::End::Running => "(current)".to_owned(),
                end => end.as_str_name().to_lowercase().replace('_', " "),
            };
            vec![
                term.epoch.to_string(),
                leader_id(term),
                term.token.to_string(),
                end,
                term.note.clone(),
                duration::format_utc(term.start_unix_ms),
                term_length(term),
            ]
        };

        let rows = terms.iter().map(row).collect();
        let json = terms.iter().map(term_json).collect();
        output::print_all(
            self.output,
            &["EPOCH", "LEADER", "TOKEN", "ENDED", "NOTE", "STARTED", "DURATION"],
            rows,
            Value::Array(json),
        )
    }
}

/// Formats how long a term lasted, or has lasted so far. Returns `?` if a time was not recorded.
fn term_length(term: &ElectionTerm) -> String {
    match (term.end(), term.start_unix_ms, term.end_unix_ms) {
        (election_term::End::Running, start, _) => duration::format_age(start),
        (_, 0, _) | (_, _, 0) => "?".into(),
        // The two times may come from the clocks of different members.
        (_, start, end) => duration::format_seconds(end.saturating_sub(start).max(0) / 1_000),
    }
}
