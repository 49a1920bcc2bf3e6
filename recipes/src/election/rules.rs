//! The rules of an election as pure functions from its state to a transition or an outcome. They
//! cover succession, pauses, resignation, deposition and switchover.

use std::ops::ControlFlow;

use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::revocation::Cause;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::{
    Candidate, ElectionResignRequest, ElectionTerm, Ended, EndedTransfer, Handover, Revocation,
    TransferRequest,
};

use super::keys::Timer;
use super::state::{DEADLINE_S, State, StoredValue};
use super::transition::{Ending, HandoverChange, Start, Transition};
use crate::numbers::{Epoch, HasEpoch, HasSession, HasToken, SessionId, Token};
use crate::planted::{self, Bug};

/// Result of a rule: an outcome, or a transition with the outcome to return once it has succeeded.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Verdict<T> {
    Respond(T),
    Apply(Box<Transition>, T),
}

/// Result of resigning or deposing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    Ended,
    NotCurrent,
    NoSuchSuccessor,
}

/// Result of requesting a switchover.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum TransferStatus {
    InProgress(Handover),
    Finished(EndedTransfer),
    /// The target already leads.
    AlreadyLeader(Box<ElectionTerm>),
    /// The request itself has elected the target, for this epoch.
    Elected(Epoch),
    Rejected(Reason),
    /// A rejection with its particulars, as a sentence.
    Explained(Reason, String),
}

/// Returns the transition that is due without a request, if there is one.
pub(super) fn due_transition(state: &State) -> Option<Transition> {
    match state.leading() {
        Some(term) => due_with_leader(state, term),
        None => due_in_vacancy(state),
    }
}

/// Decides a leader's request to resign. The successor is the candidate named in the request, else
/// the target of a switchover in progress, else the best candidate.
pub(super) fn resign(state: &State, request: &ElectionResignRequest) -> Verdict<Departure> {
    if state.current(request.token()).is_none() {
        return Verdict::Respond(Departure::NotCurrent);
    }

    let handover = state.handover.as_ref().map(|handover| &handover.value);
    let handover_target = state.handover_target();
    // A leader that only repeats the request's target also accepts its alternatives.
    let has_alternatives = |handover: &Handover| {
        handover.to_candidate_id == request.successor_id && !handover.alternative_session_ids.is_empty()
    };
    let names_successor = !request.successor_id.is_empty() && !handover.is_some_and(has_alternatives);
    let designated = if names_successor {
        state.find_eligible(&request.successor_id, SessionId(request.successor_session_id))
    } else {
        handover_target
    };

    // If the designated successor is gone, the term continues, unless the leader is closing its
    // session or cannot work.
    let is_successor_gone = (names_successor || handover.is_some()) && designated.is_none();
    if is_successor_gone && !request.closing && !request.failed {
        // A switchover without its target can never complete, so abort it too.
        if handover.is_some() && handover_target.is_none() {
            return Verdict::Apply(Box::new(abort_handover(Reason::TargetGone)), Departure::NoSuchSuccessor);
        }
        return Verdict::Respond(Departure::NoSuchSuccessor);
    }

    let end = if request.closing {
        End::Closed
    } else if designated.is_some() {
        End::Transferred
    } else {
        End::Resigned
    };

    // A switchover in progress succeeds only if its target is the successor.
    let (handover_end, transfer_id) = match handover {
        None => (None, String::new()),
        Some(_) if handover_target.is_none() => (Some(aborted(Reason::TargetGone)), String::new()),
        Some(handover) if is_same_candidate(designated, handover_target) => {
            // With a quorum, it continues through the vacancy.
            let committed = HandoverChange::End(Phase::Committed, Reason::None);
            ((!state.policy.has_quorum()).then_some(committed), handover.transfer_id.clone())
        }
        Some(_) => (Some(aborted(Reason::Superseded)), String::new()),
    };

    let succession = match designated {
        None => succeed_at_once(state),
        Some(_) if !state.policy.has_quorum() => start_term(state, designated),
        Some(_) if handover.is_some() => Transition::default(),
        Some(successor) => request_handover(Handover {
            transfer_id: format!("resignation-{}", state.epoch()),
            epoch: state.epoch().0,
            to_candidate_id: successor.value.id.clone(),
            to_session_id: successor.value.session_id,
            deadline_s: DEADLINE_S,
            ..Handover::default()
        }),
    };

    let transition = Transition {
        end: Some(Ending {
            end,
            note: request.note.clone(),
            transfer_id,
            failed: request.failed,
            finished: request.finished,
        }),
        handover: handover_end.or(succession.handover),
        stand_again: request.stand_again && !request.closing,
        ..succession
    };
    Verdict::Apply(Box::new(transition), Departure::Ended)
}

/// Decides an operator's request to depose the leader with `token`. If that leader is deposed
/// already and still blocks successors, `skip_delay` ends the wait.
pub(super) fn depose(state: &State, token: Token, note: &str, skip_delay: bool) -> Verdict<Departure> {
    let is_latest = state.last.as_ref().is_some_and(|last| last.value.token() == token);
    if skip_delay && is_latest && state.is_running(Timer::Revocation) {
        let mut stopped_timers = vec![Timer::Revocation, Timer::DelayPending];
        stopped_timers.retain(|timer| state.is_running(*timer));
        return Verdict::Apply(
            Box::new(Transition { stopped_timers, ..succeed_at_once(state) }),
            Departure::Ended,
        );
    }

    if state.current(token).is_none() {
        return Verdict::Respond(Departure::NotCurrent);
    }
    let ending = Ending { end: End::Deposed, note: note.to_owned(), ..Ending::default() };
    let unknown_requester = "";
    Verdict::Apply(Box::new(remove_leader(state, ending, unknown_requester, skip_delay)), Departure::Ended)
}

/// Decides an operator's request to end the lock delay. Its outcome is whether one was running.
pub(super) fn skip_delay(state: &State) -> Verdict<bool> {
    let mut stopped_timers = vec![Timer::Delay, Timer::Recovery];
    stopped_timers.retain(|timer| state.is_running(*timer));
    if stopped_timers.is_empty() {
        return Verdict::Respond(false);
    }
    Verdict::Apply(Box::new(Transition { stopped_timers, ..Transition::default() }), true)
}

/// Ends the term of a leader whose session is being killed.
pub(super) fn kill(state: &State, token: Token, ended: &Ended) -> Verdict<()> {
    if state.current(token).is_none() {
        return Verdict::Respond(());
    }
    let ending = Ending { end: End::SessionExpired, note: ended.reason.clone(), ..Ending::default() };
    Verdict::Apply(Box::new(remove_leader(state, ending, &ended.by, ended.skip_delay)), ())
}

/// Returns the term that a transfer would end, or the outcome if that does not depend on the candidates.
pub(super) fn term_to_transfer<'a>(
    state: &'a State,
    request: &TransferRequest,
) -> ControlFlow<TransferStatus, &'a ElectionTerm> {
    // A repeated request returns the state of its switchover.
    let has_same_id = |handover: &Handover| handover.transfer_id == request.transfer_id;
    let is_requested =
        |stored: &&StoredValue<EndedTransfer>| stored.value.handover.as_ref().is_some_and(has_same_id);
    if let Some(ended) = state.transfers.iter().find(is_requested) {
        return ControlFlow::Break(TransferStatus::Finished(ended.value.clone()));
    }

    match &state.handover {
        Some(handover) if has_same_id(&handover.value) => {
            return ControlFlow::Break(TransferStatus::InProgress(handover.value.clone()));
        }
        // An operator's switchover replaces a preemption, but not another operator's.
        Some(handover) if !handover.value.preemption => {
            return ControlFlow::Break(TransferStatus::Rejected(Reason::Busy));
        }
        Some(_) | None => {}
    }

    if request.epoch.is_some_and(|epoch| Epoch(epoch) != state.epoch()) {
        return ControlFlow::Break(TransferStatus::Rejected(Reason::Superseded));
    }
    let Some(term) = state.leading() else {
        return ControlFlow::Break(TransferStatus::Rejected(Reason::NoLeader));
    };

    let id = &request.to_candidate_id;
    let session = request.session();
    let is_target = |leader: &Candidate| leader.id == *id && session.selects(leader.session());
    if term.leader.as_ref().is_some_and(is_target) {
        return ControlFlow::Break(TransferStatus::AlreadyLeader(Box::new(term.clone())));
    }
    ControlFlow::Continue(term)
}

/// Decides an operator's request to transfer leadership to a candidate, without asking anybody.
pub(super) fn switch_over(state: &State, request: &TransferRequest) -> Verdict<TransferStatus> {
    let term = match term_to_transfer(state, request) {
        ControlFlow::Continue(term) => term,
        ControlFlow::Break(status) => return Verdict::Respond(status),
    };
    let target = match request.to_candidate_id.as_str() {
        "" => state.best_candidate().filter(|best| !best.value.drained).ok_or(Reason::NoSuccessor),
        id => state.find_eligible(id, request.session()).ok_or(Reason::TargetGone),
    };
    let target = match target {
        Ok(target) => &target.value,
        Err(reason) => return Verdict::Respond(TransferStatus::Rejected(reason)),
    };

    if !state.reports().is_attainable(term.leader.as_ref()) {
        return Verdict::Respond(TransferStatus::Rejected(Reason::TooFewReports));
    }
    if let Some(reason) = objection(state, target).filter(|_| !request.confirmed) {
        return Verdict::Respond(TransferStatus::Rejected(reason));
    }
    start_handover(handover_to(target, term, request))
}

/// Returns the time in seconds that a transfer may take.
pub(super) fn deadline_s(request: &TransferRequest) -> i64 {
    if request.deadline_s == 0 { DEADLINE_S } else { request.deadline_s }
}

pub(super) fn handover_to(target: &Candidate, term: &ElectionTerm, request: &TransferRequest) -> Handover {
    Handover {
        transfer_id: request.transfer_id.clone(),
        epoch: term.epoch,
        to_candidate_id: target.id.clone(),
        to_session_id: target.session_id,
        deadline_s: deadline_s(request),
        force: request.force,
        requested_by: request.requested_by.clone(),
        skip_delay: request.skip_delay,
        ..Handover::default()
    }
}

pub(super) fn start_handover(handover: Handover) -> Verdict<TransferStatus> {
    Verdict::Apply(Box::new(request_handover(handover.clone())), TransferStatus::InProgress(handover))
}

/// Returns why a switchover to `target` might stop the leader for nothing.
fn objection(state: &State, target: &Candidate) -> Option<Reason> {
    let leader = state.last_leader();
    if leader
        .is_some_and(|leader| !leader.stands_again && state.reports().describe_shortage(leader).is_some())
    {
        return Some(Reason::QuorumNeedsLeader);
    }

    would_be_preempted(state, target).then_some(Reason::WouldBePreempted)
}

/// Returns whether the policy would replace `target` with another candidate, or with the present leader.
pub(super) fn would_be_preempted(state: &State, target: &Candidate) -> bool {
    if !state.policy.preempts {
        return false;
    }

    let leader = state.last_leader().filter(|_| !state.is_leader_drained());
    let mut rivals = state.candidates.iter().map(|stored| &stored.value).chain(leader);
    rivals.any(|rival| rival.priority > target.priority && !rival.drained && state.policy.is_eligible(rival))
}

/// Decides an operator's request to end one vacancy without the quorum. A repeated request finds that its
/// target leads.
pub(super) fn accept_loss(state: &State, request: &TransferRequest) -> Verdict<TransferStatus> {
    let reject = |reason| Verdict::Respond(TransferStatus::Rejected(reason));
    let is_target =
        |term: &&ElectionTerm| term.leader.as_ref().is_some_and(|one| one.id == request.to_candidate_id);
    if let Some(term) = state.leading().filter(is_target) {
        return Verdict::Respond(TransferStatus::AlreadyLeader(Box::new(term.clone())));
    }
    if request.epoch.map(Epoch) != Some(state.epoch()) {
        return reject(Reason::Superseded);
    }

    if !state.is_free() || !state.policy.has_quorum() {
        return reject(Reason::NoLoss);
    }
    if state.find_eligible(&request.to_candidate_id, request.session()).is_none() {
        return reject(Reason::TargetGone);
    }

    // The candidates are in the order of their ranks.
    let reports = state.reports();
    let mut reported = state.candidates.iter().filter(|one| reports.includes(&one.value));
    let greatest = reported.clone().next().map(|one| one.value.rank);
    let Some(target) = reported.find(|one| one.value.id == request.to_candidate_id) else {
        return reject(Reason::TargetSilent);
    };
    if Some(target.value.rank) != greatest {
        return reject(Reason::TargetBehind);
    }

    let mut transition = start_term(state, Some(target));
    // A report that has arrived since the read may be greater.
    transition.start.iter_mut().for_each(|start| start.by_order = true);
    transition.handover = state.handover.as_ref().map(|_| aborted(Reason::Superseded));
    Verdict::Apply(Box::new(transition), TransferStatus::Elected(state.epoch().next()))
}

/// Returns the transition due during a term: a preemption, or the end of a switchover.
fn due_with_leader(state: &State, term: &ElectionTerm) -> Option<Transition> {
    let Some(StoredValue { value: handover, .. }) = &state.handover else {
        return due_preemption(state, term);
    };
    // A switchover applies only to the term in which it was requested.
    if handover.epoch() != term.epoch() {
        return Some(abort_handover(Reason::Superseded));
    }
    if state.handover_target().is_none() {
        return Some(abort_handover(Reason::TargetGone));
    }
    if state.is_running(Timer::Deadline) {
        return None;
    }

    // The deadline has passed.
    if !handover.force {
        return Some(abort_handover(Reason::Deadline));
    }
    let note = format!("did not hand over to {} within {} s", handover.to_candidate_id, handover.deadline_s);
    let ending =
        Ending { end: End::Deposed, note, transfer_id: handover.transfer_id.clone(), ..Ending::default() };
    let mut transition = remove_leader(state, ending, &handover.requested_by, handover.skip_delay);
    if state.policy.has_quorum() {
        // The target can report only from now on.
        transition.timers.push((Timer::Deadline, handover.deadline_s));
    }
    Some(transition)
}

/// Starts a switchover to a better candidate if the policy preempts leaders and the minimum tenure
/// has passed.
fn due_preemption(state: &State, term: &ElectionTerm) -> Option<Transition> {
    if !state.policy.preempts || state.is_running(Timer::Tenure) {
        return None;
    }

    let best = state.best_candidate().filter(|best| !best.value.drained)?;
    let leader = term.leader.as_ref()?;
    if best.value.priority <= leader.priority
        || (state.policy.has_quorum() && !may_win(state, &best.value, leader))
    {
        return None;
    }

    Some(request_handover(Handover {
        // A new id for each preferred candidacy.
        transfer_id: format!("preemption-{}-{}", term.epoch(), best.value.since_revision),
        epoch: term.epoch,
        to_candidate_id: best.value.id.clone(),
        to_session_id: best.value.session_id,
        deadline_s: state.policy.grace_s,
        force: true,
        requested_by: "policy".to_owned(),
        preemption: true,
        ..Handover::default()
    }))
}

/// Returns whether a preemption is worth the vacancy that it causes under a quorum. A candidacy gets
/// no second attempt, because a replica that always lags would otherwise end every term.
fn may_win(state: &State, candidate: &Candidate, leader: &Candidate) -> bool {
    let has_lost = state.transfers.iter().any(|ended| {
        let is_target = |handover: &Handover| handover.to_candidate_id == candidate.id;
        ended.mod_revision > candidate.since_revision && ended.value.handover.as_ref().is_some_and(is_target)
    });
    candidate.rank >= leader.rank && !has_lost && state.reports().is_attainable(Some(leader))
}

/// Returns the transition that is due while the election has no leader. A candidate is elected only
/// after any pending revocation and the lock delay have ended.
fn due_in_vacancy(state: &State) -> Option<Transition> {
    let delay_s = state.policy.lock_delay_s;
    let is_forgotten = planted::is(Bug::ForgottenElection) && state.lost_term().is_some();
    if state.is_running(Timer::Revocation) || is_forgotten {
        return None;
    }
    // The revocation has ended, so start the lock delay that was waiting for it.
    if state.is_running(Timer::DelayPending) {
        let timers = if delay_s > 0 { vec![(Timer::Delay, delay_s)] } else { Vec::new() };
        return Some(Transition {
            timers,
            stopped_timers: vec![Timer::DelayPending],
            ..Transition::default()
        });
    }

    // Record the end of a lost term, and start the lock delay unless it is waived.
    let end = state.lost_term().map(|_| Ending {
        end: state.session_end.of_term(),
        note: state.session_end.note.clone(),
        ..Ending::default()
    });
    if end.is_some() && delay_s > 0 && !state.session_end.waives_delay {
        return Some(Transition { end, timers: vec![(Timer::Delay, delay_s)], ..Transition::default() });
    }

    // Elect a successor unless the lock delay is running. A default transition changes nothing.
    let mut transition = if state.is_delayed() { Transition::default() } else { fill_vacancy(state) };
    transition.end = end;
    (transition != Transition::default()).then_some(transition)
}

/// Fills a vacancy that is not subject to a lock delay.
fn fill_vacancy(state: &State) -> Transition {
    let target = state.handover_target();
    let settle_s = state.settle_s();
    // Unless a switchover names the successor, allow `settle_s` for better candidates to enter.
    if target.is_none() && state.best_candidate().is_some() && settle_s > 0 {
        if !state.has_settling_started() {
            let timers = vec![(Timer::Settle, settle_s)];
            return Transition { settling: true, timers, ..Transition::default() };
        }
        if state.is_running(Timer::Settle) {
            return Transition::default();
        }
    }

    if state.policy.has_quorum() { elect_by_quorum(state) } else { elect_successor(state) }
}

/// Elects the candidate with the greatest final rank, once enough have reported. The targets of a
/// switchover are awaited until the deadline, and win a tie.
fn elect_by_quorum(state: &State) -> Transition {
    let reports = state.reports();
    let winner = reports.winner().and_then(|winner| state.find_eligible(&winner.id, winner.session()));
    let elect = |candidate: Option<&StoredValue<Candidate>>, handover| {
        let mut transition = candidate.map_or_else(Transition::default, |_| start_term(state, candidate));
        // A report that has arrived since the read may be greater.
        transition.start.iter_mut().for_each(|start| start.by_order = true);
        Transition { handover, ..transition }
    };

    let (reported, silent): (Vec<_>, Vec<_>) =
        state.handover_targets().partition(|target| reports.includes(&target.value));
    if reported.is_empty() && silent.is_empty() {
        return elect(winner, state.handover.as_ref().map(|_| aborted(Reason::TargetGone)));
    }
    if let Some(target) =
        winner.and_then(|winner| reported.iter().find(|target| target.value.rank >= winner.value.rank))
    {
        let end = state.last.as_ref().map(|last| last.value.end());
        let was_voluntary = matches!(end, Some(End::Transferred | End::Closed));
        let phase = if was_voluntary { Phase::Committed } else { Phase::Forced };
        return elect(Some(target), Some(HandoverChange::End(phase, Reason::None)));
    }

    let reason = match winner {
        Some(_) if silent.is_empty() => Reason::TargetBehind,
        _ if state.is_running(Timer::Deadline) => return Transition::default(),
        _ if reported.is_empty() => Reason::TargetSilent,
        Some(_) => Reason::TargetBehind,
        None => Reason::TooFewReports,
    };
    elect(winner, Some(aborted(reason)))
}

/// Builds the transition that removes a deposed or killed leader. `by` names the requester. Elects
/// a successor in the same transition only with `skip_delay`.
fn remove_leader(state: &State, ending: Ending, by: &str, skip_delay: bool) -> Transition {
    debug_assert!(state.has_leader);
    let cause = if ending.end == End::Deposed { Cause::Deposed } else { Cause::Killed };
    let revocation = state.leading().map(|term| Revocation {
        cause: cause.into(),
        token: term.token,
        reason: ending.note.clone(),
        by: by.to_owned(),
        ..Revocation::default()
    });

    // The leader blocks successors until it acknowledges the revocation or its deadline
    // passes. The lock delay starts afterwards.
    let has_delay = state.policy.lock_delay_s != 0;
    let next = if skip_delay || planted::is(Bug::NoBarrier) {
        succeed_at_once(state)
    } else {
        let open_timers =
            if has_delay { vec![Timer::Revocation, Timer::DelayPending] } else { vec![Timer::Revocation] };
        Transition { open_timers, ..Transition::default() }
    };
    Transition { end: Some(ending), revocation, ..next }
}

/// Elects a successor without a delay, except that live ranks get the settling period. They are
/// final only after the leader has stopped. With a quorum, every term ends in a vacancy.
fn succeed_at_once(state: &State) -> Transition {
    if state.policy.has_quorum() {
        return Transition::default();
    }

    let has_live_ranks = state.candidates.iter().any(|candidate| candidate.value.live_rank);
    if has_live_ranks { fill_vacancy(state) } else { elect_successor(state) }
}

/// Elects the target of the switchover in progress, or else the best candidate.
fn elect_successor(state: &State) -> Transition {
    let target = state.handover_target();
    let mut transition = start_term(state, target);
    transition.handover = state.handover.as_ref().map(|_| match target {
        Some(_) => HandoverChange::End(Phase::Forced, Reason::None),
        None => aborted(Reason::TargetGone),
    });
    transition
}

/// Starts the term of the designated candidate, or else of the best one, if there is any.
fn start_term(state: &State, designated: Option<&StoredValue<Candidate>>) -> Transition {
    let Some(candidate) = designated.or_else(|| state.best_candidate()) else { return Transition::default() };

    // The minimum tenure only protects against preemption.
    let tenure_s = state.policy.min_tenure_s;
    let timers =
        if state.policy.preempts && tenure_s > 0 { vec![(Timer::Tenure, tenure_s)] } else { Vec::new() };
    let start = Start { candidate: candidate.clone(), by_order: designated.is_none() };
    Transition { start: Some(start), timers, ..Transition::default() }
}

fn request_handover(handover: Handover) -> Transition {
    let timers = vec![(Timer::Deadline, handover.deadline_s)];
    Transition { handover: Some(HandoverChange::Start(handover)), timers, ..Transition::default() }
}

fn abort_handover(reason: Reason) -> Transition {
    Transition { handover: Some(aborted(reason)), ..Transition::default() }
}

fn aborted(reason: Reason) -> HandoverChange {
    HandoverChange::End(Phase::Aborted, reason)
}

fn is_same_candidate(left: Option<&StoredValue<Candidate>>, right: Option<&StoredValue<Candidate>>) -> bool {
    let identity = |stored: &StoredValue<Candidate>| (stored.value.id.clone(), stored.value.session());
    left.map(identity) == right.map(identity)
}
