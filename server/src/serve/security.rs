//! Loads the files that the settings of authentication and auditing name. A member does this before
//! it joins its cluster, and `config check` runs the same checks without changing anything.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Access, Mode, access, stat};

use super::Error;
use crate::config::{Auth, Report, password_in_file};
use crate::credentials::Tokens;
use crate::process::logging::{self, AuditLog};
use crate::runtime::clock::{Clock, SystemClock};

pub struct Security {
    pub tokens: Arc<Tokens>,
    pub audit_log: Option<AuditLog>,
    /// The content of the file of `--recover-root`.
    pub root_password: Option<String>,
}

impl Security {
    /// Sets up token signing, opens the audit log, and reads the password for `--recover-root`.
    pub fn load(auth: &Auth, clock: Arc<dyn Clock>) -> Result<Security, Error> {
        let tokens = Arc::new(Tokens::new(&auth.tokens, clock).map_err(Error::Tokens)?);
        let audit_log = auth.audit_log.as_deref().map(AuditLog::open).transpose()?;

        let root_password = read_root_password(auth)?;
        if let Some(warning) = password_warning(auth, root_password.as_deref()) {
            tracing::warn!("{warning}");
        }
        Ok(Security { tokens, audit_log, root_password })
    }
}

/// Adds to the report of `config check` all errors that [`Security::load`] could return.
pub fn check_security_files(report: &mut Report) {
    let Some(config) = report.config.clone() else { return };
    let auth = &config.auth;

    let password = read_root_password(auth);
    let warning = password.as_ref().ok().and_then(|password| password_warning(auth, password.as_deref()));
    let errors = [
        Tokens::new(&auth.tokens, Arc::new(SystemClock::start())).map_err(Error::Tokens).err(),
        auth.audit_log.as_deref().and_then(|path| check_audit_log(path, &config.data_dir).err()),
        password.err(),
    ];
    for error in errors.iter().flatten() {
        report.add_error(error);
    }
    report.diagnostics.extend(warning.map(|warning| format!("warning: {warning}")));
}

/// Checks that the audit log could be opened, without creating it.
fn check_audit_log(path: &Path, data_dir: &Path) -> Result<(), Error> {
    let checked = if path.is_dir() {
        Err(io::ErrorKind::IsADirectory.into())
    } else if path.exists() {
        access(path, Access::WRITE_OK).map_err(io::Error::from)
    } else if !data_dir.exists() && path.parent().is_some_and(|parent| data_dir.starts_with(parent)) {
        // The member creates its data directory first, with all parents.
        Ok(())
    } else {
        check_parent_is_writable(path)
    };
    checked.map_err(|source| logging::Error::OpenAudit { path: path.into(), source }.into())
}

fn check_parent_is_writable(path: &Path) -> io::Result<()> {
    // The parent of a bare file name is empty, and a parent that is a file has no entry `.`.
    let parent = path.parent().unwrap_or(path).join(".");
    Ok(access(&parent, Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Returns a warning if the file of `--recover-root` is missing, as it is after a recovery, or if its
/// password has whitespace that is easy to overlook.
fn password_warning(auth: &Auth, password: Option<&str>) -> Option<String> {
    let path = auth.recover_root.as_deref()?.display();
    let Some(password) = password else {
        return Some(format!("--recover-root has no effect: the password file {path} does not exist"));
    };
    (password.trim_start() != password)
        .then(|| format!("the password in {path} starts with whitespace, which is part of it"))
}

/// Reads and validates the new password of `root`. Returns `None` if there is no such file.
fn read_root_password(auth: &Auth) -> Result<Option<String>, Error> {
    let Some(path) = &auth.recover_root else { return Ok(None) };
    let file_error = |reason: String| Error::Recovery(format!("{}: {reason}", path.display()));

    let mode = match stat(path) {
        Ok(status) => Mode::from_raw_mode(status.st_mode),
        Err(rustix::io::Errno::NOENT) => return Ok(None),
        Err(error) => return Err(file_error(error.to_string())),
    };
    if mode.intersects(Mode::RWXG | Mode::RWXO) {
        return Err(file_error("the file is accessible to other users; run chmod 600 on it".to_owned()));
    }
    // A file that stays would reset the password at every start.
    check_parent_is_writable(path).map_err(|error| {
        file_error(format!("cannot remove the file after use: {error}; put it into a writable directory"))
    })?;

    let bytes = logging::read_secret(path).map_err(|error| file_error(error.to_string()))?;
    password_in_file(bytes).map(Some).map_err(file_error)
}
