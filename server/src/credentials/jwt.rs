//! JSON Web Tokens with etcd's claims: `username`, `revision`, `exp` and optionally `nbf`. Other
//! services may sign them too, if they know the revision of users and roles.
//!
//! Only the configured algorithm is accepted, so a token cannot select a weaker one.

use std::path::Path;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation, crypto};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use serde_json::{Value, json};
use tenure_proto::internal::Author;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::tokens::{SignError, Token};
use crate::config::JwtSettings;

const METHODS: &str = "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA, HS256, HS384, HS512";

/// Signs and verifies tokens with one key.
pub struct Jwt {
    algorithm: Algorithm,
    lifetime_s: u64,
    /// `None` on a member that only verifies.
    private: Option<EncodingKey>,
    public: DecodingKey,
}

impl Jwt {
    /// Loads the signing and verification keys for the configured algorithm.
    ///
    /// # Errors
    /// Fails if the algorithm is unsupported, or if a key is missing, unreadable, of the wrong
    /// type or not the counterpart of the other key.
    pub fn new(settings: &JwtSettings) -> Result<Jwt, String> {
        let JwtSettings { method, private_key: private_path, public_key: public_path, lifetime } = settings;
        let lifetime_s = lifetime.as_secs();
        let algorithm: Algorithm = method
            .parse()
            .map_err(|_| format!("sign-method={method} is not available; choose one of {METHODS}"))?;

        if algorithm.family() == AlgorithmFamily::Hmac {
            let path = private_path
                .as_deref()
                .ok_or("sign-method HS256, HS384 or HS512 requires priv-key=FILE with the secret")?;
            let secret = read_shared_secret(path)?;
            let private = Some(EncodingKey::from_secret(&secret).map_err(|error| error.to_string())?);
            let public = DecodingKey::from_secret(&secret).map_err(|error| error.to_string())?;
            return Ok(Jwt { algorithm, lifetime_s, private, public });
        }

        let pair = private_path.as_deref().map(|path| read_key_pair(path, algorithm)).transpose()?;
        let (private, counterpart) = pair.unzip();
        let given = public_path.as_deref().map(|path| read_public_key(path, algorithm)).transpose()?;

        // With mismatched keys, every login would succeed and every token would be refused.
        if let (Some(private_path), Some(public_path)) = (private_path, public_path)
            && given != counterpart
        {
            return Err(format!(
                "pub-key={} does not belong to priv-key={}; replace it, or omit pub-key",
                public_path.display(),
                private_path.display()
            ));
        }

        let public = given.or(counterpart).ok_or("priv-key=FILE or pub-key=FILE is required")?;
        let public = match algorithm.family() {
            AlgorithmFamily::Ec => DecodingKey::from_ec_der(&public),
            AlgorithmFamily::Ed => DecodingKey::from_ed_der(&public),
            _ => DecodingKey::from_rsa_der(&public),
        };
        Ok(Jwt { algorithm, lifetime_s, private, public })
    }

    /// Returns a signed JWT whose lifetime starts at `unix_s`. Fails without a private key.
    pub fn issue(&self, token: &Token, unix_s: u64) -> Result<String, SignError> {
        let Author { user, auth_revision } = &token.author;
        let claims = json!({ "username": user, "revision": auth_revision, "exp": unix_s + self.lifetime_s });
        let key = self.private.as_ref().ok_or(SignError)?;
        jsonwebtoken::encode(&Header::new(self.algorithm), &claims, key).map_err(|_| SignError)
    }

    /// Returns the content of a token and its expiry time in Unix seconds. Returns `None` if the
    /// token is malformed, has the wrong algorithm or signature, or is not valid at `unix_s`.
    pub fn verify(&self, text: &[u8], unix_s: u64) -> Option<(Token, u64)> {
        // Verify the signature before `decode` parses the header: parsed JSON takes many times its size.
        let (signed, signature) = str::from_utf8(text).ok()?.rsplit_once('.')?;
        if !crypto::verify(signature, signed.as_bytes(), &self.public, self.algorithm).ok()? {
            return None;
        }

        // Skip the library's check of the expiry, which reads the system's clock, and, like etcd, the
        // audience.
        let mut validation = Validation::new(self.algorithm);
        validation.validate_exp = false;
        validation.validate_aud = false;
        let claims: Value = jsonwebtoken::decode(text, &self.public, &validation).ok()?.claims;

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

/// Reads a PEM private key that suits `algorithm`. Returns it with its raw public key.
fn read_key_pair(path: &Path, algorithm: Algorithm) -> Result<(EncodingKey, Vec<u8>), String> {
    let invalid = |cause: String| {
        format!("{} is not a valid private key for this sign-method: {cause}", path.display())
    };
    let pem = tenure_tls::separate_sections(&read_file(path)?);
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| invalid(error.to_string()))?;
    let pair = rcgen::KeyPair::try_from(&key).map_err(|error| invalid(error.to_string()))?;

    let private = encoding_key(&key, algorithm).filter(|key| crypto::sign(b"", key, algorithm).is_ok());
    Ok((private.ok_or_else(|| invalid("wrong key type".to_owned()))?, pair.public_key_raw().to_vec()))
}

/// Converts a key to the one form that the library reads: PKCS #1 for RSA, and otherwise PKCS #8.
fn encoding_key(key: &PrivateKeyDer<'_>, algorithm: Algorithm) -> Option<EncodingKey> {
    let der = key.secret_der();
    let of_curve = |curve| {
        let pkcs8 = EcdsaKeyPair::from_private_key_der(curve, der).ok()?.to_pkcs8v1().ok()?;
        Some(EncodingKey::from_ec_der(pkcs8.as_ref()))
    };

    match (algorithm, key) {
        (Algorithm::ES256, _) => of_curve(&ECDSA_P256_SHA256_FIXED_SIGNING),
        (Algorithm::ES384, _) => of_curve(&ECDSA_P384_SHA384_FIXED_SIGNING),
        (Algorithm::EdDSA, _) => Some(EncodingKey::from_ed_der(der)),
        (_, PrivateKeyDer::Pkcs8(_)) => {
            // The key follows the version and the algorithm.
            let (_, wrapper) = x509_parser::der_parser::parse_der(der).ok()?;
            Some(EncodingKey::from_rsa_der(wrapper.as_sequence().ok()?.get(2)?.as_slice().ok()?))
        }
        _ => Some(EncodingKey::from_rsa_der(der)),
    }
}

/// Reads a public key and checks that it suits `algorithm`.
fn read_public_key(path: &Path, algorithm: Algorithm) -> Result<Vec<u8>, String> {
    let key = parse_public_key(path, &read_file(path)?)?;

    // The length of a raw key tells its type.
    let (lengths, expected) = match algorithm {
        Algorithm::EdDSA => (32..=32, "an Ed25519 key"),
        Algorithm::ES256 => (65..=65, "a P-256 key"),
        Algorithm::ES384 => (97..=97, "a P-384 key"),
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

/// Returns the raw key in a PEM public key or certificate.
fn parse_public_key(path: &Path, pem: &[u8]) -> Result<Vec<u8>, String> {
    let invalid = |cause: String| format!("{} is not a valid public key: {cause}", path.display());
    let pem = tenure_tls::separate_sections(pem);
    if let Ok(key) = SubjectPublicKeyInfoDer::from_pem_slice(pem.as_bytes()) {
        let (_, parsed) = SubjectPublicKeyInfo::from_der(&key).map_err(|error| invalid(error.to_string()))?;
        return Ok(parsed.subject_public_key.data.to_vec());
    }

    let certificate =
        CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| invalid(error.to_string()))?;
    let (_, parsed) =
        x509_parser::parse_x509_certificate(&certificate).map_err(|error| invalid(error.to_string()))?;
    Ok(parsed.public_key().subject_public_key.data.to_vec())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    fn token() -> Token {
        Token { author: Author { user: "ann".to_owned(), auth_revision: 7 }, index: 0 }
    }

    fn jwt(method: &str, private_key: Option<&Path>, public_key: Option<&Path>) -> Result<Jwt, String> {
        let private_key = private_key.map(PathBuf::from);
        let public_key = public_key.map(PathBuf::from);
        let lifetime = Duration::from_mins(1);
        Jwt::new(&JwtSettings { method: method.to_owned(), private_key, public_key, lifetime })
    }

    #[test]
    fn public_key_verifies_signed_tokens() {
        let dir = tempfile::tempdir().unwrap();
        for (method, algorithm) in [
            ("ES256", &rcgen::PKCS_ECDSA_P256_SHA256),
            ("ES384", &rcgen::PKCS_ECDSA_P384_SHA384),
            ("EdDSA", &rcgen::PKCS_ED25519),
            ("RS256", &rcgen::PKCS_RSA_SHA256),
            ("PS512", &rcgen::PKCS_RSA_SHA256),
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
