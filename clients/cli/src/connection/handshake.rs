//! Finds out whether TLS is the reason that members do not respond. A failed call rarely tells: in
//! TLS 1.3 a server refuses a client's certificate only after the client's handshake has ended.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tenure_client::{TlsFiles, endpoint_url};
use tenure_tls::{AnyServer, TrustStore, Verifier};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{AlertDescription, CertificateError, ClientConfig, Error};
use tonic::transport::Uri;

const TIMEOUT: Duration = Duration::from_secs(3);
/// The start of an HTTP/2 connection with an empty SETTINGS frame, to which every server responds.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Connects to each address, and describes the first TLS problem with advice. `files` is `None` if
/// the failed command used no TLS.
pub async fn diagnose(addresses: &str, files: Option<&TlsFiles>) -> Option<String> {
    diagnose_each(addresses, files).await.into_iter().flatten().next()
}

/// Returns the TLS problem of each address, if it has one.
pub async fn diagnose_each(addresses: &str, files: Option<&TlsFiles>) -> Vec<Option<String>> {
    let checks = addresses.split(',').map(|address| async move {
        let problem = tokio::time::timeout(TIMEOUT, find_problem(address, files)).await.ok()??;
        Some(format!("{address}: {problem}"))
    });
    futures::future::join_all(checks).await
}

/// Probes one address with and without TLS. Returns `None` if it finds no TLS problem, which
/// includes an address that cannot be reached.
async fn find_problem(address: &str, files: Option<&TlsFiles>) -> Option<String> {
    let url: Uri = endpoint_url(address, files.is_some()).ok()?.parse().ok()?;
    let host = url.host()?.trim_matches(['[', ']']);
    let port = url.port_u16()?;
    let socket = TcpStream::connect((host, port)).await.ok()?;

    match files {
        None => find_problem_without_tls(socket, host, port).await,
        Some(files) => find_problem_with_tls(socket, host, port, files).await,
    }
}

/// Returns advice if the member requires TLS. `socket` is an unused connection to it.
async fn find_problem_without_tls(socket: TcpStream, host: &str, port: u16) -> Option<String> {
    // One address may serve both schemes, so clear text is tried first.
    if responds(socket).await.is_ok() {
        return None;
    }

    let socket = TcpStream::connect((host, port)).await.ok()?;
    let trust_any = config(Arc::new(AnyServer), &TlsFiles::default())?;
    let speaks_tls = match responds_with_tls(socket, host, trust_any).await {
        Ok(_) => true,
        // Only a TLS server sends an alert, such as for a missing client certificate.
        Err(error) => matches!(tls_error(&error), Some(Error::AlertReceived(_))),
    };
    let advice =
        "the member requires TLS; pass --cacert, and --cert and --key if it requires a client certificate";
    speaks_tls.then(|| advice.to_owned())
}

/// Repeats the command's handshake on the unused connection `socket`. Returns advice if the
/// handshake fails with a TLS error, or if the member serves only clear text.
async fn find_problem_with_tls(socket: TcpStream, host: &str, port: u16, files: &TlsFiles) -> Option<String> {
    let trust = match &files.ca {
        Some(path) => TrustStore::from_pem(&read(path)?).ok()?,
        None => TrustStore::system()?,
    };
    let config = config(Arc::new(Verifier::new(Arc::new(trust))), files)?;

    let Err(error) = responds_with_tls(socket, host, config).await else { return None };
    if let Some(error) = tls_error(&error).filter(|error| !matches!(error, Error::InvalidMessage(_))) {
        return Some(format!("{}{}", tenure_tls::explain(error), advice(error)));
    }

    // The response was not TLS at all, so check whether the member serves clear text.
    let socket = TcpStream::connect((host, port)).await.ok()?;
    let speaks_plain = responds(socket).await.is_ok();
    speaks_plain.then(|| "the member does not use TLS; use http://, without --cacert and --cert".to_owned())
}

/// Returns advice to append to the error's message, including the separator, or an empty string.
fn advice(error: &Error) -> &'static str {
    match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "; pass the cluster's CA certificate with --cacert"
        }
        Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }) => {
            "; use an address from the member's certificate in --endpoints"
        }
        Error::InvalidCertificate(_) => "; replace the member's certificate",
        Error::AlertReceived(AlertDescription::CertificateRequired) => "; pass --cert and --key",
        Error::AlertReceived(_) => "; check --cert and --key",
        _ => "",
    }
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Reads a file again, unless it is a pipe.
fn read(path: &Path) -> Option<Vec<u8>> {
    let text = path.is_file().then(|| std::fs::read(path).ok())??;
    Some(text.trim_prefix(b"\xEF\xBB\xBF").to_vec())
}

/// Builds the TLS configuration of a probe. Returns `None` if the client certificate or key cannot
/// be loaded.
fn config(verifier: Arc<dyn ServerCertVerifier>, files: &TlsFiles) -> Option<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(tenure_tls::crypto_provider()))
        .with_safe_default_protocol_versions()
        .ok()?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match &files.identity {
        Some((certificate, key)) => {
            let chain = tenure_tls::parse_pem_chain(&read(certificate)?).ok()?;
            let pair = tenure_tls::parse_key_pair(chain, &read(key)?).ok()?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair)))
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Some(config)
}

async fn responds_with_tls(socket: TcpStream, host: &str, config: ClientConfig) -> io::Result<()> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    responds(TlsConnector::from(Arc::new(config)).connect(name, socket).await?).await
}

/// Succeeds if the server responds in HTTP/2.
async fn responds(mut stream: impl AsyncReadExt + AsyncWriteExt + Unpin) -> io::Result<()> {
    // If the server has closed the connection, the read returns its reason.
    let _ = stream.write_all(HTTP2_PREFACE).await;

    // An HTTP/2 frame header has 9 bytes. The fourth is the frame type, and SETTINGS is type 4.
    let mut header = [0; 9];
    stream.read_exact(&mut header).await?;
    let is_settings_frame = header[3] == 4;
    if is_settings_frame { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}
