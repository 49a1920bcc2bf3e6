//! Client TLS settings: the trusted CAs and the client certificate.

use std::path::PathBuf;

use clap::Args;
use tenure_client::{Client, Options, TlsFiles};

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

    /// Returns a client that uses TLS if the flags or the addresses ask for it, and that follows
    /// renewals of the files.
    pub fn client(&self, addresses: &str, options: Options) -> Result<Client, Failure> {
        Ok(match self.files_for(addresses)? {
            Some(files) => Client::with_tls_files(addresses, options, files)?,
            None => Client::with_options(addresses, options)?,
        })
    }

    /// Returns the files if the flags or the addresses require TLS. Fails if they contradict each
    /// other.
    pub fn files_for(&self, addresses: &str) -> Result<Option<TlsFiles>, Failure> {
        if self.is_configured() && addresses.to_ascii_lowercase().contains("http://") {
            let advice = "use https://, or remove --cacert and --cert";
            return Err(Failure::failed(format!(
                "{addresses}: http:// is clear text, but TLS is configured; {advice}"
            )));
        }

        let uses_tls = self.is_configured() || addresses.contains("https://");
        Ok(uses_tls.then(|| self.files()))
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
