//! The expiry of the certificates that this member uses.

use std::sync::Arc;

use crate::metrics::Registry;
use crate::transport::net::PeerTls;
use crate::transport::tls::{Acceptor, Expiry};

pub struct CertificateMetrics {
    pub registry: Arc<Registry>,
    pub clients: Option<Arc<Acceptor>>,
    pub peers: Option<PeerTls>,
}

impl CertificateMetrics {
    /// Sets a series for each kind of certificate that is configured. Reads renewed files first.
    pub fn update(&self) {
        if let Some(clients) = &self.clients {
            let Expiry { certificate, ca } = clients.expiry();
            self.set("client", certificate);
            self.set("client_ca", ca);
        }

        if let Some(peers) = &self.peers {
            // A member may call others with a second certificate.
            let Expiry { certificate, ca } = peers.acceptor.expiry();
            self.set("peer", certificate.min(peers.connector.expiry().certificate));
            self.set("peer_ca", ca);
        }
    }

    fn set(&self, usage: &'static str, expiry: Option<i64>) {
        let Some(expiry) = expiry else { return };
        let descriptor = (
            "tenure_certificate_expiry_timestamp_seconds",
            "Earliest expiry time of the certificates with this usage, in seconds since the Unix epoch.",
        );
        self.registry.gauge(descriptor, &[("usage", usage)]).set(expiry as f64);
    }
}
