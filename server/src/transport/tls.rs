//! TLS, by rustls, on connections of clients and of members. The crate `tenure-tls` verifies
//! certificates.
//!
//! | file          | what it does                                                                  |
//! |---------------|-------------------------------------------------------------------------------|
//! | `files`       | reads certificates, keys and revocation lists                                 |
//! | `reload`      | makes a value from files, and makes it again when they change                 |
//! | `material`    | the key pair, CAs and CRL of a port, and the configuration built from them    |
//! | `callers`     | compares a member's address with its certificate                              |
//! | `acceptor`    | TLS for accepted connections: the settings, and the limit of handshakes       |
//! | `recent_callers` | the certificates of recent clients, for their expiry                       |
//! | `socket`      | an accepted connection, which begins with a handshake                         |
//! | `revocable`   | ends a connection once its certificate is revoked                             |
//! | `connector`   | TLS for calls to other members                                                |
//! | `self_signed` | creates the certificates of `--auto-tls`                                      |

mod acceptor;
mod callers;
mod connector;
mod files;
mod material;
mod recent_callers;
mod reload;
mod revocable;
mod self_signed;
mod socket;

use std::path::Path;
use std::sync::Arc;

use rustls::SupportedProtocolVersion;
use rustls::crypto::CryptoProvider;

use crate::config::{Identity, KeyPair, Protocol, Tls};

pub use acceptor::{Acceptor, Schemes};
pub use connector::Connector;
pub use material::{Expiry, inspect};
pub use socket::TlsSocket;

/// Reason why TLS cannot be set up: one line that names the flag or the file.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    fn new(reason: impl std::fmt::Display) -> Error {
        Error(reason.to_string())
    }
}

/// Returns the paths of the certificate and the key. With auto-TLS, creates a self-signed pair
/// under `data_dir` if necessary.
fn resolve_key_pair(tls: &Tls, data_dir: &Path, hosts: &[String]) -> Result<KeyPair, Error> {
    match &tls.identity {
        Identity::Files(pair) => Ok(pair.clone()),
        Identity::SelfSigned { years } => {
            // The flag prefix is empty for the client port, and `peer-` for the peer port.
            let port = if tls.prefix.is_empty() { "client" } else { "peer" };
            self_signed::load_or_create(&data_dir.join("fixtures").join(port), hosts, *years)
        }
    }
}

/// Returns the crypto provider with the allowed cipher suites.
fn crypto_provider(protocol: &Protocol) -> Arc<CryptoProvider> {
    let mut provider = tenure_tls::crypto_provider();
    let allowed = &protocol.cipher_suites;
    provider.cipher_suites.retain(|suite| {
        let is_allowed = || suite.suite().as_str().is_some_and(|name| allowed.contains(&name));
        // As in etcd, the list does not restrict the suites of TLS 1.3.
        suite.tls13().is_some() || allowed.is_empty() || is_allowed()
    });
    Arc::new(provider)
}

fn protocol_versions(protocol: &Protocol) -> Vec<&'static SupportedProtocolVersion> {
    let versions = [(protocol.tls13, &rustls::version::TLS13), (protocol.tls12, &rustls::version::TLS12)];
    versions.into_iter().filter_map(|(allowed, version)| allowed.then_some(version)).collect()
}

#[cfg(test)]
mod tests;
