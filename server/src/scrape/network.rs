//! Metrics of network traffic: with each other member, and with all clients together.

use std::sync::Arc;

use tenure_data::ids::MemberId;

use crate::metrics::{Counter, Gauge, Meters, Registry};
use crate::node::{Node, View};
use crate::peers::Peers;
use crate::transport::traffic::Traffic;

pub struct NetworkMetrics {
    view: Arc<View>,
    peers: Peers,
    local_id: String,
    meters: Arc<Meters>,
    registry: Arc<Registry>,
    clients: Arc<Traffic>,
    received: Counter,
    sent: Counter,
    connections: Gauge,
    refused: Counter,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Membership {
    Current,
    Removed,
}

impl NetworkMetrics {
    pub fn new(
        node: &Node,
        local_id: MemberId,
        registry: Arc<Registry>,
        clients: Arc<Traffic>,
    ) -> NetworkMetrics {
        let counter = |name, help| registry.counter((name, help), &[]);
        NetworkMetrics {
            view: node.view.clone(),
            peers: node.peers.clone(),
            local_id: local_id.to_string(),
            meters: node.meters.clone(),
            received: counter(
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes received on client connections, including protocol overhead.",
            ),
            sent: counter(
                "etcd_network_client_grpc_sent_bytes_total",
                "Bytes sent on client connections, including protocol overhead.",
            ),
            connections: registry.gauge(("tenure_client_connections", "Open client connections."), &[]),
            refused: counter(
                "tenure_client_connections_refused_total",
                "Client connections refused because the remaining file descriptors are reserved for storage and peers.",
            ),
            registry,
            clients,
        }
    }

    /// Sets the traffic metrics of clients, of current members and of removed members.
    pub fn update(&self) {
        self.received.absolute(self.clients.received());
        self.sent.absolute(self.clients.sent());
        self.connections.set(self.clients.open() as f64);
        self.refused.absolute(self.clients.refused());

        let members: Vec<u64> = {
            let machine = self.view.machine();
            machine.members().iter().map(|member| member.id).collect()
        };
        let peers = members.iter().copied().filter(|member| MemberId(*member).to_string() != self.local_id);
        for member in peers {
            // Register the peer's heartbeat metrics, so that followers export them too.
            self.meters.peers.for_member(member);
            self.update_peer(member, &self.peers.traffic_with(member), Membership::Current);
        }

        // Every peer that was ever reported has counters, and so is reported as removed.
        for (member, traffic) in self.peers.traffic().iter().filter(|(member, _)| !members.contains(member)) {
            self.update_peer(*member, traffic, Membership::Removed);
        }
    }

    /// Updates the metrics of one peer, which may have left the cluster.
    fn update_peer(&self, member: u64, traffic: &Traffic, membership: Membership) {
        let name = MemberId(member).to_string();
        let to = [("To", name.as_str())];
        let from = [("From", name.as_str())];
        let local = ("Local", self.local_id.as_str());
        let remote = ("Remote", name.as_str());
        let counter = |name, help, labels| self.registry.counter((name, help), labels);
        let gauge = |name, help| self.registry.gauge((name, help), &[local, remote]);

        counter("etcd_network_peer_sent_bytes_total", "Bytes sent to the peer.", &to)
            .absolute(traffic.sent());
        counter("etcd_network_peer_received_bytes_total", "Bytes received from the peer.", &from)
            .absolute(traffic.received());
        gauge("etcd_network_known_peers", "Whether the peer is a member of the cluster.")
            .set(f64::from(membership == Membership::Current));
        gauge("etcd_network_active_peers", "Whether the peer is connected.")
            .set(f64::from(traffic.open() > 0));
    }
}
