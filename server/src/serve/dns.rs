//! Opens the sockets of the DNS server, and runs it beside the other servers.

use std::sync::Arc;

use tokio::sync::watch;

use super::addresses::socket_addresses;
use super::listeners::Servers;
use super::{Error, stopped};
use crate::config::{Config, Names};
use crate::dns::{Dns, DnsListener, DnsServer};
use crate::metrics::Registry;
use crate::node::Node;
use crate::runtime::clock::Clock;

/// Binds the DNS listeners, and starts a server that fails all queries until [`open`]. Returns `None`
/// if there are no listeners.
pub fn serve(
    config: &Config,
    clock: &Arc<dyn Clock>,
    registry: &Arc<Registry>,
    stopping: &watch::Receiver<bool>,
    servers: &mut Servers,
) -> Result<Option<Arc<DnsServer>>, Error> {
    let mut listeners = Vec::new();
    for address in socket_addresses(&config.dns.listen) {
        let listener = DnsListener::bind(address);
        listeners.push(listener.map_err(|source| Error::Listen { address, flag: "listen-dns", source })?);
    }
    if listeners.is_empty() {
        if config.dns.patroni.is_some() {
            tracing::warn!("--dns-patroni has no effect without --listen-dns");
        }
        return Ok(None);
    }

    let server = Arc::new(DnsServer::default());
    let serving = server.clone().serve(listeners, clock.clone(), registry.clone());
    let stopping = stopped(stopping.clone());
    servers.spawn(async move {
        tokio::select! {
            () = serving => {}
            () = stopping => {}
        }
    });
    Ok(Some(server))
}

/// Lets the server answer from the node's state.
pub fn open(server: Option<Arc<DnsServer>>, config: &Config, node: &Node, registry: &Registry) {
    if let Some(server) = server {
        log_start(config);
        server.open(Dns::new(&config.dns, node, registry));
    }
}

fn log_start(config: &Config) {
    let addresses: Vec<String> = config.dns.listen.iter().map(ToString::to_string).collect();
    tracing::info!(
        addresses = addresses.join(","),
        domain = config.dns.domain.join("."),
        "serving DNS queries"
    );
}

/// Warns if authentication hides all names. The node must be ready, because its start can enable that.
pub fn warn_if_empty(config: &Config, node: &Node) {
    let serves_dns = !config.dns.listen.is_empty();
    if serves_dns && config.dns.names == Names::AllUnlessAuthEnabled && node.view.auth_enabled() {
        tracing::warn!("DNS exposes no names, because authentication is enabled; list them in --dns-names");
    }
}
