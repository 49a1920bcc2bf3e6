//! An in-memory disk that simulates faults of real ones. A power cut can lose unsynced data
//! completely or in part. Writes can be short, space can run out, a sync can fail, and bits can
//! flip.
//!
//! It is public because the simulator and the tests of other crates use it. It must not know what
//! is stored.
//!
//! Each file has two contents: the one that programs see, and the one that survives a power cut. A
//! write changes the first, and a sync copies it to the second. File names work the same way, per
//! directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::disk::{DirLock, Disk, DiskFile};

mod file;
use file::FakeFile;

/// Page size in bytes. A page cache writes back whole pages, so unsynced writes are lost by page.
const PAGE: u64 = 4096;
/// Size in bytes of the units that [`Loss::Sectors`] loses.
const SECTOR: u64 = 512;

/// The fake disk. Clones share it; [`FakeDisk::fork`] copies it.
#[derive(Clone, Default)]
pub struct FakeDisk {
    state: Arc<Mutex<DiskState>>,
    /// Locked while a file is created.
    creating: Arc<Mutex<()>>,
}

/// Effect of a power cut on unsynced writes and names.
#[derive(Clone, Copy, Debug)]
pub enum Loss {
    /// Every unsynced write and name is lost.
    Everything,
    /// Every unsynced write and name survives.
    Nothing,
    /// The first writes survive, up to this number of bytes in the order written. No names survive.
    After(u64),
    /// The seed decides which 4 KiB pages of each write survive, and how many of the names. The
    /// share of lost pages varies from very small to almost all.
    Pages(u64),
    /// Like `Pages`, with pages of 512 bytes.
    Sectors(u64),
}

#[derive(Clone, Default)]
struct DiskState {
    names: BTreeMap<PathBuf, u64>,
    names_durable: BTreeMap<PathBuf, u64>,
    names_unsynced: Vec<NameChange>,
    nodes: BTreeMap<u64, Node>,
    unsynced: Vec<Write>,
    locks: BTreeSet<PathBuf>,
    next_node: u64,
    /// Number of power cuts. Handles opened before the latest one fail.
    generation: u64,
    /// If set, files can be opened for writes that bypass the page cache.
    direct: bool,
    faults: Faults,
    syncs: u64,
}

#[derive(Clone, Default)]
struct Node {
    visible: Vec<u8>,
    durable: Vec<u8>,
}

#[derive(Clone)]
struct Write {
    node: u64,
    offset: u64,
    bytes: Vec<u8>,
}

#[derive(Clone)]
enum NameChange {
    Put(PathBuf, u64),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

#[derive(Clone, Default)]
struct Faults {
    /// Number of bytes by which files may still grow.
    space_left: Option<u64>,
    /// Maximum number of bytes that one write accepts.
    write_bytes_max: Option<usize>,
    /// Number of file syncs that succeed before one fails.
    syncs_left: Option<u64>,
    /// Number of changes that succeed before all others fail, as in the moment before a power cut.
    changes_left: Option<u64>,
    /// If set, file syncs succeed without doing anything.
    ignore_syncs: bool,
}

impl FakeDisk {
    /// Returns an independent copy, including unsynced writes.
    pub fn fork(&self) -> FakeDisk {
        let mut state = self.state.lock().clone();
        state.locks.clear();
        FakeDisk { state: Arc::new(Mutex::new(state)), creating: Arc::default() }
    }

    /// Simulates a power cut and restart. `loss` decides which unsynced data survives. Open handles
    /// fail from then on, locks are released, and faults end.
    pub fn cut_power(&self, loss: Loss) {
        let mut state = self.state.lock();
        let writes = std::mem::take(&mut state.unsynced);
        let name_changes = std::mem::take(&mut state.names_unsynced);

        let mut rng = match loss {
            Loss::Pages(seed) | Loss::Sectors(seed) => Rng(seed),
            // The other kinds of loss ignore the random numbers.
            _ => Rng(0),
        };
        // Either one page in `one_in` (2 to 256) is lost, or only one in `one_in` survives.
        let one_in = 2 << rng.below(8);
        let most_survive = rng.below(2) == 0;

        let names_kept = match loss {
            Loss::Everything | Loss::After(_) => 0,
            Loss::Nothing => name_changes.len(),
            // A journaled directory keeps the order of its changes, so a prefix of them survives.
            Loss::Pages(_) | Loss::Sectors(_) => rng.below(name_changes.len() as u64 + 1) as usize,
        };
        for change in &name_changes[..names_kept] {
            change.apply(&mut state.names_durable);
        }

        let page_survives = || {
            let is_exception = rng.below(one_in) == 0;
            if most_survive { !is_exception } else { is_exception }
        };
        persist_surviving_pages(&mut state, writes, loss, page_survives);

        restart(&mut state);
    }

    /// Simulates a disk with only `bytes` of free space. `None` removes the limit.
    pub fn limit_space(&self, bytes: Option<u64>) {
        self.state.lock().faults.space_left = bytes;
    }

    /// Limits the number of bytes that one write accepts.
    pub fn limit_writes(&self, bytes: Option<usize>) {
        self.state.lock().faults.write_bytes_max = bytes;
    }

    /// Lets `successes` file syncs succeed and fails the next one. As on Linux, the affected writes
    /// stay readable but never become durable, and later syncs succeed.
    pub fn fail_sync_after(&self, successes: u64) {
        self.state.lock().faults.syncs_left = Some(successes);
    }

    /// Lets `successes` writes, syncs or directory changes succeed and fails all later ones, until
    /// the next power cut or [`FakeDisk::end_faults`].
    pub fn fail_after(&self, successes: u64) {
        self.state.lock().faults.changes_left = Some(successes);
    }

    /// Makes file syncs report success without persisting anything, like a faulty drive cache.
    pub fn ignore_syncs(&self) {
        self.state.lock().faults.ignore_syncs = true;
    }

    /// Supports writes that bypass the page cache from now on, as most real file systems do.
    pub fn allow_direct_writes(&self) {
        self.state.lock().direct = true;
    }

    /// Blocks all file creation until the returned guard is dropped.
    pub fn hold_creation(&self) -> MutexGuard<'_, ()> {
        self.creating.lock()
    }

    /// Clears all injected faults and limits. Data that was already lost is not restored.
    pub fn end_faults(&self) {
        self.state.lock().faults = Faults::default();
    }

    /// Flips one bit of a file, in both the visible and the durable content. Bit 0 is the lowest
    /// bit of the first byte.
    pub fn flip(&self, path: &Path, bit: u64) {
        let mut state = self.state.lock();
        let node = state.node_at(path);
        for content in [&mut node.visible, &mut node.durable] {
            if let Some(byte) = content.get_mut((bit / 8) as usize) {
                *byte ^= 1 << (bit % 8);
            }
        }
    }

    /// Overwrites part of a file, in both the visible and the durable content, as a media fault
    /// would.
    pub fn overwrite(&self, path: &Path, offset: u64, bytes: &[u8]) {
        let mut state = self.state.lock();
        let node = state.node_at(path);
        node.write_durable(offset, bytes);
        node.write_visible(offset, bytes);
    }

    /// Truncates a file to `bytes`, in both the visible and the durable content.
    pub fn truncate(&self, path: &Path, bytes: u64) {
        let mut state = self.state.lock();
        let node = state.node_at(path);
        node.visible.truncate(bytes as usize);
        node.durable.truncate(bytes as usize);
    }

    /// Returns the contents of a file, including unsynced writes.
    pub fn contents(&self, path: &Path) -> Vec<u8> {
        self.state.lock().node_at(path).visible.clone()
    }

    /// Returns the paths of all files.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.state.lock().names.keys().cloned().collect()
    }

    /// Returns the number of bytes that were written but not synced.
    pub fn unsynced_bytes(&self) -> u64 {
        self.state.lock().unsynced.iter().map(|write| write.bytes.len() as u64).sum()
    }

    /// Returns the number of file syncs so far.
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }
}

impl DiskState {
    fn node(&mut self, node: u64) -> &mut Node {
        self.nodes.entry(node).or_default()
    }

    /// Returns the node of the file at `path`. Panics if the file does not exist, which is an error
    /// in the test.
    fn node_at(&mut self, path: &Path) -> &mut Node {
        let node = *self.names.get(path).expect("the file exists");
        self.node(node)
    }

    /// Counts a change against the limit of [`FakeDisk::fail_after`], and fails once it is reached.
    fn count_change(&mut self) -> io::Result<()> {
        match &mut self.faults.changes_left {
            Some(0) => Err(io::Error::other("simulated disk failure")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Applies a directory change, which becomes durable at the next directory sync.
    fn change_name(&mut self, change: NameChange) -> io::Result<()> {
        self.count_change()?;
        change.apply(&mut self.names);
        self.names_unsynced.push(change);
        Ok(())
    }

    fn lookup(&self, path: &Path) -> io::Result<u64> {
        self.names.get(path).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Node {
    fn write_visible(&mut self, offset: u64, bytes: &[u8]) {
        write_into(&mut self.visible, offset, bytes);
    }

    fn write_durable(&mut self, offset: u64, bytes: &[u8]) {
        write_into(&mut self.durable, offset, bytes);
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            NameChange::Put(path, node) => {
                names.insert(path.clone(), *node);
            }
            NameChange::Rename(from, to) => {
                if let Some(node) = names.remove(from) {
                    names.insert(to.clone(), node);
                }
            }
            NameChange::Remove(path) => {
                names.remove(path);
            }
        }
    }

    fn dir(&self) -> Option<&Path> {
        match self {
            NameChange::Put(path, _) | NameChange::Rename(_, path) | NameChange::Remove(path) => {
                path.parent()
            }
        }
    }
}

impl Disk for FakeDisk {
    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        let paths = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(paths.filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned())).collect())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.state.lock();
        let node = state.lookup(path)?;
        Ok(Arc::new(FakeFile { disk: self.clone(), node, generation: state.generation, direct: false }))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let _creating = self.creating.lock();
        let mut state = self.state.lock();
        let node = state.next_node;
        state.change_name(NameChange::Put(path.to_owned(), node))?;
        state.next_node += 1;
        state.nodes.insert(node, Node::default());
        Ok(Arc::new(FakeFile { disk: self.clone(), node, generation: state.generation, direct: false }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.lookup(from)?;
        state.change_name(NameChange::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.lookup(path)?;
        state.change_name(NameChange::Remove(path.to_owned()))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_change()?;

        let (synced, rest): (Vec<NameChange>, _) = std::mem::take(&mut state.names_unsynced)
            .into_iter()
            .partition(|change| change.dir() == Some(dir));
        state.names_unsynced = rest;
        for change in synced {
            change.apply(&mut state.names_durable);
        }
        Ok(())
    }

    fn lock(&self, dir: &Path) -> io::Result<DirLock> {
        let mut state = self.state.lock();
        if !state.locks.insert(dir.to_owned()) {
            return Err(DirLock::busy(dir));
        }
        Ok(DirLock::new(FakeLock { disk: self.clone(), dir: dir.to_owned(), generation: state.generation }))
    }
}

struct FakeLock {
    disk: FakeDisk,
    dir: PathBuf,
    generation: u64,
}

impl Drop for FakeLock {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        // A power cut has already released older locks, and the directory may be locked again.
        if state.generation == self.generation {
            state.locks.remove(&self.dir);
        }
    }
}

/// A small deterministic random number generator (splitmix64).
struct Rng(u64);

impl Rng {
    /// Returns a pseudo-random number in `0..bound`, using splitmix64.
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % bound
    }
}

/// Resets the disk as after a restart: only durable data is visible, locks and faults are gone, and
/// earlier handles fail.
fn restart(state: &mut DiskState) {
    state.names = state.names_durable.clone();
    let named: BTreeSet<u64> = state.names.values().copied().collect();
    state.nodes.retain(|node, _| named.contains(node));
    for node in state.nodes.values_mut() {
        node.visible.clone_from(&node.durable);
    }

    state.locks.clear();
    state.faults = Faults::default();
    state.generation += 1;
}

/// Makes the parts of `writes` durable that survive `loss`, page by page. For a random loss,
/// `page_survives` decides about each page.
fn persist_surviving_pages(
    state: &mut DiskState,
    writes: Vec<Write>,
    loss: Loss,
    mut page_survives: impl FnMut() -> bool,
) {
    let mut bytes_left = if let Loss::After(bytes) = loss { bytes } else { u64::MAX };
    let page_bytes = if matches!(loss, Loss::Sectors(_)) { SECTOR } else { PAGE };

    for write in writes {
        let mut from = 0;
        while from < write.bytes.len() {
            // Take the write's bytes up to the next page boundary of the file.
            let offset = write.offset + from as u64;
            let bytes_to_boundary = (page_bytes - offset % page_bytes) as usize;
            let length = bytes_to_boundary.min(write.bytes.len() - from);

            let kept = match loss {
                Loss::Everything => 0,
                Loss::Nothing => length,
                Loss::After(_) => bytes_left.min(length as u64) as usize,
                Loss::Pages(_) | Loss::Sectors(_) => {
                    let survives = page_survives();
                    if survives { length } else { 0 }
                }
            };
            state.node(write.node).write_durable(offset, &write.bytes[from..from + kept]);

            bytes_left = bytes_left.saturating_sub(length as u64);
            from += length;
        }
    }
}

/// Overwrites `content` at `offset`, first extending it with zeros if it is too short.
fn write_into(content: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }

    let from = offset as usize;
    let end = from + bytes.len();
    if content.len() < end {
        content.extend_from_slice(&vec![0; end - content.len()]);
    }
    content[from..end].copy_from_slice(bytes);
}

#[cfg(test)]
mod tests;
