//! The reason why a call failed: the server's gRPC status, or a problem on the way to the server.
//!
//! Reports count failures by `code`, so there is only a small fixed set of codes. The message is an
//! example.

use percent_encoding::percent_decode_str;
use tenure_proto::{EtcdError, GRPC_CODES};

/// A failed call. If it was a write, it may have been applied nevertheless.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub(crate) struct Failure {
    pub(crate) code: &'static str,
    pub(crate) message: String,
}

pub(crate) const DISCONNECTED: &str = "Disconnected";
pub(crate) const UNANSWERED: &str = "Unanswered";

impl Failure {
    /// Creates a failure from the server's `grpc-status` and percent-encoded `grpc-message`.
    pub(crate) fn status(number: &str, message: &str) -> Self {
        let name = number.parse::<usize>().ok().and_then(|index| GRPC_CODES.get(index)).unwrap_or(&"Unknown");
        Self { code: name, message: percent_decode_str(message).decode_utf8_lossy().into_owned() }
    }

    /// Creates a failure for a lost connection. No more responses will arrive on it.
    pub(crate) fn disconnected(message: impl Into<String>) -> Self {
        Self { code: DISCONNECTED, message: message.into() }
    }

    /// Creates a failure for a stream that the server reset.
    pub(crate) fn reset(message: impl Into<String>) -> Self {
        Self { code: "Reset", message: message.into() }
    }

    /// Creates a failure for a response that is not gRPC, or not the expected message.
    pub(crate) fn malformed(message: impl Into<String>) -> Self {
        Self { code: "Malformed", message: message.into() }
    }

    /// Creates a failure for a well-formed response with wrong contents.
    pub(crate) fn wrong_response(message: impl Into<String>) -> Self {
        Self { code: "WrongAnswer", message: message.into() }
    }

    /// Creates a failure for an operation that timed out.
    pub(crate) fn timed_out(message: impl Into<String>) -> Self {
        Self { code: UNANSWERED, message: message.into() }
    }

    /// Creates a failure for a setup step, such as starting a server or loading data.
    pub(crate) fn setup(message: impl Into<String>) -> Self {
        Self { code: "Setup", message: message.into() }
    }

    pub(crate) fn is(&self, error: EtcdError) -> bool {
        self.message == error.text()
    }

    pub(crate) fn is_disconnected(&self) -> bool {
        self.code == DISCONNECTED
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::disconnected(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_message_is_percent_decoded() {
        for (wire, text) in
            [("no%20leader", "no leader"), ("100%", "100%"), ("%zz%2", "%zz%2"), ("%C3%BC", "ü")]
        {
            assert_eq!(Failure::status("14", wire).message, text);
        }
    }

    #[test]
    fn status_maps_grpc_code_numbers_to_names() {
        assert_eq!(Failure::status("14", "no leader").to_string(), "Unavailable: no leader");
        assert_eq!(Failure::status("99", "").code, "Unknown");
        assert_eq!(Failure::status("x", "").code, "Unknown");
    }
}
