//! Builds the metrics page. Counters are in the registry already; values that can be computed from
//! the state are read here, on request, so that they cost nothing otherwise. This runs on its own
//! thread and in steps, so that requests continue. `problems` reads the member's facts and the keys.

mod network;
mod recipes;

use std::sync::Arc;
use std::time::Duration;

use tenure_problems::members::LIMITS;
use tokio::sync::Mutex;

use crate::config::Config;
use crate::metrics::{Counter, Process, Registry};
use crate::node::Node;
use crate::problems::{CertificateMetrics, HAS_LEADER, Problems};
use crate::runtime::simulation;
use crate::transport::traffic::Traffic;
use network::NetworkMetrics;
use recipes::RecipeMetrics;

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
    process: Process,
}

impl Scrape {
    /// Registers the metrics that are computed per scrape. `clients` is the client ports' traffic.
    pub fn new(
        node: &Node,
        config: &Config,
        registry: Arc<Registry>,
        clients: Arc<Traffic>,
        certificates: CertificateMetrics,
    ) -> Scrape {
        let started_unix_ms = node.clock.unix_ms().saturating_sub(node.clock.now_ms());
        let problems = Arc::new(Problems::new(node, config, registry.clone(), certificates));
        let collectors = Collectors {
            network: NetworkMetrics::new(node, node.peers.local_id(), registry.clone(), clients),
            recipes: RecipeMetrics::new(&registry),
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
        drop(registry.gauge(HAS_LEADER, &[]));
        registry.render()
    }

    /// Collects the metrics and renders the `/metrics` page. Returns `None` during shutdown.
    pub async fn page(&self) -> Option<String> {
        let report = self.problems.report(&LIMITS, PROBE_PATIENCE).await?;

        // An owned guard, because the blocking task keeps running if the request is cancelled.
        let collectors = self.collectors.clone().lock_owned().await;
        self.served.increment(1);

        let registry = self.registry.clone();
        let problems = self.problems.clone();
        let collect = move || {
            collectors.network.update();
            collectors.recipes.set(report.census());
            collectors.process.update();
            registry.render() + &problems.render(&report)
        };
        simulation::blocking(collect).await.ok()
    }
}
