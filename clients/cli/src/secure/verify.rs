//! Verifies a certificate and its key as a TLS handshake would.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};
use x509_parser::certificate::X509Certificate;

use super::files::{self, KeyFiles};

/// The identity that a certificate must prove.
pub struct Subject {
    pub common_name: String,
    /// Host names and addresses of a server. Empty for a client.
    pub hosts: Vec<String>,
}

pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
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
    let provider = provider();
    let chain = files::parse_certificates(&contents.certificate)?;
    CertifiedKey::from_der(chain.clone(), files::parse_key(&contents.key)?, &provider).map_err(describe)?;
    let (certificate, intermediates) = chain.split_first().ok_or("the file contains no certificate")?;

    let parsed = parse(certificate)?;
    let common_name = parsed.subject().iter_common_name().last().and_then(|name| name.as_str().ok());
    if common_name != Some(&subject.common_name) {
        return Err(format!("its subject is {}, not CN={}", parsed.subject(), subject.common_name));
    }

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(anchors.iter().cloned());
    let roots = Arc::new(roots);
    let now = UnixTime::now();

    // Members are also clients of each other.
    let client_verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
        .build()
        .map_err(|error| error.to_string())?;
    client_verifier.verify_client_cert(certificate, intermediates, now).map_err(describe)?;

    let server_verifier = WebPkiServerVerifier::builder_with_provider(roots, provider)
        .build()
        .map_err(|error| error.to_string())?;
    for host in &subject.hosts {
        server_verifier
            .verify_server_cert(certificate, intermediates, &server_name(host)?, &[], now)
            .map_err(describe)?;
    }
    Ok(())
}

/// Explains a verification error in an operator's terms, or else returns the text of rustls.
fn describe(error: rustls::Error) -> String {
    match error {
        rustls::Error::InconsistentKeys(_) => "the key does not belong to the certificate".to_owned(),
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "it was not signed by the CA in ca.crt".to_owned(),
        rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. }) => {
            "it has expired".to_owned()
        }
        // rustls has no variant for this error.
        error if error.to_string().contains("NameConstraintViolation") => {
            "the name constraints of the CA do not permit it".to_owned()
        }
        rustls::Error::InvalidCertificate(error) => error.to_string(),
        error => error.to_string(),
    }
}
