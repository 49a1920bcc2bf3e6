//! The CA that signs for `tenure secure`: a generated one, or the operator's own.
//!
//! Its key may be RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519, in PKCS#8, PKCS#1 or
//! SEC1. Its name constraints must permit all hosts and `--names`. A CA that is removed from `ca.crt`
//! stays in each host's copy until that copy is deleted.

use std::collections::BTreeSet;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, PublicKeyData, SigningKey,
};
use rustls::pki_types::CertificateDer;
use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::x509::X509Version;

use super::files::{self, KeyFiles};
use super::verify::{self, Subject};
use crate::failure::Failure;
use crate::output::warn;

pub const DAYS_DEFAULT: u32 = 1825;
/// Lifetime of a generated CA, in days.
pub const VALIDITY_DAYS: u32 = 7300;
/// Position of the issuer among the fields of a version 3 `TBSCertificate` (RFC 5280, 4.1).
const ISSUER_FIELD: usize = 3;
/// Position of the `TBSCertificate`, which holds the signed fields, in a certificate.
const SIGNED_PART: usize = 0;
/// Position of the signature in a certificate.
const SIGNATURE_PART: usize = 2;

pub struct Ca {
    /// All certificates of `ca.crt`. There are several in a chain, or while the CA is replaced.
    pub trusted: Vec<CertificateDer<'static>>,
    /// The signing certificate, followed by its issuers as far as `ca.crt` has them.
    pub chain: Vec<CertificateDer<'static>>,
    /// The earliest expiry in `chain`.
    pub not_after: OffsetDateTime,
    /// The certificates of `chain` that are not self-signed, as PEM.
    intermediates: String,
    /// The encoded subject of the signing certificate.
    subject: Vec<u8>,
    key_id: Option<Vec<u8>>,
    key: KeyPair,
}

impl Ca {
    /// Generates the certificate and key of a new CA.
    pub fn generate() -> Result<KeyFiles, Failure> {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let name = format!("Tenure CA {:08x}", rand::random::<u32>());
        parameters.distinguished_name.push(DnType::CommonName, name);
        (parameters.not_before, parameters.not_after) = validity_period(VALIDITY_DAYS);

        let key_pair = KeyPair::generate().map_err(generation_failure)?;
        let signed = parameters.self_signed(&key_pair).map_err(generation_failure)?;
        Ok(KeyFiles { certificate: signed.pem(), key: key_pair.serialize_pem() })
    }

    /// Parses the contents of `ca.crt` and `ca.key` in `directory`, and checks that they can issue
    /// certificates, apart from their expiry. Prints a warning if `ca.crt` lacks the root CA or trusts
    /// more of the chain than the signing CA.
    pub fn parse(directory: &Path, contents: &KeyFiles) -> Result<Ca, Failure> {
        let invalid = |name: &str, problem: String| {
            Failure::failed(format!("invalid CA file {}: {problem}", directory.join(name).display()))
        };
        let invalid_certificate = |problem| invalid("ca.crt", problem);

        let trusted = files::parse_certificates(&contents.certificate).map_err(invalid_certificate)?;
        if contents.certificate.contains("PRIVATE KEY-----") {
            let problem = "it contains a private key, but is copied to every host; move the key to ca.key";
            return Err(invalid_certificate(problem.to_owned()));
        }
        let parsed: Result<Vec<_>, _> = trusted.iter().map(verify::parse).collect();
        let parsed = parsed.map_err(invalid_certificate)?;

        let key = files::parse_key(&contents.key).map_err(|problem| invalid("ca.key", problem))?;
        let public_key = key.subject_public_key_info();
        let chain_positions = find_chain(&parsed, &public_key);
        let Some(signing) = chain_positions.first().map(|position| &parsed[*position]) else {
            let problem = "the key does not match any certificate in ca.crt; use the CA's private key";
            return Err(invalid("ca.key", problem.to_owned()));
        };

        // Check each CA of the chain. The chain is valid until the first of them expires.
        let mut not_after = signing.validity().not_after.to_datetime();
        let mut intermediates = String::new();
        for position in &chain_positions {
            let certificate = &parsed[*position];
            check_issuer(certificate)
                .map_err(|problem| invalid_certificate(format!("{} {problem}", certificate.subject())))?;
            not_after = not_after.min(certificate.validity().not_after.to_datetime());
            if !is_self_issued(certificate) {
                intermediates += &to_pem(&trusted[*position]);
            }
        }
        warn_about_trust(&parsed, &chain_positions);

        let key_id = subject_key_id(signing);
        let subject = signing.subject().as_raw().to_vec();
        let chain = chain_positions.iter().map(|position| trusted[*position].clone()).collect();
        Ok(Ca { trusted: trusted.clone(), chain, not_after, intermediates, subject, key_id, key })
    }

    pub fn has_expired(&self) -> bool {
        now() > self.not_after
    }

    /// Fails with the remedy if this CA, which is that of `directory`, has expired.
    pub fn check_expiry(&self, directory: &Path) -> Result<(), Failure> {
        if !self.has_expired() {
            return Ok(());
        }

        let remedy = if files::is_bundle(directory) {
            "replace it with `tenure secure --rotate-ca trust`"
        } else {
            "generate a new one and all certificates in another --out"
        };
        Err(Failure::failed(format!(
            "invalid CA file {}: it expired on {}; renew the CA, or {remedy}",
            directory.join("ca.crt").display(),
            self.not_after.date()
        )))
    }

    /// Generates a key and its certificate, which lasts `days` or until the CA expires. The
    /// certificate is followed by the intermediate CAs, for clients that trust only the root CA.
    pub fn issue(&self, mut parameters: CertificateParams, days: u32) -> Result<KeyFiles, Failure> {
        let (not_before, not_after) = validity_period(days);
        parameters.not_before = not_before;
        parameters.not_after = not_after.min(self.not_after);
        parameters.use_authority_key_identifier_extension = self.key_id.is_some();

        // Sign a draft with a placeholder issuer name, which `replace_issuer` corrects.
        let mut issuer = CertificateParams::default();
        issuer.key_identifier_method = KeyIdMethod::PreSpecified(self.key_id.clone().unwrap_or_default());
        let key_pair = KeyPair::generate().map_err(generation_failure)?;
        let draft =
            parameters.signed_by(&key_pair, &Issuer::new(issuer, &self.key)).map_err(generation_failure)?;

        let certificate = to_pem(&self.replace_issuer(draft.der())?) + &self.intermediates;
        Ok(KeyFiles { certificate, key: key_pair.serialize_pem() })
    }

    /// Sets a certificate's issuer to the CA's subject, byte for byte, and signs it again. rcgen
    /// cannot represent a name that repeats an attribute, such as `DC=example, DC=com`.
    fn replace_issuer(&self, certificate: &[u8]) -> Result<Vec<u8>, Failure> {
        let split = |der: &[u8]| {
            yasna::parse_der(der, |reader| reader.collect_sequence_of(|field| field.read_der()))
                .map_err(generation_failure)
        };
        let join = |fields: &[Vec<u8>]| {
            yasna::construct_der(|writer| {
                writer
                    .write_sequence(|writer| fields.iter().for_each(|field| writer.next().write_der(field)));
            })
        };

        // A certificate consists of the signed fields, the algorithm and the signature.
        let mut parts = split(certificate)?;
        let mut fields = split(&parts[SIGNED_PART])?;
        fields[ISSUER_FIELD].clone_from(&self.subject);
        parts[SIGNED_PART] = join(&fields);

        let signature = self.key.sign(&parts[SIGNED_PART]).map_err(generation_failure)?;
        parts[SIGNATURE_PART] =
            yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, signature.len() * 8));
        Ok(join(&parts))
    }
}

/// Returns the positions of the certificate for `public_key` and of its issuers. Of the
/// certificates of a renewed CA, the one that expires last is chosen.
fn find_chain(certificates: &[X509Certificate<'_>], public_key: &[u8]) -> Vec<usize> {
    let find = |matches: &dyn Fn(&X509Certificate<'_>) -> bool| {
        let matching = certificates.iter().enumerate().filter(|(_, certificate)| matches(certificate));
        matching.max_by_key(|(_, certificate)| certificate.validity().not_after).map(|(position, _)| position)
    };

    let mut chain = Vec::new();
    let mut next = find(&|certificate| certificate.public_key().raw == public_key);
    while let Some(position) = next.filter(|position| !chain.contains(position)) {
        chain.push(position);
        let child = &certificates[position];
        if is_self_issued(child) {
            break;
        }
        next = find(&|certificate| certificate.subject().as_raw() == child.issuer().as_raw());
    }
    chain
}

/// Returns the certificate's subject key identifier, if it has that extension.
fn subject_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    })
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

/// Checks the properties of a CA certificate that rustls ignores in a trust anchor, but that Go and
/// OpenSSL enforce.
fn check_issuer(certificate: &X509Certificate<'_>) -> Result<(), String> {
    // Version 1 has no extensions that could mark a CA.
    if !certificate.is_ca() && certificate.version() != X509Version::V1 {
        return Err(
            "is not a CA: it lacks the basic constraint CA:TRUE; use the certificate of a CA".to_owned()
        );
    }
    if certificate.key_usage().ok().flatten().is_some_and(|usage| !usage.value.key_cert_sign()) {
        return Err("lacks the key usage keyCertSign; use a CA that may sign certificates".to_owned());
    }
    if let Ok(Some(usage)) = certificate.extended_key_usage()
        && !(usage.value.any || usage.value.server_auth && usage.value.client_auth)
    {
        return Err("does not allow both serverAuth and clientAuth; use a CA that allows both".to_owned());
    }

    let validity = certificate.validity();
    if now() < validity.not_before.to_datetime() {
        return Err(format!("is not valid before {}; check the clock", validity.not_before));
    }
    Ok(())
}

/// Warns about the consequences of signing with an intermediate CA.
fn warn_about_trust(certificates: &[X509Certificate<'_>], chain: &[usize]) {
    let Some(top) = chain.last().map(|position| &certificates[*position]) else { return };
    if !is_self_issued(top) {
        warn(&format!("ca.crt lacks the root CA; clients that use OpenSSL must also trust {}", top.issuer()));
    }
    if chain.len() > 1 {
        warn(&format!(
            "members will accept any client certificate that chains to {}, including one for root; to \
             prevent that, keep only the signing CA in ca.crt",
            top.subject()
        ));
    }
}

pub fn to_pem(certificate: &[u8]) -> String {
    // 48 bytes give a line of 64 characters.
    let lines: Vec<String> = certificate.chunks(48).map(|chunk| STANDARD.encode(chunk)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

pub fn now() -> OffsetDateTime {
    std::time::SystemTime::now().into()
}

/// Returns a certificate's validity period. It starts a day ago to tolerate clock skew.
pub fn validity_period(days: u32) -> (OffsetDateTime, OffsetDateTime) {
    let now = now();
    (now - Duration::days(1), now + Duration::days(i64::from(days)))
}

pub fn generation_failure(error: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("cannot generate a certificate: {error}"))
}

/// Returns the parameters of a certificate for the subject's hosts and the `loopback` names. Every
/// certificate can authenticate a client; that of a member, which has hosts, also a server.
pub fn certificate_parameters(subject: &Subject, loopback: &[&str]) -> Result<CertificateParams, Failure> {
    let mut names: BTreeSet<String> = subject.hosts.iter().cloned().collect();
    names.extend(loopback.iter().map(|name| (*name).to_owned()));

    let mut parameters = CertificateParams::new(Vec::from_iter(names)).map_err(generation_failure)?;
    parameters.distinguished_name.push(DnType::CommonName, &subject.common_name);
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    if !subject.hosts.is_empty() {
        parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    Ok(parameters)
}
