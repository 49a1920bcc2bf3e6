//! Tests the responses to keepalives while leaders are killed, frozen and restarted. Only three are
//! allowed: the TTL, 0 once the lease has really ended, and `Unavailable`. Clients such as Patroni
//! treat any other response as the loss of their lease and demote a healthy primary. Observation of
//! Patroni confirmed that these three are harmless.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_harness::Cluster;
use tenure_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};
use tenure_proto::tenure::v1::BeatRequest;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// Longer than any interruption in this test, so that only its last step ends the lease.
const TTL: i64 = 120;
/// Time after which a caller gives up. A frozen member never responds, and a member without a
/// leader responds after 7 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(2);
/// Number of renewals to wait for after each fault.
const RENEWALS_PER_PHASE: usize = 200;

/// Result of a keepalive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Ttl(i64),
    Error(String, String),
    /// No response: the connection broke, or the time limit passed.
    NoResponse,
    /// The stream ended normally but without a response. Over HTTP that is an empty body, which is
    /// not valid JSON.
    EmptyStream,
}

impl From<Status> for Outcome {
    fn from(status: Status) -> Outcome {
        // Errors that the client's library produces for a broken connection are not responses of a
        // server. A stream reset by the server is one.
        const TRANSPORT_ERRORS: [&str; 4] =
            ["transport error", "h2 protocol error", "connect", "operation was canceled"];

        let text = status.message().to_owned();
        let is_transport_error = std::error::Error::source(&status).is_some()
            || TRANSPORT_ERRORS.iter().any(|error| text.contains(error));
        if is_transport_error && !text.contains("stream error received") {
            return Outcome::NoResponse;
        }
        Outcome::Error(format!("{:?}", status.code()), text)
    }
}

/// Number of results by service and result.
type OutcomeCounts = BTreeMap<(&'static str, Outcome), usize>;

struct Callers {
    tasks: JoinSet<OutcomeCounts>,
    stop: Arc<AtomicBool>,
    renewals: Arc<AtomicUsize>,
    errors: Arc<AtomicUsize>,
}

impl Callers {
    /// Starts two callers per member, one for each service. Each sends one request at a time.
    fn start(cluster: &Cluster, lease: i64) -> Callers {
        let mut callers = Callers {
            tasks: JoinSet::new(),
            stop: Arc::default(),
            renewals: Arc::default(),
            errors: Arc::default(),
        };

        for endpoint in cluster.endpoints() {
            for service in ["Lease", "Sessions"] {
                let stop = callers.stop.clone();
                let renewals = callers.renewals.clone();
                let errors = callers.errors.clone();
                let channel = Endpoint::from_shared(endpoint.clone()).unwrap().connect_lazy();

                callers.tasks.spawn(async move {
                    let mut counts = OutcomeCounts::new();
                    while !stop.load(Ordering::Relaxed) {
                        let call = renew(channel.clone(), service, lease);
                        let outcome =
                            tokio::time::timeout(CALL_TIMEOUT, call).await.unwrap_or(Outcome::NoResponse);

                        renewals.fetch_add(usize::from(outcome == Outcome::Ttl(TTL)), Ordering::Relaxed);
                        errors
                            .fetch_add(usize::from(matches!(outcome, Outcome::Error(..))), Ordering::Relaxed);
                        *counts.entry((service, outcome)).or_default() += 1;
                        tokio::time::sleep(PAUSE).await;
                    }
                    counts
                });
            }
        }
        callers
    }

    /// Waits for further renewals through any member.
    async fn wait_for_renewals(&self) {
        let goal = self.renewals.load(Ordering::Relaxed) + RENEWALS_PER_PHASE;
        let waiting = async {
            while self.renewals.load(Ordering::Relaxed) < goal {
                tokio::time::sleep(PAUSE).await;
            }
        };
        tokio::time::timeout(Duration::from_mins(1), waiting).await.expect("renewals have stalled");
    }

    /// Waits until servers have refused two renewals.
    async fn wait_for_errors(&self) {
        let goal = self.errors.load(Ordering::Relaxed) + 2;
        let waiting = async {
            while self.errors.load(Ordering::Relaxed) < goal {
                tokio::time::sleep(PAUSE).await;
            }
        };
        tokio::time::timeout(Duration::from_mins(1), waiting).await.expect("no renewal failed with an error");
    }

    async fn finish(mut self) -> OutcomeCounts {
        self.stop.store(true, Ordering::Relaxed);

        let mut total = OutcomeCounts::new();
        while let Some(counts) = self.tasks.join_next().await {
            for (outcome, count) in counts.unwrap() {
                *total.entry(outcome).or_default() += count;
            }
        }
        total
    }
}

async fn renew(channel: Channel, service: &str, lease: i64) -> Outcome {
    let call = async {
        if service == "Lease" {
            let request = tokio_stream::once(LeaseKeepAliveRequest { id: lease });
            let mut stream = LeaseClient::new(channel).lease_keep_alive(request).await?.into_inner();
            let response = stream.message().await?;
            return Ok(response.map_or(Outcome::EmptyStream, |response| Outcome::Ttl(response.ttl)));
        }

        let request = BeatRequest { sessions: vec![lease], ..Default::default() };
        let response = SessionsClient::new(channel).beat(request).await?.into_inner();
        Ok::<_, Status>(Outcome::Ttl(response.beats[0].ttl))
    };
    call.await.unwrap_or_else(Outcome::from)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn keepalive_returns_ttl_or_unavailable_during_leader_faults() {
    let mut cluster = Cluster::start(3);
    let mut client = LeaseClient::connect(cluster.members[0].endpoint()).await.unwrap();
    let lease = client.lease_grant(LeaseGrantRequest { ttl: TTL, id: 0 }).await.unwrap().into_inner().id;
    let callers = Callers::start(&cluster, lease);
    callers.wait_for_renewals().await;

    let killed = cluster.leader().await;
    cluster.members[killed].kill();
    cluster.leader_other_than(Some(killed)).await;
    callers.wait_for_renewals().await;
    cluster.members[killed].restart();

    let frozen = cluster.leader().await;
    cluster.members[frozen].freeze();
    cluster.leader_other_than(Some(frozen)).await;
    callers.wait_for_renewals().await;
    cluster.members[frozen].resume();
    callers.wait_for_renewals().await;

    // With two members down there is no leader. Wait until the third member reports that.
    let first = (frozen + 1) % 3;
    let second = (frozen + 2) % 3;
    cluster.members[first].kill();
    cluster.members[second].kill();
    callers.wait_for_errors().await;
    cluster.start_members(&[first, second]);
    callers.wait_for_renewals().await;

    for member in &mut cluster.members {
        member.stop();
        member.restart();
        callers.wait_for_renewals().await;
    }

    let counts = callers.finish().await;
    eprintln!("{counts:#?}");
    let allowed = |outcome: &Outcome| match outcome {
        Outcome::Ttl(ttl) => *ttl == TTL,
        Outcome::Error(code, _) => *code == format!("{:?}", Code::Unavailable),
        Outcome::NoResponse => true,
        Outcome::EmptyStream => false,
    };
    let unexpected: Vec<_> = counts.keys().filter(|(_, outcome)| !allowed(outcome)).collect();
    assert!(unexpected.is_empty(), "{unexpected:#?}");

    // Once the lease has really ended, every member must say so.
    let mut client = LeaseClient::connect(cluster.members[0].endpoint()).await.unwrap();
    client.lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap();
    for endpoint in cluster.endpoints() {
        for service in ["Lease", "Sessions"] {
            let channel = Endpoint::from_shared(endpoint.clone()).unwrap().connect_lazy();
            assert_eq!(renew(channel, service, lease).await, Outcome::Ttl(0));
        }
    }
}
