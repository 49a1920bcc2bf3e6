//! Checks the health of an application at its address. The members use this for remote instances,
//! and `tenure register` for the instances that it keeps registered.

mod http;
mod syntax;
mod tls;

use std::error::Error;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tenure_grpc::dial::{Lookup, OnFailure, Resolver};
use tenure_grpc::health::health_client::HealthClient;
use tenure_grpc::root_cause;
use tenure_nss::lookups;
use tenure_proto::health::HealthCheckRequest;
use tenure_proto::health::health_check_response::ServingStatus;
use tenure_proto::tenure::v1::health_check::Question;
use tenure_proto::tenure::v1::{Health, HealthCheck};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

pub use syntax::{format_probe, parse, validate_path};

/// Maximum number of bytes read from an HTTP or gRPC response.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of [`Verdict::detail`].
const DETAIL_CHARS_MAX: usize = 200;

type BoxError = Box<dyn Error + Send + Sync>;

/// The result of one check, with the reason unless it passed.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    pub health: Health,
    /// Every reader of the service sees this, so it must not quote the instance.
    pub reason: String,
    /// The start of the instance's response, which may contain secrets. Only for the instance's own log.
    pub detail: String,
}

impl Verdict {
    pub const PASSING: Verdict =
        Verdict { health: Health::Passing, reason: String::new(), detail: String::new() };

    pub fn critical(reason: impl fmt::Display) -> Verdict {
        Verdict { health: Health::Critical, reason: reason.to_string(), detail: String::new() }
    }

    /// Adds the start of a response as one line, unless it is binary.
    fn with_detail(self, response: &[u8]) -> Verdict {
        let text = String::from_utf8_lossy(if response.contains(&0) { b"" } else { response });
        let words = text.split(|character: char| character.is_whitespace() || character.is_control());
        let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
        Verdict { detail: line.chars().take(DETAIL_CHARS_MAX).collect(), ..self }
    }

    pub fn timed_out(timeout: Duration) -> Verdict {
        Verdict::critical(format!("no response within {} ms", timeout.as_millis()))
    }
}

/// The server that a check connects to.
struct Target<'a> {
    /// Host name for the request and the certificate.
    name: &'a str,
    port: u16,
    addresses: Vec<SocketAddr>,
}

/// Runs a validated health check against `host`, at the first address that `allows` permits and
/// that accepts a connection. `port` applies unless the check has its own.
pub async fn probe(
    check: &HealthCheck,
    host: &str,
    port: u16,
    timeout: Duration,
    allows: impl Fn(IpAddr) -> bool,
) -> Verdict {
    // Set before the probe ends, so that a slow body cannot turn a good status into a timeout.
    let mut verdict = None;
    let attempt = async {
        let target = resolve(check, strip_brackets(host), port, allows).await?;
        match &check.question {
            Some(Question::Http(path)) => {
                http::probe(check, path, &target, |found| verdict = Some(found)).await?
            }
            Some(Question::Grpc(service)) => verdict = Some(probe_grpc(&target, service).await?),
            Some(Question::Tcp(_)) | None => {
                TcpStream::connect(&target.addresses[..]).await?;
                verdict = Some(Verdict::PASSING);
            }
        }
        Ok::<(), BoxError>(())
    };

    let result = tokio::time::timeout(timeout, attempt).await;
    match result {
        Ok(Err(error)) => {
            Verdict::critical(root_cause(&*error).split(" (os error").next().unwrap_or_default())
        }
        // A timeout counts only if there is no verdict yet.
        Ok(Ok(())) | Err(_) => verdict.unwrap_or_else(|| Verdict::timed_out(timeout)),
    }
}

/// Resolves `host`, and keeps the addresses that `allows` permits. Fails if none is left. `port`
/// applies if the check's port is 0, which means unset.
async fn resolve<'a>(
    check: &'a HealthCheck,
    host: &'a str,
    port: u16,
    allows: impl Fn(IpAddr) -> bool,
) -> Result<Target<'a>, BoxError> {
    let port = u16::try_from(check.port).ok().filter(|port| *port != 0).unwrap_or(port);
    let mut addresses = look_up(host, port).await?;
    let first = addresses.first().ok_or("the host has no IP address")?.ip();

    addresses.retain(|address| allows(address.ip()));
    if addresses.is_empty() {
        return Err(format!("health checks of {first} are not allowed; see --check-networks").into());
    }

    let name = if check.server_name.is_empty() { host } else { &check.server_name };
    Ok(Target { name, port, addresses })
}

/// Returns the addresses of `host`. A slow name server must not fail the checks of all instances, so the
/// last result serves until its answer arrives.
async fn look_up(host: &str, port: u16) -> std::io::Result<Vec<SocketAddr>> {
    static HOSTS: Resolver<(String, u16), SocketAddr> = Resolver::new(OnFailure::Forget);
    if let Ok(address) = host.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    let name = host.to_owned();
    let lookup =
        move || -> Lookup<SocketAddr> { Box::pin(async move { lookups::resolve(&name, port).await }) };
    HOSTS.resolve((host.to_owned(), port), lookup).await
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub fn format_authority(host: &str, port: impl fmt::Display) -> String {
    let host = strip_brackets(host);
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Removes the brackets around an IPv6 address.
pub fn strip_brackets(host: &str) -> &str {
    host.strip_circumfix('[', ']').unwrap_or(host)
}

/// Calls the gRPC health service at the first address that accepts a connection.
async fn probe_grpc(target: &Target<'_>, service: &str) -> Result<Verdict, BoxError> {
    let mut last_error: BoxError = "the host has no IP address".into();
    for address in &target.addresses {
        let origin = format!("http://{}", format_authority(target.name, target.port)).parse()?;
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.origin(origin);
        let channel = match endpoint.connect().await {
            Ok(channel) => channel,
            Err(error) => {
                last_error = error.into();
                continue;
            }
        };

        let mut client = HealthClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let request = HealthCheckRequest { service: service.to_owned() };
        let response = match client.check(request).await {
            Ok(response) => response.into_inner(),
            // An error without a source is the instance's own, and so is its message.
            Err(status) if status.source().is_none() => {
                let verdict = Verdict::critical(format!("gRPC health: {:?}", status.code()));
                return Ok(verdict.with_detail(status.message().as_bytes()));
            }
            Err(status) => return Err(status.into()),
        };
        return Ok(match response.status() {
            ServingStatus::Serving => Verdict::PASSING,
            status => Verdict::critical(format!("gRPC health: {}", status.as_str_name())),
        });
    }

    Err(last_error)
}

#[cfg(test)]
mod tests;
