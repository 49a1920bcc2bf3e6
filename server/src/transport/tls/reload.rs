//! A value that is loaded from files and reloaded when they change, so that new certificates and
//! CAs take effect without a restart.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Error;
use crate::metrics::Stopwatch;

/// Minimum interval between two checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Load<T> = Box<dyn Fn() -> Result<T, Error> + Send + Sync>;

pub struct Reloadable<T> {
    files: Vec<PathBuf>,
    load: Load<T>,
    current: Mutex<Current<T>>,
}

struct Current<T> {
    value: Arc<T>,
    versions: Vec<FileVersion>,
    last_check: Stopwatch,
}

/// Inode, size, and seconds and nanoseconds of the last change. `None` if the file cannot be read.
type FileVersion = Option<(u64, u64, i64, i64)>;

impl<T> Reloadable<T> {
    /// Loads the initial value.
    ///
    /// # Errors
    /// The files cannot be used.
    pub fn new(files: Vec<PathBuf>, load: Load<T>) -> Result<Reloadable<T>, Error> {
        // Taken before the files are read, so that a change in between is noticed.
        let versions = versions(&files);
        let value = Arc::new(load()?);
        let current = Current { value, versions, last_check: Stopwatch::start() };
        Ok(Reloadable { files, load, current: Mutex::new(current) })
    }

    /// Returns the value, reloading it if the files have changed. If reloading fails, logs a
    /// warning and returns the previous value.
    pub fn get(&self) -> Arc<T> {
        self.get_with_interval(CHECK_INTERVAL)
    }

    /// Returns the value, after reloading it if the files have changed. Checks the files at most
    /// once per `interval`.
    pub(super) fn get_with_interval(&self, interval: Duration) -> Arc<T> {
        let mut current = self.current.lock();
        if current.last_check.elapsed() < interval {
            return current.value.clone();
        }

        current.last_check = Stopwatch::start();
        let versions = versions(&self.files);
        if versions != current.versions {
            // Recorded even if loading fails, so that an invalid file causes only one warning.
            current.versions = versions;
            match (self.load)() {
                Ok(value) => {
                    tracing::info!(files = ?self.files, "reloaded TLS certificates");
                    current.value = Arc::new(value);
                }
                Err(error) => tracing::warn!("{error}; keeping the previous certificates"),
            }
        }

        current.value.clone()
    }
}

fn versions(files: &[PathBuf]) -> Vec<FileVersion> {
    let version = |path: &Path| {
        let metadata = path.metadata().ok()?;
        Some((metadata.ino(), metadata.size(), metadata.mtime(), metadata.mtime_nsec()))
    };
    files.iter().map(|path| version(path)).collect()
}
