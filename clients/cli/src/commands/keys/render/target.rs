//! An output file. It is replaced by a rename, so that readers never see a part of it. Where a
//! rename is impossible or would change the owner, it is overwritten in place.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, XattrFlags};
use tempfile::{NamedTempFile, TempPath};

use crate::failure::Failure;
use crate::output::warn;

/// Mode of a file that did not exist, before the umask is applied.
const NEW_FILE_MODE: u32 = 0o644;
/// Maximum length of a chain of symbolic links, as in Linux.
const LINKS_MAX: usize = 40;
/// Maximum size of an extended attribute and of the list of their names, as in Linux.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

pub struct Target {
    path: PathBuf,
    /// The content that was last written to a device or pipe, which cannot be read back.
    streamed: Option<Vec<u8>>,
}

/// New content in a temporary file, which is removed on drop. It is closed, so that a check can
/// execute it.
pub struct Staged {
    file: TempPath,
    can_rename: bool,
}

impl Staged {
    pub fn path(&self) -> &Path {
        &self.file
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(formatter)
    }
}

/// Rejects an output file that is named twice or is also a template.
pub fn check_distinct(files: &[(PathBuf, PathBuf)]) -> Result<(), Failure> {
    let identify = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| resolve_links(path));
    let mut used: BTreeSet<PathBuf> = files.iter().map(|(template, _)| identify(template)).collect();

    for (_, file) in files {
        if is_stream(file) {
            continue;
        }

        let is_new = used.insert(identify(file));
        if !is_new {
            let file = file.display();
            return Err(Failure::failed(format!("{file} is also a template or another template's output")));
        }
    }
    Ok(())
}

impl Target {
    pub fn new(path: PathBuf) -> Target {
        Target { path, streamed: None }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn is_stdout(&self) -> bool {
        is_stdout(&self.path)
    }

    pub fn has_content(&self, content: &[u8]) -> bool {
        if is_stream(&self.path) {
            return self.streamed.as_deref() == Some(content);
        }
        fs::read(&self.path).is_ok_and(|existing| existing == content)
    }

    /// Writes `content` to a temporary file, if possible beside the target and with its attributes.
    pub fn stage(&self, content: &[u8]) -> Result<Staged, Failure> {
        if is_stream(&self.path) {
            return self.stage_elsewhere(content);
        }

        // A writable file may lie in a directory that is not.
        let is_denied = |kind| matches!(kind, ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem);
        match stage_beside(&resolve_links(&self.path), content) {
            Err(error) if is_denied(error.kind()) && self.path.exists() => self.stage_elsewhere(content),
            result => result.map_err(|error| self.failure(&error)),
        }
    }

    /// Writes `content` to a private file in the system's temporary directory.
    pub fn stage_elsewhere(&self, content: &[u8]) -> Result<Staged, Failure> {
        let mut file = NamedTempFile::new().map_err(|error| self.failure(&error))?;
        file.write_all(content).map_err(|error| self.failure(&error))?;
        Ok(Staged { file: file.into_temp_path(), can_rename: false })
    }

    /// Makes the staged `content` the content of the target.
    pub fn commit(&mut self, staged: Staged, content: Vec<u8>) -> Result<(), Failure> {
        if is_stream(&self.path) {
            write_stream(&self.path, &content).map_err(|error| self.failure(&error))?;
            self.streamed = Some(content);
            return Ok(());
        }

        let path = resolve_links(&self.path);
        if !staged.can_rename {
            // Deleting the copy first frees its disk space.
            drop(staged);
            return overwrite(&path, &content).map_err(|error| self.failure(&error));
        }

        let result = match staged.file.persist(&path) {
            Ok(()) => Ok(()),
            // A file that is a mount point, as in containers, cannot be replaced.
            Err(failed) if failed.error.kind() == ErrorKind::ResourceBusy => overwrite(&path, &content),
            Err(failed) => Err(failed.error),
        };
        result.map_err(|error| self.failure(&error))
    }

    /// Records beside the file that a reload is due, for the next run if this one ends before it.
    /// In a read-only directory, nothing is recorded.
    pub fn create_reload_marker(&self) {
        if !is_stream(&self.path) {
            let _ = File::create_new(self.reload_marker());
        }
    }

    pub fn has_reload_marker(&self) -> bool {
        self.reload_marker().exists()
    }

    pub fn remove_reload_marker(&self) {
        let _ = fs::remove_file(self.reload_marker());
    }

    fn reload_marker(&self) -> PathBuf {
        let path = resolve_links(&self.path);
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        path.with_file_name(format!(".{name}.reload-due"))
    }

    fn failure(&self, error: &io::Error) -> Failure {
        // The kind omits the random name of the temporary file, so equal failures have equal texts.
        Failure::failed(format!("cannot write {self}: {}", error.kind()))
    }
}

/// Follows symbolic links, including one whose target does not exist yet.
fn resolve_links(path: &Path) -> PathBuf {
    let mut path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    for _ in 0..LINKS_MAX {
        let Ok(destination) = fs::read_link(&path) else { break };
        path.pop();
        path.push(destination);
    }
    path
}

/// Returns whether `path` is a device, a pipe or our own standard output.
fn is_stream(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| !metadata.is_file()) || is_stdout(path)
}

fn is_stdout(path: &Path) -> bool {
    let identify = |stat: rustix::fs::Stat| (stat.st_dev, stat.st_ino);
    let stdout = rustix::fs::fstat(io::stdout()).map(identify);
    stdout.is_ok() && rustix::fs::stat(path).map(identify) == stdout
}

/// Writes and syncs a temporary file in the directory of `path`. If `path` exists, the copy gets
/// its attributes where possible.
fn stage_beside(path: &Path, content: &[u8]) -> io::Result<Staged> {
    let existing = match path.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        result => Some(result?),
    };

    // The copy of an existing file stays private until it has that file's owner and mode.
    let mode = if existing.is_some() { 0o600 } else { NEW_FILE_MODE };
    let directory = path.parent().unwrap_or(path);
    let mut file =
        tempfile::Builder::new().permissions(Permissions::from_mode(mode)).tempfile_in(directory)?;
    file.write_all(content)?;

    let can_rename = match existing {
        Some(existing) => copy_attributes(path, &existing, file.as_file())?,
        None => true,
    };
    file.as_file().sync_all()?;
    Ok(Staged { file: file.into_temp_path(), can_rename })
}

/// Gives `copy` the owner, mode and extended attributes of the file at `path`. Returns false if
/// only overwriting that file keeps its owner.
fn copy_attributes(path: &Path, existing: &Metadata, copy: &File) -> io::Result<bool> {
    let chowned = fchown(copy, Some(existing.uid()), Some(existing.gid()));
    if chowned.is_err() {
        // Overwriting the file in place keeps its owner.
        let is_writable = File::options().write(true).open(path).is_ok();
        if is_writable {
            return Ok(false);
        }
        warn(&format!("cannot preserve the owner of {}; run as its owner or as root", path.display()));
    }
    copy.set_permissions(existing.permissions())?;

    // Extended attributes hold ACLs and SELinux labels. Not every file system supports them.
    let mut names = vec![0; ATTRIBUTE_BYTES_MAX];
    let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
    let names_len = rustix::fs::listxattr(path, &mut names[..]).unwrap_or(0);
    for name in names[..names_len].split(|byte| *byte == 0) {
        if let Ok(value_len) = rustix::fs::getxattr(path, name, &mut value[..]) {
            let _ = rustix::fs::fsetxattr(copy, name, &value[..value_len], XattrFlags::empty());
        }
    }
    Ok(true)
}

/// Overwrites a file in place. It is truncated last, so that a reader never finds it empty.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
}

fn write_stream(path: &Path, content: &[u8]) -> io::Result<()> {
    if is_stdout(path) {
        return io::stdout().write_all(content).and_then(|()| io::stdout().flush());
    }

    // Opening a pipe without a reader must fail instead of blocking. Writing may block.
    let non_blocking = OFlags::NONBLOCK.bits().cast_signed();
    let mut stream = File::options().write(true).custom_flags(non_blocking).open(path)?;
    rustix::fs::fcntl_setfl(&stream, OFlags::empty())?;
    stream.write_all(content)
}
