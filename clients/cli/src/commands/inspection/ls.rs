//! The subcommand `ls`, which lists locks, jobs, elections, services and sessions.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use tenure_client::Client;
use tenure_client::proto::tenure::v1::list_elections_response::Election;
use tenure_client::proto::tenure::v1::*;

use super::denials::Denials;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::instances::{format_protection_end, protection_json};
use crate::output::jobs::{self, LastRun};
use crate::output::{self, Format, print_json, print_line, problems, warn};
use crate::{duration, labels};

const EXAMPLES: &str = "\
Examples:
  tenure ls
  tenure ls locks --prefix jobs/
  tenure ls jobs
  tenure ls hosts
  tenure ls sessions -o json";

/// Advice for a user who may not read all names.
const PREFIX_HINT: &str = "listing requires read permission for the whole range; narrow it with --prefix";

/// Number of items per request.
const PAGE_SIZE: i64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Locks,
    Jobs,
    Elections,
    Services,
    Hosts,
    Sessions,
}

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Ls {
    /// Kind of object [default: all but hosts and sessions]
    #[arg(value_enum)]
    kind: Option<Kind>,
    /// List only names with this prefix
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// All items of one kind, as table rows and as JSON.
struct Listing {
    name: &'static str,
    header: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    json: Vec<Value>,
}

impl Listing {
    /// Adds the codes of each item's problems, and a column for them if there are any.
    fn add_problems(&mut self, all: &[Problem]) {
        let codes_of = |json: &Value| -> Vec<&str> {
            let is_own = |problem: &&Problem| {
                self.name.strip_suffix('s') == Some(&problem.kind) && json["name"] == problem.name
            };
            all.iter().filter(is_own).map(|problem| &*problem.code).collect()
        };
        let codes: Vec<_> = self.json.iter().map(codes_of).collect();
        let has_column = codes.iter().any(|codes| !codes.is_empty());
        self.header.extend(has_column.then_some("PROBLEMS"));

        for ((row, json), codes) in self.rows.iter_mut().zip(&mut self.json).zip(codes) {
            row.extend(has_column.then(|| if codes.is_empty() { "-".to_owned() } else { codes.join(",") }));
            json["problems"] = codes.into();
        }
    }
}

impl Ls {
    /// Prints one table for each kind of object, or a single JSON object with all kinds.
    pub async fn run(self) -> Result<(), Failure> {
        if self.kind == Some(Kind::Sessions) && !self.prefix.is_empty() {
            warn("--prefix has no effect on sessions, which have no names");
        }

        let client = self.endpoints.client()?;
        let problems = problems::list(&client).await?;
        let mut listings = self.list_permitted(&client, &problems).await?;
        listings.iter_mut().for_each(|listing| listing.add_problems(&problems));

        if self.output == Format::Json {
            let object: serde_json::Map<String, Value> =
                listings.into_iter().map(|listing| (listing.name.to_owned(), listing.json.into())).collect();
            return print_json(&Value::Object(object));
        }

        // An empty table is printed only if it is the only one.
        let is_single_kind = listings.len() == 1;
        listings.retain(|listing| is_single_kind || !listing.rows.is_empty());
        let tables = listings.into_iter().map(|listing| output::format_table(&listing.header, listing.rows));
        print_line(&tables.collect::<Vec<_>>().join("\n\n"))
    }

    /// Lists the requested kind, or else the default kinds. Warns about those that the user may not
    /// read, and fails if that applies to all of them.
    async fn list_permitted(&self, client: &Client, problems: &[Problem]) -> Result<Vec<Listing>, Failure> {
        let kinds = match self.kind {
            Some(kind) => vec![kind],
            None => vec![Kind::Locks, Kind::Elections, Kind::Services],
        };

        let mut denials = Denials::default();
        let mut listings = Vec::new();
        for kind in kinds {
            let listing = match kind {
                Kind::Locks => denials.permit("locks", list_locks(client, &self.prefix).await)?,
                Kind::Jobs => denials.permit("jobs", list_jobs(client, &self.prefix).await)?,
                Kind::Elections => denials.permit("elections", list_elections(client, &self.prefix).await)?,
                Kind::Services => {
                    denials.permit("services", list_services(client, &self.prefix, problems).await)?
                }
                Kind::Hosts => Some(list_hosts(client, &self.prefix).await?),
                Kind::Sessions => Some(list_sessions(client).await?),
            };
            listings.extend(listing);
        }

        let denied =
            denials.finish().map_err(|failure| Failure::failed(format!("{PREFIX_HINT}: {failure}")))?;
        if let Some(kinds) = denied {
            warn(&format!("this user may not list these {kinds}; {PREFIX_HINT}"));
        }

        // Most clusters have no jobs, and most users no permission for their records. Neither
        // deserves a mention unless jobs were requested.
        if self.kind.is_none() {
            let jobs = Denials::default().permit("jobs", list_jobs(client, &self.prefix).await)?;
            listings.extend(jobs.filter(|listing| !listing.rows.is_empty()));
        }
        Ok(listings)
    }
}

pub const LOCK_HEADER: &[&str] =
    &["LOCK", "MODE", "HOLDER", "TOKEN", "HELD", "LEASE-LEFT", "WAITING", "STATE"];

async fn list_locks(client: &Client, prefix: &str) -> Result<Listing, Failure> {
    let mut listing =
        Listing { name: "locks", header: LOCK_HEADER.to_vec(), rows: Vec::new(), json: Vec::new() };
    let mut request =
        ListLocksRequest { prefix: prefix.to_owned(), limit: PAGE_SIZE, ..ListLocksRequest::default() };

    loop {
        let page = client.admin().list_locks(request.clone()).await?;
        for lock in &page.locks {
            listing.rows.push(lock_row(lock));
            listing.json.push(lock_json(lock));
        }

        match page.locks.last() {
            Some(last) if page.more => request.after = last.name.clone(),
            _ => return Ok(listing),
        }
    }
}

/// Returns the cells for the columns of [`LOCK_HEADER`]. Only the first holder is named.
pub fn lock_row(lock: &LockSummary) -> Vec<String> {
    let mode = match lock.mode() {
        LockMode::Exclusive => "exclusive".to_owned(),
        LockMode::Shared => "shared".to_owned(),
        LockMode::Permits => format!("{}/{}", lock.permits_used, lock.capacity),
    };
    let state = lock_state(lock);
    let waiting = lock.waiter_count.to_string();

    let Some(first) = lock.holders.first().or(lock.revoked.first()) else {
        let none = || "-".to_owned();
        return vec![lock.name.clone(), none(), none(), none(), none(), none(), waiting, state];
    };

    let other_holders = lock.holder_count - 1;
    let more = if other_holders > 0 { format!(" +{other_holders}") } else { String::new() };
    vec![
        lock.name.clone(),
        mode,
        format!("{}{more}", labels::display_name(&first.labels, &first.owner_id)),
        first.token.to_string(),
        duration::format_age(first.since_unix_ms),
        duration::format_seconds(first.remaining_s),
        waiting,
        state,
    ]
}

/// Returns the cell for the state column of a lock.
fn lock_state(lock: &LockSummary) -> String {
    match &lock.delay {
        Some(delay) => {
            format!(
                "delayed {} (holder {} lost)",
                duration::format_seconds(delay.remaining_s),
                delay.lost_owner_id
            )
        }
        None if !lock.revoked.is_empty() && lock.holders.is_empty() => "revoked, stopping".into(),
        None if !lock.revoked.is_empty() => format!("held, {} revoked", lock.revoked.len()),
        None if lock.holder_count > 0 => "held".into(),
        // The lock has waiters but no holder yet.
        None if lock.waiter_count > 0 => "changing".into(),
        None => "free".into(),
    }
}

pub fn lock_json(lock: &LockSummary) -> Value {
    json!({
        "name": lock.name,
        "mode": lock.mode().as_str_name(),
        "holders": lock.holders.iter().map(holder_json).collect::<Vec<_>>(),
        "revoked": lock.revoked.iter().map(holder_json).collect::<Vec<_>>(),
        "holderCount": lock.holder_count,
        "waiterCount": lock.waiter_count,
        "permitsUsed": lock.permits_used,
        "capacity": lock.capacity,
        "delaySeconds": lock.delay.as_ref().map(|delay| delay.remaining_s),
    })
}

pub fn holder_json(holder: &LockHolder) -> Value {
    json!({
        "session": format!("{:x}", holder.session_id),
        "owner": holder.owner_id,
        "labels": holder.labels,
        "mode": holder.mode().as_str_name(),
        "permits": holder.permits,
        "token": holder.token,
        "sinceUnixMs": holder.since_unix_ms,
        "remainingSeconds": holder.remaining_s,
    })
}

async fn list_jobs(client: &Client, prefix: &str) -> Result<Listing, Failure> {
    let last_runs = LastRun::list(client, prefix).await?;
    let rows = last_runs.iter().map(LastRun::row).collect();
    let json = last_runs.iter().map(LastRun::json).collect();
    Ok(Listing { name: "jobs", header: jobs::HEADER.to_vec(), rows, json })
}

async fn list_elections(client: &Client, prefix: &str) -> Result<Listing, Failure> {
    const HEADER: &[&str] = &["ELECTION", "EPOCH", "LEADER", "TOKEN", "VALUE", "CANDIDATES"];
    let mut listing =
        Listing { name: "elections", header: HEADER.to_vec(), rows: Vec::new(), json: Vec::new() };
    let mut request = ListElectionsRequest { prefix: prefix.to_owned(), ..ListElectionsRequest::default() };

    loop {
        let page = client.admin().list_elections(request.clone()).await?;
        for election in &page.elections {
            listing.rows.push(election_row(election));
            listing.json.push(json!({
                "name": election.name,
                "vacant": election.vacant,
                "term": election.term.as_ref().map(term_json),
                "candidates": election.candidates,
            }));
        }

        match page.elections.last() {
            Some(last) if page.more => request.after = last.name.clone(),
            _ => return Ok(listing),
        }
    }
}

fn election_row(election: &Election) -> Vec<String> {
    let waiting = election.candidates.to_string();
    match &election.term {
        Some(term) if !election.vacant => vec![
            election.name.clone(),
            term.epoch.to_string(),
            leader_id(term),
            term.token.to_string(),
            leader_value(term),
            waiting,
        ],
        _ => vec![election.name.clone(), "-".into(), "(vacant)".into(), "-".into(), "-".into(), waiting],
    }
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

pub fn term_json(term: &ElectionTerm) -> Value {
    json!({
        "epoch": term.epoch,
        "token": term.token,
        "leader": leader_id(term),
        "value": leader_value(term),
        "end": term.end().as_str_name(),
        "endRevision": term.end_revision,
        "note": term.note,
        "startUnixMs": term.start_unix_ms,
        "endUnixMs": term.end_unix_ms,
    })
}

/// Lists the services, also those of which only a problem is left.
async fn list_services(client: &Client, prefix: &str, problems: &[Problem]) -> Result<Listing, Failure> {
    const HEADER: &[&str] = &["SERVICE", "INSTANCES", "ROUTABLE", "LOST", "STATE"];
    let mut listing =
        Listing { name: "services", header: HEADER.to_vec(), rows: Vec::new(), json: Vec::new() };
    let mut request =
        ListServicesRequest { prefix: prefix.to_owned(), limit: 1_000, ..ListServicesRequest::default() };

    let mut services = BTreeMap::new();
    for Problem { name, .. } in
        problems.iter().filter(|one| one.kind == "service" && one.name.starts_with(prefix))
    {
        services.insert(name.clone(), Service { name: name.clone(), ..Service::default() });
    }
    loop {
        let page = client.admin().list_services(request.clone()).await?;
        request.after = page.services.last().map(|last| last.name.clone()).unwrap_or_default();
        services.extend(page.services.into_iter().map(|service| (service.name.clone(), service)));
        if !page.more || request.after.is_empty() {
            break;
        }
    }

    for service in services.values() {
        let state = match &service.protection {
            Some(protection) => format!(
                "mass-loss protection keeps {} silent {}",
                service.stale,
                format_protection_end(protection)
            ),
            None => "-".to_owned(),
        };
        let counts = [service.instances, service.routable, service.lost].map(|count| count.to_string());
        let mut row = vec![service.name.clone()];
        row.extend(counts);
        row.push(state);
        listing.rows.push(row);
        listing.json.push(json!({
            "name": service.name,
            "instances": service.instances,
            "routable": service.routable,
            "lost": service.lost,
            "stale": service.stale,
            "protected": service.protection.is_some(),
            "protection": service.protection.as_ref().map(protection_json),
        }));
    }
    Ok(listing)
}

async fn list_hosts(client: &Client, prefix: &str) -> Result<Listing, Failure> {
    let (rows, json) = output::hosts::list(client, prefix).await?;
    Ok(Listing { name: "hosts", header: output::hosts::HEADER.to_vec(), rows, json })
}

async fn list_sessions(client: &Client) -> Result<Listing, Failure> {
    const HEADER: &[&str] = &["SESSION", "CLIENT", "TTL", "OPENED", "COMMAND"];
    let mut listing =
        Listing { name: "sessions", header: HEADER.to_vec(), rows: Vec::new(), json: Vec::new() };
    let mut request = ListSessionsRequest { limit: PAGE_SIZE, after: 0 };

    loop {
        let page = client.admin().list_sessions(request).await?;
        for session in &page.sessions {
            let command = session.labels.get("command").cloned().unwrap_or_default();
            listing.rows.push(vec![
                format!("{:x}", session.id),
                labels::display_name(&session.labels, "-"),
                duration::format_seconds(session.ttl),
                format!("{} ago", duration::format_age(session.opened_unix_ms)),
                command,
            ]);
            listing.json.push(json!({
                "id": format!("{:x}", session.id),
                "ttl": session.ttl,
                "labels": session.labels,
                "openedUnixMs": session.opened_unix_ms,
            }));
        }

        // A cursor of 0 marks the last page.
        if page.next == 0 {
            return Ok(listing);
        }
        request = ListSessionsRequest { limit: PAGE_SIZE, after: page.next };
    }
}
