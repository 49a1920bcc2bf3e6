//! The subcommand `ls`, which lists locks, jobs, elections, services and sessions.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use serde_json::json;
use tenure_client::Client;
use tenure_client::proto::tenure::v1::{Problem, Service, Session};

use super::denials::Denials;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::elections::ELECTIONS;
use crate::output::instances::{format_protection_end, protection_json};
use crate::output::jobs::{JOBS, Job};
use crate::output::locks::LOCKS;
use crate::output::table::{Column, Listing, Table};
use crate::output::{Format, Output, hex, hosts, print_json, print_line, problems, warn};
use crate::{duration, labels, pages};

const EXAMPLES: &str = "\
Examples:
  tenure ls
  tenure ls locks --prefix jobs/
  tenure ls jobs
  tenure ls hosts
  tenure ls sessions -o json";

/// Advice for a user who may not read all names.
const PREFIX_HINT: &str = "listing requires read permission for the whole range; narrow it with --prefix";

const SERVICES: Table<Service> = Table(&[
    Column::both("SERVICE", "name", |service| json!(service.name)),
    Column::both("INSTANCES", "instances", |service| json!(service.instances)),
    Column::both("ROUTABLE", "routable", |service| json!(service.routable)),
    Column::both("LOST", "lost", |service| json!(service.lost)),
    Column::text("STATE", |service| json!(describe_protection(service))),
    Column::json("stale", |service| json!(service.stale)),
    Column::json("protected", |service| json!(service.protection.is_some())),
    Column::json("protection", |service| json!(service.protection.as_ref().map(protection_json))),
]);

const SESSIONS: Table<Session> = Table(&[
    Column::both("SESSION", "id", |session| hex(session.id)),
    Column::text("CLIENT", |session| json!(labels::display_name(&session.labels, "-"))),
    Column::text("TTL", |session| json!(duration::format_seconds(session.ttl))),
    Column::text("OPENED", |session| json!(duration::format_age(session.opened_unix_ms) + " ago")),
    Column::text("COMMAND", |session| json!(session.labels.get("command").map_or("", String::as_str))),
    Column::json("ttl", |session| json!(session.ttl)),
    Column::json("labels", |session| json!(session.labels)),
    Column::json("openedUnixMs", |session| json!(session.opened_unix_ms)),
]);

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
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Locks => "locks",
            Kind::Jobs => "jobs",
            Kind::Elections => "elections",
            Kind::Services => "services",
            Kind::Hosts => "hosts",
            Kind::Sessions => "sessions",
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
        listings.iter_mut().for_each(|(kind, listing)| add_problems(*kind, listing, &problems));

        if self.output.format == Format::Json {
            return print_json(
                &listings.into_iter().map(|(kind, listing)| (kind.name(), listing.objects)).collect(),
            );
        }

        // An empty table is printed only if it is the only one.
        let is_single_kind = listings.len() == 1;
        listings.retain(|(_, listing)| is_single_kind || !listing.rows.is_empty());
        let tables = listings.into_iter().map(|(_, listing)| listing.text());
        print_line(&tables.collect::<Vec<_>>().join("\n\n"))
    }

    /// Lists the requested kind, or else the default kinds. Warns about those that the user may not
    /// read, and fails if that applies to all of them.
    async fn list_permitted(
        &self,
        client: &Client,
        problems: &[Problem],
    ) -> Result<Vec<(Kind, Listing)>, Failure> {
        let kinds = match self.kind {
            Some(kind) => vec![kind],
            None => vec![Kind::Locks, Kind::Elections, Kind::Services],
        };

        let mut denials = Denials::default();
        let mut listings = Vec::new();
        for kind in kinds {
            let listing = denials.permit(kind.name(), self.list(client, kind, problems).await)?;
            listings.extend(listing.map(|listing| (kind, listing)));
        }

        let has_names = self.kind != Some(Kind::Sessions);
        let advise =
            |failure| if has_names { Failure::failed(format!("{PREFIX_HINT}: {failure}")) } else { failure };
        let denied = denials.finish().map_err(advise)?;
        if let Some(kinds) = denied {
            warn(&format!("this user may not list these {kinds}; {PREFIX_HINT}"));
        }

        // Most clusters have no jobs, and most users no permission for their records. Neither
        // deserves a mention unless jobs were requested.
        if self.kind.is_none() {
            let jobs = Denials::default().permit("jobs", self.list(client, Kind::Jobs, problems).await)?;
            listings.extend(jobs.filter(|jobs| !jobs.rows.is_empty()).map(|jobs| (Kind::Jobs, jobs)));
        }
        Ok(listings)
    }

    async fn list(&self, client: &Client, kind: Kind, problems: &[Problem]) -> Result<Listing, Failure> {
        let prefix = &self.prefix;
        Ok(match kind {
            Kind::Locks => LOCKS.list(&pages::locks(client, prefix).await?),
            Kind::Jobs => JOBS.list(&Job::list(client, prefix).await?),
            Kind::Elections => ELECTIONS.list(&pages::elections(client, prefix).await?),
            Kind::Services => list_services(client, prefix, problems).await?,
            Kind::Hosts => hosts::list(client, prefix).await?,
            Kind::Sessions => SESSIONS.list(&pages::sessions(client).await?),
        })
    }
}

/// Adds the codes of each item's problems, and a column for them if there are any.
fn add_problems(kind: Kind, listing: &mut Listing, all: &[Problem]) {
    let mut cells = Vec::new();
    for object in &mut listing.objects {
        let is_own = |problem: &&Problem| {
            kind.name().strip_suffix('s') == Some(&problem.kind) && object["name"] == problem.name
        };
        let codes: Vec<&str> = all.iter().filter(is_own).map(|problem| &*problem.code).collect();
        cells.push(codes.join(","));
        object["problems"] = codes.into();
    }
    listing.add_optional("PROBLEMS", cells);
}

/// Lists the services, also those of which only a problem is left.
async fn list_services(client: &Client, prefix: &str, problems: &[Problem]) -> Result<Listing, Failure> {
    let troubled = problems.iter().filter(|one| one.kind == "service" && one.name.starts_with(prefix));
    let placeholders = troubled.map(|problem| Service { name: problem.name.clone(), ..Service::default() });
    let (stored, _) = pages::services(client, prefix).await?;

    let services: BTreeMap<_, _> =
        placeholders.chain(stored).map(|service| (service.name.clone(), service)).collect();
    Ok(SERVICES.list(services.values()))
}

fn describe_protection(service: &Service) -> Option<String> {
    let end = format_protection_end(service.protection.as_ref()?);
    Some(format!("mass-loss protection keeps {} silent {end}", service.stale))
}
