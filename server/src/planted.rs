//! Deliberate bugs, which show that the fault tests would find real ones. They exist only in builds
//! with the feature `planted`, where the variable `PLANTED_BUG` selects one of them. In all other
//! builds [`is`] always returns false, and the rest of this module is left out.

/// The available bugs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Writes are acknowledged before they are on disk.
    #[cfg(feature = "planted")]
    AcknowledgeEarly,
    /// Linearizable reads are served from this member's state without asking a quorum.
    ReadLocally,
    /// Keepalives are confirmed by any member that believes it leads.
    RenewUnproven,
    /// Watches occasionally miss a change.
    DropEvents,
    /// Forwarded proposals are sent twice. This is harmless, because the apply task recognises the
    /// second copy.
    SendTwice,
    /// Forwarded proposals are sent twice, and the apply task does not recognise the second copy.
    ApplyTwice,
}

/// Returns whether this bug is selected.
#[cfg(not(feature = "planted"))]
pub const fn is(_bug: Bug) -> bool {
    false
}

#[cfg(feature = "planted")]
pub use enabled::{delay_store, disk, is};

#[cfg(feature = "planted")]
mod enabled {
    use std::io;
    use std::path::Path;
    use std::sync::{Arc, LazyLock};
    use std::time::Duration;

    use parking_lot::Mutex;
    use tenure_disk::{DirLock, Disk, DiskFile, Files};

    use super::Bug;
    use crate::runtime::clock::{Clock, SystemClock};

    /// Time for which an acknowledged write is kept from the disk, in milliseconds.
    const WRITE_DELAY_MS: u64 = 400;
    /// Delay of the store's thread. It is longer than [`WRITE_DELAY_MS`], so that the store does
    /// not have on disk what the log has lost.
    const STORE_DELAY: Duration = Duration::from_secs(4);
    const _: () = assert!(STORE_DELAY.as_millis() as u64 > WRITE_DELAY_MS);

    pub fn is(bug: Bug) -> bool {
        static CHOSEN: LazyLock<Option<Bug>> = LazyLock::new(|| {
            let name = std::env::var("PLANTED_BUG").ok()?;
            let bugs = [
                Bug::AcknowledgeEarly,
                Bug::ReadLocally,
                Bug::RenewUnproven,
                Bug::DropEvents,
                Bug::SendTwice,
                Bug::ApplyTwice,
            ];
            let chosen = bugs.into_iter().find(|bug| format!("{bug:?}") == name);
            Some(chosen.unwrap_or_else(|| panic!("PLANTED_BUG must be one of {bugs:?}, got {name}")))
        });
        *CHOSEN == Some(bug)
    }

    /// Returns the disk for the WAL, which skips fsync if [`Bug::AcknowledgeEarly`] is selected.
    pub fn disk() -> Arc<dyn Disk> {
        if is(Bug::AcknowledgeEarly) {
            Arc::new(UnsyncedDisk(Arc::new(SystemClock::start())))
        } else {
            Arc::new(Files)
        }
    }

    /// Sleeps if [`Bug::AcknowledgeEarly`] is selected, so that the store lags behind the WAL.
    pub fn delay_store() {
        if is(Bug::AcknowledgeEarly) {
            std::thread::sleep(STORE_DELAY);
        }
    }

    /// A disk that reports data as durable before it has even begun to write it.
    struct UnsyncedDisk(Arc<SystemClock>);

    impl Disk for UnsyncedDisk {
        fn create_dir(&self, dir: &Path) -> io::Result<()> {
            Files.create_dir(dir)
        }

        fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
            Files.list(dir)
        }

        fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
            Ok(Arc::new(UnsyncedFile {
                file: Files.open(path)?,
                clock: self.0.clone(),
                pending: Mutex::default(),
            }))
        }

        fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
            Ok(Arc::new(UnsyncedFile {
                file: Files.create(path)?,
                clock: self.0.clone(),
                pending: Mutex::default(),
            }))
        }

        fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
            Files.rename(from, to)
        }

        fn remove(&self, path: &Path) -> io::Result<()> {
            Files.remove(path)
        }

        fn sync_dir(&self, dir: &Path) -> io::Result<()> {
            Files.sync_dir(dir)
        }

        fn lock(&self, dir: &Path) -> io::Result<DirLock> {
            Files.lock(dir)
        }
    }

    struct UnsyncedFile {
        file: Arc<dyn DiskFile>,
        clock: Arc<SystemClock>,
        pending: Mutex<WriteBuffer>,
    }

    #[derive(Default)]
    struct WriteBuffer {
        flushed_ms: u64,
        writes: Vec<(u64, Vec<u8>)>,
    }

    impl UnsyncedFile {
        fn flush(&self, pending: &mut WriteBuffer) -> io::Result<()> {
            for (offset, bytes) in pending.writes.drain(..) {
                self.file.write_all_at(&bytes, offset)?;
            }
            Ok(())
        }
    }

    impl DiskFile for UnsyncedFile {
        fn size(&self) -> io::Result<u64> {
            self.flush(&mut self.pending.lock())?;
            self.file.size()
        }

        fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
            self.flush(&mut self.pending.lock())?;
            self.file.read_at(buffer, offset)
        }

        fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
            let mut pending = self.pending.lock();
            // Headers and preallocated zeros are written at once; the WAL cannot open without them.
            if offset == 0 || bytes.iter().all(|byte| *byte == 0) {
                self.flush(&mut pending)?;
                return self.file.write_at(bytes, offset);
            }

            pending.writes.push((offset, bytes.to_vec()));
            let now = self.clock.now_ms();
            if now > pending.flushed_ms + WRITE_DELAY_MS {
                self.flush(&mut pending)?;
                pending.flushed_ms = now;
            }
            Ok(bytes.len())
        }

        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }
    }
}
