//! Opens the sockets of the DNS server, and runs it beside the other servers.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;

use super::addresses::socket_addresses;
use super::listeners::Servers;
use super::{Error, stopped};
use crate::config::{Config, Names};
use crate::dns::{Dns, DnsListener};
use crate::metrics::Registry;
use crate::node::Node;

pub fn open(addresses: &[SocketAddr]) -> Result<Vec<DnsListener>, Error> {
    let mut listeners = Vec::new();
    for address in socket_addresses(addresses) {
        let listener = DnsListener::bind(address);
        listeners.push(listener.map_err(|source| Error::Listen { address, flag: "listen-dns", source })?);
    }
    Ok(listeners)
}

/// Starts the DNS server and returns its readiness flag. Set the flag once this member has caught
/// up. Starts nothing if there are no listeners.
pub fn serve(
    config: &Config,
    node: &Node,
    registry: &Registry,
    listeners: Vec<DnsListener>,
    stopping: &watch::Receiver<bool>,
    servers: &mut Servers,
) -> watch::Sender<bool> {
    let (ready_sender, ready_receiver) = watch::channel(false);
    if listeners.is_empty() {
        if config.dns.patroni.is_some() {
            tracing::warn!("--dns-patroni has no effect without --listen-dns");
        }
        return ready_sender;
    }

    log_start(config, node);
    let dns = Arc::new(Dns::new(&config.dns, node, ready_receiver, registry));
    let stopping = stopped(stopping.clone());
    servers.spawn(async move {
        tokio::select! {
            () = dns.serve(listeners) => {}
            () = stopping => {}
        }
    });
    ready_sender
}

fn log_start(config: &Config, node: &Node) {
    let addresses: Vec<String> = config.dns.listen.iter().map(ToString::to_string).collect();
    tracing::info!(
        addresses = addresses.join(","),
        domain = config.dns.domain.join("."),
        "serving DNS queries"
    );

    if config.dns.names == Names::AllUnlessAuthEnabled && node.view.auth_enabled() {
        tracing::warn!("DNS exposes no names, because authentication is enabled; list them in --dns-names");
    }
}
