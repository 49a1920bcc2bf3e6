//! The interface to the file system: few calls with one meaning each, so that a simulator or test
//! (`fake`) can replace the disk and cut the power between any two of them.
//!
//! Nothing is durable until the matching call has returned: contents after [`DiskFile::sync_data`],
//! names (created, renamed, deleted) after [`Disk::sync_dir`].

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io;
#[cfg(target_os = "linux")]
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

#[cfg(target_os = "linux")]
use rustix::fs::{AtFlags, OFlags, StatxFlags};

/// The file system operations that the log and the store need.
pub trait Disk: Send + Sync {
    /// Creates `dir` and its missing parents durably, accessible to this user only.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the names of the files in `dir`, in no particular order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates an empty file for reading and writing, truncating an existing one.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file within a directory, replacing `to`. Atomic, also across a power cut.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Deletes the name. Open handles can still read the content.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes all earlier creations, renames and deletions in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Locks `dir` for this process until the lock is dropped.
    ///
    /// # Errors
    /// `ResourceBusy` if another process holds it. The message names the directory and says what to
    /// do.
    fn lock(&self, dir: &Path) -> io::Result<DirLock>;
}

/// An open file, read and written at explicit offsets. Writes after the end extend it; gaps read as
/// zeros.
pub trait DiskFile: Send + Sync {
    /// Returns the length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads up to `buffer.len()` bytes at `offset`; fewer, down to 0, at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes at `offset` and returns the number of bytes written, which may be smaller.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;

    /// Makes all earlier writes durable, including a new length. Must not be retried after an
    /// error: the state of those writes is then unknown, and a second call may report success for
    /// pages that the kernel has discarded.
    fn sync_data(&self) -> io::Result<()>;

    /// Returns whether the file has no name left, so that a restart would not find it.
    fn is_deleted(&self) -> bool {
        false
    }

    /// Reopens the file for direct, synchronous writes, or returns `None` if that is unsupported.
    /// The buffer address, offset and length of each write must be page-aligned.
    fn open_direct(&self) -> Option<Arc<dyn DiskFile>> {
        None
    }

    /// Reads until `buffer` is full or the file ends. Returns the number of bytes read.
    fn read_full_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(n) => filled += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    /// Writes all of `bytes`.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut written = 0;
        while written < bytes.len() {
            match self.write_at(&bytes[written..], offset + written as u64) {
                Ok(0) => {
                    return Err(io::Error::new(io::ErrorKind::WriteZero, "the write returned 0 bytes"));
                }
                Ok(n) => written += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// A locked directory. Dropping it releases the lock.
pub struct DirLock {
    _held: Box<dyn Send + Sync>,
}

impl DirLock {
    pub(crate) fn new(lock: impl Send + Sync + 'static) -> DirLock {
        DirLock { _held: Box::new(lock) }
    }

    /// Returns the error for a directory that is already locked, with the same text for all
    /// implementations.
    pub(crate) fn busy(dir: &Path) -> io::Error {
        let text = format!(
            "the data directory {} is in use by another process; stop that process, or choose another directory",
            dir.display()
        );
        io::Error::new(io::ErrorKind::ResourceBusy, text)
    }
}

/// The real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Files;

impl Disk for Files {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let parent = match dir.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };

        if dir.is_dir() {
            // Sync the parent anyway: an earlier process may have crashed right after creating
            // `dir`. If the parent is inaccessible, another user created `dir`, so skip the sync.
            return match self.sync_dir(parent) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
                outcome => outcome,
            };
        }

        self.create_dir(parent)?;
        match DirBuilder::new().mode(0o700).create(dir) {
            // `AlreadyExists` is tolerated, because another process may have just created `dir`.
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        self.sync_dir(parent)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(true).open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(private_options().truncate(true).open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn lock(&self, dir: &Path) -> io::Result<DirLock> {
        let path = dir.join("LOCK");
        let file = private_options().truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(DirLock::new(file)),
            Err(TryLockError::WouldBlock) => Err(DirLock::busy(dir)),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

/// Returns options that make new files accessible to this user only.
fn private_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).mode(0o600);
    options
}

impl DiskFile for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        FileExt::write_at(self, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn is_deleted(&self) -> bool {
        // From Linux 6.13 on, a query of the file's times makes the next write update its inode.
        #[cfg(target_os = "linux")]
        if let Ok(status) = rustix::fs::statx(self, c"", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
            return status.stx_nlink == 0;
        }
        self.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    #[cfg(target_os = "linux")]
    fn open_direct(&self) -> Option<Arc<dyn DiskFile>> {
        let flags = (OFlags::DIRECT | OFlags::DSYNC).bits().cast_signed();
        // Reopened through /proc, because a duplicated descriptor would share its flags.
        let path = format!("/proc/self/fd/{}", self.as_raw_fd());
        Some(Arc::new(OpenOptions::new().write(true).custom_flags(flags).open(path).ok()?))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Stored files are accessible to this user only.
    #[test]
    fn files_and_directories_are_private() {
        use std::os::unix::fs::PermissionsExt;
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("a/b");

        Files.create_dir(&dir).unwrap();
        Files.create_dir(&dir).unwrap();
        Files.create(&dir.join("f")).unwrap();

        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&dir), mode(&dir.join("f"))), (0o700, 0o600));
    }

    /// A second process is refused with a message that says what to do, and can lock the directory
    /// afterwards.
    #[test]
    fn locked_directory_rejects_second_lock() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("a/b");
        Files.create_dir(&dir).unwrap();

        let lock = Files.lock(&dir).unwrap();
        let error = Files.lock(&dir).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::ResourceBusy);
        assert!(error.to_string().contains("in use by another process"), "{error}");

        drop(lock);
        Files.lock(&dir).unwrap();
    }
}
