//! Verifies the signatures of handshakes and certificates with a bare public key.

use std::sync::LazyLock;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::SignatureVerificationAlgorithm;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use webpki::RawPublicKeyEntity;
use x509_parser::asn1_rs::{FromDer, Oid};

use crate::certificate::Certificate;
use crate::errors::refusal;

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| crate::crypto_provider().signature_verification_algorithms);

pub(crate) fn supported_schemes() -> Vec<SignatureScheme> {
    ALGORITHMS.supported_schemes()
}

/// Verifies a handshake's signature with only the key of the certificate. rustls's own function
/// would parse the whole certificate with webpki, which rejects version 1.
pub(crate) fn verify_handshake(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
    is_tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    use SignatureScheme::{RSA_PKCS1_SHA256, RSA_PKCS1_SHA384, RSA_PKCS1_SHA512};

    // TLS 1.3 forbids PKCS #1 signatures, and allows only the first algorithm of other schemes.
    // An empty list makes the verification fail.
    let algorithms = match ALGORITHMS.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme) {
        Some((RSA_PKCS1_SHA256 | RSA_PKCS1_SHA384 | RSA_PKCS1_SHA512, _)) if is_tls13 => &[][..],
        Some((_, algorithms)) if is_tls13 => &algorithms[..1],
        Some((_, algorithms)) => *algorithms,
        None => &[][..],
    };

    if verifies(algorithms, &Certificate::parse(certificate)?, message, signed.signature()) {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

/// Verifies that the key of `issuer` signed `certificate`, with the algorithm that this names.
pub(crate) fn verify_certificate(
    certificate: &Certificate<'_>,
    issuer: &Certificate<'_>,
) -> Result<(), Error> {
    let signed = &certificate.0.tbs_certificate;
    let is_named = |algorithm: &Algorithm| {
        Oid::from_der(&algorithm.signature_alg_id()).is_ok_and(|(_, oid)| oid == signed.signature.algorithm)
    };
    let algorithms: Vec<_> = ALGORITHMS.all.iter().copied().filter(is_named).collect();
    if algorithms.is_empty() {
        return Err(refusal(
            "unsupported signature algorithm; use SHA-256, SHA-384 or SHA-512 with RSA, P-256, P-384 or \
             P-521, or use Ed25519",
        ));
    }

    let signature = &certificate.0.signature_value;
    let is_well_formed = signed.signature == certificate.0.signature_algorithm && signature.unused_bits == 0;
    if is_well_formed && verifies(&algorithms, issuer, signed.as_ref(), &signature.data) {
        Ok(())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

/// Returns whether the key of `signer` signed `message` with one of `algorithms`.
fn verifies(algorithms: &[Algorithm], signer: &Certificate<'_>, message: &[u8], signature: &[u8]) -> bool {
    let public_key = signer.public_key();
    let Ok(key) = RawPublicKeyEntity::try_from(&public_key) else { return false };
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}
