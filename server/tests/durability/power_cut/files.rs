//! The files of a recorded server, and what a power cut leaves of them. The recorder's records are
//! replayed on the fake disk, which knows what was synced. After a power cut, the fake disk's files
//! replace the real ones.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tenure_disk::{Disk, DiskFile, FakeDisk, Loss};

/// Kinds of records. The numbers are the same as in recorder.c.
const CREATED: u32 = 1;
const WRITTEN: u32 = 2;
const RESIZED: u32 = 3;
const SYNC_BEGUN: u32 = 4;
const SYNCED: u32 = 5;
const SYNC_FAILED: u32 = 6;
const LISTED: u32 = 7;
const WRITTEN_THROUGH: u32 = 8;
const HEADER_BYTES: usize = 24;
const PAGE: usize = 4096;

/// Data directory of a server that runs under the recorder.
pub struct RecordedFiles {
    root: PathBuf,
    record: PathBuf,
    disk: FakeDisk,
    /// Open files by inode, including files that have no name any more.
    open: HashMap<u64, Arc<dyn DiskFile>>,
    /// Inodes by path, as programs see them.
    names: BTreeMap<PathBuf, u64>,
    /// All paths that are or were directories.
    directories: BTreeSet<PathBuf>,
    /// File lengths that were set beyond the written data. The fake disk does not need them.
    allocated: HashMap<u64, u64>,
}

struct Entry {
    inode: u64,
    is_directory: bool,
    name: String,
}

impl RecordedFiles {
    /// Creates the model. `root` is the data directory, which must not exist yet. `record` is the
    /// recorder's output file.
    pub fn new(root: &Path, record: &Path) -> RecordedFiles {
        let disk = FakeDisk::default();
        disk.allow_direct_writes();
        RecordedFiles {
            root: root.into(),
            record: record.into(),
            disk,
            open: HashMap::new(),
            names: BTreeMap::new(),
            directories: BTreeSet::new(),
            allocated: HashMap::new(),
        }
    }

    /// Replays the records of the server's last run on the fake disk.
    pub fn replay(&mut self) {
        let Ok(record) = fs::read(&self.record) else { return };
        fs::remove_file(&self.record).unwrap();
        let records: Vec<(u32, u64, u64, &[u8])> = records(&record).collect();
        let synced: HashSet<u64> =
            records.iter().filter(|(kind, ..)| *kind == SYNCED).map(|(_, _, number, _)| *number).collect();

        for (kind, inode, number, bytes) in records {
            match kind {
                CREATED => self.create(inode, Path::new(std::str::from_utf8(bytes).unwrap())),
                WRITTEN => {
                    if let Some(file) = self.open.get(&inode) {
                        file.write_all_at(bytes, number).unwrap();
                    }
                }
                WRITTEN_THROUGH => {
                    if let Some(file) = self.open.get(&inode) {
                        file.open_direct().unwrap().write_all_at(bytes, number).unwrap();
                    }
                }
                RESIZED => self.resize(inode, number),
                // A sync may miss writes made while it is running, so it is applied where it began.
                SYNC_BEGUN if synced.contains(&number) => self.sync(inode),
                SYNC_FAILED => {
                    self.disk.fail_sync_after(0);
                    if let Some(file) = self.open.get(&inode) {
                        file.sync_data().unwrap_err();
                    }
                    self.disk.end_faults();
                }
                LISTED => {
                    let (path, entries) = parse_listing(bytes);
                    if path.starts_with(&self.root) {
                        self.reconcile_dir(&path, entries);
                        self.disk.sync_dir(&path).unwrap();
                    }
                }
                _ => {}
            }
        }

        self.reconcile_tree(&self.root.clone());
    }

    /// Drops unsynced data in every file as `loss` says, and replaces the server's files with the
    /// rest.
    pub fn cut_power(&mut self, loss: Loss) {
        self.disk.cut_power(loss);

        // Remove the files whose directory was lost.
        let mut reachable: BTreeSet<PathBuf> = BTreeSet::from([self.root.clone()]);
        for path in self.disk.paths() {
            let parent = path.parent().unwrap().to_owned();
            if reachable.contains(&parent) {
                reachable.insert(path);
            } else {
                self.disk.remove(&path).unwrap();
                self.disk.sync_dir(&parent).unwrap();
            }
        }

        // Rewriting the files gives them new inodes.
        self.write_to(&self.root.clone());
        self.open.clear();
        let names = std::mem::take(&mut self.names);
        let allocated = std::mem::take(&mut self.allocated);
        for path in self.disk.paths().into_iter().filter(|path| !self.directories.contains(path)) {
            let inode = fs::metadata(&path).unwrap().ino();
            let length = names.get(&path).and_then(|old_inode| allocated.get(old_inode));
            self.allocated.extend(length.map(|length| (inode, *length)));
            self.open.insert(inode, self.disk.open(&path).unwrap());
            self.names.insert(path, inode);
        }
    }

    /// Writes the current state of all files to `target`, and removes what was there.
    pub fn write_to(&self, target: &Path) {
        let _ = fs::remove_dir_all(target);
        fs::create_dir_all(target).unwrap();

        for path in self.disk.paths() {
            let destination = target.join(path.strip_prefix(&self.root).unwrap());
            if self.directories.contains(&path) {
                fs::create_dir(destination).unwrap();
                continue;
            }

            let file = File::create(destination).unwrap();
            let contents = self.disk.contents(&path);
            let allocated = self.names.get(&path).and_then(|inode| self.allocated.get(inode));
            file.set_len(allocated.copied().unwrap_or(0).max(contents.len() as u64)).unwrap();
            for (page, bytes) in contents.chunks(PAGE).enumerate() {
                if *bytes != [0; PAGE][..bytes.len()] {
                    FileExt::write_all_at(&file, bytes, (page * PAGE) as u64).unwrap();
                }
            }
        }
    }

    /// Returns the paths at which the real files differ from the recorded ones.
    pub fn differences(&self) -> Vec<PathBuf> {
        let differs = |path: &&PathBuf| {
            let real = fs::read(path).unwrap_or_default();
            let recorded = self.disk.contents(path);
            !real.starts_with(&recorded) || real[recorded.len()..].iter().any(|byte| *byte != 0)
        };
        self.names.keys().filter(differs).cloned().collect()
    }

    fn create(&mut self, inode: u64, path: &Path) {
        if !path.starts_with(&self.root) {
            // The inode may have belonged to one of the recorded files.
            self.open.remove(&inode);
            return;
        }

        let old_path = self.names.iter().find(|(_, known)| **known == inode).map(|(path, _)| path.clone());
        if let Some(old_path) = old_path {
            self.disk.remove(&old_path).unwrap();
            self.names.remove(&old_path);
        }

        self.allocated.remove(&inode);
        self.open.insert(inode, self.disk.create(path).unwrap());
        self.names.insert(path.into(), inode);
    }

    fn resize(&mut self, inode: u64, length: u64) {
        let Some(path) = self.names.iter().find(|(_, known)| **known == inode).map(|(path, _)| path) else {
            return;
        };

        if (self.disk.contents(path).len() as u64) > length {
            self.disk.truncate(path, length);
        }
        self.allocated.insert(inode, length);
    }

    fn sync(&mut self, inode: u64) {
        if let Some(file) = self.open.get(&inode) {
            file.sync_data().unwrap();
        }
    }

    /// Updates the names in a directory to match `entries`.
    fn reconcile_dir(&mut self, directory: &Path, entries: Vec<Entry>) {
        let mut found = BTreeSet::new();
        let existing = self.disk.paths();
        for Entry { inode, is_directory, name } in entries {
            let path = directory.join(name);
            found.insert(path.clone());
            if is_directory {
                if !existing.contains(&path) {
                    self.disk.create(&path).unwrap();
                }
                self.directories.insert(path);
                continue;
            }
            if self.names.get(&path) == Some(&inode) {
                continue;
            }

            let old_path =
                self.names.iter().find(|(_, known)| **known == inode).map(|(path, _)| path.clone());
            let Some(old_path) = old_path else {
                // The server was killed after it had created the file and before the recorder noted
                // it.
                assert_eq!(fs::metadata(&path).unwrap().len(), 0, "{} was not recorded", path.display());
                self.create(inode, &path);
                continue;
            };

            self.disk.rename(&old_path, &path).unwrap();
            self.names.remove(&old_path);
            self.names.insert(path, inode);
        }

        // Remove the names that are no longer listed, with everything below them.
        let paths = self.disk.paths();
        let removed: Vec<&PathBuf> =
            paths.iter().filter(|path| path.parent() == Some(directory) && !found.contains(*path)).collect();
        for path in paths.iter().filter(|path| removed.iter().any(|removed| path.starts_with(removed))) {
            self.disk.remove(path).unwrap();
            self.names.remove(path);
        }
    }

    fn reconcile_tree(&mut self, directory: &Path) {
        let Ok(entries) = fs::read_dir(directory) else { return };
        let entries: Vec<Entry> = entries
            .map(|entry| {
                let entry = entry.unwrap();
                let is_directory = entry.file_type().unwrap().is_dir();
                Entry { inode: entry.ino(), is_directory, name: entry.file_name().into_string().unwrap() }
            })
            .collect();
        let subdirectories: Vec<PathBuf> = entries
            .iter()
            .filter(|entry| entry.is_directory)
            .map(|entry| directory.join(&entry.name))
            .collect();

        self.reconcile_dir(directory, entries);
        for directory in &subdirectories {
            self.reconcile_tree(directory);
        }
    }
}

/// Yields kind, inode, number and contents of each record. A last record cut short by the server's
/// end is left out.
fn records(mut bytes: &[u8]) -> impl Iterator<Item = (u32, u64, u64, &[u8])> {
    std::iter::from_fn(move || {
        let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
        let read_u64 = |offset: usize| u64::from_le_bytes(header[offset..offset + 8].try_into().unwrap());
        let (contents, rest) = rest.split_at_checked((read_u64(0) >> 32) as usize)?;
        bytes = rest;
        Some((read_u64(0) as u32, read_u64(8), read_u64(16), contents))
    })
}

fn parse_listing(bytes: &[u8]) -> (PathBuf, Vec<Entry>) {
    let read_c_string = |bytes: &[u8]| {
        let length = bytes.iter().position(|byte| *byte == 0).unwrap();
        std::str::from_utf8(&bytes[..length]).unwrap().to_owned()
    };
    let path = read_c_string(bytes);

    let mut rest = &bytes[path.len() + 1..];
    let mut entries = Vec::new();
    while let [inode @ .., _] = &rest[..rest.len().min(9)]
        && inode.len() == 8
    {
        let name = read_c_string(&rest[9..]);
        let inode = u64::from_le_bytes(inode.try_into().unwrap());
        let is_directory = rest[8] == b'd';
        rest = &rest[9 + name.len() + 1..];
        entries.push(Entry { inode, is_directory, name });
    }
    (path.into(), entries)
}
