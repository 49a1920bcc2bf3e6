//! Refuses the requests of foreign web pages. Such a page either names itself in `Origin`, or has
//! pointed its own host name at this member (DNS rebinding), which shows in `Host`.

use tonic::body::Body;
use tonic::codegen::http::header::{HOST, ORIGIN};
use tonic::codegen::http::uri::Authority;
use tonic::codegen::http::{Request, Response, StatusCode};

use super::{Shared, console, text_response, v2};
use crate::config::{Hosts, Origins};
use crate::transport::RequestOrigin;

/// Returns the error response if the request's host or origin is not allowed.
pub fn refusal(shared: &Shared, request: &Request<Body>) -> Option<Response<Body>> {
    let http = &shared.http;
    let header = request.headers().get(HOST).map(|host| String::from_utf8_lossy(host.as_bytes()));
    let host = header.as_deref().or(request.uri().authority().map(Authority::as_str)).unwrap_or_default();

    // With TLS, a browser checks the name against the certificate. It cannot use a Unix socket.
    let can_rebind =
        request.extensions().get().is_none_or(|origin: &RequestOrigin| origin.connection.is_plain_tcp());
    let is_trusted = !can_rebind || http.is_trusted_host(host);

    // A list applies to all paths, as in etcd. By default, only those are checked at which a page
    // could read keys or load the console without sending `Origin`.
    let needs_trust = matches!(&http.hosts, Hosts::Listed(names) if !names.is_empty())
        || shared.is_key_request(request)
        || shared.is_console_request(request)
        || (http.v2 && request.uri().path().starts_with(v2::PATH));
    if needs_trust && !is_trusted {
        let text = format!(
            "host name {host:?} is not allowed; use an IP address, or add this exact name to --host-whitelist\n"
        );
        return Some(text_response(StatusCode::MISDIRECTED_REQUEST, text));
    }

    let origin = String::from_utf8_lossy(request.headers().get(ORIGIN)?.as_bytes()).to_ascii_lowercase();
    let is_same_origin = origin.split_once("://").is_some_and(|(_, page)| page.eq_ignore_ascii_case(host));
    match &http.origins {
        Origins::All => None,
        Origins::Listed(listed) if listed.contains(&origin) => None,
        _ if is_trusted && (is_same_origin || console::is_member_origin(shared, &origin, host)) => None,
        _ => {
            let text = format!(
                "cross-origin requests from {origin:?} are not allowed; if you trust that site, add it to --cors \
                 (--cors=* lets any site that a user on this network visits change data)\n"
            );
            Some(text_response(StatusCode::FORBIDDEN, text))
        }
    }
}
