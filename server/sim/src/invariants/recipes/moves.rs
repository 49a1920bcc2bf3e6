//! A transfer asks the leader to stop only after its target, and enough replicas for the quorum, have
//! answered a later question or have stood since. The transfer's ID has a revision from before its start.

use std::collections::BTreeMap;

use tenure_proto::tenure::v1::{Candidate, Handover};

use super::replay::{Change, Replay, decode, segments};
use super::{CheckContext, Invariant};
use crate::applications::ELECTIONS;

/// The least quorum of any list that the operator sets.
const QUORUM_MIN: usize = 2;

#[derive(Default)]
pub struct Moves {
    replay: Replay,
    /// The revision after which each candidate was last known to be alive, by election and ID.
    alive: BTreeMap<(String, String), i64>,
}

impl Invariant for Moves {
    fn name(&self) -> &'static str {
        "a leader is moved only after enough candidates have answered"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        self.replay.advance(context.history, |change| check(&mut self.alive, change))
    }
}

fn check(alive: &mut BTreeMap<(String, String), i64>, change: &Change<'_>) -> Result<(), String> {
    for (key, kv) in &change.puts {
        match segments(key)[..] {
            ["election", name, "candidate", _, _] | ["election", name, "term", "leader", _] => {
                let Candidate { id, answered, since_revision, .. } = decode(kv);
                // Only a leader's key stores the revision of the candidacy.
                let stood = if since_revision > 0 { since_revision } else { kv.create_revision };
                let latest = alive.entry((name.to_owned(), id)).or_default();
                *latest = answered.max(stood).max(*latest);
            }
            ["election", name, "handover"] => {
                let Handover { transfer_id, to_candidate_id: target, .. } = decode(kv);
                let Some(began) =
                    transfer_id.split_once("-after-").and_then(|(_, text)| text.parse::<i64>().ok())
                else {
                    continue;
                };

                let heard =
                    alive.iter().filter(|((election, _), revision)| election == name && **revision > began);
                let heard: Vec<&String> = heard.map(|((_, id), _)| id).collect();
                let has_quorum =
                    ELECTIONS.iter().any(|election| election.name == name && election.quorum().is_some());
                if !heard.contains(&&target) || (has_quorum && heard.len() < QUORUM_MIN) {
                    return Err(format!(
                        "{transfer_id} moves {name} to {target}, although only {heard:?} have answered"
                    ));
                }
            }
            _ => {}
        }
    }
    Ok(())
}
