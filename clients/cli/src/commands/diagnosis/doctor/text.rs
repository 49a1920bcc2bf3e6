//! Formats findings for a reader: causes before their effects, and one paragraph for each code.

use std::collections::BTreeSet;

use tenure_problems::Severity;
use tenure_proto::tenure::v1::Problem;

use super::checks::{Finding, is_of_cluster};
use crate::duration::format_age;
use crate::output::escape;

/// Each of these can cause later ones. Other errors precede them all, and other warnings follow.
const CAUSES_FIRST: [&str; 14] = [
    "clock-skew",
    "stale-peer-urls",
    "slow-disk",
    "member-unreachable",
    "no-quorum",
    "no-leader",
    "member-waiting",
    "member-unhealthy",
    "member-lagging",
    "host-down",
    "service-protected",
    "service-down",
    "service-below-minimum",
    "election-vacant",
];
/// Number of subjects that a line names.
const NAMES_MAX: usize = 20;
/// Number of different statements about applications in a paragraph.
const STATEMENTS_MAX: usize = 4;

/// Returns a paragraph for each code.
pub fn paragraphs<'a>(findings: impl Iterator<Item = &'a Finding>) -> Vec<String> {
    let mut findings: Vec<_> = findings.collect();
    findings.sort_by_key(|finding| {
        let position = CAUSES_FIRST.iter().position(|code| *code == finding.code);
        (position.is_none() && finding.severity == Severity::Warning, position, finding.severity)
    });

    group(findings, |finding| &finding.code).into_iter().map(paragraph).collect()
}

/// Returns a line for each reason why problems may be missing, with the members to which it applies.
pub fn gaps(incomplete: &[String]) -> String {
    let parts = incomplete.iter().map(|gap| gap.split_once(": ").unwrap_or(("", gap)));
    let lines = group(parts, |(_, reason)| reason).into_iter().map(|same| {
        let subjects = same.iter().map(|(subject, _)| *subject).collect::<Vec<_>>().join(", ");
        let separator = if subjects.is_empty() { "" } else { ": " };
        escape(&format!("incomplete: {subjects}{separator}{}", same[0].1))
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns a paragraph that leads from each alias in the alerts to its subject, if there are any.
pub fn aliases(problems: &[Problem]) -> Option<String> {
    let hidden = problems.iter().filter(|problem| !problem.alias.is_empty());
    let lines: BTreeSet<String> =
        hidden.map(|problem| escape(&format!("  {} is {}", problem.alias, problem.name))).collect();
    (!lines.is_empty()).then(|| format!("names in alerts:\n{}", Vec::from_iter(lines).join("\n")))
}

/// Joins names, and only counts those beyond the limit.
pub fn list(names: &[&str]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((listed, more @ [_, ..])) => format!("{} and {} more", listed.join(", "), more.len()),
        _ => names.join(", "),
    }
}

/// Formats the findings of one code. A few codes have more than one remedy.
fn paragraph(findings: Vec<&Finding>) -> String {
    let mut lines = Vec::new();
    for alike in group(findings, general_remedy) {
        let first = alike[0];
        let is_literal = alike.iter().all(|finding| finding.remedy == first.remedy);
        let remedy = if is_literal { &first.remedy } else { general_remedy(first) };

        let mut statements =
            group(alike, |one| (one.severity, one.predicate.as_ref().unwrap_or(&one.problem)));
        let is_long = !is_of_cluster(&first.kind) && statements.len() > STATEMENTS_MAX + 1;
        let rest = if is_long { statements.split_off(STATEMENTS_MAX).concat() } else { Vec::new() };

        lines.extend(statements.iter().map(|same| line(same, same[0].predicate.as_deref())));
        lines.extend(is_long.then(|| line(&rest, Some("has it too; `-o json` has the details"))));
        lines.push(format!("  remedy: {}", escape(remedy)));
    }
    lines.join("\n")
}

/// States the `predicate` of one or more findings.
fn line(findings: &[&Finding], predicate: Option<&str>) -> String {
    let Finding { severity, code, kind, problem, .. } = findings[0];
    let names: Vec<&str> = findings.iter().map(|finding| &*finding.name).collect();
    let statement = match predicate.filter(|_| names.len() > 1) {
        Some(predicate) => format!("each of the {} {kind}s {} {predicate}", names.len(), list(&names)),
        None => problem.clone(),
    };

    let times = findings.iter().map(|finding| finding.since_unix_ms).filter(|unix_ms| *unix_ms != 0);
    let age = match times.clone().max().map(format_age).zip(times.min().map(format_age)) {
        None => String::new(),
        Some((latest, earliest)) if latest == earliest => format!(" ({latest} ago)"),
        Some((latest, earliest)) => format!(" ({latest} to {earliest} ago)"),
    };
    escape(&format!("{} [{code}]: {statement}{age}", severity.as_str()))
}

fn general_remedy(finding: &Finding) -> &str {
    finding.general_remedy.as_ref().unwrap_or(&finding.remedy)
}

/// Collects the items with equal keys, in the order of their first appearance.
fn group<T: Copy, K: PartialEq>(items: impl IntoIterator<Item = T>, key_of: impl Fn(T) -> K) -> Vec<Vec<T>> {
    let mut groups: Vec<(K, Vec<T>)> = Vec::new();
    for item in items {
        let key = key_of(item);
        match groups.iter_mut().find(|(other, _)| *other == key) {
            Some((_, group)) => group.push(item),
            None => groups.push((key, vec![item])),
        }
    }
    groups.into_iter().map(|(_, group)| group).collect()
}

#[cfg(test)]
mod tests {
    use tenure_problems::{Code, Problem};

    use super::*;

    fn format(problems: impl IntoIterator<Item = Problem>) -> String {
        let findings: Vec<Finding> =
            problems.into_iter().map(|problem| problem.to_message().into()).collect();
        paragraphs(findings.iter()).join("\n\n")
    }

    #[test]
    fn subjects_share_a_remedy_whose_words_are_their_names() {
        let text =
            format(["service", "it", "a b"].map(|name| Problem::new(Code::ServiceDown, name, "is down")));
        let expected = "error [service-down]: each of the 3 services service, it, a b is down\n  remedy: start \
            an instance, or see `tenure why NAME`; if it is gone for good, run `tenure retire service NAME`";
        assert_eq!(text, expected);

        assert!(format([Problem::new(Code::ServiceDown, "web", "is down")]).contains("`tenure why web`"));
    }

    #[test]
    fn paragraph_is_bounded_and_counts_what_it_leaves_out() {
        let vacant =
            |number| Problem::new(Code::ElectionVacant, &format!("e{number}"), format!("lost {number}"));
        let text = format((0..100).map(vacant));
        assert!(text.lines().count() == 6 && text.contains("e23 and 76 more has it too"), "{text}");
    }
}
