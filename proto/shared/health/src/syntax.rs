//! Parses and formats health checks as people write them.

use tenure_proto::tenure::v1::HealthCheck;
use tenure_proto::tenure::v1::health_check::{Question, Tls};
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::PathAndQuery;

use crate::{format_authority, strip_brackets};

const EXPECTED: &str = "expected a URL, http:/PATH, https:/PATH, tcp, grpc or grpc:SERVICE";

/// Parses `http:/PATH`, `https:/PATH`, `tcp`, `grpc`, `grpc:SERVICE`, or a URL with one of these
/// schemes. A URL's host and port become the check's `server_name` and `port`.
pub fn parse(text: &str) -> Result<HealthCheck, String> {
    let (scheme, rest) = text.split_once(':').unwrap_or((text, ""));
    let scheme = scheme.to_ascii_lowercase();
    let mut check = HealthCheck { tls: (scheme == "https").then(Tls::default), ..HealthCheck::default() };

    // The subject is the HTTP path with its query, or the name of the gRPC service.
    let subject = if rest.starts_with("//") {
        let url: Uri = text.parse().map_err(|error| format!("invalid URL: {error}"))?;
        check.server_name = strip_brackets(url.host().unwrap_or_default()).to_owned();
        check.port = port_of(&url, &scheme)?.into();
        subject_of(&url, &scheme)
    } else {
        rest.to_owned()
    };

    check.question = Some(match scheme.as_str() {
        "http" | "https" if subject.starts_with('/') => Question::Http(subject),
        "tcp" if subject.is_empty() => Question::Tcp(true),
        "grpc" => Question::Grpc(subject),
        _ => return Err(EXPECTED.to_owned()),
    });
    validate_path(&check)?;
    Ok(check)
}

/// Fails if the check has a path that cannot be sent in a request.
pub fn validate_path(check: &HealthCheck) -> Result<(), String> {
    match &check.question {
        // The error does not quote the path, whose query may contain a token.
        Some(Question::Http(path)) if !path.is_ascii() || path.parse::<PathAndQuery>().is_err() => {
            Err("the health check's path has a character that must be percent-encoded, such as a space, `<` or `\"`"
                .to_owned())
        }
        _ => Ok(()),
    }
}

/// Returns the path and query of an HTTP URL. For other schemes, returns the path without its
/// leading slashes.
fn subject_of(url: &Uri, scheme: &str) -> String {
    if !scheme.starts_with("http") {
        return url.path().trim_start_matches('/').to_owned();
    }
    match url.query() {
        Some(query) => format!("{}?{query}", url.path()),
        None => url.path().to_owned(),
    }
}

/// Validates a URL's authority, and returns its port or the scheme's default.
fn port_of(url: &Uri, scheme: &str) -> Result<u16, String> {
    let authority = url.authority().map_or("", |authority| authority.as_str());
    let host = url.host().unwrap_or_default();
    if authority.contains('@') {
        return Err("a URL must not contain credentials; send them in an Authorization header".to_owned());
    }
    if host.is_empty() {
        return Err("the URL has no host".to_owned());
    }

    let omits_port = authority == host;
    match (omits_port, scheme) {
        (true, "http") => Ok(80),
        (true, "https") => Ok(443),
        _ => url
            .port_u16()
            .filter(|port| *port != 0)
            .ok_or_else(|| "the URL needs a port from 1 to 65535".into()),
    }
}

/// Formats a check as [`parse`] accepts it. `HOST` and `PORT` stand for the instance's if the check
/// sets only one of them. Headers are left out.
pub fn format_probe(check: &HealthCheck) -> String {
    let (scheme, subject) = match &check.question {
        Some(Question::Http(path)) => (if check.tls.is_some() { "https" } else { "http" }, path.as_str()),
        Some(Question::Tcp(_)) => ("tcp", ""),
        Some(Question::Grpc(service)) => ("grpc", service.as_str()),
        None => return String::new(),
    };

    // An empty server name and the port 0 mean that the check does not set them.
    let authority = match (check.server_name.as_str(), check.port) {
        ("", 0) if subject.is_empty() => return scheme.to_owned(),
        ("", 0) => return format!("{scheme}:{subject}"),
        ("", port) => format!("HOST:{port}"),
        (host, 0) => format_authority(host, "PORT"),
        (host, port) => format_authority(host, port),
    };
    let separator = if subject.is_empty() || subject.starts_with('/') { "" } else { "/" };
    format!("{scheme}://{authority}{separator}{subject}")
}
