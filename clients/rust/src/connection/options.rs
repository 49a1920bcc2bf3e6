//! Client options: timeouts, connection checks and TLS.

use std::time::Duration;

use tonic::transport::Endpoint;

use super::error::Error;

/// Timeouts, connection checks and TLS of a client. The defaults suit clusters within one
/// continent.
#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum time for a call, including all its attempts.
    pub request_timeout: Duration,
    /// Maximum time for a call while no member has ever accepted a connection from this client.
    pub first_contact_timeout: Duration,
    /// Maximum time for one attempt of a call that may be repeated. After that the next member is
    /// asked, and later attempts get twice this time.
    pub attempt_timeout: Duration,
    pub connect_timeout: Duration,
    /// Time without traffic after which a connection is checked with a ping. Together with
    /// `ping_timeout` this is how long a watch may not notice that its connection has died
    /// silently. etcd closes connections that ping more often than every 5 s.
    pub ping_interval: Duration,
    pub ping_timeout: Duration,
    /// The certificates to trust and the client's own identity. `None` disables TLS.
    #[cfg(feature = "tls")]
    pub tls: Option<tonic::transport::ClientTlsConfig>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            request_timeout: Duration::from_secs(10),
            first_contact_timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(3),
            connect_timeout: Duration::from_secs(2),
            ping_interval: Duration::from_secs(6),
            ping_timeout: Duration::from_secs(3),
            #[cfg(feature = "tls")]
            tls: None,
        }
    }
}

#[cfg(feature = "tls")]
impl Options {
    pub(crate) fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    pub(crate) fn apply_tls(&self, endpoint: Endpoint) -> Result<Endpoint, Error> {
        let Some(tls) = &self.tls else { return Ok(endpoint) };
        // Members speak HTTP/2 even if a proxy that terminates TLS does not negotiate it by ALPN.
        let secured = endpoint.tls_config(tls.clone().assume_http2(true));
        secured.map_err(|error| Error::Setup(format!("invalid TLS options: {error}")))
    }
}

#[cfg(not(feature = "tls"))]
impl Options {
    pub(crate) fn is_tls(&self) -> bool {
        false
    }

    pub(crate) fn apply_tls(&self, endpoint: Endpoint) -> Result<Endpoint, Error> {
        Ok(endpoint)
    }
}
