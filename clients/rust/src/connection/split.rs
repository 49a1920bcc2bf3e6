//! Finds endpoints that lead to another cluster, where other processes can get the same locks, and
//! keeps the client with its own. "Cluster IDs" in `docs/internals/holder-protocol.md` has the rule.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use tracing::subscriber::NoSubscriber;

use super::clock::Moment;
use super::error::{Mismatch, OtherCluster, refusing_cluster};
use super::pool::{Alternative, Pool, Route};

/// Time for which a cluster whose members respond may be electing a leader.
const ELECTION_MAX: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

impl Pool {
    /// Probes all other addresses in the background, once for each cluster ID.
    pub fn look_for_split(self: &Arc<Pool>) {
        let route = self.route();
        if !self.pin.begin_split_check(route.generation) || self.round_len() == 1 {
            return;
        }

        let pool = self.clone();
        self.spawn(async move {
            let others = pool.alternatives(route).await;
            join_all(others.into_iter().map(|other| pool.report_if_foreign(route, other))).await;
        });
    }

    async fn report_if_foreign(&self, route: Route, other: Alternative) {
        if let Some(Err(status)) = self.probe(route, other.channel).await
            && let Some(cluster) = refusing_cluster(&status)
        {
            self.pin.record_rival(cluster);
            report(self.describe_split(route, &other.address.to_string(), cluster));
        }
    }

    /// Moves to the cluster that has refused a call at `route`, unless the pinned one serves or has
    /// another objection. The decision is made even if the caller gives up.
    pub async fn consider(self: &Arc<Pool>, route: Route, other: OtherCluster) -> Result<(), Mismatch> {
        let refused_at = Moment::now();
        let pool = self.clone();
        let decision = tokio::spawn(async move {
            // Refusals that arrive during the probes share their result.
            let mut served_at = pool.served_at.lock().await;
            if !pool.pin.would_move(route.generation, other)
                || (*served_at < Some(refused_at) && !pool.is_own_cluster_serving(route).await)
            {
                return pool.pin.observe(route.generation, other.id, other.revision);
            }
            if *served_at < Some(refused_at) {
                *served_at = Some(Moment::now());
            }

            let text = pool.describe_split(route, &pool.member(route).address, other);
            if pool.pin.record_rival(other) {
                report(text.clone());
            }
            Err(Mismatch::Rejected(text))
        });
        decision.await.unwrap_or(Ok(()))
    }

    /// Returns whether a member of the pinned cluster is ready. Waits for the end of an election.
    async fn is_own_cluster_serving(&self, route: Route) -> bool {
        let others = self.alternatives(route).await;
        let deadline = Moment::now().after(ELECTION_MAX);

        loop {
            let mut probes: FuturesUnordered<_> =
                others.iter().map(|other| self.probe(route, other.channel.clone())).collect();
            let mut has_responded = false;
            while let Some(result) = probes.next().await {
                match result {
                    Some(Ok(response)) if response.ready => return true,
                    Some(Ok(_)) => has_responded = true,
                    Some(Err(_)) | None => {}
                }
            }

            if !has_responded || Moment::now() >= deadline {
                return false;
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    fn describe_split(&self, route: Route, address: &str, other: OtherCluster) -> String {
        format!(
            "the endpoints lead to two clusters, which can grant the same lock: {address} is in cluster {:x}, \
             but this client uses cluster {:x}; run `tenure doctor` with these endpoints",
            other.id,
            self.pin.id(route.generation)
        )
    }
}

/// Logs a warning, or writes it to standard error if the application has no log.
pub(crate) fn report(text: String) {
    tracing::warn!("{text}");

    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) {
        // A full pipe must not block renewals.
        let line = format!("tenure: {text}\n");
        tokio::task::spawn_blocking(move || std::io::stderr().write_all(line.as_bytes()));
    }
}
