//! Reads the event history, and formats it as rows, JSON and sentences.

use serde_json::json;
use tenure_client::Client;
use tenure_client::proto::tenure::v1::history_entry::{Kind, State};
use tenure_client::proto::tenure::v1::history_gap::Cause;
use tenure_client::proto::tenure::v1::{HistoryEntry, HistoryGap, ListHistoryRequest, ListHistoryResponse};

use super::table::{Column, Table};
use crate::duration::{self, format_utc};
use crate::failure::Failure;

pub const ENTRIES: Table<HistoryEntry> = Table(&[
    Column::text("STARTED", |entry| json!(format_start(entry))),
    Column::text("DURATION", |entry| json!(format_length(entry))),
    Column::both("KIND", "kind", |entry| json!(entry.kind().as_str_name().to_lowercase())),
    Column::both("NAME", "name", |entry| json!(entry.name)),
    Column::text("WHO", |entry| json!(who(entry))),
    Column::text("TOKEN", |entry| json!((entry.token != 0).then_some(entry.token))),
    Column::both("STATE", "state", |entry| json!(state(entry))),
    Column::both("REASON", "reason", |entry| json!(entry.reason)),
    Column::json("id", |entry| json!(entry.id)),
    Column::json("host", |entry| json!(entry.host)),
    Column::json("pid", |entry| json!(entry.pid)),
    Column::json("token", |entry| json!(entry.token)),
    Column::json("startUnixMs", |entry| json!(entry.start_unix_ms)),
    Column::json("endUnixMs", |entry| json!(entry.end_unix_ms)),
    Column::json("approximate", |entry| json!(entry.approximate)),
    Column::json("revision", |entry| json!(entry.revision)),
    Column::json("epoch", |entry: &HistoryEntry| json!(entry.epoch))
        .only(|entry| entry.kind() == Kind::Election),
    Column::json("version", |entry: &HistoryEntry| json!(entry.version))
        .only(|entry| entry.kind() == Kind::Service),
    Column::json("slot", |entry: &HistoryEntry| json!(entry.slot)).only(is_run),
    Column::json("attempt", |entry: &HistoryEntry| json!(entry.attempt)).only(is_run),
    Column::json("exitCode", |entry: &HistoryEntry| json!(entry.exit_code)).only(is_run),
]);

/// Maximum number of entries that `why` examines.
const EXAMINED_MAX: u32 = 1_000;
/// Maximum number of entries that `why --at` describes.
const DESCRIBED_MAX: usize = 20;

/// Returns the first and last millisecond of the second that a user means by `unix_ms`.
pub fn second_at(unix_ms: i64) -> Result<(i64, i64), Failure> {
    if unix_ms > duration::now_unix_ms() {
        return Err(Failure::usage(format!("--at must be in the past, got {}", format_utc(unix_ms))));
    }
    Ok((unix_ms, if unix_ms % 1_000 == 0 { unix_ms + 999 } else { unix_ms }))
}

/// Returns the entries except the grants under which a listed run took place.
pub fn without_grants_of_runs(entries: &[HistoryEntry]) -> impl Iterator<Item = &HistoryEntry> {
    let is_run_of = |run: &HistoryEntry, grant: &HistoryEntry| {
        run.token == grant.token && run.kind() == Kind::Job && run.name == grant.name
    };
    entries
        .iter()
        .filter(move |entry| entry.kind() != Kind::Lock || !entries.iter().any(|run| is_run_of(run, entry)))
}

fn is_run(entry: &HistoryEntry) -> bool {
    entry.kind() == Kind::Job
}

/// Returns whether an entry is a gap between the runs of a job, or a skip.
fn is_without_run(entry: &HistoryEntry) -> bool {
    matches!(entry.state(), State::Missed | State::Paused | State::Unknown | State::Skipped)
}

fn format_start(entry: &HistoryEntry) -> String {
    let bound = if entry.approximate && entry.kind() == Kind::Service { "<" } else { "" };
    format!("{bound}{}", format_utc(entry.start_unix_ms))
}

/// Formats how long an entry lasted: `4m12s` if it has ended, `4m12s+` if it continues, and `?` if its
/// start is unknown. `<` marks an upper bound. A change of an instance without a duration gets `-`.
fn format_length(entry: &HistoryEntry) -> String {
    // The API has 0 for a time that is absent.
    let start = (entry.start_unix_ms != 0).then_some(entry.start_unix_ms);
    let end = (entry.end_unix_ms != 0).then_some(entry.end_unix_ms);

    let is_instance = entry.kind() == Kind::Service;
    if is_instance && (end.is_none() || end == start) {
        return "-".to_owned();
    }

    let length = match (start, end) {
        (Some(start), Some(end)) => duration::format_seconds(end.saturating_sub(start).max(0) / 1_000),
        (Some(start), None) => format!("{}+", duration::format_age(start)),
        (None, _) => "?".to_owned(),
    };
    // For an instance, it is the start that is approximate.
    if entry.approximate && !is_instance { format!("<{length}") } else { length }
}

/// Describes the gaps. For a name that has entries, omits those of its other kinds.
pub fn gap_notes(history: &ListHistoryResponse, has_name: bool) -> Vec<String> {
    let has_kind = |gap: &HistoryGap| history.entries.iter().any(|entry| entry.kind == gap.kind);
    let shows_all = !has_name || history.entries.is_empty();
    let gaps =
        history.gaps.iter().filter(|gap| shows_all || gap.kind() == Kind::Unspecified || has_kind(gap));
    gaps.map(describe_gap).collect()
}

fn describe_gap(gap: &HistoryGap) -> String {
    let period = match (gap.start_unix_ms, gap.end_unix_ms) {
        (0, 0) => "until now".to_owned(),
        (start, end) => period(start, end),
    };
    let what = match gap.kind() {
        Kind::Lock if gap.only_brief_grants => "brief grants",
        Kind::Lock => "grants",
        Kind::Election => "terms",
        Kind::Job => "runs",
        Kind::Service => "changes of instances",
        Kind::Unspecified => "entries",
    };

    match gap.cause() {
        Cause::NotRecorded => {
            format!(
                "Gap {period}: nothing was recorded (an upgrade, a restore, --event-history=false, or all \
                 members stopped just after a compaction)."
            )
        }
        Cause::Overload => format!("Gap {period}: some {what} were omitted, because there were too many."),
        Cause::Removed | Cause::Unspecified => format!("Gap {period}: older {what} may have been removed."),
    }
}

/// Explains what a name was used for at a moment.
pub async fn explain_moment(client: &Client, name: &str, unix_ms: i64) -> Result<Vec<String>, Failure> {
    let (since_unix_ms, until_unix_ms) = second_at(unix_ms)?;
    let request = ListHistoryRequest { since_unix_ms, until_unix_ms, ..examine(name) };
    let history = client.admin().history(request.clone()).await?;

    // What went wrong comes first, because a large service has more instances than are shown.
    let mut entries: Vec<_> = without_grants_of_runs(&history.entries).collect();
    entries.sort_by_key(|entry| entry.state() == State::Passing);
    let at = format_utc(unix_ms);
    let mut lines: Vec<_> =
        entries.iter().take(DESCRIBED_MAX).map(|entry| format!("At {at}: {}", sentence(entry))).collect();

    if entries.len() > DESCRIBED_MAX {
        lines.push("`tenure history --at` lists the others.".to_owned());
    } else if entries.is_empty() {
        lines.push(format!("At {at}: {name} had no recorded holder, leader, run or instance."));
        let before =
            client.admin().history(ListHistoryRequest { since_unix_ms: 0, limit: 2, ..request }).await?;
        lines.extend(without_grants_of_runs(&before.entries).next().map(earlier));
    }
    lines.extend(gap_notes(&history, true));
    Ok(lines)
}

/// Describes, for each kind, the last use of an idle name and the latest failure that is over.
pub async fn explain_past(client: &Client, name: &str) -> Result<Vec<String>, Failure> {
    let history = client.admin().history(examine(name)).await?;
    let entries: Vec<_> = without_grants_of_runs(&history.entries).collect();

    let notable = |kind: Kind| {
        let own = entries.iter().copied().filter(move |entry| entry.kind() == kind);
        // `why` has described a job's latest run already.
        let is_job = kind == Kind::Job;
        let is_idle = !is_job && own.clone().all(|entry| entry.end_unix_ms != 0);
        let last_use = own.clone().next().filter(|entry| is_idle && !is_failure(entry));
        let described = own.clone().find(|entry| is_job && !is_without_run(entry));
        let mut others = own.filter(|entry| described.is_none_or(|run| !std::ptr::eq(run, *entry)));
        let failure = others.find(|entry| entry.end_unix_ms != 0 && is_failure(entry));
        last_use.into_iter().chain(failure)
    };
    Ok([Kind::Election, Kind::Service, Kind::Lock, Kind::Job]
        .into_iter()
        .flat_map(notable)
        .map(earlier)
        .collect())
}

fn examine(name: &str) -> ListHistoryRequest {
    ListHistoryRequest { name: name.to_owned(), limit: EXAMINED_MAX, ..ListHistoryRequest::default() }
}

fn is_failure(entry: &HistoryEntry) -> bool {
    match entry.state() {
        State::Lost | State::Silent | State::Revoked | State::Failed | State::Interrupted => true,
        State::Missed | State::Unknown => true,
        // A check usually fails while its instance starts.
        State::Critical => !matches!(entry.previous_state(), State::Unspecified | State::Starting),
        State::Resigned => !entry.reason.is_empty(),
        _ => false,
    }
}

fn earlier(entry: &HistoryEntry) -> String {
    format!("Earlier: {}", sentence(entry))
}

fn sentence(entry: &HistoryEntry) -> String {
    let who = who(entry);
    let state = state(entry);
    let period = period(entry.start_unix_ms, entry.end_unix_ms);
    let bound = if entry.approximate { " or earlier" } else { "" };
    let reason = if entry.reason.is_empty() { String::new() } else { format!(" ({})", entry.reason) };

    let action = match entry.kind() {
        Kind::Lock => format!("held the lock with token {}", entry.token),
        Kind::Election => format!("led in epoch {}", entry.epoch),
        Kind::Job if is_without_run(entry) => {
            return format!("the job had no run {period}; {state}{reason}.");
        }
        Kind::Job => "ran the job".to_owned(),
        Kind::Service | Kind::Unspecified => {
            let preposition = if entry.state() == State::Maintenance { "in " } else { "" };
            return format!("instance {who} was {preposition}{state} {period}{bound}{reason}.");
        }
    };
    let still = if entry.end_unix_ms == 0 { "still " } else { "" };
    format!("{who} {action} {period}{bound}; {still}{state}{reason}.")
}

fn period(start_unix_ms: i64, end_unix_ms: i64) -> String {
    let [start, end] = [start_unix_ms, end_unix_ms].map(format_utc);
    match (start_unix_ms, end_unix_ms) {
        (_, 0) => format!("since {start}"),
        (0, _) => format!("until {end}"),
        _ if start == end => format!("at {start}"),
        _ => format!("from {start} to {end}"),
    }
}

fn who(entry: &HistoryEntry) -> String {
    let HistoryEntry { id, host, pid, .. } = entry;
    match entry.kind() {
        Kind::Lock | Kind::Job if !host.is_empty() && !pid.is_empty() => format!("{host}:{pid}"),
        Kind::Lock if !host.is_empty() => format!("{host}/{id}"),
        Kind::Job if is_without_run(entry) => String::new(),
        Kind::Job => if host.is_empty() { "?" } else { host }.to_owned(),
        Kind::Service if !entry.version.is_empty() => format!("{id} ({})", entry.version),
        _ => id.clone(),
    }
}

fn state(entry: &HistoryEntry) -> String {
    entry.state().as_str_name().to_lowercase()
}
