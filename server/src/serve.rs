//! Runs a member: starts all parts from the configuration, serves until a signal arrives, and stops
//! in order.

mod addresses;
mod administrator;
mod changed_password;
mod dns;
mod listeners;
mod memory;
mod recovery;
mod returning;
mod security;
mod startup;
mod tls;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

#[cfg(target_os = "linux")]
use rustix::mm::{MlockAllFlags, mlockall};
use tenure_data::data_dir::{self, DataDir, Identity};
use tenure_data::ids::MemberId;
use tenure_data::urls::Scheme;
use tenure_disk::Files;
use tokio::sync::watch;

use crate::checks::Checks;
use crate::config::{Config, ListenUrl, Trust};
use crate::gateway::{Pages, Starting};
use crate::metrics::{Grpc, Meters, Registry};
use crate::node::Node;
use crate::peers::Port;
use crate::process::readiness::Readiness;
use crate::process::supervisor::Supervisor;
use crate::runtime::clock::{Clock, SystemClock};
use crate::scrape::Scrape;
use crate::transport::ServingThreads;
use crate::transport::net::Tcp;
use crate::{api, joining};

use listeners::{Frontend, Servers, open_services, serve_ports};
use security::Security;
pub use security::check_security_files;
use startup::Startup;
use tls::TlsContexts;
pub use tls::check_tls_files;

/// Maximum time for requests in progress to end once the member is stopping.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Config(#[from] crate::config::Error),
    #[error(transparent)]
    DataDir(#[from] data_dir::Error),
    #[error("{0}")]
    Log(#[from] tenure_disk::wal::OpenError),
    #[error("{0}")]
    Store(#[from] tenure_disk::store::OpenError),
    #[error(
        "cannot listen on {address}: {source}; check for another server on this address, or change --{flag}"
    )]
    Listen { address: SocketAddr, flag: &'static str, source: std::io::Error },
    #[error("cannot listen on the unix socket {}: {source}; choose another --{flag}", path.display())]
    ListenUnix { path: PathBuf, flag: &'static str, source: std::io::Error },
    #[error(transparent)]
    Tls(#[from] crate::transport::tls::Error),
    #[error("--auth-token: {0}")]
    Tokens(String),
    #[error("--recover-root: {0}")]
    Recovery(String),
    #[error("--audit-log: {0}")]
    AuditLog(#[from] crate::process::logging::Error),
    #[error(transparent)]
    Joining(#[from] joining::Error),
    #[error("{0}")]
    Node(#[from] crate::node::StartError),
    #[error("{0}")]
    Timeline(#[from] tenure_data::recovery::Error),
    #[error("cannot open the data directory: {0}")]
    Aborted(#[from] crate::runtime::simulation::TaskAborted),
    #[error(
        "cannot lock memory for --memory-mlock: {0}; raise the limit (LimitMEMLOCK=infinity in the unit, or ulimit -l), or remove the flag"
    )]
    MemoryLock(rustix::io::Errno),
    #[cfg(not(target_os = "linux"))]
    #[error("--memory-mlock is supported only on Linux; remove the flag")]
    MemoryLockUnsupported,
    #[error("cannot start the runtime: {0}")]
    Runtime(std::io::Error),
    #[error("cannot install signal handlers: {0}")]
    Signals(std::io::Error),
    #[error(
        "member {0} was removed from the cluster, and its ID cannot be reused; to rejoin, add it again (tenure member add) unless \
         it has been replaced, then start it with an empty --data-dir and --initial-cluster-state=existing"
    )]
    Removed(MemberId),
    #[error(
        "member {member} belongs to a cluster that a recovery has replaced; its data is unchanged. To use this host \
         again, move the data directory aside, add the member unless the recovered cluster lists it (tenure member \
         add), and start it with the current --initial-cluster and --initial-cluster-state=wait. If the recovery \
         was a mistake, stop the recovered cluster and delete {}",
        marker.display()
    )]
    Replaced { member: MemberId, marker: PathBuf },
    #[error(
        "this data directory is a copy of that of member {member}, which was found running elsewhere; a new member \
         needs an empty --data-dir. If the original is lost, replace it (tenure member replace), or save and \
         restore this copy (docs/operations/recovery.md). If the other process is the copy, or the host from which this \
         member has moved, keep this directory: stop that process, and delete {}",
        marker.display()
    )]
    Copied { member: MemberId, marker: PathBuf },
    #[error(
        "member {member} has lost entries that it had acknowledged, so its vote could erase them in the cluster; \
         replace it (tenure member replace). If you have put its current files back, delete {}",
        marker.display()
    )]
    Outdated { member: MemberId, marker: PathBuf },
    #[error(
        "{} is the data directory of {owner}, or a copy of it, but --initial-cluster lists {owner} as another \
         member; start a new member with an empty --data-dir",
        path.display()
    )]
    OtherOwner { path: PathBuf, owner: String },
    #[error(
        "{} belongs to a cluster of one member at {url}, which --initial-cluster does not list; move it aside to \
         found the listed cluster, after `tenure snapshot save FILE --data-dir DIR` if you want to restore its data \
         there",
        path.display()
    )]
    Standalone { path: PathBuf, url: String },
    #[error("this member stopped after a fatal error: {0}")]
    Failed(String),
}

/// Serves until SIGTERM or SIGINT. Returns once everything is safely on disk. The supervisor is
/// notified when the member is ready and when it stops.
///
/// This function is not async, so that the binary crate need not compile the future again.
pub fn run(config: Config, supervisor: &Supervisor) -> Result<(), Error> {
    let threads = match config.runtime_threads.unwrap_or_else(default_thread_count) {
        1 => ServingThreads::default(),
        threads => ServingThreads::start(threads).map_err(Error::Runtime)?,
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(Error::Runtime)?.block_on(serve(config, supervisor, Arc::new(threads)))
}

/// Returns the default number of threads that serve clients. With more than one, each write is
/// handed to a separate Raft thread, which is slower on two cores. Larger machines are unmeasured.
fn default_thread_count() -> usize {
    const THREADS_MAX: usize = 8;
    match std::thread::available_parallelism().map_or(1, usize::from) {
        cores @ 4.. => cores.min(THREADS_MAX),
        _ => 1,
    }
}

/// Binds the listeners, starts the node, and serves peers. Serves clients once the member is ready,
/// until a signal or a fatal error stops it.
async fn serve(config: Config, supervisor: &Supervisor, threads: Arc<ServingThreads>) -> Result<(), Error> {
    reopen_logs_on_hangup()?;
    lock_memory(&config)?;
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::start());
    let data_dir = Arc::new(DataDir::open(&Files, &config.data_dir)?);
    let security = Security::load(&config.auth, clock.clone())?;
    let tls = TlsContexts::load(&config)?;

    // The ports respond from here on, so that operators can see why this member does not serve.
    let (stop, stopping) = watch::channel(false);
    let readiness = Readiness::default();
    let registry = Arc::new(Registry::default());
    let starting = Starting::new(&config, readiness.clone(), registry.clone());
    let mut servers = Servers::new();
    let ports = serve_ports(&config, &tls.clients, starting, &threads, &stopping, &mut servers)?;
    let dns_server = dns::serve(&config, &clock, &registry, &stopping, &mut servers)?;
    tokio::spawn(readiness.clone().supervise(config.raft.election_timeout));

    let net = Arc::new(Tcp::new(config.listen.reuse_port, tls.peers.clone()));
    let port = Port::new(clock.clone(), config.raft.election_timeout);
    let mut startup =
        Startup { config: &config, data_dir, clock, net, readiness, port, peer_servers: Servers::new() };

    // One future for the whole run, so that no signal is lost between two phases.
    let mut signal = pin!(signal());
    let meters = Arc::new(Meters::new(&registry, config.warning_apply_duration));
    let (identity, node) = tokio::select! {
        biased;
        signal = &mut signal => return log_early_stop(signal),
        started = startup.start_node(meters) => started?,
    };
    tenure_disk::store::forbid_waiting();
    startup.remember_lost_entries(&node);

    let scrape = Scrape::new(&node, &config, registry.clone(), ports.traffic.clone(), tls.metrics(&registry));
    let scrape = Arc::new(scrape);
    let checks = Checks::new(&config.check_networks, &node, &registry);
    startup.port.open(node.peer_services([checks.service(), scrape.problems.service()]), node.peers.clone());
    startup.listen_to_peers().await?;

    let frontend = Frontend {
        scrape: scrape.clone(),
        pages: Arc::new(Pages::new(&node, scrape.clone(), &registry)),
        grpc: Arc::new(Grpc::new(&registry, config.warning_unary_request_duration)),
        tokens: security.tokens.clone(),
        audit: security.audit_log.clone().map(|log| api::Audit::new(&config, log, &node)),
        checks: checks.results(),
    };
    open_services(&config, &node, &identity, frontend, &ports, &stopping, &mut servers);
    dns::open(dns_server, &config, &node, &registry);

    // `None` means that the member is ready. Otherwise this is the result to exit with.
    let early_exit = tokio::select! {
        biased;
        error = wait_for_fatal_error(&startup, &node) => Some(Err(error)),
        ready = startup.wait_until_ready(&security, &node, &identity) => ready.err().map(Err),
        signal = &mut signal => Some(log_early_stop(signal)),
    };
    if let Some(early_exit) = early_exit {
        startup.peer_servers.shutdown().await;
        node.stop().await;
        return early_exit;
    }

    node.readiness.set_serving();
    servers.spawn(checks.run_until(stopped(stopping.clone())));
    servers.spawn(changed_password::watch(&startup, &node, &scrape.problems, stopped(stopping.clone())));
    log_ready(&config, &identity, &node);
    supervisor.ready();

    let outcome = tokio::select! {
        result = stop_requested(&node, signal) => result,
        error = wait_for_fatal_error(&startup, &node) => Err(error),
        never = startup.watch_for_original(&node) => match never {},
    };

    supervisor.stopping();
    stop.send_replace(true);
    shut_down(node, servers, startup.peer_servers).await;
    tracing::info!("stopped");
    outcome
}

#[cfg(target_os = "linux")]
fn lock_memory(config: &Config) -> Result<(), Error> {
    if !config.memory_locked {
        return Ok(());
    }
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE).map_err(Error::MemoryLock)
}

#[cfg(not(target_os = "linux"))]
fn lock_memory(config: &Config) -> Result<(), Error> {
    if config.memory_locked { Err(Error::MemoryLockUnsupported) } else { Ok(()) }
}

/// Drains client requests, then stops the peer servers and the node. Raft must keep running during
/// the drain, so that writes in flight can still be committed and applied.
async fn shut_down(node: Node, mut servers: Servers, mut peer_servers: Servers) {
    let was_leader = node.consensus.leadership().borrow().is_leader;
    node.watches.stop();
    let drained = async { while servers.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::warn!("aborting requests that did not finish within {} s", DRAIN_TIMEOUT.as_secs());
    }

    crate::runtime::offload::stop().await;
    servers.shutdown().await;

    // A leader that stopped during the drain may have transferred leadership to this member.
    if !was_leader && node.consensus.failure().is_none() {
        node.members.hand_over_leadership().await;
    }

    peer_servers.shutdown().await;
    node.stop().await;
}

async fn stopped(mut stopping: watch::Receiver<bool>) {
    // An error means that the sender is gone, which is also a reason to stop.
    let _ = stopping.wait_for(|stop| *stop).await;
}

/// Logs that the member serves clients, its addresses, and a command to try.
fn log_ready(config: &Config, identity: &Identity, node: &Node) {
    dns::warn_if_empty(config, node);
    let urls: Vec<String> = config.listen.client.iter().map(|url| url.url().to_string()).collect();
    tracing::info!(
        name = config.name, member = %identity.member, cluster = %identity.cluster, urls = urls.join(","),
        data_dir = %config.data_dir.display(), "ready to serve client requests"
    );

    if node.view.auth_enabled() {
        return;
    }

    // With TLS, the command would also need files that only the client knows.
    if let Some(url) = urls.iter().find(|url| url.starts_with("http://")) {
        let url = url.replace("//0.0.0.0:", "//127.0.0.1:");
        tracing::info!("try: tenure lock demo --endpoints {url} -- echo hello");
    }
    if let Some(url) = unprotected_url(config) {
        tracing::warn!(
            "authentication is disabled: anyone who can reach {url} has full access to all data; see `tenure auth enable --help`"
        );
    }
}

/// Returns a URL that other machines can reach without a client certificate.
fn unprotected_url(config: &Config) -> Option<&ListenUrl> {
    let requires_client_cert =
        config.listen.client_tls.as_ref().is_some_and(|tls| tls.trust != Trust::Anyone);
    let is_open = |url: &&ListenUrl| {
        let is_reachable = url.tcp_address().is_some_and(|address| !address.ip().is_loopback());
        is_reachable && !(requires_client_cert && url.url().scheme() == Scheme::Https)
    };
    config.listen.client.iter().find(is_open)
}

/// Waits for a shutdown signal, then transfers leadership if this member is the leader.
async fn stop_requested(
    node: &Node,
    signal: impl Future<Output = std::io::Result<&'static str>>,
) -> Result<(), Error> {
    let name = signal.await.map_err(Error::Signals)?;
    tracing::info!("received {name}: stopping");
    node.members.hand_over_leadership().await;
    Ok(())
}

fn log_early_stop(signal: std::io::Result<&str>) -> Result<(), Error> {
    tracing::info!("received {}: stopping during startup", signal.map_err(Error::Signals)?);
    Ok(())
}

/// Waits until this member can no longer take part in its cluster, and returns the reason.
async fn wait_for_fatal_error(startup: &Startup<'_>, node: &Node) -> Error {
    tokio::select! {
        biased;
        () = node.members.wait_for_incarnation_conflict() => joining::Error::AlreadyBootstrapped(node.peers.local_id()).into(),
        () = node.members.removed() => match node.peers.successor() {
            Some(_) => startup.yield_to_successor(node.peers.local_id()),
            None => Error::Removed(node.peers.local_id()),
        },
        failure = wait_for_failure(node) => Error::Failed(failure),
    }
}

/// Reopens the log files at each SIGHUP, which logrotate sends after it has renamed them.
fn reopen_logs_on_hangup() -> Result<(), Error> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut hangups = signal(SignalKind::hangup()).map_err(Error::Signals)?;

    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            crate::process::logging::reopen_files();
            tracing::info!("received SIGHUP: reopening the log files");
        }
    });
    Ok(())
}

/// Waits for SIGTERM or SIGINT, and returns its name.
async fn signal() -> std::io::Result<&'static str> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    tokio::select! {
        _ = terminate.recv() => Ok("SIGTERM"),
        _ = interrupt.recv() => Ok("SIGINT"),
    }
}

/// Waits until consensus or the store fails, for example because of the disk, and returns the reason.
async fn wait_for_failure(node: &Node) -> String {
    loop {
        if let Some(failure) = node.consensus.failure() {
            return failure;
        }
        // Consensus would notice this only at the next write.
        if let Err(fatal) = node.view.store().health() {
            return fatal.to_string();
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
