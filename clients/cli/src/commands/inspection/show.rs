//! The subcommand `show`, which prints one lock, election or service in full.

use clap::Args;
use serde_json::{Value, json};
use tenure_client::Client;
use tenure_client::proto::tenure::v1::*;
use tenure_recipes::election::is_starting;

use super::denials::Denials;
use super::queries::{inspect_election, inspect_lock, leader_process, warn_if_cut};
use super::why;
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;
use crate::output::elections::{CANDIDATES, TERMS, format_leader};
use crate::output::jobs::Job;
use crate::output::locks::{self, HOLDERS, LOCKS};
use crate::output::{Format, Output, escape, instances, print_json, print_line, problems};

const SHOW: &str = "\
Shows every lock, election and service with this name. For the lock of a job, also shows when and
where the job last ran, its result, and its schedule with the next three times and the runners.

Examples:
  tenure show jobs/nightly
  tenure show web -o json | jq .service";

#[derive(Args)]
#[command(after_help = SHOW)]
pub struct Show {
    /// The name of a lock, an election or a service
    name: String,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// The description of one lock, election or service, in both output formats.
struct Section {
    kind: &'static str,
    text: String,
    json: Value,
}

impl Show {
    /// Prints the lock, the election and the service with this name. Fails if none of them is
    /// visible to this user.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let mut denials = Denials::default();
        let reads = [
            ("lock", denials.permit("lock", describe_lock(&client, &self.name).await)?),
            ("election", denials.permit("election", describe_election(&client, &self.name).await)?),
            ("service", denials.permit("service", instances::describe(&client, &self.name).await)?),
        ];

        // Omit the kinds that this user may not read, and those of which nothing has this name.
        let mut sections = Vec::new();
        for (kind, description) in reads {
            if let Some((text, json)) = description.flatten() {
                sections.push(Section { kind, text, json });
            }
        }

        let denied_kinds = denials.finish()?;
        let problems = problems::of_name(&client, &self.name).await?;
        if !problems.is_empty() {
            let lines: Vec<_> = problems.iter().map(|problem| escape(&problems::describe(problem))).collect();
            let json = problems.iter().map(problems::to_json).collect();
            sections.push(Section { kind: "problems", text: lines.join("\n"), json });
        }
        if sections.is_empty() {
            let note = match denied_kinds {
                Some(kinds) => format!(" is visible; this user may not read the {kinds} of that name"),
                None => String::new(),
            };
            return Err(Failure::failed(format!("no lock, election or service named {}{note}", self.name)));
        }

        match self.output.format {
            Format::Json => {
                let object: serde_json::Map<String, Value> =
                    sections.into_iter().map(|section| (section.kind.to_owned(), section.json)).collect();
                print_json(&Value::Object(object))
            }
            Format::Table => {
                let texts: Vec<String> = sections.into_iter().map(|section| section.text).collect();
                print_line(&texts.join("\n\n"))
            }
        }
    }
}

/// Returns the lock as text and JSON, or `None` if it has no holder, no waiter, no delay and no
/// job.
async fn describe_lock(client: &Client, name: &str) -> Result<Option<(String, Value)>, Failure> {
    let state = inspect_lock(client, name).await?;
    let job = Job::read(client, name).await?;
    let summary = LockSummary { name: name.to_owned(), ..state.lock.clone().unwrap_or_default() };
    let is_free = state.holders.is_empty()
        && state.waiters.is_empty()
        && summary.delay.is_none()
        && summary.revoked.is_empty();
    if is_free && job.is_none() {
        return Ok(None);
    }

    warn_if_cut("holders", state.holders.len(), summary.holder_count);
    warn_if_cut("waiters", state.waiters.len(), summary.waiter_count);

    let mut text = format!("lock {}\n", escape(name));
    text.push_str(&if is_free { "free".to_owned() } else { lock_text(&state, &summary) });
    let mut json = LOCKS.object(&summary);
    json["holders"] = HOLDERS.array(&state.holders);
    json["waiters"] = locks::queue(&state.waiters).objects.into();

    if let Some(job) = job {
        text.push_str(&format!("\n\n{}", job.text()));
        job.extend_json(&mut json);
    }
    Ok(Some((text, json)))
}

/// Formats the delay, the holders and the queue of a lock that is not free.
fn lock_text(state: &InspectLockResponse, summary: &LockSummary) -> String {
    let mut text = String::new();
    if let Some(delay) = &summary.delay {
        let remaining = duration::format_seconds(delay.remaining_s);
        let holder = match delay.lost_owner_id.as_str() {
            "" => "its holder".to_owned(),
            id => format!("holder {}", escape(id)),
        };
        text.push_str(&format!("delayed for {remaining} because {holder} was lost\n"));
    }
    for holder in &summary.revoked {
        text.push_str(&format!("{}\n", escape(&why::describe_revoked(holder))));
    }
    text.push_str(&HOLDERS.list(&state.holders).text());
    if !state.waiters.is_empty() {
        text.push_str("\n\n");
        text.push_str(&locks::queue(&state.waiters).text());
    }
    text
}

/// Returns the election as text and JSON, or `None` if it has never had a leader and has no
/// candidates.
async fn describe_election(client: &Client, name: &str) -> Result<Option<(String, Value)>, Failure> {
    let state = inspect_election(client, name).await?;
    if state.term.is_none() && state.candidates.is_empty() {
        return Ok(None);
    }

    let mut text = leadership_text(name, &state);
    if !state.candidates.is_empty() {
        text.push_str("\n\n");
        text.push_str(&CANDIDATES.list(&state.candidates).text());
    }

    let ineligible = state.candidates.iter().filter(|candidate| !candidate.ineligible_reason.is_empty());
    let ineligible = ineligible.map(|one| json!({ "id": one.id, "reason": one.ineligible_reason }));
    let unreported = state.candidates.iter().filter(|candidate| candidate.report_missing);
    let json = json!({
        "vacant": state.vacant,
        "pause": state.pause().as_str_name(),
        "term": state.term.as_ref().map(|term| TERMS.object(term)),
        "candidates": state.candidates.iter().map(|candidate| candidate.id.clone()).collect::<Vec<_>>(),
        "ineligible": ineligible.collect::<Vec<_>>(),
        "missingReports": unreported.map(|candidate| &candidate.id).collect::<Vec<_>>(),
        "handoverTo": state.handover.as_ref().map(|handover| handover.to_candidate_id.clone()),
    });
    Ok(Some((text, json)))
}

/// Formats the heading, the leader or the reason for the vacancy, and any requested handover.
fn leadership_text(name: &str, state: &ElectionLeaderResponse) -> String {
    let mut text = format!("election {}\n", escape(name));
    match state.term.as_ref().filter(|_| !state.vacant) {
        Some(term) => text.push_str(&format!(
            "led by {}, epoch {}, token {}",
            escape(&format_leader(term)),
            term.epoch,
            term.token
        )),
        None => text.push_str(&format!("vacant: {}", state.pause().as_str_name().to_lowercase())),
    }
    if !state.vacant && state.term.as_ref().is_some_and(is_starting) {
        text.push_str(", not ready yet");
    }
    if !state.reports.is_empty() {
        text.push_str(&format!("\n{}", escape(&state.reports)));
    }
    if let Some(process) = leader_process(state) {
        let role = if state.vacant { "waiting for the revoked leader, process" } else { "process" };
        text.push_str(&format!("\n{role} {}", escape(&process)));
    }
    if let Some(handover) = &state.handover {
        text.push_str(&format!("\nhandover to {} requested", escape(&handover.to_candidate_id)));
    }
    text
}
