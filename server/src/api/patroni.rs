//! Recognises calls from Patroni.

use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::USER_AGENT;

/// Returns Patroni's version from a user agent such as `Patroni/3.0.2 Python/3.11.2 Linux`.
pub fn version(headers: &HeaderMap) -> Option<&str> {
    headers.get(USER_AGENT)?.to_str().ok()?.strip_prefix("Patroni/")?.split(' ').next()
}
