//! Creates the certificates of `--auto-tls` and `--peer-auto-tls`. They are kept in the data
//! directory, so that clients who have accepted one see the same one after a restart.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair as Key, KeyUsagePurpose};
use rustls::pki_types::UnixTime;
use tenure_tls::Certificate;
use time::OffsetDateTime;

use super::{Error, files};
use crate::config::KeyPair;

const DAY_S: i64 = 24 * 3600;

/// Returns the self-signed certificate and key in `dir`, generating them if missing or expired.
pub fn load_or_create(dir: &Path, hosts: &[String], years: u32) -> Result<KeyPair, Error> {
    let pair = KeyPair { certificate: dir.join("cert.pem"), key: dir.join("key.pem") };
    if is_valid(&pair) {
        return Ok(pair);
    }

    let to_error = |error: &dyn std::fmt::Display| {
        Error::new(format!("cannot create a self-signed certificate in {}: {error}", dir.display()))
    };
    let mut parameters = CertificateParams::new(hosts).map_err(|error| to_error(&error))?;
    parameters.distinguished_name.push(DnType::OrganizationName, "tenure");
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

    let now = i64::try_from(UnixTime::now().as_secs()).unwrap_or_default();
    let date = |seconds| OffsetDateTime::from_unix_timestamp(seconds).map_err(|error| to_error(&error));
    // Valid a day earlier, for clients whose clock is behind.
    parameters.not_before = date(now - DAY_S)?;
    parameters.not_after = date(now + 365 * DAY_S * i64::from(years))?;

    let key = Key::generate().map_err(|error| to_error(&error))?;
    let certificate = parameters.self_signed(&key).map_err(|error| to_error(&error))?;

    fs::create_dir_all(dir).map_err(|error| to_error(&error))?;
    write(&pair.key, &key.serialize_pem(), 0o600).map_err(|error| to_error(&error))?;
    write(&pair.certificate, &certificate.pem(), 0o644).map_err(|error| to_error(&error))?;
    tracing::info!(certificate = %pair.certificate.display(), "created a self-signed certificate");
    Ok(pair)
}

fn is_valid(pair: &KeyPair) -> bool {
    let Ok(chain) = files::read_cert_chain(&pair.certificate) else { return false };
    pair.key.is_file()
        && Certificate::parse(&chain[0])
            .is_ok_and(|certificate| certificate.date_problem(UnixTime::now()).is_none())
}

fn write(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
