//! The findings that belong to no single cluster: splits, and endpoints that do not serve.

use super::checks::{Finding, error, warning};
use super::overview::Overview;
use super::splits::DIFFERENT_CLUSTERS;

pub fn examine(overview: &Overview) -> Vec<Finding> {
    let splits = overview.splits.iter().map(|split| {
        let remedy = if split.code == DIFFERENT_CLUSTERS {
            "clients that mix two clusters can hold the same lock twice: if one was meant to replace the other, \
             compare their origins and keys, and see \"Lost hosts return\" in docs/operations/recovery.md; if they are \
             unrelated, correct the list of endpoints"
        } else {
            "clients can hold the same lock twice: compare the sides with `tenure endpoint status`, stop the \
             members of all but one side, and move their data directories aside; see docs/operations/recovery.md"
        };
        error(split.code, split.problem.clone(), remedy)
    });

    let refusals = overview.refusals.iter().map(|(address, reason)| {
        error(
            "endpoint-refused",
            format!("{address} may belong to another cluster, because it refuses the queries: {reason}"),
            "correct the list of endpoints, or run `tenure doctor` with this endpoint alone",
        )
    });

    let waiting = overview.waiting.iter().map(|(subject, reason)| {
        error(
            "member-waiting",
            format!("{subject} is not serving clients yet: {reason}"),
            "the member starts to serve once this reason is gone; see \"A member waits\" in docs/operations/recovery.md",
        )
    });

    let unreachable = overview.unreachable.iter().map(|address| {
        warning(
            "endpoint-unreachable",
            format!("{address} does not respond, and no member advertises it"),
            "if it should be a member, read its log and `tenure member ls`; if it was retired, remove it from \
             the endpoints of all clients",
        )
    });

    splits.chain(refusals).chain(waiting).chain(unreachable).collect()
}
