//! Reads a template once it is completely written. Half of a template can be valid, and its result
//! would replace a working file.
//!
//! A writer that closes the file and pauses between its steps cannot be detected, so it should
//! rename the file into place.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use crate::output::warn;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const OWNER_WRITE: u32 = 0o200;

/// Inode, size and modification time of a regular file.
pub type FileVersion = Option<(u64, u64, SystemTime)>;

/// Times for which a template must have been unchanged before it is read.
#[derive(Clone, Copy)]
pub struct Settling {
    /// For writers that are invisible, or that append in several steps.
    closed: Duration,
    /// While a process has it open for writing. Some never close their files.
    open: Duration,
}

impl Settling {
    /// For a start, which often follows the writing of the template at once.
    pub const AT_START: Settling = Settling { closed: Duration::ZERO, open: Duration::from_secs(10) };
    pub const LATER: Settling = Settling { closed: Duration::from_secs(1), open: Duration::from_mins(1) };
}

/// Waits until the template has settled, and returns its content.
pub async fn read(path: &Path, settling: Settling) -> io::Result<Vec<u8>> {
    let mut version = file_version(path);
    let mut seen = Instant::now();
    let mut has_warned = false;

    loop {
        // A pipe ends when its writer has finished.
        let Some((_, _, modified)) = version else { return std::fs::read(path) };

        // The modification time may be in the future.
        let unchanged = modified.elapsed().unwrap_or_default().max(seen.elapsed());
        let is_open = unchanged < settling.open && has_writer(path);
        if unchanged >= settling.closed && !is_open {
            let content = std::fs::read(path)?;
            if file_version(path) == version {
                return Ok(content);
            }
        }
        if is_open && !std::mem::replace(&mut has_warned, true) {
            warn(&format!("{} is open for writing; waiting until it is complete", path.display()));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        let current = file_version(path);
        if current != version {
            version = current;
            seen = Instant::now();
        }
    }
}

pub fn file_version(path: &Path) -> FileVersion {
    let metadata = path.metadata().ok().filter(|metadata| metadata.is_file())?;
    Some((metadata.ino(), metadata.len(), metadata.modified().ok()?))
}

/// Returns whether another process has the file open for writing. Sees only those whose descriptors
/// this user can list in Linux's `/proc`.
fn has_writer(path: &Path) -> bool {
    let Ok(path) = path.canonicalize() else { return false };
    let list =
        |directory: &Path| directory.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let is_other_process = |directory: &Path| {
        let pid = directory.file_name().and_then(|name| name.to_str()?.parse::<u32>().ok());
        pid.is_some_and(|pid| pid != std::process::id())
    };

    // The permissions of a descriptor's link show its access mode.
    let processes = list(Path::new("/proc")).filter(|directory| is_other_process(directory));
    processes.flat_map(|process| list(&process.join("fd"))).any(|link| {
        link.read_link().is_ok_and(|target| target == path)
            && link.symlink_metadata().is_ok_and(|metadata| metadata.mode() & OWNER_WRITE != 0)
    })
}
