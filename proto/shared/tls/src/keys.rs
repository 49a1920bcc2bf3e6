//! Loads the certificate chain and the private key that this side presents.

use std::sync::Arc;

use rustls::crypto::aws_lc_rs::{self, sign::any_supported_type};
use rustls::crypto::{CryptoProvider, KeyProvider};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};

use crate::certificate::Certificate;

/// Combines a chain with the key in a PEM file, and checks that they belong together.
pub fn parse_key_pair(chain: Vec<CertificateDer<'static>>, key_pem: &[u8]) -> Result<CertifiedKey, String> {
    const NO_KEY: &str =
        "no unencrypted private key found; the file must be in PEM format, without a password";

    let der =
        PrivateKeyDer::from_pem_slice(crate::separate_sections(key_pem).as_bytes()).map_err(|error| {
            match error {
                pem::Error::NoItemsFound => NO_KEY,
                _ => "the private key is incomplete, damaged or protected by a password",
            }
        })?;
    let key = any_supported_type(&der).map_err(|_| {
        "unsupported private key; use RSA with 2048 to 8192 bits, ECDSA P-256, P-384 or P-521, or Ed25519"
    })?;

    let leaf = chain.first().and_then(|der| Certificate::parse(der).ok());
    if leaf.is_none_or(|leaf| key.public_key() != Some(leaf.public_key())) {
        return Err("the key does not match the certificate".to_owned());
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Returns AWS-LC's provider, without rustls's comparison of a key with its certificate, which
/// rejects certificates of version 1. Check each pair with [`parse_key_pair`] instead.
pub fn crypto_provider() -> CryptoProvider {
    CryptoProvider { key_provider: &UncomparedKeys, ..aws_lc_rs::default_provider() }
}

#[derive(Debug)]
struct UncomparedKeys;

impl KeyProvider for UncomparedKeys {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        Ok(Arc::new(UncomparedKey(any_supported_type(&der)?)))
    }
}

/// A key that does not reveal its public part, which makes rustls skip the comparison.
#[derive(Debug)]
struct UncomparedKey(Arc<dyn SigningKey>);

impl SigningKey for UncomparedKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        self.0.choose_scheme(offered)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.0.algorithm()
    }
}
