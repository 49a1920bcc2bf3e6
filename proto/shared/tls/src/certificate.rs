//! The rules that apply to a single certificate, as in Go's `crypto/x509`.

use std::net::IpAddr;
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, Error};
use x509_parser::prelude::{ASN1Time, GeneralName, ParsedExtension, X509Certificate, X509Error, X509Version};
use x509_parser::public_key::PublicKey;

use crate::der;
use crate::errors::refusal;

/// The prefix 2.5.29 of the standard extensions' object identifiers, in DER.
const STANDARD_EXTENSION: [u8; 2] = [0x55, 0x1d];
/// Standard extensions that may be critical: key usage, alternative names, basic constraints, name
/// constraints, CRL distribution points, extended key usage, and the four about policies.
const KNOWN_EXTENSIONS: [u8; 10] = [15, 17, 19, 30, 31, 37, 32, 33, 36, 54];
const RSA_BITS_MIN: usize = 2048;

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Client,
    Server,
}

/// A parsed certificate of any X.509 version.
pub struct Certificate<'a>(pub(crate) X509Certificate<'a>);

/// Returns the certificates in a PEM file. Fails if there is none, or if one is incomplete.
pub fn parse_pem_chain(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(crate::separate_sections(pem).as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| "a PEM section is incomplete or damaged")?;
    if chain.is_empty() {
        return Err("no certificate found; the file must be in PEM format".to_owned());
    }

    match chain.iter().position(|der| Certificate::parse(der).is_err()) {
        Some(index) => Err(format!("certificate {} is damaged", index + 1)),
        None => Ok(chain),
    }
}

impl<'a> Certificate<'a> {
    pub fn parse(der: &'a [u8]) -> Result<Certificate<'a>, Error> {
        match x509_parser::parse_x509_certificate(der) {
            Ok(([], certificate)) => Ok(Certificate(certificate)),
            _ => Err(CertificateError::BadEncoding.into()),
        }
    }

    /// Returns the subject for messages, in quotes and with control characters escaped.
    pub fn subject(&self) -> String {
        format!("{:?}", self.0.subject().to_string())
    }

    /// Returns the last common name of the subject, as Go does.
    pub fn common_name(&self) -> Option<String> {
        let name = der::text(self.0.subject().iter_common_name().last()?.attr_value())?;
        (!name.is_empty()).then_some(name)
    }

    /// Returns the end of the validity in seconds since 1970.
    pub fn expiry(&self) -> i64 {
        self.0.validity().not_after.timestamp()
    }

    /// Returns the length of the validity in seconds.
    pub fn lifetime(&self) -> i64 {
        self.expiry() - self.0.validity().not_before.timestamp()
    }

    /// Describes why the certificate is not valid at `now`. Returns `None` if it is valid.
    pub fn date_problem(&self, now: UnixTime) -> Option<String> {
        let validity = self.0.validity();
        if now > unix_time(validity.not_after) {
            return Some(format!("the certificate {} expired on {}", self.subject(), validity.not_after));
        }

        let is_early = now < unix_time(validity.not_before);
        is_early.then(|| {
            format!("the certificate {} is not valid before {}", self.subject(), validity.not_before)
        })
    }

    /// Returns the IP addresses among the subject alternative names.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.alternative_names().iter().filter_map(|name| match name {
            GeneralName::IPAddress(bytes) => address(bytes),
            _ => None,
        })
    }

    /// Returns the DNS names among the subject alternative names.
    pub fn hostnames(&self) -> impl Iterator<Item = &str> {
        self.alternative_names().iter().filter_map(|name| match name {
            GeneralName::DNSName(hostname) => Some(*hostname),
            _ => None,
        })
    }

    /// Returns whether a subject alternative name matches `name`. A leading `*` matches one label.
    pub fn is_valid_for(&self, name: &ServerName<'_>) -> bool {
        match name {
            ServerName::IpAddress(address) => {
                let address = IpAddr::from(*address).to_canonical();
                self.addresses().any(|listed| listed == address)
            }
            ServerName::DnsName(hostname) => {
                let hostname = hostname.as_ref().trim_end_matches('.');
                let parent = hostname.split_once('.').map(|(_, parent)| parent);
                self.hostnames().any(|listed| match listed.strip_prefix("*.") {
                    Some(domain) => parent.is_some_and(|parent| parent.eq_ignore_ascii_case(domain)),
                    None => listed.eq_ignore_ascii_case(hostname),
                })
            }
            _ => false,
        }
    }

    pub(crate) fn alternative_names(&self) -> &[GeneralName<'a>] {
        let extension = self.0.subject_alternative_name().ok().flatten();
        extension.map_or(&[], |extension| &extension.value.general_names)
    }

    pub(crate) fn is_self_issued(&self) -> bool {
        self.0.subject().as_raw() == self.0.issuer().as_raw()
    }

    pub(crate) fn public_key(&self) -> SubjectPublicKeyInfoDer<'a> {
        self.0.tbs_certificate.subject_pki.raw.into()
    }

    /// Checks the certificate of a client or server, apart from its issuer and its names.
    pub(crate) fn check_as_leaf(&self, usage: Usage, now: UnixTime) -> Result<(), Error> {
        let not_before = unix_time(self.0.validity().not_before);
        let not_after = unix_time(self.0.validity().not_after);
        if now > not_after {
            return Err(CertificateError::ExpiredContext { time: now, not_after }.into());
        }
        if now < not_before {
            return Err(CertificateError::NotValidYetContext { time: now, not_before }.into());
        }

        // A DER integer is negative if its highest bit is set.
        if self.0.raw_serial().first().is_some_and(|byte| *byte >= 0x80) {
            return Err(refusal(format!("the certificate {} has a negative serial number", self.subject())));
        }
        if let Ok(PublicKey::RSA(key)) = self.0.public_key().parsed()
            && key.key_size() < RSA_BITS_MIN
        {
            let subject = self.subject();
            return Err(refusal(format!(
                "the certificate {subject} has an RSA key below {RSA_BITS_MIN} bits"
            )));
        }

        self.check_extensions()?;
        if self.allows(usage)? { Ok(()) } else { Err(CertificateError::InvalidPurpose.into()) }
    }

    /// Checks the additional rules for an issuer that is not in the CA file.
    pub(crate) fn check_as_intermediate(&self) -> Result<(), Error> {
        let refuse = |reason: &str| Err(refusal(format!("the intermediate {} {reason}", self.subject())));
        if self.0.version() != X509Version::V3 {
            return refuse("is not a CA: it lacks X.509 version 3");
        }

        // Policies are not evaluated, so a CA that insists on them cannot be obeyed.
        let requires_policy =
            self.0.iter_extensions().filter(|extension| extension.critical).any(|extension| {
                matches!(extension.parsed_extension(), ParsedExtension::PolicyConstraints(constraints)
                if constraints.require_explicit_policy.is_some())
            });
        if requires_policy {
            return refuse("requires an explicit policy, which is not supported; add it to the CA file");
        }
        Ok(())
    }

    /// Checks that the certificate may sign a chain that has `cas_below` further CAs.
    pub(crate) fn check_as_issuer(&self, cas_below: usize, usage: Usage, now: UnixTime) -> Result<(), Error> {
        let refuse = |reason: &str| Err(refusal(format!("the issuer {} {reason}", self.subject())));
        self.check_extensions()?;

        // Version 1 has no extensions, so such a certificate is a CA if the operator trusts it.
        let constraints = self.0.basic_constraints().map_err(malformed)?.map(|extension| extension.value);
        let is_ca = match constraints {
            Some(constraints) => constraints.ca,
            None => self.0.version() == X509Version::V1,
        };
        if !is_ca {
            return refuse("is not a CA: it lacks basicConstraints CA:TRUE");
        }

        let key_usage = self.0.key_usage().map_err(malformed)?;
        // A key usage without any flag restricts nothing.
        if key_usage.is_some_and(|key_usage| key_usage.value.flags != 0 && !key_usage.value.key_cert_sign()) {
            return refuse("may not sign certificates: its key usage lacks keyCertSign");
        }

        let path_length = constraints.and_then(|constraints| constraints.path_len_constraint);
        if path_length.is_some_and(|limit| cas_below > limit as usize) {
            return refuse("has a path length constraint that the chain exceeds");
        }
        if !self.allows(usage)? {
            return refuse("has an extended key usage that lacks the required serverAuth or clientAuth");
        }

        if let Some(problem) = self.date_problem(now) {
            return Err(refusal(format!("in its chain, {problem}")));
        }
        Ok(())
    }

    /// Refuses extensions that are repeated, or critical and unknown.
    fn check_extensions(&self) -> Result<(), Error> {
        // Building the map fails if an extension is repeated.
        self.0.extensions_map().map_err(malformed)?;
        // Unreadable names must not count as no names, which the peer port allows.
        self.0.subject_alternative_name().map_err(malformed)?;

        for extension in self.0.extensions().iter().filter(|extension| extension.critical) {
            let number = extension.oid.as_bytes().strip_prefix(&STANDARD_EXTENSION);
            if !matches!(number, Some([number]) if KNOWN_EXTENSIONS.contains(number)) {
                let subject = self.subject();
                let oid = &extension.oid;
                return Err(refusal(format!(
                    "the certificate {subject} has the unknown critical extension {oid}"
                )));
            }
        }
        Ok(())
    }

    /// Returns whether the extended key usage, if there is one, includes `usage`.
    fn allows(&self, usage: Usage) -> Result<bool, Error> {
        let Some(extension) = self.0.extended_key_usage().map_err(malformed)? else { return Ok(true) };
        let is_listed = match usage {
            Usage::Client => extension.value.client_auth,
            Usage::Server => extension.value.server_auth,
        };
        Ok(is_listed || extension.value.any)
    }
}

/// Decodes the IP address in a subject alternative name.
pub(crate) fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?;
    Some(address.to_canonical())
}

fn malformed(_: X509Error) -> Error {
    CertificateError::BadEncoding.into()
}

fn unix_time(time: ASN1Time) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(time.timestamp().try_into().unwrap_or(0)))
}
