//! Reads certificates, keys and revocation lists from the operator's files.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use tenure_tls::{Revocations, TrustStore};

use super::Error;
use crate::config::KeyPair;

/// Reads a file and strips a UTF-8 BOM, which would make the PEM parser skip the first item.
fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let bytes = std::fs::read(path).map_err(|error| file_error(path, error))?;
    Ok(bytes.strip_prefix(b"\xEF\xBB\xBF").map(<[u8]>::to_vec).unwrap_or(bytes))
}

/// Reads a certificate with its chain.
pub fn read_cert_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    tenure_tls::parse_pem_chain(&read(path)?).map_err(|reason| file_error(path, reason))
}

pub fn read_key_pair(pair: &KeyPair) -> Result<CertifiedKey, Error> {
    let chain = read_cert_chain(&pair.certificate)?;
    tenure_tls::parse_key_pair(chain, &read(&pair.key)?).map_err(|reason| {
        let certificate = pair.certificate.display();
        Error::new(format!(
            "cannot use the certificate {certificate} with the key {}: {reason}",
            pair.key.display()
        ))
    })
}

pub fn read_ca_file(path: &Path) -> Result<TrustStore, Error> {
    TrustStore::from_pem(&read(path)?).map_err(|reason| file_error(path, reason))
}

pub fn read_crl_file(path: &Path) -> Result<Revocations, Error> {
    Revocations::parse(&read(path)?).map_err(|reason| file_error(path, reason))
}

fn file_error(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::new(format!("cannot use {}: {reason}", path.display()))
}
