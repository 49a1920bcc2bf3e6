//! Opens the TLS connection of an HTTPS check.

use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tenure_proto::tenure::v1::health_check::Tls;
use tenure_tls::{
    AnyServer, Certificate, TrustStore, Verifier, crypto_provider, explain, explain_io, parse_pem_chain,
};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::BoxError;

/// The CAs that the system trusts, read at the first check that needs them.
static SYSTEM_ROOTS: OnceCell<Arc<TrustStore>> = OnceCell::const_new();

/// Performs the handshake, and verifies that the server's certificate is for `name`. Trusts the
/// certificates that the check lists, or else the system's CAs. With `skip_verify`, accepts any
/// certificate.
pub(crate) async fn connect(
    stream: TcpStream,
    name: &str,
    tls: &Tls,
) -> Result<TlsStream<TcpStream>, BoxError> {
    let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer))
        .with_no_client_auth();
    let name = ServerName::try_from(name.to_owned())?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name.clone(), stream).await;
    let stream = stream.map_err(|error| {
        let is_clear_text = matches!(
            error.get_ref().and_then(|cause| cause.downcast_ref()),
            Some(rustls::Error::InvalidMessage(_))
        );
        let advice = if is_clear_text { "; the port may serve plain HTTP" } else { "" };
        format!("TLS handshake failed: {}{advice}", explain_io(error))
    })?;

    // The handshake has proved that the server has the certificate's key. No request is sent yet.
    if !tls.skip_verify {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        verify(chain, &name, &tls.ca_pem).await.map_err(|error| format!("TLS handshake failed: {error}"))?;
    }
    Ok(stream)
}

/// Verifies a server's chain. A certificate that is itself in `ca_pem` needs only the right name.
async fn verify(chain: &[CertificateDer<'_>], name: &ServerName<'_>, ca_pem: &str) -> Result<(), BoxError> {
    let (leaf, intermediates) = chain.split_first().ok_or("the server sent no certificate")?;
    let trust = if ca_pem.is_empty() {
        system_roots().await?
    } else {
        let listed = parse_pem_chain(ca_pem.as_bytes())?;
        if listed.contains(leaf) && Certificate::parse(leaf)?.is_valid_for(name) {
            return Ok(());
        }
        Arc::new(TrustStore::from_certificates(listed))
    };

    let verified = Verifier::new(trust).verify_server_cert(leaf, intermediates, name, &[], UnixTime::now());
    verified.map(drop).map_err(|error| explain(&error).into())
}

async fn system_roots() -> Result<Arc<TrustStore>, BoxError> {
    let load = || tokio::task::spawn_blocking(|| Arc::new(TrustStore::system().unwrap_or_default()));
    Ok(SYSTEM_ROOTS.get_or_try_init(load).await?.clone())
}
