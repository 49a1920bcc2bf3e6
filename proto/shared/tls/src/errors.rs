//! Explains why a handshake failed, in terms of what an operator can change.

use std::sync::Arc;
use std::{fmt, io};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, OtherError};
use x509_parser::time::ASN1Time;

/// A reason for refusing a certificate for which rustls has no variant.
struct Refusal(String);

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Prints the plain text, because rustls shows foreign errors in their `Debug` form.
impl fmt::Debug for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}

pub(crate) fn refusal(reason: impl Into<String>) -> Error {
    CertificateError::Other(OtherError(Arc::new(Refusal(reason.into())))).into()
}

/// Returns the text of a TLS error, with its likely cause.
pub fn explain(error: &Error) -> String {
    let cause = match error {
        Error::InvalidCertificate(CertificateError::Other(reason)) => {
            return format!("invalid peer certificate: {reason}");
        }
        // rustls prints these times as seconds since 1970.
        Error::InvalidCertificate(CertificateError::ExpiredContext { time, not_after }) => {
            return validity_error("expired on", *not_after, *time);
        }
        Error::InvalidCertificate(CertificateError::NotValidYetContext { time, not_before }) => {
            return validity_error("not valid yet: it is valid from", *not_before, *time);
        }
        Error::InvalidCertificate(error) => certificate_cause(error),
        Error::AlertReceived(alert) => alert_cause(*alert),
        _ => None,
    };
    cause.map_or_else(|| error.to_string(), |cause| format!("{error} ({cause})"))
}

/// Adds the likely cause to the text of an I/O error, if it is a TLS error.
pub fn explain_io(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(tls_error) => io::Error::new(error.kind(), explain(tls_error)),
        None => error,
    }
}

/// Describes a certificate outside its validity period. Includes `now`, which reveals a wrong clock.
fn validity_error(problem: &str, limit: UnixTime, now: UnixTime) -> String {
    let limit = format_date(limit);
    let now = format_date(now);
    format!("invalid peer certificate: certificate {problem} {limit} (the current time is {now})")
}

fn format_date(time: UnixTime) -> String {
    let seconds = time.as_secs();
    let date = i64::try_from(seconds).ok().and_then(|seconds| ASN1Time::from_timestamp(seconds).ok());
    date.map_or_else(|| format!("Unix time {seconds}"), |date| date.to_string())
}

fn certificate_cause(error: &CertificateError) -> Option<&'static str> {
    Some(match error {
        CertificateError::UnknownIssuer => {
            "no trusted CA signed it, or an intermediate certificate is missing"
        }
        CertificateError::BadSignature => {
            "bad signature: the trusted CA of that name has a different key, or an RSA key below 2048 bits"
        }
        CertificateError::Revoked => "the certificate or one of its CAs is revoked by the CRL",
        CertificateError::InvalidPurpose => {
            "its extended key usage must allow clientAuth for a client, and serverAuth for a server"
        }
        CertificateError::ApplicationVerificationFailure => "its name is not one of the allowed names",
        _ => return None,
    })
}

fn alert_cause(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::CertificateRequired => "the server requires a client certificate",
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "the remote host does not trust the CA that signed our certificate"
        }
        AlertDescription::CertificateExpired => "our certificate has expired or is not valid yet",
        AlertDescription::CertificateRevoked => "our certificate is revoked",
        AlertDescription::UnsupportedCertificate => {
            "our certificate's extended key usage does not allow this use"
        }
        AlertDescription::AccessDenied => "the remote host does not allow the name in our certificate",
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "the remote host refused our certificate; see its log for the reason"
        }
        _ => return None,
    })
}
