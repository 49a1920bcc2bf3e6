//! Converts a gRPC status to an HTTP status and a body. The body has the code and text in the
//! fields of all versions of etcd's gateway, so that clients of each version find them.

use serde_json::json;
use tonic::codegen::http::StatusCode;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::retry;

/// Returns the HTTP status for a code, as in grpc-gateway v2, which etcd uses since 3.5.
pub fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Returns the body of a failed unary call.
pub fn unary_body(status: &Status) -> String {
    let code = status.code() as i32;
    let text = json!(status.message());
    // Formatted as text to fix the order of the fields.
    format!(r#"{{"error":{text},"code":{code},"message":{text}{}}}"#, format_details(status))
}

/// Returns the message for a failed unary call on a WebSocket, which has no headers for the hints.
pub fn socket_message(status: &Status) -> String {
    let mut body = unary_body(status);
    body.insert_str(body.len() - "}".len(), &format_hints(status));
    body
}

/// Returns the retry hints as fields, each with a leading comma.
fn format_hints(status: &Status) -> String {
    retry::hints(status).map(|(name, value)| format!(r#","{name}":"{value}""#)).concat()
}

/// Returns the `details` field with a leading comma, or an empty string if the status has no
/// machine-readable reason.
fn format_details(status: &Status) -> String {
    let Some(info) = status.get_details_error_info() else { return String::new() };
    let info = json!({
        "@type": "type.googleapis.com/google.rpc.ErrorInfo",
        "reason": info.reason, "domain": info.domain, "metadata": info.metadata,
    });
    format!(r#","details":[{info}]"#)
}

/// Returns the last line of a failed stream.
pub fn stream_line(status: &Status) -> String {
    let code = status.code() as i32;
    let http = http_status(status.code());
    let text = json!(status.message());
    let http_code = http.as_u16();
    let http_reason = json!(http.canonical_reason().unwrap_or_default());
    let details = format_details(status);
    let hints = format_hints(status);

    // Formatted as text to fix the order of the fields.
    let codes = format!(r#""grpc_code":{code},"http_code":{http_code}"#);
    let fields = format!(r#"{codes},"message":{text},"http_status":{http_reason},"code":{code}{details}"#);
    format!(r#"{{"error":{{{fields}{hints}}}}}"#) + "\n"
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn error_body_has_the_fields_of_all_gateway_versions() {
        let status = Status::not_found("a \"quoted\" text\n");
        let body: serde_json::Value = serde_json::from_str(&unary_body(&status)).unwrap();
        assert_eq!(body, json!({ "error": status.message(), "code": 5, "message": status.message() }));

        let line: serde_json::Value = serde_json::from_str(&stream_line(&status)).unwrap();
        let error = json!({
            "grpc_code": 5, "http_code": 404, "message": status.message(), "http_status": "Not Found", "code": 5,
            "tenure-retry": "never", "tenure-executed": "no"
        });
        assert_eq!(line, json!({ "error": error }));
    }

    #[test]
    fn error_body_includes_the_reason() {
        let details =
            ErrorDetails::with_error_info("STALE_TOKEN", "tenure", HashMap::<String, String>::new());
        let status = Status::with_error_details(Code::FailedPrecondition, "too late", details);

        for text in [unary_body(&status), stream_line(&status)] {
            let body: serde_json::Value = serde_json::from_str(&text).unwrap();
            let details = body.get("details").or_else(|| body["error"].get("details")).unwrap();
            assert_eq!(details[0]["reason"], "STALE_TOKEN");
        }
    }
}
