//! Checks the certificates of callers: their CA, their revocation, and the names in them.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::{Error, files};
use crate::config::Tls;

/// Builds the client certificate verifier. Returns `None` if no client certificate is required.
pub fn verifier(
    tls: &Tls,
    provider: &Arc<CryptoProvider>,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, Error> {
    let Some(roots) = files::load_root_store(&tls.trust)? else { return Ok(None) };
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    if let Some(path) = &tls.crl_file {
        // Chains without a CRL from their CA are accepted, as in etcd.
        builder = builder.with_crls(files::read_crls(path)?).allow_unknown_revocation_status();
    }

    let verifier = builder
        .build()
        .map_err(|error| Error::new(format!("invalid client certificate verification settings: {error}")))?;
    if tls.allowed_hostnames.is_empty() && tls.allowed_names.is_empty() {
        return Ok(Some(verifier));
    }

    let parse_hostname = |name: &String| {
        ServerName::try_from(name.clone()).map_err(|_| Error::new(format!("invalid host name {name:?}")))
    };
    Ok(Some(Arc::new(AllowedNamesVerifier {
        verifier,
        hostnames: tls.allowed_hostnames.iter().map(parse_hostname).collect::<Result<_, _>>()?,
        common_names: tls.allowed_names.clone(),
    })))
}

/// Accepts only callers with certain names.
#[derive(Debug)]
struct AllowedNamesVerifier {
    verifier: Arc<dyn ClientCertVerifier>,
    hostnames: Vec<ServerName<'static>>,
    common_names: Vec<String>,
}

impl AllowedNamesVerifier {
    /// Returns true if the certificate matches both lists of names. An empty list allows any name.
    fn allows(&self, certificate: &CertificateDer<'_>) -> bool {
        let has_hostname = || self.hostnames.iter().any(|name| is_valid_for(certificate, name));
        let has_common_name =
            || common_name(certificate).is_some_and(|name| self.common_names.contains(&name));
        (self.hostnames.is_empty() || has_hostname()) && (self.common_names.is_empty() || has_common_name())
    }
}

impl ClientCertVerifier for AllowedNamesVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.verifier.verify_client_cert(certificate, intermediates, now)?;
        if !self.allows(certificate) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

/// Returns the last common name of a certificate's subject, as Go does.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let name = parsed.subject().iter_common_name().last()?.as_str().ok()?;
    (!name.is_empty()).then(|| name.to_owned())
}

/// Returns whether a certificate is valid for this host name or address.
fn is_valid_for(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    let parsed = ParsedCertificate::try_from(certificate);
    parsed.is_ok_and(|parsed| verify_server_name(&parsed, name).is_ok())
}

/// Returns true if a peer's certificate matches its source address. As in etcd, a SAN must be the
/// address, resolve to the address, or match the address's reverse DNS name. A certificate without
/// IP or DNS SANs matches any address.
pub async fn allows_address(certificate: &CertificateDer<'_>, address: IpAddr) -> bool {
    // A dual-stack listener reports IPv4 peers with IPv4-mapped addresses.
    let address = address.to_canonical();
    let Some(names) = subject_alt_names(certificate) else { return false };
    if names.is_empty()
        || names.iter().any(|name| matches!(name, SubjectAltName::Address(listed) if *listed == address))
    {
        return true;
    }

    for name in names {
        let SubjectAltName::Host(host) = name else { continue };
        let resolved = tokio::net::lookup_host((host.as_str(), 0)).await;
        if resolved.is_ok_and(|mut addresses| addresses.any(|resolved| resolved.ip() == address)) {
            return true;
        }
    }

    // A wildcard cannot be resolved, so match it against the reverse lookup.
    let hostname = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&address)).await;
    let hostname =
        hostname.ok().and_then(Result::ok).and_then(|hostname| ServerName::try_from(hostname).ok());
    hostname.is_some_and(|hostname| is_valid_for(certificate, &hostname))
}

enum SubjectAltName {
    Address(IpAddr),
    Host(String),
}

/// Returns the addresses and host names of a certificate, or `None` if it cannot be read.
fn subject_alt_names(certificate: &CertificateDer<'_>) -> Option<Vec<SubjectAltName>> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let Some(extension) = parsed.subject_alternative_name().ok()? else { return Some(Vec::new()) };

    let convert = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(host) => Some(SubjectAltName::Host((*host).to_owned())),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(SubjectAltName::Address)
        }
        _ => None,
    };
    Some(extension.value.general_names.iter().filter_map(convert).collect())
}
