//! TLS settings from PEM files, which are read again when they change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tenure_tls::{TrustStore, Verifier};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use super::client::Client;
use super::clock::Moment;
use super::error::Error;
use super::options::Options;
use super::pool::Secure;

/// Minimum time between two reads of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The PEM files for TLS.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// The CA certificates to trust. `None` trusts those of the system.
    pub ca: Option<PathBuf>,
    /// The client's certificate and private key, for mTLS.
    pub identity: Option<(PathBuf, PathBuf)>,
}

#[derive(PartialEq)]
struct Contents {
    ca: Option<String>,
    identity: Option<(String, String)>,
}

impl TlsFiles {
    /// Reads the files once and returns the settings for [`Options::tls`]. Servers are then verified
    /// by tonic's rules, which refuse some certificates that etcd accepts. Prefer
    /// [`Client::with_tls_files`].
    pub fn load(&self) -> Result<ClientTlsConfig, Error> {
        Ok(self.contents()?.config())
    }

    /// Reads the files once and applies them to a tonic endpoint. Servers are verified as by
    /// [`Client::with_tls_files`].
    pub fn apply_to(&self, endpoint: Endpoint) -> Result<Endpoint, Error> {
        self.parse(&self.contents()?)?(endpoint)
    }

    /// Validates the contents of the files, and returns the function that applies them.
    fn parse(&self, contents: &Contents) -> Result<Secure, Error> {
        let verifier = Arc::new(Verifier::new(Arc::new(self.trust_store(contents)?)));

        // Members speak HTTP/2 even if a proxy that terminates TLS does not negotiate it by ALPN.
        let mut config = ClientTlsConfig::new().assume_http2(true);
        if let Some((cert_path, key_path)) = &self.identity
            && let Some((cert, key)) = &contents.identity
        {
            // Check the pair here, so that an error can name the files.
            let chain = tenure_tls::parse_pem_chain(cert.as_bytes())
                .map_err(|reason| unusable_file(cert_path, reason))?;
            tenure_tls::parse_key_pair(chain, key.as_bytes()).map_err(|reason| {
                let files =
                    format!("the certificate {} with the key {}", cert_path.display(), key_path.display());
                Error::Setup(format!("cannot use {files}: {reason}"))
            })?;
            config = config.identity(Identity::from_pem(cert, key));
        }

        Ok(Arc::new(move |endpoint: Endpoint| {
            endpoint.tls_config_with_verifier(config.clone(), verifier.clone()).map_err(|error| {
                let cause = std::error::Error::source(&error).map_or(error.to_string(), ToString::to_string);
                Error::Setup(format!("invalid TLS options: {cause}"))
            })
        }))
    }

    /// Returns the CAs of the CA file, or those of the system if no file is configured.
    fn trust_store(&self, contents: &Contents) -> Result<TrustStore, Error> {
        match self.ca.as_ref().zip(contents.ca.as_ref()) {
            Some((path, pem)) => {
                TrustStore::from_pem(pem.as_bytes()).map_err(|reason| unusable_file(path, reason))
            }
            None => TrustStore::system().ok_or_else(|| {
                Error::Setup("no system CA certificates found; specify the cluster's CA file".into())
            }),
        }
    }

    fn contents(&self) -> Result<Contents, Error> {
        let ca = self.ca.as_ref().map(|path| read_pem(path, "CERTIFICATE")).transpose()?;
        let identity = match &self.identity {
            Some((cert, key)) => Some((read_pem(cert, "CERTIFICATE")?, read_pem(key, "PRIVATE KEY")?)),
            None => None,
        };
        Ok(Contents { ca, identity })
    }

    /// Returns whether all paths are regular files. A pipe, for example, cannot be read again.
    fn are_regular(&self) -> bool {
        let identity = self.identity.iter().flat_map(|(cert, key)| [cert, key]);
        self.ca.iter().chain(identity).all(|path| path.is_file())
    }
}

fn unusable_file(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::Setup(format!("cannot use {}: {reason}", path.display()))
}

impl Contents {
    fn config(&self) -> ClientTlsConfig {
        let config = match &self.ca {
            Some(ca) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)),
            None => ClientTlsConfig::new().with_enabled_roots(),
        };
        match &self.identity {
            Some((cert, key)) => config.identity(Identity::from_pem(cert, key)),
            None => config,
        }
    }
}

impl Client {
    /// Creates a client that reads its TLS settings from `files` instead of [`Options::tls`].
    /// Changed files take effect for new calls within a second. If a file is missing or incomplete,
    /// the client keeps the previous certificates. If a member refuses the new ones, the client keeps
    /// its previous connection to that member until it accepts them.
    pub fn with_tls_files(endpoints: &str, options: Options, files: TlsFiles) -> Result<Client, Error> {
        let mut contents = files.contents()?;
        let options = Options { tls: Some(ClientTlsConfig::new()), ..options };
        let client = Client::with_transport(endpoints, options, Some(files.parse(&contents)?))?;

        let mut read_at = Moment::now();
        *client.pool().reload.lock() = Some(Box::new(move || {
            if Moment::now().since(read_at) < RELOAD_INTERVAL {
                return None;
            }
            read_at = Moment::now();

            // Reload only if the files can be read again, are complete, and have changed.
            if !files.are_regular() {
                return None;
            }
            // Remember the contents even if they are invalid, so that the error is reported once.
            contents = files.contents().ok().filter(|current| *current != contents)?;
            Some(files.parse(&contents))
        }));
        Ok(client)
    }
}

/// Reads a PEM file, and checks that it has a section of type `kind`, such as `CERTIFICATE`. Strips
/// a leading byte-order mark, which would make the parser skip the first section.
fn read_pem(path: &Path, kind: &str) -> Result<String, Error> {
    let file = path.display();
    let bytes = std::fs::read(path).map_err(|error| Error::Setup(format!("cannot read {file}: {error}")))?;

    let text = tenure_tls::separate_sections(&bytes);
    if !text.contains(&format!("{kind}-----")) {
        let text = format!("{file} has no {}; save it as PEM, in UTF-8", kind.to_lowercase());
        return Err(Error::Setup(text));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_accepts_a_bom_and_explains_other_encodings() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read_as = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).unwrap();
            read_pem(file.path(), "CERTIFICATE").map_err(|error| error.to_string())
        };

        const PEM: &str = "-----BEGIN CERTIFICATE-----\r\n";
        assert_eq!(read_as(format!("\u{feff}{PEM}").as_bytes()).as_deref(), Ok(PEM));

        let utf16: Vec<u8> = PEM.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for invalid in [utf16.as_slice(), b""] {
            assert!(read_as(invalid).unwrap_err().ends_with("has no certificate; save it as PEM, in UTF-8"));
        }
    }
}
