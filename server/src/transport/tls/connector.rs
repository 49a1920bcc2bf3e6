//! TLS for calls to other members.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;
use tenure_tls::{AnyServer, Usage};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::material::{Expiry, LiveConfig, Material};
use super::revocable::{Revocable, chain_of};
use super::{Error, crypto_provider, protocol_versions, resolve_key_pair};
use crate::config::{Identity, Protocol, Tls, Trust};

pub struct Connector {
    config: Arc<LiveConfig<ClientConfig>>,
}

impl Connector {
    /// Loads the TLS configuration for outgoing peer connections. Uses the peer port's server
    /// certificate unless a separate client certificate is configured.
    pub fn new(tls: &Tls, data_dir: &Path, hosts: &[String]) -> Result<Connector, Error> {
        let pair = match &tls.client_key_pair {
            Some(pair) => pair.clone(),
            None => resolve_key_pair(tls, data_dir, hosts)?,
        };

        // Self-signed certificates have no CA. Others are verified, by default with the system's CAs.
        let trust = match (&tls.identity, &tls.trust) {
            (Identity::SelfSigned { .. }, _) => &Trust::Anyone,
            (Identity::Files(_), Trust::Anyone) => &Trust::System,
            (Identity::Files(_), trust) => trust,
        };

        let material = Material::load(tls, &pair, trust)?;
        // Members with the same settings verify this certificate only if they check clients.
        let peer_usage = (tls.trust != Trust::Anyone).then_some(Usage::Client);
        let protocol = tls.protocol.clone();
        let build = Box::new(move |material: &Material| config(&protocol, material));
        Ok(Connector { config: Arc::new(LiveConfig::new(material, peer_usage, build)?) })
    }

    /// Returns the expiry of the certificates in use. May read files.
    pub fn expiry(&self) -> Expiry {
        self.config.expiry()
    }

    /// Performs the TLS handshake with the member at `host`.
    pub async fn connect<S>(&self, host: &str, socket: S) -> io::Result<Revocable<TlsStream<S>>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(self.config.get())
            .connect(name, socket)
            .await
            .map_err(tenure_tls::explain_io)?;
        let chain = chain_of(stream.get_ref().1);
        Ok(Revocable::new(stream, chain, Usage::Server, &self.config))
    }
}

fn config(protocol: &Protocol, material: &Material) -> Result<ClientConfig, Error> {
    let verifier: Arc<dyn ServerCertVerifier> = match material.verifier() {
        Some(verifier) => Arc::new(verifier),
        None => Arc::new(AnyServer),
    };

    let mut config = ClientConfig::builder_with_provider(crypto_provider(protocol))
        .with_protocol_versions(&protocol_versions(protocol))
        .map_err(Error::new)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(material.resolver());
    // A resumed session would skip the verification of the other member's certificate.
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}
