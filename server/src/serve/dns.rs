//! Opens the sockets of the DNS server, and runs it beside the other servers.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;

use super::addresses::socket_addresses;
use super::listeners::Servers;
use super::{Error, stopped};
use crate::config::Config;
use crate::dns::{Dns, DnsListener};
use crate::metrics::Registry;
use crate::node::Node;

pub async fn open(addresses: &[SocketAddr]) -> Result<Vec<DnsListener>, Error> {
    let mut listeners = Vec::new();
    for address in socket_addresses(addresses) {
        let listener = DnsListener::bind(address).await;
        listeners.push(listener.map_err(|source| Error::Listen { address, flag: "listen-dns", source })?);
    }
    Ok(listeners)
}

/// Starts the DNS server and returns its readiness flag. Set the flag once this member has caught
/// up. Queries fail until then, so that resolvers try another member.
pub fn serve(
    config: &Config,
    node: &Node,
    registry: &Registry,
    listeners: Vec<DnsListener>,
    stopping: &watch::Receiver<bool>,
    servers: &mut Servers,
) -> watch::Sender<bool> {
    let (ready_sender, ready_receiver) = watch::channel(false);
    if !listeners.is_empty() {
        let dns = Arc::new(Dns::new(&config.dns, node, ready_receiver, registry));
        let stopping = stopped(stopping.clone());
        servers.spawn(async move {
            tokio::select! { () = dns.serve(listeners) => (), () = stopping => () }
        });
    }

    ready_sender
}
