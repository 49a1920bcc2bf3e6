//! Reads a server's retry hints. For proxies and etcd, which send none, derives them from the
//! error. `clients/conformance/retries.json` specifies both for all libraries.

use tenure_proto::EtcdError;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Response, StatusCode};
use tonic::{Code, Status};

pub(crate) const RETRY: &str = "tenure-retry";
pub(crate) const EXECUTED: &str = "tenure-executed";

/// Errors after which a new login helps.
pub(crate) const LOGIN_NEEDED: [EtcdError; 3] =
    [EtcdError::InvalidToken, EtcdError::UserEmpty, EtcdError::AuthRevisionOld];
/// Errors and reasons of requests that a member has not started.
const NOT_STARTED: [EtcdError; 3] =
    [EtcdError::NoLeader, EtcdError::TooManyRequests, EtcdError::NotForLearner];
const REASONS_NOT_STARTED: [&str; 4] = ["NO_LEADER", "OVERLOADED", "NO_QUORUM", "NOT_SERVING"];

/// The next step after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hint {
    Here { may_be_executed: bool },
    Elsewhere { may_be_executed: bool },
    Login,
    Never,
}

impl Hint {
    /// Returns the hint for an error whose details have this `reason`.
    pub fn of(status: &Status, reason: &str) -> Hint {
        let value = |name| status.metadata().get(name).and_then(|value| value.to_str().ok());
        let may_be_executed = value(EXECUTED) != Some("no");
        match value(RETRY) {
            Some("here") => Hint::Here { may_be_executed },
            Some("elsewhere") => Hint::Elsewhere { may_be_executed },
            Some("login") => Hint::Login,
            Some("never") => Hint::Never,
            _ => Hint::fallback(status, reason),
        }
    }

    fn fallback(status: &Status, reason: &str) -> Hint {
        let is_among = |errors: &[EtcdError]| errors.iter().any(|error| error.text() == status.message());
        match status.code() {
            Code::Unauthenticated => Hint::Login,
            _ if is_among(&LOGIN_NEEDED) => Hint::Login,
            _ if is_among(&NOT_STARTED) || REASONS_NOT_STARTED.contains(&reason) => {
                Hint::Elsewhere { may_be_executed: false }
            }
            Code::Unavailable
            | Code::Unknown
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Internal
            | Code::Aborted => Hint::Elsewhere { may_be_executed: true },
            _ => Hint::Never,
        }
    }
}

/// Converts a proxy's HTTP error page to a gRPC status. tonic would otherwise try to decode the
/// page as a gRPC message. Once the client `has_contact` with its cluster, a page means an outage.
pub(crate) fn translate_error_page(response: Response<Body>, has_contact: bool) -> Response<Body> {
    let status = response.status();
    if status == StatusCode::OK || response.headers().contains_key("grpc-status") {
        return response;
    }

    let (code, advice) = match status {
        StatusCode::PAYLOAD_TOO_LARGE => (Code::ResourceExhausted, "; raise its limit for request bodies"),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if !has_contact => (Code::PermissionDenied, ""),
        _ => (Code::Unavailable, ""),
    };
    let mut response = Status::new(code, format!("a proxy responded with HTTP {status}{advice}")).into_http();
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(RETRY, HeaderValue::from_static("login"));
    }
    response
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Returns the shared vectors of one kind, each with the hint that it expects.
    fn vectors(kind: &str) -> Vec<(Value, Hint)> {
        let file: Value = serde_json::from_str(include_str!("../../../conformance/retries.json")).unwrap();
        let with_hint = |vector: &Value| {
            let may_be_executed = vector["executed"] != "no";
            let hint = match vector["retry"].as_str().unwrap() {
                "here" => Hint::Here { may_be_executed },
                "elsewhere" => Hint::Elsewhere { may_be_executed },
                "login" => Hint::Login,
                _ => Hint::Never,
            };
            (vector.clone(), hint)
        };
        file[kind].as_array().unwrap().iter().map(with_hint).collect()
    }

    #[test]
    fn errors_follow_the_shared_vectors() {
        for (vector, expected) in vectors("errors") {
            let code = Code::from_i32(vector["code"].as_i64().unwrap() as i32);
            let mut status = Status::new(code, vector["message"].as_str().unwrap());
            for name in [RETRY, EXECUTED] {
                if let Some(value) = vector["metadata"][name].as_str() {
                    status.metadata_mut().insert(name, value.parse().unwrap());
                }
            }

            assert_eq!(
                Hint::of(&status, vector["reason"].as_str().unwrap_or_default()),
                expected,
                "{vector}"
            );
        }
    }

    #[test]
    fn proxy_pages_follow_the_shared_vectors() {
        for (kind, has_contact) in [("proxy_pages", false), ("proxy_pages_after_contact", true)] {
            for (vector, expected) in vectors(kind) {
                let page = Response::builder().status(vector["status"].as_u64().unwrap() as u16);
                let response = translate_error_page(page.body(Body::empty()).unwrap(), has_contact);
                let status = Status::from_header_map(response.headers()).unwrap();
                assert_eq!(Hint::of(&status, ""), expected, "{vector}");
            }
        }
    }
}
