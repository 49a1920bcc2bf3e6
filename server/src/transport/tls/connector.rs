//! TLS for calls to other members.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::reload::Reloadable;
use super::{Error, crypto_provider, files, protocol_versions, resolve_key_pair};
use crate::config::{Identity, KeyPair, Tls, Trust};

pub struct Connector {
    config: Reloadable<ClientConfig>,
}

impl Connector {
    /// Loads the TLS configuration for outgoing peer connections. Uses the peer port's server
    /// certificate unless a separate client certificate is configured.
    pub fn new(tls: &Tls, data_dir: &Path, hosts: &[String]) -> Result<Connector, Error> {
        let identity = match &tls.client_key_pair {
            Some(pair) => pair.clone(),
            None => resolve_key_pair(tls, data_dir, hosts)?,
        };
        let watched = files::watched_paths(tls, &identity);
        let settings = tls.clone();
        Ok(Connector { config: Reloadable::new(watched, Box::new(move || config(&settings, &identity)))? })
    }

    /// Performs the TLS handshake with the member at `host`.
    pub async fn connect<S>(&self, host: &str, socket: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        TlsConnector::from(self.config.get()).connect(name, socket).await
    }
}

/// Builds a rustls client configuration that presents the certificate `identity`.
fn config(tls: &Tls, identity: &KeyPair) -> Result<ClientConfig, Error> {
    let provider = crypto_provider(&tls.protocol);
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&protocol_versions(&tls.protocol))
        .map_err(Error::new)?;

    // Self-signed certificates have no CA. Others are verified, by default with the system's CAs.
    let roots = match (&tls.identity, &tls.trust) {
        (Identity::SelfSigned { .. }, _) => None,
        (Identity::Files(_), Trust::Anyone) => files::load_root_store(&Trust::System)?,
        (Identity::Files(_), trust) => files::load_root_store(trust)?,
    };
    let builder = match roots {
        Some(roots) => builder.with_root_certificates(roots),
        None => builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate(provider))),
    };

    let chain = files::read_cert_chain(&identity.certificate)?;
    let key = files::read_private_key(&identity.key)?;
    let mut config =
        builder.with_client_auth_cert(chain, key).map_err(|error| files::key_pair_error(identity, &error))?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Accepts any certificate, because those of `--peer-auto-tls` have no common CA.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
