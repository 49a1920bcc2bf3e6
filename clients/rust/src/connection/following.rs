//! Decides when the client moves to another cluster. "Cluster IDs" in
//! `docs/internals/holder-protocol.md` has the rule.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use super::client::Client;
use super::clock::Moment;
use super::error::{Error, Mismatch, OtherCluster, refusing_cluster};
use super::pin::Generation;
use super::pool::{Pool, Route};

/// Time between two rounds of probes while endpoints lead to another cluster.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which loops end, if every endpoint leads to a cluster that the client does not follow.
const STRANDED_AFTER: Duration = Duration::from_mins(1);
/// Delay of the probe that asks a new cluster which ones it replaces. Short commands need none.
const INQUIRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct Following {
    is_watching: AtomicBool,
    /// Number of generations whose cluster has been asked.
    inquired: AtomicUsize,
}

/// The result of a round of probes.
#[derive(PartialEq)]
enum Finding {
    /// The pinned cluster serves, or no other one responds.
    Nothing,
    /// Another cluster responds, but the pinned one may still serve.
    Undecided,
    /// Every endpoint leads to another cluster. These are their IDs.
    Elsewhere(BTreeSet<u64>),
}

impl Client {
    /// Fails if the cluster may lack the data that this client has read: the client has followed one that
    /// was not recovered from its own, or has found only [wrong ones](crate::WRONG_CLUSTER) for a minute.
    pub fn check_continuity(&self) -> Result<(), Error> {
        let pin = &self.pool().pin;
        if pin.refilled_at().is_some() {
            let (first, current) = (pin.id(0), pin.id(pin.generation()));
            return Err(Error::cluster_changed(format!(
                "the endpoints have led from cluster {first:x} to cluster {current:x} without a recovery, so \
                 data may be missing"
            )));
        }
        pin.stranded().map_or(Ok(()), Err)
    }
}

impl Pool {
    /// Judges the cluster that has refused a call or a probe of `generation`, and returns the call's mismatch.
    pub fn consider(self: &Arc<Pool>, generation: Generation, other: OtherCluster) -> Mismatch {
        let has_moved = other.is_successor && self.pin.follow(generation, other);
        let is_current = !has_moved && self.pin.generation() == generation;
        if is_current && !self.following.is_watching.swap(true, Ordering::AcqRel) {
            self.spawn(watch(Arc::downgrade(self), generation, other));
        }
        self.pin.reject(generation, other.id)
    }

    /// Learns in the background which clusters the pinned one replaces, once for each generation.
    pub fn inquire(self: &Arc<Pool>, generation: Generation) {
        if self.following.inquired.fetch_max(generation + 1, Ordering::Relaxed) > generation {
            return;
        }

        let pool = Arc::downgrade(self);
        self.spawn(async move {
            sleep(INQUIRY_DELAY).await;
            while let Some(pool) = pool.upgrade().filter(|pool| pool.pin.generation() == generation) {
                let route = pool.route();
                match pool.probe(route, pool.channel(pool.member(route))).await {
                    Some(Ok(_)) => return,
                    Some(Err(status)) if status.code() == tonic::Code::Unimplemented => return,
                    _ => drop(pool),
                }
                sleep(10 * ROUND_INTERVAL).await;
            }
        });
    }

    /// Probes all addresses. `first` is the cluster whose refusal has started the rounds.
    async fn find_clusters(&self, route: Route, first: Option<OtherCluster>) -> Finding {
        let addresses = self.addresses_except(None).await;
        let probes = addresses.iter().map(async |target| {
            let response = self.probe(route, target.channel.clone()).await?;
            let other = match &response {
                // Only a call shows the cluster of etcd.
                Err(status) if status.code() == tonic::Code::Unimplemented => {
                    self.pin.ignorer(target.address)
                }
                Err(status) => refusing_cluster(status),
                Ok(_) => None,
            };
            if let Some(other) = other {
                self.split.suspect(target.address);
                let _ = other.is_successor && self.pin.follow(route.generation, other);
            }
            Some((target.index, response.ok(), other))
        });
        let responses: Vec<_> = join_all(probes).await.into_iter().flatten().collect();

        let others: BTreeSet<u64> =
            responses.iter().filter_map(|(.., other)| Some(other.as_ref()?.id)).collect();
        let mut own = responses.iter().filter_map(|(_, response, _)| response.as_ref());
        let has_own = own.clone().next().is_some();
        if own.any(|response| response.ready) {
            self.pin.record_bystanders(others.into_iter().chain(first.map(|first| first.id)));
            return Finding::Nothing;
        }

        let leads_elsewhere = |index: usize| {
            let refusals =
                responses.iter().filter(|(endpoint, _, other)| *endpoint == index && other.is_some());
            refusals.count() >= self.members()[index].dialer.server_count()
        };
        if others.is_empty() {
            Finding::Nothing
        } else if !has_own && (0..self.members().len()).all(leads_elsewhere) {
            Finding::Elsewhere(others)
        } else {
            Finding::Undecided
        }
    }

    /// Acts on endpoints that have led only to the clusters `ids` for the time `lasted`.
    fn conclude(&self, generation: Generation, ids: &BTreeSet<u64>, lasted: Duration) {
        let names: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
        let other = OtherCluster { id: ids.first().copied().unwrap_or_default(), is_successor: false };
        let objection = if ids.len() > 1 { Some("which differ") } else { self.pin.objection(other) };

        match objection {
            None if lasted >= self.pin.ttl() => _ = self.pin.follow(generation, other),
            Some(objection) if lasted >= STRANDED_AFTER => self.pin.set_stranded(Some(format!(
                "expected cluster {:x}, but for a minute all endpoints have led to {}, {objection}; check the \
                 endpoints, and restart the application",
                self.pin.id(generation),
                names.join(" and ")
            ))),
            _ => {}
        }
    }
}

/// Makes rounds of probes until the client has moved, or no other cluster is left to judge.
async fn watch(client: Weak<Pool>, generation: Generation, first: OtherCluster) {
    let mut first = Some(first);
    // The previous round's finding with the number of responses, and since when those have been the same.
    let mut previous = None;
    let mut since = Moment::now();

    while let Some(pool) = client.upgrade().filter(|pool| pool.pin.generation() == generation) {
        let began = Moment::now();
        let current = (pool.find_clusters(pool.route(), first.take()).await, pool.pin.responses());
        if previous.as_ref() != Some(&current) {
            since = Moment::now();
            pool.pin.set_stranded(None);
        }
        if let Finding::Elsewhere(ids) = &current.0 {
            pool.conclude(generation, ids, began.since(since));
        }

        drop(pool);
        sleep(ROUND_INTERVAL).await;
        if current.0 == Finding::Nothing {
            break;
        }
        previous = Some(current);
    }

    if let Some(pool) = client.upgrade() {
        pool.following.is_watching.store(false, Ordering::Release);
    }
}
