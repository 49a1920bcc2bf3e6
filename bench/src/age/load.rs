//! Runs the activities, the writer of history and the renewals, each at a fixed rate.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{LocalBoxFuture, select_all};
use tokio::time::{sleep, sleep_until};

use super::client::{Client, Target, ensure};
use super::ledger::Ledger;
use super::{Age, entrances, etcd, events, recipes};
use crate::failure::Failure;
use crate::grpc::Connection;
use crate::history::{BATCH_BYTES, History};
use crate::probe::{self, Probes};

pub(super) const RENEWALS: &str = "renewals";
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const ROUND_TIMEOUT: Duration = Duration::from_secs(15);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

type Activity = fn(&mut Client) -> LocalBoxFuture<'_, Result<(), Failure>>;

const ACTIVITIES: [(&str, Activity); 19] = [
    ("sessions", |client| recipes::sessions(client).boxed_local()),
    ("locks", |client| recipes::locks(client).boxed_local()),
    ("shared-locks", |client| recipes::shared_locks(client).boxed_local()),
    ("semaphores", |client| recipes::semaphores(client).boxed_local()),
    ("elections", |client| recipes::elections(client).boxed_local()),
    ("jobs", |client| recipes::jobs(client).boxed_local()),
    ("registry", |client| recipes::registry(client).boxed_local()),
    ("event-history", |client| events::fill(client).boxed_local()),
    ("multiplexer", |client| recipes::multiplexer(client).boxed_local()),
    ("etcd-locks", |client| etcd::locks(client).boxed_local()),
    ("etcd-elections", |client| etcd::elections(client).boxed_local()),
    ("expiry", |client| etcd::expiry(client).boxed_local()),
    ("watches", |client| etcd::watches(client).boxed_local()),
    ("deleted-keys", |client| etcd::deleted_keys(client).boxed_local()),
    ("json", |client| entrances::json(client).boxed_local()),
    ("websocket", |client| entrances::websocket(client).boxed_local()),
    ("v2", |client| entrances::v2(client).boxed_local()),
    ("dns", |client| entrances::dns(client).boxed_local()),
    ("metrics", |client| entrances::metrics(client).boxed_local()),
];

/// Repeats all activities, spread over the interval.
pub(super) async fn churn(targets: &[Target], ledger: &Ledger) -> Infallible {
    let activities = ACTIVITIES.iter().zip(0..).map(|((name, activity), number)| {
        let offset = ROUND_INTERVAL * number / ACTIVITIES.len() as u32;
        repeat(name, *activity, offset, targets, ledger).boxed_local()
    });
    select_all(activities).await.0
}

/// Repeats one activity. Of five rounds, three open a connection, one to each member. The others
/// share a lasting connection to member 0, on which leaks per connection or stream add up.
async fn repeat(
    name: &'static str,
    activity: Activity,
    offset: Duration,
    targets: &[Target],
    ledger: &Ledger,
) -> Infallible {
    sleep(offset).await;
    let mut ticks = tokio::time::interval(ROUND_INTERVAL);
    let mut lasting = None;
    let mut round = 0;

    loop {
        ticks.tick().await;
        round += 1;
        let mut fresh = None;
        let (slot, target) = match targets.get(round as usize % (targets.len() + 2)) {
            Some(target) => (&mut fresh, target),
            None => (&mut lasting, &targets[0]),
        };

        let run = async {
            let mut client = match slot.take() {
                Some(client) => client,
                None => Client::connect(name, target).await?,
            };
            client.round = round;
            activity(&mut client).await?;
            *slot = Some(client);
            Ok(())
        };
        // Late rounds catch up at up to twice the rate, so that a name is free when it is repeated.
        let _ = tokio::join!(ledger.attempt(name, ROUND_TIMEOUT, run), sleep(ROUND_INTERVAL / 2));
    }
}

/// Writes history evenly over the run. After a delay, it catches up at up to twice the rate.
pub(super) async fn write_history(settings: &Age, target: &Target, ledger: &Ledger) -> Infallible {
    let time_for = |bytes: u64| settings.duration.mul_f64(bytes as f64 / settings.write.max(1) as f64);
    let start = Instant::now();
    let mut history = History::new(settings.history);
    let mut slot = None;

    loop {
        let earliest = Instant::now() + time_for(BATCH_BYTES) / 2;
        let write = async {
            let connection = match slot.take() {
                Some(connection) => connection,
                None => Connection::open(&target.endpoint).await?,
            };
            history.write(&connection).await?;
            slot = Some(connection);
            Ok(())
        };
        if ledger.attempt("history", ROUND_TIMEOUT, write).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }

        ledger.set_written_bytes(history.written_bytes());
        sleep_until(earliest.max(start + time_for(history.written_bytes())).into()).await;
    }
}

/// Renews each target's lasting session through that member.
pub(super) fn start_renewals(targets: &[Target], ledger: &Arc<Ledger>) -> Result<Probes, Failure> {
    let probes =
        Probes::new(targets.iter().map(|target| target.endpoint.clone()).collect(), RENEWAL_INTERVAL)?;
    for (member, target) in targets.iter().enumerate() {
        let session = target.session;
        let ledger = ledger.clone();
        probes.start(RENEWALS, member, move |connection| {
            let ledger = ledger.clone();
            let renewal =
                async move { ensure(probe::renew(&connection, session).await?, &"the session has ended") };
            async move { ledger.attempt(RENEWALS, RENEWAL_TIMEOUT, renewal).await }
        });
    }
    Ok(probes)
}
