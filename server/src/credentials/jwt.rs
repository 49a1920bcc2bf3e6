//! JSON Web Tokens with etcd's claims: `username`, `revision`, `exp` and optionally `nbf`. Other
//! services may sign them too, if they know the revision of users and roles.
//!
//! Only the configured algorithm is accepted, so a token cannot select a weaker one.
//!
//! The cryptography is ring's, which TLS uses too; this file adds only the token format. The crate
//! `jsonwebtoken` is not used: version 12 offers only aws-lc-rs and RustCrypto, each a second
//! crypto provider. Version 9 used ring but is three major versions behind, and a custom provider
//! would still need the key handling, signing and verification that make up most of this file.

use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::{hmac, signature};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls::SignatureScheme;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::SigningKey;
use serde_json::{Value, json};
use tenure_proto::internal::Author;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::tokens::{SignError, Token};
use crate::config::JwtSettings;

/// Signs and verifies tokens with one key.
pub struct Jwt {
    algorithm: &'static str,
    lifetime_s: u64,
    keys: Keys,
}

enum Keys {
    Shared(hmac::Key),
    Pair {
        /// `None` on a member that only verifies.
        private: Option<(Arc<dyn SigningKey>, SignatureScheme)>,
        public: Vec<u8>,
        verification: &'static dyn signature::VerificationAlgorithm,
    },
}

/// An algorithm with a key pair: its name, how to sign and how to verify.
type PairAlgorithm = (&'static str, SignatureScheme, &'static dyn signature::VerificationAlgorithm);

const PAIR_ALGORITHMS: [PairAlgorithm; 9] = [
    ("RS256", SignatureScheme::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256),
    ("RS384", SignatureScheme::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384),
    ("RS512", SignatureScheme::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512),
    ("PS256", SignatureScheme::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256),
    ("PS384", SignatureScheme::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384),
    ("PS512", SignatureScheme::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512),
    ("ES256", SignatureScheme::ECDSA_NISTP256_SHA256, &signature::ECDSA_P256_SHA256_FIXED),
    ("ES384", SignatureScheme::ECDSA_NISTP384_SHA384, &signature::ECDSA_P384_SHA384_FIXED),
    ("EdDSA", SignatureScheme::ED25519, &signature::ED25519),
];
const SHARED_ALGORITHMS: [(&str, hmac::Algorithm); 3] =
    [("HS256", hmac::HMAC_SHA256), ("HS384", hmac::HMAC_SHA384), ("HS512", hmac::HMAC_SHA512)];

impl Jwt {
    /// Loads the signing and verification keys for the configured algorithm.
    ///
    /// # Errors
    /// Fails if the algorithm is unsupported, or if a key is missing, unreadable, of the wrong
    /// type or not the counterpart of the other key.
    pub fn new(settings: &JwtSettings) -> Result<Jwt, String> {
        let JwtSettings { method, private_key: private_path, public_key: public_path, lifetime } = settings;
        let lifetime_s = lifetime.as_secs();

        if let Some((algorithm, hash)) = SHARED_ALGORITHMS.iter().find(|(name, _)| name == method) {
            let path = private_path
                .as_deref()
                .ok_or("sign-method HS256, HS384 or HS512 requires priv-key=FILE with the secret")?;
            let key = hmac::Key::new(*hash, &read_shared_secret(path)?);
            return Ok(Jwt { algorithm, lifetime_s, keys: Keys::Shared(key) });
        }

        let Some((algorithm, scheme, verification)) =
            PAIR_ALGORITHMS.into_iter().find(|(name, ..)| name == method)
        else {
            let names = PAIR_ALGORITHMS.iter().map(|(name, ..)| *name);
            let supported: Vec<&str> = names.chain(SHARED_ALGORITHMS.iter().map(|(name, _)| *name)).collect();
            return Err(format!(
                "sign-method={method} is not available; choose one of {}",
                supported.join(", ")
            ));
        };

        let signing_key = private_path.as_deref().map(|path| read_signing_key(path, scheme)).transpose()?;
        let public = match (public_path, &signing_key) {
            (Some(path), _) => read_public_key(path, scheme)?,
            (None, Some(key)) => {
                let public = key.public_key().ok_or("this key type also requires pub-key=FILE")?;
                extract_raw_public_key(&public)?
            }
            (None, None) => return Err("priv-key=FILE or pub-key=FILE is required".to_owned()),
        };

        let private = signing_key.map(|key| (key, scheme));
        let jwt = Jwt { algorithm, lifetime_s, keys: Keys::Pair { private, public, verification } };

        // With mismatched keys, every login would succeed and every token would be refused.
        if let (Some(private_path), Some(public_path)) = (private_path, public_path)
            && !jwt.accepts_own_signature()
        {
            return Err(format!(
                "pub-key={} does not belong to priv-key={}; replace it, or omit pub-key",
                public_path.display(),
                private_path.display()
            ));
        }
        Ok(jwt)
    }

    /// Returns true if this member can sign, and the public key verifies the signature.
    fn accepts_own_signature(&self) -> bool {
        self.sign(b"probe").is_some_and(|signature| self.is_valid_signature(b"probe", &signature))
    }

    /// Returns a signed JWT whose lifetime starts at `unix_s`. Fails without a private key.
    pub fn issue(&self, token: &Token, unix_s: u64) -> Result<String, SignError> {
        let Author { user, auth_revision } = &token.author;
        let header = json!({ "alg": self.algorithm, "typ": "JWT" });
        let claims = json!({ "username": user, "revision": auth_revision, "exp": unix_s + self.lifetime_s });

        let encode = |json: Value| URL_SAFE_NO_PAD.encode(json.to_string());
        let signed = format!("{}.{}", encode(header), encode(claims));
        let signature = self.sign(signed.as_bytes()).ok_or(SignError)?;
        Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the content of a token and its expiry time in Unix seconds. Returns `None` if the
    /// token is malformed, has the wrong algorithm or signature, or is not valid at `unix_s`.
    pub fn verify(&self, text: &[u8], unix_s: u64) -> Option<(Token, u64)> {
        let text = std::str::from_utf8(text).ok()?;
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let decode = |text: &str| -> Option<Value> {
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
        };

        // The signature is checked first, because parsed JSON takes many times its size in memory.
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        if !self.is_valid_signature(signed.as_bytes(), &signature) {
            return None;
        }
        if decode(header)?.get("alg")?.as_str() != Some(self.algorithm) {
            return None;
        }

        let claims = decode(claims)?;
        // Accept floating-point numbers, as etcd does, because some issuers write them.
        let number = |name: &str| claims.get(name)?.as_f64().map(|number| number as u64);
        let expires_s = number("exp")?;
        // The optional claim `nbf` ("not before") is the start of the token's validity.
        if claims.get("nbf").is_some() && unix_s < number("nbf")? {
            return None;
        }

        let author =
            Author { user: claims.get("username")?.as_str()?.to_owned(), auth_revision: number("revision")? };
        // A JWT carries no log index to wait for.
        (unix_s < expires_s).then_some((Token { author, index: 0 }, expires_s))
    }

    /// Signs `text`. Returns `None` if there is no private key or signing fails.
    fn sign(&self, text: &[u8]) -> Option<Vec<u8>> {
        match &self.keys {
            Keys::Shared(key) => Some(hmac::sign(key, text).as_ref().to_vec()),
            Keys::Pair { private, .. } => {
                let (key, scheme) = private.as_ref()?;
                let signature = key.choose_scheme(&[*scheme])?.sign(text).ok()?;
                // rustls encodes ECDSA signatures in DER, but JWTs use fixed-length integers.
                match scheme {
                    SignatureScheme::ECDSA_NISTP256_SHA256 => der_to_fixed(&signature, 32),
                    SignatureScheme::ECDSA_NISTP384_SHA384 => der_to_fixed(&signature, 48),
                    _ => Some(signature),
                }
            }
        }
    }

    fn is_valid_signature(&self, text: &[u8], signature: &[u8]) -> bool {
        match &self.keys {
            Keys::Shared(key) => hmac::verify(key, text, signature).is_ok(),
            Keys::Pair { public, verification, .. } => {
                let key = signature::UnparsedPublicKey::new(*verification, public);
                key.verify(text, signature).is_ok()
            }
        }
    }
}

/// Converts a DER-encoded ECDSA signature to the fixed-width form `r || s` that JWTs use. `length`
/// is the size of each integer in bytes.
fn der_to_fixed(signature: &[u8], length: usize) -> Option<Vec<u8>> {
    // Skip the sequence's tag and length. The length is one byte, as it is at most 2 * (48 + 3).
    let mut rest = signature.get(2..)?;
    let mut fixed = Vec::with_capacity(2 * length);
    for _ in 0..2 {
        // Each integer has a tag byte, a length byte and its content.
        let size = usize::from(*rest.get(1)?);
        let number = rest.get(2..2 + size)?;
        rest = rest.get(2 + size..)?;

        // Drop DER's leading sign byte, then pad with zeros on the left.
        let digits = number.strip_prefix(&[0]).unwrap_or(number);
        fixed.resize(fixed.len() + length.checked_sub(digits.len())?, 0);
        fixed.extend(digits);
    }
    Some(fixed)
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Reads the secret of an HMAC algorithm, and rejects an empty one.
fn read_shared_secret(path: &Path) -> Result<Vec<u8>, String> {
    // As in etcd, the whole file is the secret, including any trailing newline.
    let secret = read_file(path)?;
    if secret.trim_ascii().is_empty() {
        return Err(format!(
            "the secret in {} is empty, so anyone could sign tokens; write 32 random bytes into it",
            path.display()
        ));
    }
    Ok(secret)
}

/// Reads a PEM private key and checks that it supports `scheme`.
fn read_signing_key(path: &Path, scheme: SignatureScheme) -> Result<Arc<dyn SigningKey>, String> {
    let invalid = |cause: String| {
        format!("{} is not a valid private key for this sign-method: {cause}", path.display())
    };
    let key = PrivateKeyDer::from_pem_slice(&read_file(path)?).map_err(|error| invalid(error.to_string()))?;
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key)
        .map_err(|error| invalid(error.to_string()))?;

    match key.choose_scheme(&[scheme]) {
        Some(_) => Ok(key),
        None => Err(invalid("wrong key type".to_owned())),
    }
}

/// Reads a public key and checks that it suits `scheme`.
fn read_public_key(path: &Path, scheme: SignatureScheme) -> Result<Vec<u8>, String> {
    let key = parse_public_key(path, &read_file(path)?)?;

    // The length of a raw key tells its type.
    let (lengths, expected) = match scheme {
        SignatureScheme::ED25519 => (32..=32, "an Ed25519 key"),
        SignatureScheme::ECDSA_NISTP256_SHA256 => (65..=65, "a P-256 key"),
        SignatureScheme::ECDSA_NISTP384_SHA384 => (97..=97, "a P-384 key"),
        _ => (256..=1_050, "an RSA key of 2048 to 8192 bits"),
    };
    if !lengths.contains(&key.len()) {
        return Err(format!(
            "{} has the wrong key type; this sign-method requires {expected}",
            path.display()
        ));
    }
    Ok(key)
}

/// Parses a PEM public key, which may also be given as a certificate.
fn parse_public_key(path: &Path, pem: &[u8]) -> Result<Vec<u8>, String> {
    if let Ok(key) = SubjectPublicKeyInfoDer::from_pem_slice(pem) {
        return extract_raw_public_key(&key);
    }

    let invalid = |cause: String| format!("{} is not a valid public key: {cause}", path.display());
    let certificate = CertificateDer::from_pem_slice(pem).map_err(|error| invalid(error.to_string()))?;
    let (_, parsed) =
        x509_parser::parse_x509_certificate(&certificate).map_err(|error| invalid(error.to_string()))?;
    Ok(parsed.public_key().subject_public_key.data.to_vec())
}

/// Extracts the raw public key, which is the form that ring verifies with.
fn extract_raw_public_key(key: &SubjectPublicKeyInfoDer<'_>) -> Result<Vec<u8>, String> {
    let parsed = SubjectPublicKeyInfo::from_der(key.as_ref());
    let (_, parsed) = parsed.map_err(|error| format!("cannot parse the public key: {error}"))?;
    Ok(parsed.subject_public_key.data.to_vec())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use super::*;

    fn token() -> Token {
        Token { author: Author { user: "ann".to_owned(), auth_revision: 7 }, index: 0 }
    }

    fn jwt(method: &str, private_key: Option<&Path>, public_key: Option<&Path>) -> Result<Jwt, String> {
        let private_key = private_key.map(PathBuf::from);
        let public_key = public_key.map(PathBuf::from);
        let lifetime = Duration::from_secs(60);
        Jwt::new(&JwtSettings { method: method.to_owned(), private_key, public_key, lifetime })
    }

    #[test]
    fn public_key_verifies_signed_tokens() {
        let dir = tempfile::tempdir().unwrap();
        for (method, algorithm) in [
            ("ES256", &rcgen::PKCS_ECDSA_P256_SHA256),
            ("ES384", &rcgen::PKCS_ECDSA_P384_SHA384),
            ("EdDSA", &rcgen::PKCS_ED25519),
        ] {
            let pair = rcgen::KeyPair::generate_for(algorithm).unwrap();
            let private = dir.path().join("key");
            let public = dir.path().join("pub");
            std::fs::write(&private, pair.serialize_pem()).unwrap();
            std::fs::write(&public, pair.public_key_pem()).unwrap();
            let signer = jwt(method, Some(&private), None).unwrap();
            let verifier = jwt(method, None, Some(&public)).unwrap();

            // ECDSA signatures are random and vary in length.
            for _ in 0..50 {
                let text = signer.issue(&token(), 1_000).unwrap();
                assert_eq!(verifier.verify(text.as_bytes(), 1_059), Some((token(), 1_060)), "{method}");
                assert_eq!(verifier.verify(text.as_bytes(), 1_060), None, "the token has expired");
            }
            assert!(verifier.issue(&token(), 1_000).is_err(), "there is no key to sign with");
        }
    }

    #[test]
    fn hmac_accepts_only_correctly_signed_tokens() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        std::fs::write(&key, "secret\n").unwrap();
        let jwt = jwt("HS256", Some(&key), None).unwrap();

        let text = jwt.issue(&token(), 1_000).unwrap();
        assert_eq!(jwt.verify(text.as_bytes(), 1_000), Some((token(), 1_060)));

        let header = URL_SAFE_NO_PAD.encode(r#"{"alg":"none","typ":"JWT"}"#);
        let claims = text.split('.').nth(1).unwrap();
        assert_eq!(
            jwt.verify(format!("{header}.{claims}.").as_bytes(), 1_000),
            None,
            "the token is unsigned"
        );

        for invalid in ["", ".", "..", "a.b.c", &text[..text.len() - 2]] {
            assert_eq!(jwt.verify(invalid.as_bytes(), 1_000), None, "{invalid}");
        }
    }

    #[test]
    fn invalid_settings_produce_descriptive_errors() {
        for (method, expected) in
            [("ES512", "not available"), ("RS256", "is required"), ("HS256", "requires priv-key")]
        {
            let error = jwt(method, None, None).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
    }
}
