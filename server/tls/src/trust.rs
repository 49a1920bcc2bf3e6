//! Trusted certificates, and the verification of a chain against them.
//!
//! webpki builds the path, and checks its signatures and name constraints. It knows only the name
//! and the key of a trusted certificate, so each path that it finds must also pass the rules in
//! `certificate`. Two cases need no path building and are decided here: a certificate that is
//! itself trusted, and one that a trusted CA signed directly, in a form that webpki rejects.

use std::cell::Cell;
use std::collections::BTreeMap;

use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};

use crate::certificate::{Certificate, Usage, parse_pem_chain};
use crate::errors::refusal;
use crate::signatures;

/// The contents of a CA file, or the system's CAs.
#[derive(Debug, Default)]
pub struct TrustStore {
    // The three lists have the same order.
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    subjects: Vec<DistinguishedName>,
}

/// The issuers of a verified certificate, from its own up to the trusted one.
pub(crate) type Issuers = Vec<CertificateDer<'static>>;

/// Reason why a certificate has no acceptable path to a trusted CA.
enum PathError {
    /// A path exists, but one of its CAs breaks the rules in `certificate`.
    IssuerRefused(Error),
    Webpki(webpki::Error),
}

impl TrustStore {
    pub fn from_pem(pem: &[u8]) -> Result<TrustStore, String> {
        let mut store = TrustStore::default();
        for (index, der) in parse_pem_chain(pem)?.into_iter().enumerate() {
            store.add(der).map_err(|error| format!("certificate {} is invalid: {error}", index + 1))?;
        }
        Ok(store)
    }

    /// Loads the system's CAs. Returns `None` if there are none.
    pub fn system() -> Option<TrustStore> {
        let mut store = TrustStore::default();
        for der in rustls_native_certs::load_native_certs().certs {
            // One unreadable certificate must not disable the others.
            let _ = store.add(der);
        }
        (!store.certificates.is_empty()).then_some(store)
    }

    fn add(&mut self, der: CertificateDer<'static>) -> Result<(), webpki::Error> {
        let anchor = webpki::anchor_from_trusted_cert(&der)?.to_owned();
        self.subjects.push(DistinguishedName::in_sequence(&anchor.subject));
        self.anchors.push(anchor);
        self.certificates.push(der);
        Ok(())
    }

    pub(crate) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    pub(crate) fn certificates(&self) -> impl Iterator<Item = Certificate<'_>> {
        self.certificates.iter().filter_map(|der| Certificate::parse(der).ok())
    }

    /// Returns the certificates, without those that a later one with the same name and key replaces.
    pub fn current_certificates(&self) -> Vec<Certificate<'_>> {
        let mut certificates: Vec<_> = self.certificates().collect();
        certificates.sort_by_key(Certificate::expiry);

        let mut latest = BTreeMap::new();
        for certificate in certificates {
            let name_and_key = [certificate.0.subject().as_raw(), certificate.0.public_key().raw].concat();
            latest.insert(name_and_key, certificate);
        }
        latest.into_values().collect()
    }

    /// Verifies a certificate with the intermediates that came with it. Does not check its names.
    /// Returns the CAs of the verified path, which are none if the certificate itself is trusted.
    pub(crate) fn verify(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<Issuers, Error> {
        let leaf = Certificate::parse(der)?;
        leaf.check_as_leaf(usage, now)?;
        if self.certificates.iter().any(|trusted| trusted.as_ref() == der.as_ref()) {
            return Ok(Vec::new());
        }

        match self.find_path(der, intermediates, usage, now) {
            Ok(issuers) => Ok(issuers),
            Err(PathError::IssuerRefused(error)) => Err(error),
            // webpki rejects some certificates that etcd accepts, so verify those without it.
            Err(PathError::Webpki(
                webpki::Error::UnsupportedCertVersion
                | webpki::Error::CaUsedAsEndEntity
                | webpki::Error::UnsupportedCriticalExtension,
            )) => {
                let has_intermediates = !intermediates.is_empty();
                self.verify_directly(&leaf, has_intermediates, usage, now)
            }
            Err(PathError::Webpki(error)) => Err(convert_path_error(error)),
        }
    }

    /// Searches with webpki for a path from `der` to a trusted CA in which every CA passes
    /// [`check_issuers`]. Returns the CAs of that path.
    fn find_path(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<Issuers, PathError> {
        let certificate = EndEntityCert::try_from(der).map_err(PathError::Webpki)?;

        // webpki's callback can only return webpki's errors, so the reason is kept here.
        let refused_path = Cell::new(None);
        let check_path = |path: &VerifiedPath<'_>| {
            check_issuers(&self.issuers(path), usage, now).map_err(|error| {
                refused_path.set(Some(error));
                webpki::Error::UnknownIssuer
            })
        };
        // `Verifier` checks revocations itself.
        let revocations = None;
        let result = certificate.verify_for_usage(
            &signatures::ALGORITHMS,
            &self.anchors,
            intermediates,
            now,
            AnyUsage,
            revocations,
            Some(&check_path),
        );

        match (result, refused_path.take()) {
            (Ok(path), _) => Ok(self.issuers(&path)),
            (Err(_), Some(error)) => Err(PathError::IssuerRefused(error)),
            (Err(error), None) => Err(PathError::Webpki(error)),
        }
    }

    /// Returns the CAs of a path: its intermediates, then the trusted certificate.
    fn issuers(&self, path: &VerifiedPath<'_>) -> Issuers {
        let anchor = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let intermediates =
            path.intermediate_certificates().map(|certificate| certificate.der().into_owned());
        // An empty certificate does not parse, so a path with an unknown anchor would be refused.
        let trusted =
            anchor.map_or_else(|| Vec::<u8>::new().into(), |index| self.certificates[index].clone());
        intermediates.chain([trusted]).collect()
    }

    /// Verifies that a trusted CA without name constraints signed `leaf`. Returns that CA.
    /// `has_intermediates` only selects the error for an unknown issuer.
    fn verify_directly(
        &self,
        leaf: &Certificate<'_>,
        has_intermediates: bool,
        usage: Usage,
        now: UnixTime,
    ) -> Result<Issuers, Error> {
        let unsupported = || {
            refusal(format!(
                "the certificate {} or an intermediate has X.509 version 1, a critical extension such as \
                 policies, or CA:TRUE on the leaf; such a certificate is accepted only if its direct issuer \
                 is in the CA file and has no name constraints",
                leaf.subject()
            ))
        };
        // Several trusted CAs may have the issuer's name. Try each, and report the last failure.
        let mut last_error =
            if has_intermediates { unsupported() } else { CertificateError::UnknownIssuer.into() };

        for (der, anchor) in self.certificates.iter().zip(&self.anchors) {
            let Ok(issuer) = Certificate::parse(der) else { continue };
            if issuer.0.subject().as_raw() != leaf.0.issuer().as_raw() {
                continue;
            }

            if !signatures::is_signed_by(leaf, &issuer) {
                last_error = CertificateError::BadSignature.into();
                continue;
            }
            if anchor.name_constraints.is_some() {
                last_error = unsupported();
                continue;
            }

            let cas_below = 0;
            match issuer.check_as_issuer(cas_below, usage, now) {
                Ok(()) => return Ok(vec![der.clone()]),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

fn check_issuers(issuers: &Issuers, usage: Usage, now: UnixTime) -> Result<(), Error> {
    for (cas_below, der) in issuers.iter().enumerate() {
        Certificate::parse(der)?.check_as_issuer(cas_below, usage, now)?;
    }
    Ok(())
}

/// Leaves the extended key usage to `certificate`, which also knows `anyExtendedKeyUsage`.
struct AnyUsage;

impl ExtendedKeyUsageValidator for AnyUsage {
    fn validate(&self, mut purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        // webpki requires that the extension is read to its end.
        purposes.try_for_each(|purpose| purpose.map(drop))
    }
}

/// Converts webpki's reason for finding no path. The leaf's own dates were checked before.
fn convert_path_error(error: webpki::Error) -> Error {
    use webpki::Error::*;

    refusal(match error {
        UnknownIssuer => return CertificateError::UnknownIssuer.into(),
        InvalidSignatureForPublicKey => return CertificateError::BadSignature.into(),
        CertExpired { .. } | InvalidCertValidity => "an intermediate certificate has expired",
        CertNotValidYet { .. } => "an intermediate certificate is not valid yet",
        EndEntityUsedAsCa => "an intermediate certificate is not a CA: it lacks basicConstraints CA:TRUE",
        PathLenConstraintViolated => "the chain exceeds the path length constraint of an intermediate CA",
        NameConstraintViolation => "the name constraints of a CA exclude one of its names",
        UnsupportedSignatureAlgorithmContext(_) | UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            "unsupported signature algorithm; use SHA-256, SHA-384 or SHA-512 with RSA, P-256, P-384 or \
             P-521, or use Ed25519"
        }
        other => return refusal(format!("cannot verify the chain: {other}")),
    })
}
