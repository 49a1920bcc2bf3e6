//! Checks linearizability in O(n log n) by the revision that every response carries. The revisions
//! give the order, with a write before the reads at its revision, so no order has to be searched
//! for. Two conditions remain beside those of `writes.rs`: each response is true at its place in
//! the order, and the order agrees with the clients' clocks.

use super::maximum::Maximum;
use super::writes::Writes;
use super::{Finding, Guarantee, model};
use crate::history::{FinalHistory, Operation, Outcome, Request};

/// The guarantee for the revision in the response to a grant, a revocation or a query of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseHeaders {
    /// It is at least as new as any revision seen before the request, as in Tenure.
    Linearizable,
    /// It may be older, as in etcd.
    MayLag,
}

/// Checks that each response matches the keys at its revision.
pub fn check_responses(operations: &[Operation], history: &FinalHistory, findings: &mut Vec<Finding>) {
    let revisions = history.first_revision()..=history.last_revision();

    for operation in operations {
        let Outcome::Done(header, response) = &operation.outcome else { continue };
        let revision = header.revision;
        if !revisions.contains(&revision) {
            let message = format!("revision {revision} is outside the history {revisions:?}: {operation}");
            findings.push(Guarantee::Linearizability.finding(message));
            continue;
        }

        let executed_after = if response.created_revision() { revision - 1 } else { revision };
        if let Some(expected) = model::response(&operation.request, history, executed_after)
            && expected != *response
        {
            let message = format!("not true at revision {revision}, expected {expected:?}: {operation}");
            findings.push(Guarantee::Linearizability.finding(message));
        }
    }
}

/// Checks that the order of revisions agrees with the clients' clocks. Once any client has seen a
/// revision, later linearizable requests must not return an older one, and later writes must get a
/// higher one.
pub fn check_order(
    operations: &[Operation],
    writes: &Writes,
    observed: &Maximum<i64>,
    lease_headers: LeaseHeaders,
    findings: &mut Vec<Finding>,
) {
    for (index, operation) in operations.iter().enumerate() {
        let seen = observed.before(operation.sent_at);
        let early_write = writes.revisions.get(&index).copied().filter(|revision| *revision <= seen);

        let header = operation.header().filter(|_| is_linearizable(&operation.request, lease_headers));
        let stale_response = header.map(|header| header.revision).filter(|revision| *revision < seen);

        if let Some(revision) = early_write.or(stale_response) {
            let message = format!(
                "revision {seen} had been seen before this request, which got {revision}: {operation}"
            );
            findings.push(Guarantee::Linearizability.finding(message));
        }
    }
}

/// Returns true if the response's revision must be at least as new as any seen before the request.
fn is_linearizable(request: &Request, lease_headers: LeaseHeaders) -> bool {
    match request {
        Request::Put { .. } | Request::Delete { .. } | Request::Txn { .. } => true,
        Request::Get { serializable, .. } => !serializable,
        Request::Grant { .. } | Request::Revoke { .. } | Request::TimeToLive { .. } => {
            lease_headers == LeaseHeaders::Linearizable
        }
        Request::Compact { .. } | Request::Renew { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::super::all;
    use super::super::scenario::{Scenario, done, pair, text};
    use super::*;
    use crate::history::Response;

    #[test]
    fn stale_read_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.get(100, 110, "a", false, 3, Some(pair("a", "2", 2, 3, 2)));
        scenario.assert_detects("revision 4 had been seen before");
    }

    #[test]
    fn stale_serializable_read_is_accepted() {
        let mut scenario = Scenario::valid();
        scenario.member = 1;
        scenario.get(100, 110, "a", true, 3, Some(pair("a", "2", 2, 3, 2)));
        scenario.assert_accepted();
    }

    #[test]
    fn stale_lease_header_is_detected_unless_it_may_lag() {
        let mut scenario = Scenario::valid();
        scenario.member = 1;
        let outcome = done(3, Response::TimeToLive { exists: false });
        scenario.record(100, 110, Request::TimeToLive { lease: 7 }, outcome);
        scenario.assert_detects("revision 4 had been seen before");

        let verdict = all(&scenario.recording, &scenario.history(), LeaseHeaders::MayLag);
        assert!(verdict.findings.is_empty(), "{verdict:?}");
    }

    #[test]
    fn read_concurrent_with_write_may_see_either_value() {
        let mut scenario = Scenario::valid();
        scenario.put(100, 200, "a", "3", Some(5));
        scenario.change(5, &[("a", Some("3"))]);
        scenario.get(110, 120, "a", false, 4, None);
        scenario.get(130, 140, "a", false, 5, Some(pair("a", "3", 5, 5, 1)));
        scenario.assert_accepted();

        scenario.get(150, 160, "a", false, 4, None);
        scenario.assert_detects("revision 5 had been seen before");
    }

    #[test]
    fn wrong_read_value_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.get(100, 110, "a", false, 4, Some(pair("a", "2", 2, 3, 2)));
        scenario.assert_detects("not true at revision 4");

        let mut scenario = Scenario::valid();
        scenario.get(100, 110, "a", true, 3, Some(pair("a", "1", 2, 2, 1)));
        scenario.assert_detects("not true at revision 3");
    }

    #[test]
    fn response_beyond_last_revision_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.get(100, 110, "a", true, 9, None);
        scenario.assert_detects("revision 9 is outside the history 1..=4");
    }

    #[test]
    fn history_may_begin_after_revision_1() {
        let first = pair("a", "1", 2, 2, 1);
        let history = FinalHistory::after(5, vec![first.clone()], Vec::new());
        let findings_of_read = |revision, kv| {
            let mut scenario = Scenario::default();
            scenario.get(10, 20, "a", false, revision, kv);
            all(&scenario.recording, &history, LeaseHeaders::Linearizable).findings
        };

        assert!(findings_of_read(5, Some(first.clone())).is_empty());
        assert!(findings_of_read(5, None)[0].message.contains("not true at revision 5"));
        assert!(findings_of_read(4, Some(first))[0].message.contains("outside the history"));
    }

    #[test]
    fn write_observed_before_its_request_is_detected() {
        for revision in [Some(5), None] {
            let mut scenario = Scenario::valid();
            scenario.get(100, 110, "z", true, 5, None);
            scenario.put(120, 130, "a", "3", revision);
            scenario.change(5, &[("a", Some("3"))]);
            scenario.assert_detects("revision 5 had been seen before");
        }
    }

    /// Returns a scenario in which `a` is 3 at revision 5.
    fn existing_key() -> Scenario {
        let mut scenario = Scenario::valid();
        scenario.put(100, 110, "a", "3", Some(5));
        scenario.change(5, &[("a", Some("3"))]);
        scenario
    }

    #[test]
    fn swap_despite_failed_comparison_is_detected() {
        let mut scenario = existing_key();
        scenario.swap(120, 130, "a", 3, "4", 6);
        scenario.change(6, &[("a", Some("4"))]);
        scenario.assert_detects("not true at revision 6");
    }

    #[test]
    fn wrong_response_of_failed_swap_is_detected() {
        let failing = |mod_revision, kv| {
            let outcome = done(5, Response::Txn { succeeded: false, responses: vec![Response::Got(kv)] });
            let mut scenario = existing_key();
            scenario.record(120, 130, Request::swap(text("a"), mod_revision, text("4")), outcome);
            scenario
        };
        let current = Some(pair("a", "3", 5, 5, 1));

        failing(3, current.clone()).assert_accepted();
        failing(5, current).assert_detects("not true at revision 5");
        failing(3, None).assert_detects("not true at revision 5");
    }

    #[test]
    fn deletion_that_misses_an_existing_key_is_detected() {
        let mut scenario = existing_key();
        scenario.delete(120, 130, "a", "", done(5, Response::Deleted { count: 0 }));
        scenario.assert_detects("not true at revision 5");
    }
}
