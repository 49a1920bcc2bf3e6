//! A small file system for one member, kept in a file, that can be filled up and stalled.

use std::path::{Path, PathBuf};

use crate::network::run;

/// Room for the log's segments and the store. The file is sparse and only takes the space in use.
const SIZE: &str = "384M";

pub struct Volume {
    at: PathBuf,
    filler: PathBuf,
}

impl Volume {
    /// Creates and mounts the file system in `home`, which must outlive it.
    ///
    /// # Errors
    /// Returns the reason if this machine does not support it.
    pub fn new(home: &Path) -> Result<Volume, String> {
        let image = home.join("disk.image");
        let at = home.join("disk");
        let image = plain(&image);
        let mount = plain(&at);
        std::fs::create_dir(&at).map_err(|error| format!("{mount}: {error}"))?;
        run("truncate", &["-s", SIZE, &image])?;
        run("mkfs.ext4", &["-q", "-F", "-E", "lazy_itable_init=1", "-m", "0", &image])?;
        run("mount", &["-o", "loop,noatime", &image, &mount])?;
        Ok(Volume { filler: at.join("filler"), at })
    }

    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Uses up all free space. Files keep the space that was allocated to them before.
    pub fn fill(&self) {
        let free = run("stat", &["-f", "-c", "%a %S", &plain(&self.at)]).expect("it is mounted");
        let (blocks, size) = free.split_once(' ').expect("two numbers were asked for");
        let bytes = blocks.parse::<u64>().unwrap_or(0) * size.parse::<u64>().unwrap_or(0);
        // The file system needs some of the space for metadata, so allocation continues in ever
        // smaller pieces until even the smallest fails.
        let mut piece = bytes;
        let mut length = 0;
        while piece >= 4096 {
            let from = length.to_string();
            let more = piece.to_string();
            match run("fallocate", &["-o", &from, "-l", &more, &plain(&self.filler)]) {
                Ok(_) => length += piece,
                Err(_) => piece /= 2,
            }
        }
    }

    pub fn free(&self) {
        let _ = std::fs::remove_file(&self.filler);
    }

    /// Blocks all writes until [`thaw`](Volume::thaw) is called.
    pub fn stall(&self) {
        run("fsfreeze", &["--freeze", &plain(&self.at)]).expect("it is mounted and not stalled");
    }

    pub fn thaw(&self) {
        // An error means that it was not stalled.
        let _ = run("fsfreeze", &["--unfreeze", &plain(&self.at)]);
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.thaw();
        let at = plain(&self.at);
        // A process that was just killed may still hold the file system for a moment.
        if run("umount", &[&at]).is_err() {
            let _ = run("umount", &["--lazy", &at]);
        }
    }
}

fn plain(path: &Path) -> String {
    path.to_str().expect("temporary directories have plain names").to_owned()
}
