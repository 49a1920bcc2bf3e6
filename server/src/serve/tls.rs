//! Reads the certificates of both ports before any listener opens, so that a file that cannot be
//! used prevents the start.

use std::collections::BTreeSet;
use std::sync::Arc;

use tenure_data::urls::Url;

use super::Error;
use crate::config::{Config, ListenUrl, Report};
use crate::metrics::Registry;
use crate::problems::CertificateMetrics;
use crate::transport::net::PeerTls;
use crate::transport::tls::{self, Acceptor, Connector};

/// TLS of both ports.
pub struct TlsContexts {
    pub clients: Option<Arc<Acceptor>>,
    pub peers: Option<PeerTls>,
}

impl TlsContexts {
    pub fn load(config: &Config) -> Result<TlsContexts, Error> {
        let data_dir = &config.data_dir;
        let clients = config.listen.client_tls.as_ref().map(|tls| {
            let hosts = hosts(&config.advertise_client_urls, &config.listen.client);
            Acceptor::new(tls, data_dir, &hosts).map(Arc::new)
        });

        let peers = config.listen.peer_tls.as_ref().map(|tls| {
            let hosts = hosts(config.initial_advertise_peer_urls(), &config.listen.peer);
            let acceptor = Arc::new(Acceptor::new(tls, data_dir, &hosts)?);
            Ok::<_, Error>(PeerTls { acceptor, connector: Arc::new(Connector::new(tls, data_dir, &hosts)?) })
        });

        Ok(TlsContexts { clients: clients.transpose()?, peers: peers.transpose()? })
    }

    pub fn metrics(&self, registry: &Arc<Registry>) -> CertificateMetrics {
        CertificateMetrics {
            registry: registry.clone(),
            clients: self.clients.clone(),
            peers: self.peers.clone(),
        }
    }
}

/// Adds the errors and warnings about the TLS files to the report of `tenured config check`.
pub fn check_tls_files(report: &mut Report) {
    let Some(config) = report.config.clone() else { return };

    for settings in [&config.listen.client_tls, &config.listen.peer_tls].into_iter().flatten() {
        match tls::inspect(settings) {
            Ok(warnings) => report.diagnostics.extend(warnings.iter().map(|text| format!("warning: {text}"))),
            Err(errors) => errors.iter().for_each(|error| report.add_error(error)),
        }
    }
}

/// Returns the distinct host names to include in a self-signed certificate.
fn hosts(advertised: &[Url], listening: &[ListenUrl]) -> Vec<String> {
    let urls = advertised.iter().chain(listening.iter().map(ListenUrl::url));
    // The URL of a Unix socket has port 0 and no host name.
    let hosts: BTreeSet<&str> = urls.filter(|url| url.port() != 0).map(Url::host).collect();
    hosts.into_iter().map(str::to_owned).collect()
}
