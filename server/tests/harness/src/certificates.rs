//! A CA and the certificates that it signs, as PEM files.

use std::fs;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};

/// A CA. Its certificate is in `file`.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    pub file: PathBuf,
}

impl CertificateAuthority {
    /// Creates a CA. All its files are in `dir` and begin with `name`.
    pub fn new(dir: &Path, name: &str) -> CertificateAuthority {
        CertificateAuthority::create(dir, name, None)
    }

    /// Creates an intermediate CA below this one, in the same directory.
    pub fn delegate(&self, name: &str, serial: u64) -> CertificateAuthority {
        CertificateAuthority::create(self.file.parent().unwrap(), name, Some((self, serial)))
    }

    fn create(dir: &Path, name: &str, parent: Option<(&CertificateAuthority, u64)>) -> CertificateAuthority {
        let mut parameters = CertificateParams::default();
        parameters.serial_number = parent.map(|(_, serial)| serial.into());
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters.distinguished_name.push(DnType::CommonName, name);

        let key = KeyPair::generate().unwrap();
        let file = dir.join(format!("{name}.pem"));
        let certificate = match parent {
            Some((parent, _)) => parameters.signed_by(&key, &parent.issuer),
            None => parameters.self_signed(&key),
        };
        fs::write(&file, certificate.unwrap().pem()).unwrap();
        CertificateAuthority { issuer: Issuer::new(parameters, key), file }
    }

    /// Signs a certificate for a host name or an address, which is also its common name. Returns
    /// the files of the certificate and of its key.
    pub fn issue(&self, host: &str, serial: u64) -> (PathBuf, PathBuf) {
        self.issue_until(host, serial, 4096)
    }

    /// Signs a certificate like [`Self::issue`] that expires when `year` begins.
    pub fn issue_until(&self, host: &str, serial: u64, year: i32) -> (PathBuf, PathBuf) {
        let mut parameters = CertificateParams::new([host.to_owned()]).unwrap();
        parameters.not_after = date_time_ymd(year, 1, 1);
        parameters.distinguished_name.push(DnType::CommonName, host);
        parameters.serial_number = Some(serial.into());
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();

        let stem = self.file.with_extension("");
        let file_path = |extension| PathBuf::from(format!("{}-{host}-{serial}.{extension}", stem.display()));
        let certificate_file = file_path("crt");
        let key_file = file_path("key");
        fs::write(&certificate_file, certificate.pem()).unwrap();
        fs::write(&key_file, key.serialize_pem()).unwrap();
        (certificate_file, key_file)
    }

    /// Returns a file that revokes the certificates with these serial numbers.
    pub fn revoke(&self, serials: &[u64]) -> PathBuf {
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };

        let path = self.file.with_extension("crl");
        fs::write(&path, list.signed_by(&self.issuer).unwrap().pem().unwrap()).unwrap();
        path
    }
}
