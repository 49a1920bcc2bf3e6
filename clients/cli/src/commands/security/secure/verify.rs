//! Verifies a certificate and its key as a TLS handshake would.

use std::sync::Arc;

use rcgen::PublicKeyData;
use rustls::CertificateError;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tenure_tls::{Certificate, TrustStore, Usage, Verifier};
use x509_parser::certificate::X509Certificate;

use super::files::{self, KeyFiles};

/// The identity that a certificate must prove.
pub struct Subject {
    pub common_name: String,
    /// Host names and addresses of a server. Empty for a client.
    pub hosts: Vec<String>,
}

pub fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    parsed.map(|(_, parsed)| parsed).map_err(|error| format!("cannot parse a certificate: {error}"))
}

/// Returns a name that a certificate for `host` matches, which may be a wildcard.
pub fn server_name(host: &str) -> Result<ServerName<'static>, String> {
    let name = host.strip_prefix("*.").map_or_else(|| host.to_owned(), |domain| format!("any.{domain}"));
    ServerName::try_from(name).map_err(|_| format!("{host:?} is not a valid host name or IP address"))
}

/// Checks that the certificate matches its key and the subject's common name, and that a peer that
/// trusts `anchors` accepts it from a client, and from a server on each of the subject's hosts. The
/// error describes the first problem.
pub fn check(
    contents: &KeyFiles,
    subject: &Subject,
    anchors: &[CertificateDer<'static>],
) -> Result<(), String> {
    check_at(contents, subject, anchors, UnixTime::now())
}

/// Like [`check`], at another time.
pub fn check_at(
    contents: &KeyFiles,
    subject: &Subject,
    anchors: &[CertificateDer<'static>],
    now: UnixTime,
) -> Result<(), String> {
    let chain = files::parse_certificates(&contents.certificate)?;
    let (certificate, intermediates) = chain.split_first().ok_or("the file contains no certificate")?;
    let parsed = parse(certificate)?;

    if files::parse_key(&contents.key)?.subject_public_key_info() != parsed.public_key().raw {
        return Err("the key does not belong to the certificate".to_owned());
    }
    if Certificate::parse(certificate).map_err(describe)?.common_name().as_ref() != Some(&subject.common_name)
    {
        return Err(format!("its subject is {}, not CN={}", parsed.subject(), subject.common_name));
    }

    // Members are also clients of each other.
    let verifier = Verifier::new(Arc::new(TrustStore::from_certificates(anchors.to_vec())));
    verifier.verify_chain(certificate, intermediates, Usage::Client, now).map_err(describe)?;
    for host in &subject.hosts {
        verifier
            .verify_server_cert(certificate, intermediates, &server_name(host)?, &[], now)
            .map_err(describe)?;
    }
    Ok(())
}

/// Explains a verification error in an operator's terms, or else returns the text of rustls.
fn describe(error: rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "it was not signed by the CA in ca.crt".to_owned(),
        rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. }) => {
            "it has expired".to_owned()
        }
        rustls::Error::InvalidCertificate(CertificateError::Other(reason)) => reason.to_string(),
        rustls::Error::InvalidCertificate(error) => error.to_string(),
        error => error.to_string(),
    }
}
