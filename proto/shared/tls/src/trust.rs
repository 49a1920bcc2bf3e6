//! Trusted certificates, and the verification of a chain against them.
//!
//! As in Go, a certificate is accepted if it is itself trusted, or if any path leads from it through
//! the presented intermediates to a trusted CA. No library's search decides as etcd does:
//!
//! - webpki refuses X.509 version 1, critical policies, and constraints on URIs, email addresses and
//!   directory names.
//! - AWS-LC's `X509_verify_cert` refuses a permitted URI with a user, and accepts SHA-1, negative serial
//!   numbers and chains that exceed the root's path length. The crate `openssl` would also make libclang
//!   a prerequisite, because it generates its bindings for AWS-LC during the build.

use std::collections::BTreeMap;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error};

use crate::certificate::{Certificate, Usage, parse_pem_chain};
use crate::errors::refusal;
use crate::{constraints, signatures};

/// Maximum number of intermediates in a path.
const INTERMEDIATES_MAX: usize = 8;
/// Maximum number of issuers that a search tries, plus the signatures that it verifies.
const STEPS_MAX: usize = 200;

/// The contents of a CA file, or the system's CAs.
#[derive(Debug, Default)]
pub struct TrustStore {
    // Both lists have the same order.
    certificates: Vec<CertificateDer<'static>>,
    subjects: Vec<DistinguishedName>,
}

/// The issuers of a verified certificate, from its own up to the trusted one.
pub(crate) type Issuers = Vec<CertificateDer<'static>>;

impl TrustStore {
    pub fn from_pem(pem: &[u8]) -> Result<TrustStore, String> {
        Ok(TrustStore::from_certificates(parse_pem_chain(pem)?))
    }

    /// Trusts the certificates, except those that cannot be parsed.
    pub fn from_certificates(certificates: Vec<CertificateDer<'static>>) -> TrustStore {
        let mut store = TrustStore::default();
        for der in certificates {
            let Ok(certificate) = Certificate::parse(&der) else { continue };
            store.subjects.push(certificate.0.subject().as_raw().to_vec().into());
            store.certificates.push(der);
        }
        store
    }

    /// Loads the system's CAs. Returns `None` if there are none.
    pub fn system() -> Option<TrustStore> {
        let store = TrustStore::from_certificates(rustls_native_certs::load_native_certs().certs);
        (!store.certificates.is_empty()).then_some(store)
    }

    pub(crate) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    pub(crate) fn certificates(&self) -> impl Iterator<Item = Certificate<'_>> {
        self.certificates.iter().filter_map(|der| Certificate::parse(der).ok())
    }

    /// Returns the trusted CAs that have signed `certificate`.
    pub(crate) fn issuers_of(&self, certificate: &Certificate<'_>) -> Vec<Certificate<'_>> {
        let trusted = self.certificates.iter().zip(&self.subjects);
        let named = trusted.filter(|(_, subject)| subject.as_ref() == certificate.0.issuer().as_raw());
        let cas = named.filter_map(|(der, _)| Certificate::parse(der).ok());
        cas.filter(|ca| signatures::verify_certificate(certificate, ca).is_ok()).collect()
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

        let intermediates: Vec<_> =
            intermediates.iter().filter_map(|der| Certificate::parse(der).ok()).collect();
        let mut search = Search {
            trust: self,
            intermediates: &intermediates,
            usage,
            now,
            steps: 0,
            signature_error: None,
            rule_error: None,
        };
        let issuers = search.extend(&[&leaf])?;

        // The reason of the path that came closest to being valid.
        let error = search.rule_error.or(search.signature_error);
        issuers.ok_or_else(|| error.unwrap_or(CertificateError::UnknownIssuer.into()))
    }
}

/// A depth-first search for a valid path. It follows names, and verifies a path only once that has
/// reached a trusted CA.
struct Search<'a> {
    trust: &'a TrustStore,
    intermediates: &'a [Certificate<'a>],
    usage: Usage,
    now: UnixTime,
    steps: usize,
    signature_error: Option<Error>,
    /// The reason for refusing a path whose signatures are valid.
    rule_error: Option<Error>,
}

impl<'a> Search<'a> {
    /// Continues `path`, which starts with the leaf. Returns the issuers of the first valid path.
    ///
    /// # Errors
    /// Fails after [`STEPS_MAX`] steps.
    fn extend(&mut self, path: &[&Certificate<'a>]) -> Result<Option<Issuers>, Error> {
        let Some(issuer_name) = path.last().map(|last| last.0.issuer().as_raw()) else { return Ok(None) };

        let trust = self.trust;
        let trusted = trust.certificates.iter().zip(&trust.subjects);
        for (der, _) in trusted.filter(|(_, subject)| subject.as_ref() == issuer_name) {
            let ca = Certificate::parse(der)?;
            let complete = [path, &[&ca]].concat();
            if self.is_valid(&complete)? {
                return Ok(Some(complete[1..].iter().map(|ca| ca.0.as_raw().to_vec().into()).collect()));
            }
        }

        if path.len() > INTERMEDIATES_MAX {
            return Ok(None);
        }
        for ca in self.intermediates.iter().filter(|ca| ca.0.subject().as_raw() == issuer_name) {
            let is_loop = path
                .iter()
                .any(|used| used.0.subject().as_raw() == issuer_name && used.public_key() == ca.public_key());
            if is_loop {
                continue;
            }

            self.count_step()?;
            if let Some(issuers) = self.extend(&[path, &[ca]].concat())? {
                return Ok(Some(issuers));
            }
        }
        Ok(None)
    }

    /// Verifies a path from the leaf to a trusted CA, and records the reason if it is invalid.
    fn is_valid(&mut self, path: &[&Certificate<'_>]) -> Result<bool, Error> {
        // Start at the top, so that no time is spent on keys that a stranger has chosen.
        for pair in path.windows(2).rev() {
            self.count_step()?;
            if let Err(error) = signatures::verify_certificate(pair[0], pair[1]) {
                self.signature_error = Some(error);
                return Ok(false);
            }
        }

        let checked = path.iter().enumerate().skip(1).try_for_each(|(position, ca)| {
            if position < path.len() - 1 {
                ca.check_as_intermediate()?;
            }
            let cas_below = position - 1;
            ca.check_as_issuer(cas_below, self.usage, self.now)?;
            constraints::check(ca, &path[..position])
        });
        Ok(checked.map_err(|error| self.rule_error = Some(error)).is_ok())
    }

    fn count_step(&mut self) -> Result<(), Error> {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return Err(refusal("too many CAs of its chain or of the CA file have the same name"));
        }
        Ok(())
    }
}
