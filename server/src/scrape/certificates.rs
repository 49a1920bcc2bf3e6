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
    /// Returns the usage and the expiry, in Unix seconds, of each kind of certificate that is
    /// configured. Reads renewed files first.
    fn expiries(&self) -> impl Iterator<Item = (&'static str, i64)> {
        let mut expiries = Vec::new();
        if let Some(clients) = &self.clients {
            let Expiry { certificate, ca } = clients.expiry();
            expiries.extend([("client", certificate), ("client_ca", ca)]);
        }

        if let Some(peers) = &self.peers {
            // A member may call others with a second certificate.
            let Expiry { certificate, ca } = peers.acceptor.expiry();
            expiries
                .extend([("peer", certificate.min(peers.connector.expiry().certificate)), ("peer_ca", ca)]);
        }
        expiries.into_iter().filter_map(|(usage, expiry)| Some((usage, expiry?)))
    }

    /// Returns the earliest expiry among the recent callers' certificates, with its user.
    pub fn earliest_caller(&self, now_ms: u64) -> Option<(i64, String)> {
        self.clients.as_ref()?.recent_callers.earliest(now_ms)
    }

    pub fn update(&self) {
        let descriptor = (
            "tenure_certificate_expiry_timestamp_seconds",
            "Earliest expiry time of the certificates with this usage, in seconds since the Unix epoch.",
        );
        for (usage, expiry) in self.expiries() {
            self.registry.gauge(descriptor, &[("usage", usage)]).set(expiry as f64);
        }
    }
}
