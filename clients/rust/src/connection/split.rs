//! Reports endpoints that lead to another cluster, where other processes can get the same locks.
//! "Cluster IDs" in `docs/internals/holder-protocol.md` has the rule.

use std::io::Write;
use std::sync::Arc;

use futures::future::join_all;
use tracing::subscriber::NoSubscriber;

use super::error::refusing_cluster;
use super::pool::{Alternative, Pool, Route};

impl Pool {
    /// Probes all other addresses in the background, once for each cluster ID.
    pub fn look_for_split(self: &Arc<Pool>) {
        let route = self.route();
        let Some(own) = self.pin.begin_split_check(route.generation) else { return };
        if self.round_len() == 1 {
            return;
        }

        let pool = self.clone();
        self.spawn(async move {
            let others = pool.alternatives(route).await;
            join_all(others.into_iter().map(|other| pool.report_if_foreign(route, own, other))).await;
        });
    }

    async fn report_if_foreign(&self, route: Route, own: u64, other: Alternative) {
        if let Some(Err(status)) = self.probe(route, other.channel).await
            && let Some((id, _)) = refusing_cluster(&status)
        {
            report(format!(
                "the endpoints lead to two clusters, which can grant the same lock: {} is in cluster {id:x}, \
                 but this client uses cluster {own:x}; run `tenure doctor` with these endpoints",
                other.address
            ));
        }
    }
}

/// Logs a warning, or writes it to standard error if the application has no log.
fn report(text: String) {
    tracing::warn!("{text}");

    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) {
        // A full pipe must not block renewals.
        let line = format!("tenure: {text}\n");
        tokio::task::spawn_blocking(move || std::io::stderr().write_all(line.as_bytes()));
    }
}
