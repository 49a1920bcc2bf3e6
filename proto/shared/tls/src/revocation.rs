//! Certificate revocation lists (CRLs). As in etcd, the operator's file is trusted: its signatures
//! and dates are not checked, so that no flaw in a list lets a revoked certificate in.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::parse_x509_crl;
use x509_parser::x509::X509Name;

use crate::certificate::Certificate;
use crate::trust::TrustStore;

const NO_CRL: &str = "no complete CRL found; the file must be in PEM, DER or base64 format";

/// The revoked serial numbers of all lists in a file.
#[derive(Debug, Default)]
pub struct Revocations {
    /// The normalized names of the issuers that revoked each serial number.
    issuers: BTreeMap<Vec<u8>, BTreeSet<String>>,
}

impl Revocations {
    /// Parses any number of lists in PEM or DER, or one in base64, as `cfssl gencrl` writes it.
    pub fn parse(file: &[u8]) -> Result<Revocations, String> {
        let der = to_der(file)?;

        let mut revocations = Revocations::default();
        let mut rest = der.as_slice();
        loop {
            let (after, list) = parse_x509_crl(rest).map_err(|_| NO_CRL)?;
            let issuer = normalize(list.issuer());
            for entry in list.iter_revoked_certificates() {
                revocations.issuers.entry(entry.serial().to_bytes_be()).or_default().insert(issuer.clone());
            }

            if after.trim_ascii().is_empty() {
                return Ok(revocations);
            }
            rest = after;
        }
    }

    /// Returns whether a list revokes `certificate`. A listed serial number counts unless the list
    /// is from another CA that is trusted or among `issuers`, the verified CAs of this connection.
    pub(crate) fn contains(
        &self,
        certificate: &Certificate<'_>,
        issuers: &[Certificate<'_>],
        trust: &TrustStore,
    ) -> bool {
        let Some(revoked_by) = self.issuers.get(&certificate.0.serial.to_bytes_be()) else { return false };
        if revoked_by.contains(&normalize(certificate.0.issuer())) {
            return true;
        }

        // A list from an unknown CA may be this issuer's under another name, so it counts too.
        let name = |ca: &Certificate<'_>| normalize(ca.0.subject());
        let mut known: BTreeSet<String> = issuers.iter().map(name).collect();
        known.extend(trust.certificates().map(|ca| name(&ca)));
        !revoked_by.is_subset(&known)
    }
}

/// Returns a form of a name that ignores string types, case and the order of attributes. cfssl, for
/// example, encodes a CA's name anew when it writes a list.
fn normalize(name: &X509Name<'_>) -> String {
    let attributes = name.iter_attributes().map(|attribute| {
        format!("{}={}", attribute.attr_type(), crate::der::comparable_text(attribute.attr_value()))
    });
    attributes.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Converts a CRL file to concatenated DER. Fails rather than lose a list in the conversion.
fn to_der(file: &[u8]) -> Result<Vec<u8>, String> {
    let text = crate::separate_sections(file);
    let sections: Vec<_> = CertificateRevocationListDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| NO_CRL)?;
    // The PEM parser would silently skip a list that follows other text on its line.
    let section_starts = text.matches("-----BEGIN X509 CRL").count();
    if section_starts != sections.len() {
        return Err("a PEM section does not begin on a line of its own".to_owned());
    }

    // Without PEM sections, the file is base64 or DER already.
    if sections.is_empty() {
        let text: Vec<u8> = file.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
        return Ok(STANDARD.decode(text).unwrap_or_else(|_| file.to_vec()));
    }

    // The PEM parser would silently skip a list in DER.
    if str::from_utf8(file).is_err() {
        return Err("the file mixes PEM with binary data; convert all CRLs to PEM".to_owned());
    }
    Ok(sections.iter().flat_map(|section| section.iter().copied()).collect())
}
