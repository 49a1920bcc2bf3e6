//! Tests the questions that precede a transfer, and the drains of hosts.

use std::sync::Arc;
use std::time::Duration;

use tenure_proto::tenure::v1::election_policy::{Preemption, Replicas};
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::*;
use tenure_recipes::election::{Poll, reconcile_preemptions};
use tenure_recipes::registry::{Dependencies, Registry};
use tenure_recipes::{SessionId, acquisitions};

use super::fixture::{Fixture, NAME, audit, campaign, transfer};
use crate::support::run;

/// Half of the default deadline.
const LIMIT_MS: u64 = 15_000;

/// Candidates have one letter as their ID and host, and its number as their session.
fn session(id: &str) -> i64 {
    i64::from(id.as_bytes()[0] - b'a') + 1
}

fn candidate(id: &str) -> CampaignRequest {
    CampaignRequest {
        acquisition_id: 1,
        answers_questions: true,
        labels: [("host".to_owned(), id.to_uppercase())].into(),
        ..campaign(id, session(id))
    }
}

/// Returns an election that the first candidate leads.
fn plain(ids: &[&str]) -> Fixture {
    let fixture = Fixture::with(ids.iter().map(|id| session(id)));
    ids.iter().for_each(|id| _ = fixture.stand_as(candidate(id)));
    fixture
}

/// Returns an election of listed replicas with rank 10, which the first one leads.
fn replicated(ids: &[&str], stands_again: bool) -> Fixture {
    let fixture = Fixture::with(ids.iter().map(|id| session(id)));
    for id in ids {
        fixture.stand_as(CampaignRequest { live_rank: true, rank: 10, stands_again, ..candidate(id) });
    }
    let ids = ids.iter().map(|id| (*id).to_owned()).collect();
    fixture.set_policy(ElectionPolicy { replicas: Some(Replicas { ids }), ..Default::default() });
    fixture
}

fn keep_drained(fixture: &Fixture, host: &str, undrain: bool) {
    let store = fixture.store.clone();
    let request = SetHostDrainRequest { host: host.into(), elections: true, undrain, ..Default::default() };
    run(async move {
        Registry::new(store.clone(), Dependencies { lease: Arc::new(|| 0), unix_ms: Arc::new(|| 0) })
            .set_host_drain(request)
            .await
            .unwrap();
        reconcile_preemptions(&store).await.unwrap();
    });
}

fn drain(host: &str) -> TransferRequest {
    TransferRequest { leave_hosts: vec![host.into()], ..transfer("t", "") }
}

/// Returns the question in the report of a candidate's session.
fn question(fixture: &Fixture, id: &str) -> Option<UpdateCandidateRequest> {
    let (store, session) = (fixture.store.clone(), SessionId(session(id)));
    run(async move {
        acquisitions::report(&store, session).await.unwrap().unwrap().acquisitions.remove(0).question
    })
}

fn update(fixture: &Fixture, request: UpdateCandidateRequest) {
    let elections = fixture.elections();
    run(async move { elections.update_candidate(&request).await.unwrap() });
}

fn answer(fixture: &Fixture, id: &str, rank: Option<i64>) {
    let asked = question(fixture, id).expect("it was asked");
    let seq = if rank.is_some() { asked.question } else { 0 };
    update(fixture, UpdateCandidateRequest { rank, seq, ..asked });
    assert_eq!(question(fixture, id), None);
}

fn report(fixture: &Fixture, id: &str, rank: i64) {
    update(
        fixture,
        UpdateCandidateRequest { seq: 1_000, ..super::fixture::report(id, session(id), 1, rank) },
    );
}

struct Move<'a> {
    fixture: &'a Fixture,
    poll: Option<Poll>,
}

impl<'a> Move<'a> {
    fn begin(fixture: &'a Fixture, request: TransferRequest) -> Move<'a> {
        let elections = fixture.elections();
        Move { fixture, poll: Some(run(async move { elections.poll(&request).await.unwrap() })) }
    }

    /// Begins a transfer that has to wait for answers.
    fn ask(fixture: &'a Fixture, request: TransferRequest) -> Move<'a> {
        let mut asking = Move::begin(fixture, request);
        assert_eq!(asking.at(0), None);
        asking
    }

    /// Returns the first event, if the transfer has one after this time.
    fn at(&mut self, waited_ms: u64) -> Option<TransferEvent> {
        let (elections, mut poll) = (self.fixture.elections(), self.poll.take().unwrap());
        let (poll, event) = run(async move {
            let event = match elections.advance(&mut poll, Duration::from_millis(waited_ms)).await.unwrap() {
                Some(mut progress) => progress.next().await.unwrap(),
                None => None,
            };
            (poll, event)
        });
        self.poll = Some(poll);
        event
    }

    fn requests(&mut self, waited_ms: u64) -> Handover {
        let event = self.at(waited_ms).expect("the transfer has decided");
        assert_eq!(event.phase(), Phase::Requested, "{event:?}");
        event.handover.unwrap()
    }

    /// Returns the particulars of the rejection, which must leave the leader alone.
    fn fails(&mut self, waited_ms: u64, reason: Reason) -> String {
        let event = self.at(waited_ms).expect("the transfer has decided");
        assert_eq!((event.phase(), event.reason()), (Phase::Aborted, reason), "{event:?}");
        let state = self.fixture.leader();
        assert_eq!((state.vacant, state.handover), (false, None));
        event.detail
    }
}

#[test]
fn leader_is_asked_only_after_the_target_has_answered_this_transfer() {
    let fixture = plain(&["a", "b", "c"]);
    let mut first = Move::ask(&fixture, TransferRequest { force: true, ..transfer("first", "b") });
    let late_answer = question(&fixture, "b").unwrap();
    assert_eq!((first.at(LIMIT_MS - 1), question(&fixture, "c")), (None, None));
    assert_eq!(first.fails(LIMIT_MS, Reason::TargetUnheard), "no answer from b");

    let mut second = Move::ask(&fixture, transfer("second", "b"));
    update(&fixture, UpdateCandidateRequest { question: i64::MAX, ..late_answer.clone() });
    update(&fixture, late_answer);
    assert_eq!(second.at(1), None);
    answer(&fixture, "b", None);
    assert_eq!(second.requests(4_500).deadline_s, 26);
}

#[test]
fn candidate_that_cannot_be_asked_answers_with_its_renewal() {
    let fixture = plain(&["a"]);
    fixture.open(2);
    fixture.stand_as(CampaignRequest { answers_questions: false, ..candidate("b") });

    assert!(
        Move::ask(&fixture, transfer("t", "b"))
            .fails(LIMIT_MS, Reason::TargetUnheard)
            .contains("next renewal")
    );
    let mut asking = Move::ask(&fixture, transfer("t", "b"));
    let poll = asking.poll.as_mut().unwrap();
    assert_eq!(poll.awaited_renewals(), [SessionId(2)]);
    poll.record_session(SessionId(2), Duration::from_secs(3), true);
    asking.requests(3_000);
}

#[test]
fn replica_that_has_just_died_does_not_count_for_the_quorum() {
    let fixture = replicated(&["a", "b", "c"], false);
    let mut asking = Move::ask(&fixture, TransferRequest { force: true, ..transfer("t", "b") });
    answer(&fixture, "b", Some(10));
    assert_eq!(asking.at(LIMIT_MS - 1), None);
    assert!(
        asking
            .fails(LIMIT_MS, Reason::QuorumNeedsLeader)
            .ends_with("(b) have answered, with no answer from c")
    );
}

#[test]
fn leader_that_stands_again_counts_only_if_it_answers() {
    let fixture = replicated(&["a", "b", "c"], true);
    let token = fixture.token();
    let mut asking = Move::ask(&fixture, TransferRequest { force: true, ..transfer("t", "b") });
    answer(&fixture, "b", Some(10));
    asking.fails(LIMIT_MS, Reason::TooFewReports);

    let mut asking = Move::ask(&fixture, transfer("t", "b"));
    answer(&fixture, "b", Some(10));
    answer(&fixture, "a", None);
    assert_eq!(asking.at(999), None, "c may still answer");
    asking.requests(1_000);
    assert_eq!(fixture.leader().guard.unwrap().token, token);
    audit(&fixture.store);
}

#[test]
fn target_must_reach_the_greatest_first_answer_but_no_later_one() {
    let fixture = replicated(&["a", "b", "c"], true);
    let mut asking = Move::ask(&fixture, transfer("t", "b"));
    answer(&fixture, "b", Some(20));
    answer(&fixture, "c", Some(50));
    assert_eq!(asking.at(200), None);
    assert_eq!(
        asking.fails(LIMIT_MS, Reason::TargetBehind),
        "b is behind: its rank is 20, and c has answered with 50"
    );

    fixture.set_rank("c", session("c"), 1_000, 90);
    answer(&fixture, "b", Some(50));
    asking.requests(400);
}

#[test]
fn silent_standby_that_was_ahead_is_awaited_until_the_limit() {
    let fixture = replicated(&["a", "b", "c"], true);
    fixture.set_rank("c", session("c"), 1, 99);
    let mut asking = Move::ask(&fixture, transfer("t", "b"));
    answer(&fixture, "a", None);
    answer(&fixture, "b", Some(20));
    assert_eq!(asking.at(LIMIT_MS - 1), None);
    asking.requests(LIMIT_MS);
}

#[test]
fn transfer_without_a_target_succeeds_with_any_undrained_candidate_that_has_answered() {
    let fixture = plain(&["a", "b", "c", "d", "e"]);
    keep_drained(&fixture, "c", false);
    let mut asking = Move::ask(&fixture, transfer("t", ""));
    assert_eq!(question(&fixture, "c"), None);
    answer(&fixture, "e", None);
    answer(&fixture, "d", None);
    assert_eq!(asking.at(999), None, "b would come first");
    assert_eq!(asking.requests(1_000).to_candidate_id, "d");

    fixture.withdraw("d", session("d"));
    fixture.resign_to(fixture.token(), "d");
    let outcome = fixture.transfer(transfer("t", ""));
    assert_eq!(
        (outcome.phase(), outcome.handover.unwrap().to_candidate_id.as_str()),
        (Phase::Committed, "e")
    );
}

#[test]
fn drain_succeeds_with_the_standby_that_ends_up_ahead_but_not_with_the_drained_leader() {
    for (ranks, leader, phase) in [
        ([10, 12, 10], "c", Phase::Committed),
        ([12, 12, 10], "c", Phase::Committed),
        ([13, 12, 10], "a", Phase::Aborted),
    ] {
        let fixture = replicated(&["a", "b", "c"], true);
        keep_drained(&fixture, "a", false);
        let mut asking = Move::ask(&fixture, drain("a"));
        answer(&fixture, "b", Some(10));
        answer(&fixture, "c", Some(10));
        assert_eq!(asking.requests(1).to_candidate_id, "b");

        let token = fixture.token();
        fixture.resign_as(ElectionResignRequest {
            name: NAME.into(),
            token,
            stand_again: true,
            ..Default::default()
        });
        ["a", "c", "b"].into_iter().zip(ranks).for_each(|(id, rank)| report(&fixture, id, rank));
        assert_eq!(
            (fixture.current_leader(), fixture.transfer(drain("a")).phase()),
            (Some((2, leader.into())), phase)
        );
    }
}

#[test]
fn drain_fails_without_a_successor_or_a_quorum_of_the_other_hosts() {
    let fixture = plain(&["a", "b"]);
    keep_drained(&fixture, "b", false);
    assert!(
        Move::begin(&fixture, drain("a")).fails(0, Reason::NoSuccessor).ends_with("b is on a drained host")
    );
    assert_eq!(Move::begin(&fixture, drain("b")).at(0).unwrap().phase(), Phase::Committed);

    let fixture = replicated(&["a", "b", "c"], true);
    let mut asking = Move::ask(&fixture, drain("b"));
    answer(&fixture, "a", None);
    asking.fails(LIMIT_MS, Reason::TooFewReports);
    answer(&fixture, "c", Some(10));
    assert_eq!(asking.at(1).map(|event| (event.phase(), event.epoch)), Some((Phase::Committed, 1)));

    keep_drained(&fixture, "c", false);
    for host in ["a", "b"] {
        assert!(
            Move::begin(&fixture, drain(host))
                .fails(0, Reason::TooFewReports)
                .ends_with("without the drained hosts")
        );
    }
}

#[test]
fn drained_candidate_comes_last_and_preempts_only_after_the_undrain() {
    let fixture = plain(&["a", "b"]);
    fixture.open(3);
    keep_drained(&fixture, "10.0.0.3", false);
    fixture.set_policy(ElectionPolicy { preemption: Preemption::Graceful.into(), ..Default::default() });
    fixture.stand_as(CampaignRequest { priority: 9, value: "http://10.0.0.3:80/".into(), ..candidate("c") });

    fixture.resign(fixture.token());
    assert_eq!((fixture.current_leader(), fixture.leader().handover), (Some((2, "b".into())), None));
    keep_drained(&fixture, "10.0.0.3", true);
    assert_eq!(fixture.leader().handover.unwrap().to_candidate_id, "c");
}

#[test]
fn reason_of_a_decline_is_cut_to_one_short_line_and_ends_with_it() {
    let fixture = plain(&["a", "b"]);
    let declining = |seq, ineligible| UpdateCandidateRequest {
        name: NAME.into(),
        candidate_id: "b".into(),
        session_id: 2,
        seq,
        ineligible: Some(ineligible),
        decline_reason: format!("no\n{}", "é".repeat(1_000)),
        ..Default::default()
    };

    update(&fixture, declining(1, true));
    assert_eq!(fixture.leader().candidates[0].ineligible_reason, format!("declines: no {}", "é".repeat(126)));
    update(&fixture, declining(2, false));
    assert_eq!(fixture.leader().candidates[0].decline_reason, "");
}
