//! A value that is loaded from files and reloaded when they change.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Error;

type Load<T> = Box<dyn Fn() -> Result<T, Error> + Send + Sync>;

pub struct Reloadable<T> {
    files: Vec<PathBuf>,
    load: Load<T>,
    value: Arc<T>,
    /// The versions of the files from which `value` was loaded.
    versions: Vec<FileVersion>,
    /// The last failure, so that a file that stays invalid causes only one warning.
    failure: Option<String>,
}

/// Device, inode, size, and seconds and nanoseconds of the last change. Unlike the modification
/// time, that time also moves with `cp -p`. `None` if the path is missing or is not a regular file.
type FileVersion = Option<(u64, u64, u64, i64, i64)>;

impl<T> Reloadable<T> {
    /// Loads the initial value. Fails if the files cannot be used.
    pub fn new(files: Vec<PathBuf>, load: Load<T>) -> Result<Reloadable<T>, Error> {
        // Taken before the files are read, so that a change in between is noticed.
        let versions = versions(&files);
        let value = Arc::new(load()?);
        Ok(Reloadable { files, load, value, versions, failure: None })
    }

    pub fn value(&self) -> &Arc<T> {
        &self.value
    }

    /// Reloads the value if the files have changed, and returns whether it did. After a failure,
    /// keeps the previous value and tries again at each call.
    pub fn refresh(&mut self) -> bool {
        let versions = versions(&self.files);
        if versions == self.versions {
            return false;
        }

        match (self.load)() {
            Ok(value) => {
                tracing::info!(files = ?self.files, "reloaded TLS certificates");
                self.value = Arc::new(value);
                self.versions = versions;
                self.failure = None;
                true
            }
            Err(Error(failure)) => {
                if self.failure.as_ref() != Some(&failure) {
                    tracing::warn!("{failure}; keeping the previous certificates");
                }
                self.failure = Some(failure);
                false
            }
        }
    }
}

/// Returns metadata that changes when a file is replaced or modified. The version of a path that is
/// missing or is not a regular file is `None`.
fn versions(files: &[PathBuf]) -> Vec<FileVersion> {
    let version = |path: &Path| {
        let file = path.metadata().ok().filter(|file| file.is_file())?;
        Some((file.dev(), file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
    };
    files.iter().map(|path| version(path)).collect()
}
