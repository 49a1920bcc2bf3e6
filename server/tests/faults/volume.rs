//! A small file system for one member, kept in a file, that can be filled up and stalled.

use std::path::{Path, PathBuf};

use crate::network::run;

/// Space for the log's segments and the store. The file is sparse and only takes the space in use.
const SIZE: &str = "384M";

pub struct Volume {
    mount_point: PathBuf,
    filler: PathBuf,
}

impl Volume {
    /// Creates and mounts the file system in `home`, which must outlive it.
    ///
    /// # Errors
    /// Returns the reason if this machine does not support it.
    pub fn new(home: &Path) -> Result<Volume, String> {
        let image = home.join("disk.image");
        let mount_point = home.join("disk");
        let image = path_string(&image);
        let mount = path_string(&mount_point);

        std::fs::create_dir(&mount_point).map_err(|error| format!("{mount}: {error}"))?;
        run("truncate", &["-s", SIZE, &image])?;
        run("mkfs.ext4", &["-q", "-F", "-E", "lazy_itable_init=1", "-m", "0", &image])?;
        run("mount", &["-o", "loop,noatime", &image, &mount])?;
        Ok(Volume { filler: mount_point.join("filler"), mount_point })
    }

    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Uses up all free space. Files keep the space that was allocated to them before.
    pub fn fill(&self) {
        let free =
            run("stat", &["-f", "-c", "%a %S", &path_string(&self.mount_point)]).expect("it is mounted");
        let (blocks, size) = free.split_once(' ').expect("stat prints two numbers");
        let bytes = blocks.parse::<u64>().unwrap_or(0) * size.parse::<u64>().unwrap_or(0);

        // The file system needs some of the space for metadata, so allocation continues in ever
        // smaller pieces until even the smallest fails.
        let mut chunk = bytes;
        let mut length = 0;
        while chunk >= 4096 {
            let offset = length.to_string();
            let chunk_size = chunk.to_string();
            match run("fallocate", &["-o", &offset, "-l", &chunk_size, &path_string(&self.filler)]) {
                Ok(_) => length += chunk,
                Err(_) => chunk /= 2,
            }
        }
    }

    pub fn free(&self) {
        let _ = std::fs::remove_file(&self.filler);
    }

    /// Blocks all writes until [`thaw`](Volume::thaw) is called.
    pub fn stall(&self) {
        run("fsfreeze", &["--freeze", &path_string(&self.mount_point)])
            .expect("it is mounted and not stalled");
    }

    pub fn thaw(&self) {
        // An error means that it was not stalled.
        let _ = run("fsfreeze", &["--unfreeze", &path_string(&self.mount_point)]);
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.thaw();
        let mount_point = path_string(&self.mount_point);
        // A process that was just killed may still hold the file system for a moment.
        if run("umount", &[&mount_point]).is_err() {
            let _ = run("umount", &["--lazy", &mount_point]);
        }
    }
}

fn path_string(path: &Path) -> String {
    path.to_str().expect("temporary directories have plain names").to_owned()
}
