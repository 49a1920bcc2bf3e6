//! Reads and formats the problems that the members have found.

use serde_json::{Value, json};
use tenure_client::proto::tenure::v1::{ListProblemsRequest, Problem};
use tenure_client::{Client, Error};

use super::warn;
use crate::duration::format_age;

/// Returns the problems that the user may read.
pub async fn list(client: &Client) -> Result<Vec<Problem>, Error> {
    let response = client
        .admin()
        .list_problems(ListProblemsRequest { include_explained: true, ..Default::default() })
        .await?;
    if !response.incomplete.is_empty() {
        warn(&format!("problems may be missing: {}", response.incomplete.join("; ")));
    }
    Ok(response.problems)
}

/// Returns the problems of the locks, jobs, elections, services and hosts with this name.
pub async fn of_name(client: &Client, name: &str) -> Result<Vec<Problem>, Error> {
    let mut problems = list(client).await?;
    problems.retain(|problem| problem.name == name && problem.kind != "member");
    Ok(problems)
}

fn with_age(problem: &Problem) -> String {
    match problem.since_unix_ms {
        0 => problem.message.clone(),
        since_unix_ms => format!("{} ({} ago)", problem.message, format_age(since_unix_ms)),
    }
}

pub fn describe(problem: &Problem) -> String {
    format!("Problem {}: {}. Remedy: {}.", problem.code, with_age(problem), problem.remedy)
}

pub fn to_json(problem: &Problem) -> Value {
    json!({
        "code": problem.code,
        "severity": problem.severity,
        "kind": problem.kind,
        "name": problem.name,
        "alias": Some(&problem.alias).filter(|alias| !alias.is_empty()),
        "problem": problem.message,
        "remedy": problem.remedy,
        "sinceUnixMs": (problem.since_unix_ms != 0).then_some(problem.since_unix_ms),
    })
}
