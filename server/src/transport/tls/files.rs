//! Reads certificates, keys and revocation lists from PEM files.

use std::path::Path;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use super::Error;
use crate::config::{KeyPair, Tls, Trust};

/// Reads a file and strips a UTF-8 BOM, which would make the PEM parser skip the first item.
fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let bytes = std::fs::read(path).map_err(|error| file_error(path, error))?;
    Ok(bytes.strip_prefix(b"\xEF\xBB\xBF").map(<[u8]>::to_vec).unwrap_or(bytes))
}

/// Reads a certificate with its chain.
pub fn read_cert_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    match CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>() {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        Ok(_) => Err(file_error(path, "no certificate found; the file must be in PEM format")),
        Err(error) => Err(file_error(path, error)),
    }
}

pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(&read(path)?).map_err(|error| match error {
        rustls::pki_types::pem::Error::NoItemsFound => file_error(
            path,
            "no unencrypted private key found; the file must be in PEM format, without a password",
        ),
        error => file_error(path, error),
    })
}

/// Reads the trusted CA certificates. Returns `None` if clients need no certificate.
pub fn load_root_store(trust: &Trust) -> Result<Option<RootCertStore>, Error> {
    let mut store = RootCertStore::empty();
    match trust {
        Trust::Anyone => return Ok(None),
        Trust::CaFile(path) => {
            for certificate in read_cert_chain(path)? {
                store.add(certificate).map_err(|error| file_error(path, error))?;
            }
        }
        Trust::System => {
            store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            if store.is_empty() {
                let text =
                    "no system CA certificates found (/etc/ssl/certs is missing); set --trusted-ca-file";
                return Err(Error::new(text));
            }
        }
    }
    Ok(Some(store))
}

/// Reads the CRLs in a PEM file. Any other file is treated as a single DER-encoded CRL.
pub fn read_crls(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let bytes = read(path)?;
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
    match lists {
        Ok(lists) if !lists.is_empty() => Ok(lists),
        _ => Ok(vec![CertificateRevocationListDer::from(bytes)]),
    }
}

/// Returns the files to watch for changes: the certificate, the key, the CA and the CRL.
pub fn watched_paths(tls: &Tls, pair: &KeyPair) -> Vec<std::path::PathBuf> {
    let mut files = vec![pair.certificate.clone(), pair.key.clone()];
    if let Trust::CaFile(path) = &tls.trust {
        files.push(path.clone());
    }
    files.extend(tls.crl_file.clone());
    files
}

/// Converts rustls's rejection of a certificate and key into an error with a hint on the cause.
pub fn key_pair_error(pair: &KeyPair, error: &rustls::Error) -> Error {
    let text = error.to_string();
    let hint = if matches!(error, rustls::Error::InconsistentKeys(_)) {
        "the key does not match the certificate"
    } else if text.contains("UnsupportedCertVersion") {
        "X.509 v1 certificates are not supported; create a v3 certificate (with openssl x509 -req, add -extfile)"
    } else if text.contains("private key") {
        "keys may be RSA, ECDSA P-256 or P-384, or Ed25519; etcd's --auto-tls generates P-521, which is not supported"
    } else {
        "generate a new certificate and key"
    };

    Error::new(format!(
        "cannot use the certificate {} with the key {}: {text}; {hint}",
        pair.certificate.display(),
        pair.key.display()
    ))
}

pub fn file_error(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::new(format!("cannot use {}: {reason}", path.display()))
}
