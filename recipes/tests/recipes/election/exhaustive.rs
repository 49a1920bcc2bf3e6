//! Every interleaving of the calls of a few clients, with their sessions ending at any moment. Each
//! revision of each path is audited, every client with a live session gets its term, and no third
//! candidate wins a switchover.
//!
//! The short form omits explorations that take minutes, mainly those in which sessions end.
//! races.rs covers their paths with few interruptions. TENURE_LONG=1 runs everything.

use std::assert_matches;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Instant;

use prost::Message;
use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::campaign_event::Event;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason as Cause};
use tenure_proto::tenure::v1::{
    CampaignRequest, ElectionHistoryRequest, ElectionLeaderRequest, ElectionLeaderResponse,
    ElectionResignRequest, ElectionTerm, TransferEvent,
};
use tenure_recipes::election::{Campaign, Elections, reconcile};
use tenure_recipes::{Error, Reason};

use super::fixture::{NAME, audit_since, campaign, transfer};
use crate::support::explore::{
    Call, Gated, IsObsolete, ModelStore, Planted, Reply, Rules, SystemState, assert_finds, explore,
};

/// Returns the next event of a campaign, or `None` after the last one. While the client waits, its
/// knowledge is reduced to the campaign's state.
async fn next(store: &Gated, campaign: &mut Campaign<Gated>) -> Option<Event> {
    loop {
        let polled = {
            let mut next = pin!(campaign.next());
            poll_fn(|context| match next.as_mut().poll(context) {
                Poll::Ready(polled) => Poll::Ready(Some(polled.unwrap())),
                Poll::Pending if store.has_pending_call() => Poll::Pending,
                Poll::Pending => Poll::Ready(None),
            })
            .await
        };
        if let Some(polled) = polled {
            return polled.map(|(_, event)| event);
        }

        store.checkpoint(&without_revision(&format!("{campaign:?}")));
        let mut waited = false;
        poll_fn(|_| if std::mem::replace(&mut waited, true) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

/// Returns the campaign's state without its revision, so that it is equal for all revisions up to
/// which no event was missed.
fn without_revision(debug: &str) -> String {
    let (before, after) = debug.split_once(", revision: ").expect("a campaign prints its revision");
    format!("{before}{}", after.trim_start_matches(|digit: char| digit.is_ascii_digit()))
}

/// Campaigns, leads and resigns. With `hands_over`, the client resigns only when it is asked to
/// hand over, and names the requested successor.
async fn lead_one_term(store: Gated, request: CampaignRequest, hands_over: bool) {
    store.checkpoint(&"start");
    let elections = Elections::new(store.clone());
    let mut campaign = match elections.campaign(&request).await {
        Ok(campaign) => campaign,
        Err(Error::Refused(refusal)) if refusal.reason == Reason::SessionGone => return,
        Err(error) => panic!("{error}"),
    };

    let mut token = 0;
    while let Some(event) = next(&store, &mut campaign).await {
        let successor_id = match event {
            Event::Elected(elected) => {
                token = elected.token;
                String::new()
            }
            Event::HandoverRequested(handover) => handover.to_candidate_id,
            _ => continue,
        };
        if successor_id.is_empty() == hands_over {
            continue;
        }

        store.checkpoint(&(without_revision(&format!("{campaign:?}")), token, &successor_id));
        let request = ElectionResignRequest {
            name: NAME.into(),
            token,
            successor_id,
            ..ElectionResignRequest::default()
        };
        elections.resign(&request).await.unwrap();
    }
}

/// Becomes a candidate, and resigns if elected at once. Otherwise it remains a candidate and does
/// not wait.
async fn try_lead_one_term(store: Gated, request: CampaignRequest) {
    let elections = Elections::new(store);
    let Ok(response) = elections.stand(&request).await else { return };
    let Some(guard) = response.guard else { return };
    let request = ElectionResignRequest { name: NAME.into(), token: guard.token, ..Default::default() };
    elections.resign(&request).await.unwrap();
}

/// Settings of all explorations. Recipes change their behaviour at the eighth conflict in a row.
fn rules(max_expirations: usize, atomic_reads: bool) -> Rules {
    const TRIES_IN_ORDER: u32 = 8;
    let max_conflicts = Some(TRIES_IN_ORDER);
    let obsolete = Some(is_obsolete as IsObsolete);
    Rules {
        max_expirations,
        atomic_reads,
        max_conflicts,
        obsolete,
        forget_txns: true,
        relevant: Some(is_relevant),
        planted: None,
    }
}

/// Returns whether the key is the record of a past term whose leader's client has ended. Records
/// are looked up by leader, and by the revision since which it was a candidate or led. So no other
/// client reads this record or depends on it. Candidates are numbered like their sessions, which
/// count from 1.
fn is_obsolete(kv: &KeyValue, has_ended: &dyn Fn(usize) -> bool) -> bool {
    if !kv.key.windows(6).any(|part| part == b"/past/") {
        return false;
    }
    let leader = ElectionTerm::decode(kv.value.clone()).unwrap().leader.unwrap();
    has_ended(usize::try_from(leader.session_id - 1).unwrap())
}

/// Returns whether a change of this key matters to a client that follows its campaign. The client
/// depends on its own candidate, on terms and on switchovers, not on other candidates. The key of
/// the latest term is ignored, because it is written together with the others.
fn is_relevant(kv: &KeyValue, client: usize) -> bool {
    let contains = |part: &[u8]| kv.key.windows(part.len()).any(|bytes| bytes == part);
    let session_segment = format!("/{:016x}", client + 1);
    !contains(b"/term/now") && (!contains(b"/candidate/") || contains(session_segment.as_bytes()))
}

fn add_reconciler(state: &mut SystemState) {
    state.add_reconciler(|store| async move { reconcile(&store, NAME).await.unwrap() });
}

/// Audits the changes of one step. Earlier changes were audited with earlier steps.
fn audit(before: &SystemState, after: &SystemState) {
    let changes = after.store.changes_since(before.store.revision()).cloned();
    audit_since(&before.store.keys(), changes);
}

fn leader(state: &SystemState) -> ElectionLeaderResponse {
    let request = ElectionLeaderRequest { name: NAME.into(), detail: true };
    state.store.query(move |store| {
        let request = request.clone();
        async move { Elections::new(store).leader(&request).await.unwrap() }
    })
}

fn candidates(clients: i64, waiting: bool, rules: Rules) -> SystemState {
    let mut state = SystemState::new(rules);
    for session in 1..=clients {
        // The last candidate is preferred, and is elected first if it arrives in time.
        let priority = i32::from(session == clients);
        let request = CampaignRequest { priority, ..campaign(&format!("c{session}"), session) };
        if waiting {
            state.add_session_client(session, move |store| lead_one_term(store, request.clone(), false));
        } else {
            state.add_session_client(session, move |store| try_lead_one_term(store, request.clone()));
        }
    }

    add_reconciler(&mut state);
    state
}

fn check(state: &SystemState, is_final: bool, waiting: bool) {
    if is_final {
        let election = leader(state);
        let settled = if waiting { election.vacant } else { !election.vacant };
        assert!(settled || election.candidates.is_empty(), "a candidate is still waiting");
    }
}

fn explore_campaigns(clients: i64, waiting: bool, max_expirations: usize, atomic_reads: bool) {
    let state = candidates(clients, waiting, rules(max_expirations, atomic_reads));
    let started = Instant::now();
    let explored = explore(state, audit, |state, is_final| check(state, is_final, waiting));
    assert!(explored.final_states > 0);

    let mode = if waiting { "blocking" } else { "non-blocking" };
    let reads = if atomic_reads { "atomic" } else { "interleaved" };
    let seconds = started.elapsed().as_secs();
    eprintln!(
        "{clients} {mode} candidates, {max_expirations} expirations, {reads} reads: {explored:?}, {seconds} s"
    );
}

/// Two candidates whose sessions may both end, and three whose sessions do not end. The long form
/// adds three of which any one session may end.
#[test]
#[ignore = "takes too long for the default run"]
fn every_live_candidate_is_eventually_elected() {
    explore_campaigns(2, true, 0, false);
    explore_campaigns(2, true, 2, true);
    explore_campaigns(3, false, 0, true);
    explore_campaigns(3, true, 0, true);
    if std::env::var_os("TENURE_LONG").is_some() {
        explore_campaigns(2, false, 2, false);
        explore_campaigns(3, false, 1, true);
        explore_campaigns(3, true, 1, true);
    }
}

/// Performs a transaction without its conditions, whatever has changed since the client's read.
fn ignore_compares(store: &mut ModelStore, request: &Call) -> Option<Reply> {
    match request {
        Call::Txn(txn) => store.execute(&Call::Txn(TxnRequest { compare: Vec::new(), ..txn.clone() })),
        other => store.execute(other),
    }
}

/// Performs a transaction without the conditions that detect new candidates since the client's
/// read.
fn ignore_range_compares(store: &mut ModelStore, request: &Call) -> Option<Reply> {
    let Call::Txn(mut txn) = request.clone() else { return store.execute(request) };
    txn.compare.retain(|compare| compare.range_end.is_empty());
    store.execute(&Call::Txn(txn))
}

#[test]
fn planted_bugs_are_detected() {
    let explore_with = |planted: Planted, max_expirations: usize| {
        let rules = Rules { planted: Some(planted), ..rules(max_expirations, true) };
        explore(candidates(2, true, rules), audit, |state, is_final| check(state, is_final, true))
    };
    assert_finds("a holder key is put once", || explore_with(ignore_compares, 0));
    assert_finds("was the best at revision", || explore_with(ignore_range_compares, 0));
}

/// Explores a switchover from the leader a to b, in which a hands over when asked. Meanwhile c
/// becomes a candidate with a higher priority, and would hand over as well.
fn explore_switchover(max_expirations: usize, atomic_reads: bool) {
    let mut state = SystemState::new(Rules {
        obsolete: None,
        relevant: None,
        forget_txns: false,
        ..rules(max_expirations, atomic_reads)
    });
    for session in 1..=3 {
        state.open(session);
    }
    for (id, session) in [("a", 1), ("b", 2)] {
        state.prepare(move |store| async move {
            Elections::new(store).stand(&campaign(id, session)).await.unwrap()
        });
    }

    state.add_client(false, |store| lead_one_term(store, campaign("a", 1), true));
    let preferred = CampaignRequest { priority: 1, ..campaign("c", 3) };
    state.add_client(false, move |store| lead_one_term(store, preferred.clone(), true));
    add_reconciler(&mut state);

    const OPERATOR: usize = 3;
    state.add_client(true, |store| async move {
        let mut events = Elections::new(store).transfer(&transfer("t", "b")).await.unwrap();
        let mut last = None;
        while let Some(event) = events.next().await.unwrap() {
            last = Some(event);
        }
        last.expect("a switchover has an outcome")
    });

    let started = Instant::now();
    let explored = explore(state, audit, |state, is_final| {
        if is_final {
            let outcome: TransferEvent = state.outcome(OPERATOR).expect("the operator receives the outcome");
            check_switchover(state, &outcome, max_expirations);
        }
    });
    assert!(explored.final_states > 0);

    let reads = if atomic_reads { "atomic" } else { "interleaved" };
    let seconds = started.elapsed().as_secs();
    eprintln!("a switchover, {max_expirations} expirations, {reads} reads: {explored:?}, {seconds} s");
}

fn check_switchover(state: &SystemState, outcome: &TransferEvent, max_expirations: usize) {
    let history = state.store.query(|store| async move {
        let request = ElectionHistoryRequest { name: NAME.into(), before_epoch: 0, limit: 1_000 };
        Elections::new(store).history(&request).await.unwrap().terms
    });
    let term = |epoch: i64| history.iter().find(|term| term.epoch == epoch).unwrap();

    if max_expirations == 0 {
        assert_eq!((outcome.phase(), outcome.epoch), (Phase::Committed, 2));
    }
    match outcome.phase() {
        // b had become the leader already, so no leader was asked to hand over.
        Phase::Committed if outcome.handover.is_none() => {}
        Phase::Committed => {
            let old = term(outcome.epoch - 1);
            let new = term(outcome.epoch);
            assert_eq!((new.token, new.leader.as_ref().unwrap().id.as_str()), (outcome.token, "b"));
            assert_eq!(
                (old.end(), old.end_revision),
                (End::Transferred, new.token),
                "the switchover left a vacancy"
            );
        }
        Phase::Forced => {
            let old = term(outcome.epoch - 1);
            let new = term(outcome.epoch);
            assert_eq!((old.end(), new.leader.as_ref().unwrap().id.as_str()), (End::SessionExpired, "b"));
        }
        // The session of b has ended, or there was no leader at that moment.
        Phase::Aborted => assert_matches!(outcome.reason(), Cause::TargetGone | Cause::NoLeader),
        other => panic!("{other:?} is not a final phase"),
    }
}

#[test]
fn switchover_elects_only_its_target_in_any_order() {
    explore_switchover(0, true);
    if std::env::var_os("TENURE_LONG").is_some() {
        explore_switchover(1, true);
        explore_switchover(0, false);
    }
}
