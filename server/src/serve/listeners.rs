//! Client listeners: accept connections and serve gRPC, JSON and the HTTP pages on them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::{FutureExt, Stream};
use tenure_data::data_dir::Identity;
use tenure_grpc::coalesced::CoalescedWrites;
use tokio::sync::watch;
use tower_layer::Layer;

use super::addresses::addresses;
use super::memory::MemoryPlan;
use super::{Error, stopped};
use crate::api;
use crate::checks::CheckResults;
use crate::config::{Config, Listen, ListenAddress, ListenUrl};
use crate::credentials::{Passwords, Tokens};
use crate::gateway::{Gate, Gateway, MonitoringLayer, Pages, Sampler, Starting, V2};
use crate::metrics::{Grpc, Requests};
use crate::node::Node;
use crate::process::readiness::Readiness;
use crate::runtime::ids::Rng;
use crate::scrape::Scrape;
use crate::transport::authority::AuthorityFix;
use crate::transport::net::listener;
use crate::transport::tls::{Acceptor, Schemes, TlsSocket};
use crate::transport::traffic::{ConnectionTraffic, Counted, Traffic};
use crate::transport::{
    self, AcceptFailures, ClientListener, ClientSocket, ClientStream, ConnectionInfo, ConnectionLimit,
    HeldHandshake, HttpLimits, ServingThreads, Staged,
};

/// Flow-control windows of a client's connection and of one stream, in bytes. The HTTP/2 library
/// treats many small unread frames as an attack, and tolerates them up to half the connection's
/// window. A client that renews 100,000 leases in one burst needs this much.
const CONNECTION_WINDOW: u32 = 64 << 20;
const STREAM_WINDOW: u32 = 2 << 20;

type ClientConnection = HeldHandshake<AuthorityFix<CoalescedWrites<TlsSocket<Counted<ClientStream>>>>>;

pub type Servers = tokio::task::JoinSet<()>;

/// State of the layers in front of the services.
pub struct Frontend {
    pub pages: Arc<Pages>,
    pub grpc: Arc<Grpc>,
    pub tokens: Arc<Tokens>,
    pub audit: Option<Arc<api::Audit>>,
    pub checks: CheckResults,
    pub scrape: Arc<Scrape>,
}

/// The services behind the client listeners and the metrics listeners. Until [`open_services`],
/// they only say why this member does not serve.
pub struct Ports {
    clients: Staged,
    monitoring: Staged,
    pub traffic: Arc<Traffic>,
}

/// Binds the client listeners and the metrics listeners, and starts a server for each.
pub fn serve_ports(
    config: &Config,
    tls: &Option<Arc<Acceptor>>,
    starting: Arc<Starting>,
    threads: &Arc<ServingThreads>,
    stopping: &watch::Receiver<bool>,
    servers: &mut Servers,
) -> Result<Ports, Error> {
    let readiness = starting.readiness.clone();
    let limits = http_limits(config, Requests::new(&starting.registry));
    let for_monitoring = starting.clone();
    let ports = Ports {
        clients: Staged::new(move |request| starting.clone().respond(request)),
        monitoring: Staged::new(move |request| std::future::ready(for_monitoring.page(request.uri()))),
        traffic: Arc::default(),
    };

    for bound in listen(&config.listen, &config.listen.client, tls, "listen-client-urls")? {
        let connections = incoming(bound, ports.traffic.clone(), Some(readiness.clone()));
        let service = Gate { readiness: readiness.clone(), service: ports.clients.clone() };
        let stopping = stopped(stopping.clone());
        servers.spawn(transport::serve(connections, threads.clone(), service, limits.clone(), stopping));
    }

    let mut monitoring = listen(&config.listen, &config.listen.metrics, tls, "listen-metrics-urls")?;
    monitoring.extend(config.listen.health_socket.as_deref().and_then(listen_for_health_checks));
    for bound in monitoring {
        let connections = incoming(bound, Arc::default(), None);
        let service = ports.monitoring.clone();
        let stopping = stopped(stopping.clone());
        servers.spawn(transport::serve(connections, Arc::default(), service, limits.clone(), stopping));
    }
    Ok(ports)
}

/// Puts the gRPC API, its JSON gateway and the pages behind the ports. Also starts the tasks that
/// supervise the response budget and record data for the console and the forecasts.
pub fn open_services(
    config: &Config,
    node: &Node,
    identity: &Identity,
    frontend: Frontend,
    ports: &Ports,
    stopping: &watch::Receiver<bool>,
    servers: &mut Servers,
) {
    ports.monitoring.advance(MonitoringLayer::new(frontend.pages.clone()).layer(()));

    let budget = MemoryPlan::of(config).response_budget(node.meters.responses.clone());
    // Detached, because responses are still being sent during shutdown.
    tokio::spawn(budget.clone().supervise());

    let passwords = Passwords::new(config.auth.bcrypt_cost, &mut Rng::from_system());
    let credentials = api::Credentials::new(node, passwords, frontend.tokens);

    let Frontend { pages, grpc, audit, checks, scrape, .. } = frontend;
    let problems = scrape.problems.clone();
    servers.spawn(scrape.run_until(stopped(stopping.clone())));
    let sampler = Arc::new(Sampler::new(node, grpc.clone()));
    let parts = api::Parts {
        budget,
        metrics: grpc,
        audit,
        credentials,
        checks,
        problems: problems.clone(),
        stopping: stopping.clone(),
    };
    let api = api::Api::new(config, node, identity, parts);

    if config.http.has_console() {
        servers.spawn(sampler.clone().record_until(stopped(stopping.clone())));
    }
    let v2 = V2::new(node, identity.cluster.0);
    ports.clients.advance(Gateway::new(config.http.clone(), api, pages, problems, sampler, v2));
}

/// A listener for clients, with TLS if its address has an `https` URL.
struct BoundListener {
    listener: ClientListener,
    acceptor: Option<Arc<Acceptor>>,
    schemes: Schemes,
}

/// Binds a listener for each address in `urls`. `flag` is the flag to name in error messages.
fn listen(
    config: &Listen,
    urls: &[ListenUrl],
    tls: &Option<Arc<Acceptor>>,
    flag: &'static str,
) -> Result<Vec<BoundListener>, Error> {
    let mut listeners = Vec::new();
    for (address, schemes) in addresses(urls) {
        let listener = match address {
            ListenAddress::Tcp(address) => listener(*address, config.reuse_port)
                .map(ClientListener::Tcp)
                .map_err(|source| Error::Listen { address: *address, flag, source }),
            ListenAddress::Unix(path) => ClientListener::unix(path).map_err(|source| Error::ListenUnix {
                path: path.clone(),
                flag,
                source,
            }),
        };

        let acceptor = tls.clone().filter(|_| schemes.tls);
        listeners.push(BoundListener { listener: listener?, acceptor, schemes });
    }
    Ok(listeners)
}

/// Binds `--health-socket`. The image sets that flag for all users, so a failure must not stop the
/// member.
fn listen_for_health_checks(path: &Path) -> Option<BoundListener> {
    let listener = ClientListener::unix(path).inspect_err(|error| {
        tracing::warn!(
            "cannot listen on --health-socket {}: {error}; the container's health check cannot reach this member",
            path.display()
        );
    });
    Some(BoundListener {
        listener: listener.ok()?,
        acceptor: None,
        schemes: Schemes { plain: true, tls: false },
    })
}

fn http_limits(config: &Config, meters: Requests) -> HttpLimits {
    HttpLimits {
        http1: true,
        connection_window: CONNECTION_WINDOW,
        stream_window: STREAM_WINDOW,
        frame_bytes_max: HttpLimits::FRAME_BYTES_DEFAULT,
        streams_max: config.limits.concurrent_streams_max,
        ping_interval: config.keepalive.interval,
        ping_timeout: config.keepalive.timeout,
        request_budget: Some(MemoryPlan::of(config).request_budget(meters)),
    }
}

/// Accepts the next client connection. Backs off after errors, and closes connections that would
/// use a reserved file descriptor.
async fn accept_client(
    listener: &ClientListener,
    limit: &mut ConnectionLimit,
    failures: &mut AcceptFailures,
) -> ClientSocket {
    loop {
        match listener.accept().await {
            Ok(socket) if limit.admits(&socket) => return socket,
            Ok(refused) => drop(refused),
            Err(error) => failures.back_off(&error).await,
        }
    }
}

/// Returns a stream of accepted client connections. Each item is a closure that opens the
/// connection on the thread that will serve it. With `readiness`, HTTP/2 handshakes wait until this
/// member serves or is blocked.
fn incoming(
    bound: BoundListener,
    traffic: Arc<Traffic>,
    readiness: Option<Readiness>,
) -> impl Stream<Item = impl OpensConnection> + Send {
    let state = (bound, AcceptFailures::new("a client's"), ConnectionLimit::new(traffic.clone()));
    futures::stream::unfold(state, move |(bound, mut failures, mut limit)| {
        let traffic = traffic.clone();
        let readiness = readiness.clone();
        async move {
            let (socket, address) = loop {
                let socket = accept_client(&bound.listener, &mut limit, &mut failures).await;
                let address = socket.address();
                match socket.release() {
                    Ok(socket) => break (socket, address),
                    Err(error) => failures.back_off(&error).await,
                }
            };

            let acceptor = bound.acceptor.clone();
            let schemes = bound.schemes;
            let starting = readiness.filter(|readiness| !readiness.is_serving());
            let release = starting.map(|readiness| async move { readiness.settled().await }.boxed());

            // Runs on the serving thread, whose runtime must adopt the socket.
            let open = move || {
                let socket = Counted::new(socket.adopt()?, ConnectionTraffic::for_peer(traffic));
                let socket = match &acceptor {
                    Some(acceptor) => acceptor.accept(socket, address, schemes),
                    None => TlsSocket::plain(socket, ConnectionInfo::new(address)),
                };
                Ok(HeldHandshake::new(AuthorityFix::new(CoalescedWrites::new(socket)), release))
            };
            Some((open, (bound, failures, limit)))
        }
    })
}

/// Opens an accepted connection on the thread that calls it.
trait OpensConnection: FnOnce() -> io::Result<ClientConnection> + Send + 'static {}

impl<F: FnOnce() -> io::Result<ClientConnection> + Send + 'static> OpensConnection for F {}
