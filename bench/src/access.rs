//! TLS and authentication for servers that require them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use http::HeaderValue;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tenure_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use tokio::sync::Mutex;

use crate::failure::Failure;
use crate::grpc::{Connection, decode};

#[derive(Args, Clone, Debug)]
pub(crate) struct TlsFlags {
    /// CA certificate to verify the server with; required for https endpoints
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,

    /// Client certificate
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,

    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

/// TLS settings, credentials and the cached auth token, shared by all connections to a cluster.
#[derive(Debug, Default)]
pub(crate) struct Access {
    pub(crate) tls: Option<Arc<ClientConfig>>,
    user: Option<(String, String)>,
    token: Mutex<Option<HeaderValue>>,
}

impl TlsFlags {
    /// Builds the TLS configuration from the PEM files. Returns `None` without `--cacert`.
    pub(crate) fn read(&self) -> Result<Option<Arc<ClientConfig>>, String> {
        let Some(cacert) = &self.cacert else { return Ok(None) };
        let mut roots = RootCertStore::empty();
        for ca in read_certificates(cacert)? {
            roots.add(ca).map_err(|error| file_error(cacert, &error))?;
        }

        let config =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .map_err(|error| error.to_string())?
                .with_root_certificates(roots);
        let mut config = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => {
                let private_key =
                    PrivateKeyDer::from_pem_file(key).map_err(|error| file_error(key, &error))?;
                let result = config.with_client_auth_cert(read_certificates(cert)?, private_key);
                result.map_err(|error| file_error(cert, &error))?
            }
            _ => config.with_no_client_auth(),
        };

        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Some(Arc::new(config)))
    }
}

impl Access {
    pub(crate) fn new(tls: Option<Arc<ClientConfig>>, user: Option<(String, String)>) -> Self {
        Self { tls, user, token: Mutex::default() }
    }

    /// Returns the token for calls, or `None` without a user. Only the first call logs in.
    pub(crate) async fn token(&self, connection: &Connection) -> Result<Option<HeaderValue>, Failure> {
        let Some((name, password)) = self.user.clone() else { return Ok(None) };

        // The lock is held during the login, so that concurrent connections log in only once.
        let mut token = self.token.lock().await;
        if token.is_none() {
            let request = AuthenticateRequest { name, password };
            let response = connection.method("/etcdserverpb.Auth/Authenticate").call(&request).await?;
            let text = decode::<AuthenticateResponse>(response)?.token;
            let header: HeaderValue =
                text.parse().map_err(|_| Failure::malformed("the auth token is not a valid header value"))?;
            *token = Some(header);
        }
        Ok(token.clone())
    }

    /// Clears the cached auth token, which a restarted etcd would reject.
    pub(crate) async fn forget_token(&self) {
        *self.token.lock().await = None;
    }
}

/// Reads all certificates in a PEM file. Fails if there is none.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    match parsed {
        Ok(parsed) if parsed.is_empty() => Err(file_error(path, &"no certificate found")),
        parsed => parsed.map_err(|error| file_error(path, &error)),
    }
}

fn file_error(path: &Path, reason: &dyn std::fmt::Display) -> String {
    format!("{}: {reason}", path.display())
}
