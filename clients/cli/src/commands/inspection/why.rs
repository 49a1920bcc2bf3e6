//! The subcommand `why`, which explains in one paragraph why a lock is not free, who leads an
//! election, or why instances of a service receive no traffic.

use clap::Args;
use jiff::Timestamp;
use tenure_client::Found;
use tenure_client::proto::tenure::v1::election_leader_response::Pause;
use tenure_client::proto::tenure::v1::{
    ElectionLeaderResponse, InspectLockResponse, LockHolder, LockMode, LockSummary, LockWaiter,
};
use tenure_recipes::election::is_starting;

use super::denials::Denials;
use super::queries::{inspect_election, inspect_lock, leader_process};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::elections::format_leader;
use crate::output::jobs::Job;
use crate::output::{escape, events, instances, print_line, problems, warn};
use crate::{duration, labels, moment};

/// Number of candidates for which the text says why they cannot be elected. `show` lists all.
const INELIGIBLE_NAMED_MAX: usize = 5;

const EXAMPLES: &str = "\
Examples:
  tenure why jobs/nightly
  tenure why db/schema --at 03:00";

/// Follows the report of a free lock if nothing else was found, because any misspelt name is a free lock.
const UNKNOWN_NAME: &str =
    "No election, service, job or earlier grant of this name was found; `tenure ls` lists the names in use.";

/// Maximum number of holders that the paragraph names; there may be more.
const LISTED_HOLDERS_MAX: usize = 3;

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Why {
    /// Name of a lock, an election or a service
    name: String,
    /// Explain a past moment: an age (90m), a local time (03:00, "2026-03-01 03:00"), or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = moment::parse)]
    at: Option<i64>,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Why {
    /// Prints one paragraph each for the election, the service, the lock and the job with this name.
    /// Omits those that this user may not read.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        if let Some(at) = self.at {
            return print_paragraphs(&events::explain_moment(&client, &self.name, at).await?);
        }

        let mut denials = Denials::default();
        let lock = denials.permit("lock", inspect_lock(&client, &self.name).await)?;
        let election = denials.permit("election", inspect_election(&client, &self.name).await)?;
        let service =
            denials.permit("service", instances::lookup(&client, &self.name).await.map_err(Failure::from))?;
        denials.finish()?;

        let mut paragraphs = Vec::new();
        // An unused election is mentioned only if the user may not read the lock of that name.
        if let Some(election) = election
            && (election.term.is_some() || !election.candidates.is_empty() || lock.is_none())
        {
            paragraphs.push(explain_election(&self.name, &election));
        }
        if let Some((found, protection)) = service
            && (!found.is_empty() || (paragraphs.is_empty() && lock.is_none()))
        {
            paragraphs.push(instances::explain(&self.name, &found, protection.as_ref()));
        }
        let job = if lock.is_some() { Job::read(&client, &self.name).await? } else { None };
        let problems = problems::of_name(&client, &self.name).await?;
        let is_free = lock.as_ref().is_some_and(|lock| lock.holders.is_empty());
        // If the name is that of something else, a free lock is not mentioned.
        let is_other = !paragraphs.is_empty() || problems.iter().any(|problem| problem.kind != "job");
        let is_unused = !is_other && lock.as_ref().is_some_and(|lock| !is_in_use(lock));
        if let Some(lock) = lock.filter(|lock| !is_other || is_in_use(lock)) {
            paragraphs.push(explain_lock(&self.name, &lock));
        }

        // The user may be allowed to read only the lock, so errors are ignored.
        let found = if is_free { client.kv().get(&self.name).await.ok() } else { None };
        let key = found.as_ref().and_then(Found::first);
        if let Some(until) = key.and_then(|key| blocked_until(&key.value)) {
            let name = &self.name;
            paragraphs.push(format!(
                "If this is a ShedLock task, the key {name} keeps it blocked until {until}. That is its \
                 lockAtLeastFor, or its lockAtMostFor if a run did not end. If no instance still runs the \
                 task, free it with `tenure del {name}`."
            ));
        }
        paragraphs.extend(job.as_ref().map(Job::explain));
        paragraphs.extend(problems.iter().map(problems::describe));
        paragraphs.extend(events::explain_past(&client, &self.name).await?);

        if is_unused && paragraphs.len() == 1 {
            if key.is_some() {
                let name = escape(&self.name);
                warn(&format!("only a key named {name} was found; `tenure get {name}` prints its value"));
            }
            paragraphs.push(UNKNOWN_NAME.to_owned());
        }
        print_paragraphs(&paragraphs)
    }
}

/// Returns the future time in a key's value, as the ShedLock provider stores it beside its lock.
fn blocked_until(value: &[u8]) -> Option<String> {
    let unix_ms = str::from_utf8(value).ok()?.parse::<Timestamp>().ok()?.as_second() * 1_000;
    (unix_ms > duration::now_unix_ms()).then(|| duration::format_utc(unix_ms))
}

fn print_paragraphs(paragraphs: &[String]) -> Result<(), Failure> {
    let paragraphs: Vec<String> = paragraphs.iter().map(|text| escape(text)).collect();
    print_line(&paragraphs.join("\n"))
}

fn is_in_use(state: &InspectLockResponse) -> bool {
    let is_blocked = state.lock.as_ref().is_some_and(|lock| lock.delay.is_some() || !lock.revoked.is_empty());
    !state.holders.is_empty() || !state.waiters.is_empty() || is_blocked
}

/// Explains who holds or blocks the lock, and who waits for it.
fn explain_lock(name: &str, state: &InspectLockResponse) -> String {
    let summary = state.lock.clone().unwrap_or_default();
    let mut text = if state.holders.is_empty() {
        explain_unheld_lock(name, &summary)
    } else {
        explain_held_lock(name, &summary, &state.holders)
    };

    for holder in summary.revoked.iter().take(LISTED_HOLDERS_MAX) {
        text.push_str(&format!(" {}.", describe_revoked(holder)));
    }
    if let Some(request) = state.holders.iter().find_map(|holder| holder.release_requested.as_ref()) {
        text.push_str(&format!(
            " {} has requested the release of the lock{}.",
            request.by,
            reason_suffix(&request.reason)
        ));
    }

    text.push_str(&explain_queue(&state.waiters));
    text
}

/// Returns the first sentence for a lock without holders, which may still be blocked.
fn explain_unheld_lock(name: &str, summary: &LockSummary) -> String {
    if !summary.revoked.is_empty() {
        return format!("The lock {name} is not free yet.");
    }
    match &summary.delay {
        Some(delay) => format!(
            "The lock {name} is in its lock delay, because {} was lost{}; it will be free in {}.",
            if delay.lost_owner_id.is_empty() { "a holder" } else { &delay.lost_owner_id },
            reason_suffix(&delay.reason),
            duration::format_seconds(delay.remaining_s)
        ),
        None => format!("The lock {name} is free."),
    }
}

/// Returns the first sentence for a held lock. It names at most [`LISTED_HOLDERS_MAX`] holders.
fn explain_held_lock(name: &str, summary: &LockSummary, holders: &[LockHolder]) -> String {
    let listed: Vec<String> = holders.iter().take(LISTED_HOLDERS_MAX).map(describe_holder).collect();
    let unlisted_count = holders.len() - listed.len();
    let more = if unlisted_count > 0 { format!(", and {unlisted_count} more") } else { String::new() };

    let mode = match summary.mode() {
        LockMode::Exclusive => "held".to_owned(),
        LockMode::Shared => "shared".to_owned(),
        LockMode::Permits => format!("held ({} of {} permits)", summary.permits_used, summary.capacity),
    };
    format!("The lock {name} is {mode} by {}{more}.", listed.join("; "))
}

/// Returns the sentence about a lock's waiters, with a leading space.
fn explain_queue(waiters: &[LockWaiter]) -> String {
    let [next, rest @ ..] = waiters else { return " There are no waiters.".to_owned() };

    let client = labels::display_name(&next.labels, &next.owner_id);
    let age = duration::format_age(next.since_unix_ms);
    let more = if rest.is_empty() { String::new() } else { format!(", followed by {} more", rest.len()) };
    format!(" Next is {client}, waiting for {age}{more}.")
}

fn describe_holder(holder: &LockHolder) -> String {
    let client = labels::display_name(&holder.labels, &holder.owner_id);
    let command = holder.labels.get("command").map(|command| format!(" (`{command}`)")).unwrap_or_default();
    let since = duration::format_age(holder.since_unix_ms);
    let remaining = duration::format_seconds(holder.remaining_s);
    format!(
        "{client}{command} for {since} with token {} (the session expires in {remaining} unless renewed)",
        holder.token
    )
}

/// Explains why successors wait for a revoked holder.
pub fn describe_revoked(holder: &LockHolder) -> String {
    let client = labels::display_name(&holder.labels, &holder.owner_id);
    // A negative remaining time means that it is unknown.
    let limit = if holder.remaining_s < 0 {
        "one session TTL".to_owned()
    } else {
        duration::format_seconds(holder.remaining_s)
    };
    format!(
        "Token {} of {client} was revoked; successors wait up to {limit} for the holder to stop",
        holder.token
    )
}

fn reason_suffix(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!(" ({reason})") }
}

/// Explains who leads the election or why it is vacant, and who is next.
fn explain_election(name: &str, state: &ElectionLeaderResponse) -> String {
    let mut text = match state.term.as_ref().filter(|_| !state.vacant) {
        Some(term) => {
            format!(
                "The election {name} is led by {} in epoch {} with token {}.",
                format_leader(term),
                term.epoch,
                term.token
            )
        }
        None => {
            format!("The election {name} has no leader: {}.", describe_pause(state))
        }
    };

    if !state.vacant && state.term.as_ref().is_some_and(is_starting) {
        text.push_str(" The leader is not ready yet.");
    }
    if let Some(term) = state.term.as_ref().filter(|term| !state.vacant && !term.final_ranks.is_empty()) {
        let ranks = term.final_ranks.iter().map(|one| format!("{} from {}", one.rank, one.candidate_id));
        text.push_str(&format!(" The final ranks were {}.", ranks.collect::<Vec<_>>().join(", ")));
    }
    if let Some(process) = leader_process(state) {
        text.push_str(&format!(" The leader runs as process {process}."));
    }
    if !state.vacant && state.term.as_ref().is_some_and(|term| term.stopping) {
        text.push_str(" It has been asked to stop.");
    }
    if let Some(handover) = &state.handover {
        text.push_str(&format!(" A handover to {} has been requested.", handover.to_candidate_id));
    }

    let count = state.candidates.len();
    let (eligible, ineligible): (Vec<_>, Vec<_>) =
        state.candidates.iter().partition(|candidate| candidate.ineligible_reason.is_empty());
    match eligible.first() {
        Some(first) => {
            text.push_str(&format!(" Waiting candidates: {count}; the first in the queue is {}.", first.id));
        }
        None if count == 0 => text.push_str(" There are no other candidates."),
        None => text.push_str(&format!(" Waiting candidates: {count}; none can be elected.")),
    }
    for candidate in eligible.iter().filter(|candidate| candidate.drained).take(INELIGIBLE_NAMED_MAX) {
        text.push_str(&format!(" The candidate {} is on a drained host.", candidate.id));
    }
    for candidate in ineligible.iter().take(INELIGIBLE_NAMED_MAX) {
        text.push_str(&format!(" The candidate {} {}.", candidate.id, candidate.ineligible_reason));
    }
    text
}

/// Returns the reason why a vacant election elects no candidate.
fn describe_pause(state: &ElectionLeaderResponse) -> &str {
    match state.pause() {
        Pause::Quorum => &state.reports,
        Pause::LockDelay => "the last leader was lost, and the lock delay has not expired",
        Pause::Revocation => {
            "the last term was revoked; the successor waits until the deposed leader has stopped, \
             for at most one session TTL"
        }
        Pause::Settle => "waiting for better candidates and final ranks during the settling period",
        Pause::NoCandidate => "there is no eligible candidate",
        Pause::None => "the next leader is being elected",
    }
}
