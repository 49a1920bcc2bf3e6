//! The rules of an election as pure functions from its state to a transition or an answer: who
//! leads next, when nobody may, and what resigning, deposing and switching over do.

use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::revocation::Cause;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::{
    Candidate, ElectionResignRequest, ElectionTerm, Ended, EndedTransfer, Handover, Revocation,
    TransferRequest,
};

use super::keys::Timer;
use super::state::{DEADLINE_S, State, StoredValue};
use super::transition::{Ending, Start, Switch, Transition};

/// Result of a rule: an answer, or a transition with the answer to give once it has succeeded.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Verdict<T> {
    Say(T),
    Do(Box<Transition>, T),
}

/// Result of resigning or deposing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    Gone,
    NotCurrent,
    NoSuchSuccessor,
}

/// Result of requesting a switchover.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Switching {
    Under(Handover),
    Over(EndedTransfer),
    /// The target already leads.
    Leads(ElectionTerm),
    No(Reason),
}

/// Returns the transition that is due without a request, if there is one.
pub(super) fn due(state: &State) -> Option<Transition> {
    match state.leading() {
        Some(term) => due_under(state, term),
        None => due_in_vacancy(state),
    }
}

/// Ends the term for its leader.
pub(super) fn resign(state: &State, request: &ElectionResignRequest) -> Verdict<Departure> {
    if state.current(request.token).is_none() {
        return Verdict::Say(Departure::NotCurrent);
    }
    let switch = state.handover.as_ref().map(|handover| &handover.value);
    let named = !request.successor_id.is_empty();
    let chosen = match switch {
        _ if named => state.named(&request.successor_id, request.successor_session_id),
        Some(_) => state.target(),
        None => state.best(),
    };
    let is_target = chosen.is_some() && same(chosen, state.target());
    // A leader that closes its session must go, even if the successor is missing.
    if chosen.is_none() && (named || switch.is_some()) && !request.closing {
        let aimed = switch.is_some() && state.target().is_none();
        let give_up = Transition { handover: Some(given_up(Reason::TargetGone)), ..Transition::default() };
        return if aimed {
            Verdict::Do(Box::new(give_up), Departure::NoSuchSuccessor)
        } else {
            Verdict::Say(Departure::NoSuchSuccessor)
        };
    }
    let by_order = chosen.is_none() || (!named && switch.is_none());
    let chosen = chosen.or_else(|| state.best());
    let end = match (request.closing, chosen.is_some() && !by_order) {
        (true, _) => End::Closed,
        (false, true) => End::Transferred,
        (false, false) => End::Resigned,
    };
    let transfer_id = switch.filter(|_| is_target).map_or("", |switch| &switch.transfer_id);
    let handover = switch.map(|_| match is_target {
        true => Switch::Ends(Phase::Committed, Reason::None),
        false => given_up(if state.target().is_none() { Reason::TargetGone } else { Reason::Superseded }),
    });
    let ending = Ending { end, note: request.note.clone(), transfer_id: transfer_id.to_owned() };
    let mut transition = starting(state, chosen, by_order);
    transition.end = Some(ending);
    transition.handover = handover;
    transition.stand_again = request.stand_again && !request.closing;
    Verdict::Do(Box::new(transition), Departure::Gone)
}

/// Ends the term for an operator. With `skip_delay`, also ends the wait after its earlier revocation.
pub(super) fn depose(state: &State, token: i64, note: &str, skip_delay: bool) -> Verdict<Departure> {
    let is_latest = state.last.as_ref().is_some_and(|last| last.value.token == token);
    if skip_delay && is_latest && state.runs(Timer::Revocation) {
        let mut stopped_timers = vec![Timer::Revocation, Timer::DelayPending];
        stopped_timers.retain(|timer| state.runs(*timer));
        return Verdict::Do(Box::new(Transition { stopped_timers, ..succession(state) }), Departure::Gone);
    }

    if state.current(token).is_none() {
        return Verdict::Say(Departure::NotCurrent);
    }
    let ending = Ending { end: End::Deposed, note: note.to_owned(), transfer_id: String::new() };
    Verdict::Do(Box::new(deposing(state, ending, "", skip_delay)), Departure::Gone)
}

/// Ends the term of a leader whose session is being killed.
pub(super) fn kill(state: &State, token: i64, ended: &Ended) -> Verdict<()> {
    if state.current(token).is_none() {
        return Verdict::Say(());
    }
    let ending = Ending { end: End::SessionExpired, note: ended.reason.clone(), transfer_id: String::new() };
    Verdict::Do(Box::new(deposing(state, ending, &ended.by, ended.skip_delay)), ())
}

/// Starts a switchover to a candidate, for an operator.
pub(super) fn switch_over(state: &State, request: &TransferRequest) -> Verdict<Switching> {
    let this = |handover: &Handover| handover.transfer_id == request.transfer_id;
    let ended = |it: &&StoredValue<EndedTransfer>| it.value.handover.as_ref().is_some_and(this);
    if let Some(ended) = state.transfers.iter().find(ended) {
        return Verdict::Say(Switching::Over(ended.value.clone()));
    }
    match &state.handover {
        Some(handover) if this(&handover.value) => {
            return Verdict::Say(Switching::Under(handover.value.clone()));
        }
        // An operator's switchover replaces a preemption, but not another operator's.
        Some(handover) if !handover.value.preemption => return Verdict::Say(Switching::No(Reason::Busy)),
        Some(_) | None => {}
    }
    let Some(term) = state.leading() else { return Verdict::Say(Switching::No(Reason::NoLeader)) };
    let id = &request.to_candidate_id;
    let session = request.to_session_id;
    let leads = |leader: &Candidate| leader.id == *id && (session == 0 || leader.session_id == session);
    if term.leader.as_ref().is_some_and(leads) {
        return Verdict::Say(Switching::Leads(term.clone()));
    }
    let Some(target) = state.named(id, session) else {
        return Verdict::Say(Switching::No(Reason::TargetGone));
    };
    let deadline_s = if request.deadline_s == 0 { DEADLINE_S } else { request.deadline_s };
    let handover = Handover {
        transfer_id: request.transfer_id.clone(),
        epoch: term.epoch,
        to_candidate_id: target.value.id.clone(),
        to_session_id: target.value.session_id,
        deadline_s,
        force: request.force,
        requested_by: request.requested_by.clone(),
        preemption: false,
        skip_delay: request.skip_delay,
    };
    Verdict::Do(Box::new(asking(handover.clone())), Switching::Under(handover))
}

fn due_under(state: &State, term: &ElectionTerm) -> Option<Transition> {
    let Some(StoredValue { value: handover, .. }) = &state.handover else { return preemption(state, term) };
    if handover.epoch != term.epoch {
        return Some(giving_up(Reason::Superseded));
    }
    if state.target().is_none() {
        return Some(giving_up(Reason::TargetGone));
    }
    if state.runs(Timer::Deadline) {
        return None;
    }
    Some(if handover.force {
        let note =
            format!("did not hand over to {} within {} s", handover.to_candidate_id, handover.deadline_s);
        let ending = Ending { end: End::Deposed, note, transfer_id: handover.transfer_id.clone() };
        deposing(state, ending, &handover.requested_by, handover.skip_delay)
    } else {
        giving_up(Reason::Deadline)
    })
}

/// Starts a switchover to a better candidate if the policy preempts leaders and the minimum tenure
/// has passed.
fn preemption(state: &State, term: &ElectionTerm) -> Option<Transition> {
    let best = state.best().filter(|_| state.policy.preempts && !state.runs(Timer::Tenure))?;
    let leader = term.leader.as_ref()?;
    if best.value.priority <= leader.priority {
        return None;
    }
    Some(asking(Handover {
        // A new id for each preferred candidacy.
        transfer_id: format!("preemption-{}-{}", term.epoch, best.value.since_revision),
        epoch: term.epoch,
        to_candidate_id: best.value.id.clone(),
        to_session_id: best.value.session_id,
        deadline_s: state.policy.grace_s,
        force: true,
        requested_by: "policy".to_owned(),
        preemption: true,
        skip_delay: false,
    }))
}

fn due_in_vacancy(state: &State) -> Option<Transition> {
    let delay_s = state.policy.lock_delay_s;
    if state.runs(Timer::Revocation) {
        return None;
    }
    if state.runs(Timer::DelayPending) {
        let timers = if delay_s > 0 { vec![(Timer::Delay, delay_s)] } else { Vec::new() };
        return Some(Transition {
            timers,
            stopped_timers: vec![Timer::DelayPending],
            ..Transition::default()
        });
    }

    let end = state.lost().map(|_| Ending {
        end: End::SessionExpired,
        note: state.session_end.note.clone(),
        transfer_id: String::new(),
    });
    if end.is_some() && delay_s > 0 && !state.session_end.waives_delay {
        return Some(Transition { end, timers: vec![(Timer::Delay, delay_s)], ..Transition::default() });
    }
    let mut transition = if state.runs(Timer::Delay) { Transition::default() } else { filling(state) };
    transition.end = end;
    (transition != Transition::default()).then_some(transition)
}

/// Fills a vacancy that is not subject to a lock delay.
fn filling(state: &State) -> Transition {
    let target = state.target();
    let settle_s = state.policy.settle_s;
    if target.is_none() && state.best().is_some() && settle_s > 0 {
        if !state.settled() {
            let timers = vec![(Timer::Settle, settle_s)];
            return Transition { settling: true, timers, ..Transition::default() };
        }
        if state.runs(Timer::Settle) {
            return Transition::default();
        }
    }
    succession(state)
}

/// Removes a leader that did not resign.
fn deposing(state: &State, ending: Ending, by: &str, skip_delay: bool) -> Transition {
    let tracked = state.last_leader().is_some_and(|leader| leader.acquisition_id != 0);
    let cause = if ending.end == End::Deposed { Cause::Deposed } else { Cause::Killed };
    let revocation = state.leading().filter(|_| tracked).map(|term| Revocation {
        cause: cause.into(),
        token: term.token,
        reason: ending.note.clone(),
        by: by.to_owned(),
        ..Revocation::default()
    });

    let waiting = |open_timers| Transition { open_timers, ..Transition::default() };
    let next = match (tracked, state.policy.lock_delay_s) {
        _ if skip_delay => succession(state),
        (true, 0) => waiting(vec![Timer::Revocation]),
        (true, _) => waiting(vec![Timer::Revocation, Timer::DelayPending]),
        (false, 0) => succession(state),
        (false, delay_s) => Transition { timers: vec![(Timer::Delay, delay_s)], ..Transition::default() },
    };
    Transition { end: Some(ending), revocation, ..next }
}

/// Elects the target of the switchover in progress, or else the best candidate.
fn succession(state: &State) -> Transition {
    let target = state.target();
    let chosen = target.or_else(|| state.best());
    let mut transition = starting(state, chosen, target.is_none());
    transition.handover = state.handover.as_ref().map(|_| match target {
        Some(_) => Switch::Ends(Phase::Forced, Reason::None),
        None => given_up(Reason::TargetGone),
    });
    transition
}

/// Starts the chosen candidate's term, if one was chosen.
fn starting(state: &State, chosen: Option<&StoredValue<Candidate>>, by_order: bool) -> Transition {
    let Some(candidate) = chosen else { return Transition::default() };
    let tenure_s = state.policy.min_tenure_s;
    let timers =
        if state.policy.preempts && tenure_s > 0 { vec![(Timer::Tenure, tenure_s)] } else { Vec::new() };
    let start = Start { candidate: candidate.clone(), by_order };
    Transition { start: Some(start), timers, ..Transition::default() }
}

fn asking(handover: Handover) -> Transition {
    let timers = vec![(Timer::Deadline, handover.deadline_s)];
    Transition { handover: Some(Switch::Begins(handover)), timers, ..Transition::default() }
}

fn giving_up(reason: Reason) -> Transition {
    Transition { handover: Some(given_up(reason)), ..Transition::default() }
}

fn given_up(reason: Reason) -> Switch {
    Switch::Ends(Phase::Aborted, reason)
}

fn same(one: Option<&StoredValue<Candidate>>, other: Option<&StoredValue<Candidate>>) -> bool {
    let who = |it: &StoredValue<Candidate>| (it.value.id.clone(), it.value.session_id);
    one.map(who) == other.map(who)
}
