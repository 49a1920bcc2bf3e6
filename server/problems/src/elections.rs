//! The rules for elections, which judge by the result: a leader that works and stays.
//!
//! An election is vacant if its leader was lost and too few candidates stand, if none is eligible, or
//! if a transfer has left none. So is one that has had no leader for 45 s, or whose leader has been
//! starting, or has been asked to stop its work, for that long. An election whose candidates have all
//! left in good order is only *stopped*.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::internal::RefusedCandidate;
use tenure_proto::majority;
use tenure_proto::tenure::v1::election_policy::Preemption;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::{Candidate, ElectionPolicy, ElectionTerm, RankReport};

use super::{Code, Problem};
use tenure_recipes::election::Eligibility;
use tenure_recipes::election::quorum::Reports;
use tenure_recipes::election::stability::{BRIEF_MS, brief_since, is_starting};
use tenure_recipes::planted::{self, Bug};

/// Time without a working leader that no cause excuses. With the default TTL, it ends a minute after
/// a leader's death.
pub(super) const LEADERLESS_MS: i64 = 45_000;

const ACCEPT_LOSS: &str = "start or repair the missing candidates; if they are lost for good, make sure that \
    they are stopped, and run `tenure transfer {} --to ID --accept-loss`, which loses the commits that only they had";
const LIST_REPLICAS: &str =
    "run `tenure policy election {} --replicas ID,...` with the IDs of its candidates";
const RAISE_QUORUM: &str = "run `tenure policy election {} --quorum N` with a majority of the replicas";
const STOP_UNLISTED: &str = "stop it, or list it by \"Add or remove a replica\" in docs/guides/elect-a-primary.md; a \
    failover can lose the commits that it acknowledges";
const PASS_EPOCHS: &str = "start or repair the missing candidates; if they have seen a later epoch, run \
    `tenure policy election {} --replicas ID,... --after-epoch N` with the greatest that any has seen";
const REPAIR_REPLICAS: &str = "see `tenure why {}` and the candidates' logs; if their data is lost, follow \
    \"Lost replicas\" in docs/guides/elect-a-primary.md";
const REPAIR_CANDIDATES: &str = "start an eligible candidate, or see `tenure why {}` for the reasons";
const STOP_DUPLICATE: &str = "unless it has just restarted, stop one of them; two databases with one ID can \
    acknowledge a commit that a failover loses";
const END_PREEMPTION: &str = "run `tenure policy election {} --preemption never`, and use `tenure transfer`";
const END_TERM: &str = "end what keeps its work from stopping, or run `tenure transfer {} --to ID --force`; \
    for a command, `tenure elect --stop-timeout` prevents this";
const GRANT_PERMISSION: &str =
    "run `tenure grant USER election {}`, or stop that candidate if it has the wrong election or user";
const REPLACE_LEADER: &str = "read the leader's log for the result of its health check; to let another \
    candidate try, run `tenure break {} --token TOKEN` with the token that `tenure why {}` shows";

#[derive(Default)]
pub(super) struct Elections {
    pub cluster_id: u64,
    by_name: BTreeMap<String, Election>,
}

#[derive(Default)]
pub(super) struct Election {
    /// Without their values.
    candidates: Vec<Candidate>,
    pub policy: ElectionPolicy,
    /// The policy or a revocation delays the next term.
    pub is_pausing: bool,
    /// The candidate that has been refused for the longest time.
    pub refused: Option<RefusedCandidate>,
    /// The latest term, without its values and labels.
    term: Option<ElectionTerm>,
}

impl Elections {
    pub fn named(&mut self, name: &str) -> &mut Election {
        self.by_name.entry(name.to_owned()).or_default()
    }

    pub fn add_candidate(&mut self, name: &str, candidate: Candidate) {
        self.named(name).candidates.push(Candidate { value: String::new(), ..candidate });
    }

    pub fn add_term(&mut self, name: &str, term: ElectionTerm) {
        let election = self.named(name);
        let leader =
            term.leader.map(|leader| Candidate { value: String::new(), labels: BTreeMap::new(), ..leader });
        election.term = Some(ElectionTerm { leader, value: String::new(), ..term });
    }

    pub fn is_in_use(&self, name: &str) -> bool {
        let election = self.by_name.get(name);
        election.is_some_and(|election| !election.candidates.is_empty() || election.running_term().is_some())
    }

    /// An election can have several problems, so that short vacancies do not restart another's alert.
    pub fn problems(&self, now_unix_ms: i64) -> impl Iterator<Item = Problem> {
        self.by_name.iter().flat_map(move |(name, election)| {
            let (vacant, degraded) = match election.running_term() {
                Some(term) => (
                    unready_leader(name, term, now_unix_ms).or_else(|| overdue_stop(name, term, now_unix_ms)),
                    election.degradation(name),
                ),
                None => {
                    let vacancy = election.vacancy(name, self.cluster_id, now_unix_ms);
                    let vacant = election.with_refusal(name, vacancy, now_unix_ms);
                    let degraded = election.shortage(name, self.cluster_id).filter(|_| vacant.is_none());
                    (vacant.or_else(|| election.stop(name, now_unix_ms)), degraded)
                }
            };
            [vacant, election.instability(name, now_unix_ms), degraded].into_iter().flatten()
        })
    }
}

impl Election {
    fn running_term(&self) -> Option<&ElectionTerm> {
        self.term.as_ref().filter(|term| term.end() == End::Running)
    }

    fn last_leader(&self) -> Option<&Candidate> {
        self.term.as_ref()?.leader.as_ref()
    }

    /// Returns how the last term ended, unless its leader left on purpose.
    fn failure(&self) -> Option<&'static str> {
        let term = self.term.as_ref()?;
        match term.end() {
            End::SessionExpired if planted::is(Bug::HiddenVacancy) => None,
            End::SessionExpired => Some("lost its session"),
            End::Deposed => Some("was deposed"),
            _ => term.failed.then_some("resigned after a failure"),
        }
    }

    /// Returns how the last term ended if its leader left only for a successor, who has not come.
    fn failed_handover(&self) -> Option<&'static str> {
        let term = self.term.as_ref()?;
        (term.end() == End::Transferred).then_some("stopped for a transfer that has failed")
    }

    /// Reports a vacancy at once if it cannot end by itself, and otherwise once it has lasted too long.
    fn vacancy(&self, name: &str, cluster_id: u64, now_unix_ms: i64) -> Option<Problem> {
        let (ended_epoch, ended_unix_ms) =
            self.term.as_ref().map_or((0, 0), |term| (term.epoch, term.end_unix_ms));
        let problem =
            |predicate: &str| Problem::new(Code::ElectionVacant, name, predicate).since(ended_unix_ms);
        let Some(first_unix_ms) = self.candidates.iter().map(|candidate| candidate.since_unix_ms).min()
        else {
            let id = self.last_leader().map_or("", |leader| &leader.id);
            let cause = self.failure().or_else(|| self.failed_handover())?;
            return Some(problem(&format!("has no leader and no candidates: {id} {cause}")));
        };

        // After an orderly end, a leader is missed only since a candidate has stood.
        let has_failed = self.failure().is_some();
        let since_unix_ms = if has_failed { ended_unix_ms } else { ended_unix_ms.max(first_unix_ms) };
        let is_overdue = is_long_ago(since_unix_ms, now_unix_ms);

        let eligibility = Eligibility::of(&self.policy);
        let vacancy = RankReport { ended_epoch, cluster_id };
        let reports = Reports::new(vacancy, self.last_leader(), self.candidates.iter(), &eligibility);
        if self.policy.quorum() > 0 && reports.winner().is_none() {
            let predicate = format!("has no leader: {}", reports.describe());
            // A leader that has handed over is about to stand again.
            let has_handed_over = self.term.as_ref().is_some_and(|term| term.end() == End::Transferred);
            let returning = self.last_leader().filter(|_| !has_failed);
            let is_stuck = (has_failed || has_handed_over) && !reports.is_attainable(returning);
            let has_eligible =
                self.candidates.iter().any(|candidate| eligibility.reason(candidate).is_none());
            let remedy = match has_eligible {
                _ if reports.unlisted_ahead().is_some() => LIST_REPLICAS,
                _ if self.may_have_lost_epochs(cluster_id) => PASS_EPOCHS,
                true => ACCEPT_LOSS,
                false => REPAIR_REPLICAS,
            };
            return (is_stuck || is_overdue).then(|| problem(&predicate).with_remedy(remedy));
        }

        if self.candidates.iter().all(|candidate| eligibility.lacks_quorum_for(candidate)) {
            let predicate = "has no leader, because its candidates give final ranks, but it has no quorum";
            return Some(problem(predicate).with_remedy(LIST_REPLICAS));
        }
        if self.candidates.iter().all(|candidate| eligibility.reason(candidate).is_some()) {
            return (is_overdue || !self.is_pausing).then(|| {
                let declines = reports.describe_declines();
                problem(&format!("has no leader, because no candidate can be elected{declines}"))
                    .with_remedy(REPAIR_CANDIDATES)
            });
        }
        is_overdue.then(|| {
            problem("has no leader, although a candidate waits")
                .with_remedy("see `tenure why {}` for the delay")
        })
    }

    /// Reports a vacancy after an orderly end, unless the leader's work was complete.
    fn stop(&self, name: &str, now_unix_ms: i64) -> Option<Problem> {
        let term = self.term.as_ref().filter(|term| term.expects_successor)?;
        let predicate = "has had no leader since the last one stopped";
        Problem::if_stopped(Code::ElectionStopped, name, predicate, term.end_unix_ms, now_unix_ms)
    }

    /// Returns whether the election has had no term since it was created, retired or restored.
    fn may_have_lost_epochs(&self, cluster_id: u64) -> bool {
        let report = self.last_leader().and_then(|leader| leader.report);
        self.term.is_none() || report.is_some_and(|report| report.cluster_id != cluster_id)
    }

    /// Reports a vacancy that waits for a replica to return. The warning of a degraded election thus does
    /// not end when its leader is stopped.
    fn shortage(&self, name: &str, cluster_id: u64) -> Option<Problem> {
        let vacancy = RankReport { ended_epoch: self.term.as_ref()?.epoch, cluster_id };
        let eligibility = Eligibility::of(&self.policy);
        let reports = Reports::new(vacancy, self.last_leader(), self.candidates.iter(), &eligibility);

        (!self.candidates.is_empty() && !reports.is_attainable(None)).then(|| {
            let predicate = format!("waits for missing replicas: {}", reports.describe());
            Problem::new(Code::ElectionDegraded, name, predicate)
        })
    }

    /// Reports a working election with a quorum that would not survive the loss of its leader, that has a
    /// replica twice or outside its list, or whose policy is unsafe.
    fn degradation(&self, name: &str) -> Option<Problem> {
        let leader = self.running_term()?.leader.as_ref().filter(|_| self.policy.quorum() > 0)?;
        let problem = |predicate: &str| Problem::new(Code::ElectionDegraded, name, predicate);

        let eligibility = Eligibility::of(&self.policy);
        let reports = Reports::new(RankReport::default(), Some(leader), self.candidates.iter(), &eligibility);
        if let Some(shortage) = reports.describe_shortage(leader) {
            return Some(problem(&format!("cannot fail over: {shortage}")));
        }

        let mut ids = BTreeSet::from([&leader.id]);
        if let Some(duplicate) = self.candidates.iter().find(|candidate| !ids.insert(&candidate.id)) {
            let predicate = format!("has two processes with the ID {}", duplicate.id);
            return Some(problem(&predicate).with_remedy(STOP_DUPLICATE));
        }

        if self.policy.preemption() == Preemption::Graceful {
            let predicate = "has both a quorum and preemption, so a lagging replica can end a working term";
            return Some(problem(predicate).with_remedy(END_PREEMPTION));
        }

        let Some(listed) = self.policy.replicas.as_ref().map(|replicas| &replicas.ids) else {
            let predicate = "has a quorum without a list of replicas, so one replica can count twice";
            return Some(problem(predicate).with_remedy(LIST_REPLICAS));
        };
        let is_unlisted = |one: &&Candidate| one.live_rank && !one.ineligible && !listed.contains(&one.id);
        if let Some(unlisted) = self.candidates.iter().find(is_unlisted) {
            let predicate = format!("has the ranked candidate {}, which is not in its list", unlisted.id);
            return Some(problem(&predicate).with_remedy(STOP_UNLISTED));
        }

        let quorum = self.policy.quorum();
        let has_majority = listed.iter().filter(|id| ids.contains(id)).count() >= majority(listed.len());
        (2 * quorum < listed.len() as i64 && has_majority).then(|| {
            let predicate =
                format!("has a quorum of {quorum} among {} replicas, so a lagging one can win", listed.len());
            problem(&predicate).with_remedy(RAISE_QUORUM)
        })
    }

    /// Adds a refused candidate to the problem of a vacancy. If no other candidate stands, that one makes
    /// a vacancy a problem even after an orderly end.
    fn with_refusal(&self, name: &str, vacancy: Option<Problem>, now_unix_ms: i64) -> Option<Problem> {
        let Some(RefusedCandidate { user, since_unix_ms, .. }) = &self.refused else { return vacancy };

        let problem = vacancy.or_else(|| {
            let ended_unix_ms = self.term.as_ref().map_or(0, |term| term.end_unix_ms);
            let is_overdue = ended_unix_ms == 0 || is_long_ago(ended_unix_ms, now_unix_ms);
            let problem = Problem::new(Code::ElectionVacant, name, "has no leader");
            (is_overdue && self.candidates.is_empty())
                .then(|| problem.since(ended_unix_ms.max(*since_unix_ms)))
        })?;
        let predicate =
            format!("{}; the user {user:?} keeps trying to stand without permission", problem.predicate);
        Some(Problem { predicate, remedy: GRANT_PERMISSION, ..problem })
    }

    fn instability(&self, name: &str, now_unix_ms: i64) -> Option<Problem> {
        let term = self.term.as_ref()?;
        let brief =
            brief_since(term, &self.policy, now_unix_ms).filter(|since| is_long_ago(*since, now_unix_ms));
        let is_in_use =
            self.running_term().is_some() || !self.candidates.is_empty() || self.failure().is_some();

        let predicate = "has lost its leader through a failure";
        let repeated = Problem::if_repeated(
            Code::ElectionUnstable,
            name,
            predicate,
            &term.failures_unix_ms,
            now_unix_ms,
        );
        repeated.filter(|_| is_in_use).or_else(|| {
            // A single slow start is not a series.
            let brief = brief.filter(|_| {
                term.brief_since_unix_ms > 0 && unready_leader(name, term, now_unix_ms).is_none()
            });
            let predicate =
                format!("keeps losing its leaders before they have worked for {} s", BRIEF_MS / 1_000);
            Some(Problem::new(Code::ElectionUnstable, name, predicate).since(brief?))
        })
    }
}

fn unready_leader(name: &str, term: &ElectionTerm, now_unix_ms: i64) -> Option<Problem> {
    let leader = term.leader.as_ref().filter(|_| term.end() == End::Running && is_starting(term))?;

    let since_unix_ms = term.start_unix_ms;
    let predicate = format!("has no working leader: {} was elected, but has not become ready", leader.id);
    let problem = Problem::new(Code::ElectionVacant, name, predicate).since(since_unix_ms);
    is_long_ago(since_unix_ms, now_unix_ms).then(|| problem.with_remedy(REPLACE_LEADER))
}

fn overdue_stop(name: &str, term: &ElectionTerm, now_unix_ms: i64) -> Option<Problem> {
    // A term that version 0.7.0 stored has no time, and is marked only if its stop is overdue.
    let since_unix_ms = term.stopping_unix_ms;
    let is_overdue = term.stopping && (since_unix_ms == 0 || is_long_ago(since_unix_ms, now_unix_ms));

    let id = &term.leader.as_ref().filter(|_| is_overdue)?.id;
    let predicate = format!("may have no working leader: {id} was asked to stop, but has not resigned");
    Some(Problem::new(Code::ElectionVacant, name, predicate).since(since_unix_ms).with_remedy(END_TERM))
}

fn is_long_ago(unix_ms: i64, now_unix_ms: i64) -> bool {
    unix_ms > 0 && now_unix_ms.saturating_sub(unix_ms) >= LEADERLESS_MS
}
