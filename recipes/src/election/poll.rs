//! Decides whether a transfer may stop the leader, from the answers of the candidates. Pure: the
//! caller reads the state, asks the questions, watches renewals and measures the time.
//!
//! The leader is asked to hand over once all of these hold:
//!
//! 1. A target has answered.
//! 2. With a quorum, enough replicas for it have answered, and that target has reached the *mark*:
//!    the greatest first answer of a standby. The mark does not follow later answers or the leader,
//!    because a replica under load would never reach it.
//! 3. No candidate that could change the choice or the mark is still expected to answer.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::transfer_event::Reason;
use tenure_proto::tenure::v1::{Candidate, ElectionTerm, Handover, TransferRequest};

use super::placement;
use super::questions::can_be_asked;
use super::quorum::{can_report, list};
use super::rules::{self, TransferStatus, Verdict};
use super::state::{State, StoredValue};
use crate::level;
use crate::numbers::{HasSession, SessionId};
use crate::planted::{self, Bug};

/// Maximum number of targets, and of replicas, that are asked.
const ASKED_MAX: usize = 64;
/// Time in which a healthy candidate answers a question, or its renewal is noticed.
const PATIENCE: Duration = Duration::from_secs(1);
/// Time between two questions to a target that lags.
const REPEAT_AFTER: Duration = Duration::from_millis(200);

type Stored = StoredValue<Candidate>;

/// The questions of one transfer, and what their answers have shown so far.
#[derive(Debug)]
pub struct Poll {
    pub(super) request: TransferRequest,
    /// The first revision after the transfer began.
    begin: i64,
    /// Below the feature level for questions, only a renewal of the target is awaited.
    is_basic: bool,
    first_ranks: BTreeMap<(String, SessionId), i64>,
    /// The sessions whose candidates cannot be asked, each with the interval of its renewals.
    renewing: BTreeMap<SessionId, Duration>,
    renewed: BTreeSet<SessionId>,
    repeated_at: Duration,
}

/// What a transfer does next.
pub(super) enum Next<'a> {
    Decide(Verdict<TransferStatus>),
    /// Ask these candidates, if any, and look again.
    Ask(Vec<&'a Stored>),
}

/// The candidates on which a transfer depends.
struct Parties<'a> {
    term: &'a ElectionTerm,
    /// False for a drain of a host that does not lead.
    moves_leader: bool,
    /// The candidates that may take over, in the order of election.
    targets: Vec<&'a Stored>,
    /// The standbys that would report a final rank, and those of them that count for the quorum.
    standbys: Vec<&'a Stored>,
    voters: Vec<&'a Stored>,
    /// The leader, if it can count for the quorum.
    leader: Option<&'a Stored>,
    /// The leader would count only if the operator confirmed that it stands again.
    needs_confirmation: bool,
    quorum: usize,
}

impl Poll {
    pub(super) fn new(request: &TransferRequest, state: &State) -> Poll {
        let mut request = request.clone();
        request.leave_hosts.iter_mut().for_each(|host| *host = normalize_host(host));
        // A leader that takes over meanwhile may be the very one that the operator wants.
        if request.to_candidate_id.is_empty() && request.leave_hosts.is_empty() {
            request.epoch.get_or_insert(state.epoch().0);
        }

        Poll {
            request,
            begin: state.revision + 1,
            is_basic: state.feature_level < level::MOVES,
            first_ranks: BTreeMap::new(),
            renewing: BTreeMap::new(),
            renewed: BTreeSet::new(),
            repeated_at: Duration::ZERO,
        }
    }

    /// Returns the revision at which the transfer began.
    pub fn revision(&self) -> i64 {
        self.begin - 1
    }

    /// Returns the time that the whole transfer may take, or `None` if only the handover is limited.
    pub fn deadline(&self) -> Option<Duration> {
        (!self.is_basic).then(|| Duration::from_secs(rules::deadline_s(&self.request).unsigned_abs()))
    }

    /// Returns the sessions whose next renewal is their answer.
    pub fn awaited_renewals(&self) -> Vec<SessionId> {
        self.renewing.keys().filter(|session| !self.renewed.contains(session)).copied().collect()
    }

    /// Records how often an awaited session is renewed, and whether it was since the transfer began.
    pub fn record_session(&mut self, session: SessionId, interval: Duration, is_renewed: bool) {
        self.renewing.insert(session, interval);
        self.renewed.extend(is_renewed.then_some(session));
    }

    /// Judges the state after the questions have been open for `waited`.
    pub(super) fn next<'a>(&mut self, state: &'a State, waited: Duration) -> Next<'a> {
        let respond = |status| Next::Decide(Verdict::Respond(status));
        let parties = match rules::term_to_transfer(state, &self.request) {
            ControlFlow::Continue(term) => self.parties(state, term),
            ControlFlow::Break(status) => return respond(status),
        };
        if let Some(status) = self.obstacle(state, &parties, waited) {
            return respond(status);
        }

        for StoredValue { value: standby, .. } in &parties.standbys {
            if self.has_answered(standby) {
                self.first_ranks.entry((standby.id.clone(), standby.session())).or_insert(standby.rank);
            }
        }

        let is_overdue = self.deadline().is_some_and(|deadline| waited >= deadline / 2);
        let has_quorum = self.heard(parties.voters.iter().chain(&parties.leader)).len() >= parties.quorum;
        let ready = parties
            .targets
            .iter()
            .map(|target| &target.value)
            .find(|target| self.has_answered(target) && self.lag(target).is_none());
        match ready {
            _ if has_quorum && !parties.moves_leader => {
                respond(TransferStatus::AlreadyLeader(Box::new(parties.term.clone())))
            }
            Some(target) if has_quorum && (is_overdue || !self.expects_more(&parties, target, waited)) => {
                Next::Decide(rules::start_handover(self.handover(&parties, target, waited)))
            }
            _ if is_overdue => respond(self.explain_timeout(state, &parties, has_quorum)),
            _ => Next::Ask(self.due_questions(state, &parties, waited)),
        }
    }

    fn parties<'a>(&self, state: &'a State, term: &'a ElectionTerm) -> Parties<'a> {
        let TransferRequest { to_candidate_id: id, leave_hosts, confirmed, .. } = &self.request;
        let is_drain = !leave_hosts.is_empty();
        let is_left = |hosts: Vec<String>| hosts.iter().any(|host| leave_hosts.contains(host));
        let stays = |one: &Candidate| !(one.drained || is_drain && is_left(placement::of_candidate(one)));
        let moves_leader = !is_drain || is_left(placement::of_leader(term));

        let has_quorum = state.policy.has_quorum() && !self.is_basic;
        let able = state
            .candidates
            .iter()
            .filter(|one| state.policy.is_eligible(&one.value) && (!has_quorum || can_report(&one.value)));
        let is_target = |one: &&Stored| match id.as_str() {
            "" => moves_leader && stays(&one.value),
            id => one.value.id == id && self.request.session().selects(one.value.session()),
        };
        let standbys: Vec<_> = able.clone().filter(|_| has_quorum).take(ASKED_MAX).collect();

        let leaves = is_drain && (moves_leader || state.is_leader_drained());
        let leader = state
            .holder
            .as_ref()
            .filter(|leader| has_quorum && !leaves && state.policy.eligibility.accepts_id(&leader.value.id));
        let needs_confirmation =
            moves_leader && !confirmed && leader.is_some_and(|leader| !leader.value.stands_again);

        Parties {
            term,
            moves_leader,
            targets: able.filter(is_target).take(ASKED_MAX).collect(),
            voters: standbys.iter().copied().filter(|one| !is_drain || stays(&one.value)).collect(),
            standbys,
            leader: leader.filter(|_| !needs_confirmation),
            needs_confirmation,
            quorum: if has_quorum { state.reports().quorum() } else { 0 },
        }
    }

    /// Returns why no answer could make the transfer succeed.
    fn obstacle(&self, state: &State, parties: &Parties<'_>, waited: Duration) -> Option<TransferStatus> {
        if parties.moves_leader && parties.targets.is_empty() {
            return Some(self.explain_missing_target(state, waited));
        }
        if self.is_basic {
            return match rules::switch_over(state, &self.request) {
                Verdict::Respond(status) => Some(status),
                Verdict::Apply(..) => None,
            };
        }

        let standing = ids_of(parties.voters.iter().chain(&parties.leader));
        if standing.len() < parties.quorum {
            let hosts = if self.request.leave_hosts.is_empty() { "" } else { " without the drained hosts" };
            return Some(shortage(parties, &standing, &format!("would stand{hosts}")));
        }

        let is_preempted = |target: &&Stored| rules::would_be_preempted(state, &target.value);
        let is_futile =
            parties.moves_leader && !self.request.confirmed && parties.targets.iter().all(is_preempted);
        is_futile.then_some(TransferStatus::Rejected(Reason::WouldBePreempted))
    }

    /// Returns whether a candidate has shown since the transfer began that it is alive, as by standing.
    fn has_answered(&self, candidate: &Candidate) -> bool {
        (!self.is_basic && candidate.answered.max(candidate.since_revision) >= self.begin)
            || self.renewed.contains(&candidate.session()) && !self.is_asked(candidate)
            || planted::is(Bug::UnaskedCandidates)
    }

    fn is_asked(&self, candidate: &Candidate) -> bool {
        candidate.question >= self.begin
    }

    /// Returns the IDs of those `candidates` that have answered.
    fn heard<'a: 'b, 'b>(&self, candidates: impl Iterator<Item = &'b &'a Stored>) -> BTreeSet<&'a str> {
        ids_of(candidates.filter(|one| self.has_answered(&one.value)))
    }

    /// Returns the ID and the rank of the mark, if `target` has not reached it.
    fn lag(&self, target: &Candidate) -> Option<(&str, i64)> {
        let ((id, _), mark) = self.first_ranks.iter().max_by_key(|(_, rank)| **rank)?;
        (target.rank < *mark).then_some((id, *mark))
    }

    /// Returns whether a silent candidate is worth waiting for, although `target` could take over.
    fn expects_more(&self, parties: &Parties<'_>, target: &Candidate, waited: Duration) -> bool {
        let rivals = match self.request.to_candidate_id.as_str() {
            "" if parties.quorum == 0 => &parties.targets,
            _ => &parties.standbys,
        };
        // A restarted replica stands twice until its former session has expired.
        let heard = self.heard(parties.standbys.iter());

        let mut silent = rivals
            .iter()
            .map(|one| &one.value)
            .filter(|one| !self.has_answered(one) && !heard.contains(one.id.as_str()));
        silent.any(|one| {
            let interval = self.renewing.get(&one.session()).copied().unwrap_or_default();
            // A standby that is only slow would win the election from a target that is behind it.
            waited < interval + PATIENCE || (parties.quorum > 0 && one.rank > target.rank)
        })
    }

    /// Returns the candidates to ask now, and notes those that answer only by their renewal.
    fn due_questions<'a>(
        &mut self,
        state: &State,
        parties: &Parties<'a>,
        waited: Duration,
    ) -> Vec<&'a Stored> {
        let repeats = waited >= self.repeated_at + REPEAT_AFTER;
        if repeats {
            self.repeated_at = waited;
        }

        let mut due: Vec<&Stored> = Vec::new();
        for stored in parties.targets.iter().chain(&parties.standbys).chain(&parties.leader) {
            let candidate = &stored.value;
            if !can_be_asked(candidate, state) || self.is_basic {
                self.renewing.entry(candidate.session()).or_default();
                continue;
            }

            let is_new = !self.has_answered(candidate) && !self.is_asked(candidate);
            let is_idle = candidate.answered >= candidate.question;
            let lags = parties.targets.contains(stored) && self.lag(candidate).is_some();
            if (is_new || (repeats && is_idle && lags)) && !due.contains(stored) {
                due.push(stored);
            }
        }
        due
    }

    /// Returns the request to the leader, who gets the rest of the deadline.
    fn handover(&self, parties: &Parties<'_>, target: &Candidate, waited: Duration) -> Handover {
        let mut handover = rules::handover_to(target, parties.term, &self.request);
        if !self.is_basic {
            handover.deadline_s = (handover.deadline_s - waited.as_secs().cast_signed()).max(1);
        }
        if self.request.to_candidate_id.is_empty() {
            let others = parties.targets.iter().map(|one| &one.value).filter(|one| self.has_answered(one));
            let sessions = others.map(|one| one.session_id).filter(|session| *session != target.session_id);
            handover.alternative_session_ids = sessions.collect();
        }
        handover
    }

    fn explain_missing_target(&self, state: &State, waited: Duration) -> TransferStatus {
        let id = &self.request.to_candidate_id;
        let describe = |StoredValue { value: one, .. }: &Stored| match state.policy.eligibility.reason(one) {
            Some(reason) => reason,
            None if state.policy.has_quorum() && !can_report(one) => {
                "has no rank function or --rank-command".to_owned()
            }
            None => "is on a drained host".to_owned(),
        };

        if id.is_empty() {
            let first = state.candidates.first();
            let cause =
                first.map_or("none stands".to_owned(), |one| format!("{} {}", one.value.id, describe(one)));
            return TransferStatus::Explained(
                Reason::NoSuccessor,
                format!("no other candidate can take over: {cause}"),
            );
        }
        let is_named =
            |one: &&Stored| one.value.id == *id && self.request.session().selects(one.value.session());
        match state.candidates.iter().find(is_named) {
            Some(one) => TransferStatus::Explained(
                Reason::TargetGone,
                format!("{id} is not an eligible candidate; it {}", describe(one)),
            ),
            None if waited.is_zero() => TransferStatus::Rejected(Reason::TargetGone),
            None => TransferStatus::Explained(
                Reason::TargetUnheard,
                format!("{id} has left or died before it could take over"),
            ),
        }
    }

    fn explain_timeout(&self, state: &State, parties: &Parties<'_>, has_quorum: bool) -> TransferStatus {
        let asked = parties.targets.iter().chain(&parties.voters).chain(&parties.leader);
        let silent: Vec<&Stored> = asked.copied().filter(|one| !self.has_answered(&one.value)).collect();
        let mut silence = format!("no answer from {}", list(&ids_of(silent.iter())));
        if silent.iter().any(|one| !can_be_asked(&one.value, state)) {
            silence += "; a client that answers only with its next renewal needs a deadline of one TTL";
        }

        let target = parties.targets.iter().map(|one| &one.value).find(|one| self.has_answered(one));
        match target.map(|target| (target, self.lag(target))) {
            None if parties.moves_leader => TransferStatus::Explained(Reason::TargetUnheard, silence),
            Some((target, Some((id, mark)))) if has_quorum => {
                let text = format!(
                    "{} is behind: its rank is {}, and {id} has answered with {mark}",
                    target.id, target.rank
                );
                TransferStatus::Explained(Reason::TargetBehind, text)
            }
            _ => shortage(
                parties,
                &self.heard(parties.voters.iter().chain(&parties.leader)),
                &format!("have answered, with {silence}"),
            ),
        }
    }
}

/// Returns the rejection for a quorum of which only `present` are left. `predicate` says what they do.
fn shortage(parties: &Parties<'_>, present: &BTreeSet<&str>, predicate: &str) -> TransferStatus {
    let leader = parties.term.leader.as_ref().map_or("", |leader| &leader.id);
    let would_suffice =
        parties.needs_confirmation && !present.contains(leader) && present.len() + 1 >= parties.quorum;
    let reason = if would_suffice { Reason::QuorumNeedsLeader } else { Reason::TooFewReports };

    let names = if present.is_empty() { String::new() } else { format!(" ({})", list(present)) };
    TransferStatus::Explained(
        reason,
        format!(
            "only {} of the {} replicas that the quorum needs{names} {predicate}",
            present.len(),
            parties.quorum
        ),
    )
}

fn ids_of<'a: 'b, 'b>(candidates: impl Iterator<Item = &'b &'a Stored>) -> BTreeSet<&'a str> {
    candidates.map(|stored| stored.value.id.as_str()).collect()
}
