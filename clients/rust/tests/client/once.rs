//! Tests jobs that start at most once per period. A caller's clock is simulated by the slot that it
//! would compute.

use std::assert_matches;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Mutex;
use std::task::Poll;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::join_all;
use serde_json::{Value, json};
use tenure_client::proto::tenure::v1::KillSessionRequest;
use tenure_client::{
    Client, Error, INVALID_RUN, Once, OnceOutcome, Options, Run, RunState, SLOT_IN_FUTURE, SLOT_IN_PAST,
    Start, Started, slot_at,
};

use crate::fixture::grpc_proxy::{GrpcProxy, Streams};
use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, TIMEOUT, wait_until, with_timeout};

const HOUR: Duration = Duration::from_hours(1);
/// The start of an hour in the past.
const SLOT: i64 = 1_700_002_800;

/// Returns the hourly job as a caller sees it whose clock shows `unix_s`.
fn job_at(client: &Client, name: &str, unix_s: i64) -> Once {
    client.lock(name).ttl(TIMEOUT).once_per(HOUR).slot(slot_at(unix_s, HOUR)).wait(TIMEOUT)
}

/// Runs a job that succeeds. Its result is the number of the attempt.
async fn run(job: Once) -> Result<OnceOutcome<Result<i64, String>>, Error> {
    with_timeout(job.run(|_, run| async move { Ok(run.attempt) })).await
}

async fn start(job: Once) -> Box<Started> {
    match with_timeout(job.start()).await.unwrap() {
        Start::Started(started) => started,
        Start::Skipped(_) | Start::Busy => panic!("the job did not start"),
    }
}

async fn last_run(client: &Client, name: &str) -> Run {
    client.lock(name).last_run().await.unwrap().unwrap()
}

async fn kill_at_once(client: &Client, session: i64) {
    let request = KillSessionRequest { session, skip_delay: true, ..Default::default() };
    client.admin().kill_session(request).await.unwrap();
}

fn now_unix_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().try_into().unwrap()
}

/// Polls `future` until it waits for the `steps`-th time. Returns whether it completed before that.
async fn advance(future: &mut (impl Future + Unpin), mut steps: usize) -> bool {
    poll_fn(|context| {
        let is_complete = std::pin::Pin::new(&mut *future).poll(context).is_ready();
        steps -= 1;
        if is_complete || steps == 0 { Poll::Ready(is_complete) } else { Poll::Pending }
    })
    .await
}

/// Runs a job that adds its slot to `starts`.
async fn run_counted(job: Once, starts: &Mutex<Vec<i64>>) {
    let work = |_, run: Run| async move {
        starts.lock().unwrap().push(run.slot);
        tokio::task::yield_now().await;
        Ok::<_, String>(())
    };
    assert_ne!(job.run(work).await.unwrap(), OnceOutcome::Busy);
}

#[tokio::test]
async fn callers_with_shifted_clocks_killed_at_any_step_never_start_a_slot_twice() {
    let cluster = Cluster::single();
    let client = cluster.client();
    // One clock is still in the previous hour.
    let clocks = [SLOT - 2, SLOT, SLOT + 170];
    // The states in which a caller must have been killed: lock held, record, job started.
    let mut missing = BTreeSet::from([
        (false, None, false),
        (true, None, false),
        (true, Some("Started".to_owned()), false),
        (true, Some("Started".to_owned()), true),
        (true, Some("Succeeded".to_owned()), true),
        (false, Some("Succeeded".to_owned()), true),
    ]);

    let mut steps = 1;
    for round in 0..500 {
        let name = format!("job-{round}");
        let starts = Mutex::new(Vec::new());
        let victim_clock = clocks[round % clocks.len()];

        let proxy = Proxy::start(cluster.endpoint()).await;
        let session = Client::connect(&proxy.endpoint).unwrap().session(TIMEOUT).await.unwrap();
        let lock = session.client().lock(&name).session(&session);
        let mut victim =
            Box::pin(run_counted(lock.once_per(HOUR).slot(slot_at(victim_clock, HOUR)), &starts));
        let is_complete = with_timeout(advance(&mut victim, steps)).await;

        // The victim is not polled again, but its last request may still reach the server.
        client.kv().put("pause", "").await.unwrap();
        proxy.set(Mode::Cut);
        drop(victim);
        let is_held = !client.lock(&name).inspect().await.unwrap().holders.is_empty();
        kill_at_once(&client, session.id()).await;
        let record = client.lock(&name).last_run().await.unwrap();
        let has_started = !starts.lock().unwrap().is_empty();
        missing.remove(&(is_held, record.as_ref().map(|run| format!("{:?}", run.state)), has_started));

        // The other two callers and the restarted victim compete.
        with_timeout(join_all(clocks.map(|clock| run_counted(job_at(&client, &name, clock), &starts)))).await;
        let starts = starts.into_inner().unwrap();
        assert!(starts.is_sorted_by(|earlier, later| earlier < later), "step {steps}: {starts:?}");
        let is_lost = !has_started && record.is_some_and(|run| run.slot == SLOT);
        assert_eq!(starts.contains(&SLOT), !is_lost, "step {steps}: {starts:?}");

        if is_complete && missing.is_empty() {
            return;
        }
        steps = if is_complete { 1 } else { steps + 1 };
    }
    panic!("no caller was killed in these states: {missing:?}");
}

#[tokio::test]
async fn lost_responses_to_the_writes_start_the_job_once_and_keep_its_result() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let second = Duration::from_secs(1);
    let options = Options { ping_interval: second, ping_timeout: second, ..Options::default() };
    let client = Client::with_options(&proxy.endpoint, options).unwrap();

    // The start carries the zone, as do the checks before the lock is held.
    let holder = cluster.client().lock("job").acquire().await.unwrap();
    let lose_next_reply = async {
        let lock = cluster.client().lock("job");
        wait_until("the job waits", || async { !lock.inspect().await.unwrap().waiters.is_empty() }).await;
        proxy.set(Mode::LoseReplyTo("Etc/GMT"));
        holder.release().await.unwrap();
    };
    let (started, ()) =
        tokio::join!(start(job_at(&client, "job", SLOT).time_zone("Etc/GMT")), lose_next_reply);
    assert_eq!(proxy.mode(), Mode::Pass, "the response was not lost");

    proxy.set(Mode::LoseReplyTo("disk full"));
    started.record_result(Err("disk full".into())).await.unwrap();
    assert_eq!(proxy.mode(), Mode::Pass, "the response was not lost");

    let found = cluster.client().kv().get("once/job").await.unwrap();
    assert_eq!(found.first().unwrap().version, 2);
    let record = last_run(&client, "job").await;
    assert_eq!((record.state, record.attempt), (RunState::Failed, 1));
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn outage_during_the_first_read_neither_fails_nor_repeats_the_job() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    // A lost response uses up the time of its call, so the read is not retried.
    let timeout = Duration::from_secs(5);
    let options = Options { request_timeout: timeout, attempt_timeout: timeout, ..Options::default() };
    let client = Client::with_options(&proxy.endpoint, options).unwrap();

    proxy.set(Mode::LoseReplyTo("job"));
    assert_eq!(run(job_at(&client, "job", SLOT)).await, Ok(OnceOutcome::Ran(Ok(1))));
    assert_eq!(proxy.mode(), Mode::Pass, "the response was not lost");

    proxy.set(Mode::LoseReplyTo("job"));
    assert_matches!(run(job_at(&client, "job", SLOT)).await, Ok(OnceOutcome::Skipped(_)));
    assert_eq!(proxy.mode(), Mode::Pass, "the response was not lost");
}

#[tokio::test]
async fn job_longer_than_its_period_delays_or_displaces_later_slots() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let first = start(job_at(&client, "job", SLOT)).await;

    // A caller of the same slot does not wait. One whose slot ends first gives up.
    assert_eq!(run(job_at(&client, "job", SLOT)).await, Ok(OnceOutcome::Skipped(first.record().clone())));
    assert_eq!(run(client.lock("job").once_per(Duration::from_secs(1))).await, Ok(OnceOutcome::Busy));

    let waiters = [0, 1].map(|_| tokio::spawn(start_or_skip(job_at(&client, "job", SLOT + 3_600))));
    let waiter_count = || async { client.lock("job").inspect().await.unwrap().waiters.len() };
    wait_until("both callers wait", || async { waiter_count().await == 2 }).await;
    assert_eq!(last_run(&client, "job").await.slot, SLOT);
    first.release().await.unwrap();

    // The second waiter returns while the first one still holds the lock.
    let results = with_timeout(join_all(waiters)).await;
    assert_eq!(results.iter().filter(|result| result.as_ref().unwrap().is_some()).count(), 1);
    assert_eq!(last_run(&client, "job").await.slot, SLOT + 3_600);
}

async fn start_or_skip(job: Once) -> Option<Box<Started>> {
    match job.start().await.unwrap() {
        Start::Started(started) => Some(started),
        Start::Skipped(_) => None,
        Start::Busy => panic!("the wait timed out"),
    }
}

#[tokio::test]
async fn leader_change_during_a_job_keeps_its_slot_and_result() {
    let mut cluster = Cluster::with_members(3);
    let client = cluster.client();
    let started = start(job_at(&client, "job", SLOT)).await;
    let retrying = tokio::spawn(run(job_at(&client, "job", SLOT).retry()));
    wait_until("the caller waits", || async {
        client.lock("job").inspect().await.unwrap().waiters.len() == 1
    })
    .await;

    let leader = cluster.leader().await;
    cluster.kill(leader);
    started.record_result(Ok(())).await.unwrap();
    assert_matches!(retrying.await.unwrap(), Ok(OnceOutcome::Skipped(_)));
    started.release().await.unwrap();

    let starts = Mutex::new(Vec::new());
    let clocks = [SLOT, SLOT + 3_600, SLOT + 3_601];
    with_timeout(join_all(clocks.map(|clock| run_counted(job_at(&client, "job", clock), &starts)))).await;
    assert_eq!(starts.into_inner().unwrap(), [SLOT + 3_600]);
}

#[tokio::test]
async fn retry_repeats_a_slot_until_it_succeeds() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let lock = client.lock("job");
    let job = job_at(&client, "job", SLOT);

    // The 256th byte of this error is in the middle of a character.
    let error = format!("x{}", "\u{e4}".repeat(200));
    let outcome = job.run(|_, _| async { Err::<(), _>(&error) }).await;
    assert_eq!(outcome, Ok(OnceOutcome::Ran(Err(&error))));
    let failed = last_run(&client, "job").await;
    assert_eq!((failed.state, failed.error.as_deref()), (RunState::Failed, Some(&error[..255])));
    assert_eq!(run(job.clone()).await, Ok(OnceOutcome::Skipped(failed)));

    let retry = job.clone().retry();
    let panicking = async move {
        retry.run::<(), String, _, _>(|_, _| async { panic!("this job is meant to panic") }).await
    };
    assert!(tokio::spawn(panicking).await.unwrap_err().is_panic());
    let panicked = last_run(&client, "job").await;
    assert_eq!((panicked.state, panicked.attempt), (RunState::Failed, 2));

    let started = start(job.clone().retry()).await;
    let record = started.record().clone();
    assert_eq!(lock.is_interrupted(&record).await, Ok(false));
    kill_at_once(&client, started.session().id()).await;
    assert_matches!(started.record_result(Ok(())).await, Err(Error::Stale(_) | Error::Lost(_)));
    assert_eq!(lock.is_interrupted(&record).await, Ok(true));

    assert_eq!(run(job.clone().retry()).await, Ok(OnceOutcome::Ran(Ok(4))));
    assert_matches!(run(job.retry()).await, Ok(OnceOutcome::Skipped(_)));
    assert_eq!(run(job_at(&client, "job", SLOT + 3_600).retry()).await, Ok(OnceOutcome::Ran(Ok(1))));
}

#[tokio::test]
async fn slot_far_in_the_future_is_refused_and_does_not_block_later_runs() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let now = now_unix_s();

    let lock = client.lock("job");
    for job in [
        job_at(&client, "job", now + 3 * 3_600),
        lock.clone().once_for(now + 900),
        lock.once_for(253_402_300_799),
    ] {
        assert_eq!(run(job).await.unwrap_err().reason(), SLOT_IN_FUTURE);
    }
    let error = run(job_at(&client, "job", 7_258_118_400)).await.unwrap_err().to_string();
    assert!(error.contains("2200-01-01T00:00:00Z") && error.contains("server's clock (2"), "{error}");

    assert_eq!(run(client.lock("job").once_per(HOUR)).await, Ok(OnceOutcome::Ran(Ok(1))));
    assert_eq!(run(client.lock("slightly-ahead").once_for(now + 200)).await, Ok(OnceOutcome::Ran(Ok(1))));
}

#[tokio::test]
async fn early_trigger_runs_the_coming_local_day_and_keeps_the_last_success() {
    // 2024-03-31 has 23 hours in London.
    const MIDNIGHT: i64 = 1_711_843_200;
    let cluster = Cluster::single();
    let client = cluster.client();
    let daily = client.lock("job").ttl(TIMEOUT).once_per(24 * HOUR).time_zone("Europe/London").wait(TIMEOUT);
    let before_hour = |hour: i64| daily.clone().triggered_at((MIDNIGHT + hour * 3_600) * 1_000 - 300);

    assert_eq!(run(before_hour(0)).await, Ok(OnceOutcome::Ran(Ok(1))));
    let first = last_run(&client, "job").await;
    assert_eq!(run(before_hour(22)).await, Ok(OnceOutcome::Skipped(first.clone())));
    assert_eq!(run(before_hour(-100)).await.unwrap_err().reason(), SLOT_IN_PAST);

    start(before_hour(23)).await.record_exit_code(1).await.unwrap();
    let second = last_run(&client, "job").await;
    assert_eq!((second.slot, second.last_success_unix_ms), (MIDNIGHT + 23 * 3_600, first.finished_unix_ms));
}

#[tokio::test]
async fn record_has_the_documented_format_and_deleting_it_resets_the_job() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let kv = client.kv();
    let job = job_at(&client, "a/b %c", SLOT);

    // Another library may add fields, and the slot of another period is compared as a time.
    let foreign = json!({"slot": SLOT + 60, "period_s": 60, "state": "failed", "error": null, "new": []});
    kv.put("once/a/b %c", foreign.to_string()).await.unwrap();
    assert_matches!(run(job.clone().retry()).await, Ok(OnceOutcome::Skipped(_)));

    kv.put("once/a/b %c", "yesterday").await.unwrap();
    let error = run(job.clone()).await.unwrap_err();
    assert!(error.reason() == INVALID_RUN && error.to_string().contains("once/a/b %c"), "{error}");

    kv.delete("once/a/b %c").await.unwrap();
    let started = start(job).await;
    started.record_exit_code(3).await.unwrap();
    let found = kv.get("once/a/b %c").await.unwrap();
    let value: Value = serde_json::from_slice(&found.first().unwrap().value).unwrap();
    let expected = json!({
        "slot": SLOT, "period_s": 3_600, "host": value["host"].as_str().unwrap(), "pid": std::process::id(),
        "token": started.token(), "attempt": 1, "started_unix_ms": started.record().started_unix_ms,
        "state": "failed", "finished_unix_ms": value["finished_unix_ms"].as_i64().unwrap(), "exit_code": 3,
        "trigger_unix_ms": value["trigger_unix_ms"].as_i64().unwrap(),
    });
    assert_eq!((value, found.first().unwrap().lease), (expected, 0));

    // A reset during a run is not undone by its result.
    let started = start(job_at(&client, "reset", SLOT)).await;
    kv.delete("once/reset").await.unwrap();
    assert!(started.record_result(Ok(())).await.is_err());
    assert_eq!(client.lock("reset").last_run().await, Ok(None));
}

#[tokio::test]
async fn result_after_an_unnoticed_loss_reports_the_loss_and_not_a_changed_record() {
    let cluster = Cluster::single();
    let proxy = GrpcProxy::start(cluster.endpoint(), Streams::RefusedWithoutReports).await;
    let client = Client::with_options(&proxy.endpoint, Options::default()).unwrap();
    let started = start(job_at(&client, "job", SLOT)).await;

    let other = cluster.client();
    other.leases().revoke(started.session().id()).await.unwrap();
    other.kv().delete("once/job").await.unwrap();

    let result = started.record_result(Ok(())).await;
    assert_matches!(result, Err(Error::Stale(_) | Error::Lost(_)));
}

#[tokio::test]
async fn invalid_options_are_refused() {
    let cluster = Cluster::single();
    let client = cluster.client();
    for job in [
        client.lock("job").shared().once_per(HOUR),
        client.lock("job").permits(1, 2).once_for(SLOT),
        client.lock("job").once_for(-1),
        client.lock("job").once_per(HOUR).time_zone("London"),
        client.lock("job").once_for(i64::MAX),
        client.lock("job").once_per(Duration::ZERO),
        client.lock("job").once_per(Duration::from_millis(1_500)),
    ] {
        assert_matches!(run(job).await, Err(Error::Setup(_)));
    }
}

#[test]
fn records_are_decoded_as_in_the_other_languages() {
    let samples: Value = serde_json::from_str(include_str!("../../../conformance/once.json")).unwrap();
    let decode = |sample: &Value| Run::decode("job", sample.as_str().unwrap().as_bytes());

    let written = Run::decode("job", samples["written"].to_string().as_bytes()).unwrap();
    assert_eq!(serde_json::to_value(written).unwrap(), samples["written"]);
    for sample in samples["readable"].as_array().unwrap() {
        assert_eq!(decode(sample).map(|run| run.attempt), Ok(1), "{sample}");
    }
    for sample in samples["unreadable"].as_array().unwrap() {
        assert_eq!(decode(sample).unwrap_err().reason(), INVALID_RUN, "{sample}");
    }
}
