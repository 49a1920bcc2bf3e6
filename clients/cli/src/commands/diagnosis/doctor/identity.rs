//! Finds calls from other clusters, and flags that no longer fit the membership. Such flags do no
//! harm until a member is added, or a backup is restored.

use super::checks::{Finding, error, warning};
use super::survey::Survey;
use crate::commands::cluster::member::initial_cluster;

pub fn examine(survey: &Survey) -> impl Iterator<Item = Finding> {
    foreign_calls(survey).chain(stale_addresses(survey)).chain(stale_lists(survey))
}

fn foreign_calls(survey: &Survey) -> impl Iterator<Item = Finding> {
    survey.metrics().filter_map(|(member, metrics)| {
        let mut callers = metrics.by_label("tenure_foreign_cluster_calling", "caller");
        let caller = match callers.find(|(_, is_calling)| *is_calling > 0.0)? {
            ("predecessor", _) => "the cluster from which this one was recovered",
            _ => "another cluster",
        };

        Some(error(
            "foreign-cluster",
            format!("{caller} has just called member {}, so both may grant the same locks", member.label()),
            "pass all current and former hosts in --endpoints to compare the clusters, and stop the one that \
             clients must not use; see \"Lost hosts return\" in docs/recovery.md",
        ))
    })
}

/// Reports each member that is listed at other peer URLs than it advertises.
pub fn stale_addresses(survey: &Survey) -> impl Iterator<Item = Finding> {
    let stale = survey.metrics().filter(|(_, metrics)| metrics.value("tenure_peer_urls_stale") == Some(1.0));
    stale.filter_map(|(member, _)| {
        let urls = survey.listed.iter().find(|listed| listed.id == member.id)?.peer_urls.join(",");
        let label = member.label();

        Some(warning(
            "stale-peer-urls",
            format!("other members call member {label} at {urls}, which is not its --initial-advertise-peer-urls"),
            format!(
                "if it has moved, run `tenure member update {label} --peer-urls URL` with the value of that flag; \
                 otherwise correct the flag and restart it"
            ),
        ))
    })
}

/// Reports the members with an outdated `--initial-cluster`, unless the cluster's own list may be
/// the wrong one.
fn stale_lists(survey: &Survey) -> Option<Finding> {
    let stale =
        survey.metrics().filter(|(_, metrics)| metrics.value("tenure_initial_cluster_stale") == Some(1.0));
    let names: Vec<String> = stale.map(|(member, _)| member.label()).collect();
    if names.is_empty() || stale_addresses(survey).next().is_some() {
        return None;
    }

    // No member has the ID 0, so none is listed as new.
    let mut listed = survey.listed.clone();
    listed.sort_by(|a, b| a.name.cmp(&b.name));
    let current = initial_cluster(&listed, 0, "");

    Some(warning(
        "stale-initial-cluster",
        format!(
            "the --initial-cluster of {} differs from the current members, so a restore or a lost disk could give \
             an incomplete or empty cluster",
            names.join(", ")
        ),
        format!(
            "add any members that are missing; if none is, set the flag to {current} and restart these members one \
             at a time"
        ),
    ))
}
