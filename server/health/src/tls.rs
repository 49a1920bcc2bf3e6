//! Opens the TLS connection of an HTTPS check.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tenure_proto::tenure::v1::health_check::Tls;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::BoxError;

/// The CAs that the system trusts, read at the first check that needs them.
static SYSTEM_ROOTS: OnceCell<Arc<RootCertStore>> = OnceCell::const_new();

/// Returns the certificates in PEM text, and ignores everything else. Fails if there is none.
pub fn parse_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if certificates.is_empty() => Err("found no CA certificate in PEM format".into()),
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(format!("invalid CA certificate: {error}")),
    }
}

/// Performs the handshake, and verifies that the server's certificate is for `name`. Trusts the
/// certificates that the check lists, or else the system's CAs. With `skip_verify`, accepts any
/// certificate.
pub(crate) async fn connect(
    stream: TcpStream,
    name: &str,
    tls: &Tls,
) -> Result<TlsStream<TcpStream>, BoxError> {
    let provider = Arc::new(ring::default_provider());
    let listed = if tls.ca_pem.is_empty() { Vec::new() } else { parse_certificates(&tls.ca_pem)? };
    let roots = if tls.skip_verify {
        None
    } else if listed.is_empty() {
        Some(system_roots().await?)
    } else {
        Some(to_store(listed.clone()))
    };

    let verifier = Verifier { roots, listed, algorithms: provider.signature_verification_algorithms };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    let name = ServerName::try_from(name.to_owned())?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    Ok(stream.map_err(|error| format!("TLS handshake failed: {error}"))?)
}

async fn system_roots() -> Result<Arc<RootCertStore>, BoxError> {
    let load = || tokio::task::spawn_blocking(|| to_store(rustls_native_certs::load_native_certs().certs));
    Ok(SYSTEM_ROOTS.get_or_try_init(load).await?.clone())
}

fn to_store(certificates: Vec<CertificateDer<'static>>) -> Arc<RootCertStore> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(certificates);
    Arc::new(store)
}

#[derive(Debug)]
struct Verifier {
    /// Trusted CAs; `None` accepts any certificate.
    roots: Option<Arc<RootCertStore>>,
    /// The check's own certificates. A server may present one of them itself: self-signed
    /// certificates are usually marked as CAs, which path validation rejects for a server.
    listed: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // There are no roots if the check sets `skip_verify`.
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };

        let parsed = ParsedCertificate::try_from(end_entity)?;
        // A certificate that the check lists itself needs no chain to a CA.
        let is_listed = self.listed.iter().any(|listed| listed.as_ref() == end_entity.as_ref());
        if !is_listed {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
