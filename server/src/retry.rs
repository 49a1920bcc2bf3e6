//! Retry hints: every error tells the client where to retry, and whether its call may have been
//! executed. docs/internals/holder-protocol.md has the rules for clients.
//!
//! Codes and texts are fixed by etcd's clients and do not carry these facts. So each error of the
//! client port is created from an [`ErrorKind`], whose row in one table gives the hints. A test
//! (`tests/tidy`) fails if a status is created in another way.

use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

const RETRY: &str = "tenure-retry";
const EXECUTED: &str = "tenure-executed";

/// The cause of an error, as far as it matters for a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// Every member would refuse the request: it is invalid, not permitted, or conflicts with the
    /// cluster's state.
    Refused,
    /// The response can never be sent, for example because of its size.
    Unanswerable,
    /// The call's token is missing or no longer valid.
    Unauthenticated,
    /// The call was not started for a reason that passes, such as overload.
    Busy,
    /// The call was started, and given up because of overload or a slow client.
    Shed,
    /// This member cannot start the call, for example as a learner or without a leader.
    NotServed,
    /// The call was started, and this member could not finish it.
    Interrupted,
}

impl ErrorKind {
    /// Returns the values of `tenure-retry` and `tenure-executed`.
    fn hints(self) -> (&'static str, &'static str) {
        match self {
            ErrorKind::Refused => ("never", "no"),
            ErrorKind::Unanswerable => ("never", "unknown"),
            ErrorKind::Unauthenticated => ("login", "no"),
            ErrorKind::Busy => ("here", "no"),
            ErrorKind::Shed => ("here", "unknown"),
            ErrorKind::NotServed => ("elsewhere", "no"),
            ErrorKind::Interrupted => ("elsewhere", "unknown"),
        }
    }

    /// Returns the kind of an error that tonic or the transport has created.
    fn of_code(code: Code) -> ErrorKind {
        match code {
            // gRPC prescribes `Internal` for a request that cannot be decoded.
            Code::Internal | Code::Unimplemented | Code::InvalidArgument | Code::NotFound => {
                ErrorKind::Refused
            }
            Code::OutOfRange | Code::ResourceExhausted => ErrorKind::Unanswerable,
            _ => ErrorKind::Interrupted,
        }
    }

    /// Returns the kind of an HTTP response that does not stem from a call, or `None` if it is not
    /// an error.
    pub fn of_page(status: StatusCode) -> Option<ErrorKind> {
        match status {
            _ if status.is_client_error() => Some(ErrorKind::Refused),
            _ if status.is_server_error() => Some(ErrorKind::NotServed),
            _ => None,
        }
    }

    /// Creates a status with this kind's hints.
    pub fn status(self, code: Code, text: impl Into<String>) -> Status {
        self.attach(Status::new(code, text))
    }

    /// Creates a status with this kind's hints and machine-readable details.
    pub fn detailed_status(self, code: Code, text: impl Into<String>, details: ErrorDetails) -> Status {
        self.attach(Status::with_error_details(code, text, details))
    }

    /// Replaces the hints of a status with this kind's.
    pub fn attach(self, mut status: Status) -> Status {
        self.write(status.metadata_mut().as_mut());
        status
    }

    /// Sets this kind's hints in headers or trailers.
    pub fn write(self, headers: &mut HeaderMap) {
        let (retry, executed) = self.hints();
        headers.insert(RETRY, HeaderValue::from_static(retry));
        headers.insert(EXECUTED, HeaderValue::from_static(executed));
    }
}

/// Returns the names and values of the hints of an error.
pub fn hints(status: &Status) -> [(&'static str, &str); 2] {
    let (retry, executed) = ErrorKind::of_code(status.code()).hints();
    [(RETRY, retry), (EXECUTED, executed)].map(|(name, default)| {
        (name, status.metadata().get(name).and_then(|value| value.to_str().ok()).unwrap_or(default))
    })
}

/// Returns whether a limit has caused an error: overload, a full store or a full queue.
pub fn is_of_limit(status: &Status) -> bool {
    let [(_, retry), _] = hints(status);
    status.code() == Code::ResourceExhausted || retry == ErrorKind::Busy.hints().0
}

/// Copies the hints of an error to the headers of an HTTP response.
pub fn copy_hints(status: &Status, headers: &mut HeaderMap) {
    let to_header = |(name, value)| Some((HeaderName::from_static(name), HeaderValue::from_str(value).ok()?));
    for (name, value) in hints(status).into_iter().filter_map(to_header) {
        headers.insert(name, value);
    }
}

/// Returns an error with the hints of `status`, and another code, text and details.
pub fn restate(status: &Status, code: Code, text: &str, details: Option<ErrorDetails>) -> Status {
    let mut restated = match details {
        Some(details) => Status::with_error_details(code, text, details),
        None => Status::new(code, text),
    };
    copy_hints(status, restated.metadata_mut().as_mut());
    restated
}

/// Marks the error of a later step of a call, whose earlier steps may have taken effect.
pub fn after_start(mut status: Status) -> Status {
    status.metadata_mut().as_mut().insert(EXECUTED, HeaderValue::from_static("unknown"));
    status
}

/// Returns the gRPC status in the headers or trailers of a response, unless it is absent or `Ok`.
pub fn error_in(headers: &HeaderMap) -> Option<Status> {
    headers
        .get(Status::GRPC_STATUS)
        .filter(|code| *code != "0")
        .and_then(|_| Status::from_header_map(headers))
}

/// Adds hints to an error that tonic or the transport has created.
pub fn complete(status: Status) -> Status {
    if status.metadata().contains_key(RETRY) {
        status
    } else {
        ErrorKind::of_code(status.code()).attach(status)
    }
}
