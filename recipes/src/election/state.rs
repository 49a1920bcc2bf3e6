//! The state of an election at one revision, decoded from its keys, and the order of candidates.
//! Pure: callers run the transaction that reads the state.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use prost::Message;
use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::election_policy::{Preemption, Replicas};
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::{
    Candidate, ElectionPolicy, ElectionTerm, EndedTransfer, Handover, HostDrain, RankReport,
};

use super::eligibility::Eligibility;
use super::keys::{KeyRole, Keys, Timer};
use super::placement;
use super::quorum::Reports;
use crate::drained_hosts;
use crate::numbers::{Epoch, HasEpoch, HasSession, HasToken, SessionId, Token};
use crate::planted::{self, Bug};
use crate::primitives::Failure;
use crate::reads::{ReadResults, Reads};
use crate::step::Step;

/// Default number of terms on record.
pub(super) const HISTORY_TERMS: i64 = 1_000;
/// Default time in seconds that a leader has to hand over.
pub(super) const DEADLINE_S: i64 = 30;
/// Default settling period in seconds for live ranks, which are read twice per second in a vacancy.
const LIVE_SETTLE_S: i64 = 2;
/// Least settling period in seconds after a recovery, in which replicas outside an outdated list reconnect.
const RECOVERY_SETTLE_S: i64 = 5;

/// An election at one revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct State {
    pub revision: i64,
    pub policy: Policy,
    /// The current term, or the last ended one.
    pub last: Option<StoredValue<ElectionTerm>>,
    /// The latest term's holder key exists, so its leader has a session.
    pub has_leader: bool,
    /// The value of that key, which has the leader's questions.
    pub holder: Option<StoredValue<Candidate>>,
    /// The names of the hosts whose kept drains include elections. Read only with all candidates.
    pub drained_hosts: BTreeSet<String>,
    /// In order of election, including candidates that are not eligible. Complete only if the
    /// read's [`Candidates`] say so.
    pub candidates: Vec<StoredValue<Candidate>>,
    pub timers: Vec<Timer>,
    pub handover: Option<StoredValue<Handover>>,
    /// The epoch after which the settling period started, and when.
    pub settling: Option<StoredValue<Epoch>>,
    /// Completed switchovers on record, oldest first.
    pub transfers: Vec<StoredValue<EndedTransfer>>,
    /// End of the lost leader's session, if known. Read separately.
    pub session_end: SessionEnd,
    /// Time of the read, which a transition records in the terms that it starts and ends.
    pub unix_ms: i64,
    pub cluster_id: u64,
    pub feature_level: u32,
}

/// The candidates that a read includes. Their keys are not in order of election, so finding the
/// best one or a position takes all of them.
#[derive(Clone, Copy)]
pub(super) enum Candidates<'a> {
    All,
    /// All if there is no leader, and otherwise none.
    IfVacant,
    /// Only the one with this id and session.
    One(&'a str, SessionId),
    None,
}

/// A key's value and its modification revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct StoredValue<T> {
    pub value: T,
    pub mod_revision: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SessionEnd {
    /// The owner closed it, or an operator chose to skip the lock delay.
    pub waives_delay: bool,
    /// A candidate can be elected while its owner closes the session. It then has no time to resign.
    pub is_closed: bool,
    pub note: String,
}

impl SessionEnd {
    /// Returns the end of a term that its session took with it.
    pub fn of_term(&self) -> End {
        if self.is_closed { End::Closed } else { End::SessionExpired }
    }
}

/// The policy with defaults filled in.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Policy {
    /// Modification revision of the policy's key, or 0 if it has none.
    pub mod_revision: i64,
    pub is_quorum_chosen: bool,
    pub settle_s: i64,
    pub lock_delay_s: i64,
    pub min_tenure_s: i64,
    pub preempts: bool,
    pub grace_s: i64,
    pub history_terms: i64,
    pub eligibility: Eligibility,
}

impl State {
    /// Returns the transaction that reads the state.
    pub(super) fn read_txn(keys: &Keys, candidates: Candidates<'_>, with_drains: bool) -> TxnRequest {
        let reads = || {
            Reads::default()
                .keys([keys.policy(), keys.latest_term(), keys.handover(), keys.settling()])
                .full_range(keys.leaders())
                .full_range(keys.timers())
                .full_range(keys.transfers())
        };

        let with_all = || {
            let reads = reads().full_range(keys.candidates());
            if with_drains { reads.full_range(drained_hosts::of_all_services()) } else { reads }
        };

        let mut txn = TxnRequest::default();
        let success = match candidates {
            Candidates::All => with_all(),
            Candidates::One(id, session) => reads().key(keys.candidate(id, session)),
            Candidates::None => reads(),
            Candidates::IfVacant => {
                // A leader key is deleted before or with the end of its term, so only the latest
                // term can have one.
                let (from, to) = keys.leaders();
                let mut step = Step::default();
                step.require_empty(from, to);
                txn = TxnRequest { failure: reads().into_operations(), ..step.into_txn() };
                with_all()
            }
        };
        TxnRequest { success: success.into_operations(), ..txn }
    }

    /// Decodes the response to [`State::read_txn`].
    pub(super) fn from_results(keys: &Keys, found: ReadResults) -> Result<State, Failure> {
        let mut state = State { revision: found.revision, ..State::default() };
        let mut policy = None;
        let mut leader_epoch = None;

        for kv in found.into_kvs() {
            if kv.key == keys.policy() {
                policy = Some(decode_stored(&kv)?);
                continue;
            }
            match keys.parse_role(&kv.key) {
                Some(KeyRole::Leader(epoch)) => {
                    leader_epoch = Some(epoch);
                    state.holder = decode_stored(&kv).ok();
                }
                Some(role) => state.insert(role, &kv)?,
                None => state.insert_drain(&kv),
            }
        }

        state.policy = Policy::from_message(policy);
        // Only the leader key of the latest term counts.
        state.has_leader =
            leader_epoch.is_some() && leader_epoch == state.last.as_ref().map(|last| last.value.epoch());
        if !state.drained_hosts.is_empty() {
            for StoredValue { value: candidate, .. } in &mut state.candidates {
                candidate.drained =
                    placement::of_candidate(candidate).iter().any(|host| state.drained_hosts.contains(host));
            }
        }
        state.candidates.sort_by_key(|candidate| sort_key(&candidate.value));
        if state.policy.has_quorum() && !planted::is(Bug::PriorityFirst) {
            // The sort is stable, so drains, priority and age still decide among equal ranks.
            state.candidates.sort_by_key(|candidate| Reverse(candidate.value.rank));
        }
        state.transfers.sort_by_key(|transfer| transfer.mod_revision);
        Ok(state)
    }

    /// Adds the names of a host if `kv` is its drain. A damaged drain must not stop every election.
    fn insert_drain(&mut self, kv: &KeyValue) {
        if kv.key.starts_with(&drained_hosts::of_all_services().0)
            && let Ok(HostDrain { host, aliases, elections: true, .. }) = decode(kv)
        {
            self.drained_hosts.extend(aliases.into_iter().chain([host]));
        }
    }

    /// Decodes one key into the field for its role.
    fn insert(&mut self, role: KeyRole, kv: &KeyValue) -> Result<(), Failure> {
        match role {
            KeyRole::LatestTerm => self.last = Some(decode_term(kv)?),
            KeyRole::Candidate { .. } => {
                let mut candidate = decode_stored::<Candidate>(kv)?;
                candidate.value.since_revision = kv.create_revision;
                self.candidates.push(candidate);
            }
            KeyRole::Timer(timer) => self.timers.push(timer),
            KeyRole::Handover => self.handover = Some(decode_stored(kv)?),
            KeyRole::Settling => {
                let epoch = std::str::from_utf8(&kv.value).ok().and_then(|text| text.parse().ok().map(Epoch));
                let value = epoch.ok_or_else(|| invalid_value(kv))?;
                self.settling = Some(StoredValue { value, mod_revision: kv.mod_revision });
            }
            KeyRole::Transfer(_) => self.transfers.push(decode_stored(kv)?),
            KeyRole::Leader(_) | KeyRole::PastTerm(_) | KeyRole::Deposed => {}
        }
        Ok(())
    }

    /// Returns the latest term's epoch, or [`Epoch::NONE`].
    pub(super) fn epoch(&self) -> Epoch {
        self.last.as_ref().map_or(Epoch::NONE, |last| last.value.epoch())
    }

    /// Returns the current term if its leader has a session.
    pub(super) fn leading(&self) -> Option<&ElectionTerm> {
        self.last.as_ref().filter(|_| self.has_leader).map(|last| &last.value)
    }

    /// Returns the current term if it has this token.
    pub(super) fn current(&self, token: Token) -> Option<&ElectionTerm> {
        self.leading().filter(|term| term.token() == token)
    }

    /// Returns the current term if this candidate leads it.
    pub(super) fn led_by(&self, id: &str, session: SessionId) -> Option<&ElectionTerm> {
        self.leading().filter(|term| {
            term.leader.as_ref().is_some_and(|leader| leader.id == id && leader.session() == session)
        })
    }

    /// Returns the latest term if its leader has been lost and the end is not recorded yet.
    pub(super) fn lost_term(&self) -> Option<&ElectionTerm> {
        self.last
            .as_ref()
            .filter(|_| !self.has_leader)
            .map(|last| &last.value)
            .filter(|term| term.end() == End::Running)
    }

    /// Returns the leader of the latest term, current or ended.
    pub(super) fn last_leader(&self) -> Option<&Candidate> {
        self.last.as_ref()?.value.leader.as_ref()
    }

    /// Returns the candidate with this identity if it waits or leads.
    pub(super) fn candidate(&self, id: &str, session: SessionId) -> Option<&Candidate> {
        match self.led_by(id, session) {
            Some(term) => term.leader.as_ref(),
            None => self.position(id, session).map(|index| &self.candidates[index].value),
        }
    }

    pub(super) fn is_leader_drained(&self) -> bool {
        self.leading().is_some_and(|term| {
            placement::of_leader(term).iter().any(|host| self.drained_hosts.contains(host))
        })
    }

    pub(super) fn is_running(&self, timer: Timer) -> bool {
        self.timers.contains(&timer)
    }

    /// Returns whether the election is vacant, and its former leader has certainly stopped.
    pub(super) fn is_free(&self) -> bool {
        let is_revoking = self.is_running(Timer::Revocation) || self.is_running(Timer::DelayPending);
        !self.has_leader && self.lost_term().is_none() && !is_revoking && !self.is_delayed()
    }

    /// Returns whether a lock delay is running, after a lost leader or after a recovery.
    pub(super) fn is_delayed(&self) -> bool {
        self.is_running(Timer::Delay) || self.is_running(Timer::Recovery)
    }

    /// Returns the candidate's index in the order of election.
    pub(super) fn position(&self, id: &str, session: SessionId) -> Option<usize> {
        self.candidates
            .iter()
            .position(|candidate| candidate.value.id == id && candidate.value.session() == session)
    }

    /// Returns the first eligible candidate.
    pub(super) fn best_candidate(&self) -> Option<&StoredValue<Candidate>> {
        let mut eligible =
            self.candidates.iter().filter(|candidate| self.policy.is_eligible(&candidate.value));
        if planted::is(Bug::WorstCandidate) { eligible.next_back() } else { eligible.next() }
    }

    /// Returns the first eligible candidate that has this id and that `session` selects.
    pub(super) fn find_eligible(&self, id: &str, session: SessionId) -> Option<&StoredValue<Candidate>> {
        self.candidates.iter().find(|stored| {
            let candidate = &stored.value;
            candidate.id == id && session.selects(candidate.session()) && self.policy.is_eligible(candidate)
        })
    }

    /// Returns the first of [`State::handover_targets`].
    pub(super) fn handover_target(&self) -> Option<&StoredValue<Candidate>> {
        self.handover_targets().next()
    }

    /// Returns the eligible candidates that would complete the switchover in progress: its target,
    /// and then its alternatives in the order of election.
    pub(super) fn handover_targets(&self) -> impl Iterator<Item = &StoredValue<Candidate>> {
        self.handover.iter().flat_map(|StoredValue { value: handover, .. }| {
            let alternatives = self.candidates.iter().filter(|StoredValue { value: candidate, .. }| {
                let is_last_leader = self.last_leader().is_some_and(|leader| is_same(leader, candidate));
                handover.alternative_session_ids.contains(&candidate.session_id)
                    && !is_last_leader
                    && self.policy.is_eligible(candidate)
            });
            self.find_eligible(&handover.to_candidate_id, handover.session()).into_iter().chain(alternatives)
        })
    }

    /// Returns the report that a final rank after the latest term has.
    pub(super) fn vacancy(&self) -> RankReport {
        RankReport { ended_epoch: self.epoch().0, cluster_id: self.cluster_id }
    }

    /// Returns who has reported a final rank after the latest term.
    pub(super) fn reports(&self) -> Reports<'_> {
        let candidates = self.candidates.iter().map(|stored| &stored.value);
        Reports::new(self.vacancy(), self.last_leader(), candidates, &self.policy.eligibility)
    }

    /// Returns whether the next quorum needs the leader to stand again, which a full store refuses.
    pub(super) fn quorum_needs_leader(&self) -> bool {
        self.has_leader && !self.reports().is_attainable(None)
    }

    /// Returns the settling period in seconds. Without one, a live rank from before the vacancy would decide.
    pub(super) fn settle_s(&self) -> i64 {
        let has_live_ranks = self.candidates.iter().any(|candidate| candidate.value.live_rank);
        match self.policy.settle_s {
            settle_s if self.policy.eligibility.may_be_outdated(self.last_leader(), self.cluster_id) => {
                settle_s.max(RECOVERY_SETTLE_S)
            }
            0 if has_live_ranks && self.candidates.len() > 1 && !self.policy.has_quorum() => LIVE_SETTLE_S,
            settle_s => settle_s,
        }
    }

    /// Returns whether the settling period of the current vacancy has started. A period counts only
    /// while an eligible candidate that was present at its start is still waiting.
    pub(super) fn has_settling_started(&self) -> bool {
        let Some(settling) = self.settling.as_ref().filter(|stored| stored.value == self.epoch()) else {
            return false;
        };
        self.candidates.iter().any(|candidate| {
            candidate.value.since_revision <= settling.mod_revision
                && self.policy.is_eligible(&candidate.value)
        })
    }
}

impl Policy {
    /// Converts the stored policy, if any. A grace period or history length of 0 selects the
    /// default.
    pub(super) fn from_message(policy: Option<StoredValue<ElectionPolicy>>) -> Policy {
        let StoredValue { value: policy, mod_revision } = policy.unwrap_or_default();
        let or_default = |value: i64, fallback: i64| if value == 0 { fallback } else { value };

        Policy {
            mod_revision,
            is_quorum_chosen: policy.quorum_chosen,
            settle_s: policy.settle_s,
            lock_delay_s: policy.lock_delay_s,
            min_tenure_s: policy.min_tenure_s,
            preempts: policy.preemption() == Preemption::Graceful,
            grace_s: or_default(policy.preemption_grace_s, DEADLINE_S),
            history_terms: or_default(policy.history_terms, HISTORY_TERMS),
            eligibility: Eligibility::of(&policy),
        }
    }

    /// Converts the policy to its API message.
    pub(super) fn to_message(&self) -> ElectionPolicy {
        let preemption = if self.preempts { Preemption::Graceful } else { Preemption::Never };
        let Eligibility { required_labels, replicas: ids, replicas_cluster_id, quorum } =
            self.eligibility.clone();
        ElectionPolicy {
            settle_s: self.settle_s,
            lock_delay_s: self.lock_delay_s,
            min_tenure_s: self.min_tenure_s,
            preemption: preemption.into(),
            preemption_grace_s: self.grace_s,
            history_terms: self.history_terms,
            required_labels,
            // A client that sent the list back without a quorum would ask for a majority.
            quorum: (self.has_quorum() || !ids.is_empty()).then_some(quorum),
            // Version 0.7.0 stores none. A client that sent 0 back would set the list again.
            replicas_cluster_id: replicas_cluster_id.max((!ids.is_empty()).into()),
            replicas: (!ids.is_empty()).then_some(Replicas { ids }),
            quorum_chosen: false,
            after_epoch: 0,
            confirmed: false,
        }
    }

    pub(super) fn is_stored(&self) -> bool {
        self.mod_revision != 0
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.eligibility.quorum > 0
    }

    /// Returns whether the candidate is eligible.
    pub(super) fn is_eligible(&self, candidate: &Candidate) -> bool {
        self.eligibility.reason(candidate).is_none()
    }
}

/// Sorts drained candidates last, and then by greater priority, greater rank and age.
fn sort_key(candidate: &Candidate) -> (bool, Reverse<i32>, Reverse<i64>, i64) {
    (candidate.drained, Reverse(candidate.priority), Reverse(candidate.rank), candidate.since_revision)
}

pub(super) fn is_same(left: &Candidate, right: &Candidate) -> bool {
    left.id == right.id && left.session_id == right.session_id
}

/// Decodes the latest term and fills in the token. The token is the revision that started the term,
/// so the term's first write cannot contain it and stores 0 instead.
pub(super) fn decode_term(kv: &KeyValue) -> Result<StoredValue<ElectionTerm>, Failure> {
    let mut term = decode_stored::<ElectionTerm>(kv)?;
    if term.value.token == 0 {
        term.value.token = kv.mod_revision;
    }
    Ok(term)
}

/// Decodes an ended term. The key is written once, so its modification revision is the term's end
/// revision.
pub(super) fn decode_past_term(kv: &KeyValue) -> Result<ElectionTerm, Failure> {
    let mut term = decode::<ElectionTerm>(kv)?;
    term.end_revision = kv.mod_revision;
    Ok(term)
}

pub(super) fn decode_stored<T: Message + Default>(kv: &KeyValue) -> Result<StoredValue<T>, Failure> {
    Ok(StoredValue { value: decode(kv)?, mod_revision: kv.mod_revision })
}

pub(super) fn decode<T: Message + Default>(kv: &KeyValue) -> Result<T, Failure> {
    T::decode(kv.value.clone()).map_err(|_| invalid_value(kv))
}

fn invalid_value(kv: &KeyValue) -> Failure {
    let key = String::from_utf8_lossy(&kv.key);
    Failure::Invalid(format!(
        "key {key:?} does not contain valid election data; delete it and campaign again"
    ))
}
