//! Measures how a follower returns after it has missed many writes: the time until it has caught
//! up, and the write rate that the other members keep meanwhile. All writes go to the other
//! members, before and after its return, so that the rates are comparable.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::time::sleep_until;

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::grpc::Connection;
use crate::outcome::{MIB, Metric, Outcome};
use crate::process::Sample;
use crate::run::{Limit, Measured};
use crate::session::{Session, connections_for};
use crate::status;
use crate::workload::put::putters;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Tolerated delay of the follower. While writes continue, it is always a few entries behind, so it
/// counts as caught up once it has applied everything that the others had applied this long ago.
const MAX_LAG: Duration = Duration::from_millis(250);
/// Minimum time over which a rate is measured.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);
/// Time limit for the writes while the follower is stopped.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(30);

pub(crate) struct CatchUp {
    /// Number of puts while the follower is stopped.
    pub(crate) writes: u64,
    /// Time limit for catching up.
    pub(crate) timeout: Duration,
}

/// The writes of the three phases.
struct Phases {
    /// With all members.
    before: Measured,
    /// While the follower is stopped.
    degraded: Measured,
    /// While the follower catches up.
    during: Measured,
}

impl CatchUp {
    /// Measures the write rate in three phases: with all members, with one follower stopped, and
    /// while that follower catches up.
    pub(crate) async fn measure(&self, cluster: &mut Cluster, session: &Session) -> Result<Outcome, Failure> {
        if session.endpoints.len() < 3 {
            return Err(Failure::setup("catch-up requires at least 3 members; use --members 3"));
        }

        let leader =
            cluster.retry(POLL_INTERVAL, async || status::find_leader(&session.endpoints).await).await?;
        let follower = (leader + 1) % session.endpoints.len();
        let remaining = session_without(session, follower);
        let connections = remaining.connect().await?;

        // Phase 1: all members.
        let limit = session.load.limit.clone();
        let before = write(&remaining, &connections, "before", limit).await?;

        // Phase 2: the follower misses writes.
        cluster.stop_member(follower, Signal::KILL).await;
        let outage_limit = Limit { total: Some(self.writes), ..unthrottled(OUTAGE_TIMEOUT) };
        let degraded = write(&remaining, &connections, "degraded", outage_limit).await?;

        // Phase 3: write until the follower has caught up.
        cluster.restart_member(follower)?;
        let run = remaining.begin("catching up", unthrottled(self.timeout));
        let tasks = run.spawn(putters(&remaining, &connections));
        let catching_up = async {
            let catch_up_time = wait_until_caught_up(cluster, session, follower).await;
            run.end();
            catch_up_time
        };
        let (during, catch_up_time) = tokio::join!(run.finish(tasks, async {}), catching_up);
        let phases = Phases { before, degraded, during: during? };
        let catch_up_time = catch_up_time?;

        let peak_rss_mib = self.peak_rss_of_others(cluster, follower)?;
        Ok(self.outcome(&remaining, phases, catch_up_time, peak_rss_mib))
    }

    /// Builds the outcome, with the throughput and latency of the last phase and the errors of all
    /// phases. Too few writes during the outage are a violation, unless the run was stopped.
    fn outcome(
        &self,
        session: &Session,
        phases: Phases,
        catch_up_time: Duration,
        peak_rss_mib: f64,
    ) -> Outcome {
        let Phases { before, degraded, during } = phases;
        let missed = degraded.counts.all().len();
        let rate_before = per_second(&before);
        let rate_degraded = per_second(&degraded);
        let rate_during = per_second(&during);
        let mut earlier_errors = before.counts.errors.clone();
        earlier_errors.merge(degraded.counts.errors.clone());

        let mut outcome = Outcome::from_requests(session, "catch-up", during);
        outcome.errors.merge(earlier_errors);
        outcome.extra_metrics = vec![
            Metric::lower("catch-up time", "ms", catch_up_time.as_secs_f64() * 1000.0),
            Metric::higher("write rate during catch-up", "%", 100.0 * rate_during / rate_before.max(1e-9)),
            Metric::higher("writes with all members", "/s", rate_before),
            Metric::higher("writes without the follower", "/s", rate_degraded),
            Metric::neutral("missed writes", "", missed as f64),
            Metric::lower("peak RSS of the other members", "MiB", peak_rss_mib),
        ];

        if missed < self.writes && !session.stop.is_set() {
            let violation = format!("{missed} of {} writes succeeded without one member", self.writes);
            outcome.violations.push(violation);
        }
        outcome
    }

    /// Returns the summed peak RSS of all members except the follower, in MiB.
    fn peak_rss_of_others(&self, cluster: &Cluster, follower: usize) -> Result<f64, Failure> {
        let mut others = cluster.process_ids();
        others.remove(follower);
        Ok(Sample::of(&others)?.peak_rss_bytes as f64 / MIB)
    }
}

/// Waits until the follower has caught up with the others, and for at least `MIN_RATE_WINDOW`
/// unless the run is stopped. Returns the time that catching up took.
async fn wait_until_caught_up(
    cluster: &mut Cluster,
    session: &Session,
    follower: usize,
) -> Result<Duration, Failure> {
    let started = Instant::now();
    let mut others = session.endpoints.clone();
    let follower_endpoint = others.remove(follower);

    let mut samples = VecDeque::new();
    let check_caught_up = async || {
        // The target is the oldest sample of the others' applied index within `MAX_LAG`.
        let sampled_at = Instant::now();
        let log_end = status::log_end(&others).await?;
        samples.push_back((sampled_at, log_end.applied_index));
        while samples.pop_front_if(|(sampled_at, _)| sampled_at.elapsed() > MAX_LAG).is_some() {}
        // If even the new sample is too old, no index counts as caught up in this round.
        let target = samples.front().map_or(u64::MAX, |(_, index)| *index);

        match status::fetch(&follower_endpoint).await?.raft_applied_index {
            index if index >= target => Ok(started.elapsed()),
            index => Err(Failure::wrong_response(format!("{index} of {target} entries applied"))),
        }
    };
    let caught_up = cluster.retry(POLL_INTERVAL, check_caught_up).await?;

    // Keep the load running long enough to measure its rate.
    tokio::select! {
        () = sleep_until((started + MIN_RATE_WINDOW).into()) => {}
        () = session.stop.wait() => {}
    }
    Ok(caught_up)
}

/// Returns a copy of `session` that sends no requests to the member at index `follower`. The copy
/// does not measure the servers' CPU time and memory.
fn session_without(session: &Session, follower: usize) -> Session {
    let mut remaining = session.clone();
    remaining.endpoints.remove(follower);
    remaining.load.connections = connections_for(remaining.load.clients, remaining.endpoints.len());
    remaining.server_pids = Vec::new();
    remaining
}

/// Puts random keys with all of the session's clients until `limit` is reached.
async fn write(
    session: &Session,
    connections: &[Connection],
    label: &'static str,
    limit: Limit,
) -> Result<Measured, Failure> {
    let run = session.begin(label, limit);
    let tasks = run.spawn(putters(session, connections));
    run.finish(tasks, async {}).await
}

/// Returns a limit that bounds only the duration, not the rate or the number of requests.
fn unthrottled(duration: Duration) -> Limit {
    Limit { total: None, duration, warmup: Duration::ZERO, rate: None }
}

fn per_second(measured: &Measured) -> f64 {
    measured.counts.all().len() as f64 / measured.usage.elapsed.as_secs_f64().max(1e-9)
}
