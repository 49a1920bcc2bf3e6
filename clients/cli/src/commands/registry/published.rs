//! Tries the addresses that an instance publishes, which its health check may not use.
//!
//! A closed port alone proves nothing, because the service may use UDP, or a port mapping.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tenure_health::{format_authority, strip_brackets};
use tenure_proto::tenure::v1::Endpoint;
use tokio::net::TcpStream;

/// Time that a health check gets beyond its own timeout. It covers two connections within this machine.
pub const CHECK_MARGIN: Duration = Duration::from_secs(1);
const OWN_ADDRESS_TIMEOUT: Duration = Duration::from_millis(400);
const _: () = assert!(2 * OWN_ADDRESS_TIMEOUT.as_millis() < CHECK_MARGIN.as_millis());

pub struct Published {
    endpoints: Vec<Endpoint>,
    /// The host of the health check.
    checked: String,
    /// Whether the check connects to that host, which a script may not do.
    is_probed: bool,
    was_open: AtomicBool,
}

impl Published {
    pub fn new(endpoints: Vec<Endpoint>, checked: &str, is_probed: bool) -> Published {
        let checked = strip_brackets(checked).to_owned();
        Published { endpoints, checked, is_probed, was_open: AtomicBool::new(false) }
    }

    /// Returns whether the first address has ever accepted a connection.
    pub fn was_open(&self) -> bool {
        self.was_open.load(Ordering::Relaxed)
    }

    /// Returns the reason if the first address belongs to this machine, and certainly serves no client.
    pub async fn find_refusal(&self) -> Option<String> {
        let endpoint = self.endpoints.first().filter(|endpoint| is_own(&endpoint.host))?;
        if self.is_probed && endpoint.host == self.checked {
            return None;
        }

        let Err(error) = connect(&endpoint.host, endpoint.port, OWN_ADDRESS_TIMEOUT).await else {
            self.was_open.store(true, Ordering::Relaxed);
            return None;
        };
        if error.kind() != io::ErrorKind::ConnectionRefused {
            return None;
        }

        let address = format_authority(&endpoint.host, endpoint.port);
        self.describe_mismatch(endpoint, &error, OWN_ADDRESS_TIMEOUT).await.or_else(|| {
            self.was_open().then(|| format!("the published address {address} no longer accepts connections"))
        })
    }

    /// Describes each port that is open on the check's host, but not on the published one.
    pub async fn list_closed(&self, timeout: Duration) -> Vec<String> {
        let mut closed = Vec::new();
        for endpoint in self.endpoints.iter().filter(|endpoint| endpoint.host != self.checked) {
            if let Err(error) = connect(&endpoint.host, endpoint.port, timeout).await {
                closed.extend(self.describe_mismatch(endpoint, &error, timeout).await);
            }
        }
        closed
    }

    /// Describes the `error` of an endpoint, if its port is open on the check's host.
    async fn describe_mismatch(
        &self,
        endpoint: &Endpoint,
        error: &io::Error,
        timeout: Duration,
    ) -> Option<String> {
        if endpoint.host == self.checked {
            return None;
        }

        connect(&self.checked, endpoint.port, timeout).await.ok()?;
        Some(format!(
            "the check passes on {}, but the published address {} accepts no connection: {error}; make the \
             service listen there, or set --host, or --value for a leader",
            self.checked,
            format_authority(&endpoint.host, endpoint.port)
        ))
    }
}

/// Returns whether `host` is an IP address of this machine, by binding a socket to it.
fn is_own(host: &str) -> bool {
    strip_brackets(host).parse::<IpAddr>().is_ok_and(|ip| UdpSocket::bind((ip, 0)).is_ok())
}

async fn connect(host: &str, port: u32, timeout: Duration) -> io::Result<TcpStream> {
    tokio::time::timeout(timeout, TcpStream::connect(format_authority(host, port))).await?
}
