//! The verifiers that rustls calls during a handshake.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::certificate::{Certificate, Usage};
use crate::revocation::Revocations;
use crate::signatures;
use crate::trust::TrustStore;

/// Verifies the certificates of clients or of servers.
#[derive(Debug)]
pub struct Verifier {
    pub trust: Arc<TrustStore>,
    pub revocations: Option<Arc<Revocations>>,
    pub allowed_clients: AllowedNames,
}

/// The names that a client's certificate must have. An empty list allows any name.
#[derive(Clone, Debug, Default)]
pub struct AllowedNames {
    pub hostnames: Vec<ServerName<'static>>,
    pub common_names: Vec<String>,
}

impl AllowedNames {
    fn allows(&self, certificate: &Certificate<'_>) -> bool {
        let has_hostname = self.hostnames.iter().any(|name| certificate.is_valid_for(name));
        let has_common_name = certificate.common_name().is_some_and(|name| self.common_names.contains(&name));
        (self.hostnames.is_empty() || has_hostname) && (self.common_names.is_empty() || has_common_name)
    }
}

impl Verifier {
    /// Creates a verifier without a CRL and without a restriction of names.
    pub fn new(trust: Arc<TrustStore>) -> Verifier {
        Verifier { trust, revocations: None, allowed_clients: AllowedNames::default() }
    }

    /// Verifies a chain and checks that none of its certificates is revoked. Ignores names.
    pub fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), Error> {
        let issuers = self.trust.verify(leaf, intermediates, usage, now)?;
        let Some(revocations) = &self.revocations else { return Ok(()) };

        let issuers: Vec<_> = issuers.iter().map(|der| Certificate::parse(der)).collect::<Result<_, _>>()?;
        let mut presented = vec![Certificate::parse(leaf)?];
        for der in intermediates {
            presented.push(Certificate::parse(der)?);
        }

        // An intermediate in the CA file counts too, or a client could evade its revocation by not
        // sending it. Unlike a root, an intermediate has an issuer other than itself.
        let mut intermediate_issuers = issuers.iter().filter(|ca| !ca.is_self_issued());
        if presented.iter().any(|certificate| revocations.contains(certificate, &issuers, &self.trust))
            || intermediate_issuers.any(|ca| revocations.contains(ca, &issuers, &self.trust))
        {
            return Err(CertificateError::Revoked.into());
        }

        // The verified path ends at its first trusted certificate, but the CA file may continue it.
        let top = issuers.last().unwrap_or(&presented[0]);
        if self.has_only_revoked_issuers(&[top], &issuers, revocations) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }

    /// Returns whether the CA file has issuers of the last certificate in `path`, and each of them is
    /// revoked or below a revoked one. A CA has several certificates if it was renewed or cross-signed.
    fn has_only_revoked_issuers(
        &self,
        path: &[&Certificate<'_>],
        verified: &[Certificate<'_>],
        revocations: &Revocations,
    ) -> bool {
        let Some(last) = path.last().filter(|last| !last.is_self_issued()) else { return false };
        let mut issuers = self.trust.issuers_of(last);
        issuers.retain(|ca| path.iter().all(|below| below.0.as_raw() != ca.0.as_raw()));

        let is_revoked = |ca: &Certificate<'_>| {
            (!ca.is_self_issued() && revocations.contains(ca, verified, &self.trust))
                || self.has_only_revoked_issuers(&[path, &[ca]].concat(), verified, revocations)
        };
        !issuers.is_empty() && issuers.iter().all(is_revoked)
    }
}

/// Implements the methods that check a handshake's signature, which all verifiers do alike.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            signatures::verify_handshake(message, certificate, signed, false)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            signatures::verify_handshake(message, certificate, signed, true)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            signatures::supported_schemes()
        }
    };
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust.subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_chain(leaf, intermediates, Usage::Client, now)?;
        if !self.allowed_clients.allows(&Certificate::parse(leaf)?) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_chain(leaf, intermediates, Usage::Server, now)?;

        let leaf = Certificate::parse(leaf)?;
        if !leaf.is_valid_for(name) {
            let hostnames = leaf.hostnames().map(|hostname| hostname.escape_debug().to_string());
            let presented = hostnames.chain(leaf.addresses().map(|address| address.to_string())).collect();
            return Err(
                CertificateError::NotValidForNameContext { expected: name.to_owned(), presented }.into()
            );
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Accepts any server certificate. Those of `--peer-auto-tls` have no common CA.
#[derive(Debug)]
pub struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
