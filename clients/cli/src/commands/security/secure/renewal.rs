//! Renews the certificates in the output directory that are near their end, or that a new CA must
//! sign. Each keeps its names and its lifetime.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rustls::pki_types::UnixTime;
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;

use super::ca::{self, Ca, DAYS_DEFAULT, certificate_parameters};
use super::files::{self, KeyFiles, PendingFiles};
use super::verify::{self, Subject};
use crate::failure::Failure;

/// A certificate is near its end when members report it, or in the last tenth of its lifetime.
const REMAINING_MIN: Duration = Duration::seconds(tenure_problems::members::LIMITS.min_validity_s as i64);
/// A renewal that would gain less is not worth distributing.
const GAIN_MIN: Duration = Duration::hours(1);

/// The subject, lifetime and expiry of an existing certificate.
pub struct Issued {
    pub subject: Subject,
    pub days: u32,
    not_after: OffsetDateTime,
}

impl Issued {
    /// Returns `None` for a certificate that this command cannot issue again.
    pub fn parse(contents: &KeyFiles) -> Option<Issued> {
        let chain = files::parse_certificates(&contents.certificate).ok()?;
        let certificate = verify::parse(chain.first()?).ok()?;
        let common_name = certificate.subject().iter_common_name().last()?.as_str().ok()?.to_owned();

        let names = certificate.subject_alternative_name().ok()?;
        let names = names.iter().flat_map(|extension| &extension.value.general_names);
        let hosts = names.map(host_name).collect::<Option<_>>()?;

        // The validity began a day before the certificate was issued.
        let not_after = certificate.validity().not_after.to_datetime();
        let lifetime = not_after - certificate.validity().not_before.to_datetime();
        let days = (lifetime.whole_days() - 1).clamp(1, ca::VALIDITY_DAYS.into()) as u32;
        Some(Issued { subject: Subject { common_name, hosts }, days, not_after })
    }

    /// Returns whether it is near its end, and a new one of `days` would last longer.
    fn is_due(&self, ca: &Ca, days: u32) -> bool {
        let remaining_min = REMAINING_MIN.max(Duration::days(i64::from(self.days / 10)));
        let new_end = ca::validity_period(days).1.min(ca.not_after);
        self.not_after - ca::now() < remaining_min && new_end - self.not_after > GAIN_MIN
    }
}

fn host_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            Some(address.or(<[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    }
}

/// A certificate that was renewed.
pub struct Renewed {
    /// The path of its files, without their suffixes.
    pub stem: PathBuf,
    /// `None` for a member.
    pub user: Option<String>,
    pub former_end: OffsetDateTime,
}

/// Adds the renewed certificates to `pending`. `days` replaces their lifetimes. With `is_new_ca`, all
/// that another trusted CA has signed are renewed too.
pub fn renew(
    out: &Path,
    ca: &Ca,
    days: Option<u32>,
    is_new_ca: bool,
    pending: &mut PendingFiles,
) -> Result<Vec<Renewed>, Failure> {
    let trusted = ca.trusted.iter().filter_map(|certificate| verify::parse(certificate).ok());
    let ca_ends: Vec<_> = trusted.map(|certificate| certificate.validity().not_after.to_datetime()).collect();

    let mut renewed = Vec::new();
    for (stem, user) in stems(out) {
        // Files that this command has not issued are left alone.
        let Ok(Some(existing)) = KeyFiles::read(&stem, "") else { continue };
        let Some(Issued { subject, days: former_days, not_after }) = Issued::parse(&existing) else {
            continue;
        };
        // It was last valid now, at its own end, or at that of its CA.
        let is_from = |anchors| {
            ca_ends.iter().any(|ca_end| {
                let last_valid = ca::now().min(not_after).min(*ca_end).unix_timestamp().unsigned_abs();
                let last_valid = UnixTime::since_unix_epoch(std::time::Duration::from_secs(last_valid));
                verify::check_at(&existing, &subject, anchors, last_valid).is_ok()
            })
        };
        if !is_from(&ca.trusted) || user.as_ref().is_some_and(|user| *user != subject.common_name) {
            continue;
        }

        let needs_new_ca = is_new_ca && !is_from(&ca.chain);
        // The end of the old CA may have cut the lifetime to a few days.
        let was_cut = needs_new_ca && ca_ends.contains(&not_after);
        let days = days.unwrap_or(if was_cut { DAYS_DEFAULT.max(former_days) } else { former_days });
        let issued = Issued { subject, days: former_days, not_after };
        if needs_new_ca || issued.is_due(ca, days) {
            let new = ca.issue(certificate_parameters(&issued.subject, &[])?, days)?;
            verify::check(&new, &issued.subject, &ca.chain).map_err(|problem| {
                Failure::failed(format!("cannot renew {}.crt: {problem}; use another CA", stem.display()))
            })?;
            pending.add_key_files(&stem, &new);
            renewed.push(Renewed { stem, user, former_end: not_after });
        }
    }
    Ok(renewed)
}

/// Returns the stems of the members' certificates, and then those of the users with their names.
pub fn stems(out: &Path) -> Vec<(PathBuf, Option<String>)> {
    let names = fs::read_dir(out).into_iter().flatten().flatten().filter_map(|entry| {
        let name = entry.file_name().to_str()?.strip_suffix(".key")?.to_owned();
        (name != "ca" && !name.starts_with('.')).then_some(name)
    });
    let mut users: Vec<_> = names.map(|name| (out.join(&name), Some(name))).collect();
    users.sort();

    let members = files::host_directories(out).into_iter().map(|directory| (directory.join("server"), None));
    members.chain(users).collect()
}
