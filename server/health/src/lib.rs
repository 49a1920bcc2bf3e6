//! Checks the health of an application at its address. The members use this for remote instances,
//! and `tenure register` for the command that it runs.

use std::error::Error;
use std::fmt;
use std::net::SocketAddr;

use tenure_grpc::health::health_client::HealthClient;
use tenure_proto::health::HealthCheckRequest;
use tenure_proto::health::health_check_response::ServingStatus;
use tenure_proto::tenure::v1::Health;
use tenure_proto::tenure::v1::health_check::Question;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::codegen::http::StatusCode;
use tonic::transport::Endpoint;

/// Maximum number of bytes read from an HTTP or gRPC response.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// The result of one check, with the reason unless it passed.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    pub health: Health,
    pub reason: String,
}

impl Verdict {
    pub const PASSING: Verdict = Verdict { health: Health::Passing, reason: String::new() };

    pub fn critical(reason: impl fmt::Display) -> Verdict {
        Verdict { health: Health::Critical, reason: reason.to_string() }
    }
}

/// Parses `http:/PATH`, `tcp`, `grpc` or `grpc:SERVICE`. Returns `None` for any other text.
pub fn parse(text: &str) -> Option<Question> {
    match text.split_once(':').unwrap_or((text, "")) {
        ("http", path) if path.starts_with('/') => Some(Question::Http(path.to_owned())),
        ("tcp", "") => Some(Question::Tcp(true)),
        ("grpc", service) => Some(Question::Grpc(service.to_owned())),
        _ => None,
    }
}

/// Formats a check in the syntax that [`parse`] accepts.
pub fn format_probe(kind: &Question) -> String {
    match kind {
        Question::Http(path) => format!("http:{path}"),
        Question::Tcp(_) => "tcp".to_owned(),
        Question::Grpc(service) if service.is_empty() => "grpc".to_owned(),
        Question::Grpc(service) => format!("grpc:{service}"),
    }
}

/// Runs a health check against the first address that accepts a connection. All `addresses` must
/// have the same port. `host` is sent as the HTTP authority. The caller must apply a timeout.
pub async fn probe(kind: &Question, host: &str, addresses: &[SocketAddr]) -> Verdict {
    let result = match kind {
        Question::Http(path) => probe_http(host, addresses, path).await,
        Question::Tcp(_) => TcpStream::connect(addresses).await.map(|_| Verdict::PASSING).map_err(Into::into),
        Question::Grpc(service) => probe_grpc(host, addresses, service).await,
    };
    result.unwrap_or_else(|error| Verdict::critical(root_cause(&*error)))
}

type BoxError = Box<dyn Error + Send + Sync>;

/// Returns the innermost error message, such as "Connection refused", without the OS error code.
fn root_cause(mut error: &(dyn Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }

    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

/// Formats `host:port`, with brackets around an IPv6 address.
fn format_authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Sends a GET request and maps the status to a verdict: 2xx is passing, 429 is a warning, and
/// anything else is critical. Uses no HTTP client library, which would cost a third more CPU time.
async fn probe_http(host: &str, addresses: &[SocketAddr], path: &str) -> Result<Verdict, BoxError> {
    if !path.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("the path {path:?} contains characters that must be percent-encoded").into());
    }

    let mut stream = TcpStream::connect(addresses).await?;
    let authority = format_authority(host, addresses.first().map_or(80, SocketAddr::port));
    // With `connection: close` the server closes first, so TIME_WAIT stays on its side.
    let request = format!(
        "GET {path} HTTP/1.1\r\nhost: {authority}\r\nuser-agent: tenure-check\r\nconnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;

    let mut response = Vec::with_capacity(1 << 10);
    let status = loop {
        if stream.read_buf(&mut response).await? == 0 {
            return Err("the connection was closed without a response".into());
        }
        if let Some(status) = parse_status(&response)? {
            break status;
        }
        if response.len() > RESPONSE_BYTES_MAX {
            return Err("the response has no status".into());
        }
    };

    Ok(match status.as_u16() {
        200..300 => Verdict::PASSING,
        429 => Verdict { health: Health::Warning, reason: format!("GET {path}: {status}") },
        _ => Verdict::critical(format!("GET {path}: {status}")),
    })
}

/// Parses the status of a possibly incomplete response, skipping informational (1xx) responses.
/// Returns `None` if more input is needed.
fn parse_status(mut input: &[u8]) -> Result<Option<StatusCode>, BoxError> {
    loop {
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        let parsed = response.parse(input);
        match (response.code, parsed) {
            (Some(100..200), Ok(httparse::Status::Complete(length))) => input = &input[length..],
            (Some(100..200) | None, Ok(_)) => return Ok(None),
            // Nothing after the status matters.
            (Some(code @ 200..), _) => return Ok(Some(StatusCode::from_u16(code)?)),
            (_, Err(error)) => return Err(format!("invalid HTTP response: {error}").into()),
            (Some(_), Ok(_)) => return Err("the response has no status".into()),
        }
    }
}

/// Calls the gRPC health service at the first address that accepts a connection.
async fn probe_grpc(host: &str, addresses: &[SocketAddr], service: &str) -> Result<Verdict, BoxError> {
    let mut last_error: BoxError = "the host has no IP address".into();
    for address in addresses {
        let origin = format!("http://{}", format_authority(host, address.port())).parse()?;
        match Endpoint::from_shared(format!("http://{address}"))?.origin(origin).connect().await {
            Ok(channel) => {
                let mut client = HealthClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
                let request = HealthCheckRequest { service: service.to_owned() };
                return Ok(match client.check(request).await?.into_inner().status() {
                    ServingStatus::Serving => Verdict::PASSING,
                    status => Verdict::critical(format!("gRPC health: {}", status.as_str_name())),
                });
            }
            Err(error) => last_error = error.into(),
        }
    }

    Err(last_error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn check_syntax_round_trips() {
        for text in ["http:/healthz?full=1", "tcp", "grpc", "grpc:a.B"] {
            assert_eq!(format_probe(&parse(text).unwrap()), text);
        }

        for invalid in ["", "http", "http:healthz", "tcp:80", "ping"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    /// Returns the verdict on a server that gives this response to the first request.
    async fn probe_with_response(response: &'static str) -> Verdict {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = async {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut request = [0; 1_024];
            let length = connection.read(&mut request).await.unwrap();
            connection.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8(request[..length].to_vec()).unwrap()
        };

        let kind = Question::Http("/healthz".into());
        let addresses = [address];
        let (verdict, request) = tokio::join!(probe(&kind, "db.example", &addresses), server);

        assert!(request.starts_with("GET /healthz HTTP/1.1\r\n"), "{request}");
        assert!(request.contains(&format!("host: db.example:{}\r\n", address.port())), "{request}");
        verdict
    }

    #[tokio::test]
    async fn http_status_determines_health_without_redirects() {
        assert_eq!(probe_with_response("HTTP/1.1 204 No Content\r\n\r\n").await, Verdict::PASSING);

        let busy = probe_with_response("HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n").await;
        assert_eq!(busy.health, Health::Warning);

        let moved = probe_with_response("HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1:1/\r\n\r\n").await;
        assert_eq!(moved, Verdict::critical("GET /healthz: 302 Found"));

        assert_eq!(
            probe_with_response("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.0 200\r\n").await,
            Verdict::PASSING
        );

        let many_headers = "x: y\r\n".repeat(100);
        let response = format!("HTTP/1.1 200 OK\r\n{many_headers}\r\n").leak();
        assert_eq!(probe_with_response(response).await, Verdict::PASSING);

        for (invalid, reason) in [
            ("", "without a response"),
            ("SSH-2.0-x\r\n", "invalid HTTP response"),
            ("HTTP/1.1 099 x\r\n", "no status"),
        ] {
            let verdict = probe_with_response(invalid).await;
            assert!(verdict.health == Health::Critical && verdict.reason.contains(reason), "{verdict:?}");
        }
    }

    #[tokio::test]
    async fn closed_port_is_critical_for_every_check_type() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(probe(&Question::Tcp(true), "x", &[address]).await, Verdict::PASSING);

        drop(listener);
        for text in ["tcp", "http:/", "grpc"] {
            let verdict = probe(&parse(text).unwrap(), "x", &[address]).await;
            assert_eq!(verdict.health, Health::Critical);
            assert_eq!(verdict.reason, "Connection refused", "{text}");
        }
    }
}
