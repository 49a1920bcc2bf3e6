//! Recalls the options of a bundle from the files that earlier runs have written. Bundles of
//! every release have them, and a separate record could disagree with them.

use std::path::{Path, PathBuf};

use tenure_units::yaml::{self, Content, SyntaxError};

use super::files::{self, CONFIG_FILE, KeyFiles, PendingFiles, host_directories};
use super::host::{Host, parse_host};
use super::renewal::Issued;
use crate::failure::Failure;

/// Keeps the members' additional names, one per line, for when all their certificates are removed.
const NAMES_FILE: &str = ".names";

/// Fails if a host's configuration file cannot be read, because all its settings would seem absent.
pub fn check_syntax(out: &Path) -> Result<(), Failure> {
    for path in host_directories(out).iter().map(|directory| directory.join(CONFIG_FILE)) {
        yaml::parse_document(&files::read(&path)?.unwrap_or_default()).map_err(
            |SyntaxError { line, text }| {
                Failure::failed(format!("{}:{line}: {text}; correct the file, or remove it", path.display()))
            },
        )?;
    }
    Ok(())
}

/// Returns a setting of a host's configuration file, which the user may have edited. `keys` lead to
/// it through its sections.
pub fn setting(directory: &Path, keys: &[&str]) -> Option<String> {
    let text = files::read(&directory.join(CONFIG_FILE)).ok()??;
    let mut content = yaml::parse_document(&text).ok()??.content;
    for key in keys {
        let Content::Mapping(settings) = content else { return None };
        content = settings.into_iter().find(|setting| setting.key == *key)?.value.content;
    }

    match content {
        Content::Scalar { text, .. } => Some(text),
        _ => None,
    }
}

/// Returns the members, unless directories were added or removed since the last run.
pub fn hosts(out: &Path) -> Option<Vec<Host>> {
    let directories = host_directories(out);
    let members = setting(directories.first()?, &["initial-cluster"])?;
    let parse_member = |entry: &str| {
        let peer = parse_host(&entry.replacen("=https://", "=", 1)).ok()?;
        Some(Host { port: peer.port - 1, ..peer })
    };

    let hosts: Vec<Host> = members.split(',').map(parse_member).collect::<Option<_>>()?;
    let has_directory = |host: &Host| directories.contains(&out.join(&host.name));
    (hosts.len() == directories.len() && hosts.iter().all(has_directory)).then_some(hosts)
}

pub fn installed_in(out: &Path) -> Option<PathBuf> {
    let file = setting(host_directories(out).first()?, &["client-transport-security", "trusted-ca-file"])?;
    Some(Path::new(&file).parent()?.to_owned())
}

pub fn has_protected_names(out: &Path) -> bool {
    let is_set =
        |directory: &PathBuf| setting(directory, &["metrics-protected-names"]).as_deref() == Some("true");
    host_directories(out).iter().any(is_set)
}

pub fn record_names(out: &Path, names: &[String], pending: &mut PendingFiles) {
    pending.add(out.join(NAMES_FILE), &names.join("\n"));
}

pub fn recorded_names(out: &Path) -> Vec<String> {
    let text = files::read(&out.join(NAMES_FILE)).ok().flatten().unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Returns the additional names that all members' certificates have, and the lifetime of one in days.
pub fn names_and_days(out: &Path) -> Option<(Vec<String>, u32)> {
    let read = |directory: PathBuf| {
        let mut issued = Issued::parse(&KeyFiles::read(&directory.join("server"), "").ok()??)?;
        let url = setting(&directory, &["advertise-client-urls"])?;
        let own = parse_host(url.strip_prefix("https://")?).ok()?.address;
        issued
            .subject
            .hosts
            .retain(|name| ![own.as_str(), "localhost", "127.0.0.1"].contains(&name.as_str()));
        Some((issued.subject.hosts, issued.days))
    };

    host_directories(out).into_iter().filter_map(read).reduce(|(mut names, days), (others, _)| {
        names.retain(|name| others.contains(name));
        (names, days)
    })
}
