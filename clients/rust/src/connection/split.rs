//! Finds endpoints that lead to another cluster, where other processes can get the same locks, and
//! refuses grants while both serve. "Cluster IDs" in `docs/internals/holder-protocol.md` has the rule.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, pending, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::tenure_v1::members_client::MembersClient;
use tenure_proto::etcdserverpb::MemberListRequest;
use tenure_proto::tenure::v1::ProbeRequest;
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;
use tonic::Request;
use tracing::subscriber::NoSubscriber;

use super::address;
use super::client::{Client, Retry};
use super::clock::Moment;
use super::error::{Error, OtherCluster, refusing_cluster};
use super::login::CLUSTER_ID;
use super::pin::Generation;
use super::pool::{Alternative, Member, Pool, Route};
use super::probes::PROBE_TIMEOUT;

/// Time for which a cluster whose members respond may be electing a leader.
const ELECTION_MAX: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Least time between two rounds of probes for another cluster.
const ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// Longest wait of the first request for such a round.
const FIRST_WAIT: Duration = Duration::from_secs(1);

/// A client's search for other clusters at its addresses.
#[derive(Default)]
pub(crate) struct Split {
    /// The generation of the latest round of probes, and the earliest time for the next.
    round: Mutex<Option<(Generation, Moment)>>,
    /// The indexes of the endpoints whose probes have not ended.
    outstanding: watch::Sender<BTreeSet<usize>>,
    first_wait: OnceCell<()>,
    /// The addresses that have refused the pinned ID, and have not been found harmless since.
    suspects: Mutex<BTreeSet<SocketAddr>>,
}

impl Split {
    /// Records an address that has refused the pinned ID.
    pub fn suspect(&self, address: SocketAddr) {
        self.suspects.lock().insert(address);
    }
}

impl Client {
    /// Fails if another cluster serves beside the pinned one. Called before each request for a grant,
    /// and again before the application gets that.
    pub(crate) async fn rule_out_split(&self) -> Result<(), Error> {
        let pool = self.pool();
        if pool.round_len() == 1 {
            return Ok(());
        }

        pool.look_for_split();
        pool.split.first_wait.get_or_init(|| Box::pin(self.wait_for_strangers())).await;
        if pool.split.suspects.lock().is_empty() {
            return Ok(());
        }
        Box::pin(pool.verify_suspects()).await
    }

    /// Waits briefly for the probes, unless their addresses may all be members.
    async fn wait_for_strangers(&self) {
        if self.pool().server_count() == 1 {
            return;
        }

        let mut outstanding = self.pool().split.outstanding.subscribe();
        let needless = async {
            if self.has_stranger().await {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            _ = outstanding.wait_for(BTreeSet::is_empty) => {}
            _ = timeout(FIRST_WAIT, needless) => {}
        }
    }

    /// Returns whether the member list shows that the addresses cannot all be members.
    async fn has_stranger(&self) -> bool {
        let send = |channel, request| async move { ClusterClient::new(channel).member_list(request).await };
        let request = MemberListRequest { linearizable: false };
        let Ok(list) = self.call(Retry::Stateless, request, send).await else { return false };

        let is_listed = |endpoint: &Member| {
            let url = address::url(&endpoint.address, self.options().is_tls());
            url.is_ok_and(|url| list.members.iter().any(|member| member.client_urls.contains(&url)))
        };
        let pool = self.pool();
        let has_unlisted =
            pool.split.outstanding.borrow().iter().any(|&index| !is_listed(&pool.members()[index]));
        pool.server_count() > list.members.len() || (has_unlisted && is_listed(pool.member(pool.route())))
    }
}

impl Pool {
    /// Probes all other addresses in the background, if a round is due.
    pub fn look_for_split(self: &Arc<Pool>) {
        let route = self.route();
        let now = Moment::now();
        let mut round = self.split.round.lock();
        let is_due = round.is_none_or(|(generation, next)| generation != route.generation || next <= now);
        if !is_due || self.round_len() == 1 {
            return;
        }

        *round = Some((route.generation, now.after(ROUND_INTERVAL)));
        self.split.outstanding.send_replace((0..self.members().len()).collect());
        for index in 0..self.members().len() {
            self.spawn(self.clone().compare(route, index));
        }
    }

    /// Probes the addresses of one endpoint, and records the other clusters that respond.
    async fn compare(self: Arc<Pool>, route: Route, index: usize) {
        let _ = timeout(PROBE_TIMEOUT, self.members()[index].dialer.clone().resolve_ahead()).await;
        let others = self.addresses_of(index, self.member(route).dialer.current()).await;
        let refusals = join_all(others.iter().map(|other| self.refusal(route, other))).await;
        self.split.outstanding.send_if_modified(|outstanding| outstanding.remove(&index));

        for other in refusals.into_iter().flatten() {
            self.consider(route.generation, other);
        }
    }

    /// Probes an address. If another cluster refuses, returns that, and makes the address a suspect.
    async fn refusal(&self, route: Route, target: &Alternative) -> Option<OtherCluster> {
        let other = refusing_cluster(&self.probe(route, target.channel.clone()).await?.err()?)?;
        self.split.suspect(target.address);
        Some(other)
    }

    async fn verify_suspects(&self) -> Result<(), Error> {
        let route = self.route();
        let all = self.addresses_except(None).await;
        let suspects: Vec<_> = {
            let mut suspects = self.split.suspects.lock();
            suspects.retain(|suspect| all.iter().any(|known| known.address == *suspect));
            all.iter().filter(|known| suspects.contains(&known.address)).collect()
        };
        try_join_all(suspects.into_iter().map(|suspect| self.verify(route, suspect, &all))).await.map(drop)
    }

    /// Fails if a suspect is a ready member of another cluster, while one of `all` is a ready member of
    /// the pinned one. Otherwise the address is no longer a suspect.
    async fn verify(&self, route: Route, suspect: &Alternative, all: &[Alternative]) -> Result<(), Error> {
        if let Some(other) = self.refusal(route, suspect).await
            && is_ready_in(other, suspect).await
            && let Some(own) = self.ready_member(route, all).await
        {
            self.pin.record_bystanders([other.id]);
            return Err(Error::two_clusters(format!(
                "the endpoints lead to two clusters, which can grant the same lock: {} is in cluster {:x}, and \
                 {} is in cluster {:x}; stop one of them, or remove it from the endpoints",
                self.describe(&all[own]),
                self.pin.id(route.generation),
                self.describe(suspect),
                other.id
            )));
        }

        self.split.suspects.lock().remove(&suspect.address);
        Ok(())
    }

    /// Returns the index of a ready member of the pinned cluster. Waits for the end of an election.
    async fn ready_member(&self, route: Route, targets: &[Alternative]) -> Option<usize> {
        let deadline = Moment::now().after(ELECTION_MAX);

        loop {
            let mut probes = FuturesUnordered::new();
            for (index, target) in targets.iter().enumerate() {
                probes.push(async move { (index, self.probe(route, target.channel.clone()).await) });
            }

            let mut has_responded = false;
            while let Some((index, result)) = probes.next().await {
                match result {
                    Some(Ok(response)) if response.ready => return Some(index),
                    Some(Ok(_)) => has_responded = true,
                    Some(Err(_)) | None => {}
                }
            }

            if !has_responded || Moment::now() >= deadline {
                return None;
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Returns the endpoint of an address, followed by the address if that differs.
    fn describe(&self, target: &Alternative) -> String {
        let endpoint = &self.members()[target.index].address;
        let address = target.address.to_string();
        if endpoint.contains(&address) { endpoint.clone() } else { format!("{endpoint} ({address})") }
    }
}

/// Returns whether `target` is a ready member of `cluster`.
async fn is_ready_in(cluster: OtherCluster, target: &Alternative) -> bool {
    let mut request = Request::new(ProbeRequest {});
    let id = format!("{:x}", cluster.id).parse().expect("digits are valid metadata");
    request.metadata_mut().insert(CLUSTER_ID, id);

    let mut client = MembersClient::new(target.channel.clone().anonymous());
    matches!(timeout(PROBE_TIMEOUT, client.probe(request)).await, Ok(Ok(response)) if response.get_ref().ready)
}

/// Logs a warning, or writes it to standard error if the application has no log.
pub(crate) fn report(text: String) {
    tracing::warn!("{text}");

    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>)
        && let Ok(runtime) = tokio::runtime::Handle::try_current()
    {
        // A full pipe must not block renewals.
        let line = format!("tenure: {text}\n");
        runtime.spawn_blocking(move || std::io::stderr().write_all(line.as_bytes()));
    }
}
