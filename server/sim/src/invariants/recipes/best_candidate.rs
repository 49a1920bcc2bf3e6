//! A term goes to the eligible candidate with the greatest priority, then rank, then age, unless a
//! switchover names another eligible one. `commits` judges the elections with a quorum.

use std::cmp::Reverse;

use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{Candidate, Handover};

use super::replay::{Change, INTERNAL, Replay, decode, segments};
use super::{CheckContext, Invariant};
use crate::applications::ELECTIONS;

#[derive(Default)]
pub struct BestCandidate {
    replay: Replay,
}

impl Invariant for BestCandidate {
    fn name(&self) -> &'static str {
        "the best eligible candidate wins"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        self.replay.advance(context.history, check_terms)
    }
}

fn check_terms(change: &Change<'_>) -> Result<(), String> {
    for (key, leader_kv) in change.created() {
        let ["election", name, "term", "leader", _] = segments(key)[..] else { continue };
        let leader: Candidate = decode(leader_kv);

        // A candidate that is elected at once never has a key of its own.
        let candidates = format!("{INTERNAL}election/{name}/candidate/");
        let candidacy = format!("{candidates}{}/{:016x}", leader.id, leader.session_id);
        let winner = change.before.get(&candidacy).unwrap_or(leader_kv);
        if decode::<Candidate>(winner).ineligible {
            return Err(format!("the ineligible {leader:?} was elected"));
        }

        if ELECTIONS.iter().any(|election| election.name == name && election.quorum().is_some()) {
            continue;
        }

        let handover =
            change.before.get(&format!("{INTERNAL}election/{name}/handover")).map(decode::<Handover>);
        let is_target = handover.is_some_and(|handover| handover.to_session_id == leader.session_id);
        let mut rivals = change.kept(&candidates).filter(|(_, kv)| !decode::<Candidate>(kv).ineligible);
        if let Some((_, better)) = rivals.find(|(_, kv)| !is_target && merit(kv) > merit(winner)) {
            return Err(format!("{leader:?} was elected in {name} before {:?}", decode::<Candidate>(better)));
        }
    }
    Ok(())
}

fn merit(kv: &KeyValue) -> (i32, i64, Reverse<i64>) {
    let candidate: Candidate = decode(kv);
    (candidate.priority, candidate.rank, Reverse(kv.create_revision))
}
