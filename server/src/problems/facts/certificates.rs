//! The expiry of the certificates that this member uses.

use std::sync::Arc;

use tenure_problems::USER_CHARS_MAX;
use tenure_proto::internal::certificate_expiry::Owner;
use tenure_proto::internal::{CertificateExpiry, MemberFacts};

use crate::metrics::Registry;
use crate::transport::net::PeerTls;
use crate::transport::tls::{Acceptor, Expiry};

pub struct CertificateMetrics {
    pub registry: Arc<Registry>,
    pub clients: Option<Arc<Acceptor>>,
    pub peers: Option<PeerTls>,
}

impl CertificateMetrics {
    /// Returns the port and the expiries of its certificates. Reads renewed files first.
    fn expiries(&self) -> impl Iterator<Item = (&'static str, Expiry)> {
        let peers = self.peers.as_ref().map(|peers| {
            // Take the earlier expiry, because a member may call others with a second certificate.
            let Expiry { certificate, ca } = peers.acceptor.expiry();
            ("peer", Expiry { certificate: certificate.min(peers.connector.expiry().certificate), ca })
        });
        self.clients.iter().map(|clients| ("client", clients.expiry())).chain(peers)
    }

    pub fn update(&self, facts: &mut MemberFacts, now_ms: u64) {
        let descriptor = (
            "tenure_certificate_expiry_timestamp_seconds",
            "Earliest expiry time of the certificates with this usage, in seconds since the Unix epoch.",
        );
        for (port, Expiry { certificate, ca }) in self.expiries() {
            let own = (port.to_owned(), Owner::Member(port.to_owned()), certificate);
            for (usage, owner, expiry_s) in [own, (format!("{port}_ca"), Owner::Ca(port.to_owned()), ca)] {
                let Some(expiry_s) = expiry_s else { continue };
                self.registry.gauge(descriptor, &[("usage", &usage)]).set(expiry_s as f64);
                facts.certificates.push(CertificateExpiry { expiry_s, owner: Some(owner) });
            }
        }

        // Keep a client's certificate out of the metrics, whose page would show its user without a login.
        if let Some((expiry_s, user)) =
            self.clients.as_ref().and_then(|clients| clients.recent_callers.earliest(now_ms))
        {
            let owner = Owner::Caller(user.chars().take(USER_CHARS_MAX).collect());
            facts.certificates.push(CertificateExpiry { expiry_s, owner: Some(owner) });
        }
    }
}
