//! Measures how long a cluster is unavailable when its leader is killed. Puts and linearizable gets
//! are sent to every member at a constant rate, even while earlier ones are in flight. Then the
//! leader is killed. The result is the longest time without a successful call. The killed member is
//! started again, and once it has caught up, the next round kills the current leader.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::comparison::median;
use crate::failure::Failure;
use crate::grpc::Connection;
use crate::outcome::{Metric, Outcome};
use crate::paths::{PUT, RANGE};
use crate::probe::Probes;
use crate::run::Measured;
use crate::session::Session;
use crate::status;
use crate::tally::{Errors, empty_histogram};
use crate::usage::Meter;

/// Longest time in milliseconds without a successful call to any member: of puts, then of gets.
type Outage = [f64; 2];

const KINDS: [&str; 2] = ["put", "get"];
/// Interval between the puts to each member, and between the gets.
const CALL_INTERVAL: Duration = Duration::from_millis(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for which a cluster is still observed after it has recovered, because another election may
/// follow.
const OBSERVATION_TIME: Duration = Duration::from_secs(2);

pub(crate) struct Failover {
    /// Number of leaders to kill, one after another.
    pub(crate) rounds: u32,
    /// Time limit for the cluster's unavailability, and for a member to catch up.
    pub(crate) timeout: Duration,
}

impl Failover {
    /// Kills the leader `rounds` times under a constant load, and reports the outages.
    pub(crate) async fn measure(&self, cluster: &mut Cluster, session: &Session) -> Result<Outcome, Failure> {
        if session.endpoints.len() < 3 {
            return Err(Failure::setup("failover requires at least 3 members; use --members 3"));
        }

        let meter = Meter::begin(Instant::now(), &[])?;
        let probes = self.start_probes(session)?;
        let bar = session.progress.start("failover", Some(self.rounds.into()), Duration::ZERO);

        let mut rounds = Vec::new();
        while rounds.len() < self.rounds as usize && !session.stop.is_set() {
            let round = self.run_round(cluster, session, &probes).await?;
            rounds.push(round);
            bar.add(1);
        }
        let counts = std::mem::take(&mut probes.stats().counts);
        drop((bar, probes));

        let failed = counts.errors.total();
        let mut outcome =
            Outcome::from_requests(session, "failover", Measured { counts, usage: meter.end()? });

        // Calls to a killed member are expected to fail.
        outcome.errors = Errors::default();
        // Latencies are only for the JSON output. The comparison uses the unavailability.
        outcome.latency = empty_histogram();
        outcome.has_throughput = false;
        outcome.extra_metrics = round_metrics(&rounds);
        outcome.extra_metrics.push(Metric::neutral("failed calls", "", failed as f64));
        Ok(outcome)
    }

    fn start_probes(&self, session: &Session) -> Result<Probes, Failure> {
        let probes = Probes::new(session.endpoints.clone(), CALL_INTERVAL)?;
        for member in 0..session.endpoints.len() {
            let keys = session.keys.clone();
            let values = session.values();
            let mut rng = session.rng(2 * member);
            probes.start("put", member, move |connection: Connection| {
                let put = PutRequest {
                    key: keys.random(&mut rng),
                    value: values.random(&mut rng),
                    ..Default::default()
                };
                async move { connection.method(PUT).call(&put).await }
            });

            let keys = session.keys.clone();
            let mut rng = session.rng(2 * member + 1);
            probes.start("get", member, move |connection: Connection| {
                let get = RangeRequest { key: keys.random(&mut rng), ..Default::default() };
                async move { connection.method(RANGE).call(&get).await }
            });
        }
        Ok(probes)
    }

    /// Kills the leader, measures the outage, then restarts the member and lets it catch up.
    async fn run_round(
        &self,
        cluster: &mut Cluster,
        session: &Session,
        probes: &Probes,
    ) -> Result<Outage, Failure> {
        probes.wait_until_serving(None, self.timeout).await?;
        let leader =
            cluster.retry(POLL_INTERVAL, async || status::find_leader(&session.endpoints).await).await?;

        // Kill the leader, and keep observing for a while after the survivors serve again.
        probes.stats().reset(Instant::now());
        cluster.stop_member(leader, Signal::KILL).await;
        probes.wait_until_serving(Some(leader), self.timeout).await?;
        tokio::select! {
            () = sleep(OBSERVATION_TIME) => {}
            () = session.stop.wait() => {}
        }

        let now = Instant::now();
        let outage = KINDS.map(|kind| ms(probes.stats().longest_gap(kind, now)));

        // Restart the member, and wait until it has applied what the others have now.
        let target = status::log_end(&session.endpoints).await?.applied_index;
        cluster.restart_member(leader)?;
        let restarted = session.endpoints[leader].clone();
        let check_caught_up = async || match status::fetch(&restarted).await?.raft_applied_index {
            applied if applied >= target => Ok(()),
            applied => Err(Failure::wrong_response(format!("{applied} of {target} entries applied"))),
        };
        cluster.retry(POLL_INTERVAL, check_caught_up).await?;

        Ok(outage)
    }
}

/// Summarizes the rounds by the median and the worst outage.
fn round_metrics(rounds: &[Outage]) -> Vec<Metric> {
    let names = [["put outage, median", "put outage, worst"], ["get outage, median", "get outage, worst"]];

    let mut metrics = vec![Metric::neutral("leaders killed", "", rounds.len() as f64)];
    for (kind, [median_name, worst_name]) in names.into_iter().enumerate() {
        let outages: Vec<f64> = rounds.iter().map(|round| round[kind]).collect();
        metrics.push(Metric::lower(median_name, "ms", median(&outages).unwrap_or_default()));
        metrics.push(Metric::lower(worst_name, "ms", outages.into_iter().fold(0.0, f64::max)));
    }
    metrics
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_report_the_median_and_the_worst_round() {
        let metrics = round_metrics(&[[900.0, 1.0], [1200.0, 2.0], [5000.0, 3.0]]);
        let value = |name| metrics.iter().find(|metric| metric.name == name).map(|metric| metric.value);

        assert_eq!(value("put outage, median"), Some(1200.0));
        assert_eq!(value("put outage, worst"), Some(5000.0));
        assert_eq!(value("get outage, median"), Some(2.0));
        assert_eq!(value("leaders killed"), Some(3.0));
    }
}
