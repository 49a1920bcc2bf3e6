//! The errors of the v2 API. Clients depend on their codes, texts and HTTP statuses.

use std::sync::Arc;

use serde_json::json;
use tenure_recipes::Failure;
use tenure_v2::{self as v2, Conflict};
use tonic::body::Body;
use tonic::codegen::http::header::{HeaderValue, WWW_AUTHENTICATE};
use tonic::codegen::http::{Response, StatusCode};
use tonic::{Code, Status};

use super::json_response;
use crate::api;
use crate::gateway::with_hints;
use crate::retry::ErrorKind;

/// An `errorCode`, its HTTP status and its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind(u16, StatusCode, &'static str);

const UNAUTHORIZED: Kind = Kind(110, StatusCode::UNAUTHORIZED, "The request requires user authentication");
pub const EMPTY_PREV_VALUE: Kind = Kind(201, StatusCode::BAD_REQUEST, "PrevValue is Required in POST form");
pub const INVALID_TTL: Kind =
    Kind(202, StatusCode::BAD_REQUEST, "The given TTL in POST form is not a number");
pub const INVALID_INDEX: Kind =
    Kind(203, StatusCode::BAD_REQUEST, "The given index in POST form is not a number");
pub const INVALID_FIELD: Kind = Kind(209, StatusCode::BAD_REQUEST, "Invalid field");
pub const INVALID_FORM: Kind = Kind(210, StatusCode::BAD_REQUEST, "Invalid POST form");
pub const REFRESH_WITH_VALUE: Kind = Kind(211, StatusCode::BAD_REQUEST, "Value provided on refresh");
pub const REFRESH_WITHOUT_TTL: Kind = Kind(212, StatusCode::BAD_REQUEST, "A TTL must be provided on refresh");
const INTERNAL: Kind = Kind(300, StatusCode::INTERNAL_SERVER_ERROR, "Raft Internal Error");

impl Kind {
    pub fn because(self, cause: impl Into<String>) -> Error {
        Error { kind: self, index: 0, status: ErrorKind::Refused.status(Code::InvalidArgument, cause) }
    }

    fn of(conflict: Conflict) -> Kind {
        match conflict {
            Conflict::NotFound => Kind(100, StatusCode::NOT_FOUND, "Key not found"),
            Conflict::CompareFailed => Kind(101, StatusCode::PRECONDITION_FAILED, "Compare failed"),
            Conflict::NotFile => Kind(102, StatusCode::FORBIDDEN, "Not a file"),
            Conflict::NotDirectory => Kind(104, StatusCode::BAD_REQUEST, "Not a directory"),
            Conflict::Exists => Kind(105, StatusCode::PRECONDITION_FAILED, "Key already exists"),
            Conflict::RootReadOnly => Kind(107, StatusCode::BAD_REQUEST, "Root is read only"),
            Conflict::NotEmpty => Kind(108, StatusCode::FORBIDDEN, "Directory not empty"),
            Conflict::HistoryCleared => {
                Kind(401, StatusCode::BAD_REQUEST, "The event in requested index is outdated and cleared")
            }
        }
    }
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{status}")]
pub struct Error {
    kind: Kind,
    index: i64,
    /// The cause, with the retry hints.
    status: Status,
}

impl Error {
    /// Returns the result for the audit log and the metrics, with this error as its source. The text
    /// omits causes that may quote values.
    pub fn into_status(self) -> Status {
        let mut status = match self.kind {
            UNAUTHORIZED | INTERNAL | INVALID_FIELD => self.status.clone(),
            Kind(_, StatusCode::NOT_FOUND, message) => ErrorKind::Refused.status(Code::NotFound, message),
            Kind(_, _, message) => ErrorKind::Refused.status(Code::Aborted, message),
        };
        status.set_source(Arc::new(self));
        status
    }

    pub fn into_response(self) -> Response<Body> {
        let Kind(code, http_status, message) = self.kind;
        let mut body = json!({ "errorCode": code, "message": message, "index": self.index });
        if !self.status.message().is_empty() {
            body["cause"] = self.status.message().into();
        }

        let mut response = with_hints(json_response(http_status, &body), &self.status);
        response.headers_mut().insert("x-etcd-index", self.index.into());
        if self.kind == UNAUTHORIZED {
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"tenure\""));
        }
        response
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        if let Some(error) =
            std::error::Error::source(&status).and_then(|source| source.downcast_ref::<Error>())
        {
            return error.clone();
        }

        Error { kind: if api::is_denial(&status) { UNAUTHORIZED } else { INTERNAL }, index: 0, status }
    }
}

impl From<v2::Error> for Error {
    fn from(error: v2::Error) -> Error {
        match error {
            v2::Error::Refused { conflict, cause, index } => {
                Error { index, ..Kind::of(conflict).because(cause) }
            }
            v2::Error::TooLarge => INVALID_FIELD.because(
                "the response is too large; read a smaller directory, or raise --max-response-bytes",
            ),
            v2::Error::Failed(Failure::Invalid(text)) => INVALID_FIELD.because(text),
            v2::Error::Failed(Failure::Denied(text)) => {
                ErrorKind::Refused.status(Code::PermissionDenied, text).into()
            }
            v2::Error::Failed(Failure::Exhausted(text)) => {
                ErrorKind::Refused.status(Code::ResourceExhausted, text).into()
            }
            v2::Error::Failed(Failure::Unknown(outage)) => {
                let text = format!("{outage}; the write may have been applied");
                ErrorKind::Interrupted.status(Code::Unavailable, text).into()
            }
            v2::Error::Failed(failure) => {
                ErrorKind::NotServed.status(Code::Unavailable, failure.to_string()).into()
            }
        }
    }
}
