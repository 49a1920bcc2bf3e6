//! Checks headers: after a member has responded, later requests to it never return an older
//! revision or term, even if it restarted in between. Clients remember the newest term they have
//! seen and reject members that fall behind it.

use std::collections::BTreeMap;

use super::{Finding, Law};
use crate::history::{Header, Moment, Recording};

pub fn check(recording: &Recording) -> Vec<Finding> {
    let mut members: BTreeMap<usize, Vec<Told>> = BTreeMap::new();
    for operation in &recording.operations {
        if let Some((header, _)) = operation.done() {
            let timed = Told { asked: operation.asked, answered: operation.answered, header };
            members.entry(operation.member).or_default().push(timed);
        }
    }

    members.into_iter().flat_map(|(member, headers)| backwards(member, headers)).collect()
}

struct Told {
    asked: Moment,
    answered: Moment,
    header: Header,
}

fn backwards(member: usize, mut headers: Vec<Told>) -> Vec<Finding> {
    headers.sort_by_key(|timed| timed.answered);
    let mut by_invocation: Vec<&Told> = headers.iter().collect();
    by_invocation.sort_by_key(|timed| timed.asked);

    let mut completed = headers.iter().peekable();
    let mut highest = Header::default();
    let mut findings = Vec::new();
    for current in by_invocation {
        while let Some(earlier) = completed.next_if(|earlier| earlier.answered < current.asked) {
            highest.revision = highest.revision.max(earlier.header.revision);
            highest.term = highest.term.max(earlier.header.term);
        }
        if current.header.revision < highest.revision || current.header.term < highest.term {
            findings.push(Finding {
                law: Law::Header,
                what: format!(
                    "member {member} went back from {highest:?} to {:?}, invoked at {}",
                    current.header, current.asked
                ),
            });
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::made_up::{Story, text};
    use super::*;
    use crate::history::{Action, Answer, Outcome};

    fn tell(scenario: &mut Story, invoked_at: Moment, completed_at: Moment, revision: i64, term: u64) {
        let action = Action::Get { key: text("a"), serializable: true };
        scenario.ask(
            invoked_at,
            completed_at,
            action,
            Outcome::Done(Header { revision, term }, Answer::Got(None)),
        );
    }

    fn broken(extend: impl FnOnce(&mut Story)) -> bool {
        let mut scenario = Story::default();
        tell(&mut scenario, 10, 20, 5, 2);
        extend(&mut scenario);
        !check(&scenario.recording).is_empty()
    }

    #[test]
    fn equal_and_concurrent_headers_are_accepted() {
        assert!(!broken(|scenario| tell(scenario, 30, 40, 5, 2)));
        assert!(!broken(|scenario| tell(scenario, 15, 40, 4, 1)));
    }

    #[test]
    fn decreasing_revision_or_term_is_detected() {
        assert!(broken(|scenario| tell(scenario, 30, 40, 4, 2)));
        assert!(broken(|scenario| tell(scenario, 30, 40, 5, 1)));
    }

    #[test]
    fn headers_of_different_members_are_independent() {
        assert!(!broken(|scenario| {
            tell(scenario, 30, 40, 4, 1);
            scenario.recording.operations[1].member = 1;
        }));
    }
}
