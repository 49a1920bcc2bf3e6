//! Serves the gRPC API of a simulated member, behind the server's own HTTP/2 transport and pipeline.

use std::ffi::OsString;
use std::io;
use std::sync::Arc;

use tenure_data::data_dir::Identity;
use tenure_grpc::coalesced::CoalescedWrites;
use tenured::api::{Api, Credentials, Parts};
use tenured::budget::{Budget, RequestBudget};
use tenured::checks::Checks;
use tenured::config::{self, Config, Invocation};
use tenured::credentials::{Passwords, Tokens};
use tenured::metrics::{Grpc, Registry, Requests};
use tenured::node::Node;
use tenured::problems::CertificateMetrics;
use tenured::runtime::ids::Rng;
use tenured::scrape::Scrape;
use tenured::transport::net::PeerListener;
use tenured::transport::tls::TlsSocket;
use tenured::transport::{self, ConnectionInfo, HttpLimits, ServiceEntry, Staged};
use tokio::sync::watch;

use crate::network::Network;

const BUDGET_BYTES: usize = 64 << 20;
const WINDOW_BYTES: u32 = 2 << 20;

pub struct ClientPort {
    config: Arc<Config>,
    registry: Arc<Registry>,
    scrape: Scrape,
    checks: Checks,
}

/// Returns the default configuration of a member. Its data directory does not exist, so that no
/// problem depends on this machine's disks.
pub fn configure(index: usize, members: usize) -> Config {
    let peer_url = |index| format!("http://{}", Network::address(index));
    let cluster: Vec<String> =
        (0..members).map(|index| format!("m{}={}", index + 1, peer_url(index))).collect();
    let flags = [
        format!("--name=m{}", index + 1),
        "--data-dir=/nonexistent/simulated".to_owned(),
        format!("--listen-peer-urls={}", peer_url(index)),
        format!("--initial-advertise-peer-urls={}", peer_url(index)),
        format!("--initial-cluster={}", cluster.join(",")),
    ];

    match config::read(flags.map(OsString::from), []) {
        Ok(Invocation::Run { config, .. }) => *config,
        other => panic!("the simulator's flags are invalid: {other:?}"),
    }
}

impl ClientPort {
    pub fn new(config: Arc<Config>, node: &Node, registry: Arc<Registry>) -> ClientPort {
        let certificates = CertificateMetrics { registry: registry.clone(), clients: None, peers: None };
        let scrape = Scrape::new(node, &config, registry.clone(), Arc::default(), certificates);
        let checks = Checks::new(&config.check_networks, node, &registry);
        ClientPort { config, registry, scrape, checks }
    }

    /// Returns the services that the API of other members calls.
    pub fn peer_services(&self) -> Vec<ServiceEntry> {
        vec![self.checks.service(), self.scrape.problems.service()]
    }

    /// Returns the server for `listener`. It ends when `stopping` is set and all calls have ended.
    pub fn serve(
        self,
        node: &Node,
        identity: &Identity,
        listener: Box<dyn PeerListener>,
        stopping: watch::Receiver<bool>,
    ) -> impl Future<Output = ()> + use<> {
        let ClientPort { config, registry, scrape, checks } = self;
        let tokens = Tokens::new(&config.auth.tokens, node.clock.clone()).expect("the default needs no file");
        let passwords = Passwords::new(config.auth.bcrypt_cost, &mut Rng::seeded(0));
        let parts = Parts {
            budget: Budget::new(BUDGET_BYTES, BUDGET_BYTES, node.meters.responses.clone()),
            metrics: Arc::new(Grpc::new(&registry, config.warning_unary_request_duration)),
            audit: None,
            credentials: Credentials::new(node, passwords, Arc::new(tokens)),
            checks: checks.results(),
            problems: scrape.problems.clone(),
            stopping: stopping.clone(),
        };
        let api = Api::new(&config, node, identity, parts);
        let service = Staged::new(move |request| api.clone().serve(request));

        let limits = HttpLimits {
            http1: false,
            connection_window: WINDOW_BYTES,
            stream_window: WINDOW_BYTES,
            frame_bytes_max: HttpLimits::FRAME_BYTES_DEFAULT,
            streams_max: config.limits.concurrent_streams_max,
            ping_interval: config.keepalive.interval,
            ping_timeout: config.keepalive.timeout,
            request_budget: Some(RequestBudget::new(BUDGET_BYTES, Requests::new(&registry))),
        };
        let connections = futures::stream::unfold(listener, |mut listener| async move {
            let socket = TlsSocket::plain(listener.accept().await.ok()?, ConnectionInfo::new(None));
            Some((move || io::Result::Ok(CoalescedWrites::new(socket)), listener))
        });

        async move {
            let stopped = || {
                let mut stopping = stopping.clone();
                async move { drop(stopping.wait_for(|stop| *stop).await) }
            };
            tokio::join!(
                transport::serve(connections, Arc::default(), service, limits, stopped()),
                Arc::new(scrape).run_until(stopped()),
                checks.run_until(stopped()),
            );
        }
    }
}
