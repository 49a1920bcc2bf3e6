//! Checks headers: after a member has responded, later requests to it never return an older
//! revision or term, even if it restarted in between. Clients remember the newest term they have
//! seen and reject members that fall behind it.

use std::collections::BTreeMap;

use super::{Finding, Guarantee};
use crate::history::{Header, Recording, Timestamp};

pub fn check(recording: &Recording) -> Vec<Finding> {
    let mut members: BTreeMap<usize, Vec<TimedHeader>> = BTreeMap::new();
    for operation in &recording.operations {
        if let Some((header, _)) = operation.response() {
            let timed = TimedHeader {
                invoked_at: operation.invoked_at,
                completed_at: operation.completed_at,
                header,
            };
            members.entry(operation.member).or_default().push(timed);
        }
    }

    members.into_iter().flat_map(|(member, headers)| find_regressions(member, headers)).collect()
}

struct TimedHeader {
    invoked_at: Timestamp,
    completed_at: Timestamp,
    header: Header,
}

fn find_regressions(member: usize, mut headers: Vec<TimedHeader>) -> Vec<Finding> {
    headers.sort_by_key(|timed| timed.completed_at);
    let mut by_invocation: Vec<&TimedHeader> = headers.iter().collect();
    by_invocation.sort_by_key(|timed| timed.invoked_at);

    let mut completed = headers.iter().peekable();
    let mut highest = Header::default();
    let mut findings = Vec::new();
    for current in by_invocation {
        while let Some(earlier) = completed.next_if(|earlier| earlier.completed_at < current.invoked_at) {
            highest.revision = highest.revision.max(earlier.header.revision);
            highest.term = highest.term.max(earlier.header.term);
        }
        if current.header.revision < highest.revision || current.header.term < highest.term {
            findings.push(Finding {
                guarantee: Guarantee::Header,
                message: format!(
                    "member {member} went back from {highest:?} to {:?}, invoked at {}",
                    current.header, current.invoked_at
                ),
            });
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, text};
    use super::*;
    use crate::history::{Action, Outcome, Response};

    fn respond(
        scenario: &mut Scenario,
        invoked_at: Timestamp,
        completed_at: Timestamp,
        revision: i64,
        term: u64,
    ) {
        let action = Action::Get { key: text("a"), serializable: true };
        scenario.record(
            invoked_at,
            completed_at,
            action,
            Outcome::Done(Header { revision, term }, Response::Got(None)),
        );
    }

    fn is_violated(extend: impl FnOnce(&mut Scenario)) -> bool {
        let mut scenario = Scenario::default();
        respond(&mut scenario, 10, 20, 5, 2);
        extend(&mut scenario);
        !check(&scenario.recording).is_empty()
    }

    #[test]
    fn equal_and_concurrent_headers_are_accepted() {
        assert!(!is_violated(|scenario| respond(scenario, 30, 40, 5, 2)));
        assert!(!is_violated(|scenario| respond(scenario, 15, 40, 4, 1)));
    }

    #[test]
    fn decreasing_revision_or_term_is_detected() {
        assert!(is_violated(|scenario| respond(scenario, 30, 40, 4, 2)));
        assert!(is_violated(|scenario| respond(scenario, 30, 40, 5, 1)));
    }

    #[test]
    fn headers_of_different_members_are_independent() {
        assert!(!is_violated(|scenario| {
            respond(scenario, 30, 40, 4, 1);
            scenario.recording.operations[1].member = 1;
        }));
    }
}
