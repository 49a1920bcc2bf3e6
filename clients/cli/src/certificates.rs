//! Client TLS settings: the trusted CAs and the client certificate.

use std::path::PathBuf;

use clap::Args;
use tenure_client::{ClientTlsConfig, TlsFiles};

use crate::failure::Failure;

#[derive(Args)]
pub struct Certificates {
    /// Trusted CA certificates in PEM; addresses without a scheme then use https [default: system
    /// trust store]
    #[arg(long, value_name = "FILE", env = "TENURE_CACERT")]
    cacert: Option<PathBuf>,
    /// Client certificate for mTLS
    #[arg(long, value_name = "FILE", env = "TENURE_CERT", requires = "tls-key")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    // Several subcommands already have an argument with the ID `key`.
    #[arg(id = "tls-key", long = "key", value_name = "FILE", env = "TENURE_KEY", requires = "cert")]
    key: Option<PathBuf>,
}

impl Certificates {
    pub fn new(cacert: Option<PathBuf>, cert: Option<PathBuf>, key: Option<PathBuf>) -> Certificates {
        Certificates { cacert, cert, key }
    }

    /// Returns whether any flag asks for TLS.
    pub fn is_configured(&self) -> bool {
        self.cacert.is_some() || self.cert.is_some()
    }

    /// Reads the files and returns the settings for TLS.
    pub fn load_tls_config(&self) -> Result<ClientTlsConfig, Failure> {
        Ok(self.files().load()?)
    }

    pub fn files(&self) -> TlsFiles {
        TlsFiles { ca: self.cacert.clone(), identity: self.cert.clone().zip(self.key.clone()) }
    }

    /// Returns the environment variables that pass these TLS files on to a child process.
    pub fn environment(&self) -> impl Iterator<Item = (&'static str, String)> {
        let files = [("TENURE_CACERT", &self.cacert), ("TENURE_CERT", &self.cert), ("TENURE_KEY", &self.key)];
        files.into_iter().filter_map(|(name, path)| {
            // The command may run in another directory.
            let path = std::path::absolute(path.as_ref()?).ok()?;
            Some((name, path.to_str()?.to_owned()))
        })
    }
}
