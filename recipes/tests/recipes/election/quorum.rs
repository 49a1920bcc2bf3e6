//! Elections with a quorum: a full store and invalid lists. The scripts tell the rules.

use tenure_proto::tenure::v1::election_policy::Preemption;
use tenure_proto::tenure::v1::*;

use super::fixture::{Fixture, NAME, campaign};
use crate::support::run;

const SESSIONS: [i64; 4] = [1, 2, 3, 4];
const FOUR: [&str; 4] = ["a", "b", "c", "d"];

/// Returns an election with a quorum of 2, in which a leads with rank 10, and b and c wait.
pub fn three_replicas() -> Fixture {
    let fixture = Fixture::with(SESSIONS);
    fixture.store.start_wall_clock();
    fixture.set_policy(listing(&["a", "b", "c"]));
    for (id, session) in [("a", 1), ("b", 2), ("c", 3)] {
        fixture.stand_as(CampaignRequest { live_rank: true, stands_again: true, ..campaign(id, session) });
    }

    fixture.report("a", 1, 0, 10);
    fixture.report("b", 2, 0, 9);
    assert_eq!(fixture.current_leader(), Some((1, "a".into())));
    fixture
}

#[test]
fn full_store_postpones_a_preemption_whose_quorum_needs_the_leader() {
    for (quorum, is_postponed) in [(3, false), (4, true)] {
        let fixture = three_replicas();
        let preemption = Preemption::Graceful.into();
        fixture.set_policy(ElectionPolicy { quorum: Some(quorum), preemption, ..listing(&FOUR) });
        fixture.stand_as(CampaignRequest { priority: 1, rank: 9, live_rank: true, ..campaign("d", 4) });

        fixture.store.set_full(true);
        fixture.set_rank("d", 4, 1, 15);
        assert_eq!(fixture.leader().handover.is_none(), is_postponed);

        fixture.store.set_full(false);
        fixture.reconcile();
        assert_eq!(fixture.leader().handover.unwrap().to_candidate_id, "d");
    }
}

pub fn listing(ids: &[&str]) -> ElectionPolicy {
    let ids = ids.iter().map(|id| (*id).to_owned()).collect();
    ElectionPolicy { replicas: Some(election_policy::Replicas { ids }), ..Default::default() }
}

#[test]
fn invalid_list_of_replicas_is_refused() {
    let fixture = Fixture::with(SESSIONS);
    for (policy, text) in [
        (listing(&["a", "a"]), "listed twice"),
        (listing(&["a"; 65]), "at most 64 replicas"),
        (listing(&[""]), "replica"),
        (ElectionPolicy { quorum: Some(3), ..listing(&["a", "b"]) }, "must not exceed the 2 replicas"),
    ] {
        let request = ElectionPolicyRequest { name: NAME.into(), set: Some(policy) };
        let elections = fixture.elections();
        let error = run(async move { elections.policy(&request).await }).unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
    }
}
