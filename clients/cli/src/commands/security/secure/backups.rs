//! A bundle's settings for backups, which are `backup.env` and `rclone.conf` in each host's directory.
//! Only a flag replaces what the operator has written there. A new host starts from another's files.

use std::path::{Path, PathBuf};

use super::files::{self, PendingFiles};
use super::flags::Secure;
use super::lines;
use crate::failure::Failure;
use crate::output::warn;

pub const ENVIRONMENT_FILE: &str = "backup.env";
const RCLONE_FILE: &str = "rclone.conf";
/// Keeps one host's `rclone.conf`, for when all hosts are replaced at once.
const RCLONE_RECORD_FILE: &str = ".rclone.conf";
const DESTINATION: &str = "BACKUP_TO";

/// Adds both files of each host, without the variables that connect to the cluster.
pub fn prepare(flags: &Secure, pending: &mut PendingFiles) -> Result<(), Failure> {
    let directories: Vec<PathBuf> = flags.hosts.iter().map(|host| flags.out.join(&host.name)).collect();
    prepare_rclone(flags, &directories, pending)?;
    prepare_environments(flags, &directories, pending)
}

fn prepare_environments(
    flags: &Secure,
    directories: &[PathBuf],
    pending: &mut PendingFiles,
) -> Result<(), Failure> {
    let given = flags.bundle.backup_to.as_deref();
    let marker = flags.out.join(files::MARKER_FILE);
    let model = if let Some(text) = read_model(directories, ENVIRONMENT_FILE)? {
        text
    } else {
        let recorded = files::read(&marker)?.unwrap_or_default();
        if given.is_none() && !recorded.is_empty() {
            warn("no earlier host is left, so BACKUP_TO and rclone.conf are as at the last run; check them");
        }
        lines::set_variable("KEEP=48\n", DESTINATION, given.unwrap_or(&recorded))
    };

    let mut destinations = Vec::new();
    for directory in directories {
        let path = directory.join(ENVIRONMENT_FILE);
        let mut text = files::read(&path)?.unwrap_or_else(|| model.clone());
        let former = lines::variable(&text, DESTINATION).unwrap_or_default();
        let destination = given.unwrap_or(&former);
        if !former.is_empty() && former != destination {
            warn(&format!("--backup-to replaces {DESTINATION} in {}", path.display()));
        }

        text = lines::set_variable(&text, DESTINATION, destination);
        if lines::variable(&text, "RCLONE_CONFIG").is_none() {
            let installed = flags.installed_in().join(RCLONE_FILE);
            text = lines::set_variable(&text, "RCLONE_CONFIG", &installed.to_string_lossy());
        }
        // A destination can contain credentials.
        pending.add_secret(path, &text);
        destinations.push(destination.to_owned());
    }

    let destination = destinations.into_iter().find(|one| !one.is_empty());
    pending.add_secret(marker, &destination.unwrap_or_default());
    Ok(())
}

fn prepare_rclone(
    flags: &Secure,
    directories: &[PathBuf],
    pending: &mut PendingFiles,
) -> Result<(), Failure> {
    let record = flags.out.join(RCLONE_RECORD_FILE);
    // Versions up to 0.5.0 copied this file over those of the hosts.
    let shared_path = flags.out.join(RCLONE_FILE);
    let shared = files::read(&shared_path)?;

    let given = flags.bundle.rclone_config.as_deref();
    let model = if let Some(path) = given {
        let missing = || Failure::failed(format!("--rclone-config {} does not exist", path.display()));
        Some(files::read(path)?.ok_or_else(missing)?)
    } else if directories.iter().any(|directory| directory.join(ENVIRONMENT_FILE).exists()) {
        read_model(directories, RCLONE_FILE)?
    } else {
        files::read(&record)?
    };
    let Some(model) = model.or_else(|| shared.clone()) else {
        pending.remove(record);
        return Ok(());
    };

    for path in directories.iter().map(|directory| directory.join(RCLONE_FILE)) {
        match files::read(&path)? {
            Some(former) if given.is_none() || former == model => continue,
            Some(_) => warn(&format!("--rclone-config replaces {}", path.display())),
            None => {}
        }
        pending.add_secret(path, &model);
    }
    pending.add_secret(record, &model);

    if shared.is_some_and(|shared| shared != model) {
        warn(&format!(
            "{} is ignored, because each host's directory has its own; copy it there, or remove it",
            shared_path.display()
        ));
    }
    Ok(())
}

/// Returns the first of the hosts' files of this name, with a warning if a host lacks the file and the
/// others disagree.
fn read_model(directories: &[PathBuf], name: &str) -> Result<Option<String>, Failure> {
    let mut found = Vec::new();
    for path in directories.iter().map(|directory| directory.join(name)) {
        found.extend(files::read(&path)?.map(|text| (path, text)));
    }

    let Some((path, model)) = found.first() else { return Ok(None) };
    if found.len() < directories.len() && found.iter().any(|(_, text)| text != model) {
        warn(&format!("the hosts differ in {name}; those without one get a copy of {}", path.display()));
    }
    Ok(Some(model.clone()))
}

/// Warns if the files that were written cannot take any backup off the hosts.
pub fn warn_if_incomplete(out: &Path, installed_in: &Path) -> Result<(), Failure> {
    let destination = files::read(&out.join(files::MARKER_FILE))?.unwrap_or_default();
    if destination.is_empty() {
        warn("backups stay on the members' hosts, and are lost with them; --backup-to copies them elsewhere");
    } else if !out.join(RCLONE_RECORD_FILE).exists() && !destination.starts_with(['/', ':']) {
        let path = installed_in.join(RCLONE_FILE);
        warn(&format!("without --rclone-config, {} must define the remote on each host", path.display()));
    }
    Ok(())
}
