//! Checks headers: after a member has responded, later requests to it never return an older
//! revision or term, even if it restarted in between. Clients remember the newest term they have
//! seen and reject members that fall behind it.

use std::collections::BTreeMap;

use super::maximum::Maximum;
use super::{Finding, Guarantee};
use crate::history::{Header, Moment, Operation};

pub fn check(operations: &[Operation], findings: &mut Vec<Finding>) {
    let mut members: BTreeMap<usize, Vec<(&Operation, Moment, Header)>> = BTreeMap::new();
    for operation in operations {
        if let (Some(completed_at), Some(header)) = (operation.completed_at, operation.header()) {
            members.entry(operation.member).or_default().push((operation, completed_at, header));
        }
    }

    for responses in members.values() {
        let revisions = Maximum::new(responses.iter().map(|(_, at, header)| (*at, header.revision)));
        let terms = Maximum::new(responses.iter().map(|(_, at, header)| (*at, header.term)));

        for (operation, _, header) in responses {
            let revision = revisions.before(operation.sent_at);
            let term = terms.before(operation.sent_at);
            if header.revision < revision || header.term < term {
                let message =
                    format!("a member went back from revision {revision} and term {term}: {operation}");
                findings.push(Guarantee::Header.finding(message));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, text};
    use super::*;
    use crate::history::{Outcome, Request, Response};

    fn respond(scenario: &mut Scenario, sent: u64, completed: u64, revision: i64, term: u64) {
        let request = Request::Get { key: text("a"), serializable: true };
        let outcome = Outcome::Done(Header { revision, term }, Response::Got(None));
        scenario.record(sent, completed, request, outcome);
    }

    fn is_violated(extend: impl FnOnce(&mut Scenario)) -> bool {
        let mut scenario = Scenario::default();
        respond(&mut scenario, 10, 20, 5, 2);
        extend(&mut scenario);
        scenario.verdict().violates(Guarantee::Header)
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
            scenario.member = 1;
            respond(scenario, 30, 40, 4, 1);
        }));
    }
}
