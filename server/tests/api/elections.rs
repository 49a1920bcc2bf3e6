//! Tests elections over gRPC on real servers: on one member, and on three members whose leader is
//! killed.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::tenure_v1::elections_client::ElectionsClient;
use tenure_harness::{Cluster, Server};
use tenure_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tenure_proto::tenure::v1::campaign_event::{Event as Campaign, ended};
use tenure_proto::tenure::v1::election_event::Event;
use tenure_proto::tenure::v1::election_resign_response::Outcome as Resigned;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::*;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt;

/// Time limit for anything that a healthy cluster does within a few elections.
const TIMEOUT: Duration = Duration::from_mins(1);
const NAME: &str = "db/main";
const TTL_S: i64 = 10;

/// Members that a client knows. If one does not respond, the client tries the next.
#[derive(Clone)]
struct Members {
    endpoints: Arc<Vec<String>>,
    first: usize,
}

impl Members {
    fn new(endpoints: Vec<String>, first: usize) -> Members {
        Members { endpoints: Arc::new(endpoints), first }
    }

    fn channel(&self, attempt: usize) -> Channel {
        let endpoint = &self.endpoints[(self.first + attempt) % self.endpoints.len()];
        Endpoint::from_shared(endpoint.clone()).unwrap().timeout(TIMEOUT).connect_lazy()
    }

    fn elections(&self, attempt: usize) -> ElectionsClient<Channel> {
        ElectionsClient::new(self.channel(attempt))
    }

    /// Calls one member after the other until one responds.
    async fn call_with_retry<T>(
        &self,
        call: impl AsyncFn(ElectionsClient<Channel>) -> Result<T, Status>,
    ) -> T {
        for attempt in 0..200 {
            match call(self.elections(attempt)).await {
                Ok(response) => return response,
                Err(status) if status.code() == Code::Unavailable => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                Err(status) => panic!("{status:?}"),
            }
        }
        panic!("no member responded");
    }

    /// Opens a session.
    async fn open_session(&self) -> i64 {
        let request = LeaseGrantRequest { ttl: TTL_S, id: 0 };
        LeaseClient::new(self.channel(0)).lease_grant(request).await.unwrap().into_inner().id
    }

    /// Renews a session every second, through any member that responds, until the task is aborted.
    fn spawn_renewal(&self, session: i64) -> JoinHandle<()> {
        let members = self.clone();
        tokio::spawn(async move {
            for attempt in 0..usize::MAX {
                let request = tokio_stream::once(LeaseKeepAliveRequest { id: session });
                let mut client = LeaseClient::new(members.channel(attempt));
                let renewed = tokio::time::timeout(Duration::from_secs(1), async {
                    client.lease_keep_alive(request).await?.into_inner().message().await
                });
                let pause_ms = if matches!(renewed.await, Ok(Ok(Some(_)))) { 1_000 } else { 10 };
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
        })
    }

    async fn revoke(&self, session: i64) {
        let request = LeaseRevokeRequest { id: session };
        LeaseClient::new(self.channel(0)).lease_revoke(request).await.unwrap();
    }

    async fn stand(&self, id: &str, session: i64) -> StandResponse {
        self.call_with_retry(async |mut client| Ok(client.stand(campaign(id, session)).await?.into_inner()))
            .await
    }

    async fn leader(&self) -> ElectionLeaderResponse {
        let request = ElectionLeaderRequest { name: NAME.into(), detail: true };
        self.call_with_retry(async |mut client| Ok(client.leader(request.clone()).await?.into_inner())).await
    }

    async fn history(&self) -> Vec<ElectionTerm> {
        let request = ElectionHistoryRequest { name: NAME.into(), before_epoch: 0, limit: 1_000 };
        let newest_first: Vec<ElectionTerm> = self
            .call_with_retry(async |mut client| Ok(client.history(request.clone()).await?.into_inner().terms))
            .await;
        newest_first.into_iter().rev().collect()
    }

    /// Records all events from the first epoch on. If the stream ends, it continues at the next
    /// member with the last epoch that started.
    fn spawn_observer(&self) -> (Arc<Mutex<Vec<Event>>>, JoinHandle<()>) {
        let events: Arc<Mutex<Vec<Event>>> = Arc::default();
        let members = self.clone();
        let recorded = events.clone();

        let task = tokio::spawn(async move {
            for attempt in 0..usize::MAX {
                let from_epoch = next_epoch(&recorded.lock().unwrap());
                let request = ElectionObserveRequest { name: NAME.into(), from_epoch };
                if let Ok(response) = members.elections(attempt).observe(request).await {
                    record_events(response.into_inner(), &recorded).await;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        (events, task)
    }

    /// Runs a candidate forever: it leads when elected, hands over when requested, and then stands
    /// again.
    fn spawn_candidate(&self, id: &'static str, session: i64) -> JoinHandle<()> {
        let members = self.clone();
        tokio::spawn(async move {
            for attempt in 0..usize::MAX {
                let Ok(events) = members.elections(attempt).campaign(campaign(id, session)).await else {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                };

                let mut events = events.into_inner();
                let mut token = 0;
                while let Ok(Some(event)) = events.message().await {
                    match event.event {
                        Some(Campaign::Elected(elected)) => token = elected.token,
                        Some(Campaign::HandoverRequested(handover)) => {
                            members.hand_over(token, handover).await
                        }
                        _ => {}
                    }
                }
            }
        })
    }

    async fn hand_over(&self, token: i64, handover: Handover) {
        let request = ElectionResignRequest {
            name: NAME.into(),
            token,
            successor_id: handover.to_candidate_id,
            successor_session_id: handover.to_session_id,
            stand_again: true,
            ..ElectionResignRequest::default()
        };

        for attempt in 0.. {
            match self.elections(attempt).resign(request.clone()).await {
                Err(status) if status.code() == Code::Unavailable => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                result => return drop(result.unwrap()),
            }
        }
    }
}

fn campaign(id: &str, session: i64) -> CampaignRequest {
    CampaignRequest { name: NAME.into(), session_id: session, candidate_id: id.into(), ..Default::default() }
}

fn transfer(id: &str, to: &str) -> TransferRequest {
    TransferRequest {
        name: NAME.into(),
        transfer_id: id.into(),
        to_candidate_id: to.into(),
        ..Default::default()
    }
}

/// Records events until the stream ends. A new stream repeats events of the epoch that it starts
/// with, which are recorded only once. A single stream must not repeat any.
async fn record_events(mut stream: Streaming<ElectionEvent>, recorded: &Mutex<Vec<Event>>) {
    let mut in_stream = Vec::new();
    while let Ok(Some(ElectionEvent { event: Some(event), .. })) = stream.message().await {
        if matches!(event, Event::Progress(_)) {
            continue;
        }
        assert!(!in_stream.contains(&event), "duplicate event in one stream: {event:?}");
        in_stream.push(event.clone());

        let mut recorded = recorded.lock().unwrap();
        if !recorded.contains(&event) {
            recorded.push(event);
        }
    }
}

fn next_epoch(events: &[Event]) -> i64 {
    let started = events.iter().rev().find_map(|event| match event {
        Event::Started(term) => Some(term.epoch),
        _ => None,
    });
    started.unwrap_or(1)
}

/// Describes each event in a few words: who led, how the term ended, and vacancies.
fn describe(events: &[Event]) -> Vec<String> {
    let leader_id =
        |term: &ElectionTerm| term.leader.as_ref().map_or(String::new(), |leader| leader.id.clone());
    let describe_event = |event: &Event| match event {
        Event::Started(term) => format!("{} {} starts", term.epoch, leader_id(term)),
        Event::Ended(term) => format!("{} {} {}", term.epoch, leader_id(term), term.end().as_str_name()),
        Event::Proclaimed(proclamation) => format!("{} says {}", proclamation.epoch, proclamation.value),
        Event::Vacant(vacant) => format!("{} vacant", vacant.epoch),
        other => format!("{other:?}"),
    };
    events.iter().map(describe_event).collect()
}

async fn wait_until(description: &str, condition: impl AsyncFn() -> bool) {
    let result = tokio::time::timeout(TIMEOUT, async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    assert!(result.await.is_ok(), "timed out waiting until {description}");
}

async fn next_event(stream: &mut Streaming<CampaignEvent>) -> Option<Campaign> {
    tokio::time::timeout(TIMEOUT, stream.message()).await.unwrap().unwrap().and_then(|event| event.event)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn campaign_proclaim_and_resign_reach_observers() {
    let server = Server::start();
    let members = Members::new(vec![server.endpoint()], 0);
    let a = members.open_session().await;
    let b = members.open_session().await;
    let renewals = [members.spawn_renewal(a), members.spawn_renewal(b)];
    let (observed, observer) = members.spawn_observer();
    wait_until("the observer has subscribed", async || !observed.lock().unwrap().is_empty()).await;

    let mut first = members.elections(0).campaign(campaign("a", a)).await.unwrap().into_inner();
    let Some(Campaign::Elected(elected)) = next_event(&mut first).await else {
        panic!("expected a to be elected")
    };
    assert_eq!((elected.epoch, elected.guard.unwrap().token), (1, elected.token));
    let mut second = members.elections(0).campaign(campaign("b", b)).await.unwrap().into_inner();
    assert_matches!(next_event(&mut second).await, Some(Campaign::Waiting(waiting)) if waiting.ahead == 0);

    let request =
        ElectionProclaimRequest { name: NAME.into(), token: elected.token, seq: 1, value: "here".into() };
    members.elections(0).proclaim(request).await.unwrap();

    let request =
        ElectionResignRequest { name: NAME.into(), token: elected.token, ..ElectionResignRequest::default() };
    let resigned = members.elections(0).resign(request.clone()).await.unwrap().into_inner();
    assert_eq!(resigned.outcome(), Resigned::Resigned);
    assert_eq!(resigned.header.unwrap().revision, resigned.next.unwrap().token);
    assert_eq!(
        members.elections(0).resign(request).await.unwrap().into_inner().outcome(),
        Resigned::Resigned
    );

    let Some(Campaign::Ended(ended)) = next_event(&mut first).await else {
        panic!("expected the term of a to end")
    };
    assert_eq!((ended.reason(), ended.end()), (ended::Reason::TermEnded, End::Resigned));
    assert_eq!(next_event(&mut first).await, None);
    assert_matches!(next_event(&mut second).await, Some(Campaign::Elected(elected)) if elected.epoch == 2);

    members.revoke(b).await;
    let Some(Campaign::Ended(ended)) = next_event(&mut second).await else {
        panic!("expected the term of b to end")
    };
    assert_eq!(ended.reason(), ended::Reason::SessionLost);

    let expected = [
        "0 vacant",
        "1 a starts",
        "1 says here",
        "1 a RESIGNED",
        "2 b starts",
        "2 b SESSION_EXPIRED",
        "2 vacant",
    ];
    wait_until("the observer has all events", async || describe(&observed.lock().unwrap()) == expected).await;

    let error = members.elections(0).stand(campaign("b", b)).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    assert_eq!(error.get_details_error_info().unwrap().reason, "SESSION_GONE");

    renewals.iter().chain([&observer]).for_each(JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn expired_leader_is_replaced_without_open_calls() {
    let server = Server::start();
    let members = Members::new(vec![server.endpoint()], 0);
    let a = members.open_session().await;
    let b = members.open_session().await;
    let renewals = members.spawn_renewal(b);

    members.stand("a", a).await;
    members.stand("b", b).await;

    // The session of `a` is not renewed, and no stream is open.
    wait_until("b leads", async || members.leader().await.term.unwrap().epoch == 2).await;
    assert_eq!(members.history().await[0].end(), End::SessionExpired);
    renewals.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn withdraw_on_disconnect_resigns_when_stream_closes() {
    let server = Server::start();
    let members = Members::new(vec![server.endpoint()], 0);
    let a = members.open_session().await;
    let b = members.open_session().await;
    let renewals = [members.spawn_renewal(a), members.spawn_renewal(b)];

    let request = CampaignRequest { withdraw_on_disconnect: true, ..campaign("a", a) };
    let mut stream = members.elections(0).campaign(request).await.unwrap().into_inner();
    assert_matches!(next_event(&mut stream).await, Some(Campaign::Elected(_)));
    members.stand("b", b).await;

    drop(stream);
    wait_until("b leads", async || members.leader().await.term.unwrap().epoch == 2).await;
    assert_eq!(members.history().await[0].end(), End::Resigned);
    renewals.iter().for_each(JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_transfers_elect_only_the_target_without_vacancy() {
    let transfers = if tenure_harness::long() { 1_000 } else { tenure_harness::size(20, 100) };
    let server = Server::start();
    let members = Members::new(vec![server.endpoint()], 0);
    let sessions = join_all((0..3).map(|_| members.open_session())).await;
    let mut tasks: Vec<JoinHandle<()>> =
        sessions.iter().map(|session| members.spawn_renewal(*session)).collect();

    members.stand("a", sessions[0]).await;
    let observers: Vec<_> = (0..3).map(|_| members.spawn_observer()).collect();
    for (id, session) in ["a", "b", "c"].into_iter().zip(&sessions) {
        members.stand(id, *session).await;
        tasks.push(members.spawn_candidate(id, *session));
    }

    let mut expected = vec!["1 a starts".to_owned()];
    let mut leader = "a";
    for number in 0..transfers {
        let others: Vec<&str> = ["a", "b", "c"].into_iter().filter(|id| *id != leader).collect();
        let to = others[number * number / 3 % 2];

        // Waiting for the target's renewal would take a second each time.
        let request = TransferRequest { skip_delay: true, ..transfer(&format!("t{number}"), to) };
        let mut events = members.elections(0).transfer(request).await.unwrap().into_inner();
        let mut last = TransferEvent::default();
        while let Some(event) = tokio::time::timeout(TIMEOUT, events.message()).await.unwrap().unwrap() {
            last = event;
        }
        assert_eq!((last.phase(), last.reason()), (Phase::Committed, Reason::None), "{number} to {to}");
        assert_eq!(last.epoch, number as i64 + 2);

        expected.push(format!("{} {leader} TRANSFERRED", number + 1));
        expected.push(format!("{} {to} starts", number + 2));
        leader = to;
    }

    for (observed, task) in observers {
        wait_until("an observer has all events", async || observed.lock().unwrap().len() >= expected.len())
            .await;
        assert_eq!(describe(&observed.lock().unwrap()), expected);
        task.abort();
    }
    tasks.iter().for_each(JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_succeeds_only_with_a_target_that_renews_its_session() {
    let server = Server::start();
    let members = Members::new(vec![server.endpoint()], 0);
    let sessions = join_all((0..3).map(|_| members.open_session())).await;
    let renewals: Vec<_> = sessions.iter().map(|session| members.spawn_renewal(*session)).collect();
    // The candidate b has restarted, and its former session comes first.
    renewals[1].abort();
    for (id, session) in ["a", "b", "b"].into_iter().zip(&sessions) {
        members.stand(id, *session).await;
    }
    let start = async |request| members.elections(0).transfer(request).await.unwrap().into_inner();
    let next = async |events: &mut Streaming<TransferEvent>| loop {
        let event = events.message().await.unwrap().unwrap();
        if !matches!(event.phase(), Phase::Progress | Phase::Vacant) {
            return event;
        }
    };

    let mut to_dead = start(TransferRequest { to_session_id: sessions[1], ..transfer("dead", "b") }).await;
    let mut to_live = start(transfer("live", "b")).await;
    assert_eq!(next(&mut to_live).await.handover.unwrap().to_session_id, sessions[2]);
    assert!(matches!(next(&mut to_dead).await.reason(), Reason::TargetUnheard | Reason::Busy));

    // The target dies while the leader stops.
    renewals[2].abort();
    // A renewal of the last second would still count as a sign of life.
    let remaining = LeaseTimeToLiveRequest { id: sessions[2], keys: false };
    while LeaseClient::new(members.channel(0)).lease_time_to_live(remaining).await.unwrap().get_ref().ttl
        > TTL_S - 3
    {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let token = members.leader().await.term.unwrap().token;
    let resignation = ElectionResignRequest { name: NAME.into(), token, ..Default::default() };
    members.elections(0).resign(resignation).await.unwrap();
    assert_eq!(next(&mut to_live).await.reason(), Reason::TargetUnheard);
    renewals[0].abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn election_term_survives_raft_leader_failure() {
    let mut cluster = Cluster::start(3);
    let old_leader = cluster.leader().await;
    let endpoints = cluster.endpoints();
    // Each client starts with a different member.
    let client_at = |number: usize| Members::new(endpoints.clone(), number);
    let members = client_at(old_leader);

    let sessions = join_all((0..3).map(|_| members.open_session())).await;
    let mut tasks: Vec<JoinHandle<()>> = sessions
        .iter()
        .enumerate()
        .map(|(number, session)| client_at(number).spawn_renewal(*session))
        .collect();
    for (id, session) in ["a", "b", "c"].into_iter().zip(&sessions) {
        members.stand(id, *session).await;
    }

    let observers: Vec<_> = (0..3).map(|number| client_at(number).spawn_observer()).collect();
    for (number, (id, session)) in ["a", "b", "c"].into_iter().zip(&sessions).enumerate() {
        tasks.push(client_at(number).spawn_candidate(id, *session));
    }

    cluster.members[old_leader].kill();
    let new_leader = cluster.leader_other_than(Some(old_leader)).await;
    let term = client_at(new_leader).leader().await.term.unwrap();
    assert_eq!((term.epoch, term.leader.unwrap().id.as_str()), (1, "a"), "a is still the leader");

    // Transfers the leadership to `b`, and then lets its session expire.
    let mut events =
        client_at(new_leader).elections(0).transfer(transfer("t", "b")).await.unwrap().into_inner();
    while let Some(event) = tokio::time::timeout(TIMEOUT, events.message()).await.unwrap().unwrap() {
        assert_matches!(event.phase(), Phase::Requested | Phase::Committed | Phase::Progress, "{event:?}");
    }
    tasks[1].abort();
    wait_until("the session of b expires", async || {
        client_at(new_leader).leader().await.term.unwrap().epoch == 3
    })
    .await;

    let expected =
        ["1 a starts", "1 a TRANSFERRED", "2 b starts", "2 b SESSION_EXPIRED", "2 vacant", "3 c starts"];
    for (observed, task) in observers {
        wait_until("an observer has all events", async || observed.lock().unwrap().len() >= expected.len())
            .await;
        assert_eq!(describe(&observed.lock().unwrap()), expected);
        task.abort();
    }
    tasks.iter().for_each(JoinHandle::abort);
}

/// The time that each step takes is printed, not asserted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_observers_receive_each_event_once() {
    let (connections, streams_per_connection) = if tenure_harness::long() { (100, 100) } else { (10, 50) };
    let server = Server::start();
    let members = Members::new(vec![server.endpoint()], 0);
    let a = members.open_session().await;
    let b = members.open_session().await;
    let renewals = [members.spawn_renewal(a), members.spawn_renewal(b)];
    members.stand("a", a).await;
    members.stand("b", b).await;

    let connect = |_| async {
        let mut client = members.elections(0);
        let mut streams = Vec::with_capacity(streams_per_connection);
        for _ in 0..streams_per_connection {
            let request = ElectionObserveRequest { name: NAME.into(), from_epoch: 1 };
            streams.push(client.observe(request).await.unwrap().into_inner());
        }
        streams
    };
    let mut observers: Vec<_> = join_all((0..connections).map(connect)).await.into_iter().flatten().collect();
    assert_eq!(next_of_all(&mut observers).await, ["1 a starts"]);

    let mut token = members.leader().await.term.unwrap().token;
    let steps: [(&str, &[&str]); 2] =
        [("b", &["1 a TRANSFERRED", "2 b starts"]), ("", &["2 b RESIGNED", "2 vacant"])];
    for (successor, expected) in steps {
        let successor_id = successor.to_owned();
        let request = ElectionResignRequest { name: NAME.into(), token, successor_id, ..Default::default() };

        let started = std::time::Instant::now();
        let resigned = members.elections(0).resign(request).await.unwrap().into_inner();
        token = resigned.next.map_or(0, |next| next.token);

        for event in expected {
            assert_eq!(next_of_all(&mut observers).await, [*event]);
        }
        eprintln!("{} observers received {expected:?} within {:?}", observers.len(), started.elapsed());
    }
    renewals.iter().for_each(JoinHandle::abort);
}

/// Returns the next event of all streams, without repetitions. There must be only one.
async fn next_of_all(observers: &mut [Streaming<ElectionEvent>]) -> Vec<String> {
    let next = observers.iter_mut().map(|stream| async {
        loop {
            let event = stream.message().await.unwrap().unwrap().event.unwrap();
            if !matches!(event, Event::Progress(_)) {
                return describe(&[event]).remove(0);
            }
        }
    });

    let mut observed = tokio::time::timeout(TIMEOUT, join_all(next)).await.unwrap();
    observed.dedup();
    observed
}
