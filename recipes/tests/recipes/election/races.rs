//! Every interleaving of the calls of a few clients with a limited number of interruptions, and
//! with any session ending at any point. Each run is audited revision by revision.

use tenure_proto::tenure::v1::transfer_event::Phase;
use tenure_proto::tenure::v1::{CampaignRequest, ElectionResignRequest, TransferEvent, WithdrawRequest};
use tenure_recipes::election::{Elections, reconcile};

use super::fixture::{Fixture, NAME, audit, campaign, transfer};
use super::slow::YieldingStore;
use crate::support::{TaskHandle, Tasks};

/// One run: a server, its tasks, and the clients with their results.
struct Run {
    ground: Fixture,
    tasks: Tasks,
    clients: Vec<TaskHandle<Vec<TransferEvent>>>,
}

/// The choices made in one run, and the number of options at each point.
#[derive(Default)]
struct Choices {
    made: Vec<usize>,
    options: Vec<usize>,
    depth: usize,
}

impl Choices {
    fn choose(&mut self, options: usize) -> usize {
        if self.depth == self.made.len() {
            self.made.push(0);
            self.options.push(options);
        }
        self.depth += 1;
        assert_eq!(self.options[self.depth - 1], options, "the run is not deterministic");
        self.made[self.depth - 1]
    }

    /// Moves on to the next run by changing the last choice that has further options. Returns false
    /// if there is none.
    fn next(&mut self) -> bool {
        self.depth = 0;
        while let (Some(made), Some(options)) = (self.made.pop(), self.options.pop()) {
            if made + 1 < options {
                self.made.push(made + 1);
                self.options.push(options);
                return true;
            }
        }
        false
    }
}

/// Performs all runs in which clients are interrupted or sessions end at most `interruptions` times
/// in total. Returns the number of runs.
fn explore(
    interruptions: usize,
    sessions: &[i64],
    setup: impl Fn() -> Run,
    check: impl Fn(&Fixture, Vec<Vec<TransferEvent>>),
) -> usize {
    let mut choices = Choices::default();
    let mut runs = 0;
    loop {
        let mut run = setup();
        let mut remaining = interruptions;
        let mut alive = sessions.to_vec();
        let mut current = 0;

        while let Some(running) = unfinished(&run, current) {
            // Choice 0 continues the running client. The next ones switch to another client, and
            // the last ones expire a session.
            let others: Vec<usize> = (0..run.clients.len())
                .filter(|index| *index != running && !run.clients[*index].is_done())
                .collect();
            let options = if remaining == 0 { 1 } else { 1 + others.len() + alive.len() };
            let choice = choices.choose(options);
            remaining -= usize::from(choice > 0);
            current = running;

            if choice > others.len() {
                run.ground.store.expire(alive.remove(choice - 1 - others.len()));
                continue;
            }
            if choice > 0 {
                current = others[choice - 1];
            }
            run.tasks.step(&run.clients[current]);
        }

        // Completes due transitions, as the reconciler does after all clients have ended.
        run.ground.reconcile();
        audit(&run.ground.store);
        let response = run.ground.leader();
        assert!(
            !response.vacant || response.candidates.is_empty(),
            "a candidate waits although there is no leader"
        );
        check(&run.ground, run.clients.iter().map(|client| client.result().unwrap_or_default()).collect());

        runs += 1;
        if !choices.next() {
            return runs;
        }
    }
}

fn unfinished(run: &Run, current: usize) -> Option<usize> {
    let count = run.clients.len();
    (current..count).chain(0..current).find(|index| !run.clients[*index].is_done())
}

async fn stand(elections: Elections<YieldingStore>, request: CampaignRequest) -> Vec<TransferEvent> {
    // The call fails if the session has ended.
    let _ = elections.stand(&request).await;
    Vec::new()
}

fn preferred(id: &str, session: i64) -> CampaignRequest {
    CampaignRequest { priority: 1, ..campaign(id, session) }
}

async fn stand_and_resign(
    elections: Elections<YieldingStore>,
    id: &'static str,
    session: i64,
) -> Vec<TransferEvent> {
    if let Ok(response) = elections.stand(&preferred(id, session)).await
        && let Some(guard) = response.guard
    {
        let request = ElectionResignRequest {
            name: NAME.into(),
            token: guard.token,
            stand_again: true,
            ..Default::default()
        };
        elections.resign(&request).await.unwrap();
    }
    Vec::new()
}

#[test]
#[ignore = "takes too long for the default run"]
fn concurrent_campaigns_elect_exactly_one_leader() {
    let setup = || {
        let fixture = Fixture::with([1, 2, 3]);
        let elections = Elections::new(YieldingStore(fixture.store.clone()));
        let mut tasks = Tasks::default();
        let clients = vec![
            tasks.start(stand_and_resign(elections.clone(), "a", 1)),
            tasks.start(stand(elections.clone(), campaign("b", 2))),
            tasks.start(stand_and_resign(elections, "c", 3)),
        ];
        Run { ground: fixture, tasks, clients }
    };

    let runs = explore(2, &[1, 2, 3], setup, |_, _| {});
    assert!(runs > 500, "{runs}");
}

#[test]
#[ignore = "takes too long for the default run"]
fn interrupted_switchover_elects_only_its_target() {
    let setup = || {
        let fixture = Fixture::with([1, 2, 3]);
        fixture.stand("a", 1);
        fixture.stand("b", 2);
        let token = fixture.token();

        let slow = YieldingStore(fixture.store.clone());
        let elections = Elections::new(slow.clone());
        let mut tasks = Tasks::default();
        let operator = elections.clone();
        let leader = elections.clone();
        let clients = vec![
            tasks.start(async move {
                let Ok(mut stream) = operator.transfer(&transfer("t", "b")).await else {
                    return Vec::new();
                };
                vec![stream.next().await.unwrap().unwrap()]
            }),
            tasks.start(async move {
                let request = ElectionResignRequest { name: NAME.into(), token, ..Default::default() };
                leader.resign(&request).await.unwrap();
                Vec::new()
            }),
            tasks.start(stand(elections, campaign("c", 3))),
            tasks.start(async move {
                reconcile(&slow, NAME).await.unwrap();
                Vec::new()
            }),
        ];
        Run { ground: fixture, tasks, clients }
    };

    let check = |fixture: &Fixture, events: Vec<Vec<TransferEvent>>| {
        let requested = events[0].iter().any(|event| event.phase() == Phase::Requested);
        let outcome = fixture.transfer(transfer("t", "b"));
        if requested && outcome.phase() == Phase::Committed {
            let second = &fixture.history()[1];
            assert_eq!((second.epoch, second.leader.as_ref().unwrap().id.as_str()), (2, "b"));
        }
        if requested && fixture.current_leader().is_some_and(|(epoch, id)| epoch == 2 && id == "b") {
            assert_ne!(outcome.phase(), Phase::Aborted, "b leads");
        }
        if requested && fixture.current_leader().is_some_and(|(epoch, id)| epoch == 2 && id == "c") {
            assert_eq!(
                outcome.phase(),
                Phase::Aborted,
                "c was elected although the switchover was not aborted"
            );
        }
    };

    let runs = explore(2, &[1, 2, 3], setup, check);
    assert!(runs > 500, "{runs}");
}

#[test]
fn withdrawn_candidate_is_never_elected() {
    let setup = || {
        let fixture = Fixture::with([1, 2, 3]);
        fixture.stand("a", 1);
        fixture.stand("b", 2);
        let token = fixture.token();

        let elections = Elections::new(YieldingStore(fixture.store.clone()));
        let mut tasks = Tasks::default();
        let leader = elections.clone();
        let leaving = elections.clone();
        let clients = vec![
            tasks.start(async move {
                let request = ElectionResignRequest { name: NAME.into(), token, ..Default::default() };
                leader.resign(&request).await.unwrap();
                Vec::new()
            }),
            tasks.start(async move {
                let request = WithdrawRequest { name: NAME.into(), session_id: 2, candidate_id: "b".into() };
                leaving.withdraw(&request).await.unwrap();
                Vec::new()
            }),
            tasks.start(stand(elections, preferred("c", 3))),
        ];
        Run { ground: fixture, tasks, clients }
    };

    let check = |fixture: &Fixture, _| assert!(fixture.current_leader().is_none_or(|(_, id)| id != "b"));
    let runs = explore(2, &[1, 2, 3], setup, check);
    assert!(runs > 500, "{runs}");
}
