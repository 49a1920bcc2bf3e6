//! The rules for elections and locks.

use std::collections::BTreeMap;

use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::{Candidate, ElectionPolicy, ElectionTerm, LockQueued};

use super::{Code, PATIENCE_MS, Problem};
use crate::election::ineligible_reason;
use crate::planted::{self, Bug};

#[derive(Default)]
pub(super) struct Grants {
    elections: BTreeMap<String, Election>,
    /// The time at which each lock's first waiter with a time limit arrived.
    waits: BTreeMap<String, i64>,
}

#[derive(Default)]
pub(super) struct Election {
    /// Kept only during a vacancy.
    pub candidates: Vec<Candidate>,
    pub policy: ElectionPolicy,
    /// The policy or a revocation delays the next term.
    pub is_pausing: bool,
    has_leader: bool,
    /// How the last term ended, unless its leader left on purpose.
    failure: Option<String>,
    vacant_since_unix_ms: i64,
}

impl Grants {
    pub fn election(&mut self, name: &str) -> &mut Election {
        self.elections.entry(name.to_owned()).or_default()
    }

    pub fn add_term(&mut self, name: &str, term: ElectionTerm) {
        let fate = match term.end() {
            End::SessionExpired if planted::is(Bug::HiddenVacancy) => None,
            End::SessionExpired => Some("lost its session"),
            End::Deposed => Some("was deposed"),
            End::Resigned if term.failed => Some("resigned after a failure"),
            End::Running | End::Resigned | End::Transferred | End::Closed => None,
        };

        let election = self.election(name);
        election.has_leader = term.end() == End::Running;
        if election.has_leader {
            election.candidates = Vec::new();
        }
        election.vacant_since_unix_ms = term.end_unix_ms;
        election.failure = fate.map(|fate| format!("{} {fate}", term.leader.unwrap_or_default().id));
    }

    pub fn has_candidates(&self, name: &str) -> bool {
        self.elections.get(name).is_some_and(|election| !election.candidates.is_empty())
    }

    pub fn has_waiter(&self, name: &str) -> bool {
        self.waits.contains_key(name)
    }

    /// A waiter without a time limit is a standby, which may wait for months.
    pub fn add_waiter(&mut self, name: &str, waiter: &LockQueued) {
        if waiter.has_deadline {
            self.waits.insert(name.to_owned(), waiter.since_unix_ms);
        }
    }

    pub fn problems(&self, now_unix_ms: i64) -> impl Iterator<Item = Problem> {
        let waits = self.waits.iter().filter_map(move |(name, &since)| {
            let waited_ms = now_unix_ms.saturating_sub(since);
            (since > 0 && waited_ms >= PATIENCE_MS).then(|| {
                let predicate = format!("has kept a client waiting for {} minutes", waited_ms / 60_000);
                Problem::new(Code::LockLongWait, name, predicate).since(since)
            })
        });
        self.elections.iter().filter_map(|(name, election)| election.problem(name)).chain(waits)
    }
}

impl Election {
    fn problem(&self, name: &str) -> Option<Problem> {
        let can_lead = |candidate| ineligible_reason(candidate, &self.policy.required_labels).is_none();
        let predicate = match self.candidates.len() {
            _ if self.has_leader => return None,
            0 => format!("has no leader and no candidates: {}", self.failure.as_ref()?),
            _ if self.is_pausing || self.candidates.iter().any(can_lead) => return None,
            _ => "has no leader, because no candidate can be elected".to_owned(),
        };
        Some(Problem::new(Code::ElectionVacant, name, predicate).since(self.vacant_since_unix_ms))
    }
}
