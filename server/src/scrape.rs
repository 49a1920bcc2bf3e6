//! Builds the metrics page. Counters are in the registry already; values that can be computed from
//! the state are read here, on request, so that they cost nothing otherwise. This runs on its own
//! thread and in steps, so that requests continue.
//!
//! | file       | content                                                           |
//! |------------|-------------------------------------------------------------------|
//! | `member`   | leadership, position in the log, proposals in progress            |
//! | `identity` | origin of the cluster, calls of other clusters, stale flags       |
//! | `store`    | keys, leases, watches, bytes                                      |
//! | `disks`    | free space on the file systems                                    |
//! | `network`  | traffic with other members and clients                            |
//! | `certificates` | expiry of the certificates in use                             |
//! | `recipes`  | sessions, locks, elections and instances, counted by their keys   |
//! | `jobs`     | scheduled jobs, from their records                                |
//! | `problems` | the one scan of the keys, and what needs attention                |

mod cached;
mod certificates;
mod disks;
mod identity;
mod jobs;
mod member;
mod network;
mod problems;
mod recipes;
mod scan;
mod store;

use std::sync::Arc;
use std::time::Duration;

use tenure_data::ids::{ClusterId, MemberId};
use tenure_proto::internal::MemberFacts;
use tenure_recipes::problems::members::LIMITS;
use tokio::sync::Mutex;

use crate::config::Config;
use crate::metrics::{Counter, Process, Registry};
use crate::node::Node;
use crate::runtime::simulation;
use crate::transport::traffic::Traffic;
pub use certificates::CertificateMetrics;
use disks::DiskMetrics;
use identity::IdentityMetrics;
use jobs::JobMetrics;
use member::MemberMetrics;
use network::NetworkMetrics;
pub use problems::{Problems, Report};
use recipes::RecipeMetrics;
use store::StoreMetrics;

/// Time for which a page waits for other members, so that one that hangs cannot fail the scrape.
const PROBE_PATIENCE: Duration = Duration::from_millis(200);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);

/// Builds pages on request, one at a time.
pub struct Scrape {
    pub problems: Arc<Problems>,
    collectors: Arc<Mutex<Collectors>>,
    registry: Arc<Registry>,
    served: Counter,
}

struct Collectors {
    network: NetworkMetrics,
    recipes: RecipeMetrics,
    jobs: JobMetrics,
    process: Process,
}

/// The sources of this member's facts. Reading them also updates their metrics.
struct FactMetrics {
    member: MemberMetrics,
    identity: IdentityMetrics,
    store: StoreMetrics,
    disks: DiskMetrics,
    certificates: CertificateMetrics,
}

impl FactMetrics {
    fn read(&self, now_ms: u64) -> MemberFacts {
        let mut facts = MemberFacts::default();
        self.member.update(&mut facts);
        self.identity.update(&mut facts);
        self.store.update(&mut facts);
        self.disks.update(&mut facts);
        self.certificates.update(&mut facts, now_ms);
        facts
    }
}

impl Scrape {
    /// Registers the metrics that are computed per scrape. `clients` is the client ports' traffic.
    pub fn new(
        node: &Node,
        config: &Config,
        (cluster, member): (ClusterId, MemberId),
        registry: Arc<Registry>,
        clients: Arc<Traffic>,
        certificates: CertificateMetrics,
    ) -> Scrape {
        let started_unix_ms = node.clock.unix_ms().saturating_sub(node.clock.now_ms());
        let facts = FactMetrics {
            member: MemberMetrics::new(node, (cluster, member), started_unix_ms, &registry),
            identity: IdentityMetrics::new(node, config, &registry),
            store: StoreMetrics::new(node, &registry),
            disks: DiskMetrics::new(config, registry.clone(), node.meters.clone()),
            certificates,
        };
        let problems = Arc::new(Problems::new(node, config, registry.clone(), facts));
        let collectors = Collectors {
            network: NetworkMetrics::new(node, member, registry.clone(), clients),
            recipes: RecipeMetrics::new(&registry),
            jobs: JobMetrics::new(node, config),
            process: Process::new(&registry, started_unix_ms),
        };

        let served = registry.counter(
            ("promhttp_metric_handler_requests_total", "Requests for the metrics page."),
            &[("code", "200")],
        );
        Scrape { problems, collectors: Arc::new(Mutex::new(collectors)), registry, served }
    }

    /// Observes this member and keeps the histograms small until `stop` completes, so that neither
    /// depends on requests.
    pub async fn run_until(self: Arc<Self>, stop: impl Future<Output = ()>) {
        let upkeep = async {
            loop {
                tokio::time::sleep(UPKEEP_INTERVAL).await;
                let registry = self.registry.clone();
                let _ = simulation::blocking(move || registry.run_upkeep()).await;
            }
        };
        tokio::select! {
            () = stop => {}
            () = upkeep => {}
            () = self.problems.sample() => {}
        }
    }

    /// Renders the few metrics of a member whose node does not run yet.
    pub fn page_before_node(registry: &Registry) -> String {
        // Registering is enough, because the gauge starts at 0.
        drop(registry.gauge(member::HAS_LEADER, &[]));
        registry.render()
    }

    /// Collects the metrics and renders the `/metrics` page. Returns `None` during shutdown.
    pub async fn page(&self) -> Option<String> {
        let report = self.problems.report(&LIMITS, PROBE_PATIENCE).await?;

        // An owned guard, because the blocking task keeps running if the request is cancelled.
        let collectors = self.collectors.clone().lock_owned().await;
        self.served.increment(1);

        let registry = self.registry.clone();
        let collect = move || {
            collectors.network.update();
            collectors.recipes.set(&report.scan.census);
            collectors.process.update();
            registry.render() + &collectors.jobs.render(&report.scan.jobs) + &report.render(&collectors.jobs)
        };
        simulation::blocking(collect).await.ok()
    }
}
