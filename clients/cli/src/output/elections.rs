//! The columns of elections, of their terms and of their candidates.

use serde_json::json;
use tenure_client::proto::tenure::v1::election_term::End;
use tenure_client::proto::tenure::v1::list_elections_response::Election;
use tenure_client::proto::tenure::v1::{Candidate, ElectionTerm};

use super::table::{Column, Table};
use crate::duration::{format_age, format_seconds, format_utc};

pub const ELECTIONS: Table<Election> = Table(&[
    Column::both("ELECTION", "name", |election| json!(election.name)),
    Column::text("EPOCH", |election| json!(running_term(election).map(|term| term.epoch))),
    Column::text("LEADER", |election| json!(running_term(election).map_or("(vacant)".into(), leader_id))),
    Column::text("TOKEN", |election| json!(running_term(election).map(|term| term.token))),
    Column::text("VALUE", |election| json!(running_term(election).map(leader_value))),
    Column::both("CANDIDATES", "candidates", |election| json!(election.candidates)),
    Column::json("vacant", |election| json!(election.vacant)),
    Column::json("term", |election| json!(election.term.as_ref().map(|term| TERMS.object(term)))),
]);

pub const TERMS: Table<ElectionTerm> = Table(&[
    Column::both("EPOCH", "epoch", |term| json!(term.epoch)),
    Column::both("LEADER", "leader", |term| json!(leader_id(term))),
    Column::both("TOKEN", "token", |term| json!(term.token)),
    Column::text("ENDED", |term| json!(format_end(term))),
    Column::both("NOTE", "note", |term| json!(term.note)),
    Column::text("STARTED", |term| json!(format_utc(term.start_unix_ms))),
    Column::text("DURATION", |term| json!(format_length(term))),
    Column::json("value", |term| json!(leader_value(term))),
    Column::json("end", |term| json!(term.end().as_str_name())),
    Column::json("failed", |term| json!(term.failed)),
    Column::json("endRevision", |term| json!(term.end_revision)),
    Column::json("startUnixMs", |term| json!(term.start_unix_ms)),
    Column::json("endUnixMs", |term| json!(term.end_unix_ms)),
]);

pub const CANDIDATES: Table<Candidate> = Table(&[
    Column::text("CANDIDATE", |candidate| json!(candidate.id)),
    Column::text("PRIORITY", |candidate| json!(candidate.priority)),
    Column::text("RANK", |candidate| json!(candidate.rank)),
    Column::text("ELIGIBLE", |candidate| match candidate.ineligible_reason.as_str() {
        "" => json!(true),
        reason => json!(format!("no ({reason})")),
    }),
    Column::text("VALUE", |candidate| json!(candidate.value)),
]);

fn running_term(election: &Election) -> Option<&ElectionTerm> {
    election.term.as_ref().filter(|_| !election.vacant)
}

/// Returns the candidate ID of the term's leader, or `?` if it is unknown.
pub fn leader_id(term: &ElectionTerm) -> String {
    term.leader.as_ref().map_or_else(|| "?".into(), |leader| leader.id.clone())
}

/// Returns the value that the leader proclaimed last, or else the value of its candidacy.
pub fn leader_value(term: &ElectionTerm) -> String {
    let initial_value = term.leader.as_ref().map(|leader| leader.value.clone()).unwrap_or_default();
    // `seq` is 0 until the first proclamation of the term.
    if term.seq > 0 { term.value.clone() } else { initial_value }
}

/// Formats the leader's ID, and its value in parentheses if it has one.
pub fn format_leader(term: &ElectionTerm) -> String {
    match leader_value(term) {
        value if value.is_empty() => leader_id(term),
        value => format!("{} ({value})", leader_id(term)),
    }
}

pub fn format_end(term: &ElectionTerm) -> String {
    match term.end() {
        End::Running => "(current)".to_owned(),
        _ if term.failed => "failed".to_owned(),
        end => end.as_str_name().to_lowercase().replace('_', " "),
    }
}

/// Formats how long a term lasted, or has lasted so far. Returns `?` if a time was not recorded.
fn format_length(term: &ElectionTerm) -> String {
    match (term.end(), term.start_unix_ms, term.end_unix_ms) {
        (End::Running, start, _) => format_age(start),
        (_, 0, _) | (_, _, 0) => "?".into(),
        // The two times may come from the clocks of different members.
        (_, start, end) => format_seconds(end.saturating_sub(start).max(0) / 1_000),
    }
}
