//! A term goes to the eligible candidate with the greatest priority, then rank, then age, unless a
//! switchover names another eligible one. Those of drained hosts come last. `commits` judges the elections with a quorum.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{Candidate, Handover};

use super::replay::{Change, INTERNAL, Replay, decode, segments};
use super::{CheckContext, Invariant};
use crate::applications::ELECTIONS;

/// Time after a drain or undrain in which a delayed transaction may still follow the earlier order.
const DRAIN_DOUBT_MS: u64 = 10_000;

#[derive(Default)]
pub struct BestCandidate {
    replay: Replay,
    /// When each key of a host's drain was last written or deleted.
    drain_changes: BTreeMap<String, u64>,
}

impl Invariant for BestCandidate {
    fn name(&self) -> &'static str {
        "the best eligible candidate wins"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        self.replay.advance(context.history, |change| check_terms(&mut self.drain_changes, change))
    }
}

fn check_terms(drain_changes: &mut BTreeMap<String, u64>, change: &Change<'_>) -> Result<(), String> {
    let drains =
        change.puts.keys().chain(change.deleted.keys()).filter(|key| segments(key).first() == Some(&"hosts"));
    drain_changes.extend(drains.map(|key| (key.clone(), change.ms)));
    // Returns `None` while the drain of the candidate's host is in doubt.
    let standing = |kv: &KeyValue| {
        let host = decode::<Candidate>(kv).labels.remove("host").unwrap_or_default();
        let key = format!("{INTERNAL}hosts/all/{host}");
        let is_certain = drain_changes.get(&key).is_none_or(|ms| change.ms > ms + DRAIN_DOUBT_MS);
        is_certain.then(|| (!change.before.contains_key(&key), merit(kv)))
    };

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
        let is_target = handover.is_some_and(|handover| {
            handover.to_session_id == leader.session_id
                || handover.alternative_session_ids.contains(&leader.session_id)
        });
        let mut rivals = change.kept(&candidates).filter(|(_, kv)| !decode::<Candidate>(kv).ineligible);
        if let Some((_, better)) = rivals.find(|(_, kv)| {
            !is_target && standing(kv).zip(standing(winner)).is_some_and(|(rival, winner)| rival > winner)
        }) {
            return Err(format!("{leader:?} was elected in {name} before {:?}", decode::<Candidate>(better)));
        }
    }
    Ok(())
}

fn merit(kv: &KeyValue) -> (i32, i64, Reverse<i64>) {
    let candidate: Candidate = decode(kv);
    (candidate.priority, candidate.rank, Reverse(kv.create_revision))
}
